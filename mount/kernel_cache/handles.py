# cython: annotation_typing=False, auto_pickle=False
"""The door for the handle of a regular file: how it uses the page cache, and the READs that fill that cache."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from os import O_ACCMODE, O_APPEND, O_DIRECT, O_RDONLY, O_RDWR, O_WRONLY

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.protocol import OpenReply, Request
from scoutfs.mount.kernel_cache.inode_state import CACHES, CHANGES, MAPS
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

CACHED_OFFLINE_MAX = 1024
"""Number of offline blocks up to which an O_RDWR handle uses the page cache.  It is cheap to recall so few."""


class KernelHandle:
    """The kernel's side of an open file.  Creating it records the open.

    flags: flags of open(2)
    needs_flush: the kernel should report every close(2), because closing releases POSIX locks

    With FUSE's `direct_io` flag, the kernel passes each read(2) and write(2) on unchanged, and caches pages only for
    mappings.  The flag is set in four cases:

    * O_APPEND, because only the holder of the cluster lock knows where the file ends.  The exception is a handle that
      also allows reading, on a kernel that cannot map `direct_io` handles.
    * O_WRONLY, because the page cache may split one write into several requests, and a crash may lose some of them.
    * O_RDWR, if much of the file is offline.  A mapping could store to a cached page, and its write-back needs the
      whole file, so a cached read would have to recall all of it.
    * The kernel's size is wrong and cannot be corrected, because a probe finds no path to the mount.

    If the file may be mapped through a cached handle, even an O_WRONLY handle uses the page cache, so that both see the
    same pages.  Otherwise each direct write has to invalidate the pages that it makes stale (`StaleRanges`).

    The O_RDWR handles of a file are either all direct or all cached, following the first one.  Mapping a direct handle
    drops all pages, including one into which a cached writer has just copied its data.
    """

    def __init__(
        self, cache: KernelInodeCache, inode: InodeItem, flags: int, request: Request, needs_flush: bool
    ) -> None:
        self._cache = cache
        self.ino = inode.ino
        self.flags = flags
        access = flags & O_ACCMODE
        found = self._found = cache.known(self.ino)
        size = found.size_state()
        maps_direct_io = cache.maps_direct_io
        if access == O_WRONLY:
            self.direct_io = flags & O_APPEND != 0 or not (found.mappable_handles and found.cached_writers)
        elif access == O_RDWR and maps_direct_io and not found.cached_writers:
            is_mostly_offline = inode.offline_blocks > CACHED_OFFLINE_MAX
            self.direct_io = flags & O_APPEND != 0 or found.mappable_handles > 0 or is_mostly_offline
        else:
            self.direct_io = False
        self.direct_io |= size.is_unreachable and not size.is_expected()
        self.may_be_mapped = access == O_RDWR and (maps_direct_io or not self.direct_io)
        self.exposes_pages = access == O_RDWR and not found.mappable_handles and found.has_pages
        """True if a mapping can now store to pages that were cached for reading; `expose_pages` must follow."""
        # Avoid a FLUSH where possible: close(2) and process exit would block on writes in flight, and a write to an
        # offline file may be waiting for the very process that is closing it.
        self._flushes = self.may_be_mapped or (needs_flush and not (inode.offline_blocks and cache.flush_blocks))
        self._use = 0
        if access != O_RDONLY:
            self._use = CHANGES
            if not self.direct_io:
                self._use |= CACHES
            if self.may_be_mapped:
                self._use |= MAPS
        cache.opened(self.ino, self._use, inode, self._flushes)
        if not self.direct_io and access != O_WRONLY:
            found.pages().add_reader(request.pid, request.uid)

    def reply(self) -> OpenReply:
        """Return the flags for the reply."""
        # It always sets keep_cache: the kernel's own invalidation would block on pages that wait for staging.
        return OpenReply(self.direct_io, True, not self._flushes)

    async def expose_pages(self, can_be_stored_to: Callable[[int], bool]) -> None:
        """Drop the file's cached pages, unless a mapping can store to them.

        can_be_stored_to: returns True if they all have blocks, given the inode number
        """
        # Cached pages would only slow down a handle that bypasses them.
        if self.direct_io or self.flags & O_DIRECT or not can_be_stored_to(self.ino):
            await self._cache.pages.drop(self.ino)
        else:
            self._cache.pages.will_cache(self.ino)

    def close(self) -> bool:
        """Record the RELEASE, and return True if the file has no handle left."""
        self._cache.closed(self.ino, self._use, self._flushes)
        return not self._found.opens

    def read(self) -> None:
        """Record a READ of any kind, which makes the kernel invalidate the atime."""
        self._cache.directories.outdate(self.ino)

    def is_readahead(self, start: int, end: int) -> bool:
        """Return True if a READ of these pages may fail without harm; see `Pages.is_readahead`."""
        return self._found.pages().is_readahead(start, end)

    async def fill(self, start: int, end: int, pid: int, uid: int, read: Callable[[bool], Awaitable[Buffer]]) -> Buffer:
        """Return the result of `read` for the pages from `start` to `end`.  It is told if they are readahead."""
        self._found.read_arrived(pid, uid)
        pages = self._found.pages()
        try:
            data = await read(pages.is_readahead(start, end))
        except BaseException:
            for earlier in pages.read_failed(start, end):
                self._cache.pages.invalidate_after_reply(self.ino, *earlier)
            raise
        pages.forget_unfilled(start, end, pages.additions)
        return data

    def fills(self, start: int, end: int) -> bool:
        """Record that a query is mapping a byte range for the page cache; return True if the file may be mapped."""
        self._cache.pages.stale_ranges.in_pages(self.ino, start, end)
        return self._found.mappable_handles > 0


def whole_blocks(offset: int, size: int) -> tuple[int, int]:
    """Return the start and end of the whole blocks that cover `size` bytes at `offset`."""
    return offset // BLOCK_SIZE * BLOCK_SIZE, -(-(offset + size) // BLOCK_SIZE) * BLOCK_SIZE
