"""Encoding of the reply to statfs(2)."""

from __future__ import annotations

import struct
from typing import Protocol

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.quota_ledger import INODE_BYTES, METADATA, Account
from scoutfs.format.quota import QuotaOp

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


def statvfs_of(answer: ReportedSpace, project: Account | None = None) -> bytes:
    """Return the struct fuse_kstatfs for statfs(2).  One metadata block counts as 16 data blocks (spec 01 §8.8).

    Free metadata blocks do not count as available, because they cannot hold file data.

    project: a project whose quota limits replace the volume's size.  Available space is still capped by the volume's.
    """
    blocks = answer.total_meta_blocks * 16 + answer.total_data_blocks
    free = answer.free_meta_blocks * 16 + answer.free_data_blocks
    inodes = answer.total_meta_blocks * 32
    available = answer.writable_data_blocks
    free_inodes = max(0, inodes - answer.inode_count)
    if project is not None and QuotaOp.DATA in project.rules:
        blocks = project.rules[QuotaOp.DATA].limit // BLOCK_SIZE
        free = max(0, blocks - project.used.bytes // BLOCK_SIZE)
        available = min(available, free)
    if project is not None and QuotaOp.INODE in project.rules:
        inodes = project.rules[QuotaOp.INODE].limit
        free_inodes = max(0, inodes - project.used.inodes)
    if project is not None and QuotaOp.DATA in project.rules:
        # The limit on metadata may run out first.  `df -i` then shows why no file can be created.
        room = max(0, project.limit(METADATA) - project.used.metadata) // INODE_BYTES
        if room < free_inodes:
            inodes = project.used.inodes + room
            free_inodes = room
    return struct.pack("=5Q3I28x", blocks, free, available, inodes, free_inodes, BLOCK_SIZE, NAME_MAX, BLOCK_SIZE)
