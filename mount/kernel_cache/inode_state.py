# cython: annotation_typing=False, auto_pickle=False
"""State of one inode in the kernel's cache, kept small because there are hundreds of thousands.

Cython compiles this module with the types in `inode_state.pxd`, so that the fast path can use the fields directly.
"""

from __future__ import annotations

import stat
from math import inf
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from scoutfs.files.inode import Inode
    from scoutfs.mount.kernel_cache.file_size import Outdated, Shortened


class CachedInode:
    """An inode that the kernel has cached, or that is open.

    lookups: number of replies that named the inode and that the kernel has not forgotten (FUSE lookup count)
    listed_in: inode number of the directory of the last dentry that a reply has introduced
    unlinked: it had no links when it was read last
    kept: the kernel may have its attributes cached
    proved: the kernel has sent a request that names the inode, so notifications reach it
    set_ids: the last reply had a mode with S_ISUID or S_ISGID
    """

    __slots__ = ("_file", "kept", "listed_in", "lookups", "proved", "set_ids", "unlinked")

    def __init__(self) -> None:
        self.lookups = self.listed_in = 0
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

    def replied(self, inode: Inode) -> None:
        """Record the attributes that a reply contains."""
        self.unlinked = not inode.nlink
        self.set_ids = inode.is_regular and bool(inode.mode & (stat.S_ISUID | stat.S_ISGID))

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

    opens, writers, changers, appenders: number of open handles: all, O_RDWR, any with write access, and O_APPEND
    page_start, page_end: range that contains all cached pages
    reading: ranges of pending reads, whose pages are locked and hold no data yet
    writing: ranges of pending writes, whose pages may be locked
    staging: ranges whose requests wait until offline data is staged
    unwritten: ranges of writes that are not finished
    moves: number of times that blocks were moved, which the inode need not show
    truncated: time of the last reply to a truncate, infinite while one is pending
    outdated, shortened: set while the kernel's size may be wrong, see `file_size`
    """

    def __init__(self) -> None:
        self.opens = self.writers = self.changers = self.appenders = 0
        self.moves = self.page_start = self.page_end = 0
        self.truncated = -inf
        self.reading: tuple[tuple[int, int], ...] = ()
        self.writing: tuple[tuple[int, int], ...] = ()
        self.staging: tuple[tuple[int, int], ...] = ()
        self.unwritten: tuple[tuple[int, int], ...] = ()
        self.outdated: Outdated | None = None
        self.shortened: Shortened | None = None

    def add_pages(self, start: int, end: int) -> None:
        """Record that the kernel may have cached these bytes."""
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
        pieces = []
        for start, stop in sorted(self.staging + (self.reading if written else self.reading + self.writing)):
            if at < min(start, end):
                pieces.append((at, min(start, end) - at))
            at = max(at, stop)
        if at < end:
            pieces.append((at, end - at))
        return pieces

    def waits_between(self, start: int, end: int, *, staging: bool) -> bool:
        """Return True if a request for any of these bytes is pending; with `staging` only one blocked on staging."""
        waiting = self.staging if staging else self.staging + self.reading + self.writing
        return any(at < end and start < stop for at, stop in waiting)
