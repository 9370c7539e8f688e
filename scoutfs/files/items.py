"""Keys of file items, and the interface for reading items (spec 06 §1.1).

Keys are passed in *sort form*: big-endian bytes that compare in the same order as the keys.
"""

import struct
from collections.abc import Callable, Iterator
from typing import NoReturn, Protocol

from scoutfs.files.errors import DamagedItem
from scoutfs.format.block import FormatError
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.metadata.blocks import BlockReader
from scoutfs.metadata.snapshot import Batch

_KEY = struct.Struct(">BQBQQB")
key_of = _KEY.pack
"""Return the sort form of a key from its fields: zone, first, type, second, third, fourth."""
key_fields: Callable[[bytes], tuple[int, int, int, int, int, int]] = _KEY.unpack
"""Return the fields of a key from its sort form, in the order of `key_of`."""
_FS = int(Zone.FS)
_ENTRY_TYPES = frozenset({int(FsType.DIRENT), int(FsType.READDIR)})
NUMBER_MAX = 2**64 - 1
"""Greatest value of a key field."""
COLLISIONS_MAX = 64
"""Maximum number of entries or attributes of one inode whose names have the same hash.

A lookup reads them all, and the format's hashes have no secret, so anyone can compute such names.
"""


class Items(Protocol):
    """Read access to a volume's items by key (in sort form), as provided by a `Snapshot` or a `Forest`."""

    blocks: BlockReader

    def lookup(self, key: bytes) -> bytes | None:
        """Return the value of the item with `key`, or None if there is none."""

    def next(self, key: bytes, last: bytes = ...) -> tuple[bytes, bytes] | None:
        """Return (key, value) of the first item from `key` to `last`, or None if there is none."""

    def items(self, first: bytes = ..., last: bytes = ...) -> Iterator[tuple[bytes, bytes]]:
        """Yield (key, value) of the items from `first` to `last`, in ascending order."""

    def batches(self, first: bytes = ..., last: bytes = ...) -> Iterator[Batch]:
        """Yield the items from `first` to `last` in batches, none of them empty, in ascending order."""


def fs_key(ino: int, type: FsType, second: int = 0, third: int = 0, fourth: int = 0) -> bytes:
    """Return the key, in sort form, of an item that belongs to inode `ino`."""
    return _KEY.pack(_FS, ino, type, second, third, fourth)


def fs_range(ino: int, type: FsType, second: int | None = None) -> tuple[bytes, bytes]:
    """Return the first and last possible key of an inode's items of one type.

    second: if given, restrict the range to keys that have this value in their `second` field
    """
    low, high = (0, NUMBER_MAX) if second is None else (second, second)
    return key_of(_FS, ino, type, low, 0, 0), key_of(_FS, ino, type, high, NUMBER_MAX, 255)


def without_entries(items: Items, first_ino: int, last_ino: int) -> Iterator[tuple[bytes, bytes]]:
    """Yield the items of a range of inodes, skipping directory entries."""
    first = fs_key(first_ino, FsType.INODE)
    _, last = fs_range(last_ino, FsType.DATA_EXTENT)
    while True:
        for key, value in items.items(first, last):
            _, ino, type, *_ = key_fields(key)
            if type in _ENTRY_TYPES:
                first = fs_key(ino, FsType.LINK_BACKREF)
                break
            yield key, value
        else:
            return


def item_name(items: Items, key: bytes) -> str:
    """Return a description of an item for error messages, with its device and key."""
    return f"{items.blocks.device.path}: item {Key.from_sort_bytes(key)}"


def damaged(items: Items, key: bytes, error: FormatError | str) -> NoReturn:
    """Raise DamagedItem for the item with `key`; `error` describes the damage."""
    text = f"{item_name(items, key)}: {error}"
    if isinstance(error, FormatError):
        raise DamagedItem(text) from error
    raise DamagedItem(text)
