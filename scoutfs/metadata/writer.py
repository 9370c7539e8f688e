"""A writer's dirty metadata blocks: copy-on-write versions that are not committed yet (spec 04 §2.2, §2.3).

Only other dirty blocks and uncommitted roots refer to a dirty block.  Other readers of the device therefore never see
one, and a writer that discards its changes leaves no trace.
"""

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic, Ref, seal
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.host.threads import for_each
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.nodes import LeafNode, ParentNode

RUN_BLOCKS = 16
"""Maximum number of adjacent blocks in one write: 1 MiB."""
WRITES_IN_FLIGHT = 8
"""Maximum number of concurrent writes to the metadata device."""
WRITES_IN_TURN = 4
"""Maximum number of writes that are issued serially, without threads.

Starting a thread costs as much as a fast write.
"""

_HEADER_SIZE = 32


class NoBlocks(ScoutfsError):
    """Error for running out of free metadata blocks (ENOSPC)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ENOSPC)


class BlockAllocator(Protocol):
    """Allocator of metadata block numbers."""

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Atomically allocate `count` blocks and free the blocks in `freed`; return the allocated block numbers.

        A freed block is not reused until the change that removed the reference to it is committed.  Raises NoBlocks or
        another ScoutfsError.
        """


class Content(Protocol):
    """Decoded content of a dirty block."""

    @property
    def magic(self) -> Magic:
        """Type of the block."""

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the encoded 64 KiB block, including its header and checksum.  Called once for each write."""

    def clean(self) -> tuple[Any, int]:
        """Return (block, memory cost in bytes) for the cache of a `BlockReader`."""


class RawBlock:
    """Dirty block that is kept as 64 KiB of raw bytes in `data`.  `encode` fills in the header."""

    def __init__(self, magic: Magic, data: bytes | None = None) -> None:
        self.magic = magic
        self.data = bytearray(LARGE_BLOCK_SIZE) if data is None else bytearray(data)

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the encoded block, including its header and checksum."""
        words = (fsid, ref.seq, ref.blkno)
        header = int(self.magic).to_bytes(4, "little") + b"".join(word.to_bytes(8, "little") for word in words)
        self.data[4:_HEADER_SIZE] = header
        self.data[:] = seal(self.data, LARGE_BLOCK_SIZE)
        return bytes(self.data)

    def clean(self) -> tuple[bytes, int]:
        """Return (block, memory cost in bytes) for a reader's cache."""
        return bytes(self.data), LARGE_BLOCK_SIZE


