"""Reads of btree blocks for which the event loop waits, but only for a few milliseconds.

A request that misses a block takes 3 ms in the general code, which runs it several times, at last in a thread.  A fast
device reads the block in a tenth of that time.  The read itself is in a thread, so a device that hangs cannot stop the
event loop.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import trio

from scoutfs.format.block import Magic, Ref
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.metadata.blocks import BlockReader, NotCached

READ_TIMEOUT = 0.003
"""Seconds for which the event loop waits for a block.  A request that has waited this long begins no further read."""
BACKOFF = 0.1
"""Seconds without another attempt after a timeout: on a slow device, each attempt is wasted."""


class QuickReads:
    """Source of btree blocks that fills the cache of `reader`; no other thread may use that reader during a call.

    clock: returns the monotonic time in seconds
    """

    def __init__(self, reader: BlockReader, clock: Callable[[], float] = time.monotonic) -> None:
        self._reader, self._clock = reader, clock
        self.waited = 0.0
        """Seconds for which the current request has waited; the caller resets this."""
        self._in_flight = threading.Lock()
        """Held during a read, also after the wait for it has timed out."""
        self._outcome: Any = None
        self._resume_at = float("-inf")

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return a block as `BlockReader.btree_block` does, with its errors; raise NotCached if that takes too long."""
        try:
            with self._reader.only_cached():
                return self._reader.btree_block(ref, level)
        except NotCached:
            begun = self._clock()
            if begun < self._resume_at or self.waited >= READ_TIMEOUT or not self._in_flight.acquire(blocking=False):
                raise
        # the thread may outlive this call, so it must not use the shared cache
        own = BlockReader(self._reader.device, self._reader.fsid)
        trio.lowlevel.start_thread_soon(partial(own.btree_block, ref, level), self._deliver)
        if not self._in_flight.acquire(timeout=READ_TIMEOUT):
            self._resume_at = self._clock() + BACKOFF
            raise NotCached
        self._in_flight.release()
        self.waited += self._clock() - begun
        block = self._outcome.unwrap()
        self._reader.keep(ref, Magic.BTREE, block, own.used_bytes)
        return block

    def _deliver(self, outcome: Any) -> None:
        self._outcome = outcome
        self._in_flight.release()
