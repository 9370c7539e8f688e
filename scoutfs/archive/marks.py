"""State of a file, and the hidden attributes that put it into queues and totals (spec 08 §4).  Pure."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from scoutfs.api import Description
from scoutfs.archive.packs import BLOCK_SIZE, CopyRecord
from scoutfs.archive.policy import Policy

RECORD, RULE, FAILURE = b"scoutfs.hide.archive.1", b"scoutfs.hide.archive.rule", b"scoutfs.hide.archive.failure"
REQUEST = b"user.scoutfs.release"
"""Attribute with which a user asks for the release of a file."""
PIN, SKIP = b"pin", b"skip"
"""Values of `RULE`."""
TOTALS = 0x61726300
"""First number of the totals by state; those of quotas follow."""
SECOND = 10**9

_QUEUE, _TOTAL = b"scoutfs.hide.indx.archive.", b"scoutfs.hide.totl.archive."


class ArchiveState(IntEnum):
    """State of a file.  One that has FAILED has no copy yet; a LOST one is offline without a usable copy."""

    EMPTY = 0
    NEW = 1
    COPIED = 2
    OFFLINE = 3
    FAILED = 4
    LOST = 5
    SKIPPED = 6


class WorkQueue(IntEnum):
    """Major number of an index; the minor is the time since which a file is in it.  HELD: pinned or skipped."""

    NEW = 240
    RELEASABLE = 241
    HELD = 242
    FAILED = 243
    LOST = 244
    REQUESTED = 245


def current_record(file: Description, policy: Policy) -> CopyRecord | None:
    """Return the record of a file if it claims to have the present contents."""
    record, inode = CopyRecord.parse(file.xattrs.get(RECORD, b"")), file.inode
    if record is None or record.archive != policy.archive:
        return None
    # fallocate(2) of the kernel module extends an offline file, with a new version but the same data_seq
    is_extended = inode.offline_blocks and inode.data_seq == record.data_seq and inode.size > record.size
    return record if is_extended or (inode.data_version, inode.size) == (record.version, record.size) else None


def failure(file: Description) -> str:
    """Return the reason why the last copy or recall of the present contents has failed, empty if none has."""
    version, _, text = file.xattrs.get(FAILURE, b"").partition(b" ")
    return text.decode(errors="replace") if version == b"%d" % file.inode.data_version else ""


def failed(file: Description, error: Exception) -> dict[bytes, bytes | None]:
    """Return the attribute that records a failure."""
    return {FAILURE: f"{file.inode.data_version} {error}".encode(errors="replace")[:500]}


def state_of(file: Description, policy: Policy, rule: bytes) -> ArchiveState:
    """Return the state of a file, to which `rule` applies."""
    if not (file.inode.is_regular and file.inode.size):
        return ArchiveState.EMPTY
    record = current_record(file, policy)
    if file.inode.offline_blocks:
        return ArchiveState.OFFLINE if record and not failure(file) else ArchiveState.LOST
    if rule == SKIP:
        return ArchiveState.SKIPPED
    return ArchiveState.COPIED if record else ArchiveState.FAILED if failure(file) else ArchiveState.NEW


def archive_marks(file: Description, policy: Policy, rule: bytes, now: int) -> dict[bytes, bytes]:
    """Return the marks that a file should have; `now` is in seconds since 1970."""
    inode, state = file.inode, state_of(file, policy, rule)
    queues = {WorkQueue.REQUESTED: 0} if REQUEST in file.xattrs and inode.is_regular else {}
    size = min(inode.size, (inode.online_blocks + inode.offline_blocks) * BLOCK_SIZE)
    if state in (ArchiveState.NEW, ArchiveState.FAILED):
        since = _since(file, WorkQueue.NEW, WorkQueue.FAILED)
        queues[WorkQueue[state.name]] = since or min(inode.ctime // SECOND, now)
    elif state is ArchiveState.LOST:
        queues[WorkQueue.LOST] = 0
    elif state and rule:
        queues[WorkQueue.HELD] = 0
    elif state and (inode.online_blocks or not inode.offline_blocks) and inode.size >= policy.release_min_size:
        was_offline, since = total_name(0, ArchiveState.OFFLINE) in file.xattrs, _since(file, WorkQueue.RELEASABLE)
        is_recalled = was_offline and (state is ArchiveState.COPIED or not since)
        queues[WorkQueue.RELEASABLE] = now if is_recalled else since or min(inode.mtime // SECOND, now)
    marks = {_QUEUE + b"%d.%d" % (queue, max(time, 1)): b"" for queue, time in queues.items()}
    if state:
        # a new mark takes the cluster lock from the writer of a growing file
        old = file.xattrs.get(total_name(0, state), b"")
        marks[total_name(0, state)] = old if old.isdigit() and abs(int(old) - size) <= size // 16 else b"%d" % size
    return marks


def total_name(group: int, number: int) -> bytes:
    """Return the attribute that adds to a total: of a state in group 0, or of an ID in the group of its quota."""
    return _TOTAL + b"%d.%d.0" % (TOTALS + group, number)


def is_mark(name: bytes) -> bool:
    """Return True for an attribute that follows from the others."""
    return name.startswith((_QUEUE, _TOTAL))


def is_own(name: bytes) -> bool:
    """Return True for an attribute that the archiver uses."""
    return is_mark(name) or name in (RECORD, RULE, FAILURE, REQUEST)


def differences(old: Mapping[bytes, bytes], new: Mapping[bytes, bytes | None]) -> dict[bytes, bytes | None]:
    """Return the changes that give a file the `new` attributes, and no other marks."""
    wanted = {**dict.fromkeys(filter(is_mark, old)), **new}
    return {name: value for name, value in wanted.items() if old.get(name) != value}


def _since(file: Description, *queues: WorkQueue) -> int:
    prefixes = tuple(_QUEUE + b"%d." % queue for queue in queues)
    return max((int(name.rpartition(b".")[2]) for name in file.xattrs if name.startswith(prefixes)), default=0)
