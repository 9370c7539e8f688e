"""Runs of pytest in a copy, and what their results say about a rule."""

import re
import signal
import subprocess
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.mutants.copies import python_of

TIMEOUT = 900.0
"""Seconds for one run.  The timeout of pytest ends a single test earlier, unless the test blocks the signal."""
CLEANUP_TIMEOUT = 60.0
"""Seconds in which an interrupted run removes its mounts."""

_HANG = "from pytest-timeout"
_BROKEN_CODE = re.compile(r"\b(Import|ModuleNotFound|Name|UnboundLocal|Syntax|Indentation)Error: |\bBadEdit: ")


class Result(Enum):
    """Result of a run.  Only FAILED shows that a test has noticed something."""

    PASSED = "passes"
    FAILED = "fails"
    SKIPPED = "is skipped"
    HUNG = "hangs"
    BROKEN = "cannot run"


class Run(NamedTuple):
    """Result of a run, and the output of pytest."""

    result: Result
    output: str


def run_tests(root: Path, tests: Sequence[str]) -> Run:
    """Run tests in a copy, up to the first failure."""
    report, log = root / "report.xml", root / "pytest.log"
    report.unlink(missing_ok=True)
    command = [python_of(root), "-m", "pytest", "-qx", "--tb=native", f"--junitxml={report}", *tests]
    # not a pipe, which a process that a failed test has left behind would keep open
    with log.open("w") as output, subprocess.Popen(command, cwd=root, stdout=output, stderr=output) as process:
        try:
            process.wait(TIMEOUT)
        except subprocess.TimeoutExpired:
            _stop(process)
            return Run(Result.HUNG, log.read_text(errors="replace"))
    result = result_of(report.read_text()) if report.exists() else Result.BROKEN
    return Run(result, log.read_text(errors="replace"))


def result_of(report: str) -> Result:
    """Return the result of a report in the JUnit format."""
    suite = ElementTree.fromstring(report)
    failures = [failure.text or "" for failure in suite.iter("failure")]
    errors = [error.text or "" for error in suite.iter("error")]
    cases = list(suite.iter("testcase"))
    if any(_HANG in text for text in failures + errors):
        return Result.HUNG
    if failures:
        return Result.BROKEN if any(map(_BROKEN_CODE.search, failures)) else Result.FAILED
    if errors or not cases:
        return Result.BROKEN
    return Result.PASSED if any(case.find("skipped") is None for case in cases) else Result.SKIPPED


def _stop(process: subprocess.Popen[bytes]) -> None:
    process.send_signal(signal.SIGINT)
    try:
        process.wait(CLEANUP_TIMEOUT)
    except subprocess.TimeoutExpired:
        process.kill()
