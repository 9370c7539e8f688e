"""Inode as C fields, which operations change in place (spec 06 §2)."""

from scoutfs.files.inode import Inode
from scoutfs.files.items import Items

class InodeItem:
    """Mutable inode with the fields and properties of `Inode`.

    Assignments raise OverflowError for a number out of range, and OSError (EOVERFLOW) for a time.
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
        """Set the mtime, and do as `changed` does."""

    def next_data_version(self) -> None:
        """Advance the data version, which wraps at 64 bits."""

    def encode(self, fmt_vers: int) -> bytes:
        """Return the value of the item, in the size of the volume's format version."""

def new_inode_item(ino: int, now: int) -> InodeItem:
    """Return an inode whose four times are `now`, and whose other fields are 0."""

def read_inode_item(items: Items, ino: int, fmt_vers: int) -> InodeItem | None:
    """Return inode `ino`, None if it does not exist.  Raises as `read_inode` does."""
