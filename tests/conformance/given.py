"""Suites whose sources or builds the user provides: they are not part of the project."""

import os
import random
import re
from collections.abc import Callable
from pathlib import Path

from tests.conformance.running import Outcome, Place, Unavailable

HOUR = 3600.0
OPERATIONS = "200000"


def program(given: Path, *names: str) -> Path:
    """Return an executable: the given file, or the first of these names in the given directory."""
    for candidate in [given] if given.is_file() else [given / name for name in names]:
        if candidate.is_file() and os.access(candidate, os.X_OK):
            return candidate.absolute()
    raise Unavailable(f"{given} has no program {' or '.join(names)}: build it first")


def pjdfstest(given: Path) -> Callable[[Place], Outcome]:
    """Return the suite of the scripts `tests/*/*.t` in a directory with a build of pjdfstest."""

    def suite(place: Place) -> Outcome:
        """pjdfstest: system calls, errors and permissions."""
        program(given, "pjdfstest")
        scripts = sorted((given / "tests").absolute().glob("*/*.t"))
        if not scripts:
            raise Unavailable(f"{given} has no tests")
        outcome = Outcome()
        for script in scripts:
            name = f"{script.parent.name}/{script.name}"
            if place.excluded(name):
                continue
            failure = place.run(name, "bash", script, seconds=HOUR / 3)
            _note_tap(outcome, name, place.log(name).read_text(errors="replace"), failure)
        return outcome

    return suite


def _note_tap(outcome: Outcome, script: str, text: str, failure: str | None) -> None:
    """Record the tests of a script from its output in the Test Anything Protocol."""
    results = re.findall(r"^(not )?ok (\d+)(.*)$", text, re.MULTILINE)
    for wrong, number, what in results:
        outcome.note(f"{script}:{number}", f"not ok{what}" if wrong and "# TODO" not in what else None)
    plan = re.search(r"^1\.\.(\d+)", text, re.MULTILINE)
    if plan is None or int(plan[1]) != len(results):
        outcome.note(script, failure or f"{len(results)} results of {plan[1] if plan else 'unknown'} tests")


def fsx(given: Path) -> Callable[[Place], Outcome]:
    """Return the suite of the program fsx."""

    def suite(place: Place) -> Outcome:
        """The original fsx: random operations on one file."""
        command, outcome = program(given, "fsx", "ltp/fsx", "fsx-linux"), Outcome()
        for name, options in (("with-mappings", []), ("without-mappings", ["-R", "-W"])):
            seed = str(random.randrange(1, 1 << 31))
            words = [command, "-N", OPERATIONS, "-S", seed, *options, place.mounted / name]
            outcome.note(name, place.run(name, *words, seconds=2 * HOUR))
        return outcome

    return suite


def fsstress(given: Path) -> Callable[[Place], Outcome]:
    """Return the suite of the program fsstress."""

    def suite(place: Place) -> Outcome:
        """fsstress: random operations of four processes on one tree."""
        command, outcome = program(given, "fsstress", "ltp/fsstress"), Outcome()
        seed = str(random.randrange(1, 1 << 31))
        words = [command, "-d", place.mounted, "-p", "4", "-n", "5000", "-s", seed]
        outcome.note("4-processes", place.run("4-processes", *words, seconds=HOUR))
        return outcome

    return suite
