# cython: annotation_typing=False, auto_pickle=False
"""Directory entries: lookup by name and listing by position (spec 06 §3)."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

from scoutfs.files.errors import DamagedItem, NameTooLong, TooManyCollisions
from scoutfs.files.items import COLLISIONS_MAX, NUMBER_MAX, Items, damaged, fs_key, fs_range, key_fields, key_of
from scoutfs.files.namespace.links import parent
from scoutfs.format.block import BlockError
from scoutfs.format.dirent import (
    FIRST_POS,
    HEADER_SIZE,
    LAST_POS,
    NAME_MAX,
    DirEntry,
    DirentType,
    entry_header,
    is_possible_name,
)
from scoutfs.format.hashes import dirent_name_hash
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.btree import after

_FS, _DIRENT = Zone.FS, FsType.DIRENT
_D_TYPES: dict[int, int] = {
    DirentType.FIFO: 1,
    DirentType.CHR: 2,
    DirentType.DIR: 4,
    DirentType.BLK: 6,
    DirentType.REG: 8,
    DirentType.LNK: 10,
    DirentType.SOCK: 12,
    DirentType.WHT: 14,
}

POSITION_END = 2**63 - 1
"""Maximum offset for readdir(2); all entries have lower positions."""


class Listed(NamedTuple):
    """Directory entry as returned by `list_batch`: like `DirectoryEntry`, but without `next_pos`."""

    name: bytes
    ino: int
    type: int
    pos: int


class DirectoryEntry(NamedTuple):
    """Entry in a directory listing.

    type: a `DirentType`, or an unknown number
    pos: position of the entry
    next_pos: position at which to continue the listing, `d_off` of getdents(2)
    """

    name: bytes
    ino: int
    type: int
    pos: int
    next_pos: int

    @property
    def d_type(self) -> int:
        """File type as a `DT_*` value of readdir(3); 0 if unknown."""
        return d_type(self.type)


def d_type(type: int) -> int:
    """Convert an on-disk entry type to a `DT_*` value of readdir(3); 0 if it is unknown."""
    return _D_TYPES.get(type, 0)


def find_entry(items: Items, dir_ino: int, name: bytes, to_add: bool = False) -> DirEntry | None:
    """Return the entry `name` of a directory, or None if it does not exist; `.` and `..` are not stored.

    to_add: raise TooManyCollisions if the name does not exist and cannot be added

    Raises NameTooLong, DamagedItem, and errors from reading items.
    """
    if len(name) > NAME_MAX:
        raise NameTooLong(f"a name of {len(name)} bytes is too long: the maximum is {NAME_MAX}")
    hash = dirent_name_hash(name)
    first, last = key_of(_FS, dir_ino, _DIRENT, hash, 0, 0), key_of(_FS, dir_ino, _DIRENT, hash, NUMBER_MAX, 255)
    collisions = 0
    while (found := items.next(first, last)) is not None:
        entry = _parsed(items, found[0], found[1])
        if entry.name == name:
            return entry
        first = after(found[0])
        collisions += 1
    if to_add and collisions >= COLLISIONS_MAX:
        raise TooManyCollisions(dir_ino, name)
    return None


def entry_ino(items: Items, dir_ino: int, name: bytes) -> int | None:
    """Return the inode number that a name in a directory refers to, also `.` and `..`, or None if there is none."""
    if name == b".":
        return dir_ino
    if name == b"..":
        return dir_ino if dir_ino == ROOT_INO else parent(items, dir_ino) or dir_ino
    entry = find_entry(items, dir_ino, name)
    return None if entry is None else entry.ino


def list_directory(items: Items, dir_ino: int, pos: int = 0) -> Iterator[DirectoryEntry]:
    """Yield the entries starting at position `pos`: `.` and `..` at 0 and 1, then the others in order of creation.

    Continue with the `next_pos` of the last entry used.  The parent of an unlinked directory is the directory itself.
    Raises DamagedItem, and errors from reading items.
    """
    pending: tuple[bytes, int, int, int] | None = None
    if pos <= 0:
        yield DirectoryEntry(b".", dir_ino, DirentType.DIR, 0, 1)
    if pos <= 1:
        up = dir_ino if dir_ino == ROOT_INO else parent(items, dir_ino) or dir_ino
        pending = (b"..", up, int(DirentType.DIR), 1)
    if pos > LAST_POS:
        return
    _, last = fs_range(dir_ino, FsType.READDIR)
    for key, value in items.items(fs_key(dir_ino, FsType.READDIR, max(pos, FIRST_POS)), last):
        entry = _parsed(items, key, value)
        at = key_fields(key)[3]
        if pending:
            yield DirectoryEntry(*pending, at)
        pending = (entry.name, entry.ino, entry.type, at)
    if pending:
        yield DirectoryEntry(*pending, pending[3] + 1)


def unlisted(dir_ino: int, entry: DirectoryEntry) -> DamagedItem | None:
    """Return an error if an entry cannot be passed to readdir(2), otherwise None.

    Linux rejects the whole buffer if a single entry has an invalid name.
    """
    if entry.pos >= POSITION_END:
        problem = f"its position {entry.pos} is out of range"
    elif entry.pos >= FIRST_POS and not is_possible_name(entry.name):
        problem = "the name is invalid"
    else:
        return None
    return DamagedItem(f"entry {entry.name!r} of directory {dir_ino}: {problem}")


def list_batch(items: Items, dir_ino: int, pos: int, limit: int) -> list[Listed]:
    """Return up to `limit` entries starting at position `pos`, without `.` and `..`; an empty list at the end.

    Continue at the position after the last entry.  Raises DamagedItem, and errors from reading items.
    """
    batch = next(items.batches(fs_key(dir_ino, FsType.READDIR, pos), fs_range(dir_ino, FsType.READDIR)[1]), None)
    if batch is None:
        return []
    listed = []
    for key, value in zip(batch.keys[:limit], batch.values[:limit]):
        if not HEADER_SIZE < len(value) <= HEADER_SIZE + NAME_MAX:
            damaged(items, key, f"a directory entry of {len(value)} bytes")
        ino, type = entry_header(value)
        listed.append(Listed(value[HEADER_SIZE:], ino, type, key_fields(key)[3]))
    return listed


def list_by_hash(items: Items, dir_ino: int) -> Iterator[Listed]:
    """Yield the entries of a directory in name hash order, by reading its lookup items.

    Raises DamagedItem, and errors from reading items.
    """
    for key, value in items.items(*fs_range(dir_ino, FsType.DIRENT)):
        entry = _parsed(items, key, value)
        yield Listed(entry.name, entry.ino, entry.type, entry.pos)


def _parsed(items: Items, key: bytes, value: bytes) -> DirEntry:
    try:
        return DirEntry.parse(value, "directory entry")
    except BlockError as error:
        damaged(items, key, error)
