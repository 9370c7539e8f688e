"""State of a file, and the hidden attributes that put it into queues and totals (spec 08 §4).  Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from scoutfs.api import Description
from scoutfs.archive.packs import BLOCK_SIZE, CopyRecord, whole_blocks
from scoutfs.archive.policy import Policy

PREFIX = b"scoutfs.hide.archive."
"""Start of the names of the policy, the notes, and the attributes below."""
RECORD = PREFIX + b"1"
RULE = PREFIX + b"rule"
FAILURE = PREFIX + b"failure"
CONFLICT = PREFIX + b"conflict"
"""Attribute that says how a file disagrees with its copy.  It stays until the two agree, or an admin takes a side."""
RELEASED = PREFIX + b"released"
"""Mark of a file whose offline blocks are those of its record."""
REPAIRED = PREFIX + b"repaired"
"""Attribute of the root directory, with which fsck asks for a comparison of the volume with the catalog."""
REQUEST = b"user.scoutfs.release"
"""Attribute with which a user asks for the release of a file."""
PIN, SKIP = b"pin", b"skip"
"""Values of `RULE`."""
TOTALS = 0x61726300
"""First number of the totals by state; those of quotas follow."""
SECOND = 10**9

_QUEUE, _TOTAL = b"scoutfs.hide.indx.archive.", b"scoutfs.hide.totl.archive."


class ArchiveState(IntEnum):
    """State of a file.

    FAILED: online, but its copy could not be made or has gone bad; it will be copied again
    LOST: offline without a usable copy
    CONFLICT: the file disagrees with its copy although no user had changed it; neither side is given up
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
    """Major number of an index; the minor is the time since which a file is in it.  HELD: pinned or skipped."""

    NEW = 240
    RELEASABLE = 241
    HELD = 242
    FAILED = 243
    LOST = 244
    REQUESTED = 245
    CONFLICT = 246


def own_record(file: Description, policy: Policy) -> CopyRecord | None:
    """Return the record of a file, of whichever version, unless it was made for another archive, volume or inode."""
    record = CopyRecord.parse(file.xattrs.get(RECORD, b""))
    if record is None or record.archive != policy.archive:
        return None
    if record.fsid and (record.fsid, record.ino) != (policy.fsid, file.inode.ino):
        return None
    return record


def current_record(file: Description, policy: Policy) -> CopyRecord | None:
    """Return the record of a file if it claims to have the present contents."""
    record = own_record(file, policy)
    if record is None:
        return None
    inode = file.inode
    if (inode.data_version, inode.size) != (record.version, record.size):
        return record if _is_extended(file, record) else None
    # A record of version 0.2.0 names no inode, so it may have come with a duplicate, which has its own data_seq.
    is_duplicate = not record.fsid and not inode.offline_blocks and inode.data_seq != record.data_seq
    return None if is_duplicate else record


def _is_extended(file: Description, record: CopyRecord) -> bool:
    """Return True for a released file to which fallocate(2) of the kernel module has added zeros, without a recall.

    That gives a new version, but keeps data_seq.  A truncation to the same size then changes data_seq too.
    """
    inode = file.inode
    if not inode.offline_blocks or inode.size <= record.size:
        return False
    if inode.data_seq == record.data_seq:
        return True
    return RELEASED in file.xattrs and inode.offline_blocks * BLOCK_SIZE <= whole_blocks(record.size)


def conflict(file: Description) -> str:
    """Return how a file disagrees with its copy, empty if nothing of the kind is known."""
    _, _, reason = file.xattrs.get(CONFLICT, b"").partition(b" ")
    if reason and is_changed_in_conflict(file):
        return "it is in conflict with its copy, and a program has also changed it"
    return reason.decode(errors="replace")


def is_changed_in_conflict(file: Description) -> bool:
    """Return True if a file has data that a program has written after its conflict was found."""
    version, _, reason = file.xattrs.get(CONFLICT, b"").partition(b" ")
    return bool(reason and file.inode.online_blocks) and version != b"%d" % file.inode.data_version


