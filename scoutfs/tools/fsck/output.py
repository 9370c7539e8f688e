"""The output of fsck: its report as text or JSON, and its progress."""

import textwrap
import time
from collections import Counter
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from itertools import groupby
from typing import Any, TextIO

from scoutfs.fsck.check import Outcome, Progress
from scoutfs.fsck.kinds import Kind, Severity
from scoutfs.fsck.report import Finding
from scoutfs.host.quoting import shown as shown_name
from scoutfs.repair.policy import MOUNTS
from scoutfs.repair.repair import Repaired
from scoutfs.repair.suspect_inodes import Reason
from scoutfs.storage import Device
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.progress import Show
from scoutfs.tools.reading.problems import OVERWRITTEN, UNPROVEN

SHOWN = 5
"""Number of findings of each kind that are shown without -v."""

_COUNTS = {
    "dropped_entries": "{} directory entries removed: their inodes do not exist, or have another name",
    "renamed_entries": "{} directory entries renamed",
    "dropped_attributes": "{} damaged attributes removed",
    "copied_extents": "{} extents got their own copy of blocks that had two owners",
}
_REASONS = {
    Reason.LOST: "the file is lost, unless it was deleted",
    Reason.OLDER: "the file may be stale, incomplete or previously deleted, or contain blocks of a lost file",
    Reason.LOST_DATA: "parts of the file read as zeros",
    Reason.OFFLINE: "lost parts of the file are offline now, and a recall brings them back from the archive",
    Reason.SHARED_DATA: "blocks were shared with another owner: the file may contain another file's data",
    Reason.LOST_ATTRIBUTES: "the file is now owned by root, and its timestamps are those of the repair",
    Reason.CHANGED_ATTRIBUTES: "damaged attributes were changed or removed",
    Reason.CHANGED_NAME: "a name of the file was changed or removed",
    Reason.LOST_FOUND: "the file had no name",
    Reason.OVERWRITTEN: OVERWRITTEN,
    Reason.UNPROVEN: UNPROVEN,
}
_WIDTH = 110
_INTERVAL = 0.25


def text(path: str, outcome: Outcome, *, show_all: bool = False, repairs: bool = False) -> str:
    """Format the findings of a check, grouped by kind, with an explanation of each kind and a summary line.

    show_all: list every finding instead of the first few of each kind
    repairs: True if a repair will follow
    """
    report = outcome.report
    lines = []
    for kind, group in groupby(report.findings(), key=lambda finding: finding.kind):
        findings = list(group)
        count = report.counts[kind]
        shown = findings if show_all else findings[:SHOWN]
        lines.append(f"{kind.severity.value}: {kind.code}" + (f" ({count} times)" if count > 1 else ""))
        lines += ["  " + finding.text for finding in shown]
        if count > len(shown):
            hint = "" if show_all else ", -v shows them"
            lines.append(f"  and {count - len(shown)} more{hint}")
        lines += textwrap.wrap(kind.meaning, _WIDTH, initial_indent="    ", subsequent_indent="    ")
    if report.errors and not repairs and not MOUNTS.isdisjoint(report.counts):
        lines.append(f"{path}: the volume may be in use: unmount it on all hosts and check again to confirm the damage")
    return "\n".join([*lines, f"{path}: {_verdict(outcome, repairs)}"])


def repair_lines(path: str, result: Repaired) -> Iterator[str]:
    """Yield a line for each file that the repair cannot vouch for, followed by a summary.

    The list is never abbreviated, because it is the only record of these files after the repair.
    """
    lines = []
    seen = Counter[Reason]()
    for ino, reasons, name in result.files():
        seen.update(list(reasons))
        yield f"inode {ino} {shown_name(name) or '(no path)'}: {', '.join(_code(reason) for reason in reasons)}"
    for rebuilt in result.rebuilt:
        lines += [text.format(rebuilt.counts[name]) for name, text in _COUNTS.items() if rebuilt.counts.get(name)]
    for reason, meaning in _REASONS.items():
        if seen[reason]:
            yield f"{seen[reason]} {_code(reason)}: {meaning}"
    for rid, records in result.replayed.items():
        lines.append(f"{path}: the intent log of node {rid:016x} was replayed (records: {records})")
    lines += [f"{path}: {loss}: these changes are now lost" for loss in result.lost_logs.values()]
    found = result.before.report.errors
    left = result.after.report.errors
    errors = "error" if found == 1 else "errors"
    if not result.changed:
        lines.append(f"{path}: nothing was changed")
    elif not found:
        lines.append(f"{path}: the records of all nodes were removed")
    elif left:
        lines.append(f"{path}: {max(found - left, 0)} of {found} {errors} repaired, {left} left")
    else:
        lines.append(f"{path}: {found} {errors} repaired, no damage is left")
    lines += [f"{path}: {text}" for text in result.advice]
    if result.reason:
        lines.append(f"{path}: {result.reason}")
    yield from lines


