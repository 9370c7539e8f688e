"""Verified reads of 64 KiB blocks from the metadata device, with a cache of limited size (spec 04 §2.1).

Other mounts reuse blocks while a reader follows references to them.  So an unexpected block usually means that the
reference is stale, not that the volume is damaged.  The owner of the root then retries from a newer root.  If the root
is still the same, the block is damaged.
"""

from __future__ import annotations

import errno
from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple, TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, Magic, Ref, verify_block
from scoutfs.format.btree_columns import Leaf, Parent, decode_block
from scoutfs.storage.device import Device

DEFAULT_CACHE_BYTES = 32 << 20
"""Default size of the cache of a reader."""

_ITEM_COST = 160
"""Approximate memory of an item of a decoded block without its value, in bytes."""

_T = TypeVar("_T")


def btree_cost(items: int, value_bytes: int = 0) -> int:
    """Return the approximate memory of a decoded block in bytes."""
    return _ITEM_COST * (1 + items) + value_bytes


class StaleBlockError(ScoutfsError):
    """The block is not the expected version (ESTALE): the reference is stale, or the block is damaged."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ESTALE)


class DamagedBlock(ScoutfsError):
    """The contents of a block are damaged (EIO).  The text names device, block and field."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class NotCached(Exception):
    """The block is not in the cache, and the reader must not block now; see `BlockReader.only_cached`."""


def _not_cached(read: Callable[[], bytes]) -> bytes:
    raise NotCached


class _Cached(NamedTuple):
    seq: int
    magic: Magic
    content: Any
    cost: int


class BlockReader:
    """Reader of blocks by reference, with an LRU cache.

    Methods may block on the device.  Not thread-safe: give each thread a reader of its own.

    device: metadata device, which other mounts may write to
    fsid: volume that the blocks must belong to
    cache_bytes: limit for the memory of cached blocks; the last block is kept even if it alone exceeds the limit
    """

    def __init__(self, device: Device, fsid: int, *, cache_bytes: int = DEFAULT_CACHE_BYTES) -> None:
        self.device = device
        self.fsid = fsid
        self.cache_bytes = cache_bytes
        self.used_bytes = 0
        """Approximate memory of the cached blocks."""
        self.device_reads = 0
        """Number of blocks read from the device."""
        self._cache: OrderedDict[int, _Cached] = OrderedDict()
        self.before_read: Callable[[], None] = lambda: None
        """Callback before each read of the device."""
        self.may_read = True
        """Permission to read the device; without it, a block that is not in the cache raises NotCached."""
        self.read_soon: Callable[[Callable[[], bytes]], bytes] = _not_cached
        """Way to read without that permission: calls a function in another thread, or raises NotCached."""
        self.report_damage: Callable[[str], None] = lambda text: None
        """Callback for impossible numbers that a change leaves out; called again whenever the change is retried."""

    def name(self, ref: Ref, kind: str = "btree block") -> str:
        """Return the name of the block for messages: device, kind and number."""
        return f"{self.device.path}: {kind} {ref.blkno}"

    def is_metadata(self, blkno: int) -> bool:
        """Return False for a block beyond the end of both device and volume.  Raises as `VolumeSizes` does."""
        return self.device.reaches((blkno + 1) * LARGE_BLOCK_SIZE) or blkno < self.device.sizes.read_meta_blocks()

    def read_data_blocks(self) -> int:
        """Return the present number of data blocks of the volume.  Raises NotCached, and as `VolumeSizes` does."""
        if not self.may_read:
            raise NotCached
        return self.device.sizes.read_data_blocks()

    def read(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Return the 64 KiB that `ref` refers to, after checking crc, magic, fsid, blkno and seq.

        Raises StaleBlockError or DeviceError.

        kind: kind of the block for messages
        """
        return self.decoded(ref, magic, kind, lambda data: (data, LARGE_BLOCK_SIZE))

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return the decoded btree block that `ref` refers to, a `Leaf` at level 0.

        Raises StaleBlockError, DeviceError, and DamagedBlock if the contents are invalid or have another level.
        """

        def decode(data: bytes) -> tuple[Leaf | Parent, int]:
            try:
                block = decode_block(data, self.name(ref))
            except BlockError as error:
                raise DamagedBlock(str(error)) from error
            if not isinstance(block, Leaf):
                return block, btree_cost(len(block.keys))
            if block.is_encoded:
                return block, LARGE_BLOCK_SIZE
            return block, btree_cost(len(block.keys), sum(map(len, block.values)))

        block = self.decoded(ref, Magic.BTREE, "btree block", decode)
        found = block.level if isinstance(block, Parent) else 0
        if found != level:
            raise DamagedBlock(f"{self.name(ref)}: level is {found}, expected {level}")
        return block

    def decoded(self, ref: Ref, magic: Magic, kind: str, decode: Callable[[bytes], tuple[_T, int]]) -> _T:
        """Return the decoded block that `ref` refers to, see `read`, from the cache if possible.

        decode: returns the decoded block and its memory in bytes; always the same function for a type of block
        """
        cached = self._cache.get(ref.blkno)
        if cached is not None:
            if cached.seq == ref.seq and cached.magic == magic:
                self._cache.move_to_end(ref.blkno)
                return cached.content
            self.drop(ref.blkno)
        content, cost = decode(self._verified(ref, magic, kind))
        self.keep(ref, magic, content, cost)
        return content

    def peek(self, ref: Ref) -> object:
        """Return the decoded block if it is cached, else None.  Safe while another thread uses this reader."""
        cached = self._cache.get(ref.blkno)
        return cached.content if cached is not None and cached.seq == ref.seq else None

    @contextmanager
    def only_cached(self) -> Iterator[None]:
        """Return a context that never blocks: a block that is not in the cache raises NotCached."""
        self.may_read = False
        try:
            yield
        finally:
            self.may_read = True

    def keep(self, ref: Ref, magic: Magic, content: Any, cost: int) -> None:
        """Add a block to the cache that was just written.

        content: result of `read` or `btree_block` for this block
        cost: memory of `content` in bytes
        """
        self.drop(ref.blkno)
        self._cache[ref.blkno] = _Cached(ref.seq, magic, content, cost)
        self.used_bytes += cost
        while self.used_bytes > self.cache_bytes and len(self._cache) > 1:
            self.drop(next(iter(self._cache)))

    def forget(self) -> None:
        """Empty the cache."""
        self._cache.clear()
        self.used_bytes = 0

    def drop(self, blkno: int) -> None:
        """Remove a block from the cache, after another writer has changed it."""
        cached = self._cache.pop(blkno, None)
        if cached is not None:
            self.used_bytes -= cached.cost

    def _verified(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Read and verify the block.  Retry once: a read during a write may return a mix of old and new data."""
        if not self.may_read:
            # the thread may outlive this call, so it must not use this reader
            return self.read_soon(lambda: BlockReader(self.device, self.fsid)._verified(ref, magic, kind))
        name = self.name(ref, kind)
        if ref.blkno <= 0 or not self.is_metadata(ref.blkno):
            raise StaleBlockError(f"{name}: blkno is beyond the end of the device")
        try:
            return self._read_once(ref, magic, name)
        except BlockError:
            pass
        try:
            return self._read_once(ref, magic, name)
        except BlockError as error:
            raise StaleBlockError(str(error)) from error

    def _read_once(self, ref: Ref, magic: Magic, name: str) -> bytes:
        self.before_read()
        self.device_reads += 1
        data = self.device.read(ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
        verify_block(name, data, LARGE_BLOCK_SIZE, magic, fsid=self.fsid, blkno=ref.blkno, seq=ref.seq)
        return data
