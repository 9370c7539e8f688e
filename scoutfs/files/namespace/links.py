"""Links and paths of inodes, and targets of symbolic links (spec 06 §3.1, §6.1)."""

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import NamedTuple

from scoutfs.files.errors import TooManyLinks, WrongType
from scoutfs.files.inode import Inode
from scoutfs.files.items import Items, damaged, fs_key, fs_range, key_fields
from scoutfs.format.block import BlockError
from scoutfs.format.btree import MAX_VALUE_SIZE
from scoutfs.format.dirent import DirEntry
from scoutfs.format.keys import FsType, Zone
from scoutfs.format.parts import SYMLINK_MAX_SIZE, join_target
from scoutfs.format.superblock import ROOT_INO


class Link(NamedTuple):
    """Link to inode `ino`: the entry `name` at position `pos` of directory `dir_ino`, with a `DirentType`."""

    dir_ino: int
    pos: int
    ino: int
    type: int
    name: bytes


def links(items: Items, ino: int, dir_ino: int = 0, pos: int = 0) -> Iterator[Link]:
    """Yield the links of inode `ino`, ordered by (directory, position), starting at (`dir_ino`, `pos`).

    The root has no links.  Raises DamagedItem, and errors from reading items.
    """
    _, last = fs_range(ino, FsType.LINK_BACKREF)
    for key, value in items.items(fs_key(ino, FsType.LINK_BACKREF, dir_ino, pos), last):
        try:
            entry = DirEntry.parse(value, "link")
        except BlockError as error:
            damaged(items, key, error)
        _, _, _, in_dir, at, _ = key_fields(key)
        yield Link(in_dir, at, ino, entry.type, entry.name)


def links_among(changes: Iterable[tuple[bytes, bytes]]) -> Iterator[Link]:
    """Yield the links created by a set of item changes, given as (key, value).  An empty value is a deletion."""
    for key, value in changes:
        zone, ino, type, dir_ino, pos, _ = key_fields(key)
        if zone == Zone.FS and type == FsType.LINK_BACKREF and value:
            entry = DirEntry.parse(value, "link")
            yield Link(dir_ino, pos, ino, entry.type, entry.name)


def parent(items: Items, ino: int) -> int | None:
    """Return the directory of the first link of `ino`, or None if it has no link.  Raises the errors of `links`."""
    first = next(links(items, ino), None)
    return None if first is None else first.dir_ino


def paths(items: Items, ino: int, dir_ino: int = 0, pos: int = 0) -> Iterator[tuple[bytes, Link]]:
    """Yield the paths of inode `ino`, relative to the root and without a leading slash, each with its link.

    Starts with the first link at or after (`dir_ino`, `pos`).  Raises TooManyLinks if the parents do not lead to the
    root, and the errors of `links`.
    """
    for link in links(items, ino, dir_ino, pos):
        yield b"/".join([*_names_up_to(items, link.dir_ino), link.name]), link


def _names_up_to(items: Items, dir_ino: int) -> list[bytes]:
    """Return the names of the directories from the root, which has no name, down to directory `dir_ino`."""
    names: list[bytes] = []
    visited = set()
    while dir_ino != ROOT_INO:
        link = next(links(items, dir_ino), None)
        if link is None or dir_ino in visited:
            raise TooManyLinks(f"the parents of directory {dir_ino} do not lead to the root")
        visited.add(dir_ino)
        names.append(link.name)
        dir_ino = link.dir_ino
    return names[::-1]


_PARTS_MAX = -(-SYMLINK_MAX_SIZE // MAX_VALUE_SIZE)


def read_target(items: Items, inode: Inode) -> bytes:
    """Return the target of a symbolic link.

    Raises WrongType for any other inode, DamagedItem, and errors from reading items.
    """
    if not inode.is_symlink:
        raise WrongType(f"inode {inode.ino} is not a symbolic link")
    try:
        found = islice(items.items(*fs_range(inode.ino, FsType.SYMLINK)), _PARTS_MAX + 1)
        parts = [value for _, value in found]
        return join_target(parts, inode.size, "target")
    except BlockError as error:
        damaged(items, fs_key(inode.ino, FsType.SYMLINK), error)
