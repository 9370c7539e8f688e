"""Reply to FUSE_INIT, the first request of the kernel, which enables features."""

from __future__ import annotations

import errno
import struct
from mmap import PAGESIZE

ASYNC_READ, BIG_WRITES, DO_READDIRPLUS, MAX_PAGES = 1 << 0, 1 << 5, 1 << 13, 1 << 22
LOCKS = 1 << 1 | 1 << 10
"""The kernel passes on the locks of fcntl(2) and flock(2)."""
EXPORT_SUPPORT = 1 << 4
"""The kernel may look up `.` and `..`, for file handles."""
DONT_MASK = 1 << 6
"""The kernel does not apply the umask: it must be ignored where a directory has a default ACL."""
AUTO_INVAL_DATA = 1 << 12
"""The kernel requests attributes before a read that follows a write, and drops the pages if the mtime has changed.

Useless if the kernel is told which pages to drop: when the lock of the file is revoked.
"""
ASYNC_DIO = 1 << 15
"""The kernel sends asynchronous direct I/O without blocking the caller."""
PARALLEL_DIROPS = 1 << 18
"""The kernel may send several lookups and listings of one directory at the same time.

Otherwise one lookup that waits for a lock blocks all others in its directory, `.scoutfs` in the root among them, and
the blocked ones cannot be interrupted.
"""
POSIX_ACL = 1 << 20
"""The kernel requests access control lists, and checks permissions by them."""
HANDLE_KILLPRIV_V2 = 1 << 28
"""This filesystem clears set-id bits and capabilities of a file when it is changed.

Otherwise the kernel requests the capabilities before each write into its pages.
"""
INIT_EXT = 1 << 30
"""The flags have 64 bits."""
HAS_EXPIRE_ONLY = 1 << 35
"""The kernel can expire a dentry.  Otherwise it removes it, which detaches mounts on it and makes getcwd(2) fail."""
DIRECT_IO_ALLOW_MMAP = 1 << 36
"""Files that are opened for direct I/O can be mapped with MAP_SHARED; Linux offers it from 6.6 on."""

MAJOR, MINOR = 7, 31
MINOR_OF_6_16 = 44
"""Minor version of the protocol that Linux 6.16 offers."""
MAX_WRITE = 1 << 20
"""Maximum number of bytes in a READ or a WRITE."""
MAX_BACKGROUND = 0xFFFF
"""Limit of background requests: the kernel sends all readahead and write-back immediately, not 12 requests at a time.

Requests in the kernel's queue have their pages locked too.  A revoked lock would block on them without a sign of it.
"""

_INIT_OUT = struct.Struct("=IIIIHHIIH2xI28x")


def init_reply(major: int, readahead: int, offered: int, *, acl: bool, keeps_pages: bool, locks: bool = False) -> bytes:
    """Return the struct fuse_init_out for the kernel's offer.  Raises OSError (EPROTO) for another protocol.

    keeps_pages: the kernel may cache pages until it is told to drop them
    locks: the mount handles file locks
    """
    if major != MAJOR or not offered & DO_READDIRPLUS:
        raise OSError(errno.EPROTO, "the kernel has an unknown version of FUSE")
    # not ATOMIC_O_TRUNC: the kernel would set its size to 0 later, without a request and without the inode lock
    wanted = ASYNC_READ | BIG_WRITES | DO_READDIRPLUS | MAX_PAGES | EXPORT_SUPPORT | DONT_MASK
    wanted |= ASYNC_DIO | PARALLEL_DIROPS | HANDLE_KILLPRIV_V2 | INIT_EXT | DIRECT_IO_ALLOW_MMAP
    wanted |= (POSIX_ACL if acl else 0) | (0 if keeps_pages else AUTO_INVAL_DATA) | (LOCKS if locks else 0)
    limits = MAX_BACKGROUND, MAX_BACKGROUND, MAX_WRITE, 1, MAX_WRITE // PAGESIZE  # 1: times have nanoseconds
    high, low = divmod(offered & wanted, 1 << 32)
    return _INIT_OUT.pack(MAJOR, MINOR, readahead, low, *limits, high)
