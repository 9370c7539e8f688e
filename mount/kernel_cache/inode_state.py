# cython: annotation_typing=False, auto_pickle=False
"""State of one inode in the kernel's cache.  It is kept small, because a node can have over 100,000 of them.

Cython compiles this module with the types in `inode_state.pxd`, so that compiled callers use the fields directly.
"""

from __future__ import annotations

import stat
from collections.abc import Iterable
from enum import IntFlag, auto
from mmap import PAGESIZE

from scoutfs.files.inode_item import InodeItem
from scoutfs.mount.kernel_cache.kernel_size import KernelSize

_SET_IDS = stat.S_ISUID | stat.S_ISGID
CHANGES, CACHES, MAPS = 1, 2, 4
"""Capabilities of an open handle: it has write access; it writes through the page cache; it allows writable mmap."""
READERS_MAX = 64
"""Maximum number of threads that are remembered as readers of one file."""
REFILLS_MAX = 256
"""Number of recent READs that a cached write can check for pages that it has left wrong."""
UNFILLED_MAX = 64
"""Number of failed READs of one file whose pages may stay in the cache."""
_NO_GAP = 2**63 - 1
"""Offset that is past the end of every file."""


class CachedInode:
    """Inode that the kernel has cached or that is open.  Only this package assigns its fields.

    lookups: FUSE lookup count: replies that named the inode, minus those that the kernel has forgotten
    listed_in: inode number of the directory in which a reply last named the inode
    unlinked: the inode had no links when it was last read
    may_be_deleted: the file was cached before a fence, and has not been seen with a link since.  Other nodes were free
        to delete it in the meantime, and may be halfway through.
    kept: the kernel may have valid cached attributes
    has_acls: the kernel may have cached ACLs, or their absence.  They have no timeout, even if the attributes have.
    proved: the kernel has sent a request for the inode, which proves that notifications will reach it
    set_ids: the mode in the last reply had S_ISUID or S_ISGID
    shared: 0 if no other node has the file open; otherwise a counter that advances with each revocation of the lock
    has_lock_moved: another node may have had the lock since the last write call that extended the file
    opens: number of open handles
    writers, cached_writers, mappable_handles: number of handles with `CHANGES`, `CACHES` and `MAPS`, respectively
    flushers: number of handles for which the kernel sends a FLUSH at each close(2)
    latest: the inode as of its most recent open; None while the file is closed
    data_changes: number of writes and of moves of blocks, both of which may leave the inode item unchanged
    birth_time: the birth time that the kernel may have cached, in nanoseconds; None if it has never requested one
    has_old_birth_time: the inode in the last reply had another one
    """

    def __init__(self) -> None:
        self.lookups = 0
        self.listed_in = 0
        self.unlinked = False
        self.may_be_deleted = False
        self.kept = False
        self.has_acls = False
        self.proved = False
        self.set_ids = False
        self.shared = 1
        self.has_lock_moved = True
        self.opens = 0
        self.writers = 0
        self.cached_writers = 0
        self.mappable_handles = 0
        self.flushers = 0
        self.data_changes = 0
        self.birth_time: int | None = None
        self.has_old_birth_time = False
        # Time of the first read after the change of the file at `_read_ctime`.
        self._read_at = 0
        self._read_ctime: int | None = None
        # Attributes in the last reply.  `_size` takes over once the file is opened or its size changes.
        self._first_size = -1
        self._mode = 0
        self._uid = 0
        self._gid = 0
        self._nlink = 0
        self._size: KernelSize | None = None
        self._pages: Pages | None = None
        self.latest: InodeItem | None = None

    @property
    def has_pages(self) -> bool:
        """True if the kernel may have cached pages of the file, or is waiting to read some."""
        return self._pages is not None and self._pages.span() is not None

    @property
    def is_file(self) -> bool:
        """True for a regular file."""
        return self._size is not None or stat.S_ISREG(self._mode)

    def pages(self) -> Pages:
        """Return the state of the file's pages.  It is created on first use, because most inodes are never opened."""
        if self._pages is None:
            self._pages = Pages()
        return self._pages

    def size_state(self) -> KernelSize:
        """Return the state machine for the kernel's size of the file.  It is created on first use."""
        if self._size is None:
            self._size = KernelSize(max(self._first_size, 0), (self._mode, self._uid, self._gid, self._nlink))
        return self._size

    def inherit(self, earlier: CachedInode) -> None:
        """Copy an inode's state from before a fence.  The inode starts out closed, with nothing cached."""
        self.lookups, self.listed_in = earlier.lookups, earlier.listed_in
        self.birth_time = earlier.birth_time
        if earlier.is_file:
            self.may_be_deleted = True
            self._size = earlier.size_state().successor()

    def replied(self, inode: InodeItem, is_current: bool) -> bool:
        """Record the attributes that are about to be sent in a reply; return False if the kernel must ignore them.

        The kernel must ignore attributes that could change the size of an open file (rule exact_attributes).

        is_current: there was no checkpoint since the inode was read, so it cannot have changed
        """
        self.unlinked = not inode.nlink
        self.may_be_deleted = self.may_be_deleted and self.unlinked
        self.set_ids = inode.is_regular and inode.mode & _SET_IDS != 0
        self.has_old_birth_time = self.birth_time is not None and self.birth_time != inode.crtime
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
            return True
        return present == size.size and size.is_exact() and size.has_access

    def permissions(self) -> tuple[int, int, int]:
        """Return the mode, owner and group in the last reply, or zeros if there has been no reply."""
        return (self._mode, self._uid, self._gid) if self._size is None else self._size.permissions()

    def lacks_access(self) -> bool:
        """Return True if the file is open and the kernel may have a stale mode or owner, or too low a link count."""
        return self.opens > 0 and not self.size_state().has_access

    def has_size(self) -> bool:
        """Return True if the kernel has valid attributes with the current size, or will have after the replies sent."""
        return self.kept and self.size_state().is_expected()

    def has_settled_size(self) -> bool:
        """Return True if the kernel has the size, and no step is changing it, so that a SETATTR reply need not wait."""
        size = self._size
        return size is None or (size.is_exact() and not size.is_progressing() and not size.is_probe_clearing())

    def size_shown(self, inode: InodeItem) -> int:
        """Return the size to put in a reply.  Call `replied` with the same inode first."""
        return inode.posix_size if self._size is None or not self.opens else self._size.shown()

    def is_unread(self, inode: InodeItem) -> bool:
        """Return True if a file counts as new mail: no read of its latest contents is stored, or known to this node."""
        return inode.atime <= inode.mtime and inode.size > 0 and self._read_ctime != inode.ctime

    def was_read(self, inode: InodeItem, now: int) -> None:
        """Record that a program has read a file for which `is_unread` holds.  `now` is in nanoseconds since 1970."""
        self._read_at = now
        self._read_ctime = inode.ctime

    def forget_read(self) -> None:
        """Undo `was_read`, because a program has set the access time."""
        self._read_ctime = None

    def atime_shown(self, inode: InodeItem) -> int | None:
        """Return the time from `was_read` if a reply must show it because it is not stored yet, otherwise None."""
        if self._read_ctime is None or self._read_ctime != inode.ctime or self._read_at <= inode.atime:
            return None
        return self._read_at

    def count_handle(self, change: int, use: int, flushes: bool) -> None:
        """Record that a handle was opened (1) or closed (-1).  `use` combines `CHANGES`, `CACHES` and `MAPS`."""
        self.opens += change
        if flushes:
            self.flushers += change
        if not self.opens:
            self.latest = None
        if use:
            self.writers += change
            self.cached_writers += change if use & CACHES else 0
            self.mappable_handles += change if use & MAPS else 0
            self.size_state().handles_counted(self.writers, self.cached_writers)

    def read_arrived(self, pid: int, uid: int) -> None:
        """Record a READ into the page cache by the thread `pid` of the user `uid`."""
        self.pages().add_reader(pid, uid)
        # The READ proves that this thread's SETATTR has returned.  It proves nothing about a write, which can fault in
        # its own buffer.
        if 0 < pid == self.size_state().setter:
            self.size_state().set_ended()

    def inode_lock_seen(self) -> None:
        """Record that a thread other than a writer holds the inode lock, so earlier size changes are complete."""
        if self._size is not None:
            self._size.inode_lock_seen()

    def count_invalidation(self, change: int) -> None:
        """Record the start (1) or the end (-1) of an invalidation of the file's pages."""
        self.size_state().pages_dropped()
        self.pages().count_invalidation(change, self.cached_writers > 0)

    def lock_revoked(self) -> None:
        """Record that the node has lost the cluster lock, and that the kernel has dropped all pages of the file."""
        if self._size is not None:
            self._size.lock_revoked()
            if self.cached_writers:
                self.pages().suspect(self._size.low())  # Rule drop_refills


