"""The contents of a file under given items, for tests that look at one snapshot."""

from scoutfs.files.data.extent_map import read_map
from scoutfs.files.inode import BLOCK_SIZE, Inode
from scoutfs.files.items import Items
from scoutfs.storage.volume import Volume


def read_data(volume: Volume, items: Items, inode: Inode, offset: int, size: int) -> bytes:
    """Return up to `size` bytes at `offset`.  Raises OfflineError, and the errors of reading items."""
    stop = min(offset + size, inode.size)
    if stop <= offset:
        return b""
    first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
    extents = read_map(items, inode.ino, volume.data.size // BLOCK_SIZE, first, last, ahead=1)
    blocks = b"".join(
        volume.data.read(blkno * BLOCK_SIZE, count * BLOCK_SIZE) if blkno else bytes(count * BLOCK_SIZE)
        for blkno, count in extents.pieces(first, last)
    )
    return blocks[offset % BLOCK_SIZE :][: stop - offset]
