"""READs for the page cache: when one is answered, so that no reader gets the zeros behind the end of a file.

`filemap_read` of Linux takes references to pages, may block on the next page, and only then reads the size.  An
invalidation does not take these pages from it.  So a reader that holds a page with zeros while the kernel's size grows
returns the zeros.  Beyond the confirmed size of `file_size`, these rules make that rare, but not impossible:

* Readahead with pages behind the end of the file fails, and a page with zeros waits for the READs behind it.  So no
  reader blocks while it holds such a page.
* The kernel requests the pages of failed readahead again, one by one, and that reader *holds* each from its request on.
  Readers that have blocked on a page behind the end request it again, too.  So after such a reply neither the size
  grows nor is the last page given out, until all known readers have blocked again or have left the kernel.
* If the reply for a held page would release a writer that extends the size, the request fails.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from enum import Enum, auto
from mmap import PAGESIZE

import trio

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.files.inode import Inode
from scoutfs.format.checksum import Buffer
from scoutfs.mount.kernel_cache.file_size import ATTEMPTS, PROBE_INTERVAL
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

Read = Callable[[HeldLock, Callable[[Inode], bool]], Awaitable[Buffer]]
"""Function that reads the data of a request under a lock, or raises `Refused` if its predicate rejects the inode."""


class Refused(Exception):
    """The kernel must not get pages of `inode` now."""

    def __init__(self, inode: Inode) -> None:
        self.inode = inode


class _Step(Enum):
    ANSWER = auto()
    ANSWER_PROVISIONALLY = auto()
    PROBE = auto()
    WAIT = auto()
    FAIL = auto()


class PageRead:
    """One READ for the page cache.

    start, end: byte range of its pages, which the kernel keeps locked; readahead if it has more than one
    pid: thread of the caller
    """

    __slots__ = ("_cache", "_end", "_file", "_found", "_ino", "_is_retry", "_start", "_timeouts")

    def __init__(self, cache: KernelInodeCache, ino: int, start: int, end: int, pid: int) -> None:
        self._cache, self._ino, self._start, self._end = cache, ino, start, end
        self._found = cache.known(ino)
        self._file = self._found.contents()
        self._file.add_reader(pid)
        self._is_retry = self._file.unread > 0 and end - start <= PAGESIZE
        self._timeouts = 0

    async def answer(self, read: Read) -> Buffer:
        """Return the data; the reply must follow without a checkpoint.  Raises OSError (EAGAIN) if it is unsafe."""
        file, pending = self._file, (self._start, self._end)
        file.page_reads += (pending,)
        try:
            return await self._answer(read)
        finally:
            at = file.page_reads.index(pending)
            file.page_reads = file.page_reads[:at] + file.page_reads[at + 1 :]

    async def _answer(self, read: Read) -> Buffer:
        pages, span = self._cache.pages, (self._ino, self._start, self._end)
        step = _Step.PROBE
        while step is not _Step.FAIL:
            await pages.wait_for_pending_writes(*span)
            async with pages.locked(*span) as held:
                has_writers = self._found.has_writers
                for is_probed in (False, True):
                    self._found.add_pages(self._start, self._end)
                    try:
                        data = await read(held, lambda inode: self._step(inode) is _Step.ANSWER)
                    except Refused as refusal:
                        inode = refusal.inode
                    else:
                        if len(data) == self._end - self._start or not self._file.is_busy_behind(self._end):
                            return data
                        # a READ behind the end has arrived meanwhile
                        step = _Step.WAIT
                        break
                    step = self._step(inode, is_probed=is_probed)
                    if is_probed or step is not _Step.PROBE:
                        break
                    # the probes may wait for a write that invalidates pages
                    with pages.staging(*span):
                        self._timeouts += await self._cache.sizes.confirm(inode)
                    if self._found.has_writers and not has_writers:
                        # a new writer needs another mode of the lock
                        break
                if step is _Step.ANSWER_PROVISIONALLY:
                    with suppress(Refused), pages.provisional(*span):
                        return await read(held, inode.__eq__)
            if step is _Step.WAIT:
                with pages.staging(*span):
                    await trio.sleep(PROBE_INTERVAL)
        with pages.provisional(*span):
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    def _step(self, inode: Inode, *, is_probed: bool = False) -> _Step:
        """Return what to do next, for an inode that was just read under its lock."""
        sizes, file = self._cache.sizes, self._file
        is_confirmed = sizes.is_confirmed(inode)
        if is_confirmed and self._end <= inode.size:
            return _Step.ANSWER
        is_readahead = self._end - self._start > PAGESIZE
        awaits_write = sizes.awaits_write(inode)
        # a kernel whose probe is overtaken has a smaller size, so it shows no byte that the file lacks
        has_size = is_confirmed or (
            is_probed and sizes.is_settled(inode) if awaits_write else sizes.is_overtaken(inode)
        )
        if is_readahead and inode.size <= self._end - PAGESIZE and (has_size or awaits_write):
            return _Step.FAIL
        if not has_size:
            # readahead waits only for a writer that can be seen: anything else may be blocked on its pages
            is_patient = not is_readahead or (awaits_write and file.writer and not sizes.may_clear_data(inode))
            attempts = ATTEMPTS if is_patient else 1
            return _Step.PROBE if self._timeouts < attempts else _Step.FAIL
        if inode.size < self._end and file.is_busy_behind(self._end):
            return _Step.WAIT
        if not self._is_held(inode):
            return _Step.ANSWER if is_confirmed else _Step.ANSWER_PROVISIONALLY
        releases_writer = awaits_write and file.write_start < self._end and self._start < file.write_end
        return _Step.FAIL if releases_writer else _Step.ANSWER_PROVISIONALLY

    def _is_held(self, inode: Inode) -> bool:
        """Return True if the caller may hold a page with zeros.  Readahead does not begin behind the end."""
        return inode.size < self._end and (self._is_retry or inode.size <= self._start)
