"""Handling of one WRITE request, including its effect on the kernel's cached pages and file size.

Rule numbers refer to kernel-caches §6.
"""

import os
from contextlib import nullcontext, suppress
from functools import partial

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NoSpace, NotPermitted, OfflineError, QuotaExceeded, TruncatePending
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import GrantNeeded, inode_request
from scoutfs.format.checksum import Buffer
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.callers.credentials import writer
from scoutfs.mount.fuse.init_flags import MAX_WRITE
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.mount.handlers.runner import Executor, OperationRunner
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.kernel_cache.kernel_size import Need


class _SplitAppend(Exception):
    """Signal that an append needs more than one operation, because its blocks are in many extents."""


class _NoRoom(Exception):
    """Signal that others have taken the room for dirty data while a spooled write was waiting for its lock."""


class Write:
    """One WRITE request: data for an offset, or for the end of the file in append mode.

    There are three kinds.  A *direct* write bypasses the page cache.  A *cached* write comes from a program through the
    page cache.  The third kind is the write-back of dirty *pages* of a mapping.

    direct_io: the handle was opened with FUSE's `direct_io` flag
    must_wait: wait for offline data even with `norecall`
    """

    def __init__(
        self,
        runner: OperationRunner,
        ino: int,
        offset: int,
        data: Buffer | Spooled,
        request: Request,
        direct_io: bool,
        must_wait: bool,
    ) -> None:
        self.runner = runner
        self.ino = ino
        self.offset = offset
        self.data = data
        self.request = request
        self._must_wait = must_wait
        self.cache = runner.cache
        self.found = runner.cache.known(ino)
        self.cached = self.found.pages()
        self.size = self.found.size_state()
        self.pages = request.pages
        """True for the write-back of dirty pages."""
        self.appends = request.flags & os.O_APPEND != 0
        # O_DIRECT counts too, because the kernel does not invalidate pages that were read during an asynchronous write.
        self.direct = not self.pages and (direct_io or request.flags & os.O_DIRECT != 0)
        self.skips_holes = False
        """True while a write-back that ran out of space retries only the pages that already have blocks."""
        self._has_hidden = False
        """True once `KernelSize.hide` has been called for this write."""
        self._is_misplaced = False
        """True if an append went to a different offset than the kernel expected, because its size was stale."""
        self._announces = False
        """True if the new size must be announced to other nodes before the reply."""
        self._answered: trio.Event | None = None
        """Event that is set when a cached append is answered; see `PageCacheInvalidator.appended`."""
        self._done = 0
        """Number of bytes that completed attempts have written."""
        if not self.direct:
            self.cache.pages.will_cache(ino)
        if len(data) and not self.pages:
            # The size rules rely on the order of arrival, and `run` may start after later requests.
            self.size.write_arrived(request.pid, self.direct, self.appends)
            if self.direct:
                runner.write_order.add(ino, self)

    async def run(self) -> int:
        """Write the data, and return the number of bytes written.  The count is short only after an error.

        A write-back raises its error even after partial success, because the kernel ignores the count.
        """
        request = self.request
        length = len(self.data)
        is_complete = False
        if not length:
            return 0
        if self.pages:
            return await self._write_back()
        try:
            if self.direct and request.flags & os.O_DSYNC:
                # A synchronous cached write is followed by an FSYNC, which reports lost changes.  A direct one is not,
                # so it reports them itself, before it changes the size of the file.
                await self.runner.report_loss(self.ino, request.pid)
            if self.direct and self.appends:
                await self.runner.write_order.wait_for_earlier(self.ino, self)
            if self._at_once():
                done = length
            else:
                try:
                    done = await self._with_waits()
                finally:
                    if not self.direct and (self._done < length or self._is_misplaced):
                        await self._drop_unwritten()
                await self.cache.sizes.wait_for_readers(self.found, self.offset + done)
            suspects = None if self.direct else self._suspects(done)
            if suspects:  # rule 15
                await self.cache.pages.drop_suspects(self.ino, suspects, self.offset, self.offset + done)
                await self.cache.sizes.wait_for_readers(self.found, self.offset + done)
            # Rule 32.  The node that made our offset stale may be waiting for our size to grow, and so for this reply.
            if self._announces and (self.direct or not self._is_misplaced):
                await self.cache.growth.announce_write(self.ino)
            if request.flags & os.O_SYNC == os.O_SYNC:
                await self.runner.client.fsync(self.ino)
            elif request.flags & os.O_DSYNC:
                await self.runner.client.sync_data(self.ino)
            is_complete = done == length
            return done
        finally:
            has_failed = not is_complete and request.flags & os.O_DIRECT != 0
            self.size.write_answered(self._has_hidden, has_failed)
            if self.direct:
                self.runner.write_order.remove(self.ino, self)
            else:
                self.cached.writes_received()
            if self._answered is not None:
                self._answered.set()

    def _suspects(self, done: int) -> list[tuple[int, int]]:
        """Return the ranges that must be invalidated before the reply to a cached write of `done` bytes."""
        suspects = self.cached.take_suspects(self.offset, self.offset + done, self.request.pid)
        # Invalidations may skip unfilled pages, so this write must not leave data in them.
        start, end = self._filled_pages()
        return suspects + self.cached.unfilled_in(start, min(end, self.offset + done))

    async def _drop_unwritten(self) -> None:
        """Invalidate the pages in which the kernel has put data that a cached write did not write at that offset.

        This cannot wait until after the reply.  After a failure, Linux marks even dirty pages invalid, so a read would
        undo stores.  After an append, it raises its size over the misplaced data (rule 29).
        """
        start, end = self.offset + (0 if self._is_misplaced else self._done), self.offset + len(self.data)
        self._add_pages()
        await self.cache.pages.drop_suspects(self.ino, [(start, end)], start, end)

    async def _write_back(self) -> int:
        """Write dirty pages.  On failure, invalidate them, or the kernel would keep serving the lost data."""
        pages = self.cache.pages
        start, end = whole_blocks(self.offset, len(self.data))
        pages.bulk.write_arrived(self.ino)
        try:
            if self._at_once():
                return len(self.data)
            with pages.bulk.writing(self.ino, start, end):
                try:
                    return await self._with_waits()
                except NoSpace, QuotaExceeded:
                    # Pages that already have blocks must not be lost along with those that cannot get any.
                    self.skips_holes = True
                    await self._with_waits()
                    raise
        except Exception:
            await pages.discard(self.ino, start, end)
            raise

    async def _with_waits(self) -> int:
        """Write the data, waiting for locks, space and offline data as needed; return the number of bytes written.

        The write resumes after a wait or a revocation, because programs take a short write for a full volume.
        """
        pages = None if self.direct else whole_blocks(self.offset, len(self.data))
        locks = KernelLocks(self.request.pid, pages, not self.pages)
        attempt = self._past_the_cache if self.direct else self._through_the_cache
        try:
            while self._done < len(self.data):
                if self._done:
                    await trio.lowlevel.checkpoint_if_cancelled()
                self._done = await self.runner.staging.once_staged(
                    Waits.WRITE, locks, attempt, self.ino, must_wait=self._must_wait
                )
        except ScoutfsError, OSError, trio.Cancelled:
            if not self._done:
                raise
        return self._done

    def _at_once(self) -> bool:
        """Try to write all data without blocking; return False, with nothing changed, if that is impossible."""
        client = self.runner.client
        length = len(self.data)
        end = self.offset + length
        if not client.has_room():
            return False
        # A direct write has to invalidate the pages that it overlaps, and to wait for a probe (rule 22).
        if self.direct and (self.cached.may_have(self.offset, end) or self.size.is_probe_clearing()):
            return False
        # An append may land at an unexpected offset, and would then have to invalidate pages.
        if self.appends and (self.cached.end or not self.direct):
            return False
        if self.size.grace_period(end):  # rule 17
            return False
        try:
            old_size, actual_offset = client.try_run(_write_all, self)
        except trio.WouldBlock, _NoRoom, GrantNeeded, NotPermitted, OfflineError, QuotaExceeded, TruncatePending:
            return False
        self._written(old_size, self.offset, actual_offset, length)
        if not self.direct:
            self._add_pages()
        return True

    def _written(self, old_size: int, offset: int, actual_offset: int, length: int) -> None:
        """Record that `length` bytes, which the kernel places at `offset`, were written at `actual_offset`."""
        self.cache.written(self.ino)
        if self.pages:
            return
        if self.direct and offset + length == self.offset + len(self.data):
            # Not at the reply, which may need the inode lock that a waiting append holds.
            self.runner.write_order.remove(self.ino, self)
        actual_end = actual_offset + length
        may_be_async = self.direct and not self.appends
        self.size.written(max(old_size, actual_end), offset + length, may_be_async)
        if may_be_async and self.size.has_shrunk:
            # Rule 31.  The kernel may not raise its size for this write, so make it ask for the size again.
            self.cache.changed(self.ino)
        self._is_misplaced |= actual_offset != offset
        if actual_end > old_size:
            if self.found.shared:
                self._announces |= self.cache.growth.extended(self.ino, self._may_continue())
            if self.direct and self.cached.end and not self._has_hidden:  # rule 8
                self._has_hidden = True
                self.size.hide(old_size)

    def _may_continue(self) -> bool:
        """Return True if the request ends where Linux splits a call: at its size limit, or after a partial page."""
        length = len(self.data)
        if length > MAX_WRITE - BLOCK_SIZE:
            return True
        return not self.direct and length < BLOCK_SIZE and (self.offset + length) % BLOCK_SIZE == 0

    async def _past_the_cache(self) -> int:
        """Make one attempt at a direct write, and invalidate the pages that it makes stale; return the bytes done."""
        cache = self.cache
        try:
            done = await self._in_steps(self.runner.client)
        except BaseException:
            # Nothing was written, but a failed operation may have recorded the range.
            cache.pages.stale_ranges.dropped(self.ino, self)
            raise
        await cache.sizes.prepare(self.ino, Need.WRITE)  # rule 22
        if self._is_misplaced:
            # Rule 29.  The kernel is about to extend its size from a stale offset, which would expose pages of zeros.
            with trio.CancelScope(shield=True):
                await cache.pages.drop(self.ino)
        await cache.pages.invalidate_older_pages(self.ino, self)
        if self.request.flags & os.O_DIRECT and self.cached.end:
            cache.pages.bypassed(self.ino)
        return done

    async def _through_the_cache(self) -> int:
        """Make one attempt at a cached write or a write-back; return the number of bytes done."""
        cache = self.cache
        ino = self.ino
        start, end = whole_blocks(self.offset, len(self.data))
        self._add_pages()
        done = await cache.pages.write(ino, start, end, self._in_steps, of_program=not self.pages)
        # A revocation in the meantime would have cleared the record of cached pages.
        self._add_pages()
        return done

    def _add_pages(self) -> None:
        """Record the pages that this write makes valid.  A partly written page is valid only if it already was."""
        if self.pages:
            self.cached.add(*whole_blocks(self.offset, len(self.data)))
            return
        start, end = self._filled_pages()
        if start < end:
            self.cached.add(start, end)

    def _filled_pages(self) -> tuple[int, int]:
        """Return the start and end of the pages that the data covers completely; the range may be empty."""
        start = -(-self.offset // BLOCK_SIZE) * BLOCK_SIZE
        end = (self.offset + len(self.data)) // BLOCK_SIZE * BLOCK_SIZE
        return start, end

    async def _in_steps(self, through: Executor) -> int:
        """Write the remaining data in as many operations as it takes; return the total number of bytes done."""
        client = self.runner.client
        if self.pages or not self.appends or through is not client:
            return await self._run_steps(through)
        with suppress(_SplitAppend):
            return await self._run_steps(client, may_split=False)
        # Each operation appends at the current end.  If the lock moved between two of them, another node's record would
        # land in the middle of this one.  Most appends do without this, so that their waits hold up no other node.
        holding = client.locked(inode_request(self.ino // LOCK_GROUP))
        async with holding:
            return await self._run_steps(holding)

    async def _run_steps(self, through: Executor, *, may_split: bool = True) -> int:
        """Do the work of `_in_steps`.  Unless `may_split`, raise _SplitAppend if one operation is not enough."""
        step = partial(_write_next, may_split=may_split)
        done = self._done
        while done < len(self.data):
            try:
                await self.runner.client.wait_for_room()
                old_size, actual_offset, length = await self.runner.run_through(through, step, self, done)
            except _NoRoom:
                continue
            except ScoutfsError, OSError, trio.Cancelled:
                if done > self._done and not self.pages:
                    break
                raise
            self._written(old_size, self.offset + done, actual_offset, length)
            done += length
        if self.appends and not self.direct:
            if self._answered is None:
                self._answered = trio.Event()
            self.cache.pages.appended(self.ino, self.offset, done, self.request.pid, self._answered)
        return done


def _write_all(batch: WriteBatch, job: Write) -> tuple[int, int]:
    """Write all data in one operation, or raise WouldBlock; return the old file size and the offset written at."""
    old_size, offset, length = _write_some(batch, job, job.offset, _loaded(batch, job))
    if length < len(job.data):
        # The rest needs another transaction, or there is no space for it.
        raise trio.WouldBlock
    return old_size, offset


def _write_next(batch: WriteBatch, job: Write, done: int, *, may_split: bool) -> tuple[int, int, int]:
    """Write the remaining bytes, starting at `done`, as `_write_some` does; record the stale pages if direct."""
    old_size, offset, length = _write_some(batch, job, job.offset + done, memoryview(_loaded(batch, job))[done:])
    if not may_split and done + length < len(job.data):
        raise _SplitAppend
    if job.direct:
        job.cache.pages.stale_ranges.written(job.ino, job, offset, offset + length)
    return old_size, offset, length


def _loaded(batch: WriteBatch, job: Write) -> Buffer:
    """Return the data of a write.  Spooled data is read for one attempt only, so it takes no memory during a wait."""
    if not isinstance(job.data, Spooled):
        return job.data
    batch.open(job.ino)  # ends the attempt if the lock is missing
    if job.runner.client.is_full():
        raise _NoRoom
    return bytes(job.data)


def _write_some(batch: WriteBatch, job: Write, offset: int, data: Buffer) -> tuple[int, int, int]:
    """Write as much as fits into the transaction; return the old file size, the offset, and the number of bytes done.

    A write-back skips byte ranges that are newer on the volume.  It stops at the first such range, because a single
    operation cannot write a block twice: the second write would read the old contents again.
    """
    ino = job.ino
    stale_ranges = job.cache.pages.stale_ranges
    preallocation = job.runner.preallocation()
    size = batch.open(ino).size
    if not job.pages:
        at = size if job.appends else offset
        # Only the start of a write waits for a grant, so that no other node's append lands in the middle of this one.
        with job.runner.client.space.limiting(batch.space, ino) if offset == job.offset else nullcontext():
            length = write(batch, ino, at, data, writer(job.request), preallocation).length
        if not job.direct:
            stale_ranges.in_pages(ino, at, at + length)
        return size, at, length
    # A mapping cannot extend a file, even if the kernel's size is too large.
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
    """Return (end offset, is_hole) for the extent or hole that contains byte `start`.  The offset is at most `end`."""
    found = extent_at(batch, ino, start // BLOCK_SIZE)
    if found is None:
        return end, True
    is_hole = found.start * BLOCK_SIZE > start
    return min((found.start if is_hole else found.end) * BLOCK_SIZE, end), is_hole


def whole_blocks(offset: int, size: int) -> tuple[int, int]:
    """Return the start and end of the whole blocks that cover `size` bytes at `offset`."""
    return offset // BLOCK_SIZE * BLOCK_SIZE, -(-(offset + size) // BLOCK_SIZE) * BLOCK_SIZE
