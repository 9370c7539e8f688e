"""Status of a volume's archive and quotas, as seen from one host.  It never accesses the target."""

import json
import os
import pwd
import time
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from scoutfs.api import Description, MountedVolume
from scoutfs.archive.catalog.catalog import READS_ONLY
from scoutfs.archive.files import key_note, lock_files, marks, orders, quotas
from scoutfs.archive.files.bandwidth import parse_schedule
from scoutfs.archive.files.clock import HostClock
from scoutfs.archive.files.comparison import RESOLVE
from scoutfs.archive.files.contents import NO_COPY
from scoutfs.archive.files.lock_files import RECORDS, SERVICE
from scoutfs.archive.files.marks import ArchiveState, WorkQueue
from scoutfs.archive.files.policy import END_HOLD, Policy
from scoutfs.archive.files.scanner import Ancestry
from scoutfs.archive.files.volume import (
    MODULE_LEADS,
    has_cluster_locks,
    is_led_by_module,
    order_in,
    policy_in,
    read_fsid,
    read_note,
    read_notes,
    root_xattrs,
)
from scoutfs.archive.jobs import heartbeat, holdings, recall_meter
from scoutfs.archive.jobs.heartbeat import Beat
from scoutfs.archive.jobs.holdings import Holdings
from scoutfs.archive.targets.encrypted import KEY_IS_LOST
from scoutfs.host.amounts import BadValue
from scoutfs.host.paths import run_directory
from scoutfs.host.quoting import printable
from scoutfs.host.sizes import count_text, size_text

LOCAL_SILENT_AFTER = 10.0
"""Seconds without a status update after which this host's service is considered stopped."""
LATE = 3600.0
"""Tolerated delay in seconds, for the catalog and (on top of twice `copy-after`) for a file's copy."""
COUNT_LATE = 600.0
"""Tolerated lag of the scanner in seconds."""
NAMED_MAX = 5
CONFLICTS_NAMED_MAX = 100
RECALLING = "recalling"
"""Name of the only job that every host runs."""
WAITING = "waiting"
"""Name under which the releaser reports a long wait for free space."""
START = "run systemctl enable --now scoutfs-archive"
RESTORE_INCOMPLETE = "the restore of this volume is incomplete: run it again"
KEY_IS_UNTRIED = (
    "the recovery key has never been tried: fetch it from where you keep it, and run scoutfs archive key DIR FILE"
)
STOPPED = "the archiver's jobs and the quota totals have stopped"


