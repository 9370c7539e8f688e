"""Execution of the release checks in a checkout."""

import contextlib
import hashlib
import json
import math
import os
import re
import signal
import subprocess
import tempfile
import time
import tomllib
from collections.abc import Sequence
from pathlib import Path

import trio

from tests.conformance.running import last_line
from tests.release.checks import ReleaseCheck
from tests.release.records import (
    Revision,
    StepRecord,
    due_steps,
    explained_failures,
    steps_of,
    summary,
    with_record,
    with_table,
)

DOCUMENT, RECORDS, LOGS = "docs/conformance.md", "tests/release/results.json", "build/release-checks"

CLEANUP_TIMEOUT = 120.0
"""Seconds in which an interrupted step removes its mounts and guests."""
IDLE_LOAD = 0.25
"""Largest number of busy processors on a machine that counts as idle."""


class CannotCheck(Exception):
    """A result would be misleading; the text says why, and what to do."""


class ReleaseRun:
    """One invocation of the release checks.  It stores each result at once, so it can be interrupted at any time."""

    def __init__(self, root: Path, checks: Sequence[ReleaseCheck], *, is_idle: bool, seconds: float = math.inf) -> None:
        """Load the results.  No step starts after `seconds`."""
        self._root, self._checks, self._is_idle = root, checks, is_idle
        self._deadline = time.monotonic() + seconds
        self._records = read_records(root)
        self._explained = explained_failures((root / DOCUMENT).read_text())
        self._revision = self._read_revision()

    async def run(self, check: ReleaseCheck) -> None:
        """Run the steps of a check that are due.  Raises CannotCheck, also in a group."""
        started: set[str] = set()

        def next_step() -> str | None:
            waiting = [command for command in self._due(check) if command not in started]
            return waiting[0] if waiting and time.monotonic() < self._deadline else None

        async def work(processor: int) -> None:
            while command := next_step():
                if not check.is_parallel:
                    await self._require_idle_machine()
                started.add(command)
                await self._run_step(check, command, processor)

        if not next_step():
            return
        self.require_same_code()
        await self._require_idle_machine()
        processors = sorted(os.sched_getaffinity(0), reverse=True)
        if check.preparation:
            _say(check, "preparing")
            status, log = await self._execute(check, check.preparation, processors[0])
            if status != 0:
                _say(check, f"cannot run: {last_line(log)}; see {log.relative_to(self._root)}")
                return
        async with trio.open_nursery() as nursery:
            for processor in processors if check.is_parallel else processors[:1]:
                nursery.start_soon(work, processor)

    def report(self, check: ReleaseCheck) -> bool:
        """Print the state of a check; return True if it is complete for this version without unexplained failures."""
        done = [record for record in steps_of(check, self._records).values() if record]
        print(f"{check.name:16} {summary(check, self._records, self._revision.version, self._explained)}")
        for test in sorted({test for record in done for test in record.failed_before}):
            print(f"{'':16} passed only when repeated: {test}; if no commit has mended it, list it as a known bug")
        return not self._due(check) and all(self._explained.issuperset(record.failed) for record in done)

    def forget(self, checks: Sequence[ReleaseCheck]) -> None:
        """Drop the results of checks that a change can affect.  Raises CannotCheck."""
        self.require_same_code()
        names = {check.name for check in checks}
        # A failure is not forgotten by asking again, only by a commit.
        self._records = [
            record
            for record in self._records
            if record.check not in names or (record.failed and record.sources == self._revision.sources)
        ]

    def store(self) -> None:
        """Write the results and their table."""
        lines = ",\n".join(json.dumps(record._asdict()) for record in self._records)
        self._replace(RECORDS, f"[\n{lines}\n]\n")
        self._replace(DOCUMENT, with_table((self._root / DOCUMENT).read_text(), self._checks, self._records))

    def require_same_code(self) -> None:
        """Raise CannotCheck unless the checkout is still the commit under test, apart from the results."""
        if changed := [line[3:] for line in self._git("status", "--porcelain") if line[3:] not in (DOCUMENT, RECORDS)]:
            raise CannotCheck(
                f"{changed[0]} is not committed, so a result would belong to no commit: commit or stash it"
            )
        if self._read_revision().sources != self._revision.sources:
            raise CannotCheck("the checkout has changed during the run: start again, best in a clone of its own")

    def _due(self, check: ReleaseCheck) -> list[str]:
        return due_steps(check, self._records, self._revision, self._explained, is_idle=self._is_idle)

    async def _run_step(self, check: ReleaseCheck, command: str, processor: int) -> None:
        _say(check, f"running {command}")
        began = time.monotonic()
        status, log = await self._execute(check, command, processor)
        self.require_same_code()
        passed, skipped, failed = check.tally(log.read_text(errors="replace"))
        if status is None:
            failed.append(f"{command} hung")
        elif status not in ((0, 1, 2) if failed else (0,)):
            failed.append(f"{command} exited with {status}")
        elif not passed and self._explained.issuperset(failed):
            failed.append(f"{command} passed no test")
        machine = f"Linux {os.uname().release.partition('-')[0]}, {os.cpu_count()} processors"
        circumstances = time.strftime("%F"), math.ceil(time.monotonic() - began), machine, self._is_idle
        record = StepRecord(check.name, command, *self._revision, passed, skipped, failed, *circumstances)
        self._records = with_record(self._records, record)
        self.store()
        _say(check, f"{passed} passed, {len(failed)} failed in {record.seconds} s; see {log.relative_to(self._root)}")

    async def _execute(self, check: ReleaseCheck, command: str, processor: int) -> tuple[int | None, Path]:
        """Run a shell command; return its exit status, or None if it hung, and the file with its output."""
        name = re.sub(r"\W+", "-", command).strip("-")[:100]
        log = self._root / LOGS / self._revision.commit / check.name / f"{time.strftime('%m%d-%H%M%S')}-{name}.log"
        log.parent.mkdir(parents=True, exist_ok=True)
        # These would select tests or change their options, such as the ARGS of the make that has started this process.
        inherited = re.compile(r"ARGS|MAKE.*|MFLAGS|PYTEST_.*|SCOUTFS_.*|PACKAGE|PREVIOUS|PREEMPT|SLOWDOWN|.*COLORS?")
        environment = {name: value for name, value in os.environ.items() if not inherited.fullmatch(name)}
        if check.is_parallel:
            # Two runs of pytest that exit together race to remove the same stale link, and one of them crashes.
            directory = Path(tempfile.gettempdir(), f"step-{processor}")
            directory.mkdir(exist_ok=True)
            environment["PYTEST_DEBUG_TEMPROOT"] = str(directory)
        with log.open("wb") as output, trio.move_on_after(check.timeout):
            done = await trio.run_process(
                ["env", "--default-signal", f"PROCESSOR={processor}", "bash", "-c", command],
                stdout=output,
                stderr=output,
                cwd=self._root,
                env=environment,
                check=False,
                start_new_session=True,
                deliver_cancel=_interrupt,
            )
            return done.returncode, log
        return None, log

    async def _require_idle_machine(self) -> None:
        """Wait up to a minute, since the kernel may still be cleaning up after the previous step."""
        if not self._is_idle:
            return
        for _ in range(30):
            before = _busy_seconds()
            await trio.sleep(2)
            if (_busy_seconds() - before) / 2 <= IDLE_LOAD:
                return
        raise CannotCheck("the machine is not idle: stop the other work, or give --busy")

    def _read_revision(self) -> Revision:
        files = [line.split("\t") for line in self._git("ls-tree", "-r", "HEAD")]
        sources = [(blob, path) for blob, path in files if path not in (DOCUMENT, RECORDS)]
        digest = hashlib.sha256(json.dumps(sources).encode()).hexdigest()[:12]
        version = tomllib.loads("\n".join(self._git("show", "HEAD:pyproject.toml")))["project"]["version"]
        return Revision(self._git("rev-parse", "--short=8", "HEAD")[0], version, digest)

    def _git(self, *arguments: str) -> list[str]:
        done = subprocess.run(["git", *arguments], cwd=self._root, capture_output=True, text=True, check=False)
        if done.returncode:
            raise CannotCheck(f"the checks need a Git clone: {done.stderr.strip()}")
        return done.stdout.splitlines()

    def _replace(self, path: str, text: str) -> None:
        new = self._root / LOGS / "new"
        new.parent.mkdir(parents=True, exist_ok=True)
        new.write_text(text)
        new.replace(self._root / path)


def read_records(root: Path) -> list[StepRecord]:
    """Return the results that a checkout has stored.  Raises CannotCheck."""
    try:
        return [StepRecord(**fields) for fields in json.loads((root / RECORDS).read_text())]
    except (OSError, ValueError, TypeError) as error:
        raise CannotCheck(f"cannot read {RECORDS}: {error}; restore it with git checkout") from error


async def _interrupt(process: trio.Process) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGINT)
        try:
            await trio.sleep(CLEANUP_TIMEOUT)  # cancelled when the shell exits
        finally:
            os.killpg(process.pid, signal.SIGKILL)


def _busy_seconds() -> float:
    """Return the processor time that this machine has used since it booted."""
    user, nice, system = map(int, Path("/proc/stat").read_text().split()[1:4])
    return (user + nice + system) / os.sysconf("SC_CLK_TCK")


def _say(check: ReleaseCheck, text: str) -> None:
    print(f"{time.strftime('%T')} {check.name}: {text}", flush=True)
