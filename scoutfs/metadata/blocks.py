"""Verified, cached reads of 64 KiB blocks from the metadata device (spec 04 §2.1).

Other nodes may reuse a block while a reader is still following references to it.  An unexpected block therefore usually
means that the reference is stale, not that the volume is corrupt.  The caller then retries from a newer root, and only
concludes that the block is corrupt if the root has not changed.
"""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, cast

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, BlockError, Magic, Ref, verify_block
from scoutfs.format.btree_columns import Leaf, Parent, decode_block
from scoutfs.host.memory import scaled
from scoutfs.metadata.block_cache import BlockCache
from scoutfs.storage.device import Device

DEFAULT_CACHE_BYTES = scaled(32 << 20)
"""Default size of a reader's block cache, in bytes."""

_DATA_BLOCKS = "data blocks"
_LEAF_ITEM_COST = 184
"""Bytes of memory for an item of a decoded leaf, excluding the bytes of its value: three objects and four pointers."""
_PARENT_ITEM_COST = 232
"""Bytes of memory for a child of a decoded parent: its key, its `Ref` with two integers, and two pointers."""


def leaf_cost(items: int, value_bytes: int) -> int:
    """Return the approximate number of bytes of memory that the items of a decoded leaf use."""
    return _LEAF_ITEM_COST * items + value_bytes


def parent_cost(children: int) -> int:
    """Return the approximate number of bytes of memory that the children of a decoded parent use."""
    return _PARENT_ITEM_COST * children


class StaleBlockError(ScoutfsError):
    """Error for a block that is not the expected version, because of a stale reference or corruption (ESTALE)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ESTALE)


class DamagedBlock(ScoutfsError):
    """Error for a block with corrupt contents (EIO).  The message names the device, the block and the field."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class NotCached(Exception):
    """Cache miss at a time when the reader is not allowed to block; see `BlockReader.only_cached`.

    key, read: what is missing, and the function that reads it, for `BlockReader.pin`
    """

    may_use_thread = True
    """False if the function that has missed cannot be repeated in a thread."""

    def __init__(self, key: object = None, read: Callable[[], object] | None = None) -> None:
        super().__init__(key)
        self.key = key
        self.read = read


class NotFetched(NotCached):
    """Cache miss that a read of the block `ref` into `BlockReader.fetched` would resolve."""

    def __init__(self, ref: Ref, read: Callable[[], object] | None = None) -> None:
        super().__init__(ref, read)
        self.ref = ref


class BlockReader:
    """Reader that fetches and verifies blocks by reference, with a cache.

    Methods may block on the device.  Not thread-safe: each thread needs its own reader.

    device: the metadata device, which other nodes may be writing to
    fsid: ID of the volume that the blocks must belong to
    cache_bytes: memory limit of the cache
    """

    def __init__(
        self,
        device: Device,
        fsid: int,
        *,
        cache_bytes: int = DEFAULT_CACHE_BYTES,
        report_damage: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.device = device
        self.fsid = fsid
        self.cache = BlockCache(cache_bytes)
        self.before_read: Callable[[], None] = lambda: None
        """Callback that runs before each read from the device."""
        self.may_read = True
        """True if the reader may block on the device.  While it is False, a cache miss raises NotCached."""
        self.fetched: dict[Ref, bytes] = {}
        """Unverified blocks that a `BlockFetcher` has read.  It may change them while a thread uses this reader."""
        self.pinned: dict[object, Any] = {}
        """Results and errors of `pin`, which stand in for the device while `may_read` is False."""
        self.report_damage = report_damage
        """Callback that reports corrupt values that an update has skipped.  Retrying the update reports them again."""

    def name(self, ref: Ref, kind: str = "btree block") -> str:
        """Return a block's name for use in messages, made up of the device, the kind of block and its number."""
        return f"{self.device.path}: {kind} {ref.blkno}"

    def is_metadata(self, blkno: int) -> bool:
        """Return True if a block lies within the device or the volume.  Passes on errors from `VolumeSizes`."""
        return self.device.reaches((blkno + 1) * LARGE_BLOCK_SIZE) or blkno < self.device.sizes.read_meta_blocks()

    def read_data_blocks(self) -> int:
        """Read the volume's current number of data blocks.  Raises NotCached, and errors from `VolumeSizes`."""
        if self.may_read:
            return self.device.sizes.read_data_blocks()
        if _DATA_BLOCKS not in self.pinned:
            raise NotCached(_DATA_BLOCKS, self.read_data_blocks)
        return cast(int, self._from_pinned(_DATA_BLOCKS))

    def pin(self, missing: NotCached) -> None:
        """Do the read that a function has missed, so that its next run gets the result or the error.  Blocks."""
        assert missing.read is not None
        try:
            self.pinned[missing.key] = missing.read()
        except ScoutfsError as error:
            self.pinned[missing.key] = error

    def _from_pinned(self, key: object) -> object:
        if isinstance(result := self.pinned[key], ScoutfsError):
            raise result
        return result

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
                return block, parent_cost(len(block.keys))
            if block.is_encoded:
                return block, LARGE_BLOCK_SIZE
            return block, leaf_cost(len(block.keys), sum(map(len, block.values)))

        block = self.decoded(ref, Magic.BTREE, "btree block", decode)
        found = block.level if isinstance(block, Parent) else 0
        if found != level:
            raise DamagedBlock(f"{self.name(ref)}: level is {found}, expected {level}")
        return block

    def decoded[T](self, ref: Ref, magic: Magic, kind: str, decode: Callable[[bytes], tuple[T, int]]) -> T:
        """Return the verified and decoded block that `ref` refers to, from the cache if possible.

        decode: returns (decoded block, memory cost in bytes); must always be the same function for a given block type
        """
        content = self.cache.get(ref, magic)
        if content is None:
            content, cost = decode(self._verified(ref, magic, kind))
            self.cache.keep(ref, magic, content, cost)
        return content

    @contextmanager
    def only_cached(self) -> Iterator[None]:
        """Return a context in which reads never block, and a cache miss raises NotCached instead."""
        self.may_read = False
        try:
            yield
        finally:
            self.may_read = True

    def _verified(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Read and verify a block.  Retries once, because a read that races with a write may return torn data."""
        name = self.name(ref, kind)
        if ref in self.pinned and not self.may_read:
            return cast(bytes, self._from_pinned(ref))
        fetched = self.fetched.pop(ref, None)
        if fetched is None and not self.may_read:
            raise NotFetched(ref, partial(self._verified, ref, magic, kind))
        if ref.blkno <= 0 or not self.is_metadata(ref.blkno):
            raise StaleBlockError(f"{name}: blkno is beyond the end of the device")
        if fetched is not None:
            with suppress(BlockError):
                return self._checked(fetched, ref, magic, name)
        if not self.may_read:
            raise NotCached(ref, partial(self._verified, ref, magic, kind))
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
        data = self.device.read(ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
        return self._checked(data, ref, magic, name)

    def _checked(self, data: bytes, ref: Ref, magic: Magic, name: str) -> bytes:
        """Return `data` if it is the block that `ref` refers to.  Raises BlockError."""
        verify_block(name, data, LARGE_BLOCK_SIZE, magic, fsid=self.fsid, blkno=ref.blkno, seq=ref.seq)
        return data
