# cython: annotation_typing=False, auto_pickle=False
"""State of one inode in the kernel's cache, kept small because there are hundreds of thousands.

Cython compiles this module with the types in `inode_state.pxd`, so that compiled callers use the fields directly.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable
from enum import IntFlag, auto

from scoutfs.files.inode_item import InodeItem
from scoutfs.mount.kernel_cache.kernel_size import KernelSize

_SET_IDS = stat.S_ISUID | stat.S_ISGID
CHANGES, CACHES, MAPS = 1, 2, 4
"""Uses of a handle: it has write access; it writes through the page cache; it can be mapped for writing."""
READERS_MAX = 64
"""Number of threads that are remembered as readers of a file."""


class CachedInode:
    """An inode that the kernel has cached, or that is open.  Only this package assigns its fields.

    lookups: number of replies that named the inode and that the kernel has not forgotten (FUSE lookup count)
    listed_in: inode number of the directory of the last dentry that a reply has introduced
    unlinked: it had no links when it was read last
    may_be_deleted: a file of an earlier life that has not been seen with a link since.  Other mounts were free to
        delete it in between, and may be halfway through.
    kept: the kernel may have its attributes cached
    proved: the kernel has sent a request that names the inode, so notifications reach it
    set_ids: the last reply had a mode with S_ISUID or S_ISGID
    shared: 0 if no other mount has it open; otherwise it rises with each hand-over of the lock
    opens, changers, cached_writers, writers: number of open handles: all, and those with each use
    latest: the inode when it was last opened, until it is closed
    moves: number of times that blocks were moved, which the inode need not show
    """

    def __init__(self) -> None:
        self.lookups = self.listed_in = self.opens = self.writers = self.changers = self.cached_writers = self.moves = 0
        self.unlinked = self.may_be_deleted = self.kept = self.proved = self.set_ids = False
        self.shared, self._first_size = 1, -1
        self._mode = self._uid = self._gid = self._nlink = 0  # like the size, until `size_state` takes over
        self._size: KernelSize | None = None
        self._pages: Pages | None = None
        self.latest: InodeItem | None = None

    @property
    def has_pages(self) -> bool:
        """True if the kernel may have pages of it, or waits for some."""
        return self._pages is not None and self._pages.span() is not None

    @property
    def is_file(self) -> bool:
        """True for a regular file."""
        return self._size is not None or stat.S_ISREG(self._mode)

    def pages(self) -> Pages:
        """Return the state of its pages, created at the first call: most inodes are never opened."""
        if self._pages is None:
            self._pages = Pages()
        return self._pages

    def size_state(self) -> KernelSize:
        """Return the state of its size, likewise."""
        if self._size is None:
            self._size = KernelSize(max(self._first_size, 0), (self._mode, self._uid, self._gid, self._nlink))
        return self._size

    def inherit(self, earlier: CachedInode) -> None:
        """Take over an inode of the previous life.  It is not open, and the kernel has no pages or valid attributes."""
        self.lookups, self.listed_in = earlier.lookups, earlier.listed_in
        if earlier.is_file:
            self.may_be_deleted = True
            self._size = earlier.size_state().successor()

    def replied(self, inode: InodeItem, is_current: bool) -> bool:
        """Record the attributes that a reply contains; return False if the kernel must ignore them.

        is_current: nothing was awaited since the inode was read
        """
        self.unlinked = not inode.nlink
        self.may_be_deleted = self.may_be_deleted and self.unlinked
        self.set_ids = inode.is_regular and inode.mode & _SET_IDS != 0
        present = inode.size
        if not inode.is_regular or (self._size is None and self._first_size in (-1, present)):
            self._first_size = present
            self._mode, self._uid, self._gid, self._nlink = inode.mode, inode.uid, inode.gid, inode.nlink
            return True
        size = self.size_state()
        if is_current:
            size.seen(present)
            size.access_seen((inode.mode, inode.uid, inode.gid, inode.nlink), self.opens > 0)
        if not self.opens:
            size.attributes_answered(present)
        return not self.opens or (present == size.size and size.is_exact() and size.has_access)

    def permissions(self) -> tuple[int, int, int]:
        """Return the mode, owner and group of the last reply; zeros if there was none."""
        return (self._mode, self._uid, self._gid) if self._size is None else self._size.permissions()

    def lacks_access(self) -> bool:
        """Return True if it is open, and the kernel may have another mode or owner, or too few links."""
        return self.opens > 0 and not self.size_state().has_access

    def size_shown(self, inode: InodeItem) -> int:
        """Return the size for a reply with an inode that was just `replied`."""
        return inode.posix_size if self._size is None or not self.opens else self._size.shown()

    def count_handle(self, change: int, use: int) -> None:
        """Record that a handle is opened (1) or closed (-1); `use` has the bits `CHANGES`, `CACHES` and `MAPS`."""
        self.opens += change
        if not self.opens:
            self.latest = None
        if use:
            self.changers += change
            self.cached_writers += change if use & CACHES else 0
            self.writers += change if use & MAPS else 0
            self.size_state().handles_counted(self.changers, self.cached_writers)

    def read_arrived(self, pid: int, uid: int) -> None:
        """Record a READ for the page cache.  A write may cause one for its own buffer, but a truncate has returned."""
        self.pages().add_reader(pid, uid)
        if 0 < pid == self.size_state().setter:
            self.size_state().set_ended()

    def inode_lock_seen(self) -> None:
        """Record that the caller of a request holds the kernel's inode lock, and not for a write."""
        if self._size is not None:
            self._size.inode_lock_seen()

    def lock_revoked(self) -> None:
        """Record that the mount has lost the lock, and the kernel all pages."""
        if self._size is not None:
            self._size.lock_revoked()
            if self.cached_writers:
                self.pages().suspect(self._size.low())


