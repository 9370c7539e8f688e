"""Decisions about single files: when to copy one, whether to release it, and what a comparison means.  Pure."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum, auto

from scoutfs.api import Description, Inode
from scoutfs.archive import marks
from scoutfs.archive.marks import SECOND, ArchiveState
from scoutfs.archive.packs import BLOCK_SIZE
from scoutfs.archive.policy import Policy


class CopyPurpose(Enum):
    """Reason for a copy.

    MISSING: the file has no usable copy
    SPARE: its copy cannot be read now, and its space is needed
    REPACK: its copy moves from one pack to another
    """

    MISSING = auto()
    SPARE = auto()
    REPACK = auto()


class ReleaseStep(Enum):
    """Next step for a file that is to be released."""

    NOTHING = auto()
    REFUSE_RULE = auto()
    REFUSE_CONFLICT = auto()
    COPY = auto()
    COMPARE = auto()


def wants_copy(file: Description, policy: Policy, rule: bytes, purpose: CopyPurpose) -> bool:
    """Return True if a file may get a new record.  One in conflict never does: that would give up its copy."""
    state = marks.state_of(file, policy, rule)
    if state is ArchiveState.CONFLICT:
        return False
    if purpose is CopyPurpose.REPACK:
        record = marks.current_record(file, policy)
        return record is not None and record.size == file.inode.size
    if purpose is CopyPurpose.SPARE and state is ArchiveState.COPIED:
        return True
    return state in (ArchiveState.NEW, ArchiveState.FAILED)


def may_replace_record(file: Description, policy: Policy, digest: str) -> bool:
    """Return True unless a new copy with this digest would replace other contents of the same version."""
    record = marks.current_record(file, policy)
    return record is None or record.digest == digest


def release_step(file: Description, policy: Policy, rule: bytes) -> ReleaseStep:
    """Return what the release of a file needs next."""
    state = marks.state_of(file, policy, rule)
    inode = file.inode
    if rule:
        return ReleaseStep.REFUSE_RULE
    if state is ArchiveState.CONFLICT:
        return ReleaseStep.REFUSE_CONFLICT
    if state is ArchiveState.EMPTY or (inode.offline_blocks and not inode.online_blocks):
        return ReleaseStep.NOTHING
    return ReleaseStep.COMPARE if marks.current_record(file, policy) else ReleaseStep.COPY


def has_same_copy(before: Description, after: Description) -> bool:
    """Return True if neither the contents of a file nor its record have changed."""
    is_same_version = before.inode.data_version == after.inode.data_version
    return is_same_version and before.xattrs.get(marks.RECORD) == after.xattrs.get(marks.RECORD)


def has_same_blocks(before: Description, after: Description) -> bool:
    """Return True if, in addition to `has_same_copy`, a file was neither released nor recalled.

    Otherwise its reader may have taken offline blocks for holes, and a mismatch proves nothing.  Each stage increases
    the inode's `version`.
    """
    old, new = before.inode, after.inode
    return has_same_copy(before, after) and (old.version, old.offline_blocks) == (new.version, new.offline_blocks)


def has_waited(since: float, now: float, seconds: float) -> bool:
    """Return True if `seconds` have passed since a time.  A time far in the future is that of a wrong clock."""
    return abs(now - since) >= seconds


class RestWatch:
    """Judge of whether the data of files has stopped changing, over repeated passes through a queue.

    The mtime settles most cases.  But programs set it at will, and clocks are wrong.  So a file is also at rest if it
    has kept its data version and data_seq from pass to pass for long enough.
    """

    def __init__(self) -> None:
        self._earlier: dict[tuple[int, int, int], float] = {}
        self._seen: dict[tuple[int, int, int], float] = {}

    def begin_pass(self) -> None:
        """Forget the files that the last pass has not seen."""
        self._earlier = self._seen
        self._seen = {}

    def is_at_rest(self, inode: Inode, seconds: int, now: float, uptime: float) -> bool:
        """Return True if the data has not changed for `seconds`."""
        if has_waited(inode.mtime / SECOND, now, seconds):
            return True
        contents = inode.ino, inode.data_version, inode.data_seq
        self._seen[contents] = self._earlier.get(contents, uptime)
        return uptime - self._seen[contents] >= seconds


def excess(free: int, total: int, percent: int) -> int:
    """Return the bytes by which the used space exceeds a share of the total; negative if it does not."""
    return total - free - total * percent // 100


def release_batch(candidates: Iterator[Inode], wanted: int, files_max: int) -> list[int]:
    """Take the next files from `candidates` until their release would free `wanted` bytes."""
    batch = list[int]()
    while wanted > 0 and len(batch) < files_max and (inode := next(candidates, None)):
        batch.append(inode.ino)
        wanted -= inode.online_blocks * BLOCK_SIZE or inode.size  # it may be preallocated
    return batch