def in_conflict(file: Description, reason: str, *, is_changed: bool = False) -> dict[bytes, bytes | None]:
    """Return the attribute that records a conflict; `is_changed` if the file also has work that its copy lacks."""
    version = "changed" if is_changed else file.inode.data_version
    return {CONFLICT: f"{version} {reason}".encode(errors="replace")[:500]}


def failure(file: Description) -> str:
    """Return the reason why the last copy or recall of the present contents has failed, empty if none has."""
    version, _, text = file.xattrs.get(FAILURE, b"").partition(b" ")
    return text.decode(errors="replace") if version == b"%d" % file.inode.data_version else ""


def failed(file: Description, error: Exception) -> dict[bytes, bytes | None]:
    """Return the attribute that records a failure."""
    return {FAILURE: f"{file.inode.data_version} {error}".encode(errors="replace")[:500]}


def state_of(file: Description, policy: Policy, rule: bytes) -> ArchiveState:
    """Return the state of a file, to which `rule` applies."""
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
    # A time in the future comes from a clock that was wrong.  It would keep the file waiting, at an age of zero.
    marks = {_QUEUE + b"%d.%d" % (queue, max(min(since, now), 1)): b"" for queue, since in queues.items()}
    if state:
        size = min(inode.size, (inode.online_blocks + inode.offline_blocks) * BLOCK_SIZE)
        if inode.offline_blocks and record:
            size = min(size, record.stored)  # the holes of a restored file are offline too
        old = file.xattrs.get(total_name(0, state), b"")
        # A new mark takes the cluster lock from the writer of a growing file, so small changes are not counted.
        is_close = old.isdigit() and abs(int(old) - size) <= size // 16
        marks[total_name(0, state)] = old if is_close else b"%d" % size
    if inode.offline_blocks and record:
        marks[RELEASED] = b""
    return marks


def _queues(file: Description, state: ArchiveState, policy: Policy, rule: bytes, now: int) -> dict[WorkQueue, int]:
    """Return the queue of a file, if it has one, with the time since which it is there."""
    inode = file.inode
    if state is ArchiveState.EMPTY:
        return {}
    if state in (ArchiveState.NEW, ArchiveState.FAILED):
        since = _since(file, WorkQueue.NEW, WorkQueue.FAILED)
        is_copy_gone = current_record(file, policy) is not None
        return {WorkQueue[state.name]: since or (now if is_copy_gone else inode.ctime // SECOND)}
    if state in (ArchiveState.LOST, ArchiveState.CONFLICT):
        return {WorkQueue[state.name]: 0}
    if rule:
        return {WorkQueue.HELD: 0}
    has_blocks = inode.online_blocks or not inode.offline_blocks
    if not has_blocks or inode.size < policy.release_min_size:
        return {}
    since = _since(file, WorkQueue.RELEASABLE)
    was_offline = total_name(0, ArchiveState.OFFLINE) in file.xattrs
    is_recalled = was_offline and (state is ArchiveState.COPIED or not since)
    return {WorkQueue.RELEASABLE: now if is_recalled else since or inode.mtime // SECOND}


def total_name(group: int, number: int) -> bytes:
    """Return the attribute that adds to a total; those of the states are in group 0."""
    return _TOTAL + b"%d.%d.0" % (TOTALS + group, number)


def is_mark(name: bytes) -> bool:
    """Return True for an attribute that follows from the others."""
    return name.startswith((_QUEUE, _TOTAL)) or name == RELEASED


def is_own(name: bytes) -> bool:
    """Return True for an attribute that the archiver uses."""
    return is_mark(name) or name.startswith(PREFIX) or name == REQUEST


def differences(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
    """Return the changes that give a file the `new` attributes, and no other marks."""
    wanted = {**dict.fromkeys(filter(is_mark, old)), **new}
    return {name: value for name, value in wanted.items() if old.get(name) != value}


def _since(file: Description, *queues: WorkQueue) -> int:
    prefixes = tuple(_QUEUE + b"%d." % queue for queue in queues)
    return max((int(name.rpartition(b".")[2]) for name in file.xattrs if name.startswith(prefixes)), default=0)
