"""Merges of items in columns, compiled and interpreted, compared with a dictionary."""

import random
import struct
from types import ModuleType

import pytest

from scoutfs.format.btree import item_bytes
from scoutfs.format.keys import Key, Zone
from scoutfs.metadata import item_columns
from scoutfs.metadata.item_columns import Columns
from tests.interpreted import interpreted

MODULES = pytest.mark.parametrize("module", [interpreted(item_columns), item_columns], ids=["interpreted", "compiled"])
Item = tuple[int, int, bytes]


def add(key: bytes, one: bytes, other: bytes) -> bytes:
    """Return the sum of two deltas."""
    assert key[0] == Zone.XATTR_TOTL
    return struct.pack("<qq", *(a + b for a, b in zip(struct.unpack("<qq", one), struct.unpack("<qq", other))))


def some_items(chance: random.Random, count: int, *, deletions: bool = True) -> dict[bytes, Item]:
    """Return random items, a third of them deltas, by key."""
    items = {}
    for number in chance.sample(range(900), count):
        is_delta = number % 3 == 0
        value = struct.pack("<qq", chance.choice((-1, 1)), 0) if is_delta else chance.randbytes(chance.randrange(30))
        is_deletion = deletions and chance.random() < 0.3
        key = Key(Zone.XATTR_TOTL if is_delta else Zone.FS, number).sort_bytes
        items[key] = chance.randrange(1 << 40), int(is_deletion), b"" if is_deletion else value
    return items


def columns(items: dict[bytes, Item]) -> Columns:
    keys = sorted(items)
    return keys, *([items[key][field] for key in keys] for field in range(3))  # type: ignore[return-value]


def size(items: dict[bytes, Item]) -> int:
    return sum(item_bytes(len(value)) for _, _, value in items.values())


@pytest.mark.long
@MODULES
@pytest.mark.parametrize("applies", [False, True])
def test_new_items_replace_old_ones_with_the_same_key(module: ModuleType, applies: bool) -> None:
    chance = random.Random(2)
    for old_count, new_count in ((0, 50), (50, 0), (800, 3), (600, 600), (20, 800), (1, 1)) * 5:
        old = some_items(chance, old_count, deletions=not applies)
        new = some_items(chance, new_count)
        expected, revived = dict(old), []
        for key, (seq, flags, value) in sorted(new.items()):
            known = old.get(key, (0, 0, b""))
            if key in old and key[0] == Zone.XATTR_TOTL and not flags | known[1]:
                value = add(key, known[2], value)
            elif known[1] and not flags:
                revived.append(key)
            expected[key] = seq, flags, value
            if applies and (flags or (key in old and value == bytes(16))):
                del expected[key]
        found = module.merge_columns(columns(old), columns(new), size(old), applies, add)
        assert found == (columns(expected), size(expected), revived)


@MODULES
def test_the_newest_item_of_several_trees_wins(module: ModuleType) -> None:
    chance = random.Random(3)
    for _ in range(20):
        parts = [some_items(chance, chance.randrange(1, 400), deletions=False) for _ in range(chance.randrange(1, 5))]
        expected: dict[bytes, Item] = {}
        for key in {key for part in parts for key in part}:
            versions = [part[key] for part in parts if key in part]
            expected[key] = max(versions)
            if key[0] == Zone.XATTR_TOTL and len(versions) > 1:
                total = sum(struct.unpack("<qq", value)[0] for _, _, value in versions)
                expected[key] = max(versions)[0], 0, struct.pack("<qq", total, 0)
                if not total:
                    del expected[key]
        assert module.newest_items([columns(part) for part in parts], add) == columns(expected)


@MODULES
def test_order_and_sizes(module: ModuleType) -> None:
    assert module.is_ascending([])
    assert module.is_ascending([b"a", b"b", b"c"])
    assert not module.is_ascending([b"a", b"b", b"b"])
    values = [bytes(9), b"", bytes(30)]
    sizes = [item_bytes(len(value)) for value in values]
    for count in range(4):
        assert module.fitting(values, sum(sizes[:count])) == count
    assert module.fitting(values, sizes[0] - 1) == 0
    assert (module.longest([]), module.longest(values)) == (0, 30)


@MODULES
def test_runs_end_with_the_item_that_completes_their_share(module: ModuleType) -> None:
    size = item_bytes(8)
    assert module.shares([bytes(8)] * 10, 10 * size, 3) == [(4, 4 * size), (7, 3 * size), (10, 3 * size)]
    assert module.shares([bytes(8)] * 10, 10 * size, 2) == [(5, 5 * size), (10, 5 * size)]
