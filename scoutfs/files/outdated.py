"""Detection of stale extents on a damaged volume.

If the item that deleted an extent was in a lost block (a *hole* in the metadata), the extent reappears.  Its blocks may
by now contain another file's data.
"""

import struct
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby

from scoutfs.files.inode import BLOCK_SIZE, Inode, decode_inode
from scoutfs.files.items import NUMBER_MAX, key_fields, key_of
from scoutfs.format.block import BlockError
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import InodeFlag
from scoutfs.format.keys import FsType, Zone
from scoutfs.host.sorter import Sorter
from scoutfs.metadata.claims import BlockClaim, conflicts
from scoutfs.metadata.damaged import DamagedSnapshot
from scoutfs.metadata.salvage import free_data

_VALUE = struct.Struct("<QB7x")
_TYPE_AT = 9
"""Offset of the type in the sort form of a key."""


def outdated_extents(snapshot: DamagedSnapshot, fmt_vers: int) -> set[bytes]:
    """Return the keys of stale extents: those in a damaged key range that a newer item contradicts.

    This reads all file items.

    A newer item contradicts an extent if it is a free-space record or an extent with the same device blocks, an extent
    at the same file offset, or an inode whose size ends before the extent.
    """
    on_device = Sorter()
    outdated: set[BlockClaim] = set()
    for ino, group in groupby(_items(snapshot), key=lambda item: key_fields(item[0])[1]):
        items = list(group)
        extents = list(_extents(items))
        key, seq, value = items[0]
        if extents and key[_TYPE_AT] == FsType.INODE:
            with suppress(BlockError):
                inode = decode_inode(ino, value, fmt_vers)
                outdated.update(e for e in extents if is_truncated(inode, seq, e.start + e.length, e.flags, e.seq))
        in_file = sorted(extent._replace(blkno=extent.start) for extent in extents)
        outdated.update(older for older, _ in conflicts(in_file))
        for extent in extents:
            if extent.blkno:
                on_device.add(extent.build())
    for free in free_data(snapshot.blocks, snapshot.damage.read_super()):
        if free.start > 0:
            on_device.add(BlockClaim.free(free).build())
    outdated.update(older for older, _ in conflicts(map(BlockClaim.parse, on_device)))
    on_device.close()
    keys = (key_of(Zone.FS, c.ino, FsType.DATA_EXTENT, c.start + c.length - 1, c.length, 0) for c in outdated)
    return {key for key in keys if snapshot.is_doubtful(key, key)}


def is_truncated(inode: Inode, inode_seq: int, end: int, flags: int, seq: int) -> bool:
    """Return True if an inode is newer than an extent and proves that the extent was truncated away.

    Only preallocated blocks can lie past EOF, unless a truncate is pending (spec 06 §5.5).

    end, flags, seq: the extent's end block (exclusive), flags and item seq
    """
    is_past_eof = (end - 1) * BLOCK_SIZE >= inode.size and flags != ExtentFlag.UNWRITTEN
    return is_past_eof and seq < inode_seq and not inode.flags & InodeFlag.TRUNCATE


def _items(snapshot: DamagedSnapshot) -> Iterator[tuple[bytes, int, bytes]]:
    """Yield key, seq and value of all inodes and extents."""
    for batch in snapshot.surviving(key_of(Zone.FS, 1, 0, 0, 0, 0), key_of(Zone.FS, NUMBER_MAX, 255, 0, 0, 0)):
        yield from (item for item in zip(*batch) if item[0][_TYPE_AT] in (FsType.INODE, FsType.DATA_EXTENT))


def _extents(items: list[tuple[bytes, int, bytes]]) -> Iterator[BlockClaim]:
    """Yield the valid extents among the items."""
    for key, seq, value in items:
        _, ino, type, last, length, _ = key_fields(key)
        if type == FsType.DATA_EXTENT and len(value) == _VALUE.size and 0 < length <= last + 1:
            blkno, flags = _VALUE.unpack(value)
            yield BlockClaim(blkno, length, ino, last + 1 - length, flags, seq)
