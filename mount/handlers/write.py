# cython: annotation_typing=False, auto_pickle=False
"""Handling of one WRITE request.  `kernel_cache.writes` has its effect on the kernel's pages and file size."""

from __future__ import annotations

from collections.abc import Awaitable
from contextlib import suppress
from errno import ENOSPC
from functools import partial
from os import O_APPEND, O_DSYNC, O_SYNC

import trio

from scoutfs.client.volume.retry import Soon, settled
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.extent_changes import extent_at
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NoDataSpace, NoSpace, QuotaExceeded
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import inode_request
from scoutfs.format.checksum import Buffer
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.callers.credentials import writer
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.mount.handlers.overwrites import allow_repeats, repeat
from scoutfs.mount.handlers.runner import Executor, OperationRunner
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.kernel_cache.handles import whole_blocks
from scoutfs.mount.kernel_cache.writes import KernelWrite


class _SplitAppend(Exception):
    """Signal that an append needs more than one operation, because its blocks are in many extents."""


class _NoRoom(Exception):
    """Signal that others have taken the room for dirty data while a spooled write was waiting for its lock."""


class Write:
    """One WRITE request: data, which is not empty, for an offset, or for the end of the file in append mode.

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
        self._runner = runner
        self._ino = ino
        self._offset = offset
        self._data = data
        self._length = len(data)
        self._request = request
        self._must_wait = must_wait
        self._kernel = KernelWrite(runner.cache, ino, offset, self._length, request, direct_io)
        self._appends = request.flags & O_APPEND != 0
        self._skips_holes = False
        """True while a write-back that ran out of space retries only the pages that already have blocks."""
        self._may_repeat = self._kernel.is_direct and not self._appends and not (offset | self._length) % BLOCK_SIZE
        """True if the write is of the kind that `overwrites` serves."""
        self._has_overwritten = False
        """True once an operation has stored such a write in blocks that already had data, and changed the inode."""
        self._done = 0
        """Number of bytes that completed attempts have written."""
        self._end = -1
        """Size that the file must still have for an append to go on, or -1 if it may land anywhere."""
        self._earlier_end = -1
        """Size after a request that may have been the first part of the same call, or -1."""
        self._may_be_first_part = False
        if self._appends and not self._kernel.is_direct:
            self._earlier_end = runner.write_order.take_first_part(ino, request.pid, offset)
            self._may_be_first_part = self._length < BLOCK_SIZE and not (offset + self._length) % BLOCK_SIZE

    def start(self) -> Soon[int]:
        """Write the data, and return the number of bytes written.  The count is short only after an error.

        A write-back raises its error even after partial success, because the kernel ignores the count.
        """
        request = self._request
        order = self._runner.write_order
        if request.pages:
            return self._write_back()
        if request.is_queued or request.flags & O_DSYNC or (self._appends and order.has_writes(self._ino)):
            rest: Awaitable[None] | None = self._in_turn()
        else:
            try:
                rest = self._write()
            except BaseException:
                self._kernel.answered(False)
                raise
        if rest is None:
            self._kernel.answered(True)
            return self._length
        if self._kernel.is_direct and not self._done:
            order.add(self._ino, self)  # now, because `_finish` may start after later requests
        return self._finish(rest)

    def _write(self) -> Awaitable[None] | None:
        """Write the data if that needs no wait; return what is left to do before the reply, or None."""
        return self._kernel.before_reply(self._done) if self._at_once() else self._write_slowly()

    async def _in_turn(self) -> None:
        if self._kernel.is_direct and self._request.flags & O_DSYNC:
            # A synchronous cached write is followed by an FSYNC, which reports lost changes.  A direct one is not,
            # so it reports them itself, before it changes the size of the file.
            await self._runner.report_loss(self._ino, self._request.pid)
        if self._kernel.is_direct and self._appends:
            await self._runner.write_order.wait_for_earlier(self._ino, self)
        await settled(self._write())

    async def _write_slowly(self) -> None:
        has_failed = True
        try:
            await self._with_waits()
            has_failed = False
        finally:
            await self._kernel.attempts_ended(self._done, has_failed)
        await settled(self._kernel.before_reply(self._done))

    async def _finish(self, rest: Awaitable[None]) -> int:
        is_complete = False
        try:
            await rest
            if self._request.flags & O_SYNC == O_SYNC:
                await self._runner.client.fsync(self._ino)
            elif self._request.flags & O_DSYNC:
                await self._runner.client.sync_data(self._ino)
            is_complete = self._done == self._length
            return self._done
        finally:
            self._kernel.answered(is_complete)
            self._runner.write_order.remove(self._ino, self)

    async def _write_back(self) -> int:
        await self._kernel.write_back(lambda: self._at_once(), self._write_pages)
        return self._done

    async def _write_pages(self) -> None:
        try:
            await self._with_waits()
        except (NoSpace, QuotaExceeded):
            # Pages that already have blocks must not be lost along with those that cannot get any.
            self._skips_holes = True
            await self._with_waits()
            raise

    def _at_once(self) -> bool:
        """Try to write all data without blocking; return False, with nothing changed, if that is impossible."""
        client = self._runner.client
        if not client.has_room() or not self._kernel.allows_at_once():
            return False
        try:
            old_size, actual_offset, _ = client.try_run(self._write_all)
        except (trio.WouldBlock, _NoRoom, ScoutfsError, OSError):
            return False  # even after an error, because the kernel may have the data in its pages
        if self._has_overwritten:
            allow_repeats(client, self._runner.tables, self._ino, self._offset, self._length)
        self._written(old_size, 0, actual_offset, self._length)
        self._done = self._length
        return True

    async def _with_waits(self) -> None:
        """Write the data, waiting for locks, space and offline data as needed.

        The write resumes after a wait or a revocation, because programs take a short write for a full volume.  Only an
        append ends early, if other data has landed behind its first part.
        """
        pages = None if self._kernel.is_direct else whole_blocks(self._offset, self._length)
        locks = KernelLocks(self._request.pid, pages, not self._request.pages)
        attempt = partial(self._kernel.attempt, self._in_steps, self._runner.client)
        try:
            while self._done < self._length:
                if self._done:
                    await trio.lowlevel.checkpoint_if_cancelled()
                self._done = await self._runner.staging.once_staged(
                    Waits.WRITE, locks, attempt, self._ino, must_wait=self._must_wait
                )
        except (ScoutfsError, OSError, trio.Cancelled):
            if not self._done:
                raise

    def _written(self, old_size: int, done: int, actual_offset: int, length: int) -> None:
        self._kernel.written(old_size, done, actual_offset, length)
        if self._appends:
            self._end = actual_offset + length
        if self._may_be_first_part:
            self._runner.write_order.add_first_part(
                self._ino, self._request.pid, self._offset + self._length, self._end
            )
        if done + length == self._length:
            # Not at the reply, which may need the inode lock that a waiting append holds.
            self._runner.write_order.remove(self._ino, self)

    async def _in_steps(self, through: Executor) -> int:
        """Write the remaining data in as many operations as it takes; return the total number of bytes done."""
        client = self._runner.client
        if self._request.pages or not self._appends or through is not client:
            return await self._run_steps(through, True)
        with suppress(_SplitAppend):
            return await self._run_steps(client, False)
        # Each operation appends at the current end.  If the lock moved between two of them, another node's record would
        # land in the middle of this one.  Most appends do without this, so that their waits hold up no other node.
        holding = client.locked(inode_request(self._ino // LOCK_GROUP))
        async with holding:
            return await self._run_steps(holding, True)

    async def _run_steps(self, through: Executor, may_split: bool) -> int:
        """Do the work of `_in_steps`.  Unless `may_split`, raise _SplitAppend if one operation is not enough."""
        done = self._done
        while done < self._length:
            try:
                await self._runner.client.wait_for_room()
                old_size, actual_offset, length = await self._runner.run_through(
                    through, self._write_next, done, may_split
                )
            except _NoRoom:
                continue
            except (ScoutfsError, OSError, trio.Cancelled):
                if done > self._done and not self._request.pages:
                    break
                raise
            self._written(old_size, done, actual_offset, length)
            done += length
        return done

    # -- operations ----------------------------------------------------------------------------------------------------

    def _write_all(self, batch: WriteBatch) -> tuple[int, int, int]:
        """Write all data as `_write_some` does, or raise WouldBlock if that needs another transaction or more space."""
        return self._write_some(batch, self._offset, self._loaded(batch), trio.WouldBlock)

    def _write_next(self, batch: WriteBatch, done: int, may_split: bool) -> tuple[int, int, int]:
        """Write the bytes from `done` on, as `_write_some` does."""
        rest = memoryview(self._loaded(batch))[done:]
        return self._write_some(batch, self._offset + done, rest, None if may_split else _SplitAppend)

    def _loaded(self, batch: WriteBatch) -> Buffer:
        """Return the data.  Spooled data is read for one attempt only, so it takes no memory during a wait."""
        if not isinstance(self._data, Spooled):
            return self._data
        batch.open(self._ino)  # ends the attempt if the lock is missing
        if self._runner.client.is_full():
            raise _NoRoom
        return bytes(self._data)

    def _write_some(
        self, batch: WriteBatch, offset: int, data: Buffer, if_short: type[Exception] | None
    ) -> tuple[int, int, int]:
        """Write as much as fits into the transaction; return the old file size, the offset, and the bytes done.

        if_short: exception to raise, so that nothing is written, if that is not all
        """
        inode = batch.open(self._ino)
        size = inode.size
        at = size if self._appends else offset
        if self._end >= 0 and size != self._end:
            raise OSError(ENOSPC, "another node has changed the size while the rest of an append waited for space")
        space = self._runner.client.space
        if self._request.pages:
            length = self._store_pages(batch, offset, data, size)
        elif self._may_repeat and repeat(batch, self._runner.tables, inode, offset, data):
            length = len(data)
        elif offset == self._offset and size != self._earlier_end and space.is_rationed:
            # Only the start of a write waits for a grant, so that no other node's append lands in the middle of it.
            with space.limiting(batch.space, self._ino):
                length = self._store(batch, at, data)
        else:
            length = self._store(batch, at, data)
        if if_short is not None and length < len(data):
            if self._appends and length < BLOCK_SIZE:
                # Filling the last block is not worth a split.  This raises the shortage, so the whole record waits.
                self._store(batch, at + length, data[length:])
            raise if_short
        if not self._request.pages:
            self._kernel.storing(at, at + length)
        return size, at, length

    def _store(self, batch: WriteBatch, offset: int, data: Buffer) -> int:
        inode = batch.open(self._ino)
        before = inode.size, inode.online_blocks
        try:
            length = write(batch, self._ino, offset, data, writer(self._request), self._runner.preallocation()).length
        except NoDataSpace:
            if offset == self._earlier_end:
                self._end = offset
            raise
        if self._may_be_first_part:
            # If the rest of the call will find no block, wait for one now.
            batch.when_applied(partial(batch.space.give_back, *batch.allocate(1)))
        self._has_overwritten = self._may_repeat and before == (inode.size, inode.online_blocks)
        return length

    def _store_pages(self, batch: WriteBatch, offset: int, data: Buffer, size: int) -> int:
        """Write back dirty pages of a file of `size` bytes, and return the number of bytes done.

        Byte ranges that are newer on the volume are skipped.  The operation stops at the first such range, because it
        cannot write a block twice: the second write would read the old contents again.
        """
        # A mapping cannot extend a file, even if the kernel's size is too large.
        pieces = self._kernel.to_store(offset, min(offset + len(data), size))
        if not pieces or offset >= size:
            return len(data)
        start, end = pieces[0]
        stop, is_hole = _run_at(batch, self._ino, start, end) if self._skips_holes else (end, False)
        if not is_hole:
            part = data[start - offset : stop - offset]
            stop = start + write(batch, self._ino, start, part, None, self._runner.preallocation(), pages=True).length
        if stop == end:
            stop = pieces[1][0] if len(pieces) > 1 else offset + len(data)
        return stop - offset


def _run_at(batch: WriteBatch, ino: int, start: int, end: int) -> tuple[int, bool]:
    """Return (end offset, is_hole) for the extent or hole that contains byte `start`.  The offset is at most `end`."""
    found = extent_at(batch, ino, start // BLOCK_SIZE)
    if found is None:
        return end, True
    is_hole = found.start * BLOCK_SIZE > start
    return min((found.start if is_hole else found.end) * BLOCK_SIZE, end), is_hole
