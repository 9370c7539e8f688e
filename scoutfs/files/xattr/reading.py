"""Reading and listing extended attributes (spec 06 §4)."""

from collections.abc import Iterator
from typing import NamedTuple

from scoutfs.files.errors import TooManyCollisions
from scoutfs.files.items import COLLISIONS_MAX, Items, damaged, fs_key, fs_range, key_fields
from scoutfs.files.xattr.tags import is_hidden
from scoutfs.format.block import BlockError
from scoutfs.format.hashes import xattr_name_hash
from scoutfs.format.keys import FsType
from scoutfs.format.xattr import HEADER_SIZE, NAME_MAX, Xattr, join_xattr, xattr_name, xattr_size


class XattrName(NamedTuple):
    """Entry in a listing of xattrs, which is ordered by `hash` and `id`.  `size` is the value's length in bytes."""

    name: bytes
    hash: int
    id: int
    size: int

    @property
    def hidden(self) -> bool:
        """True if listxattr(2) omits the attribute."""
        return is_hidden(self.name)


class StoredXattr(NamedTuple):
    """Xattr as stored on disk: its ID, and the values of the items (parts) that it is split into."""

    id: int
    parts: list[bytes]


def find_xattr(items: Items, ino: int, name: bytes) -> bytes | None:
    """Return the value of an xattr, given its full name such as `user.x`; None if it does not exist.

    Raises DamagedItem, and errors from reading items.
    """
    found = locate_xattr(items, ino, name)
    return None if found is None else stored_value(items, ino, name, found)


def locate_xattr(items: Items, ino: int, name: bytes, *, to_add: bool = False) -> StoredXattr | None:
    """Return the stored parts of the attribute `name`, or None if it does not exist.

    to_add: raise TooManyCollisions if the attribute does not exist and cannot be added

    Raises the errors of `find_xattr`.
    """
    if not 1 <= len(name) <= NAME_MAX:
        return None
    parts: list[bytes] = []
    at = None
    collisions = 0
    for key, value in items.items(*fs_range(ino, FsType.XATTR, xattr_name_hash(name))):
        id, part = key_fields(key)[4:]
        if id != at and parts:
            break
        if id != at:
            at = id
            if part:
                damaged(items, key, "part 0 is missing")
            if _name(items, key, value) != name:
                collisions += 1
                continue
        elif not parts:
            continue
        if part != len(parts):
            damaged(items, key, f"part {len(parts)} is missing")
        parts.append(value)
    if to_add and not parts and collisions >= COLLISIONS_MAX:
        raise TooManyCollisions(ino, name)
    return StoredXattr(at or 0, parts) if parts else None


def stored_value(items: Items, ino: int, name: bytes, found: StoredXattr) -> bytes:
    """Return the value of an attribute from its stored parts.  Raises DamagedItem."""
    return _joined(items, fs_key(ino, FsType.XATTR, xattr_name_hash(name), found.id), found.parts).value


def list_xattrs(items: Items, ino: int, hash: int = 0, id: int = 0) -> Iterator[XattrName]:
    """Yield all attributes of an inode, including hidden ones, ordered by hash and id, starting at (`hash`, `id`).

    Raises DamagedItem, and errors from reading items.
    """
    _, last = fs_range(ino, FsType.XATTR)
    listed = (-1, -1)
    for key, value in items.items(fs_key(ino, FsType.XATTR, hash, id), last):
        _, _, _, at_hash, at_id, part = key_fields(key)
        if part and (at_hash, at_id) == listed:
            continue
        if part:
            damaged(items, key, "part 0 is missing")
        listed = at_hash, at_id
        name = _name(items, key, value)
        yield XattrName(name, at_hash, at_id, xattr_size(value, "attribute") - HEADER_SIZE - len(name))


def read_xattrs(items: Items, ino: int) -> Iterator[Xattr]:
    """Yield all attributes of an inode with their values, including hidden ones, ordered by hash and id.

    Raises DamagedItem, and errors from reading items.
    """
    parts: list[bytes] = []
    at = (0, 0)
    for key, value in items.items(*fs_range(ino, FsType.XATTR)):
        _, _, _, hash, id, part = key_fields(key)
        if parts and (hash, id) != at:
            yield _joined(items, fs_key(ino, FsType.XATTR, *at), parts)
            parts = []
        at = hash, id
        if part != len(parts):
            damaged(items, key, f"part {len(parts)} is missing")
        parts.append(value)
    if parts:
        yield _joined(items, fs_key(ino, FsType.XATTR, *at), parts)


def _name(items: Items, key: bytes, value: bytes) -> bytes:
    try:
        return xattr_name(value, "attribute")
    except BlockError as error:
        damaged(items, key, error)


def _joined(items: Items, key: bytes, parts: list[bytes]) -> Xattr:
    try:
        return join_xattr(parts, "attribute")
    except BlockError as error:
        damaged(items, key, error)
