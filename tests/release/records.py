"""Results of the steps: which of them still count, and the table that shows them.

A result counts for its version, until the maintainer repeats the check after a change that can affect it.  If every
change outdated all results, faults would stay in to save them.  A failed step is repeated only after a commit that may
have mended it, because a test that passes on the second try has found a bug.
"""

import itertools
import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from tests.release.checks import ReleaseCheck

NAMED_FAILURES = 10
"""Largest number of failed tests that a row names."""


class Revision(NamedTuple):
    """The code under test: its commit, its version number, and a digest of all files but the results."""

    commit: str
    version: str
    sources: str


class StepRecord(NamedTuple):
    """Result of a step, with the fields of its `Revision` and its `StepTally`."""

    check: str
    command: str
    commit: str
    version: str
    sources: str
    passed: int
    skipped: int
    failed: list[str]
    date: str
    seconds: int
    machine: str
    was_idle: bool
    failed_before: Sequence[str] = ()
    """Tests that failed in earlier runs of the step, with the same version."""


def with_record(records: Iterable[StepRecord], new: StepRecord) -> list[StepRecord]:
    """Append a result.  It replaces that of the same step, and those of its check for another version."""
    kept = []
    for old in records:
        if (old.check, old.version, old.command) == (new.check, new.version, new.command):
            new = new._replace(failed_before=sorted({*old.failed_before, *old.failed} - {*new.failed}))
        elif old.check != new.check or old.version == new.version:
            kept.append(old)
    return [*kept, new]


def due_steps(
    check: ReleaseCheck, records: Iterable[StepRecord], now: Revision, explained: Collection[str], *, is_idle: bool
) -> list[str]:
    """Return the commands that a check still needs.  Once they have run, one with a minimum time may need more.

    explained: tests that are known to fail
    is_idle: whether they would run on an idle machine, and so should replace results from a busy one
    """

    def stands(record: StepRecord) -> bool:
        may_be_mended = record.sources != now.sources and any(test not in explained for test in record.failed)
        return not may_be_mended and (record.was_idle or not is_idle)

    steps = steps_of(check, [record for record in records if record.version == now.version])
    return [command for command, record in steps.items() if record is None or not stands(record)]


def steps_of(check: ReleaseCheck, records: Iterable[StepRecord]) -> dict[str, StepRecord | None]:
    """Return the result of each step of the first round, and of as many more as the minimum time requires."""
    known = {record.command: record for record in records if record.check == check.name}
    steps = {command: known.get(command) for command in _round(check, 1)}
    for command in (command for number in itertools.count(2) for command in _round(check, number)):
        seconds = sum(record.seconds for record in steps.values() if record)
        needs_more = all(steps.values()) and seconds < check.min_seconds
        if command in steps or not (needs_more or command in known):
            break
        steps[command] = known.get(command)
    return steps


def summary(check: ReleaseCheck, records: Iterable[StepRecord], version: str, explained: Collection[str]) -> str:
    """Return the result of a check in words, with the names of the tests whose failure is not explained.

    version: the one that is being checked
    """
    steps = steps_of(check, records)
    done = [record for record in steps.values() if record]
    if not done:
        return "not run"
    failed = [test for record in done for test in record.failed]
    text = f"{sum(record.passed for record in done):,} passed, {len(failed):,} failed"
    if skipped := sum(record.skipped for record in done):
        text += f", {skipped:,} skipped"
    if len(done) < len(steps):
        text = f"incomplete, {len(done)} of {len(steps)} steps: {text}"
    if done[0].version != version:
        text = f"outdated: {text}"
    if not all(record.was_idle for record in done):
        text += ", beside other load"
    if names := [f"`{re.sub('[`|]', '', test)}`" for test in failed if test not in explained]:
        text += f"; failures: {', '.join(names[:NAMED_FAILURES])}" + ", ..." * (len(names) > NAMED_FAILURES)
    return text


def explained_failures(document: str) -> set[str]:
    """Return the tests in the table of failures and their causes, in the text of docs/conformance.md."""
    table = document.partition("| failed | cause |\n")[2].partition("\n\n")[0]
    return {test for cell in re.findall(r"^\| (.*?) \|", table, re.MULTILINE) for test in cell.split(", ")}


def with_table(document: str, checks: Iterable[ReleaseCheck], records: Sequence[StepRecord]) -> str:
    """Return the text of docs/conformance.md with a new table of results."""
    lines = ["| check | result | minutes |", "|---|---|--:|"]
    shown: list[StepRecord] = []
    for check in checks:
        done = [record for record in steps_of(check, records).values() if record]
        shown += done
        cells = [
            check.title,
            summary(check, records, records[-1].version if records else "", explained_failures(document)),
            f"{sum(record.seconds for record in done) / 60:.0f}" if done else "",
        ]
        lines.append(f"| {' | '.join(cells)} |")
    if shown:
        lines += ["", _origin(shown)]
    before, _, after = re.split(r"<!-- /?release-checks -->", document)
    return "\n".join([f"{before}<!-- release-checks -->", "", *lines, "", f"<!-- /release-checks -->{after}"])


def _origin(records: Sequence[StepRecord]) -> str:
    """Return a sentence with all dates, commits and machines that the results come from."""
    dates = ", ".join(sorted({record.date for record in records}))
    commits = ", ".join(sorted({f"`{record.commit}`" for record in records}))
    machines = "; ".join(sorted({record.machine for record in records}))
    return f"Measured on {dates} at commit {commits} ({machines})."


def _round(check: ReleaseCheck, number: int) -> Iterator[str]:
    return (step.replace("{round}", str(number)) for step in check.steps)