class BlockWriter:
    """Set of one writer's dirty blocks.  Reads return the dirty version of a block, and fall back to `reader`.

    Methods may block on the device, and pass on errors from `BlockReader`.  Not thread-safe.

    reader: reads clean blocks
    new_seq: returns a random 64-bit number that identifies a new version of a block
    """

    def __init__(self, reader: BlockReader, new_seq: Callable[[], int]) -> None:
        self.reader = reader
        self.fsid = reader.fsid
        self._new_seq = new_seq
        self._dirty: dict[int, Ref] = {}
        """Reference to each dirty block, by block number."""
        self._contents: dict[int, Content] = {}
        """Contents of the dirty blocks, except for leaves that `write_leaves_early` has written."""

    @property
    def dirty_bytes(self) -> int:
        """Total size of all dirty blocks, in bytes."""
        return len(self._dirty) * LARGE_BLOCK_SIZE

    @property
    def blocks_in_memory(self) -> int:
        """Number of dirty blocks whose contents are in memory."""
        return len(self._contents)

    def name(self, ref: Ref, kind: str = "btree block") -> str:
        """Return a block's name for use in messages, made up of the device, the kind of block and its number."""
        return self.reader.name(ref, kind)

    def report_damage(self, place: str, text: str) -> None:
        """Report corrupt values that an update has skipped.

        Repeated reports are recognized by their identical text.
        """
        self.reader.report_damage(f"{self.reader.device.path}: {place}: {text}; fsck.scoutfs(8) shows all damage")

    def read(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Return the raw 64 KiB block that `ref` refers to, dirty or clean.  `kind` describes it in error messages."""
        raw = self.find(ref, RawBlock, kind)
        return self.reader.read(ref, magic, kind) if raw is None else bytes(raw.data)

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return the dirty or clean B-tree block that `ref` refers to: a `Leaf` at level 0, otherwise a `Parent`.

        A dirty block is returned as a live view, which reflects later changes to the tree.
        """
        if not self.is_dirty(ref):
            return self.reader.btree_block(ref, level)
        return self.leaf(ref).block if level == 0 else self.parent(ref, level).block

    def is_dirty(self, ref: Ref) -> bool:
        """Return True if the block is dirty.  Raises StaleBlockError if a different version of it is dirty."""
        found = self._dirty.get(ref.blkno)
        if found is None:
            return False
        if found != ref:
            raise StaleBlockError(f"{self.name(ref, 'block')}: seq is {found.seq:#x}, expected {ref.seq:#x}")
        return True

    def find[C: Content](self, ref: Ref, content: type[C], kind: str = "btree block") -> C | None:
        """Return a block's content if it is dirty, otherwise None.  Raises DamagedBlock if it has the wrong type."""
        if not self.is_dirty(ref):
            return None
        found = self._contents.get(ref.blkno) or self._read_again(ref)
        if not isinstance(found, content):
            raise DamagedBlock(f"{self.name(ref, kind)}: is a dirty block of another type")
        return found

    def _read_again(self, ref: Ref) -> LeafNode:
        """Read a leaf that was written early back into memory, so that it can be changed again."""
        block = self.reader.btree_block(ref, 0)
        assert isinstance(block, Leaf)
        # Do not leave it in the reader's cache: its next version will have the same block number and seq.
        self.reader.cache.drop(ref.blkno)
        leaf = LeafNode(block)
        self._contents[ref.blkno] = leaf
        return leaf

    def leaf(self, ref: Ref) -> LeafNode:
        """Return the leaf that `ref` refers to: the leaf itself if it is dirty, otherwise a mutable copy."""
        found = self.find(ref, LeafNode)
        if found is None:
            block = self.reader.btree_block(ref, 0)
            assert isinstance(block, Leaf)
            found = LeafNode(block)
        return found

    def parent(self, ref: Ref, level: int) -> ParentNode:
        """Return the parent that `ref` refers to: the block itself if it is dirty, otherwise a mutable copy."""
        found = self.find(ref, ParentNode)
        if found is None:
            block = self.reader.btree_block(ref, level)
            assert isinstance(block, Parent)
            found = ParentNode(block)
        if found.level != level:
            raise DamagedBlock(f"{self.name(ref)}: level is {found.level}, expected {level}")
        return found

    def replace(self, ref: Ref, content: Content, allocator: BlockAllocator) -> Ref:
        """Copy-on-write a clean block: allocate a new block for `content`, free the old block, and return the new ref.

        Does nothing if the block is already dirty, or if `allocator` raises an error.

        content: mutable copy of the block
        """
        if self.is_dirty(ref):
            return ref
        (blkno,) = allocator.exchange(1, [ref.blkno] if ref.blkno else [])
        self.reader.cache.superseded(ref.blkno)
        return self.add(blkno, content)

    def add(self, blkno: int, content: Content) -> Ref:
        """Add a dirty block at `blkno`, which the caller has allocated, and return a reference to it."""
        ref = Ref(blkno, self._new_seq())
        self._dirty[blkno] = ref
        self._contents[blkno] = content
        return ref

    def drop(self, *blknos: int) -> None:
        """Discard the dirty contents of freed blocks.  Block numbers that are not dirty are ignored."""
        for blkno in blknos:
            self._dirty.pop(blkno, None)
            self._contents.pop(blkno, None)

    def discard(self) -> None:
        """Drop all dirty blocks."""
        self._dirty.clear()
        self._contents.clear()

    def encoded(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield (byte offset, encoded blocks) for each run of adjacent dirty blocks, in ascending order.

        Leaves that `write_leaves_early` has already written are skipped.
        """
        return self._encoded(self._contents)

    def _encoded(self, blknos: Iterable[int]) -> Iterator[tuple[int, list[bytes]]]:
        start = 0
        run: list[bytes] = []
        for blkno in sorted(blknos):
            if run and (blkno != start + len(run) or len(run) == RUN_BLOCKS):
                yield start * LARGE_BLOCK_SIZE, run
                run = []
            if not run:
                start = blkno
            run.append(self._contents[blkno].encode(self.fsid, self._dirty[blkno]))
        if run:
            yield start * LARGE_BLOCK_SIZE, run

    def write(self) -> None:
        """Write all dirty blocks, and then move them into the reader's cache as clean blocks.  Raises DeviceError."""
        self.write_out()
        self.settle()

    def write_out(self) -> None:
        """Write all dirty blocks without marking them clean.  Another thread may use the reader in the meantime.

        The device is not flushed, so the blocks may still be in its volatile cache.  If any write fails, the first
        DeviceError is raised once all writes have finished.
        """
        self._write_runs(self.encoded())

    def write_leaves_early(self) -> None:
        """Write the dirty leaves and drop their decoded contents, which use three times as much memory as the blocks.

        The leaves remain dirty and can be changed again, but any `LeafNode` obtained earlier becomes invalid.  If this
        raises DeviceError, the caller must discard all changes.
        """
        leaves = [blkno for blkno, content in self._contents.items() if isinstance(content, LeafNode)]
        self._write_runs(self._encoded(leaves))
        for blkno in leaves:
            del self._contents[blkno]

    def _write_runs(self, runs: Iterator[tuple[int, list[bytes]]]) -> None:
        first = list(islice(runs, WRITES_IN_TURN + 1))
        errors: list[ScoutfsError] = []

        def write(run: tuple[int, list[bytes]]) -> None:
            try:
                self.reader.device.write(run[0], *run[1])
            except ScoutfsError as error:
                errors.append(error)

        for_each(write, chain(first, runs), 1 if len(first) <= WRITES_IN_TURN else WRITES_IN_FLIGHT)
        if errors:
            raise errors[0]

    def settle(self) -> None:
        """Move all dirty blocks into the reader's cache as clean blocks.  Call this after `write_out`."""
        for blkno, content in self._contents.items():
            self.reader.cache.keep(self._dirty[blkno], content.magic, *content.clean())
        self.discard()
