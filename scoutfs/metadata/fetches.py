"""Concurrent reads of the metadata blocks that queries have missed (docs/internals/design.md#speed).

A query runs in the event loop, with exclusive use of its `BlockReader`, until it misses a block.  Its task then
releases the reader, waits for the block here, and runs the query again.  Other queries run in the meantime.

A fetch only puts raw bytes into `BlockReader.fetched`.  They are verified, and enter the cache, if a query follows a
reference to that version of the block, exactly as if the query had read them itself.  So it does not matter what has
happened to the roots, the locks or the block since the miss.

Fetches are only an optimization.  If one fails, or if a query keeps missing blocks, the query runs in a thread and
reads by itself.  That always makes progress, and it is the only place that reports errors and stale blocks.
"""

from collections import deque

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, Ref
from scoutfs.metadata.blocks import BlockReader
from scoutfs.storage.device import AlignedBuffers
from scoutfs.storage.transfers import Transfers

FETCHES_MAX = 16
"""Maximum number of fetches for one query.  Each of them costs another run of the query."""
IN_FLIGHT_MAX = 32
"""Maximum number of reads in flight.  Reads whose callers were cancelled count too, because the device may be hung."""
UNUSED_MAX = 2 * IN_FLIGHT_MAX
"""Number of later fetches after which a block is discarded if no query has used it."""


class _Read:
    """Read of one block, shared by all tasks that need it.  `has_succeeded` is valid once `ended` is set."""

    def __init__(self) -> None:
        self.ended = trio.Event()
        self.has_succeeded = False


class BlockFetcher:
    """Source of the blocks in `reader.fetched`.  Use it from a single event loop; a thread may be using the reader."""

    def __init__(self, reader: BlockReader) -> None:
        self._reader = reader
        self._transfers = Transfers(reader.device)
        self._buffers = AlignedBuffers(kept_per_size=IN_FLIGHT_MAX)
        self._slots = trio.Semaphore(IN_FLIGHT_MAX)
        self._reads: dict[Ref, _Read] = {}
        """Reads in flight.  Each of them holds one of the `_slots`."""
        self._recent: deque[Ref] = deque()
        """The most recently fetched blocks, oldest first.  All the keys of `reader.fetched` are among them."""

    async def fetch(self, ref: Ref, fetches_left: int) -> int:
        """Wait for a block that a query has missed, and return the number of fetches that the query has left.

        The result is 0 if the read has failed.  Cancelling the caller does not cancel a read that has started.

        fetches_left: `FETCHES_MAX` for a query's first miss, and the previous result for each further one
        """
        if ref not in self._reads:
            await self._start(ref)
        read = self._reads.get(ref)
        if read is not None:
            await read.ended.wait()
            if not read.has_succeeded:
                return 0
        return fetches_left - 1

    async def _start(self, ref: Ref) -> None:
        """Wait for a free slot and start a read, unless another task has started or finished one in the meantime."""
        try:
            self._slots.acquire_nowait()
        except trio.WouldBlock:
            await self._slots.acquire()
        if ref in self._reads or ref in self._reader.fetched or self._reader.cache.peek(ref) is not None:
            self._slots.release()
            return
        self._reads[ref] = _Read()
        # The read gets a task of its own, because it must outlast any single caller.
        trio.lowlevel.spawn_system_task(self._read, ref)

    async def _read(self, ref: Ref) -> None:
        read = self._reads[ref]
        try:
            buffer = self._buffers.take(LARGE_BLOCK_SIZE)
            await self._transfers.read([(ref.blkno * LARGE_BLOCK_SIZE, buffer)]).wait()
            self._keep(ref, bytes(buffer))
            self._buffers.give(buffer)
            read.has_succeeded = True
        except ScoutfsError, OSError, MemoryError:
            pass  # the queries repeat the read in a thread, which reports the error
        finally:
            del self._reads[ref]
            self._slots.release()
            read.ended.set()

    def _keep(self, ref: Ref, data: bytes) -> None:
        if len(self._recent) == UNUSED_MAX:
            self._reader.fetched.pop(self._recent.popleft(), None)
        self._recent.append(ref)
        self._reader.fetched[ref] = data
