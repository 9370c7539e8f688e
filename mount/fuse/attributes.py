"""Conversion of inodes and free space to replies, for stat(2) and statfs(2)."""

from __future__ import annotations

import errno
import os
import struct
from typing import Protocol

from scoutfs.files.inode import BLOCK_SIZE, Inode
from scoutfs.mount.fuse.protocol import Entry

NAME_MAX = 255
SECTORS = BLOCK_SIZE // 512
"""Units of `st_blocks` in a block."""


class Statfs(Protocol):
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


def attributes_of(inode: Inode, timeout: float) -> Entry:
    """Return the attributes of an inode, which the kernel may cache for `timeout` seconds.

    Raises OSError (EOVERFLOW) for a size or time that stat(2) cannot show.
    """
    rdev, blocks = inode.device_number if inode.rdev else 0, (inode.online_blocks + inode.offline_blocks) * SECTORS
    try:
        return Entry(
            timeout, inode.ino, inode.mode, inode.nlink, inode.uid, inode.gid, rdev, inode.size, blocks,
            inode.atime, inode.mtime, inode.ctime,
        )  # fmt: skip
    except OverflowError as error:
        raise OSError(errno.EOVERFLOW, os.strerror(errno.EOVERFLOW)) from error


def negative_dentry(timeout: float) -> Entry:
    """Return a negative dentry, which the kernel may cache for `timeout` seconds."""
    return Entry(timeout)


def statvfs_of(answer: Statfs) -> bytes:
    """Return the struct fuse_kstatfs for statfs(2); a metadata block counts as 16 blocks (spec 01 §8.8).

    Free metadata blocks do not count as available: no file data can be written there.
    """
    blocks = answer.total_meta_blocks * 16 + answer.total_data_blocks
    free = answer.free_meta_blocks * 16 + answer.free_data_blocks
    inodes = answer.total_meta_blocks * 32
    counts = blocks, free, answer.writable_data_blocks, inodes, max(0, inodes - answer.inode_count)
    return struct.pack("=5Q3I28x", *counts, BLOCK_SIZE, NAME_MAX, BLOCK_SIZE)
