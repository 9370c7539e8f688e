"""A file's archive state, and its *marks*: the hidden xattrs that put it into work queues and totals (spec 08 §4).

Pure.
"""

from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

from scoutfs.api import Description
from scoutfs.archive.files.policy import DAY, Policy
from scoutfs.archive.targets.packs import BLOCK_SIZE, CopyRecord, whole_blocks

PREFIX = b"scoutfs.hide.archive."
"""Common prefix of the xattrs that hold the policy, the notes, and the per-file state below."""
RECORD = PREFIX + b"1"
LABEL = PREFIX + b"id"
"""Xattr with the ID of the copy in `RECORD`; see `CopyRecord.label`."""
RULE = PREFIX + b"rule"
FAILURE = PREFIX + b"failure"
CONFLICT = PREFIX + b"conflict"
"""Xattr that describes a conflict.  It stays until file and copy match again or the administrator chooses a side."""
RELEASED = PREFIX + b"released"
"""Xattr that marks a released file, whose offline blocks can be recalled from the copy in its copy record."""
FETCHED = PREFIX + b"fetched"
"""Xattr of a file that was recalled for readers; see `Fetches`."""
OUTLINE = PREFIX + b"outline"
"""Xattr of a large offline file, with which parts of its checksum list can be verified; see `packs.Outline`."""
REPAIRED = PREFIX + b"repaired"
"""Xattr that fsck sets on the root directory to request a comparison of the volume with the catalog."""
REQUEST = b"user.scoutfs.release"
"""Xattr that a user sets to request the release of a file."""
PIN, SKIP = b"pin", b"skip"
"""Values of `RULE`."""
TOTALS = 0x61726300
"""First component of the IDs of the per-state totals.  The quota totals use the numbers that follow."""
TREES = 247
"""Major number of the index that finds the top directory of a project tree.  The minor number is the project ID."""
SECOND = 10**9
RECENT = 7 * DAY
"""Seconds after its last use for which a file belongs to the working set."""

_QUEUE = b"scoutfs.hide.indx.archive."
_TOTAL = b"scoutfs.hide.totl.archive."


class ArchiveState(IntEnum):
    """Archive state of a file.

    EMPTY: empty or not a regular file, so there is nothing to copy
    NEW: online, without a copy of its current contents
    COPIED: online, with a current copy
    OFFLINE: fully or partly released, with a current copy
    FAILED: online, but copying failed or the copy went bad; it will be copied again
    LOST: offline without a usable copy
    SKIPPED: online, and excluded by a skip rule
    CONFLICT: differs from its copy although no user changed it; both sides are kept
    """

    EMPTY = 0
    NEW = 1
    COPIED = 2
    OFFLINE = 3
    FAILED = 4
    LOST = 5
    SKIPPED = 6
    CONFLICT = 7


class WorkQueue(IntEnum):
    """Queue of files, stored as an xattr index.

    The value is the index's major number.  The minor number is the time at which a file entered the queue.
    HELD contains files that are pinned or skipped.
    """

    NEW = 240
    RELEASABLE = 241
    HELD = 242
    FAILED = 243
    LOST = 244
    REQUESTED = 245
    CONFLICT = 246


class Fetches(NamedTuple):
    """History of the recalls that readers have caused, from which `recency` decides on a file's probation.

    time: seconds since 1970 of the latest one; 0 if there is none, or if the probation has ended
    streak: number of times that the file came back from being fully offline, each within `RECENT` of the last recall
    """

    time: int = 0
    streak: int = 0

    @classmethod
    def of(cls, file: Description) -> Fetches:
        """Return a file's history, which is empty if its xattr is missing or malformed."""
        time, _, streak = file.xattrs.get(FETCHED, b"").partition(b" ")
        return cls(int(time), int(streak)) if time.isdigit() and streak.isdigit() else cls()

    def build(self) -> bytes:
        """Encode the value of `FETCHED`."""
        return b"%d %d" % self


def own_record(file: Description, policy: Policy) -> CopyRecord | None:
    """Return a file's copy record, current or not; None if it has none made for this archive, volume and inode."""
    record = CopyRecord.parse(file.xattrs.get(RECORD, b""), file.xattrs.get(LABEL, b""))
    if record is None or record.archive != policy.archive:
        return None
    if record.fsid and (record.fsid, record.ino) != (policy.fsid, file.inode.ino):
        return None
    return record


def recorded(record: CopyRecord) -> dict[bytes, bytes]:
    """Return the xattrs that give a file a copy record."""
    return ({LABEL: record.label()} if record.copy_id else {}) | {RECORD: record.build()}


