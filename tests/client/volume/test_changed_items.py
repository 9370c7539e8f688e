"""Maps of changed items: the compiled one does the same as its reference, and both keep the order of their keys."""

import dataclasses
import random
import sys
from typing import Any

import pytest

from scoutfs.client.volume import item_map
from scoutfs.files.items import key_of
from scoutfs.format.keys import FsType, Zone
from scoutfs.metadata.btree import FIRST_KEY, LAST_KEY
from tests.budget import SEED, budget, soak
from tests.client.volume import changed_items

FIELDS = [field.name for field in dataclasses.fields(changed_items.Item)]
BOTH = pytest.mark.parametrize("kind", [changed_items.ChangedItems, item_map.ChangedItems], ids=["python", "compiled"])
LOCK = key_of(Zone.FS, 0, 0, 0, 0, 0)
INODE, EXTENT = (key_of(Zone.FS, 7, type, 0, 0, 0) for type in (FsType.INODE, FsType.DATA_EXTENT))


def contents(items: Any) -> dict[bytes, list[Any]]:
    """Return the fields of all items of a map, by key."""
    found = {key: items.get(key) for key in items.between(FIRST_KEY, LAST_KEY, len(items) + 1)}
    return {key: [getattr(item, name) for name in FIELDS] for key, item in found.items()}


def random_key(chance: random.Random) -> tuple[bytes, bytes]:
    """Return a key, and the name of its lock."""
    zone, group = chance.choice((Zone.FS, Zone.QUOTA)), chance.choice((0, 1024, 2**63))
    rest = chance.choice((8, 255)), chance.randrange(4) << 62, chance.randrange(4) << 62, chance.choice((0, 200))
    fields = (FsType.INODE, 0, 0, 0) if chance.random() < 0.1 else rest
    return key_of(zone, group + chance.randrange(12), *fields), key_of(zone, group, 0, 0, 0, 0)


@pytest.mark.long
@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(2, 200)))
def test_random_changes_have_the_same_effect(seed: int) -> None:
    chance = random.Random(seed)
    reference, compiled = changed_items.ChangedItems(), item_map.ChangedItems()

    def both(name: str, *arguments: Any, **options: Any) -> Any:
        expected = getattr(reference, name)(*arguments, **options)
        assert getattr(compiled, name)(*arguments, **options) == expected, name
        return expected

    # the maps grow to many chunks, shrink until they are empty, and grow again
    for puts in (0.9, 0.1, 0.6):
        for _ in range(2500):
            (key, lock), log = random_key(chance), chance.choice((1, 2))
            following = both("between", key, chance.choice((LAST_KEY, random_key(chance)[0])), chance.randrange(80))
            if chance.random() < puts:
                flags = {name: chance.random() < 0.4 for name in ("persistent", "is_deletion", "is_delta")}
                value, seq = chance.randbytes(chance.randrange(9)), chance.choice((0, 5, 2**64 - 1))
                both("put", lock, key, value, seq, is_new_inode=chance.random() < 0.3, **flags)
            elif following:
                both("drop", following[0])
            if chance.random() < 0.01:
                both("dirty_locks")
                both("dirty_items", log)
                commit = ("mark_committed", log, set(following))
                both(*chance.choice((commit, commit, commit, ("drop_committed",), ("drop_under", lock))))
                assert list(contents(compiled).items()) == sorted(contents(reference).items())
            if chance.random() < 0.05:
                both(*chance.choice((("take_unlogged", chance.randrange(60)), ("mark_logged",))))
                both("unsynced_items")
            key, lock = random_key(chance)
            both("is_inode_unsynced", key)
            for question in (("is_dirty", lock), ("is_inode_dirty", key), ("is_complete", key), ("__len__",)):
                both(*question)
            assert (compiled.dirty_count, compiled.dirty_bytes) == (reference.dirty_count, reference.dirty_bytes)


@BOTH
def test_thousands_of_keys_stay_sorted(kind: Any) -> None:
    chance, items = random.Random(1), kind()
    keys = [chance.randbytes(27) for _ in range(3000)]
    for key in keys:
        items.put(FIRST_KEY, key, b"", 1)
    while keys:
        assert items.between(FIRST_KEY, LAST_KEY, 3000) == sorted(keys)
        for _ in range(300):
            items.drop(keys.pop())
    assert not contents(items)


@BOTH
def test_a_new_inode_is_complete_until_some_of_its_items_are_dropped(kind: Any) -> None:
    items = kind()
    items.put(LOCK, INODE, b"inode", 1, persistent=False, is_new_inode=True)
    items.put(LOCK, EXTENT, b"extent", 1, persistent=False)
    items.mark_committed(1, ())
    items.put(LOCK, INODE, b"changed", 2)
    assert items.is_complete(EXTENT)
    items.drop_committed()
    assert items.get(EXTENT) is None
    assert not items.is_complete(EXTENT)


def test_the_compiled_map_releases_its_references() -> None:
    value, items = bytes(100), item_map.ChangedItems()
    before = sys.getrefcount(value), sys.getrefcount(LOCK)
    for remove in (("drop_committed",), ("drop_under", LOCK), ("drop", INODE)):
        for key in (INODE, INODE, EXTENT):
            items.put(LOCK, key, value, 1)
        items.mark_committed(1, ())
        getattr(items, remove[0])(*remove[1:])
    del items
    after = sys.getrefcount(value), sys.getrefcount(LOCK)
    assert after == before


@pytest.mark.parametrize("key", [b"", bytes(26), bytes(28), None])
def test_the_compiled_map_refuses_keys_of_a_wrong_length(key: Any) -> None:
    with pytest.raises(ValueError, match="27 bytes"):
        item_map.ChangedItems().get(key)
