# cython: annotation_typing=False, auto_pickle=False
"""State of one inode in the kernel's cache, kept small because there are hundreds of thousands.

Cython compiles this module with the types in `inode_state.pxd`, so that compiled callers use the fields directly.
"""

from __future__ import annotations

import stat

from scoutfs.files.inode_item import InodeItem

_SET_IDS = stat.S_ISUID | stat.S_ISGID
READERS_MAX = 64
"""Number of threads that are remembered as readers of a file."""


class CachedInode:
    """An inode that the kernel has cached, or that is open.

    lookups: number of replies that named the inode and that the kernel has not forgotten (FUSE lookup count)
    listed_in: inode number of the directory of the last dentry that a reply has introduced
    unlinked: it had no links when it was read last
    kept: the kernel may have its attributes cached
    proved: the kernel has sent a request that names the inode, so notifications reach it
    set_ids: the last reply had a mode with S_ISUID or S_ISGID
    size, doubts: the kernel's size of a regular file, -1 before the first reply, and the number of reasons to doubt it
        since it was confirmed; see `file_size`
    setter: thread that may have yet to process a reply whose size the kernel cannot ignore, or 0
    """

    __slots__ = ("_file", "doubts", "kept", "listed_in", "lookups", "proved", "set_ids", "setter", "size", "unlinked")

    def __init__(self) -> None:
        self.lookups = self.listed_in = self.doubts = self.setter = 0
        self.size = -1
        self.unlinked = self.kept = self.proved = self.set_ids = False
        self._file: FileState | None = None

    @property
    def is_open(self) -> bool:
        """True if a file handle is open."""
        return self._file is not None and self._file.opens > 0

    @property
    def has_writers(self) -> bool:
        """True if it is open for reading and writing, so that a writable mapping is possible."""
        return self._file is not None and self._file.writers > 0

    @property
    def is_changed(self) -> bool:
        """True if it is open for writing, with or without reading."""
        return self._file is not None and self._file.changers > 0

    @property
    def has_pages(self) -> bool:
        """True if the kernel may have pages of it, or waits for some."""
        return self._file is not None and bool(self._file.page_end or self._file.reading)

    @property
    def is_extending(self) -> bool:
        """True if a direct write may have yet to extend the kernel's size, and others may read pages meanwhile."""
        return self._file is not None and self._file.extends and (self._file.opens > 1 or self._file.page_end > 0)

    @property
    def is_watched(self) -> bool:
        """True if the kernel must not cache its dentries, see `FileState.lookers`."""
        return self._file is not None and self._file.lookers is not None

    def replied(self, inode: InodeItem) -> int:
        """Record the attributes that a reply contains; return the size for it."""
        self.unlinked = not inode.nlink
        is_regular = inode.is_regular
        self.set_ids = is_regular and inode.mode & _SET_IDS != 0
        return self.replied_size(inode.size) if is_regular else inode.size

    def replied_size(self, size: int) -> int:
        """Record that a reply is about a regular file of `size` bytes; return the size for it.

        A direct write counts only when it has invalidated the older pages.  Its system call has not returned before.
        """
        self.expect_size(size)
        if self._file is not None and self._file.size_of_pages is not None:
            return min(size, self._file.size_of_pages)
        return size

    def expect_size(self, size: int) -> None:
        """Record that the kernel is about to receive a size."""
        if self.size != size and self.size >= 0:
            self.doubts += 1
        self.size = size

    @property
    def file(self) -> FileState | None:
        """State of its contents, None if it was never opened."""
        return self._file

    def forgotten(self) -> None:
        """Reset the lookup count and the open handles."""
        self.lookups, self._file = 0, None

    def contents(self) -> FileState:
        """Return the state of its contents, created at the first call: most inodes are never opened."""
        if self._file is None:
            self._file = FileState()
        return self._file

    def add_pages(self, start: int, end: int) -> None:
        """Record that the kernel may have cached these bytes."""
        self.contents().add_pages(start, end)

    def may_have(self, start: int, end: int) -> bool:
        """Return True if the kernel may have cached any of these bytes."""
        return self._file is not None and self._file.may_have(start, end)

    def take_pages(self, *, written: bool) -> list[tuple[int, int]]:
        """Return the byte ranges that the kernel may have cached, see `FileState.take_pages`."""
        return [] if self._file is None else self._file.take_pages(written=written)

    def waits_between(self, start: int, end: int, *, staging: bool = False) -> bool:
        """Return True if a request for any of these bytes is pending; with `staging` only one blocked on staging."""
        return self._file is not None and self._file.waits_between(start, end, staging=staging)


