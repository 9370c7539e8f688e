"""Mutable inode stored in C fields, which operations modify in place (spec 06 §2)."""

from scoutfs.files.inode import Inode
from scoutfs.files.items import Items

class InodeItem:
    """Mutable inode with the fields and properties of `Inode`.

    Assigning an out-of-range value raises OverflowError, or OSError (EOVERFLOW) for a time.
    """

    ino: int
    size: int
    meta_seq: int
    data_seq: int
    data_version: int
    online_blocks: int
    offline_blocks: int
    next_readdir_pos: int
    next_xattr_id: int
    version: int
    nlink: int
    uid: int
    gid: int
    mode: int
    rdev: int
    flags: int
    atime: int
    ctime: int
    mtime: int
    crtime: int
    proj: int
    is_directory: bool
    is_regular: bool
    is_symlink: bool
    posix_size: int
    retention: bool

    def __init__(self, inode: Inode) -> None: ...
    def frozen(self) -> Inode:
        """Return an immutable copy."""

    def changed(self, now: int) -> None:
        """Set the ctime, and advance the version, which wraps at 64 bits."""

    def modified(self, now: int) -> None:
        """Set the mtime and the ctime, and advance the version."""

    def next_data_version(self) -> None:
        """Advance the data version, which wraps at 64 bits."""

    def encode(self, fmt_vers: int) -> bytes:
        """Encode the inode as an item value for the given format version."""

def new_inode_item(ino: int, now: int) -> InodeItem:
    """Return an inode whose four times are `now`, and whose other fields are 0."""

def read_inode_item(items: Items, ino: int, fmt_vers: int) -> InodeItem | None:
    """Return inode `ino`, or None if it does not exist.  Raises the errors of `read_inode`."""