class Locked(IntFlag):
    """Reason why a pending request keeps pages locked in the kernel."""

    READ = auto()
    """A READ that is waiting for the cluster lock or for an overlapping write.  Its pages hold no data yet."""
    WRITE = auto()
    """A WRITE that may be waiting for the cluster lock."""
    UNWRITTEN = auto()
    """Any WRITE that has not finished."""
    STALLED = auto()
    """A request that is waiting for offline data, for free space, or for the kernel's size to change."""
    UNREAD = auto()
    """Any READ that has not been answered."""
    WHOLE_FOLIO = auto()
    """Addition to another reason for a WRITE, which may cover only a part of the folio that it keeps locked."""


class Pages:
    """Record of the pages that the kernel may have cached for one file, and of the requests that keep some locked.

    Offsets are in bytes, and the end of a range is exclusive.

    end: end of the range that contains all cached pages, or 0 if there are none
    additions: number of calls to `add`
    last_page_reads: number of completed READs of the page in which the kernel's size ends
    last_page_read_at: time at which the latest of these READs completed
    """

    def __init__(self) -> None:
        self._start = 0
        self.end = 0
        self.additions = 0
        self.last_page_reads = 0
        self.last_page_read_at = float("-inf")
        self._bypasses = 0
        """Number of O_DIRECT writes since the last `add`."""
        self._pending: tuple[tuple[int, int, int], ...] = ()
        """(reason, start, end) of each request that keeps pages locked."""
        self._readers: dict[int, int] | None = None
        """User ID of each recent reader, by thread ID, oldest first."""
        self._refills: tuple[tuple[int, int, int, int], ...] = ()
        """(start, end, thread ID, `additions`) of the READs that `filled` has recorded, oldest first."""
        self._unfilled: tuple[tuple[int, int, int], ...] = ()
        """(start, end, `additions`) of the ranges that `read_failed` has recorded, oldest first."""
        self._gap_from = _NO_GAP
        """Smallest size passed to `suspect` since the last cached write; the next may clear pages from there on."""
        self._invalidations = 0
        """Number of invalidations in flight."""
        self._may_miss_write = False
        """True if an invalidation may have dropped a page that a writer had filled, since the last cached write."""

    def add(self, start: int, end: int) -> None:
        """Record that the kernel may have cached a byte range."""
        self.additions += 1
        self._bypasses = 0
        if self.end:
            self._start = min(self._start, start)
            self.end = max(self.end, end)
        else:
            self._start = start
            self.end = end

    def may_have(self, start: int, end: int) -> bool:
        """Return True if the kernel may have cached any part of a byte range."""
        return start < self.end and self._start < end

    def span(self) -> tuple[int, int] | None:
        """Return the (start, end) that covers all cached pages and all waiting READs, or None if there are none."""
        ranges = self.ranges(Locked.READ)
        if self.end:
            ranges.append((self._start, self.end))
        if not ranges:
            return None
        return min([start for start, _ in ranges]), max([end for _, end in ranges])

    def take(self, excluded: int) -> list[tuple[int, int]]:
        """Forget all cached pages, and return the (start, length) ranges to invalidate.

        excluded: `Locked` reasons; the pages of requests with these reasons are omitted from the result
        """
        start, end = self._start, self.end
        self._start = 0
        self.end = 0
        return outside(start, end, self.ranges(excluded))

    def bypassed(self) -> int:
        """Count an O_DIRECT write; return the number of such writes since pages were last added."""
        self._bypasses += 1
        return self._bypasses

    def request_arrived(self, reason: int, start: int, end: int) -> None:
        """Record that a pending request keeps the pages of a byte range locked.  `reason` is a `Locked` flag."""
        self._pending += ((reason, start, end),)

    def request_left(self, reason: int, start: int, end: int) -> None:
        """Remove the record that `request_arrived` made for the same arguments."""
        at = self._pending.index((reason, start, end))
        self._pending = self._pending[:at] + self._pending[at + 1 :]

    def read_ended(self, start: int, end: int, size: int, now: float) -> None:
        """Record the end of a READ (`Locked.UNREAD`).  `size` is the lower bound on the kernel's size."""
        self.request_left(Locked.UNREAD, start, end)
        if start < size < end:
            self.last_page_reads += 1
            self.last_page_read_at = now

    def ranges(self, reasons: int) -> list[tuple[int, int]]:
        """Return the (start, end) of each request that keeps pages locked for one of the `Locked` reasons."""
        return [
            self.folios_of(start, end) if self._unfilled and reason & Locked.WHOLE_FOLIO else (start, end)
            for reason, start, end in self._pending
            if reason & reasons
        ]

    def is_pending(self, reasons: int, start: int, end: int) -> bool:
        """Return True if a request keeps any part of a byte range locked for one of the `Locked` reasons."""
        return len(self._pending) > 0 and any(at < end and start < stop for at, stop in self.ranges(reasons))

    def is_read_at(self, size: int) -> bool:
        """Return True if a READ or a stalled request has locked the partial last page of a file of this size."""
        return self.is_pending(Locked.UNREAD | Locked.STALLED, size, size)

    # Kernel-caches §12.  The pages of a failed READ stay in the cache, *unfilled*.  They may form large folios, each of
    # which Linux locks and requests as a whole.

    def read_failed(self, start: int, end: int) -> list[tuple[int, int]]:
        """Record the failure of a READ; return the (start, end) of earlier ones whose pages must now be dropped."""
        if end - start <= PAGESIZE:
            return []
        self.forget_unfilled(start, end, self.additions)
        self.add(start, end)
        self._unfilled += ((start, end, self.additions),)
        return [(at, stop) for at, stop, _ in self._unfilled[:-UNFILLED_MAX]]

    def forget_unfilled(self, start: int, end: int, additions: int) -> None:
        """Record that a byte range has been read or dropped.  For `additions`, see `forget_refills`."""
        if self._unfilled:
            self._unfilled = tuple(
                [
                    (at, at + length, failed)
                    for first, stop, failed in self._unfilled
                    for at, length in outside(first, stop, [(start, end)] if failed <= additions else [])
                ]
            )

    def unfilled_in(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the (start, end) of the parts of a byte range that may be unfilled."""
        return [(max(at, start), min(stop, end)) for at, stop, _ in self._unfilled if max(at, start) < min(stop, end)]

    def is_readahead(self, start: int, end: int) -> bool:
        """Return True if a READ may fail without harm, because Linux repeats it for the folios that a program needs."""
        return end - start > PAGESIZE and not (self._unfilled and self.unfilled_in(start, end))

    def folios_of(self, start: int, end: int) -> tuple[int, int]:
        """Return the range that a cached write may keep locked.  What exceeds the write holds no data."""
        for at, stop, _ in self._unfilled:
            if at < end and start < stop:
                start, end = min(start, at), max(end, stop)
        return start, end

    # Rule drop_refills.  A cached write changes pages before it sends its WRITE, so a READ that is answered in
    # between can leave a wrong page in the cache.  Such *refills* are recorded while either of two things is possible:
    # the writer has copied its data into a page that was then dropped, or it has found a stale size and clears the gap.

    def count_invalidation(self, change: int, has_cached_writer: bool) -> None:
        """Record the start (1) or the end (-1) of an invalidation, which may drop a page that a writer has filled."""
        self._invalidations += change
        assert self._invalidations >= 0
        if has_cached_writer:
            self._may_miss_write = True

    def suspect(self, size: int) -> None:
        """Record that a cached writer may have found the stale `size`, and may clear new pages from there on."""
        self._gap_from = min(self._gap_from, size)

    def filled(self, start: int, end: int, pid: int) -> None:
        """Record that a READ by the thread `pid` was answered, if a cached write may leave its pages wrong."""
        if self._invalidations or self._may_miss_write or self._gap_from < _NO_GAP:
            self._refills = (*self._refills[1 - REFILLS_MAX :], (start, end, pid, self.additions))

    def forget_refills(self, start: int, end: int, additions: int) -> None:
        """Forget the refills that an invalidation of a byte range has dropped again.

        additions: value of that attribute when the invalidation began
        """
        refills = []
        for read_start, read_end, reader, read_additions in self._refills:
            dropped = [(start, end)] if read_additions <= additions else []
            for at, length in outside(read_start, read_end, dropped):
                refills.append((at, at + length, reader, read_additions))
        self._refills = tuple(refills)

    def take_suspects(self, start: int, end: int, pid: int) -> list[tuple[int, int]]:
        """Forget all refills, and return the (start, end) ranges that a cached write may have left wrong.

        A range is included if a thread other than `pid` has refilled it, and it lies within the write or between the
        old EOF and the write.
        """
        refills = self._refills
        first = min(start, self._gap_from)
        self._refills = ()
        self._gap_from = _NO_GAP
        return [
            (max(read_start, first), min(read_end, end))
            for read_start, read_end, reader, _ in refills
            if read_start < end and first < read_end and not 0 < reader == pid
        ]

    def writes_received(self) -> None:
        """Record that no cached writer has filled a page without sending it, so past invalidations no longer matter.

        This holds while the caller of a pending request has the inode lock, and will not fill pages before the reply.
        """
        self._may_miss_write = False
        if self._gap_from == _NO_GAP:
            self._refills = ()

    def add_reader(self, pid: int, uid: int) -> None:
        """Remember a thread that may be reading cached pages.  Only the latest `READERS_MAX` are kept."""
        if self._readers is None:
            self._readers = {}
        self._readers[pid] = uid
        if len(self._readers) > READERS_MAX:
            del self._readers[next(iter(self._readers))]

    def readers(self) -> list[tuple[int, int]]:
        """Return the (thread ID, user ID) of each remembered reader, oldest first."""
        return list((self._readers or {}).items())


def outside(start: int, end: int, ranges: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Subtract the (start, end) `ranges` from the range `start` to `end`; return the rest as (start, length) pairs."""
    pieces = []
    for begin, stop in sorted(ranges):
        if start < min(begin, end):
            pieces.append((start, min(begin, end) - start))
        start = max(start, stop)
    if start < end:
        pieces.append((start, end - start))
    return pieces