class FileState:
    """State of a file's pages in the kernel, and its open handles.  Byte ranges go from a start to an end.

    opens, writers, changers: number of open handles: all, those that can be mapped for writing, any with write access
    page_start, page_end: range that contains all cached pages
    additions: number of times that pages were added
    bypasses: number of writes with O_DIRECT since then
    held_end: end of the pages that were cached since the last grace period: readers may hold them, even if invalidated
    reading: ranges of pending reads, whose pages are locked and hold no data yet
    writing: ranges of pending writes, whose pages may be locked
    staging: ranges whose requests wait until offline data is staged, or until the kernel has the size
    unwritten: ranges of writes that are not finished
    moves: number of times that blocks were moved, which the inode need not show
    page_reads: ranges of all pending READs for the page cache
    readers: the last threads that have opened the file, or have requested its pages or its size
    provisional: number of grace periods in progress, during which the kernel's size must not grow
    unread: number of those that follow a failed READ
    write_start, write_end: range of the last write in its request.  The kernel may yet extend its size to the end,
        which is 0 if it has certainly done so.
    extends: that write was direct, has extended the file, and may not have ended
    writer: thread of that write; 0 until it is answered, or if the thread is in another pid namespace
    resizer: thread of the last truncate or fallocate, from its reply until a later request shows its end; otherwise 0
    resizes: number of times that the kernel may have changed its size without a probe
    own_doubts: `CachedInode.doubts` after the last truncate by this kernel
    settled_size: size that the kernel keeps at least until the next READ is answered, or None; see `file_size`
    is_unreachable: the last probe has found no path to the mount
    is_linkable: this mount has made the file with O_TMPFILE, and it has never had a link.  The kernel's own check is
        not enough: another mount may have removed the last link of a file.
    size_of_pages: end of the file in the cached pages while a direct write extends it, otherwise None
    writes: number of WRITE requests of programs that wait in this mount
    split_append: offset and thread of the request that may continue the last append through the page cache
    failed_writer: thread whose write with O_DIRECT has failed last, or 0
    lookers: threads that have looked the file up while a request waits for staging, see `readwrite.staging`
    """

    def __init__(self) -> None:
        self.opens = self.writers = self.changers = self.writes = 0
        self.writer = self.failed_writer = self.provisional = self.unread = self.resizes = 0
        self.moves = self.page_start = self.page_end = self.write_start = self.write_end = self.own_doubts = 0
        self.reading: tuple[tuple[int, int], ...] = ()
        self.writing: tuple[tuple[int, int], ...] = ()
        self.staging: tuple[tuple[int, int], ...] = ()
        self.unwritten: tuple[tuple[int, int], ...] = ()
        self.page_reads: tuple[tuple[int, int], ...] = ()
        self.readers: tuple[int, ...] = ()
        self.settled_size: int | None = None
        self.held_end = self.resizer = self.additions = self.bypasses = 0
        self.is_unreachable = self.is_linkable = self.extends = False
        self.size_of_pages: int | None = None
        self.split_append: tuple[int, int] | None = None
        self.lookers: dict[int, bytes] | None = None

    def add_pages(self, start: int, end: int) -> None:
        """Record that the kernel may have cached these bytes."""
        self.held_end, self.additions, self.bypasses = max(self.held_end, end), self.additions + 1, 0
        if self.page_start == self.page_end:
            self.page_start, self.page_end = start, end
        else:
            self.page_start, self.page_end = min(self.page_start, start), max(self.page_end, end)

    def may_have(self, start: int, end: int) -> bool:
        """Return True if the kernel may have cached any of these bytes."""
        return start < self.page_end and self.page_start < end

    def take_pages(self, *, written: bool) -> list[tuple[int, int]]:
        """Return the (start, length) of cached ranges without those of pending requests, and reset them.

        `written`: the lock was held for writing, so pending writes can run under it.  Then their ranges are included: a
        mapping may have dirtied their pages.
        """
        at, end = self.page_start, self.page_end
        self.page_start = self.page_end = 0
        return outside(at, end, self.staging + (self.reading if written else self.reading + self.writing))

    def write_ended(self) -> None:
        """Record that the kernel has processed the end of all writes and truncates."""
        self.write_end, self.resizer, self.extends = 0, 0, False

    def add_reader(self, pid: int) -> None:
        """Record a thread that may read the pages."""
        if pid and pid not in self.readers:
            self.readers = (pid, *self.readers[: READERS_MAX - 1])

    def is_busy_behind(self, end: int) -> bool:
        """Return True if a reader may block on a page behind the byte offset `end`."""
        return self.provisional > 0 or any(end < stop for _, stop in self.page_reads)

    def waits_between(self, start: int, end: int, *, staging: bool) -> bool:
        """Return True if a request for any of these bytes is pending; with `staging` only one blocked on staging."""
        waiting = self.staging if staging else self.staging + self.reading + self.writing
        return any(at < end and start < stop for at, stop in waiting)


def outside(start: int, end: int, ranges: tuple[tuple[int, int], ...]) -> list[tuple[int, int]]:
    """Return the (start, length) of the parts of a byte range that are in none of `ranges`."""
    pieces = []
    for begin, stop in sorted(ranges):
        if start < min(begin, end):
            pieces.append((start, min(begin, end) - start))
        start = max(start, stop)
    if start < end:
        pieces.append((start, end - start))
    return pieces


def without(ranges: tuple[tuple[int, int], ...], one: tuple[int, int]) -> tuple[tuple[int, int], ...]:
    """Return ranges without the first that equals `one`."""
    at = ranges.index(one)
    return ranges[:at] + ranges[at + 1 :]