class Locked(IntFlag):
    """Reason why a request keeps pages locked."""

    READ = auto()
    """It waits for the lock; its pages hold no data yet."""
    WRITE = auto()
    """It waits for the lock."""
    UNWRITTEN = auto()
    """It is a write that is not finished."""
    STALLED = auto()
    """It waits until offline data is staged, or until the kernel has the size."""
    UNREAD = auto()
    """It is a READ that is not answered, whatever it waits for."""


class Pages:
    """Pages of a file in the kernel's cache.  Byte ranges go from a start to an end.

    end: end of the range that contains all cached pages, 0 if there are none
    additions: number of times that pages were added
    last_page_reads, last_page_read_at: number of READs that have released the kernel's last page, and the latest time
    """

    def __init__(self) -> None:
        self._start = self.end = self.additions = self._bypasses = self.last_page_reads = 0
        self._pending: tuple[tuple[int, int, int], ...] = ()
        self._readers: dict[int, int] | None = None
        self._refills: list[tuple[int, int, int]] | None = None
        self._gap_from, self.last_page_read_at = 0, float("-inf")

    def add(self, start: int, end: int) -> None:
        """Record that the kernel may have cached these bytes."""
        self.additions, self._bypasses = self.additions + 1, 0
        self._start, self.end = (min(self._start, start), max(self.end, end)) if self.end else (start, end)

    def may_have(self, start: int, end: int) -> bool:
        """Return True if the kernel may have cached any of these bytes."""
        return start < self.end and self._start < end

    def span(self) -> tuple[int, int] | None:
        """Return the range that contains the cached pages and those of pending reads; None if it is empty."""
        ranges = self.ranges(Locked.READ) + ([(self._start, self.end)] if self.end else [])
        return (min([start for start, _ in ranges]), max([end for _, end in ranges])) if ranges else None

    def take(self, excluded: int) -> list[tuple[int, int]]:
        """Return the (start, length) of cached ranges without those of some `Locked` requests, and forget all."""
        start, end, self._start, self.end = self._start, self.end, 0, 0
        return outside(start, end, self.ranges(excluded))

    def bypassed(self) -> int:
        """Record a write with O_DIRECT; return their number since pages were added."""
        self._bypasses += 1
        return self._bypasses

    def request_arrived(self, reason: int, start: int, end: int) -> None:
        """Record a `Locked` request."""
        self._pending += ((reason, start, end),)

    def request_left(self, reason: int, start: int, end: int) -> None:
        """Record the end of a `Locked` request."""
        at = self._pending.index((reason, start, end))
        self._pending = self._pending[:at] + self._pending[at + 1 :]

    def read_ended(self, start: int, end: int, size: int, now: float) -> None:
        """Record the end of a request that is `Locked.UNREAD`, and the kernel's size."""
        self.request_left(Locked.UNREAD, start, end)
        if start < size < end:
            self.last_page_reads, self.last_page_read_at = self.last_page_reads + 1, now

    def ranges(self, reasons: int) -> list[tuple[int, int]]:
        """Return the ranges of the requests that are `Locked` for any of these reasons."""
        return [(start, end) for reason, start, end in self._pending if reason & reasons]

    def is_pending(self, reasons: int, start: int, end: int) -> bool:
        """Return True if a request for any of these bytes is `Locked` for any of these reasons."""
        return len(self._pending) > 0 and any(at < end and start < stop for at, stop in self.ranges(reasons))

    def is_read_at(self, size: int) -> bool:
        """Return True if a READ waits for the page within which a size ends."""
        return self.is_pending(Locked.UNREAD | Locked.STALLED, size, size)

    def suspect(self, size: int) -> None:
        """Record that a write, whose request has yet to come, may not match the pages that are read from now on.

        It may have copied its bytes into a page that is gone, or may clear them from the `size` that it has found.
        """
        if self._refills is None:
            self._refills, self._gap_from = [], size
        self._gap_from = min(self._gap_from, size)

    def filled(self, start: int, end: int, pid: int) -> None:
        """Record the reply to a READ of a thread."""
        if self._refills is not None and len(self._refills) < READERS_MAX:
            self._refills.append((start, end, pid))

    def take_suspects(self, start: int, end: int, pid: int) -> list[tuple[int, int]]:
        """Return the ranges that may be wrong after the write of a thread, which ends all suspicion."""
        refills, self._refills, first = self._refills or [], None, min(start, self._gap_from)
        return [
            (max(at, first), min(stop, end))
            for at, stop, by in refills
            if at < end and first < stop and not 0 < by == pid
        ]

    def add_reader(self, pid: int, uid: int) -> None:
        """Record a thread that may read the pages."""
        if self._readers is None:
            self._readers = {}
        self._readers[pid] = uid
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]

    def readers(self) -> list[tuple[int, int]]:
        """Return thread and user of the last readers."""
        return list((self._readers or {}).items())


def outside(start: int, end: int, ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Return the (start, length) of the parts of a byte range that are in none of `ranges`."""
    pieces = []
    for begin, stop in sorted(ranges):
        if start < min(begin, end):
            pieces.append((start, min(begin, end) - start))
        start = max(start, stop)
    if start < end:
        pieces.append((start, end - start))
    return pieces
