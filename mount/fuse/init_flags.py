"""The reply to FUSE_INIT, the kernel's first request, in which we choose the protocol features."""

import errno
import struct
from mmap import PAGESIZE

ASYNC_READ = 1 << 0
BIG_WRITES = 1 << 5
DO_READDIRPLUS = 1 << 13
MAX_PAGES = 1 << 22
LOCKS = 1 << 1 | 1 << 10
"""The kernel forwards fcntl(2) and flock(2) locks to us."""
EXPORT_SUPPORT = 1 << 4
"""The kernel may look up `.` and `..` in order to resolve file handles."""
DONT_MASK = 1 << 6
"""The kernel leaves the umask to us, because it must be ignored in a directory with a default ACL."""
AUTO_INVAL_DATA = 1 << 12
"""The kernel requests attributes before a read that follows a write, and drops the pages if the mtime has changed.

This is unnecessary if we invalidate the pages explicitly when the file's cluster lock is revoked.
"""
ASYNC_DIO = 1 << 15
"""The kernel sends asynchronous direct I/O without blocking the caller."""
PARALLEL_DIROPS = 1 << 18
"""The kernel may send several lookups and listings of one directory at the same time.

Without this flag, one lookup that waits for a cluster lock blocks all other lookups in its directory uninterruptibly.
In the root directory, that includes `.scoutfs`.
"""
POSIX_ACL = 1 << 20
"""The kernel fetches POSIX ACLs and enforces them."""
CACHE_SYMLINKS = 1 << 23
"""The kernel caches the targets of symbolic links.

They need no invalidation, even after a fence: a target never changes, and inode numbers are never reused.
"""
HANDLE_KILLPRIV_V2 = 1 << 28
"""We, rather than the kernel, clear a file's set-ID bits and capabilities when it is modified.

Without this flag, the kernel requests the file's capabilities before every buffered write.
"""
INIT_EXT = 1 << 30
"""The INIT flags are 64 bits wide instead of 32."""
HAS_EXPIRE_ONLY = 1 << 35
"""The kernel can expire a dentry instead of removing it.  Removal detaches any mounts on it and breaks getcwd(2)."""
DIRECT_IO_ALLOW_MMAP = 1 << 36
"""Files opened for direct I/O can be mapped with MAP_SHARED.  Available since Linux 6.6."""

MAJOR = 7
MINOR = 31
MINOR_OF_6_16 = 44
"""Minor version of the protocol that Linux 6.16 offers."""
MAX_WRITE = 1 << 20
"""Maximum number of bytes in a READ or a WRITE."""
MAX_BACKGROUND = 0xFFFF
"""Limit on background requests, high enough that the kernel sends all readahead and writeback immediately.

By default it sends 12 at a time.  The requests that it holds back keep their pages locked too, so revoking a cluster
lock would block on requests that we cannot see.
"""

_INIT_OUT = struct.Struct("=IIIIHHIIH2xI28x")


def init_reply(major: int, readahead: int, offered: int, *, acl: bool, keeps_pages: bool, locks: bool = False) -> bytes:
    """Return the struct fuse_init_out that answers the kernel's offer.  Raises OSError (EPROTO) if it is incompatible.

    keeps_pages: the kernel may cache pages until we invalidate them
    locks: we handle file locks, instead of the kernel
    """
    if major != MAJOR or not offered & DO_READDIRPLUS:
        raise OSError(errno.EPROTO, "the kernel has an unknown version of FUSE")
    # ATOMIC_O_TRUNC is left out: the kernel would later set its cached size to 0, with no request and no inode lock.
    wanted = ASYNC_READ | BIG_WRITES | DO_READDIRPLUS | MAX_PAGES | EXPORT_SUPPORT | DONT_MASK
    wanted |= ASYNC_DIO | PARALLEL_DIROPS | HANDLE_KILLPRIV_V2 | INIT_EXT | DIRECT_IO_ALLOW_MMAP | CACHE_SYMLINKS
    if acl:
        wanted |= POSIX_ACL
    if not keeps_pages:
        wanted |= AUTO_INVAL_DATA
    if locks:
        wanted |= LOCKS
    time_granularity_ns = 1
    limits = MAX_BACKGROUND, MAX_BACKGROUND, MAX_WRITE, time_granularity_ns, MAX_WRITE // PAGESIZE
    high, low = divmod(offered & wanted, 1 << 32)
    return _INIT_OUT.pack(MAJOR, MINOR, readahead, low, *limits, high)
