# cython: annotation_typing=False, auto_pickle=False
"""Count of a file's preallocated blocks, for `st_blocks` (spec 07 §2.11)."""

from __future__ import annotations

from itertools import islice

from scoutfs.files.data.extents import first_extent, read_extents
from scoutfs.files.errors import DamagedItem
from scoutfs.files.inode import BLOCK_SIZE, unwritten_blocks
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import NUMBER_MAX, Items
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import FIRST_READDIR_POS
from scoutfs.metadata.blocks import DamagedBlock

RECOUNTED_MAX = 16
"""Maximum number of extents that are read to correct the count."""
_SMALL = 2 * BLOCK_SIZE
"""Size up to which no implementation preallocates on its own."""


def set_unwritten_blocks(inode: InodeItem, count: int) -> None:
    """Set the count of a regular file.  It is clamped, because other implementations do not keep it up to date."""
    inode.next_readdir_pos = (FIRST_READDIR_POS + max(count, 0)) & NUMBER_MAX


def read_recounted_inode(items: Items, ino: int, fmt_vers: int) -> InodeItem | None:
    """Read an inode like `read_inode_item`, and correct its count from its extents.

    The kernel module and version 0.4.0 preallocate and free blocks without counting them.  If there are too many
    extents to read, the stored count is only raised to what has been found.
    """
    inode = read_inode_item(items, ino, fmt_vers)
    if inode is None or not inode.is_regular:
        return inode
    eof = (inode.size + BLOCK_SIZE - 1) // BLOCK_SIZE
    has_gaps = inode.online_blocks < eof - inode.offline_blocks
    if inode.size <= _SMALL and not has_gaps and inode.next_readdir_pos == FIRST_READDIR_POS:
        return inode
    try:
        if not has_gaps and first_extent(items, ino, NUMBER_MAX, eof) is None:
            set_unwritten_blocks(inode, 0)
            return inode
        extents = list(islice(read_extents(items, ino, NUMBER_MAX, 0 if has_gaps else eof), RECOUNTED_MAX + 1))
    except (DamagedItem, DamagedBlock):
        return inode  # the file can still be listed and removed
    found = sum([extent.length for extent in extents if extent.flags == ExtentFlag.UNWRITTEN])
    set_unwritten_blocks(inode, found if len(extents) <= RECOUNTED_MAX else max(found, unwritten_blocks(inode)))
    return inode
