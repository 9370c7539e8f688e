"""Encoding of the reply to statfs(2)."""

import struct

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.quota_ledger import INODE_BYTES, METADATA, Account
from scoutfs.format.quota import QuotaOp
from scoutfs.metadata.usage import free_files
from scoutfs.mount.fuse.free_space import SpaceNow

NAME_MAX = 255
_U64_MAX = (1 << 64) - 1


def statvfs_of(space: SpaceNow, project: Account | None = None) -> bytes:
    """Return the struct fuse_kstatfs for statfs(2).  Blocks stand for data, and inodes for metadata (spec 01 §8.8).

    project: a project whose usage and limits replace the volume's.  It never has more room than the volume.
    """
    blocks = space.total_data_blocks
    free = space.free_data_blocks
    inodes = space.inode_count
    free_inodes = 0 if space.is_out_of_metadata else free_files(space.free_meta_blocks, space.total_meta_blocks)
    if project is not None and QuotaOp.DATA in project.rules:
        used = project.used.bytes // BLOCK_SIZE
        blocks = min(project.rules[QuotaOp.DATA].limit // BLOCK_SIZE, used + free)
        free = max(0, blocks - used)
        # The limit on metadata may run out first.  `df -i` then shows why no file can be created.
        inodes = project.used.inodes
        free_inodes = min(free_inodes, max(0, project.limit(METADATA) - project.used.metadata) // INODE_BYTES)
    if project is not None and QuotaOp.INODE in project.rules:
        limit = project.rules[QuotaOp.INODE].limit
        inodes = min(project.used.inodes, limit)
        free_inodes = min(free_inodes, limit - inodes)
    available = min(free, space.writable_data_blocks)
    files = min(inodes + free_inodes, _U64_MAX)  # a damaged volume can have any inode count
    return struct.pack("=5Q3I28x", blocks, free, available, files, free_inodes, BLOCK_SIZE, NAME_MAX, BLOCK_SIZE)
