"""Inodes: encoding, decoding and reading of their items (spec 06 §2)."""

import os
import stat
import struct
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple, Union

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import DamagedItem
from scoutfs.files.items import NUMBER_MAX, Items, damaged, fs_key, key_fields
from scoutfs.format.block import BlockError, FormatError
from scoutfs.format.inode import FIRST_READDIR_POS, InodeFlag, inode_size
from scoutfs.format.keys import FsType

if TYPE_CHECKING:
    from scoutfs.files.inode_item import InodeItem

BLOCK_SIZE = 4096
"""Size of a file data block in bytes."""
SIZE_MAX = (1 << 63) - 1
"""Maximum file size in bytes."""

_NANOSECONDS = 1_000_000_000

_INODE = struct.Struct("<9Q6I" + "qI4x" * 4)

_PROJ = struct.Struct("<Q")


class Inode(NamedTuple):
    """Inode, with the fields of `scoutfs.format.inode.Inode`; times are signed nanoseconds since the epoch.

    rdev: device number, major << 20 | minor
    crtime: time of creation
    proj: project ID, 0 for none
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

    @property
    def is_directory(self) -> bool:
        """True for a directory."""
        return stat.S_ISDIR(self.mode)

    @property
    def is_regular(self) -> bool:
        """True for a regular file."""
        return stat.S_ISREG(self.mode)

    @property
    def is_symlink(self) -> bool:
        """True for a symbolic link; its size is the length of the target plus one."""
        return stat.S_ISLNK(self.mode)

    @property
    def posix_size(self) -> int:
        """`st_size` in bytes: for a symbolic link, without the final NUL that `size` includes (spec 06 §3.5)."""
        return self.size - 1 if self.is_symlink and self.size else self.size

    @property
    def blocks(self) -> int:
        """`st_blocks`: number of 512-byte units, including offline and preallocated blocks."""
        return (self.online_blocks + self.offline_blocks + unwritten_blocks(self)) * (BLOCK_SIZE // 512)

    @property
    def device_number(self) -> int:
        """`st_rdev`: device number of a device node, in the user-space encoding."""
        return os.makedev(self.rdev >> 20, self.rdev & 0xFFFFF)

    @property
    def retention(self) -> bool:
        """True if the retention flag is set, which makes the file immutable."""
        return bool(self.flags & InodeFlag.RETENTION)


AnyInode = Union[Inode, "InodeItem"]
"""Either an immutable or a mutable inode, for functions that only read it."""


def unwritten_blocks(inode: AnyInode) -> int:
    """Return the stored count of a file's preallocated blocks, which is kept in an unused field (spec 07 §2.11)."""
    return max(inode.next_readdir_pos - FIRST_READDIR_POS, 0) if inode.is_regular else 0


def read_inode(items: Items, ino: int, fmt_vers: int) -> Inode | None:
    """Return inode `ino`, or None if it does not exist.  Raises DamagedItem, and errors from reading items."""
    value = items.lookup(fs_key(ino, FsType.INODE))
    return None if value is None else decode_stored_inode(items, ino, value, fmt_vers)


def decode_stored_inode(items: Items, ino: int, value: bytes, fmt_vers: int) -> Inode:
    """Decode the value of an inode item that was read from `items`.  Raises DamagedItem."""
    try:
        return decode_inode(ino, value, fmt_vers)
    except BlockError as error:
        damaged(items, fs_key(ino, FsType.INODE), error)


def read_inodes(items: Items, inos: Iterable[int], fmt_vers: int) -> dict[int, Inode | ScoutfsError]:
    """Return {ino: inode} for the given inodes, omitting missing ones.  An unreadable inode maps to its error.

    Each B-tree leaf is read only once, even if it holds several of the inodes.
    """
    wanted = [fs_key(ino, FsType.INODE) for ino in sorted(set(inos))]
    found: dict[int, Inode | ScoutfsError] = {}
    at = 0
    while at < len(wanted):
        try:
            batch = next(items.batches(wanted[at], wanted[-1]), None)
        except ScoutfsError as error:
            found[_ino_of(wanted[at])] = error
            at += 1
            continue
        if batch is None:
            break
        end = bisect_right(wanted, batch.keys[-1], at)
        for key in wanted[at:end]:
            index = bisect_left(batch.keys, key)
            if batch.keys[index] != key:
                continue
            ino = _ino_of(key)
            try:
                found[ino] = decode_stored_inode(items, ino, batch.values[index], fmt_vers)
            except DamagedItem as error:
                found[ino] = error
        at = end
    return found


def decode_inode(ino: int, value: bytes, fmt_vers: int) -> Inode:
    """Decode the value of an inode item.  Raises BlockError.

    Volumes of format version 2 also contain items of 160 bytes, written by version 1; `proj` is 0 for those.
    """
    size = len(value)
    if size != _INODE.size and (fmt_vers < 2 or size != _INODE.size + _PROJ.size):
        raise BlockError("inode", "length", size, inode_size(fmt_vers))
    *numbers, a_sec, a_nsec, c_sec, c_nsec, m_sec, m_nsec, cr_sec, cr_nsec = _INODE.unpack_from(value)
    times = (
        a_sec * _NANOSECONDS + a_nsec,
        c_sec * _NANOSECONDS + c_nsec,
        m_sec * _NANOSECONDS + m_nsec,
        cr_sec * _NANOSECONDS + cr_nsec,
    )
    (proj,) = _PROJ.unpack_from(value, _INODE.size) if size > _INODE.size else (0,)
    return Inode._make((ino, *numbers, *times, proj))


def encode_inode(inode: Inode, fmt_vers: int) -> bytes:
    """Encode an inode as an item value for the given format version.

    Counters wrap at 64 bits.  Raises FormatError if another field is out of range.
    """
    atime, ctime, mtime, crtime = inode[16:20]
    times = (*divmod(atime, _NANOSECONDS), *divmod(ctime, _NANOSECONDS), *divmod(mtime, _NANOSECONDS))
    numbers: tuple[int, ...] = inode[1:10]
    if max(numbers) > NUMBER_MAX or min(numbers) < 0:
        numbers = tuple(number & NUMBER_MAX for number in numbers)
    try:
        value = _INODE.pack(*numbers, *inode[10:16], *times, *divmod(crtime, _NANOSECONDS))
        return value + _PROJ.pack(inode.proj) if fmt_vers >= 2 else value
    except struct.error as error:
        raise FormatError(f"{inode}: {error}") from error


def _ino_of(key: bytes) -> int:
    return key_fields(key)[1]


_TYPES: Mapping[int, str] = frozendict(
    {
        stat.S_IFIFO: "fifo",
        stat.S_IFCHR: "character device",
        stat.S_IFDIR: "directory",
        stat.S_IFBLK: "block device",
        stat.S_IFREG: "regular file",
        stat.S_IFLNK: "symbolic link",
        stat.S_IFSOCK: "socket",
    }
)


def file_type(mode: int, unknown: str = "unknown") -> str:
    """Return the name of the file type in a mode, or `unknown`."""
    return _TYPES.get(stat.S_IFMT(mode), unknown)
