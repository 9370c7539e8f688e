"""Types of the compiled module `protocol.pyx`."""

from typing import Any

import trio

from scoutfs.files.inode import AnyInode

def node_of(ino: int) -> int:
    """Return the node id by which the kernel knows an inode; 0 for 0.

    It is the inode number with its halves exchanged, so that the kernel understands the original's file handles (spec
    06 §3.7).  The root must have node id 1, so inode 2**32 gets 2**64 - 1.
    """

def ino_of(node: int) -> int:
    """Return the inode number of a node id; 2**64 - 1, which no inode has, for the unused node id 2**32."""

class Request:
    """Request of the kernel.  Its text for the log leaves out written data, which may be confidential.

    unique: number by which the kernel interrupts it
    ino: inode that it is sent to; the directory, if it has a name
    uid, gid, pid: the calling thread; `pid` is 0 if there is none, or this pid namespace cannot see it
    umask: that of the caller, for requests that create
    flags: for a WRITE, the flags of open(2) as fcntl(2) and pwritev2(2) have changed them.  O_DIRECT is set only if the
        bytes pass the page cache by.
    pages: a READ fills the page cache; a WRITE has dirty pages of a mapping, and neither caller nor flags
    kills_set_ids: the caller of a write or a truncation lacks CAP_FSETID
    name, arguments: its handler, and what that gets before the request itself
    scope: is cancelled when the caller is killed or the connection ends, once the request has suspended
    interruptible: scope that any signal cancels, for the wait for a file lock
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
    name: str
    arguments: tuple[Any, ...]
    scope: trio.CancelScope
    interruptible: trio.CancelScope | None
    def __init__(
        self, name: str = "", arguments: tuple[Any, ...] = (), *, uid: int = 0, gid: int = 0, pid: int = 0
    ) -> None: ...

class Entry:
    """Reply with the attributes of an inode, and with its dentry if the request has a name; inode 0 does not exist.

    Timeouts are in seconds, times in nanoseconds, blocks have 512 bytes.  Raises OverflowError.
    """

    entry_timeout: float
    attr_timeout: float
    st_ino: int
    st_mode: int
    st_uid: int
    st_size: int
    generation: int
    def __init__(
        self, timeout: float, ino: int = 0, mode: int = 0, nlink: int = 1, uid: int = 0, gid: int = 0, rdev: int = 0,
        size: int = 0, blocks: int = 0, atime: int = 0, mtime: int = 0, ctime: int = 0,
    ) -> None: ...  # fmt: skip

def attributes_of(inode: AnyInode, timeout: float) -> Entry:
    """Return the attributes of an inode, which the kernel may cache for `timeout` seconds.

    Raises OSError (EOVERFLOW) for a size that stat(2) cannot show.
    """

class OpenReply:
    """Reply that opens a file, with the flags FOPEN_*; the dispatcher adds the handle."""

    def __init__(self, direct_io: bool = False, keep_cache: bool = False, noflush: bool = False) -> None: ...

class DirectoryReply:
    """Reply to READDIRPLUS, of at most `size` bytes."""

    def __init__(self, size: int) -> None: ...
    def add(self, name: bytes, entry: Entry, next_pos: int) -> bool:
        """Add an entry with its attributes; return False if there is no room for it."""

    def add_names(self, encoded: list[bytes], start: int, end: int) -> int:
        """Add `encoded[start:end]`, each a padded struct fuse_dirent; return the index of the first without room."""

    def contents(self) -> memoryview: ...

def send_each(fd: int, messages: bytes) -> None:
    """Write each of the concatenated messages, which start with their size, without the GIL; errors are ignored."""
