"""Environment of the suites: directories, commands with deadlines, results."""

import contextlib
import os
import signal
import subprocess
from dataclasses import dataclass, field
from pathlib import Path

from tests.conformance.excluded import Exclusion


class Unavailable(Exception):
    """A suite cannot run here; the text names the missing requirement."""


@dataclass
class Outcome:
    """Results of the tests of a suite.

    ran: number of tests that ran to their end
    failed: reason for each failure, by test
    not_run: reason for each test that did not run: such a test has not passed
    seconds: duration of each test, if the suite measures it
    """

    ran: int = 0
    failed: dict[str, str] = field(default_factory=dict)
    not_run: dict[str, str] = field(default_factory=dict)
    seconds: dict[str, float] = field(default_factory=dict)

    def note(self, test: str, failure: str | None) -> None:
        """Count a test."""
        self.ran += 1
        if failure is not None:
            self.failed[test] = failure


@dataclass(frozen=True)
class Place:
    """Environment of a suite: an empty directory of the volume, and one of ext4 for comparison.

    The output of commands goes to files in `logs`.  `excluded` has the tests that must not run.
    """

    suite: str
    mounted: Path
    reference: Path
    logs: Path
    exclusions: list[Exclusion]

    def excluded(self, test: str) -> bool:
        """Return True if a test is excluded."""
        return any(exclusion.fits(self.suite, test) for exclusion in self.exclusions)

    def log(self, test: str) -> Path:
        """Return the path for the output of a test's command."""
        return self.logs / f"{self.suite}-{test}.log".replace("/", "-").replace(" ", "-")

    def run(
        self, test: str, *command: str | Path, seconds: float, cwd: Path | None = None, **environment: str | Path
    ) -> str | None:
        """Run a command to its end; return None if it succeeded, else the error and the path of its output."""
        log = self.log(test)
        words = [str(word) for word in command]
        variables = {**os.environ, **{name: str(value) for name, value in environment.items()}}
        with log.open("wb") as output:
            process = subprocess.Popen(
                words,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=cwd or self.mounted,
                env=variables,
                start_new_session=True,
            )
            try:
                status = process.wait(seconds)
            except subprocess.TimeoutExpired:
                return f"it did not end within {seconds:.0f} s ({log})"
            finally:
                end(process)
        return None if status == 0 else f"exit status {status}: {last_line(log)} ({log})"


def end(process: subprocess.Popen[bytes]) -> None:
    """End a process that leads a session, and all processes that it has left behind."""
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait(30)


def last_line(log: Path) -> str:
    """Return the last line that is not empty."""
    lines = log.read_text(errors="replace").split("\n")
    return next((line.strip()[:200] for line in reversed(lines) if line.strip()), "it printed nothing")
