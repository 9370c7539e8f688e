"""Registry of damage: functions that damage a real volume with valid checksums, and the findings that must follow.

The expected findings include the documented consequences of each damage (docs/reference/fsck-findings.md).
"""

import stat
import struct
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from scoutfs.format.btree import read_items
from scoutfs.format.dirent import DirentType
from scoutfs.format.keys import FsType, Key, Zone
from tests.format.blocks import Given
from tests.fsck.corruption import SMALL, Corruption

RICH, CRASHED = SMALL, "crash1-D_merge"

SIZE, META_SEQ, ONLINE, OFFLINE, NEXT_POS, NEXT_XATTR, NLINK, GID, MODE, FLAGS = 0, 8, 32, 40, 48, 56, 72, 80, 84, 92
MTIME = 128
"""Offsets of fields in an inode."""
DIRENT_HASH, DIRENT_POS, DIRENT_TYPE, DIRENT_NAME = 8, 16, 24, 32
XATTR_HEADER = 8
"""Size of the header before the name of an attribute."""


@dataclass(frozen=True)
class Damage:
    """Damage and its expected findings.

    do: damages the volume
    errors: codes of exactly the errors that a check must report
    notes: codes of notes that it must report, among others
    """

    name: str
    volume: str
    do: Callable[[Corruption], None]
    errors: frozenset[str]
    notes: frozenset[str]


DAMAGE: dict[str, Damage] = {}


def damage(
    *errors: str, notes: tuple[str, ...] = (), volume: str = RICH
) -> Callable[[Callable[[Corruption], None]], Callable[[Corruption], None]]:
    """Register a function that damages a volume."""

    def register(do: Callable[[Corruption], None]) -> Callable[[Corruption], None]:
        DAMAGE[do.__name__] = Damage(do.__name__, volume, do, frozenset(errors), frozenset(notes))
        return do

    return register


def inode_key(ino: int) -> Key:
    """Return the key of an inode."""
    return Key(Zone.FS, ino, FsType.INODE)


def number(value: bytes, offset: int, form: str = "Q") -> int:
    """Unpack a number from a value."""
    return int(struct.unpack_from("<" + form, value, offset)[0])


def inodes(c: Corruption, kind: int, *, having: FsType | None = None, nlink: int = 0) -> list[int]:
    """Return the inodes with a file type, except the root.

    having: only inodes with items of this type
    nlink: only inodes with this link count, 0 for any
    """
    having_inos = {key.first for key in c.items() if key.zone == Zone.FS and key.type == having}
    return [
        key.first
        for key, stored in c.items().items()
        if key.zone == Zone.FS
        and key.type == FsType.INODE
        and key.first > 1
        and stat.S_IFMT(number(stored.value, MODE, "I")) == kind
        and (having is None or key.first in having_inos)
        and (not nlink or number(stored.value, NLINK, "I") == nlink)
    ]


def a_file(c: Corruption, **wanted: Any) -> int:
    """Return a regular file."""
    return inodes(c, stat.S_IFREG, **wanted)[0]


def a_mapped_file(c: Corruption) -> int:
    """Return a regular file whose first extent has written blocks on the device."""
    for ino in inodes(c, stat.S_IFREG, having=FsType.DATA_EXTENT, nlink=1):
        value = c.items()[c.of(ino, FsType.DATA_EXTENT)[0]].value
        if number(value, 0) and not value[8]:
            return ino
    raise LookupError


def a_directory(c: Corruption) -> int:
    """Return a directory with entries, except the root."""
    return inodes(c, stat.S_IFDIR, having=FsType.DIRENT)[0]


def an_entry(c: Corruption, kind: DirentType = DirentType.REG, *, nlink: int = 1) -> tuple[Key, Key, Key]:
    """Return the three keys of an entry whose inode has `nlink` links: by name, by position, by inode."""
    for key, stored in c.items().items():
        if key.zone != Zone.FS or key.type != FsType.DIRENT or stored.value[DIRENT_TYPE] != kind or key.first == 1:
            continue
        ino = number(stored.value, 0)
        if nlink and number(c.items()[inode_key(ino)].value, NLINK, "I") != nlink:
            continue
        return key, *others(key, ino)
    raise LookupError


def others(key: Key, ino: int) -> tuple[Key, Key]:
    """Return the keys by position and by inode of the entry with the key `key`."""
    readdir = Key(Zone.FS, key.first, FsType.READDIR, key.third)
    return readdir, Key(Zone.FS, ino, FsType.LINK_BACKREF, key.first, key.third)


def add(c: Corruption, ino: int, offset: int, change: int, form: str = "Q") -> None:
    """Add `change` to a field of an inode; earlier changes are kept."""
    key = inode_key(ino)
    blkno = c.items()[key].blkno

    def change_item(items: dict[Key, Given]) -> None:
        value = bytearray(items[key].value)
        struct.pack_into("<" + form, value, offset, number(value, offset, form) + change)
        items[key] = Given(key, bytes(value), items[key].seq)

    c.rewrite(blkno, change_item)


def first_leaf(c: Corruption) -> int:
    """Return the first leaf of the volume's tree, which has items of the inode index."""
    return c.path()[-1]


def item_offset(c: Corruption, blkno: int, place: int) -> int:
    """Return the offset in a block of the item with index `place` in key order."""
    return read_items(c.block(blkno), "").items[place].offset
