"""Dirty blocks of one writer: copy-on-write versions that are not written yet (spec 04 §2.2, §2.3).

Only other dirty blocks and uncommitted roots refer to a dirty block.  So readers of the device never see one, and a
writer that discards its changes leaves no trace.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import Any, Protocol, TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import LARGE_BLOCK_SIZE, Magic, Ref, seal
from scoutfs.format.btree_columns import Leaf, Parent
from scoutfs.host.threads import for_each
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.nodes import LeafNode, ParentNode

RUN_BLOCKS = 16
"""Maximum number of adjacent blocks in one write: 1 MiB."""
WRITES_IN_FLIGHT = 8
WRITES_IN_TURN = 4
"""Number of writes up to which no threads are used: to start a thread takes as long as a write to a fast device."""

_HEADER_SIZE = 32


class NoBlocks(ScoutfsError):
    """Too few free blocks (ENOSPC)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.ENOSPC)


class BlockAllocator(Protocol):
    """Allocator of block numbers."""

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Allocate `count` blocks and free others, all or nothing.

        A freed block is not allocated again before the change that removed the reference to it is committed.  Raises
        NoBlocks or another ScoutfsError.
        """


class Content(Protocol):
    """Decoded content of a dirty block."""

    @property
    def magic(self) -> Magic:
        """Type of the block."""

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the 64 KiB of the block with header and checksum; called once for each write of the block."""

    def clean(self) -> tuple[Any, int]:
        """Return the block for the cache of a `BlockReader`, and its cost in bytes."""


class RawBlock:
    """Dirty block in raw form; `data` has 64 KiB, and `encode` fills in the header."""

    def __init__(self, magic: Magic, data: bytes | None = None) -> None:
        self.magic = magic
        self.data = bytearray(LARGE_BLOCK_SIZE) if data is None else bytearray(data)

    def encode(self, fsid: int, ref: Ref) -> bytes:
        """Return the block with header and checksum."""
        words = (fsid, ref.seq, ref.blkno)
        header = int(self.magic).to_bytes(4, "little") + b"".join(word.to_bytes(8, "little") for word in words)
        self.data[4:_HEADER_SIZE] = header
        self.data[:] = seal(self.data, LARGE_BLOCK_SIZE)
        return bytes(self.data)

    def clean(self) -> tuple[bytes, int]:
        """Return the block for the cache of a reader, and its cost in bytes."""
        return bytes(self.data), LARGE_BLOCK_SIZE


_C = TypeVar("_C", bound=Content)