class ArchiveStatus(NamedTuple):
    """Status of an archive.  Ages are in seconds, or None where they do not apply.

    policy: None for a volume that has only quotas
    files, bytes: totals for each state, keyed by its lower-case name
    oldest_age, oldest_path: the file that has waited longest for a copy
    worker: host that runs the background jobs; empty if none does
    has_recaller: True if the service is running for this mount; None for a read-only mount, which needs no service
    errors: {job name: error message}
    failures: {path: reason} for a sample of the files that are lost or cannot be copied
    conflicts: {path: reason} for a sample of the files that differ from their copies
    audit_age, findings: time since the last audit, and the problems that it found
    verified_age: period within which every copy has been verified
    recalled_bytes: what all hosts have recalled in the last hour
    recalled_by_user, recalled_by_program: the largest shares of that, as `bytes` with `uid` and `user`, or `program`
    is_led_by_module: True if the leader runs the kernel module, under which the background jobs get no file locks
    heartbeat_delay_secs: how late this host may learn of a heartbeat, because it cannot see the file locks of others
    has_key: True if the volume has the key of its archive; None unless that is encrypted
    key_tried_age: time since a recovery key has last decrypted the archive
    bandwidth_limit: bytes per second that the schedule allows now; None if there is no limit
    paused_age: time since the archive was paused
    is_leaving: True if the volume is leaving the archive, and so releases nothing
    stored_bytes: what the target holds, as `Holdings.parts` returns it; None until it has been listed once
    """

    policy: Policy | None
    files: dict[str, int]
    bytes: dict[str, int]
    oldest_age: float | None
    oldest_path: str
    catalog_age: float | None
    count_age: float | None
    worker: str
    has_recaller: bool | None
    errors: dict[str, str]
    failures: dict[str, str]
    conflicts: dict[str, str]
    audit_age: float | None
    findings: list[str]
    verified_age: float | None
    waiters: list[dict[str, Any]]
    requests: dict[str, int]
    recalled_bytes: int
    recalled_by_user: list[dict[str, Any]]
    recalled_by_program: list[dict[str, Any]]
    is_led_by_module: bool = False
    heartbeat_delay_secs: float = 0
    has_key: bool | None = None
    key_tried_age: float | None = None
    bandwidth_limit: int | None = None
    paused_age: float | None = None
    is_leaving: bool = False
    stored_bytes: dict[str, int] | None = None

    @property
    def idle_reason(self) -> str:
        """Why the background jobs are not running, and what to do about it; empty if they are."""
        if self.worker:
            # A host keeps the lock that it took under an earlier leader, and counting needs no other.
            is_stopped = self.is_led_by_module and self.policy
            return f"the archiver's jobs have stopped, because {MODULE_LEADS}" if is_stopped else ""
        if self.is_led_by_module:
            return f"{STOPPED}, because {MODULE_LEADS}"
        text = "no host is copying files" if self.policy else "no host is tracking quota usage"
        if self.has_recaller:
            remedy = "mount one host without local_lock, or see journalctl -u scoutfs-archive"
            return f"{text}, although the archive service is running on this host: {remedy}"
        return f"{text}: {START} on a host that mounts read-write and without local_lock"

    @property
    def is_late(self) -> bool:
        """True if a file has had no copy for too long."""
        return self.policy is not None and (self.oldest_age or 0) > 2 * self.policy.copy_after + LATE

    def problems(self) -> Iterator[str]:
        """Yield a message for each condition that needs the administrator's attention."""
        if self.has_key is False:
            yield KEY_IS_LOST
        if self.idle_reason:
            yield self.idle_reason
        if self.policy and self.has_recaller is False and (self.worker or self.is_led_by_module):
            yield f"the archive service is not running on this host: {START}"
        # Jobs that fail on one host with the same error share a line.
        failing = defaultdict[tuple[str, str], list[str]](list)
        for name, text in self.errors.items():
            failing["this host" if name == RECALLING else self.worker, text].append(name)
        for (host, text), (*others, name) in failing.items():
            if text in (READS_ONLY, RESTORE_INCOMPLETE):
                yield f"no files are copied, because {text}"
            elif name == WAITING:
                yield text
            elif text != KEY_IS_LOST:
                jobs = f"{', '.join(others)} and {name} are" if others else f"{name} is"
                yield f"{jobs} failing on {host}: {text}" if host else f"{jobs} failing: {text}"
        yield from {f"programs are waiting for {waiter['for']}" for waiter in self.waiters if waiter["is_fault"]}
        if self.is_late:
            age = age_text(self.oldest_age)
            remedy = "if it is never idle, use scoutfs archive skip PATH"
            if self.paused_age is not None:
                remedy = f"the archive is paused; run {orders.RESUME}"
            elif self.bandwidth_limit:
                remedy += "; if many files are waiting, raise the setting bandwidth"
            yield f"{self.oldest_path} has had no copy for {age}: {remedy}"
        if self.is_leaving:
            yield f"no file is released, because {orders.NO_RELEASE}"
        if self.worker and (self.count_age or 0) > COUNT_LATE + self.heartbeat_delay_secs:
            yield f"changes of the last {age_text(self.count_age)} have not been scanned, so these figures are old"
        if (self.catalog_age or 0) > LATE:
            yield f"the catalog is {age_text(self.catalog_age)} old"
        yield from (f"{path}: {text}" for path, text in self.failures.items())
        more = self.files["lost"] + self.files["failed"] - len(self.failures)
        if more > 0:
            yield f"copies are lost or cannot be made for {count_text(more, 'more file')}: see scoutfs archive ls DIR"
        yield from (f"{path}: {text}; {RESOLVE}" for path, text in self.conflicts.items())
        more = self.files["conflict"] - len(self.conflicts)
        if more > 0:
            yield f"there is a conflict with the copy for {count_text(more, 'more file')}: see scoutfs archive ls DIR"
        yield from self.findings
        if self.has_key and self.key_tried_age is None:
            yield KEY_IS_UNTRIED
        if self.policy and self.policy.hold:
            yield hold_text(self.policy)

    def fields(self) -> dict[str, Any]:
        """Return the state for `--json`."""
        found = {f"{name}_secs" if name.endswith("_age") else name: value for name, value in self._asdict().items()}
        return found | {"policy": self.policy and self.policy.settings(), "problems": list(self.problems())}


