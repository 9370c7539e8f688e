"""Construction of the free space trees and lists for a rebuilt volume, from all unused blocks (spec 04 §6)."""

from collections.abc import Iterable, Iterator
from typing import Any

from scoutfs.format.alloc import build_list_block
from scoutfs.format.block import META_START_BLKNO, Ref
from scoutfs.format.extent import Extent, free_extent_keys
from scoutfs.host.sorter import Sorter
from scoutfs.metadata.block_lists import NO_LIST, ListHead
from scoutfs.metadata.free_extents import AllocatorRoot
from scoutfs.repair.new_blocks import NewBlocks, new_seq
from scoutfs.repair.output import NEW_SEQ
from scoutfs.repair.tree import BlockSource, TreeBuilder, blocks_for

_LIST_LENGTH = 1024
"""Number of entries in the server's initial free list, as on a new volume."""


def free_tree(fsid: int, blocks: BlockSource, extents: Iterable[Extent]) -> AllocatorRoot:
    """Write a tree of free extents, and return its root.  `extents` must be in ascending order."""
    keys = Sorter()
    total = 0
    for extent in extents:
        total += extent.length
        for key in free_extent_keys(extent):
            keys.add(key.sort_bytes)
    builder = TreeBuilder(fsid, blocks)
    for record in keys:
        builder.add(record, NEW_SEQ, b"")
    keys.close()
    return AllocatorRoot(total, 0, builder.finish())


def free_metadata(fsid: int, blocks: NewBlocks) -> dict[str, Any]:
    """Record all metadata blocks not in `blocks.taken` as free, and return the superblock fields for them.

    This writes two trees and a list, whose own blocks it allocates first.  Nothing may be allocated afterwards.
    """
    extents = sum(1 for _ in blocks.taken.gaps(META_START_BLKNO))
    # Each block reserved here may split a free extent in two, and each extent needs two items.
    own = blocks_for(2 * extents)
    own = 2 * blocks_for(2 * (extents + 2 * own + 1))
    list_blkno, *reserved = blocks.exchange(1 + own)
    reserve = _Reserve(blocks, reserved)
    free = sum(extent.length for extent in blocks.taken.gaps(META_START_BLKNO))
    listed = min(_LIST_LENGTH, free // 2)
    middle = listed + (free - listed + 1) // 2
    trees = [
        free_tree(fsid, reserve, _slice(blocks.taken.gaps(META_START_BLKNO), start, end))
        for start, end in ((listed, middle), (middle, free))
    ]
    entries = [
        blkno
        for extent in _slice(blocks.taken.gaps(META_START_BLKNO), 0, listed)
        for blkno in range(extent.start, extent.start + extent.length)
    ]
    entries = sorted(entries + reserve.blknos)
    ref = Ref(list_blkno, new_seq())
    blocks.write(ref.blkno, build_list_block(fsid, ref, entries))
    return {
        "meta_alloc": [tree.fields() for tree in trees],
        "server_meta_avail": [ListHead(ref, len(entries), len(entries)).fields(), NO_LIST.fields()],
        "server_meta_freed": [NO_LIST.fields(), NO_LIST.fields()],
    }


class _Reserve:
    """A `BlockSource` that hands out preallocated blocks.  `blknos` holds the ones that are still unused."""

    def __init__(self, blocks: NewBlocks, blknos: list[int]) -> None:
        self._blocks = blocks
        self.blknos = blknos

    def new_ref(self) -> Ref:
        """Return a reference to a new block."""
        return Ref(self.blknos.pop(0), new_seq())

    def write(self, blkno: int, data: bytes) -> None:
        """Write a block; raises DeviceError."""
        self._blocks.write(blkno, data)


def _slice(extents: Iterator[Extent], start: int, end: int) -> Iterator[Extent]:
    """Treat `extents` as one sequence of blocks, and yield the extents that make up its slice [start, end)."""
    position = 0
    for extent in extents:
        first = max(start - position, 0)
        last = min(end - position, extent.length)
        if first < last:
            yield Extent(extent.start + first, last - first)
        position += extent.length