def current_record(file: Description, policy: Policy) -> CopyRecord | None:
    """Return a file's copy record if it describes the current contents, otherwise None."""
    record = own_record(file, policy)
    if record is None:
        return None
    inode = file.inode
    if (inode.data_version, inode.size) != (record.version, record.size):
        return record if _is_extended(file, record) else None
    # Records of version 0.2.0 name no inode, so this one may have been duplicated along with the file's other xattrs.
    # A duplicate can be recognized by its data_seq.
    is_duplicate = not record.fsid and not inode.offline_blocks and inode.data_seq != record.data_seq
    return None if is_duplicate else record


def _is_extended(file: Description, record: CopyRecord) -> bool:
    """Return True for a released file that the kernel module extended with fallocate(2) without recalling it.

    Such an fallocate changes the data version but not data_seq.  If the file is later truncated to the same size,
    data_seq changes too.
    """
    inode = file.inode
    if not inode.offline_blocks or inode.size <= record.size:
        return False
    if inode.data_seq == record.data_seq:
        return True
    return RELEASED in file.xattrs and inode.offline_blocks * BLOCK_SIZE <= whole_blocks(record.size)


def conflict(file: Description) -> str:
    """Return a description of the file's recorded conflict with its copy, or "" if there is none."""
    _, _, reason = file.xattrs.get(CONFLICT, b"").partition(b" ")
    if reason and is_changed_in_conflict(file):
        return "it is in conflict with its copy, and a program has also changed it"
    return reason.decode(errors="replace")


def is_changed_in_conflict(file: Description) -> bool:
    """Return True if a program wrote to a file after its conflict was detected."""
    version, _, reason = file.xattrs.get(CONFLICT, b"").partition(b" ")
    return bool(reason and file.inode.online_blocks) and version != b"%d" % file.inode.data_version


def in_conflict(file: Description, reason: str, *, is_changed: bool = False) -> dict[bytes, bytes | None]:
    """Return the xattr change that records a conflict.  Set `is_changed` if the file has edits that its copy lacks."""
    version = "changed" if is_changed else file.inode.data_version
    return {CONFLICT: f"{version} {reason}".encode(errors="replace")[:500]}


def failure(file: Description) -> str:
    """Return why the last copy or recall of the file's current contents failed, or "" if it did not."""
    version, _, text = file.xattrs.get(FAILURE, b"").partition(b" ")
    return text.decode(errors="replace") if version == b"%d" % file.inode.data_version else ""


def failed(file: Description, error: Exception) -> dict[bytes, bytes | None]:
    """Return the xattr change that records a failed copy or recall."""
    return {FAILURE: f"{file.inode.data_version} {error}".encode(errors="replace")[:500]}


def fetched(file: Description, now: int, *, was_offline: bool) -> dict[bytes, bytes | None]:
    """Return the xattr change that records a recall for a reader.  `was_offline`: the file had no online data."""
    time, streak = Fetches.of(file)
    if was_offline:
        return {FETCHED: Fetches(now, streak + 1 if now - time < RECENT else 1).build()}
    return {FETCHED: Fetches(now, streak).build()} if time else {}


def used_at(file: Description, time: int) -> dict[bytes, bytes | None]:
    """Return the xattr changes that end a file's probation and give it this time among the releasable files."""
    prefix = _QUEUE + b"%d." % WorkQueue.RELEASABLE
    changes: dict[bytes, bytes | None] = {name: None for name in file.xattrs if name.startswith(prefix)}
    if changes:
        changes[prefix + b"%d" % time] = b""
    if FETCHED in file.xattrs:
        changes[FETCHED] = Fetches().build()
    return changes


def state_of(file: Description, policy: Policy, rule: bytes) -> ArchiveState:
    """Return the archive state of a file, given the pin or skip `rule` that applies to it."""
    if not file.inode.is_regular:
        return ArchiveState.EMPTY
    if conflict(file) and own_record(file, policy):
        return ArchiveState.CONFLICT
    if not file.inode.size:
        return ArchiveState.EMPTY
    record = current_record(file, policy)
    if file.inode.offline_blocks:
        return ArchiveState.OFFLINE if record and not failure(file) else ArchiveState.LOST
    if rule == SKIP:
        return ArchiveState.SKIPPED
    if failure(file):
        return ArchiveState.FAILED
    return ArchiveState.COPIED if record else ArchiveState.NEW


