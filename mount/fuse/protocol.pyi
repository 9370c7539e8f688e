"""Type stubs for the compiled module `protocol.pyx`."""

from typing import Any

import trio

from scoutfs.files.inode import AnyInode

def node_of(ino: int) -> int:
    """Return the FUSE node ID for an inode number.  0 maps to 0.

    The node ID is the inode number with its 32-bit halves swapped, which makes file handles compatible with the kernel
    module's (spec 06 §3.7).  The root must have node ID 1, so inode 2**32 gets 2**64 - 1 instead.
    """

def ino_of(node: int) -> int:
    """Return the inode number for a FUSE node ID.  The unused node ID 2**32 maps to 2**64 - 1, which no inode has."""

class Request:
    """A FUSE request from the kernel.  Its string form, used in the log, omits written data, which may be confidential.

    unique: the request's ID, by which the kernel can interrupt it
    ino: the target inode, or the parent directory if the request carries a name
    uid, gid, pid: the calling thread.  `pid` is 0 if there is none, or if it is outside our PID namespace.
    umask: the caller's umask, for requests that create a file
    flags: for a WRITE, the open(2) flags as modified by fcntl(2) and pwritev2(2).  O_DIRECT is set only if the write
        really bypasses the page cache.
    pages: the READ fills the page cache, or the WRITE writes back dirty mapped pages (and so has no caller or flags)
    kills_set_ids: the caller of a write or truncate lacks CAP_FSETID
    wants_birth_time: the GETATTR has arrived as a STATX, whose reply also carries the birth time
    is_queued: the WRITE is in the backlog, so its handler must leave the work to the awaitable that it returns
    new_ino: number that the handler has drawn for a new inode and keeps when it is called again, or 0
    name, arguments: the name of the handler, and the arguments that it receives before the request itself
    scope: once the request has suspended, this is cancelled if the caller is killed or the connection ends
    interruptible: a scope that any signal cancels, used for waits such as for a file lock
    """

    unique: int
    ino: int
    uid: int
    gid: int
    pid: int
    umask: int
    flags: int
    pages: bool
    kills_set_ids: bool
    wants_birth_time: bool
    is_queued: bool
    new_ino: int
    name: str
    arguments: tuple[Any, ...]
    scope: trio.CancelScope
    interruptible: trio.CancelScope | None
    def __init__(
        self, name: str = "", arguments: tuple[Any, ...] = (), *, uid: int = 0, gid: int = 0, pid: int = 0
    ) -> None: ...

class Entry:
    """A reply with an inode's attributes, plus its dentry if the request carries a name.  Inode 0 means "not found".

    Timeouts are in seconds, times in nanoseconds, and blocks in 512-byte units.  Raises OverflowError.

    has_birth_time: a STATX reply reports `birth_time`.  Control files and inodes with a crtime of 0 have none.
    """

    entry_timeout: float
    attr_timeout: float
    st_ino: int
    st_mode: int
    st_uid: int
    st_size: int
    generation: int
    birth_time: int
    has_birth_time: bool
    def __init__(
        self, timeout: float, ino: int = 0, mode: int = 0, nlink: int = 1, uid: int = 0, gid: int = 0, rdev: int = 0,
        size: int = 0, blocks: int = 0, atime: int = 0, mtime: int = 0, ctime: int = 0,
    ) -> None: ...  # fmt: skip
    def show_atime(self, atime: int | None) -> None:
        """Replace the access time, unless `atime` is None."""

def attributes_of(inode: AnyInode, timeout: float) -> Entry:
    """Return the attributes of an inode, which the kernel may cache for `timeout` seconds.

    Raises OSError (EOVERFLOW) if the size is too large for stat(2).
    """

class OpenReply:
    """The reply to an open request, with its FOPEN_* flags.  The dispatcher fills in the file handle."""

    def __init__(self, direct_io: bool = False, keep_cache: bool = False, noflush: bool = False) -> None: ...

class DirectoryReply:
    """Reply to READDIRPLUS, of at most `size` bytes."""

    def __init__(self, size: int) -> None: ...
    def add(self, name: bytes, entry: Entry, next_pos: int) -> bool:
        """Add an entry with its attributes; return False if there is no room for it."""

    def add_names(self, encoded: list[bytes], start: int, end: int) -> int:
        """Add the padded fuse_dirent structures `encoded[start:end]`.  Return the index of the first one not added."""

    def contents(self) -> memoryview: ...

def send_each(fd: int, messages: bytes) -> None:
    """Write concatenated, size-prefixed messages to `fd` one at a time, with the GIL released.  Errors are ignored."""
