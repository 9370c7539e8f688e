"""A node's srch log: an append-only file of entries used to search for extended attributes by name (spec 06 §8.1)."""

import struct
from typing import Any

from scoutfs.format.block import NO_REF, Magic, Ref
from scoutfs.format.srch import BLOCK_SAFE_SIZE, ENTRIES_OFFSET, PARENT_REFS, SearchEntry, encode_entry
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.metadata.writer import BlockAllocator, BlockWriter, RawBlock

_SPAN = struct.Struct("<9QII")
"""Header of a srch block: its smallest, largest and most recent entry, the entry count, and the entries' byte size."""
_SPAN_OFFSET = 32
_REF = struct.Struct("<QQ")
_REFS_OFFSET = 32


class SearchLog:
    """Writer that appends entries to a srch file.

    writer: receives the changed blocks
    allocator: provides block numbers
    parsed: the file's `scoutfs.format.srch.SrchFile` structure; `fields` returns the updated values
    """

    def __init__(self, writer: BlockWriter, allocator: BlockAllocator, parsed: Any) -> None:
        self._writer = writer
        self._allocator = allocator
        self._first = SearchEntry(parsed.first.hash, parsed.first.ino, parsed.first.id)
        self._last = SearchEntry(parsed.last.hash, parsed.last.ino, parsed.last.id)
        self._ref = Ref(parsed.ref.blkno, parsed.ref.seq)
        self._blocks = parsed.blocks
        self._entries = parsed.entries
        self._height = parsed.height

    def fields(self) -> dict[str, Any]:
        """Return the current state of the file as the fields of a `scoutfs.format.srch.SrchFile`."""
        return {
            "first": self._first._asdict(),
            "last": self._last._asdict(),
            "ref": self._ref._asdict(),
            "blocks": self._blocks,
            "entries": self._entries,
            "height": self._height,
        }

    def append(self, entry: SearchEntry) -> None:
        """Append an entry.  If the block writer or the allocator raises an error, the entry is not added."""
        number = max(self._blocks - 1, 0)
        block = self._block(number)
        span = _SPAN.unpack_from(block.data, _SPAN_OFFSET)
        used_bytes = span[10]
        if used_bytes > BLOCK_SAFE_SIZE:
            number += 1
            block = self._block(number)
            span = _SPAN.unpack_from(block.data, _SPAN_OFFSET)
        first, last, tail = (SearchEntry(*span[i : i + 3]) for i in (0, 3, 6))
        count, size = span[9:]
        coded = encode_entry(entry, tail)
        start = ENTRIES_OFFSET + size
        block.data[start : start + len(coded)] = coded
        if count:
            first = min(first, entry)
            last = max(last, entry)
        else:
            first = last = entry
        _SPAN.pack_into(block.data, _SPAN_OFFSET, *first, *last, *entry, count + 1, size + len(coded))
        if self._entries:
            self._first = min(self._first, entry)
            self._last = max(self._last, entry)
        else:
            self._first = self._last = entry
        self._entries += 1
        self._blocks = max(self._blocks, number + 1)

    def _block(self, number: int) -> RawBlock:
        """Return block `number` of the file, appending it if necessary, and make it and its parent blocks dirty."""
        while self._height < _height_for(number):
            if not self._height:
                self._ref, _ = self._dirty(NO_REF, Magic.SRCH_BLOCK)
            else:
                child = self._ref
                self._ref, parent = self._dirty(NO_REF, Magic.SRCH_PARENT)
                _REF.pack_into(parent.data, _REFS_OFFSET, *child)
            self._height += 1
        level = self._height - 1
        self._ref, block = self._dirty(self._ref, _magic(level))
        while level:
            blocks_per_child = PARENT_REFS ** (level - 1)
            child_index = number // blocks_per_child % PARENT_REFS
            place = _REFS_OFFSET + child_index * _REF.size
            level -= 1
            ref, child_block = self._dirty(Ref(*_REF.unpack_from(block.data, place)), _magic(level))
            _REF.pack_into(block.data, place, *ref)
            block = child_block
        return block

    def _dirty(self, ref: Ref, magic: Magic) -> tuple[Ref, RawBlock]:
        """Return (new reference, dirty copy) for a block.  An empty reference gets a new block."""
        known = self._writer.find(ref, RawBlock, "srch block") if ref.blkno else None
        if known is not None:
            if known.magic != magic:
                raise DamagedBlock(f"{self._writer.name(ref, 'srch block')}: is another type of block")
            return ref, known
        block = RawBlock(magic, self._writer.read(ref, magic, "srch block") if ref.blkno else None)
        return self._writer.replace(ref, block, self._allocator), block


def _height_for(number: int) -> int:
    """Return the height that a srch file needs in order to contain block `number`."""
    height = 1
    capacity = 1
    while number >= capacity:
        height += 1
        capacity *= PARENT_REFS
    return height


def _magic(level: int) -> Magic:
    return Magic.SRCH_PARENT if level else Magic.SRCH_BLOCK