def archive_marks(file: Description, policy: Policy, rule: bytes, now: int) -> dict[bytes, bytes]:
    """Return the marks that a file should have; `now` is in seconds since 1970."""
    inode = file.inode
    state = state_of(file, policy, rule)
    record = current_record(file, policy)
    queues = _queues(file, state, policy, rule, now)
    if REQUEST in file.xattrs and inode.is_regular:
        queues[WorkQueue.REQUESTED] = 0
    # Clamp times to the present.  A future time from a wrong clock would keep the file waiting until then.
    marks = {_QUEUE + b"%d.%d" % (queue, max(min(since, now), 1)): b"" for queue, since in queues.items()}
    if state:
        size = min(inode.size, (inode.online_blocks + inode.offline_blocks) * BLOCK_SIZE)
        if inode.offline_blocks and record:
            size = min(size, record.stored)  # the holes of a restored file are offline too
        old = file.xattrs.get(total_name(0, state), b"")
        # Updating a mark takes the cluster lock away from the writer of a growing file, so ignore small changes.
        is_close = old.isdigit() and abs(int(old) - size) <= size // 16
        marks[total_name(0, state)] = old if is_close else b"%d" % size
    if inode.offline_blocks and record:
        marks[RELEASED] = b""
        if OUTLINE in file.xattrs:
            marks[OUTLINE] = file.xattrs[OUTLINE]
    if record and FETCHED in file.xattrs:
        time, streak = Fetches.of(file)
        marks[FETCHED] = Fetches(min(time, now), streak).build()
    return marks


def _queues(file: Description, state: ArchiveState, policy: Policy, rule: bytes, now: int) -> dict[WorkQueue, int]:
    """Return {queue: entry time} for the work queue that a file belongs in, or {} if there is none."""
    inode = file.inode
    if state is ArchiveState.EMPTY:
        return {}
    if state in (ArchiveState.NEW, ArchiveState.FAILED):
        since = _since(file, WorkQueue.NEW, WorkQueue.FAILED)
        if not since:
            is_copy_gone = current_record(file, policy) is not None
            since = now if is_copy_gone else inode.ctime // SECOND
        return {WorkQueue[state.name]: since}
    if state in (ArchiveState.LOST, ArchiveState.CONFLICT):
        return {WorkQueue[state.name]: 0}
    if rule:
        return {WorkQueue.HELD: 0}
    has_blocks = inode.online_blocks or not inode.offline_blocks
    if not has_blocks or inode.size < policy.release_min_size:
        return {}
    if fetched_at := Fetches.of(file).time:
        return {WorkQueue.RELEASABLE: min(fetched_at, now) - RECENT}
    since = _since(file, WorkQueue.RELEASABLE)
    was_offline = total_name(0, ArchiveState.OFFLINE) in file.xattrs
    is_recalled = was_offline and (state is ArchiveState.COPIED or not since)
    if is_recalled:
        since = now  # the file was just used, so it goes to the back of the queue
    elif not since:
        since = max(inode.mtime, inode.atime) // SECOND
    return {WorkQueue.RELEASABLE: since}


def offline_bytes(file: Description, policy: Policy) -> int:
    """Return the bytes that a recall of a file would add.  A restored file has offline holes, which add none."""
    inode = file.inode
    record = current_record(file, policy)
    data = record.stored if record else inode.size
    return max(min(inode.offline_blocks * BLOCK_SIZE, data - inode.online_blocks * BLOCK_SIZE), 0)


def is_tracked(file: Description) -> bool:
    """Return True if a file belongs in the work queues.  A deleted one does if it was recalled for a reader."""
    return file.inode.nlink > 0 or FETCHED in file.xattrs


def total_name(group: int, number: int) -> bytes:
    """Return the name of the xattr that contributes to a total.  Group 0 holds the per-state totals."""
    return _TOTAL + b"%d.%d.0" % (TOTALS + group, number)


def tree_mark(project: int) -> bytes:
    """Return the name of the xattr that puts the top directory of a project into the index `TREES`."""
    return _QUEUE + b"%d.%d" % (TREES, project)


def is_mark(name: bytes) -> bool:
    """Return True if an xattr is a mark, which is only a hint and is removed when it no longer applies."""
    return name.startswith((_QUEUE, _TOTAL)) or name in (RELEASED, FETCHED, OUTLINE)


def is_own(name: bytes) -> bool:
    """Return True if an xattr belongs to the archiver."""
    return is_mark(name) or name.startswith(PREFIX) or name == REQUEST


def differences(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
    """Return the xattr changes that apply `new` and remove all other marks.  None as a value removes the xattr."""
    wanted = {**dict.fromkeys(filter(is_mark, old)), **new}
    return {name: value for name, value in wanted.items() if old.get(name) != value}


def _since(file: Description, *queues: WorkQueue) -> int:
    prefixes = tuple(_QUEUE + b"%d." % queue for queue in queues)
    return max((int(name.rpartition(b".")[2]) for name in file.xattrs if name.startswith(prefixes)), default=0)
