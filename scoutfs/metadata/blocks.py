"""Verified, cached reads of 64 KiB blocks from the metadata device (spec 04 §2.1).

Other nodes may reuse a block while a reader is still following references to it.  An unexpected block therefore usually
means that the reference is stale, not that the volume is corrupt.  The caller then retries from a newer root, and only
concludes that the block is corrupt if the root has not changed.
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
"""Default size of a reader's block cache, in bytes."""

_ITEM_COST = 160
"""Approximate bytes of memory that an item in a decoded block uses, excluding its value."""

_T = TypeVar("_T")


def btree_cost(items: int, value_bytes: int = 0) -> int:
    """Return the approximate number of bytes of memory that a decoded B-tree block uses."""
    return _ITEM_COST * (1 + items) + value_bytes


class StaleBlockError(ScoutfsError):
    """Error for a block that is not the expected version, because of a stale reference or corruption (ESTALE)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ESTALE)


class DamagedBlock(ScoutfsError):
    """Error for a block with corrupt contents (EIO).  The message names the device, the block and the field."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class NotCached(Exception):
    """Cache miss at a time when the reader is not allowed to block; see `BlockReader.only_cached`."""


def _not_cached(read: Callable[[], bytes]) -> bytes:
    raise NotCached


class _Cached(NamedTuple):
    seq: int
    magic: Magic
    content: Any
    cost: int


class BlockReader:
    """Reader that fetches and verifies blocks by reference, with an LRU cache.

    Methods may block on the device.  Not thread-safe: each thread needs its own reader.

    device: the metadata device, which other nodes may be writing to
    fsid: ID of the volume that the blocks must belong to
    cache_bytes: memory limit of the cache; the most recent block is kept even if it exceeds the limit by itself
    """

    def __init__(self, device: Device, fsid: int, *, cache_bytes: int = DEFAULT_CACHE_BYTES) -> None:
        self.device = device
        self.fsid = fsid
        self.cache_bytes = cache_bytes
        self.used_bytes = 0
        """Approximate bytes of memory used by the cached blocks."""
        self.device_reads = 0
        """Number of blocks read from the device."""
        self._cache: OrderedDict[int, _Cached] = OrderedDict()
        self.before_read: Callable[[], None] = lambda: None
        """Callback that runs before each read from the device."""
        self.may_read = True
        """True if the reader may block on the device.  While it is False, a cache miss goes to `read_soon`."""
        self.read_soon: Callable[[Callable[[], bytes]], bytes] = _not_cached
        """Fallback for a cache miss while `may_read` is False: runs the read in a thread, or raises NotCached."""
        self.report_damage: Callable[[str], None] = lambda text: None
        """Callback that reports corrupt values that an update has skipped.  Retrying the update reports them again."""

    def name(self, ref: Ref, kind: str = "btree block") -> str:
        """Return a block's name for use in messages, made up of the device, the kind of block and its number."""
        return f"{self.device.path}: {kind} {ref.blkno}"

    def is_metadata(self, blkno: int) -> bool:
        """Return True if a block lies within the device or the volume.  Passes on errors from `VolumeSizes`."""
        return self.device.reaches((blkno + 1) * LARGE_BLOCK_SIZE) or blkno < self.device.sizes.read_meta_blocks()

    def read_data_blocks(self) -> int:
        """Read the volume's current number of data blocks.  Raises NotCached, and errors from `VolumeSizes`."""
        if not self.may_read:
            raise NotCached
        return self.device.sizes.read_data_blocks()

    def read(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Return the raw 64 KiB block that `ref` refers to, after checking its crc, magic, fsid, blkno and seq.

        Raises StaleBlockError or DeviceError.

        kind: description of the block for error messages
        """
        return self.decoded(ref, magic, kind, lambda data: (data, LARGE_BLOCK_SIZE))

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return the decoded B-tree block that `ref` refers to: a `Leaf` at level 0, otherwise a `Parent`.

        Raises StaleBlockError or DeviceError, and DamagedBlock if the block is invalid or is at a different level.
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
        """Return the verified and decoded block that `ref` refers to, from the cache if possible.

        decode: returns (decoded block, memory cost in bytes); must always be the same function for a given block type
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
        """Return the decoded block if it is cached, otherwise None.  Safe while another thread uses this reader."""
        cached = self._cache.get(ref.blkno)
        return cached.content if cached is not None and cached.seq == ref.seq else None

    @contextmanager
    def only_cached(self) -> Iterator[None]:
        """Return a context in which reads never block, and a cache miss raises NotCached instead."""
        self.may_read = False
        try:
            yield
        finally:
            self.may_read = True

    def keep(self, ref: Ref, magic: Magic, content: Any, cost: int) -> None:
        """Add a block to the cache, for example one that was just written, and evict old blocks as needed.

        content: the block in the form that `read` or `btree_block` would return
        cost: bytes of memory that `content` uses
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
        """Remove a block from the cache, for example because another writer has changed it."""
        cached = self._cache.pop(blkno, None)
        if cached is not None:
            self.used_bytes -= cached.cost

    def _verified(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Read and verify a block.  Retries once, because a read that races with a write may return torn data."""
        if not self.may_read:
            # The thread may outlive this call, so it gets a reader of its own.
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
