"""Buffer for dirty file data, which must reach the device before the transaction that refers to it is committed."""

import threading
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice

import trio

from scoutfs.client.volume.block_runs import BlockRuns, Extents, Run, in_transfers, parts_of
from scoutfs.client.volume.recent_blocks import RecentBlocks
from scoutfs.files.data.extent_map import Piece, spans_of
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.checksum import Buffer
from scoutfs.host.waiting import Promptly
from scoutfs.host.workers import run_in_thread
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.transfers import Transfer, Transfers

WRITE_MAX = 1024
"""Maximum number of blocks in one transfer to the device: 4 MiB."""

EXTENTS_MAX = 32
"""Maximum number of extents (ranges of consecutive blocks) in one transfer."""

WRITERS = 2
"""Maximum number of transfers to the device that are in flight at the same time."""

DURABLE_MAX = 64
"""Maximum number of blocks in a durable write.  More blocks get ordinary writes and one flush."""

FREED_MAX = 4096
"""Number of recently freed block ranges that are remembered in order to validate concurrent reads."""


class DirtyData:
    """Write-back buffer for the 4 KiB blocks of the data device.  All reads of file data go through this class.

    A block is first *dirty*, then *written* but still in the device's cache, and finally *durable* after a flush.
    Blocks stay in memory until they are durable.  A failed flush may lose written blocks, and Linux reports the error
    only once, so the only safe response is to write them all again.

    A commit calls `write_dirty`, `write_rest` and `flush_device`.  If the server flushes the device on the node's
    behalf, the last call is replaced by `mark_durable` on success, or by `redirty` on failure.

    Between commits, `write_back` and `flush_early` do the same work ahead of time, and may run concurrently.

    For fdatasync(2), `make_stable` both writes and flushes.  If only a few blocks are dirty and none is unflushed, one
    *durable write* takes them straight to stable storage, without a thread or a flush; see `start_durable_write`.

    Thread-safe, except for `read`, `start_durable_write` and the coroutines.
    """

    def __init__(self, device: Device) -> None:
        self._device = device
        self._transfers = Transfers(device)
        self._dirty = BlockRuns()
        """Blocks that have not been written to the device yet."""
        self._unflushed = BlockRuns()
        """Blocks that were written to the device since the last flush began."""
        self._in_flush = BlockRuns()
        """Written blocks that are covered by the flush in progress."""
        self._recent = RecentBlocks()
        self._failures: int | None = None
        """Value of `Health.failed_flushes` before the oldest unflushed write; None if there is no such write."""
        self._freed = deque[Piece](maxlen=FREED_MAX)
        """Block ranges that were most recently freed or moved."""
        self.times_freed = 0
        """Number of calls to `forget` and `moved` so far."""
        self.times_dropped = 0
        """Number of calls to `forget` that have dropped data which was not on stable storage."""
        self._is_committing = False
        """True from `write_dirty` until the commit has flushed the device."""
        self._has_rest = False
        """True if `write_dirty` has deferred an extent that `write_rest` has not written yet."""
        self._changing = threading.Lock()
        """Mutex for the sets of blocks and for `_freed`."""
        self._write_permit = trio.Semaphore(1, max_value=1)
        """Permission to write dirty blocks.  Two writes of one block in flight could land in either order.

        It is a semaphore because `_durable_write` holds it without a task."""
        self._writing = Promptly(self._write_permit)
        self._durable_write: Transfer | None = None
        """Result of `start_durable_write`, while it is in flight."""
        self._flushing = Promptly(trio.Lock())

    @property
    def count(self) -> int:
        """Number of blocks that have not been written to the device yet."""
        return self._dirty.count

    @property
    def unflushed_count(self) -> int:
        """Number of blocks that were written to the device but may not be on stable storage yet."""
        return self._unflushed.count + self._in_flush.count

    @property
    def dirty_memory(self) -> int:
        """Memory that the dirty blocks hold, in blocks.  It exceeds `count` if writes were partly overwritten."""
        return self._dirty.held

    @property
    def unflushed_memory(self) -> int:
        """Memory that the blocks of `unflushed_count` hold, in blocks."""
        return self._unflushed.held + self._in_flush.held

    @property
    def is_stable(self) -> bool:
        """True if all written blocks are on stable storage."""
        with self._changing:
            return not (self.count or self.unflushed_count)

    def write(self, blkno: int, data: Buffer) -> None:
        """Buffer whole blocks, starting at `blkno`.  `data` is not copied, so the caller must not modify it later."""
        run = Run(blkno, blkno + len(data) // BLOCK_SIZE, blkno, memoryview(data))
        with self._changing:
            self._dirty.put(run)
            self._recent.written(blkno, data)

    def forget(self, blkno: int, count: int) -> None:
        """Drop the contents of freed blocks."""
        with self._changing:
            self._freed.append(Piece(blkno, count))
            self.times_freed += 1
            unstable = self.count + self.unflushed_count
            for runs in (self._dirty, self._unflushed, self._in_flush):
                runs.cut(blkno, blkno + count)
            self.times_dropped += self.count + self.unflushed_count != unstable
            self._recent.drop(blkno, count)

    def forget_recent(self) -> None:
        """Drop the copies of recently written blocks.  Call this before another node may write to any of them."""
        with self._changing:
            self._recent.clear()

    def moved(self, blkno: int, count: int) -> None:
        """Record that blocks were moved to another file, so that in-flight reads of the old file are retried."""
        with self._changing:
            self._freed.append(Piece(blkno, count))
            self.times_freed += 1

    def may_be_freed(self, pieces: Sequence[Piece], since: int) -> bool:
        """Return True if any of these blocks may have been freed or moved.

        since: an earlier value of `times_freed`; only later changes count
        """
        if self.times_freed == since:
            return False
        with self._changing:
            times = self.times_freed - since
            if times > len(self._freed):
                return True  # the history does not reach back that far
            return any(
                blkno and blkno < freed.blkno + freed.length and freed.blkno < blkno + length
                for freed in islice(reversed(self._freed), times)
                for blkno, length in pieces
            )

    def read(self, pieces: Sequence[Piece], buffer: memoryview) -> Transfer:
        """Start an asynchronous read of consecutive pieces of a file into `buffer`, which must fit them exactly."""
        return self._transfers.read(*self.prepare_read(pieces, buffer))

    def prepare_read(
        self, pieces: Sequence[tuple[int, int]], buffer: memoryview
    ) -> tuple[list[tuple[int, memoryview]], Callable[[], None] | None]:
        """Return the (device offset, buffer) pairs of a `read`, and what to call once the device has filled them."""
        newer, size = self._newer(pieces)
        spans = spans_of(pieces, buffer) if size < len(buffer) else []
        return spans, partial(_copy, newer, buffer) if newer else None

    def read_into(self, pieces: Sequence[Piece], buffer: memoryview) -> None:
        """Read pieces of a file into `buffer`, blocking the calling thread.  Raises DeviceError."""
        newer, _ = self._newer(pieces)
        for offset, part in spans_of(pieces, buffer):
            self._device.read_into(offset, part)
        _copy(newer, buffer)

    def read_from_memory(self, pieces: Sequence[Piece], buffer: memoryview) -> bool:
        """Copy pieces of a file into `buffer` if that needs no I/O; otherwise do nothing and return False."""
        if len(buffer) == BLOCK_SIZE:
            with self._changing:
                recent = self._recent.get(pieces[0].blkno)
            if recent is not None:
                buffer[:] = recent
                return True
        newer, size = self._newer(pieces)
        if size < len(buffer):
            return False
        _copy(newer, buffer)
        return True

    async def write_dirty(self) -> None:
        """Start a commit by writing all dirty blocks.  A single extent is left for `write_rest` to write.

        Raises DeviceError; the next call then writes the remaining blocks.
        """
        async with self._flushing:
            self._is_committing = True
        async with self._writing:
            transfers = self._dirty_transfers()
            self._has_rest = sum(map(len, transfers)) == 1
            if not self._has_rest:
                await self._write_all(transfers)

    def write_rest(self) -> None:
        """Write the blocks that `write_dirty` left over.  Blocks the calling thread.  Raises DeviceError.

        This runs in the commit's own thread, because waking up another thread would slow fsync down by 10%.
        """
        try:
            for extents in self._dirty_transfers():
                self._write_blocking(extents)
        finally:
            self._has_rest = False

    def flush_device(self) -> None:
        """Flush the device at the end of a commit, so that all written blocks are on stable storage.

        Blocks the calling thread.  If the flush fails, marks the blocks dirty again and raises DeviceError.
        """
        self._flush()
        self._is_committing = False

    def mark_durable(self) -> None:
        """Record that the server flushed the device after `write_dirty`.  No block may have been written since."""
        with self._changing:
            self._forget_written()
        self._is_committing = False

    def redirty(self) -> None:
        """Mark all blocks written since the last successful flush as dirty again, because they may have been lost."""
        with self._changing:
            for written in (self._unflushed, self._in_flush):
                for run in written:
                    self._dirty.put_missing(run)
            self._forget_written()

    async def write_back(self) -> None:
        """Write all currently dirty blocks, unless a commit is about to write them.  Raises DeviceError."""
        async with self._writing:
            # If both this task and `write_rest` wrote the same blocks, our write could be delayed until after the
            # commit.  By then another node may have taken the lock and overwritten them, and we would undo that.
            if not self._has_rest:
                await self._write_all(self._dirty_transfers())

    async def flush_early(self) -> None:
        """Flush the device between commits, so that written blocks can be dropped from memory.

        Does nothing during a commit, because the commit itself must see any error from the device.
        """
        async with self._flushing:
            if not self._is_committing:
                await run_in_thread(self._flush)

    async def make_stable(self) -> bool:
        """Put all blocks that have been buffered so far on stable storage.  Raises DeviceError.

        Returns False, without doing anything, if a commit is in progress.
        """
        # Hold the flush lock during the write too.  Otherwise another flush could fail after our write and mark our
        # blocks dirty again, and our own flush would then report success without them.
        async with self._flushing:
            if self._is_committing:
                return False
            async with self._writing:
                extents = self._for_durable_write()
                if extents is not None:
                    await self._transfers.write(parts_of(extents), durable=True)
                    self._made_durable(extents)
                    return True
                await self._write_all(self._dirty_transfers())
            await run_in_thread(self._flush)
        return True

    def start_durable_write(self) -> Transfer | None:
        """Start the work of `make_stable` as one transfer; return None, with nothing done, if that is not possible now.

        The blocks stay dirty unless the transfer succeeds.  It continues if its waiter is cancelled, and all other
        writes wait for it, including those of a commit.  Call `end_durable_write` before the node ends.
        """
        if self._is_committing or not self._write_permit.value:
            return None
        extents = self._for_durable_write()
        if extents is None:
            return None
        report_end = partial(self._durable_write_ended, extents)
        self._durable_write = self._transfers.start_durable_write(parts_of(extents), report_end)
        self._write_permit.acquire_nowait()
        return self._durable_write

    async def end_durable_write(self) -> None:
        """Cancel the transfer of `start_durable_write`, and wait until it can no longer reach the device.

        The wait cannot be cancelled.  A node that has ended may be reclaimed without a fence, and a late write would
        then overwrite the data of another node.
        """
        if self._durable_write is not None:
            self._durable_write.cancel()
            with trio.CancelScope(shield=True):
                async with self._writing:
                    pass

    def _for_durable_write(self) -> Extents | None:
        """Return all dirty blocks if one durable write of them leaves nothing else to make stable, otherwise None."""
        with self._changing:
            if self.unflushed_count or self.count > DURABLE_MAX:
                return None
            runs = list(self._dirty)
        transfers = in_transfers(runs, WRITE_MAX, EXTENTS_MAX)
        return transfers[0] if len(transfers) == 1 else None

    def _durable_write_ended(self, extents: Extents, has_succeeded: bool) -> None:
        if has_succeeded:
            self._made_durable(extents)
        self._durable_write = None
        self._write_permit.release()

    def _made_durable(self, extents: Extents) -> None:
        with self._changing:
            self._dirty.take(extents)

    def _forget_written(self) -> None:
        """Drop all written blocks from memory.  The caller holds `_changing`."""
        self._unflushed = BlockRuns()
        self._in_flush = BlockRuns()
        self._failures = None

    def _write_blocking(self, extents: Extents) -> None:
        failures = self._device.health.failed_flushes
        self._transfers.write_blocking(parts_of(extents))
        self._written(extents, failures)

    def _dirty_transfers(self) -> deque[Extents]:
        with self._changing:
            runs = list(self._dirty)
        return deque(in_transfers(runs, WRITE_MAX, EXTENTS_MAX))

    async def _write_all(self, transfers: deque[Extents]) -> None:
        errors: list[DeviceError] = []

        async def write() -> None:
            try:
                while transfers and not errors:
                    extents = transfers.popleft()
                    failures = self._device.health.failed_flushes
                    await self._transfers.write(parts_of(extents))
                    self._written(extents, failures)
            except DeviceError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(min(len(transfers), WRITERS)):
                nursery.start_soon(write)
        try:
            if errors:
                raise errors[0]
        finally:
            errors.clear()  # their tracebacks lead back to this list, and such a cycle would keep the buffers in memory

    def _written(self, extents: Extents, failures: int) -> None:
        """Record that blocks were written to the device.  Those that were overwritten meanwhile stay dirty.

        failures: value of `Health.failed_flushes` before the write
        """
        with self._changing:
            self._failures = failures if self._failures is None else min(failures, self._failures)
            for run in self._dirty.take(extents):
                self._unflushed.put(run)

    def _flush(self) -> None:
        with self._changing:
            self._in_flush = self._unflushed
            self._unflushed = BlockRuns()
            failures = self._failures
            self._failures = None
        try:
            self._device.flush(since=failures)
        except DeviceError:
            self.redirty()
            raise
        with self._changing:
            self._in_flush = BlockRuns()

    def _newer(self, pieces: Sequence[tuple[int, int]]) -> tuple[list[tuple[int, memoryview]], int]:
        """Find the blocks among `pieces` that are not durable, and that a failed flush may thus have lost.

        Returns their (byte offset, contents) pairs, older contents first, and the size in bytes of the dirty ones.

        Call this before reading the device.  Otherwise a block could be written back between the read and this call,
        and the reader would be left with the old contents.
        """
        found: list[tuple[int, memoryview]] = []
        blocks_before = 0
        size = 0
        with self._changing:
            if not (self._dirty.count or self._unflushed.count or self._in_flush.count):
                return found, 0
            for blkno, length in pieces:
                if blkno:  # 0 stands for a hole
                    for runs in (self._in_flush, self._unflushed, self._dirty):
                        for run in runs.find(blkno, blkno + length):
                            found.append(((blocks_before + run.start - blkno) * BLOCK_SIZE, run.data))
                            if runs is self._dirty:
                                size += (run.end - run.start) * BLOCK_SIZE
                blocks_before += length
        return found, size


def _copy(newer: Sequence[tuple[int, memoryview]], buffer: memoryview) -> None:
    for at, data in newer:
        buffer[at : at + len(data)] = data


class InflightReads:
    """Reads from the data device that are currently in flight."""

    def __init__(self) -> None:
        self._ends: set[trio.Event] = set()

    async def wait(self, read: Transfer) -> None:
        """Wait for a read to complete, and track it as in flight until then.  Raises DeviceError."""
        end = trio.Event()
        self._ends.add(end)
        try:
            await read.wait()
        finally:
            self._ends.discard(end)
            end.set()

    async def ended(self) -> None:
        """Wait until all reads that are currently in flight have completed."""
        for end in list(self._ends):
            await end.wait()
