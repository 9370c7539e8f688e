# cython: annotation_typing=False, auto_pickle=False
"""Copies of recently written data blocks, which save an unaligned append from reading the file's last block."""

from __future__ import annotations

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format.checksum import Buffer

BLOCKS_MAX = 256
"""Maximum number of copies: 1 MiB."""


class RecentBlocks:
    """The current contents of the blocks that were most recently written one at a time.  Pure, and not thread-safe.

    A partly written block is always written by itself, after it has been merged with its old contents.  The owner
    reports every write and every free, and calls `clear` before another node may write to any of the blocks.
    """

    def __init__(self) -> None:
        self._copies: dict[int, bytes] = {}
        """Contents by block number, least recently written first."""

    def get(self, blkno: int) -> bytes | None:
        """Return the contents of a block, or None if there is no copy."""
        return self._copies.get(blkno)

    def written(self, blkno: int, data: Buffer) -> None:
        """Record a write of whole blocks, starting at `blkno`."""
        if len(data) != BLOCK_SIZE:
            self.drop(blkno, len(data) // BLOCK_SIZE)
            return
        copies = self._copies
        copies.pop(blkno, None)
        copies[blkno] = bytes(data)
        if len(copies) > BLOCKS_MAX:
            del copies[next(iter(copies))]

    def drop(self, blkno: int, count: int) -> None:
        """Drop the copies of a range of blocks."""
        blocks = range(blkno, blkno + count)
        if count > len(self._copies):
            dropped = [number for number in self._copies if number in blocks]
        else:
            dropped = [number for number in blocks if number in self._copies]
        for number in dropped:
            del self._copies[number]

    def clear(self) -> None:
        """Drop all copies."""
        self._copies.clear()
