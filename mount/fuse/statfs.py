"""Free space as the reply for statfs(2)."""

from __future__ import annotations

import struct
from typing import Protocol

from scoutfs.files.inode import BLOCK_SIZE

NAME_MAX = 255


class ReportedSpace(Protocol):
    """Free space of the volume as the server reports it (spec 03 §5.4)."""

    @property
    def free_meta_blocks(self) -> int: ...
    @property
    def total_meta_blocks(self) -> int: ...
    @property
    def free_data_blocks(self) -> int: ...
    @property
    def total_data_blocks(self) -> int: ...
    @property
    def inode_count(self) -> int: ...
    @property
    def writable_data_blocks(self) -> int: ...


def statvfs_of(answer: ReportedSpace) -> bytes:
    """Return the struct fuse_kstatfs for statfs(2); a metadata block counts as 16 blocks (spec 01 §8.8).

    Free metadata blocks do not count as available: no file data can be written there.
    """
    blocks = answer.total_meta_blocks * 16 + answer.total_data_blocks
    free = answer.free_meta_blocks * 16 + answer.free_data_blocks
    inodes = answer.total_meta_blocks * 32
    counts = blocks, free, answer.writable_data_blocks, inodes, max(0, inodes - answer.inode_count)
    return struct.pack("=5Q3I28x", *counts, BLOCK_SIZE, NAME_MAX, BLOCK_SIZE)