def read_status(root: str, *others: str) -> ArchiveStatus | None:
    """Return the status of the volume at `root`, or None if it has neither an archive nor a quota limit.

    Raises ScoutfsError and OSError.

    others: other mount points of the same volume on this host
    """
    with MountedVolume(root, forces_commits=False) as volume:
        fsid = read_fsid(root)
        xattrs = root_xattrs(volume)
        policy = policy_in(xattrs, fsid)
        if policy is None and not quotas.own_rules(volume):
            return None
        numbers = lock_files.find(volume, Path(root), fsid)
        records = volume.describe(numbers[RECORDS]) if numbers else None
        names = "service", "catalog", "scan", "head", "collect", "restore", "scrub"
        service, catalog, scan, head, collect, restore, scrub = (read_note(records, fsid, it) for it in names)
        totals = {total.name[1]: total for total in volume.totals(marks.TOTALS)}
        by_state = {state.name.lower(): totals.get(state) for state in ArchiveState if state}
        ancestry = Ancestry(volume)
        locked = heartbeat.read_locks(volume, numbers[SERVICE]) if numbers and has_cluster_locks(root) else None
        delay = service.get("interval", 0) if locked is None else 0
        beats = Beat.of_note(service), locked or Beat()
        now = HostClock().now()
        # A read-only mount needs no service, but it has one if it is a bind mount of a writable node.
        reports = {it: _read_local(it) for it in (root, *others)}
        local = [found for it, found in reports.items() if found or not os.statvfs(it).f_flag & os.ST_RDONLY]

        def path(file: Description | None) -> str:
            text = os.path.join(root, os.fsdecode(ancestry.path(file))) if file else "(deleted)"
            return text if text.isprintable() else ascii(text)

        def age(since: float | None, *renewals: float) -> float | None:
            # Use the absolute value, so that a timestamp in the future does not look fresh forever.
            return min(abs(now - it) for it in (since, *renewals)) if since else None

        def first(queue: WorkQueue, count: int) -> list[tuple[int, Description]]:
            found = ((since, volume.describe(ino, committed=True)) for since, ino in volume.indexed(queue))
            return list(islice(((since, file) for since, file in found if file and file.inode.nlink), count))

        failed = first(WorkQueue.FAILED, NAMED_MAX)
        oldest = min(first(WorkQueue.NEW, 1) + failed, default=None, key=lambda each: each[0])
        is_working = service and any(abs(now - beat.time) < heartbeat.SILENT_AFTER + delay for beat in beats)
        errors = {
            "collecting": collect.get("error"),
            RECALLING: max((it.get("error", "") for it in local), default=""),
        }
        errors |= service["errors"] if is_working else {}
        if policy and not head.get("volume"):
            errors = {"copying": RESTORE_INCOMPLETE if restore else READS_ONLY}
        waiters = [waiter for it in local for waiter in it.get("waiters", ())]
        recalled = recall_meter.last_hour(read_notes(records, fsid, recall_meter.NOTES).values(), now)
        key = read_note(records, fsid, key_note.NOTES + policy.archive) if policy else {}
        paused = order_in(xattrs, orders.PAUSED, fsid)
        stored = policy and Holdings.of_note(read_note(records, fsid, holdings.NOTE), policy)
        current = sum(totals[state].total for state in holdings.WITH_COPY if state in totals)
        limit = None
        try:
            limit = parse_schedule(policy.bandwidth).at(now) if policy else None
        except BadValue as error:
            errors["reading the setting bandwidth"] = str(error)
        return ArchiveStatus(
            policy=policy,
            files={name: total.count if total else 0 for name, total in by_state.items()},
            bytes={name: total.total if total else 0 for name, total in by_state.items()},
            oldest_age=age(oldest[0]) if oldest else None,
            oldest_path=path(oldest[1]) if oldest else "",
            catalog_age=age(catalog.get("time"), *(beat.cataloged for beat in beats)),
            count_age=age(scan.get("time"), *(beat.scanned for beat in beats)),
            worker=service["host"] if is_working else "",
            has_recaller=all(local) if local else None,
            errors={name: text for name, text in errors.items() if text},
            failures={path(it): marks.failure(it) or NO_COPY for _, it in first(WorkQueue.LOST, NAMED_MAX) + failed},
            conflicts={path(it): marks.conflict(it) for _, it in first(WorkQueue.CONFLICT, CONFLICTS_NAMED_MAX)},
            audit_age=age(collect["time"]) if "problems" in collect else None,
            findings=collect.get("problems", []),
            verified_age=age(scrub.get("verified")),
            waiters=[it | {"path": path(volume.describe(it["ino"], committed=True))} for it in waiters],
            requests=sum((Counter(it.get("requests")) for it in local), Counter[str]()),
            recalled_bytes=recalled.total,
            recalled_by_user=[_user(int(uid)) | {"bytes": size} for uid, size in recalled.users.items()],
            recalled_by_program=[{"program": name, "bytes": size} for name, size in recalled.programs.items()],
            is_led_by_module=is_led_by_module(root),
            heartbeat_delay_secs=delay,
            has_key=bool(key_note.key_in(key, policy.archive)) if policy and policy.is_encrypted else None,
            key_tried_age=age(key.get("tried")),
            bandwidth_limit=limit,
            paused_age=age(paused.time) if paused else None,
            is_leaving=order_in(xattrs, orders.LEAVING, fsid) is not None,
            stored_bytes=stored.parts(current) if stored and stored.is_measured else None,
        )