class BlockWriter:
    """Dirty blocks of one writer.  Reads return dirty blocks, and fall back to `reader`.

    Methods may block on the device, and raise the errors of `BlockReader`.  Not thread-safe.

    reader: reads clean blocks
    new_seq: returns a random number of 64 bits, which identifies a new version of a block
    """

    def __init__(self, reader: BlockReader, new_seq: Callable[[], int]) -> None:
        self.reader = reader
        self.fsid = reader.fsid
        self._new_seq = new_seq
        self._dirty: dict[int, Ref] = {}
        self._contents: dict[int, Content] = {}
        """Contents of the dirty blocks, without the leaves that `write_leaves_early` has written."""

    @property
    def dirty_bytes(self) -> int:
        """Size of all dirty blocks."""
        return len(self._dirty) * LARGE_BLOCK_SIZE

    @property
    def blocks_in_memory(self) -> int:
        """Number of dirty blocks whose contents are in memory."""
        return len(self._contents)

    def name(self, ref: Ref, kind: str = "btree block") -> str:
        """Return the name of the block for messages: device, kind and number."""
        return self.reader.name(ref, kind)

    def report_damage(self, place: str, text: str) -> None:
        """Report impossible numbers, which a change leaves out.  The text must be the same if that happens again."""
        self.reader.report_damage(f"{self.reader.device.path}: {place}: {text}; fsck.scoutfs(8) shows all damage")

    def read(self, ref: Ref, magic: Magic, kind: str) -> bytes:
        """Return the 64 KiB that `ref` refers to, clean or a `RawBlock`; `kind` is for messages."""
        raw = self.find(ref, RawBlock, kind)
        return self.reader.read(ref, magic, kind) if raw is None else bytes(raw.data)

    def btree_block(self, ref: Ref, level: int) -> Leaf | Parent:
        """Return the btree block that `ref` refers to, dirty or clean: a `Leaf` at level 0.

        A dirty block changes with later changes of the tree.
        """
        if not self.is_dirty(ref):
            return self.reader.btree_block(ref, level)
        return self.leaf(ref).block if level == 0 else self.parent(ref, level).block

    def is_dirty(self, ref: Ref) -> bool:
        """Return True if the block is dirty; raises StaleBlockError if another version of it is dirty."""
        found = self._dirty.get(ref.blkno)
        if found is None:
            return False
        if found != ref:
            raise StaleBlockError(f"{self.name(ref, 'block')}: seq is {found.seq:#x}, expected {ref.seq:#x}")
        return True

    def find(self, ref: Ref, content: type[_C], kind: str = "btree block") -> _C | None:
        """Return the content of the block if it is dirty, else None; raises DamagedBlock if it has another type."""
        if not self.is_dirty(ref):
            return None
        found = self._contents.get(ref.blkno) or self._read_again(ref)
        if not isinstance(found, content):
            raise DamagedBlock(f"{self.name(ref, kind)}: is a dirty block of another type")
        return found

    def _read_again(self, ref: Ref) -> LeafNode:
        """Return a leaf that was written early, for further changes."""
        block = self.reader.btree_block(ref, 0)
        assert isinstance(block, Leaf)
        # its next version has the same number and seq
        self.reader.drop(ref.blkno)
        self._contents[ref.blkno] = leaf = LeafNode(block)
        return leaf

    def leaf(self, ref: Ref) -> LeafNode:
        """Return the dirty leaf that `ref` refers to, or a modifiable copy of a clean one."""
        found = self.find(ref, LeafNode)
        if found is None:
            block = self.reader.btree_block(ref, 0)
            assert isinstance(block, Leaf)
            found = LeafNode(block)
        return found

    def parent(self, ref: Ref, level: int) -> ParentNode:
        """Return the dirty parent that `ref` refers to, or a modifiable copy of a clean one."""
        found = self.find(ref, ParentNode)
        if found is None:
            block = self.reader.btree_block(ref, level)
            assert isinstance(block, Parent)
            found = ParentNode(block)
        if found.level != level:
            raise DamagedBlock(f"{self.name(ref)}: level is {found.level}, expected {level}")
        return found

    def replace(self, ref: Ref, content: Content, allocator: BlockAllocator) -> Ref:
        """Replace a clean block by a dirty one with a new number, and free the old one; return the new reference.

        A block that is dirty already is not changed.  An error of `allocator` changes nothing.

        content: modifiable copy of the block
        """
        if self.is_dirty(ref):
            return ref
        (blkno,) = allocator.exchange(1, [ref.blkno] if ref.blkno else [])
        return self.add(blkno, content)

    def add(self, blkno: int, content: Content) -> Ref:
        """Add a dirty block whose number `blkno` the caller has allocated; return its reference."""
        ref = Ref(blkno, self._new_seq())
        self._dirty[blkno], self._contents[blkno] = ref, content
        return ref

    def drop(self, *blknos: int) -> None:
        """Drop dirty blocks that were freed; clean blocks are ignored."""
        for blkno in blknos:
            self._dirty.pop(blkno, None)
            self._contents.pop(blkno, None)

    def discard(self) -> None:
        """Drop all dirty blocks."""
        self._dirty.clear()
        self._contents.clear()

    def encoded(self) -> Iterator[tuple[int, list[bytes]]]:
        """Yield the byte offset and the blocks of each run of adjacent dirty blocks, in ascending order.

        Leaves that `write_leaves_early` has written are left out.
        """
        return self._encoded(self._contents)

    def _encoded(self, blknos: Iterable[int]) -> Iterator[tuple[int, list[bytes]]]:
        start, run = 0, list[bytes]()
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
        """Write all dirty blocks, then move them to the cache of the reader as clean ones.

        Raises the errors of `write_out`.
        """
        self.write_out()
        self.settle()

    def write_out(self) -> None:
        """Write all dirty blocks, which stay dirty; another thread may use the reader meanwhile.

        The blocks may still be in a volatile cache of the device.  If writes fail, the first DeviceError is raised
        after all writes have ended.
        """
        self._write_runs(self.encoded())

    def write_leaves_early(self) -> None:
        """Write the dirty leaves, and drop their contents, which take three times as much memory as the blocks.

        They stay dirty, and may be changed again.  The caller must not use a `LeafNode` from before.  Raises the errors
        of `write_out`; then all changes must be discarded.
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
        """Move all dirty blocks to the cache of the reader as clean ones, after `write_out`."""
        for blkno, content in self._contents.items():
            self.reader.keep(self._dirty[blkno], content.magic, *content.clean())
        self.discard()
