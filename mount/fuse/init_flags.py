"""The reply to FUSE_INIT, the kernel's first request, in which we choose the protocol features."""

import contextlib
import errno
import struct
from mmap import PAGESIZE
from pathlib import Path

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
REQUEST_TIMEOUT = 1 << 42
"""We, rather than the host's default, say how long a request may wait before the kernel aborts the whole connection."""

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
LONGEST_TIMEOUT = 0xFFFF
"""Longest request timeout that a reply can name, in seconds.  It cannot ask for none."""
SETTINGS = "/proc/sys/fs/fuse"
"""Directory of the host's FUSE settings."""

_INIT_OUT = struct.Struct("=IIIIHHIIH2xI4xH22x")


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
    return _reply(readahead, offered, wanted, MAX_WRITE)


def plain_init_reply(offered: int, max_write: int) -> bytes:
    """Return the struct fuse_init_out for a connection that needs no optional feature."""
    return _reply(0, offered, INIT_EXT, max_write)


def timeout_warning() -> str:
    """Return a warning if the host limits the time for which a request may wait; otherwise an empty string."""
    for name, seconds in (("max_request_timeout", 0), ("default_request_timeout", LONGEST_TIMEOUT)):
        if value := _setting(name):
            effect = f"Linux ends this mount if a request, such as for a file lock, waits for {seconds or value} s"
            return f"fs.fuse.{name} is set, so {effect}: set it to 0, and mount again"
    return ""


def _reply(readahead: int, offered: int, wanted: int, max_write: int) -> bytes:
    # A request for a file lock or for offline data may wait for any time.  But naming a timeout would create one on a
    # host that has none.
    has_timeout = bool(offered & REQUEST_TIMEOUT and _setting("default_request_timeout"))
    if has_timeout:
        wanted |= REQUEST_TIMEOUT
    time_granularity_ns = 1
    limits = MAX_BACKGROUND, MAX_BACKGROUND, max_write, time_granularity_ns, max_write // PAGESIZE
    high, low = divmod(offered & wanted, 1 << 32)
    return _INIT_OUT.pack(MAJOR, MINOR, readahead, low, *limits, high, LONGEST_TIMEOUT if has_timeout else 0)


def _setting(name: str) -> int:
    """Return one of the host's FUSE settings, or 0 if it has no such setting, as before Linux 6.15."""
    with contextlib.suppress(OSError):
        return int(Path(SETTINGS, name).read_text())
    return 0
