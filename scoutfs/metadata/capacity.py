"""The number of files that a metadata area holds.  Pure.  All blocks are 64 KiB blocks.

A repair writes a second copy of all metadata before it gives up the first, so files get less than half of the blocks.
The nodes' free lists, their intent logs and merges use the rest in the meantime.
"""

from scoutfs.format.block import LARGE_BLOCK_SIZE

BYTES_PER_FILE = 1024
"""Bytes of B-tree blocks for a file with one name and one extent; see docs/how-to/space.md."""

_USABLE_PERCENT = 45
"""Share of the blocks that files may use.  A repair fills its leaves to 90%, so its copy takes at most 50%."""


def usable_blocks(total: int) -> int:
    """Return the number of blocks that files may use in a metadata area of `total` blocks."""
    return total * _USABLE_PERCENT // 100


def available_blocks(total: int, free: int) -> int:
    """Return the number of blocks that are left for files.  With 0, the metadata area is full.

    free: all free blocks, including those in the lists of the server and the nodes, as STATFS reports them
    """
    return max(0, usable_blocks(total) - (total - free))


def files_in(blocks: int) -> int:
    """Return the number of files that fit into `blocks` usable or available blocks."""
    return blocks * LARGE_BLOCK_SIZE // BYTES_PER_FILE


def total_blocks_for(files: int) -> int:
    """Return the size of the smallest metadata area that holds `files` files."""
    usable = -(-files * BYTES_PER_FILE // LARGE_BLOCK_SIZE)
    return -(-usable * 100 // _USABLE_PERCENT)
