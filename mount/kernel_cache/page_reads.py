"""READs for the page cache: when one is answered, so that no reader gets the zeros behind the end of a file.

`filemap_read` of Linux takes references to pages, and only then reads the size.  In between it can be preempted, and in
older kernels it blocks on the next page.  An invalidation does not take these pages from it.  So a reader that holds a
page with zeros while the kernel's size grows returns the zeros.  Therefore a *grace period* follows the invalidation of
such a page (`pages`): the size does not grow until all known readers have blocked or have left the kernel.  The rules
here keep a reader from blocking while it holds the page:

* Readahead with pages behind the end of the file fails, and a page with zeros waits for the READs behind it.  So no
  reader blocks while it holds such a page.
* The kernel requests the pages of failed readahead again, one by one, and that reader *holds* each from its request on.
  Readers that have blocked on a page behind the end request it again, too.  So such a reply is provisional: an
  invalidation and a grace period follow it, during which the last page is not given out.
* If the reply would release a writer that extends the size beside a held page, or a truncate that clears data, the
  request fails with EINTR.  That releases them too, and the reader repeats its call.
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
from scoutfs.mount.host.scheduling import is_blocked
from scoutfs.mount.kernel_cache.file_size import ATTEMPTS, PROBE_INTERVAL
from scoutfs.mount.kernel_cache.inode_state import without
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
    INTERRUPT = auto()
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
        cache.pages.will_cache(ino)
        self._is_retry = self._file.unread > 0 and end - start <= PAGESIZE
        self._timeouts = 0

    async def answer(self, read: Read) -> Buffer:
        """Return the data; the reply must follow without a checkpoint.  Raises OSError if that is unsafe."""
        file, pending = self._file, (self._start, self._end)
        file.page_reads += (pending,)
        try:
            return await self._answer(read)
        finally:
            file.page_reads = without(file.page_reads, pending)

    async def _answer(self, read: Read) -> Buffer:
        pages, span = self._cache.pages, (self._ino, self._start, self._end)
        step = _Step.PROBE
        while step not in (_Step.INTERRUPT, _Step.FAIL):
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
                        self._timeouts += await self._cache.sizes.confirm(held, inode)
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
            number = errno.EINTR if step is _Step.INTERRUPT else errno.EAGAIN
            raise OSError(number, os.strerror(number))

    def _step(self, inode: Inode, *, is_probed: bool = False) -> _Step:
        """Return what to do next, for an inode that was just read under its lock."""
        sizes, file = self._cache.sizes, self._file
        is_confirmed = sizes.is_confirmed(inode)
        if is_confirmed and self._end <= inode.size:
            return _Step.ANSWER
        is_readahead = self._end - self._start > PAGESIZE
        size = inode.size if is_confirmed else self._settled_size(inode) if is_probed else None
        if is_readahead and inode.size <= self._end - PAGESIZE and (size is not None or sizes.awaits_write(inode)):
            return _Step.FAIL
        if size is None and is_probed and is_blocked(file.resizer):
            return _Step.INTERRUPT
        if size is None:
            # anything may be blocked on the pages of readahead, and its failure is harmless
            return _Step.PROBE if self._timeouts < (1 if is_readahead else ATTEMPTS) else _Step.FAIL
        if inode.size < self._end and file.is_busy_behind(self._end):
            return _Step.WAIT
        # readahead does not begin behind the end
        if not (size < self._end and (self._is_retry or size <= self._start)):
            return _Step.ANSWER if is_confirmed else _Step.ANSWER_PROVISIONALLY
        releases_writer = size < file.write_end and file.write_start < self._end and self._start < file.write_end
        return _Step.INTERRUPT if releases_writer else _Step.ANSWER_PROVISIONALLY

    def _settled_size(self, inode: Inode) -> int | None:
        """Return the kernel's size if it is settled, unless it hides these pages of the file."""
        size = self._file.settled_size
        if size is None or size > inode.size:
            return None
        return size if self._start < size or inode.size <= self._start else None
