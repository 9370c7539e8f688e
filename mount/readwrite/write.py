"""One WRITE request of a writable mount, and what it does to the kernel's pages and size of the file."""

from __future__ import annotations

import os

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NotPermitted, OfflineError, TruncatePending
from scoutfs.files.inode import BLOCK_SIZE, read_inode
from scoutfs.files.store import inode_request
from scoutfs.format.checksum import Buffer
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.credentials import writer
from scoutfs.mount.host.scheduling import wait_for_progress
from scoutfs.mount.readwrite.runner import Executor, OperationRunner
from scoutfs.mount.readwrite.staging_waiters import KernelLocks, Waits


class _SizeInTransit(Exception):
    """The kernel may yet clear the last page, or a reader may hold it, so the file must not be written."""


class Write:
    """Write of some bytes at an offset, or at the end of the file in append mode.

    It is one of three: *direct*, past the page cache; *cached*, from a program through the page cache; or the
    write-back of dirty *pages* of a mapping.

    direct_io: the file was opened with that flag of FUSE
    """

    __slots__ = ("appends", "cache", "data", "direct", "file", "ino", "offset", "pages", "request", "runner")

    def __init__(
        self, runner: OperationRunner, ino: int, offset: int, data: Buffer, request: Request, direct_io: bool
    ) -> None:
        self.runner, self.ino, self.offset, self.data, self.request = runner, ino, offset, data, request
        self.cache, self.file = runner.cache, runner.cache.known(ino).contents()
        self.pages, self.appends = request.pages, request.flags & os.O_APPEND != 0
        # the kernel does not invalidate pages that were read during an asynchronous write
        self.direct = not self.pages and (direct_io or request.flags & os.O_DIRECT != 0)
        if not self.direct:
            self.cache.pages.will_cache(ino)

    async def run(self) -> int:
        """Write the bytes; return how many, fewer only after a failure.

        For dirty pages, errors are raised even after a part was written: the kernel ignores the number.
        """
        request, done = self.request, len(self.data)
        if not done:
            return 0
        try:
            if request.flags & os.O_DSYNC or not self._at_once():
                pages = None if self.direct else whole_blocks(self.offset, done)
                locks = KernelLocks(request.pid, pages, inode=not self.pages)
                done = await self.runner.staging.once_staged(Waits.WRITE, locks, self._as_task)
        except BaseException:
            if request.flags & os.O_DIRECT:
                self.file.failed_writer = request.pid
            raise
        if request.flags & os.O_DSYNC:
            await self.runner.client.sync()
        if not self.pages:
            self.file.writer = request.pid
        return done

    def _at_once(self) -> bool:
        """Write all bytes without blocking; return False, with nothing changed, if that is impossible."""
        file, cache, client, length = self.file, self.cache, self.runner.client, len(self.data)
        if (
            not client.has_room()
            or (self.direct and file.may_have(self.offset, self.offset + length))
            or (self.appends and (file.page_end or not self.direct))
            or (cache.sizes.is_applying(self.ino) if self.direct else file.provisional)
        ):
            # cached pages have to be invalidated
            return False
        try:
            old_size, found = client.try_run(_write_all, self)
        except (trio.WouldBlock, NotPermitted, OfflineError, TruncatePending):
            return False
        if not self.pages:
            cache.sizes.written(self.ino, old_size, self.offset, found, length, direct=self.direct)
        cache.written(self.ino)
        if not self.direct:
            self._add_pages()
        return True

    async def _as_task(self) -> int:
        self.file.writes += not self.pages
        try:
            return await (self._past_the_cache() if self.direct else self._through_the_cache())
        finally:
            self.file.writes -= not self.pages

    async def _past_the_cache(self) -> int:
        cache = self.cache
        if self.appends and self.file.page_reads:
            await self._shrink_before_append()
        try:
            done = await self._in_steps(self.runner.client)
        except BaseException:
            # nothing was written, though a failed attempt may have recorded the range
            cache.pages.stale_ranges.dropped(self.ino, self)
            raise
        if self.appends and cache.known(self.ino).doubts:
            # the kernel is about to extend its size from a stale offset, which would expose pages of zeros
            with trio.CancelScope(shield=True):
                await cache.pages.drop(self.ino)
        await cache.pages.invalidate_older_pages(self.ino, self)
        if self.request.flags & os.O_DIRECT and self.file.page_end:
            cache.pages.bypassed(self.ino)
        return done

    async def _shrink_before_append(self) -> None:
        """Give the kernel the size of a file that has become shorter than the stale offset of an append.

        Pending READs behind the end are then answered before the write.  Otherwise its end would block on their pages,
        and would restore the stale size just when their readers continue with pages that a probe has cleared.
        """
        client, sizes = self.runner.client, self.cache.sizes
        async with client.locked(inode_request(self.ino // LOCK_GROUP)) as held:
            inode = await held.ask(read_inode, self.ino, client.fmt_vers)
            if inode is not None and inode.size < self.offset:
                sizes.earlier_writes_ended(self.ino)
                if not sizes.is_confirmed(inode):
                    await sizes.confirm(held, inode)

    async def _through_the_cache(self) -> int:
        cache, ino = self.cache, self.ino
        start, end = whole_blocks(self.offset, len(self.data))
        self._add_pages()
        try:
            done = await cache.pages.write(ino, start, end, self._in_steps, of_program=not self.pages)
        except NotPermitted:
            # invalidate the pages: only this mount would see the rejected data
            cache.pages.invalidate_after_reply(ino, start, end)
            raise
        # the lock may have been revoked meanwhile, which drops the record of cached pages
        self._add_pages()
        if self.appends and cache.known(ino).doubts and self.file.may_have(start, end):
            # The pages may be at another offset than the data.  A partly written one may be locked, and is not
            # valid then.
            with trio.CancelScope(shield=True):  # the data is written
                await cache.pages.drop(ino, *self._filled_pages())
            cache.pages.invalidate_after_reply(ino, start, end)
        if self.file.provisional and not self.pages:
            # the end of the grace period may need these pages unlocked, so only its readers are awaited
            with trio.CancelScope(shield=True):
                await wait_for_progress(self.file.readers)
        return done

    def _add_pages(self) -> None:
        """Record the pages that the write makes valid.  A partly written page is valid only if it was before."""
        start, end = self._filled_pages()
        if self.pages or start < end:
            self.file.add_pages(*(whole_blocks(self.offset, len(self.data)) if self.pages else (start, end)))

    def _filled_pages(self) -> tuple[int, int]:
        return -(-self.offset // BLOCK_SIZE) * BLOCK_SIZE, (self.offset + len(self.data)) // BLOCK_SIZE * BLOCK_SIZE

    async def _in_steps(self, through: Executor) -> int:
        """Write the bytes in as many operations as they need."""
        sizes, done = self.cache.sizes, 0
        while done < len(self.data):
            try:
                await self.runner.client.wait_for_room()
                old_size, found, length = await self.runner.run_through(through, _write_next, self, done)
            except _SizeInTransit:
                await sizes.wait_until_applied(self.ino)
                continue
            except (ScoutfsError, OSError, trio.Cancelled):
                if done and not self.pages:
                    break
                raise
            self.cache.written(self.ino)
            if self.direct:
                sizes.growing(self.ino)
            if not self.pages:
                sizes.written(self.ino, old_size, self.offset + done, found, length, direct=self.direct)
            done += length
        if self.appends and not self.direct:
            self.cache.pages.appended(self.ino, self.offset, done, self.request.pid)
        return done


def _write_all(batch: WriteBatch, job: Write) -> tuple[int, int]:
    """Write all bytes, or raise WouldBlock; return the earlier size and the offset of the bytes."""
    old_size, offset, length = _write_some(batch, job, job.offset, job.data)
    if length < len(job.data):
        # the rest needs another transaction, or there is no space for it
        raise trio.WouldBlock
    return old_size, offset


def _write_next(batch: WriteBatch, job: Write, done: int) -> tuple[int, int, int]:
    """Write the bytes behind the first `done` as `_write_some` does, while the kernel may have older pages."""
    if job.direct and not done and job.cache.sizes.is_applying(job.ino):
        raise _SizeInTransit
    old_size, offset, length = _write_some(batch, job, job.offset + done, memoryview(job.data)[done:])
    if job.direct:
        job.cache.pages.stale_ranges.written(job.ino, job, offset, offset + length)
    return old_size, offset, length


def _write_some(batch: WriteBatch, job: Write, offset: int, data: Buffer) -> tuple[int, int, int]:
    """Write what fits into a transaction; return the earlier size, and offset and number of the bytes done.

    The write-back of dirty pages leaves out byte ranges that are newer on the volume, and stops at the next one: an
    operation cannot write a block twice, because it would read the old contents again.
    """
    ino, stale_ranges, preallocation = job.ino, job.cache.pages.stale_ranges, job.runner.preallocation()
    size = batch.open(ino).size
    if not job.pages:
        at = size if job.appends else offset
        length = write(batch, ino, at, data, writer(job.request), preallocation).length
        if not job.direct:
            stale_ranges.in_pages(ino, at, at + length)
        return size, at, length
    # a mapping cannot extend a file, though the kernel may not know the end
    pieces = stale_ranges.stored(ino, offset, min(offset + len(data), size))
    if not pieces or offset >= size:
        return size, offset, len(data)
    start, end = pieces[0]
    stop = start + write(batch, ino, start, data[start - offset : end - offset], None, preallocation, pages=True).length
    if stop == end:
        stop = pieces[1][0] if len(pieces) > 1 else offset + len(data)
    return size, offset, stop - offset


def whole_blocks(offset: int, size: int) -> tuple[int, int]:
    """Return a byte range extended to whole blocks."""
    return offset // BLOCK_SIZE * BLOCK_SIZE, -(-(offset + size) // BLOCK_SIZE) * BLOCK_SIZE