def json_text(meta: Device, data: Device | None, outcome: Outcome, result: Repaired | None = None) -> str:
    """Format the result of a check, and of the subsequent repair if there was one, as one line of JSON."""
    report = outcome.report
    repaired = result.repaired if result is not None else frozenset()
    devices = json_name("meta_device", meta.path)
    devices |= json_name("data_device", data.path) if data is not None else {"data_device": None}
    return json_line(
        devices
        | {
            "clean": not report.errors,
            "errors": report.errors,
            "attempts": outcome.attempts,
            "checked": dict(outcome.summary),
            "counts": {kind.code: count for kind, count in report.counts.items()},
            "findings": [_finding(finding, repaired) for finding in report.findings()],
            "repair": None if result is None else _repair(result),
        }
    )


def _code(reason: Reason) -> str:
    return str(reason.name).lower()


def _repair(result: Repaired) -> dict[str, Any]:
    files = list(result.files())
    return {
        "changed": result.changed,
        **_intent_logs(result),
        "errors_left": result.after.report.errors,
        "reason": result.reason or None,
        "advice": result.advice,
        **{
            _code(reason): sorted({file.ino for file in files if reason in file.reasons})
            for reason in (Reason.LOST_FOUND, Reason.LOST_ATTRIBUTES, Reason.LOST_DATA)
        },
        "files": [
            {"ino": ino, **(json_name("path", path) if path else {"path": None}), "reasons": list(map(_code, reasons))}
            for ino, reasons, path in files
        ],
        "counts": dict(sum((Counter(rebuilt.counts) for rebuilt in result.rebuilt), Counter())),
    }


def _intent_logs(result: Repaired) -> dict[str, Any]:
    """Return the field that describes the replayed and lost intent logs, or no field if there were none."""
    logs = [
        {"rid": f"{rid:016x}", "records": result.replayed.get(rid, 0), "lost": result.lost_logs.get(rid)}
        for rid in sorted({*result.replayed, *result.lost_logs})
    ]
    return {"intent_logs": logs} if logs else {}


def _finding(finding: Finding, repaired: Container[Kind]) -> dict[str, Any]:
    return {
        "kind": finding.kind.code,
        "severity": finding.kind.severity.value,
        "where": finding.where,
        "text": finding.text,
        "repaired": finding.kind in repaired,
        "details": {
            name: value if isinstance(value, int | str | None) else str(value)
            for name, value in finding.details.items()
        },
    }


def _verdict(outcome: Outcome, repairs: bool) -> str:
    report = outcome.report
    notes = sum(count for kind, count in report.counts.items() if kind.severity is Severity.NOTE)
    noted = f", {notes} {'note' if notes == 1 else 'notes'}" if notes else ""
    checked = ", ".join(
        f"{outcome.summary[name]} {words}"
        for name, words in (("inodes", "inodes"), ("metadata_blocks_read", "metadata blocks"))
        if name in outcome.summary
    )
    checked = f" ({checked} checked)" if checked else ""
    if report.errors:
        ending = "" if repairs else "; nothing was changed"
        return f"{report.errors} {'error' if report.errors == 1 else 'errors'}{noted}{checked}{ending}"
    return f"no damage found{noted}{checked}"


def progress_on_bar(show: Show, title: str) -> Callable[[Progress], None]:
    """Return a callback that shows the progress of a check on a bar."""

    def update(progress: Progress) -> None:
        again = "" if progress.walk == 1 else f", pass {progress.walk} to locate the damage"
        show(title + again, progress.blocks, _expected(progress))

    return update


def progress_as_lines(stream: TextIO, path: str) -> Callable[[Progress], None]:
    """Return a callback that writes the progress of a check for fsck(8), a few times a second."""
    next_line = time.monotonic() + _INTERVAL

    def update(progress: Progress) -> None:
        nonlocal next_line
        if (now := time.monotonic()) >= next_line:
            next_line = now + _INTERVAL
            with suppress(OSError):  # the loss of the reader must not end a repair
                print(progress.walk, progress.blocks, _expected(progress), path, file=stream, flush=True)

    return update


def _expected(progress: Progress) -> int:
    return max(progress.expected, progress.blocks, 1)
