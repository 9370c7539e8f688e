"""Parsers for the output of the suites."""

import re
from typing import NamedTuple


class StepTally(NamedTuple):
    """Numbers of passed and skipped tests, and the names of the failed ones."""

    passed: int
    skipped: int
    failed: list[str]


def of_pytest(output: str) -> StepTally:
    """Parse the summary of `pytest -ra`.  Earlier ones belong to tests that run pytest themselves."""
    last = "".join(_find(r"^=+ (.*) in [\d.]+s.* =+$", output)[-1:])
    _, heading, summary = output.rpartition("= short test summary info =")
    failed = _find(r"^(?:FAILED|ERROR) (.+?)(?: - .*)?$", summary) if heading else []
    return StepTally(_sum(r"(\d+) passed", last), _sum(r"(\d+) (?:skipped|xfailed)", last), sorted(set(failed)))


def of_mutants(output: str) -> StepTally:
    """Parse the output of `make mutants`."""
    return StepTally(len(_find(r"^noticed ", output)), 0, _find(r"^WRONG +\d+ s  (.*)", output))


def of_apps(output: str) -> StepTally:
    """Parse the output of `make test-apps`."""
    return StepTally(len(_find(r"^passed: ", output)), 0, _find(r"^FAILED: ([^,]*)", output))


def of_packages(output: str) -> StepTally:
    """Parse the output of `make test-deb`."""
    return StepTally(len(_find(r"^test-deb: .* works, ", output)), 0, _find(r"^test-deb: (.* step .*) failed", output))


def of_conformance(output: str) -> StepTally:
    """Parse the output of scripts/conformance."""
    skipped = _sum(r"(\d+) excluded, \d+ not run, ", output) + _sum(r" excluded, (\d+) not run, ", output)
    return StepTally(_sum(r"(\d+) passed, \d+ failed, ", output), skipped, _find(r"^FAILED [^,]*, (.*?): ", output))


def of_search(output: str) -> StepTally:
    """Parse the output of `make search`; each seed counts as a test."""
    ranges = re.findall(r"^seeds (\d+) to (\d+): ", output, re.MULTILINE)
    failed = [f"seed {seed}" for seed in _find(r"\d+", " ".join(_find(r" commands; failed: (.*)", output)))]
    return StepTally(sum(int(last) - int(first) + 1 for first, last in ranges) - len(failed), 0, failed)


def _find(pattern: str, text: str) -> list[str]:
    return re.findall(pattern, text, re.MULTILINE)


def _sum(pattern: str, text: str) -> int:
    return sum(map(int, _find(pattern, text)))
