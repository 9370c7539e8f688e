"""Per-file decisions: when to copy a file, whether to release it, and whether a comparison is still valid.  Pure."""

from collections.abc import Callable, Iterable, Iterator
from enum import Enum, auto

from scoutfs.api import Description, Inode
from scoutfs.archive.files import marks
from scoutfs.archive.files.marks import SECOND, ArchiveState
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.recency import Candidate
from scoutfs.archive.targets.packs import BLOCK_SIZE

_QUIET_SHARE = 10
"""Divisor for `is_finished`: the share of the time since its creation for which a file has to be quiet."""


class CopyPurpose(Enum):
    """Reason for a copy.

    MISSING: the file has no usable copy
    SPARE: its copy is currently unreadable, and it must be released to free space
    REPACK: its copy moves from one pack to another
    """

    MISSING = auto()
    SPARE = auto()
    REPACK = auto()


class ReleaseStep(Enum):
    """Next step in releasing a file."""

    NOTHING = auto()
    REFUSE_RULE = auto()
    REFUSE_CONFLICT = auto()
    COPY = auto()
    COMPARE = auto()


def wants_copy(file: Description, policy: Policy, rule: bytes, purpose: CopyPurpose) -> bool:
    """Return True if a file should be copied.  A file in conflict never is, because that would discard its old copy."""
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
    """Return False if the file already has a copy of this data version with a different digest: that is a conflict."""
    record = marks.current_record(file, policy)
    return record is None or record.digest == digest


def release_step(file: Description, policy: Policy, rule: bytes) -> ReleaseStep:
    """Return the next step needed to release a file, given the pin or skip `rule` that applies to it."""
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
    """Return True if a file has the same data version and copy record in the snapshots `before` and `after`."""
    is_same_version = before.inode.data_version == after.inode.data_version
    return is_same_version and before.xattrs.get(marks.RECORD) == after.xattrs.get(marks.RECORD)


def has_same_blocks(before: Description, after: Description) -> bool:
    """Return True if a file kept its data version and copy record, and was neither released nor recalled.

    If the file was released or recalled during a comparison, offline blocks may have been mistaken for holes, so a
    mismatch with the copy proves nothing.  A release followed by a recall is detected because staging increments the
    inode's `version`.
    """
    old = before.inode
    new = after.inode
    return has_same_copy(before, after) and (old.version, old.offline_blocks) == (new.version, new.offline_blocks)


def has_waited(since: float, now: float, seconds: float) -> bool:
    """Return True if at least `seconds` have elapsed between `since` and `now`.

    Also return True if `since` is at least that far in the future, because a clock must then be wrong.
    """
    return abs(now - since) >= seconds


class IdleFileTracker:
    """Tracker that decides whether files have stopped changing, over repeated passes through a queue.

    The mtime settles most cases, but programs can set it freely and clocks can be wrong.  A file therefore also counts
    as idle if its data version and data_seq have stayed the same across passes for long enough.
    """

    def __init__(self) -> None:
        self._earlier: dict[tuple[int, int, int], float] = {}
        """The value of `_seen` at the end of the previous pass."""
        self._seen: dict[tuple[int, int, int], float] = {}
        """{(ino, data version, data_seq): uptime when first seen} for the files of the current pass."""

    def begin_pass(self) -> None:
        """Start a new pass, and forget the files that were not seen in the previous one."""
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
    """Return how many bytes the used space is above `percent` of the total.  The result is negative if it is below."""
    return total - free - total * percent // 100


def online_bytes(inode: Inode) -> int:
    """Return the bytes that a release of a file should free."""
    allocated = inode.blocks * 512 - inode.offline_blocks * BLOCK_SIZE
    # Earlier versions have not counted preallocated blocks.
    return allocated or (0 if inode.offline_blocks else inode.size)


def is_finished(inode: Inode, now: float, copy_after: int) -> bool:
    """Return True if a closed file may be copied and released ahead of `copy_after`, because space is short.

    A file that has been written for a long time, like a log that is opened for each line, has to be quiet for longer.
    """
    written_for = (inode.mtime - inode.crtime) / SECOND
    return has_waited(inode.mtime / SECOND, now, min(copy_after, written_for / _QUIET_SHARE))


def release_batches(
    candidates: Iterator[Candidate], size: Callable[[], int], files_max: int
) -> Iterator[dict[int, Candidate]]:
    """Yield batches of about `size()` bytes, by inode number.  A larger file is a batch of its own."""
    batch: dict[int, Candidate] = {}
    taken = 0
    for candidate in candidates:
        inode = candidate.inode
        if online_bytes(inode) > size():
            yield {inode.ino: candidate}
            continue
        batch[inode.ino] = candidate
        taken += online_bytes(inode)
        if taken >= size() or len(batch) >= files_max:
            yield batch
            batch, taken = {}, 0
    if batch:
        yield batch


def enough(candidates: Iterable[Candidate], wanted: int) -> Iterator[Candidate]:
    """Yield the first candidates that together free `wanted` bytes, without looking at the next."""
    if wanted > 0:
        for candidate in candidates:
            yield candidate
            wanted -= online_bytes(candidate.inode)
            if wanted <= 0:
                return
