"""Keys and values of items in the trees that only the server writes (spec 03 §5.5 to §5.7)."""

from typing import Any

from construct import Container

from scoutfs.errors import ScoutfsError
from scoutfs.format.keys import Key, SrchType, Zone
from scoutfs.metadata.btree import TreeItem
from scoutfs.metadata.log_trees import wrong_size
from scoutfs.metadata.shared_trees.volume import ServerVolume

KEY_MAX = Key.ONES.first


class Declined(ScoutfsError):
    """A refusal of a request, raised before anything has been modified."""


def log_trees_key(rid: int, nr: int) -> bytes:
    """Return the key of a `scoutfs.format.logs.LogTrees`."""
    return Key(Zone.LOG_TREES, rid, 0, nr).sort_bytes


def mounted_client_key(rid: int) -> bytes:
    """Return the key of a `scoutfs.format.quorum.MountedClient`."""
    return Key(Zone.MOUNTED_CLIENT, rid).sort_bytes


def srch_key(type: SrchType, second: int, third: int = 0) -> bytes:
    """Return the key of a search file, or of a compaction."""
    return Key(Zone.SRCH, 0, type, second, third).sort_bytes


def merge_key(zone: Zone, first: int = 0, second: int = 0) -> bytes:
    """Return the key of a log merge item: the status, a request, a completion or a tree to be freed."""
    return Key(zone, first, 0, second).sort_bytes


def range_key(start: bytes) -> bytes:
    """Return the item key for the merge range that starts at `start`.  The zone of `start` is dropped."""
    return bytes([Zone.LOG_MERGE_RANGE]) + start[1:]


def zone_bounds(zone: Zone, first: int | None = None) -> tuple[bytes, bytes]:
    """Return the lowest and highest keys in a zone, optionally limited to keys with the given first field."""
    low, high = (0, KEY_MAX) if first is None else (first, first)
    return Key(zone, low).sort_bytes, Key(zone, high, 255, KEY_MAX, KEY_MAX, 255).sort_bytes


def parsed(declaration: Any, item: TreeItem, volume: ServerVolume) -> Container[Any]:
    """Parse an item's value as the struct `declaration`.  Raises DamagedBlock if the size is wrong."""
    if len(item.value) != declaration.sizeof():
        path = volume.writer.reader.device.path
        raise wrong_size(path, item.key, item.value, declaration.sizeof())
    return declaration.parse(item.value)


def stored_key(sort_form: bytes) -> dict[str, Any]:
    """Return the fields of a `scoutfs.format.keys.KeyStruct` for a key in sort form."""
    key = Key.from_sort_bytes(sort_form)
    return {name: getattr(key, name) for name in ("first", "second", "third", "fourth", "zone", "type")}
