"""Cache of decoded metadata blocks, and the rule for its size.  Pure.

Copy-on-write leaves a dead version behind for each block that any node changes, and a reader cannot distinguish it
from a live block.  A plain LRU cache would fill up with such blocks, and with those that a scan reads only once.  A new
block is therefore *on probation*, in a small part of the cache.  If it is evicted and then needed again, it is *proven*
and may use the whole cache (the 2Q algorithm).  So the cache grows only as far as that saves reads, at the price of a
second read of each block that outlasts its probation.
"""

from collections import OrderedDict
from typing import Any

from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic, Ref
from scoutfs.format.btree_columns import Parent
from scoutfs.host.memory import scaled

MEMORY_DIVISOR = 32
"""Ratio of the usable memory to the default size of a node's cache.  Eight nodes on a host use at most a quarter."""
DEFAULT_MIN, DEFAULT_MAX = scaled(32 << 20), 1 << 30
"""Bounds of the default size, in bytes.  The parent blocks for 10^8 files need about a quarter of the upper one."""

PROBATION_BYTES = 24 << 20
"""Maximum bytes of memory for the blocks on probation."""

PARENT_WEIGHT = 16
"""Factor by which a proven B-tree parent may stay unused longer than other blocks.

A parent serves hundreds of leaves.  The factor is finite so that the dead parents of old roots are evicted too.
"""

ENTRY_COST = 768
"""Bytes of memory that a cached block needs in addition to its items: its own objects, and its entries in the cache."""

_PROBATION, _PROVEN_OTHERS, _PROVEN_PARENTS = range(3)
"""Indexes of a cache's queues."""


def cache_limit(megabytes: int, memory: int | None) -> int:
    """Return the size of a node's cache in bytes.

    megabytes: value of the mount option `metadata_cache_mb`; 0 selects the default
    memory: bytes of memory that the process may use, or None if that is unknown
    """
    if megabytes:
        return megabytes << 20
    if memory is None:
        return DEFAULT_MIN
    return min(max(memory // MEMORY_DIVISOR, DEFAULT_MIN), DEFAULT_MAX)


class _Entry:
    """Cached block.

    cost: bytes of memory, including `ENTRY_COST`
    queue: index of the queue that contains the entry.  A reference would form a cycle, and so keep a discarded cache
        in memory until the garbage collector runs.
    used_at: value of `BlockCache._clock` at the last use
    """

    __slots__ = ("content", "cost", "magic", "queue", "seq", "used_at")

    def __init__(self, seq: int, magic: Magic, content: Any, cost: int) -> None:
        self.seq = seq
        self.magic = magic
        self.content = content
        self.cost = cost
        self.queue = _PROBATION
        self.used_at = 0


class _Queue(OrderedDict[int, _Entry]):
    """Entries by block number, least recently used first.

    weight: divisor for the age of these entries when a block is chosen for eviction
    cost: bytes of memory that the entries use
    """

    def __init__(self, weight: int) -> None:
        super().__init__()
        self.weight = weight
        self.cost = 0


class BlockCache:
    """Cache that holds one version of each block.  Not thread-safe, except for `peek` and `metrics`.

    limit: bytes of memory that the blocks may use; the most recent block is kept even if it exceeds that by itself.
        A lower limit takes effect with the next `keep` or `trim`.
    """

    def __init__(self, limit: int) -> None:
        self.limit = limit
        self._entries: dict[int, _Entry] = {}
        """All cached blocks by block number.  Each of them is also in exactly one of the three queues."""
        self._queues = (_Queue(1), _Queue(1), _Queue(PARENT_WEIGHT))
        self._evicted: OrderedDict[int, int] = OrderedDict()
        """{Block number: seq} of the most recently evicted blocks, oldest first; at most as many as fit the limit."""
        self._clock = 0
        """Number of blocks that have been added, which is the unit of their age."""

    @property
    def used_bytes(self) -> int:
        """Bytes of memory that the cached blocks use."""
        return sum(queue.cost for queue in self._queues)

    def metrics(self) -> dict[str, int]:
        """Return the size and the limit of the cache, for the group `caches` of `.scoutfs/metrics`."""
        return {"metadata_blocks_bytes": self.used_bytes, "metadata_blocks_limit_bytes": self.limit}

    def get(self, ref: Ref, magic: Magic) -> Any:
        """Return the decoded block and mark it as recently used, or return None if this version is not cached."""
        entry = self._entries.get(ref.blkno)
        if entry is None or entry.seq != ref.seq or entry.magic != magic:
            return None
        entry.used_at = self._clock
        self._queues[entry.queue].move_to_end(ref.blkno)
        return entry.content

    def peek(self, ref: Ref) -> object:
        """Return the decoded block if it is cached, otherwise None.  Safe while another thread uses the cache."""
        entry = self._entries.get(ref.blkno)
        return entry.content if entry is not None and entry.seq == ref.seq else None

    def keep(self, ref: Ref, magic: Magic, content: Any, cost: int) -> None:
        """Add a block that was just read or written, in place of any other version, and evict blocks as needed.

        content: the decoded block, in the form that `BlockReader` returns
        cost: bytes of memory that the items of `content` use
        """
        self.drop(ref.blkno)
        if self._evicted.pop(ref.blkno, None) != ref.seq:
            queue = _PROBATION
        elif isinstance(content, Parent):
            queue = _PROVEN_PARENTS
        else:
            queue = _PROVEN_OTHERS
        self._clock += 1
        self._add(ref.blkno, _Entry(ref.seq, magic, content, cost + ENTRY_COST), queue)
        self.trim()

    def superseded(self, blkno: int) -> None:
        """Put a block that a writer has copied back on probation.  Only readers of older roots can still need it."""
        entry = self._entries.get(blkno)
        if entry is not None and entry.queue != _PROBATION:
            self.drop(blkno)
            self._add(blkno, entry, _PROBATION)

    def trim(self) -> None:
        """Evict blocks until the cache is within its limits."""
        probation = self._queues[_PROBATION]
        while probation.cost > PROBATION_BYTES:
            self._evict_from(probation)
        while self.used_bytes > self.limit and len(self._entries) > 1:
            self._evict_from(max(filter(None, self._queues), key=self._weighted_age))
        while len(self._evicted) > self.limit // LARGE_BLOCK_SIZE:
            self._evicted.popitem(last=False)

    def drop(self, blkno: int) -> None:
        """Remove a block from the cache, for example because its contents are about to change."""
        entry = self._entries.pop(blkno, None)
        if entry is not None:
            queue = self._queues[entry.queue]
            del queue[blkno]
            queue.cost -= entry.cost

    def forget(self) -> None:
        """Empty the cache."""
        for blkno in list(self._entries):
            self.drop(blkno)
        self._evicted.clear()

    def _add(self, blkno: int, entry: _Entry, queue: int) -> None:
        entry.queue = queue
        entry.used_at = self._clock
        self._entries[blkno] = entry
        self._queues[queue][blkno] = entry
        self._queues[queue].cost += entry.cost

    def _weighted_age(self, queue: _Queue) -> float:
        """Return the age of the least recently used entry of a non-empty queue, divided by the queue's weight."""
        oldest = next(iter(queue.values()))
        return (self._clock - oldest.used_at) / queue.weight

    def _evict_from(self, queue: _Queue) -> None:
        blkno = next(iter(queue))
        self._evicted[blkno] = queue[blkno].seq
        self.drop(blkno)
