"""One WRITE request of a writable mount, and what it does to the kernel's pages and size of the file."""

from __future__ import annotations

import os
from contextlib import suppress

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NoSpace, NotPermitted, OfflineError, QuotaExceeded, TruncatePending
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.credentials import writer
from scoutfs.mount.kernel_cache.growth import INTERVAL
from scoutfs.mount.kernel_cache.kernel_size import Need
from scoutfs.mount.readwrite.runner import Executor, OperationRunner
from scoutfs.mount.readwrite.staging_waiters import KernelLocks, Waits


class Write:
    """Write of some bytes at an offset, or at the end of the file in append mode.

    It is one of three: *direct*, past the page cache; *cached*, from a program through the page cache; or the
    write-back of dirty *pages* of a mapping.

    direct_io: the file was opened with that flag of FUSE
    """

    def __init__(
        self, runner: OperationRunner, ino: int, offset: int, data: Buffer, request: Request, direct_io: bool
    ) -> None:
        self.runner, self.ino, self.offset, self.data, self.request = runner, ino, offset, data, request
        self.cache, self.found = runner.cache, runner.cache.known(ino)
        self.cached, self.size = self.found.pages(), self.found.size_state()
        self.pages, self.appends = request.pages, request.flags & os.O_APPEND != 0
        # the kernel does not invalidate pages that were read during an asynchronous write
        self.direct = not self.pages and (direct_io or request.flags & os.O_DIRECT != 0)
        self._has_hidden = self._is_misplaced = self._announces = self.skips_holes = False
        self._answered: trio.Event | None = None
        self._done = 0
        if not self.direct:
            self.cache.pages.will_cache(ino)

    async def run(self) -> int:
        """Write the bytes; return how many, fewer only after a failure.

        For dirty pages, errors are raised even after a part was written: the kernel ignores the number.
        """
        request, length, done = self.request, len(self.data), 0
        if not length:
            return 0
        if self.pages:
            return await self._write_back()
        self.size.write_arrived(request.pid)
        try:
            if self.direct and request.flags & os.O_DSYNC:
                # A cached write is followed by FSYNC.  This one fails before it has changed the size of the file.
                await self.runner.report_loss(self.ino, request.pid)
            if not request.flags & os.O_DSYNC and self._at_once():
                done = length
            else:
                done = await self._with_waits()
                await self.cache.sizes.wait_for_readers(self.found, self.offset + done)
            if not self.direct and (
                suspects := self.cached.take_suspects(self.offset, self.offset + done, request.pid)
            ):
                await self.cache.pages.drop_suspects(self.ino, suspects, self.offset, self.offset + done)
                await self.cache.sizes.wait_for_readers(self.found, self.offset + done)
            if self._announces:
                with trio.move_on_after(INTERVAL, shield=True), suppress(ScoutfsError):  # the data is written
                    await self.cache.growth.announce({self.ino: self.found})
            if request.flags & os.O_SYNC == os.O_SYNC:
                await self.runner.client.sync()
            elif request.flags & os.O_DSYNC:
                await self.runner.client.sync_data(self.ino)
            return done
        finally:
            self.size.write_answered(self._has_hidden, not done and request.flags & os.O_DIRECT != 0)
            if self._answered is not None:
                self._answered.set()

    async def _write_back(self) -> int:
        """Write dirty pages.  If that fails, they are invalidated: the kernel would go on serving them."""
        pages, (start, end) = self.cache.pages, whole_blocks(self.offset, len(self.data))
        pages.bulk.write_arrived(self.ino)
        try:
            if self._at_once():
                return len(self.data)
            with pages.bulk.writing(self.ino, start, end):
                try:
                    return await self._with_waits()
                except (NoSpace, QuotaExceeded):
                    # the pages that have blocks must not be lost with those that get none
                    self.skips_holes = True
                    await self._with_waits()
                    raise
        except Exception:
            await pages.discard(self.ino, start, end)
            raise

    async def _with_waits(self) -> int:
        """Write the bytes; no wait or revocation makes it a short write, which programs take for ENOSPC."""
        pages = None if self.direct else whole_blocks(self.offset, len(self.data))
        locks = KernelLocks(self.request.pid, pages, not self.pages)
        attempt = self._past_the_cache if self.direct else self._through_the_cache
        try:
            while self._done < len(self.data):
                if self._done:
                    await trio.lowlevel.checkpoint_if_cancelled()
                self._done = await self.runner.staging.once_staged(Waits.WRITE, locks, attempt, self.ino)
        except (ScoutfsError, OSError, trio.Cancelled):
            if not self._done:
                raise
        return self._done

    def _at_once(self) -> bool:
        """Write all bytes without blocking; return False, with nothing changed, if that is impossible."""
        client, length = self.runner.client, len(self.data)
        end = self.offset + length
        if (
            not client.has_room()
            or (self.direct and (self.cached.may_have(self.offset, end) or self.size.is_probe_clearing()))
            or (self.appends and (self.cached.end or not self.direct))
            or self.size.grace_period(end)
        ):
            return False
        try:
            old_size, found = client.try_run(_write_all, self)
        except (trio.WouldBlock, NotPermitted, OfflineError, QuotaExceeded, TruncatePending):
            return False
        self._written(old_size, self.offset, found, length)
        if not self.direct:
            self._add_pages()
        return True

    def _written(self, old_size: int, offset: int, found: int, length: int) -> None:
        """Record an operation: `offset` is the kernel's position, and `found` that in the file."""
        self.cache.written(self.ino)
        if self.pages:
            return
        self.size.written(max(old_size, found + length), offset + length)
        self._is_misplaced |= found != offset
        if found + length > old_size:
            self._announces |= self.cache.growth.extended(self.ino, self.cache.was_taken(self.ino))
            if self.direct and self.cached.end and not self._has_hidden:
                self._has_hidden = True
                self.size.hide(old_size)

    async def _past_the_cache(self) -> int:
        cache = self.cache
        try:
            done = await self._in_steps(self.runner.client)
        except BaseException:
            # nothing was written, though a failed attempt may have recorded the range
            cache.pages.stale_ranges.dropped(self.ino, self)
            raise
        await cache.sizes.prepare(self.ino, Need.WRITE)
        if self._is_misplaced:
            # the kernel is about to extend its size from a stale offset, which would expose pages of zeros
            with trio.CancelScope(shield=True):
                await cache.pages.drop(self.ino)
        await cache.pages.invalidate_older_pages(self.ino, self)
        if self.request.flags & os.O_DIRECT and self.cached.end:
            cache.pages.bypassed(self.ino)
        return done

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
        if self._is_misplaced and self.cached.may_have(start, end):
            # The pages are at another offset than the data.  A partly written one may be locked, and is not valid then.
            with trio.CancelScope(shield=True):  # the data is written
                await cache.pages.drop(ino, *self._filled_pages())
            cache.pages.invalidate_after_reply(ino, start, end)
        return done

    def _add_pages(self) -> None:
        """Record the pages that the write makes valid.  A partly written page is valid only if it was before."""
        start, end = self._filled_pages()
        if self.pages or start < end:
            self.cached.add(*(whole_blocks(self.offset, len(self.data)) if self.pages else (start, end)))

    def _filled_pages(self) -> tuple[int, int]:
        return -(-self.offset // BLOCK_SIZE) * BLOCK_SIZE, (self.offset + len(self.data)) // BLOCK_SIZE * BLOCK_SIZE

    async def _in_steps(self, through: Executor) -> int:
        """Write the bytes in as many operations as they need."""
        done = self._done
        while done < len(self.data):
            try:
                await self.runner.client.wait_for_room()
                old_size, found, length = await self.runner.run_through(through, _write_next, self, done)
            except (ScoutfsError, OSError, trio.Cancelled):
                if done > self._done and not self.pages:
                    break
                raise
            self._written(old_size, self.offset + done, found, length)
            done += length
        if self.appends and not self.direct:
            self._answered = self._answered or trio.Event()
            self.cache.pages.appended(self.ino, self.offset, done, self.request.pid, self._answered)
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
    stop, is_hole = _run_at(batch, ino, start, end) if job.skips_holes else (end, False)
    if not is_hole:
        part = data[start - offset : stop - offset]
        stop = start + write(batch, ino, start, part, None, preallocation, pages=True).length
    if stop == end:
        stop = pieces[1][0] if len(pieces) > 1 else offset + len(data)
    return size, offset, stop - offset


def _run_at(batch: WriteBatch, ino: int, start: int, end: int) -> tuple[int, bool]:
    """Return the end of the extent or hole at byte `start`, at most `end`, and True for a hole."""
    found = extent_at(batch, ino, start // BLOCK_SIZE)
    if found is None:
        return end, True
    is_hole = found.start * BLOCK_SIZE > start
    return min((found.start if is_hole else found.end) * BLOCK_SIZE, end), is_hole


def whole_blocks(offset: int, size: int) -> tuple[int, int]:
    """Return a byte range extended to whole blocks."""
    return offset // BLOCK_SIZE * BLOCK_SIZE, -(-(offset + size) // BLOCK_SIZE) * BLOCK_SIZE