def throttled_text(bandwidth: int) -> str:
    """Return the problem that writers are waiting because of the result of `ArchivedVolume.bandwidth`."""
    text = "writers are waiting for free space, because"
    if not bandwidth:
        return f"{text} the archive is paused: run {orders.RESUME}"
    return (
        f"{text} copies are limited to {size_text(bandwidth)}/s: raise it with scoutfs archive set DIR bandwidth=RATE"
    )


def hold_text(policy: Policy) -> str:
    """Return a message that explains why the archive is on hold and how to end the hold."""
    return f"nothing is deleted from the archive, because {policy.hold}; then run {END_HOLD}"


def local_file(device: int) -> Path:
    """Return the file in which the service publishes the state of the mount with this `st_dev`."""
    return run_directory() / "archive" / f"{device}.json"


def age_text(seconds: float | None) -> str:
    """Format a duration for display, such as "3 days" or "45 s"."""
    for unit, size in ("days", 86400), ("h", 3600), ("min", 60):
        if seconds and seconds >= 2 * size:
            return f"{seconds / size:.0f} {unit}"
    return f"{seconds or 0:.0f} s"


def _user(uid: int) -> dict[str, Any]:
    name = str(uid)
    with suppress(KeyError):
        name = printable(os.fsencode(pwd.getpwuid(uid).pw_name))
    return {"uid": uid, "user": name}


def _read_local(root: str) -> dict[str, Any]:
    with suppress(FileNotFoundError):
        path = local_file(os.stat(root).st_dev)
        if time.time() - path.stat().st_mtime < LOCAL_SILENT_AFTER:
            return json.loads(path.read_text())
    return {}
