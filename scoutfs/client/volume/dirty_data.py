"""Dirty data blocks: written by files, written back before the transaction that refers to them is committed."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice

import trio

from scoutfs.client.volume.block_runs import BlockRuns, Contents, Run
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
"""Maximum number of ranges of consecutive blocks in one transfer."""

WRITERS = 2
"""Number of concurrent transfers to the device while there is more than one to do."""

FREED_MAX = 4096
"""Number of freed block ranges that are remembered, the latest ones."""

_Extents = list[list[Run]]
"""Blocks of one transfer, as ranges of consecutive ones."""


class DirtyData:
    """Blocks of 4 KiB that are newer in memory than on `device`; all reads of file data pass through this class.

    Thread-safe, except for `read` and the coroutines.  Blocks stay in memory until the device is flushed, not only
    written: after a failed flush, Linux reports no error again, though some of them may never have reached the device.

    A commit calls `write_dirty` and `write_rest`, and then either `flush_device`, or `mark_durable` or `redirty` if the server has
    flushed the device.

    Between commits, `write_back` and `flush_early` do the same work in advance, and may run concurrently.
    `make_stable` does both for fdatasync(2).
    """

    def __init__(self, device: Device) -> None:
        self._device, self._transfers = device, Transfers(device)
        self._dirty = BlockRuns()
        self._taken = BlockRuns()
        """Blocks that the device has received since its last flush began."""
        self._settling = BlockRuns()
        """Blocks that the device has received before the flush that is in progress."""
        self._failures: int | None = None
        """`Health.failed_flushes` before the device has received the first block of `_taken`."""
        self._freed = deque[Piece](maxlen=FREED_MAX)
        self.times_freed = 0
        """Number of calls of `forget` and `moved`."""
        self._is_committing = self._has_rest = False
        self._changing = threading.Lock()
        self._writing, self._flushing = Promptly(trio.Lock()), Promptly(trio.Lock())

    @property
    def count(self) -> int:
        """Blocks that are not on the device yet."""
        return self._dirty.count

    @property
    def unflushed_count(self) -> int:
        """Blocks that the device has received, and that may not be on stable storage yet."""
        return self._taken.count + self._settling.count

    @property
    def is_stable(self) -> bool:
        """True if all written blocks are on stable storage."""
        with self._changing:
            return not (self.count or self.unflushed_count)

    def write(self, blkno: int, data: Buffer) -> None:
        """Keep whole blocks; `data` must not change any more."""
        run = Run(blkno, blkno + len(data) // BLOCK_SIZE, Contents(blkno, memoryview(data)))
        with self._changing:
            self._dirty.put(run)

    def forget(self, blkno: int, count: int) -> None:
        """Drop the contents of freed blocks."""
        with self._changing:
            self._freed.append(Piece(blkno, count))
            self.times_freed += 1
            for runs in (self._dirty, self._taken, self._settling):
                runs.cut(blkno, blkno + count)

    def moved(self, blkno: int, count: int) -> None:
        """Record that blocks belong to another file now.  For pending reads of the old file, they count as freed."""
        with self._changing:
            self._freed.append(Piece(blkno, count))
            self.times_freed += 1

    def may_be_freed(self, pieces: Sequence[Piece], since: int) -> bool:
        """Return True if some of these blocks may have been freed or moved since `times_freed` was `since`."""
        if self.times_freed == since:
            return False
        with self._changing:
            times = self.times_freed - since
            return times > len(self._freed) or any(
                blkno and blkno < gone.blkno + gone.length and gone.blkno < blkno + length
                for gone in islice(reversed(self._freed), times)
                for blkno, length in pieces
            )

    def read(self, pieces: Sequence[Piece], buffer: memoryview) -> Transfer:
        """Start to fill `buffer` with consecutive pieces of a file, which must have the same total size."""
        newer, size = self._newer(pieces)
        spans = spans_of(pieces, buffer) if size < len(buffer) else []
        return self._transfers.read(spans, partial(_copy, newer, buffer) if newer else None)

    def read_into(self, pieces: Sequence[Piece], buffer: memoryview) -> None:
        """Read as `read` does, for an operation that runs in a thread.  Raises DeviceError."""
        newer, _ = self._newer(pieces)
        for offset, part in spans_of(pieces, buffer):
            self._device.read_into(offset, part)
        _copy(newer, buffer)

    def read_from_memory(self, pieces: Sequence[Piece], buffer: memoryview) -> bool:
        """Read as `read_into` does if all blocks are in memory; return False, with `buffer` unchanged, if not."""
        newer, size = self._newer(pieces)
        if size < len(buffer):
            return False
        _copy(newer, buffer)
        return True

    async def write_dirty(self) -> None:
        """Begin a commit: write all dirty blocks, or leave one range of them to `write_rest`.

        Raises DeviceError; the next call writes the remaining blocks.
        """
        async with self._flushing:
            self._is_committing = True
        async with self._writing:
            transfers = self._dirty_transfers()
            self._has_rest = sum(map(len, transfers)) == 1
            if not self._has_rest:
                await self._write_all(transfers)

    def write_rest(self) -> None:
        """Write what `write_dirty` has left, in the thread of the commit: another wake-up would slow fsync by a tenth.

        Raises DeviceError.
        """
        try:
            for extents in self._dirty_transfers():
                self._write_blocking(extents)
        finally:
            self._has_rest = False

    def flush_device(self) -> None:
        """Flush the device after `write_dirty`, so that all blocks that it has received are on stable storage.

        Blocks.  Raises DeviceError; these blocks are dirty again then.
        """
        self._settle()
        self._is_committing = False

    def mark_durable(self) -> None:
        """Record that the device was flushed after the last `write_dirty`.  No block may have been written since."""
        with self._changing:
            self._taken, self._settling, self._failures = BlockRuns(), BlockRuns(), None
        self._is_committing = False

    def redirty(self) -> None:
        """Make all blocks dirty again that the device has received since its last flush: they may be lost."""
        with self._changing:
            for received in (self._taken, self._settling):
                for run in received:
                    self._dirty.put_missing(run)
            self._taken, self._settling, self._failures = BlockRuns(), BlockRuns(), None

    async def write_back(self) -> None:
        """Write all blocks that are dirty now, unless `write_rest` does that.  Raises DeviceError as `write_dirty` does."""
        async with self._writing:
            # a second write of these blocks could land after the commit, when another mount has overwritten them
            if not self._has_rest:
                await self._write_all(self._dirty_transfers())

    async def flush_early(self) -> None:
        """Do as `flush_device` to free memory.  Does nothing during a commit, which has to get the errors of the device."""
        async with self._flushing:
            if not self._is_committing:
                await run_in_thread(self._settle)

    async def make_stable(self) -> bool:
        """Put all blocks that are dirty now on stable storage; return False, with nothing done, during a commit.

        Raises DeviceError.
        """
        # no other flush may fail between the write and this one, which would then succeed without the blocks
        async with self._flushing:
            if self._is_committing:
                return False
            async with self._writing:
                transfers = self._dirty_transfers()
                if sum(map(len, transfers)) == 1:  # one wake-up instead of two
                    await run_in_thread(self._write_and_settle, transfers[0])
                    return True
                await self._write_all(transfers)
            await run_in_thread(self._settle)
        return True

    def _write_and_settle(self, extents: _Extents) -> None:
        self._write_blocking(extents)
        self._settle()

    def _write_blocking(self, extents: _Extents) -> None:
        failures = self._device.health.failed_flushes
        self._transfers.write_blocking(_parts(extents))
        self._written(extents, failures)

    def _dirty_transfers(self) -> deque[_Extents]:
        with self._changing:
            runs = list(self._dirty)
        return deque(_transfers(runs))

    async def _write_all(self, transfers: deque[_Extents]) -> None:
        errors: list[DeviceError] = []

        async def write() -> None:
            try:
                while transfers and not errors:
                    extents, failures = transfers.popleft(), self._device.health.failed_flushes
                    await self._transfers.write(_parts(extents))
                    self._written(extents, failures)
            except DeviceError as error:
                errors.append(error)

        async with trio.open_nursery() as nursery:
            for _ in range(min(len(transfers), WRITERS)):
                nursery.start_soon(write)
        if errors:
            raise errors[0]

    def _written(self, extents: _Extents, failures: int) -> None:
        """Record that the device has received blocks; `failures` is `Health.failed_flushes` before that."""
        with self._changing:
            self._failures = failures if self._failures is None else min(failures, self._failures)
            for run in chain.from_iterable(extents):
                # blocks may have been written again or freed meanwhile
                for now in self._dirty.find(run.start, run.end):
                    if now.contents is run.contents:
                        self._dirty.cut(now.start, now.end)
                        self._taken.put(now)

    def _settle(self) -> None:
        with self._changing:
            self._taken, self._settling = BlockRuns(), self._taken
            failures, self._failures = self._failures, None
        try:
            self._device.flush(since=failures)
        except DeviceError:
            self.redirty()
            raise
        with self._changing:
            self._settling = BlockRuns()

    def _newer(self, pieces: Sequence[Piece]) -> tuple[list[tuple[int, memoryview]], int]:
        """Return offset and contents of those blocks of the pieces that are in memory, and their size in bytes.

        Call this before the device is read: afterwards a block may have left the memory for the device.
        """
        found: list[tuple[int, memoryview]] = []
        if not self.count:
            return found, 0
        at = size = 0
        with self._changing:
            for blkno, length in pieces:
                for run in self._dirty.find(blkno, blkno + length) if blkno else ():
                    found.append(((at + run.start - blkno) * BLOCK_SIZE, run.data))
                    size += (run.end - run.start) * BLOCK_SIZE
                at += length
        return found, size


def _transfers(runs: Sequence[Run]) -> Iterator[_Extents]:
    """Yield the blocks of each transfer."""
    extents: _Extents = []
    room = WRITE_MAX
    for run in runs:
        start = run.start
        while start < run.end:
            continues = bool(extents) and extents[-1][-1].end == start
            if not room or (len(extents) == EXTENTS_MAX and not continues):
                yield extents
                extents, room, continues = [], WRITE_MAX, False
            if not continues:
                extents.append([])
            end = min(run.end, start + room)
            extents[-1].append(run.part(start, end))
            start, room = end, room - (end - start)
    if extents:
        yield extents


def _parts(extents: _Extents) -> list[tuple[int, Sequence[Buffer]]]:
    return [(runs[0].start * BLOCK_SIZE, [run.data for run in runs]) for runs in extents]


def _copy(newer: Sequence[tuple[int, memoryview]], buffer: memoryview) -> None:
    for at, data in newer:
        buffer[at : at + len(data)] = data


class InflightReads:
    """Pending reads of the data device."""

    def __init__(self) -> None:
        self._ends: set[trio.Event] = set()

    async def wait(self, read: Transfer) -> None:
        """Wait for a read, which counts as pending meanwhile.  Raises DeviceError."""
        end = trio.Event()
        self._ends.add(end)
        try:
            await read.wait()
        finally:
            self._ends.discard(end)
            end.set()

    async def ended(self) -> None:
        """Wait until all reads that are pending now have ended."""
        for end in list(self._ends):
            await end.wait()
