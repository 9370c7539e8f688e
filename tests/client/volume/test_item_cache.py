"""Item caches compared with a dictionary: mounts take turns under locks, commit, and their logs are merged."""

import random
from typing import Any

import pytest

from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded, SearchPaused
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import ItemChange
from scoutfs.files.items import fs_key
from scoutfs.files.store import (
    ORPHAN_LOCK,
    TOTALS_LOCK,
    ChangeKind,
    ItemConflict,
    index_request,
    inode_request,
)
from scoutfs.format.btree_columns import Leaf
from scoutfs.format.keys import FsType, InodeIndexType, Key, Zone
from scoutfs.locks.ranges import lock_of
from scoutfs.metadata.btree import LAST_KEY, NO_ROOT, Btree, Root, after
from scoutfs.metadata.snapshot import Roots
from tests.budget import budget, soak
from tests.format.blocks import Given
from tests.metadata.building import Blocks

GROUPS = (1, 2)
NAMES = [inode_request(group).start for group in GROUPS]


class Trees:
    """Committed items: the tree of the volume, and the logs of the mounts, as dictionaries of (seq, flags, value).

    `log` is the number of the logs that the mounts write now; logs with lower numbers are finalized.
    """

    def __init__(self) -> None:
        self.blocks = Blocks()
        self.fs: dict[bytes, tuple[int, int, bytes]] = {}
        self.logs: dict[tuple[int, int], dict[bytes, tuple[int, int, bytes]]] = {}
        self.log = 1
        self.roots = Roots(NO_ROOT)

    def commit(self, rid: int, cache: ItemCache) -> None:
        """Write the changes of a mount into its log."""
        log = self.logs.setdefault((rid, self.log), {})
        items, erased = cache.dirty_items(self.log)
        for keys in (items.keys, erased.keys):
            assert list(keys) == sorted(set(keys))
        rows = dict(zip(items.keys, zip(items.seqs, items.flags, items.values)))
        revived = {key for key, row in rows.items() if not row[1] and log.get(key, row)[1]}
        log.update(rows)
        for key in erased.keys:
            log.pop(key, None)
        cache.committed(self.log, revived)
        self.publish()

    def merge(self) -> None:
        """Merge the newest version of each item in finalized logs into the tree of the volume."""
        newest = dict(self.fs)
        for name in [name for name in self.logs if name[1] < self.log]:
            for key, item in self.logs.pop(name).items():
                if key not in newest or item[0] > newest[key][0]:
                    newest[key] = item
        self.fs = {key: item for key, item in newest.items() if not item[1]}
        self.publish()

    def publish(self) -> None:
        """Build the trees, as a commit of the server does."""
        logs = [
            {"rid": rid, "nr": nr, "root": self._tree(log), "bloom": self.blocks.add_bloom(keys_of(log))}
            for (rid, nr), log in sorted(self.logs.items())
            if log
        ]
        self.roots = Roots(self._tree(self.fs), self.blocks.add_logs(logs))

    def _tree(self, items: dict[bytes, tuple[int, int, bytes]]) -> Root:
        given = [
            Given(Key.from_sort_bytes(key), value, seq=seq, flags=flags)
            for key, (seq, flags, value) in sorted(items.items())
        ]
        return self.blocks.add_tree(given, leaf=5, fanout=4)


def keys_of(items: dict[bytes, Any]) -> list[Key]:
    return [Key.from_sort_bytes(key) for key in items]


class Mount:
    """Mount that holds a lock while it changes items; `grants` has the numbers of its grants."""

    def __init__(self, rid: int, trees: Trees) -> None:
        self.rid, self.trees = rid, trees
        self.grants: dict[bytes, int] = {}
        self.cache = ItemCache(trees.blocks.reader(), self.grants.__getitem__)
        self.gen = 0

    def refresh(self) -> None:
        """Fetch the roots."""
        self.cache.install(self.trees.roots, self.gen, self.cache.barrier)


def put(kind: ChangeKind, key: bytes, value: bytes = b"") -> ItemChange:
    found = lock_of(Key.from_sort_bytes(key))
    assert found is not None
    return ItemChange(kind, key, value, found.start.sort_bytes, None)


def a_mount(**grants: int) -> Mount:
    mount = Mount(1, Trees())
    for group, grant in zip((*GROUPS, 0), (7, 7, 7)):
        mount.grants[inode_request(group).start] = grant
    mount.grants |= {TOTALS_LOCK.start: 7, ORPHAN_LOCK.start: 7}
    mount.refresh()
    return mount


def changed(mount: Mount) -> Leaf:
    """Return the items that a commit would insert into the log of the mount."""
    return mount.cache.dirty_items(mount.trees.log).changed


def erased(mount: Mount) -> list[bytes]:
    """Return the keys that a commit would remove from the log of the mount."""
    return list(mount.cache.dirty_items(mount.trees.log).erased.keys)


@pytest.mark.long
@soak
@pytest.mark.parametrize("seed", range(budget(4, 12)))
def test_nodes_that_take_turns_agree_with_a_dictionary(seed: int) -> None:
    rng = random.Random(seed)
    trees, table, seq = Trees(), dict[bytes, bytes](), 100
    mounts = [Mount(rid, trees) for rid in (1, 2)]
    owners: dict[bytes, Mount] = {}
    keys = [fs_key(group << 10 | ino, FsType.XATTR, n) for group in GROUPS for ino in (0, 5, 1023) for n in range(6)]
    for _ in range(150):
        start = rng.choice(NAMES)
        here = [key for key in keys if lock_of(Key.from_sort_bytes(key)).start.sort_bytes == start]  # type: ignore
        mount = rng.choice(mounts)
        if owners.get(start) is not mount:
            owner = owners.get(start)
            if owner is not None:
                if owner.cache.is_dirty(start):
                    trees.commit(owner.rid, owner.cache)
                    seq += 1
                    owner.cache.transaction_seq = seq
                owner.cache.forget(start)
            owners[start] = mount
            seq += 1
            mount.grants[start] = seq
            mount.gen += 1
        if mount.cache.known_gen < mount.gen:
            mount.refresh()
        action = rng.random()
        if action < 0.6:
            change_some(rng, mount, here, table)
        elif action < 0.7:
            trees.commit(mount.rid, mount.cache)
            seq += 1
            mount.cache.transaction_seq = seq
        elif action < 0.73 and not any(other.cache.dirty_count for other in mounts):
            trees.log += 1
        elif action < 0.76:
            trees.merge()
            mount.refresh()
        elif action < 0.8:
            mount.refresh()
        check(rng, mount, here, table)
    for mount in mounts:
        trees.commit(mount.rid, mount.cache)
    trees.log += 1
    trees.merge()
    assert {key: item[2] for key, item in trees.fs.items()} == table
    assert all(mount.cache.dirty_bytes == 0 for mount in mounts)


def change_some(rng: random.Random, mount: Mount, keys: list[bytes], table: dict[bytes, bytes]) -> None:
    changes, after = [], dict(table)
    for key in rng.sample(keys, rng.randint(1, 3)):
        value = bytes(rng.randrange(256) for _ in range(rng.randint(0, 9)))
        if key not in table:
            changes.append(put(ChangeKind.CREATE, key, value))
            after[key] = value
        elif rng.random() < 0.5:
            changes.append(put(ChangeKind.UPDATE, key, value))
            after[key] = value
        else:
            changes.append(put(ChangeKind.DELETE, key))
            del after[key]
    if rng.random() < 0.2:
        wrong = next(key for key in keys if key not in {change.key for change in changes})
        kind = ChangeKind.CREATE if wrong in table else rng.choice((ChangeKind.UPDATE, ChangeKind.DELETE))
        with pytest.raises(ItemConflict):
            mount.cache.apply([*changes, put(kind, wrong)])
        return
    mount.cache.apply(changes)
    table.clear()
    table.update(after)


def check(rng: random.Random, mount: Mount, keys: list[bytes], table: dict[bytes, bytes]) -> None:
    key = rng.choice(keys)
    assert mount.cache.lookup(key) == table.get(key)
    first, last = sorted((rng.choice(keys), rng.choice(keys)))
    expected = [(key, table[key]) for key in sorted(table) if first <= key <= last]
    assert list(mount.cache.items(first, last)) == expected
    assert mount.cache.next(first, last) == (expected[0] if expected else None)
    assert all(batch.keys for batch in mount.cache.batches(first, last))


@pytest.mark.parametrize("seed", range(4))
def test_thousands_of_changes_between_stored_items(seed: int) -> None:
    """Runs of deletions and of new items: before, between and behind the items of the tree."""
    rng = random.Random(seed)
    mount, table = a_mount(), dict[bytes, bytes]()
    keys = [fs_key(GROUPS[0] << 10, FsType.XATTR, n) for n in range(2000)]
    for count, is_stored in ((300, True), (1200, False)):
        start = rng.randrange(len(keys) - count)
        for key in keys[start : start + count]:
            if key not in table:
                mount.cache.apply([put(ChangeKind.CREATE, key, table.setdefault(key, b"%d" % count))])
            elif rng.random() < 0.9:
                mount.cache.apply([put(ChangeKind.DELETE, key)])
                del table[key]
        mount.trees.commit(1, mount.cache)
        if is_stored:
            mount.refresh()
    for start in rng.sample(range(len(keys)), 20):
        expected = [(key, table[key]) for key in keys[start:] if key in table]
        assert list(mount.cache.items(keys[start], keys[-1])) == expected
        assert mount.cache.next(keys[start], keys[-1]) == (expected[0] if expected else None)


KEY = fs_key(GROUPS[0] << 10, FsType.XATTR, 1)


@pytest.mark.long
@soak
@pytest.mark.parametrize("seed", range(budget(4, 10)))
def test_long_runs_of_deletions_hide_nothing(seed: int) -> None:
    rng, mount = random.Random(seed), a_mount()
    keys = [fs_key(GROUPS[0] << 10, FsType.DATA_EXTENT, n) for n in range(400)]
    table = dict.fromkeys(rng.sample(keys, 300), b"v")
    mount.cache.apply([put(ChangeKind.CREATE, key, b"v") for key in table])
    mount.trees.commit(1, mount.cache)
    mount.refresh()
    for step in range(600):
        first, last = sorted(rng.sample(range(len(keys)), 2))
        if rng.random() < 0.7:
            # like a truncation: each search for the next item starts at the same key
            first, last = step // 100 * 50, len(keys) - 1
        found = mount.cache.next(keys[first], keys[last])
        assert found == next(((key, table[key]) for key in keys[first : last + 1] if key in table), None)
        if found is not None and rng.random() < 0.8:
            mount.cache.apply([put(ChangeKind.DELETE, found[0])])
            del table[found[0]]
        key = rng.choice(keys)
        if key not in table and rng.random() < 0.1:
            mount.cache.apply([put(ChangeKind.CREATE, key, b"w")])
            table[key] = b"w"
        if rng.random() < 0.01:
            mount.trees.commit(1, mount.cache)
            mount.refresh()
    assert list(mount.cache.items(keys[0], keys[-1])) == sorted(table.items())


def test_repeated_searches_do_not_rescan_deletion_items(monkeypatch: pytest.MonkeyPatch) -> None:
    """A caller that deletes items one by one must not pass all earlier deletions for each next item."""
    mount, passed = a_mount(), 0
    keys = [fs_key(GROUPS[0] << 10, FsType.DATA_EXTENT, n) for n in range(1000)]
    mount.cache.apply([put(ChangeKind.CREATE, key) for key in keys])
    mount.trees.commit(1, mount.cache)

    def counting(key: bytes) -> bytes:
        nonlocal passed
        passed += 1
        return after(key)

    monkeypatch.setattr("scoutfs.client.volume.item_cache.after", counting)
    for key in keys:
        assert mount.cache.next(keys[0], keys[-1]) == (key, b"")
        mount.cache.apply([put(ChangeKind.DELETE, key)])
    assert mount.cache.next(keys[0], keys[-1]) is None
    assert 0 < passed < 100 * len(keys)


def test_deletion_items_in_the_trees_are_passed_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Two files under one lock were truncated, and the roots keep changing."""
    mount, leaves = a_mount(), list[bytes]()
    files = [[fs_key(GROUPS[0] << 10 | ino, FsType.DATA_EXTENT, n) for n in range(100)] for ino in (1, 2)]
    for kind, part in ((ChangeKind.CREATE, slice(None)), (ChangeKind.DELETE, slice(10, -1))):
        mount.cache.apply([put(kind, key) for keys in files for key in keys[part]])
        mount.trees.commit(1, mount.cache)
        mount.trees.log += 1
        mount.cache.transaction_seq += 10
    monkeypatch.setattr("scoutfs.metadata.point_reads.after", lambda key: leaves.append(key) or after(key))
    for is_first in (True, False):
        mount.trees.publish()
        mount.refresh()
        leaves.clear()
        for keys in files:
            assert [key for key, _ in mount.cache.items(keys[0], keys[-1])] == [*keys[:10], keys[-1]]
        assert (len(leaves) > 20) == is_first


@pytest.mark.parametrize("by_other_mount", [False, True])
def test_a_new_item_is_found_in_a_range_previously_skipped_as_deleted(by_other_mount: bool) -> None:
    mount = a_mount()
    keys = [fs_key(GROUPS[0] << 10, FsType.DATA_EXTENT, n) for n in range(40)]
    for kind in (ChangeKind.CREATE, ChangeKind.DELETE):
        mount.cache.apply([put(kind, key) for key in keys])
        mount.trees.commit(1, mount.cache)
        mount.trees.log += 1
        mount.cache.transaction_seq += 10
    assert list(mount.cache.batches(keys[0], keys[-1])) == []
    if by_other_mount:
        mount.cache.forget(NAMES[0])
        mount.trees.fs[keys[30]] = (99, 0, b"")
        mount.trees.publish()
        mount.cache.install(mount.trees.roots, 1, mount.cache.barrier - 1)  # a commit has ended during the fetch
    else:
        mount.cache.apply([put(ChangeKind.CREATE, keys[30])])
    assert [list(batch.keys) for batch in mount.cache.batches(keys[0], keys[-1])] == [[keys[30]]]


@pytest.mark.parametrize("seed", range(4))
def test_a_search_pauses_in_long_runs_of_deletion_items(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """The runs are in the trees or among the changes, and some follow a changed item."""
    monkeypatch.setattr("scoutfs.client.volume.item_cache.PASSED_MAX", 10)
    rng, mount = random.Random(seed), a_mount()
    keys = [fs_key(GROUPS[0] << 10, FsType.DATA_EXTENT, n) for n in range(1600)]
    mount.trees.fs = dict.fromkeys(keys, (1, 0, b""))
    kept = keys[::200]
    mount.trees.logs[2, 1] = {key: (2, 1, b"") for key in keys[:1400] if key not in kept}
    mount.trees.publish()
    mount.refresh()
    mount.cache.apply([put(ChangeKind.DELETE, key) for key in keys[1401:]])
    added = [*rng.sample(sorted(mount.trees.logs[2, 1]), 3), keys[1201]]
    mount.cache.apply([put(ChangeKind.CREATE, key) for key in set(added)])
    leaves: list[bytes] = []
    leaf = Btree.leaf
    monkeypatch.setattr(Btree, "leaf", lambda tree, key: leaves.append(key) or leaf(tree, key))
    found, pauses = [], 0
    while (first := after(found[-1]) if found else keys[0]) <= keys[-1]:
        leaves.clear()
        try:
            batch = next(mount.cache.batches(first, keys[-1]), None)
        except SearchPaused:
            pauses += 1
        else:
            if batch is None:
                break
            found += batch.keys
        assert len(leaves) < 20
    assert found == sorted({*kept, *added})
    assert 140 <= pauses <= 160
    assert [key for key, _ in mount.cache.items(keys[0], keys[-1])] == found


def test_the_changed_ranges_and_the_deletions_are_counted() -> None:
    mount = a_mount()
    keys = [fs_key(GROUPS[0] << 10, FsType.XATTR, n) for n in range(50)]
    lasts = [*keys[9:40:10], LAST_KEY]
    mount.trees.fs[keys[45]] = (1, 0, b"")
    mount.trees.publish()
    mount.refresh()
    for at, count in (9, 1), (0, 1), (10, 2), (19, 2), (30, 3), (49, 4), (20, 5):
        mount.cache.apply([put(ChangeKind.CREATE, keys[at])])
        assert mount.cache.ranges_changed(lasts) == count
    mount.cache.apply([put(ChangeKind.DELETE, keys[45]), put(ChangeKind.DELETE, keys[0])])
    assert mount.cache.deletions == 1
    mount.trees.commit(1, mount.cache)
    assert mount.cache.deletions == mount.cache.ranges_changed(lasts) == 0


def test_an_item_created_and_deleted_in_a_transaction_leaves_nothing() -> None:
    mount = a_mount()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"value")])
    assert (mount.cache.dirty_count, mount.cache.dirty_bytes) == (1, 93)
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert (mount.cache.dirty_count, mount.cache.dirty_bytes) == (0, 0)
    assert mount.cache.dirty_locks() == []
    assert not mount.cache.is_dirty(NAMES[0])


def test_an_item_that_exists_only_in_the_open_log_is_removed() -> None:
    mount = a_mount()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"value")])
    mount.trees.commit(1, mount.cache)
    mount.cache.apply([put(ChangeKind.UPDATE, KEY, b"other")])
    mount.trees.commit(1, mount.cache)
    between = mount.trees.roots
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert mount.cache.lookup(KEY) is None
    assert (changed(mount).keys, erased(mount)) == ([], [KEY])
    mount.trees.commit(1, mount.cache)
    assert mount.trees.logs == {(1, 1): {}}
    mount.cache.install(between, 0, mount.cache.barrier - 1)
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"new")])
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert mount.cache.lookup(KEY) is None, "the trees that are read still have it"
    assert (changed(mount).keys, erased(mount)) == ([], [KEY])


def test_an_item_in_a_finalized_log_needs_a_deletion_item() -> None:
    mount = a_mount()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"value")])
    mount.trees.commit(1, mount.cache)
    mount.trees.log += 1
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert (changed(mount).keys, changed(mount).flags, erased(mount)) == ([KEY], [1], [])
    mount.trees.commit(1, mount.cache)
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"new")])
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert changed(mount).flags == [1], "a tree has an older one"


def test_an_item_that_hides_an_older_one_needs_a_deletion_item() -> None:
    """The mount has dropped its earlier deletion of the item: only its log knows of the older version in the tree."""
    mount = a_mount()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"old")])
    mount.trees.commit(1, mount.cache)
    mount.trees.log += 1
    mount.cache.transaction_seq = 20
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    mount.trees.commit(1, mount.cache)
    mount.refresh()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"new")])
    mount.trees.commit(1, mount.cache)
    mount.cache.apply([put(ChangeKind.DELETE, KEY)])
    assert (changed(mount).flags, erased(mount)) == ([1], [])
    mount.trees.commit(1, mount.cache)
    mount.refresh()
    assert mount.cache.lookup(KEY) is None


def test_index_items_of_a_transaction_are_in_one_log() -> None:
    """The cache does not look up the item, because each transaction seq is used once."""
    mount = a_mount()
    lock = index_request(InodeIndexType.META_SEQ, 0).start
    mount.grants[lock] = 7

    def change(kind: ChangeKind, seq: int) -> None:
        key = Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, seq, 5).sort_bytes
        mount.cache.apply([ItemChange(kind, key, b"", lock, NAMES[0])])

    mount.cache.transaction_seq = 20
    change(ChangeKind.CREATE_FORCE, 20)
    change(ChangeKind.DELETE_FORCE, 20)
    assert mount.cache.dirty_count == 0
    change(ChangeKind.CREATE_FORCE, 20)
    change(ChangeKind.CREATE_FORCE, 19)
    mount.trees.commit(1, mount.cache)
    mount.cache.transaction_seq = 21
    change(ChangeKind.DELETE_FORCE, 20)
    change(ChangeKind.DELETE_FORCE, 19)
    assert (len(changed(mount).keys), len(erased(mount))) == (1, 1)


def test_committed_changes_are_cached_until_the_roots_include_them() -> None:
    """Spec 04 §8, the write barrier."""
    mount = a_mount()
    old, barrier = mount.trees.roots, mount.cache.barrier
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"value")])
    mount.trees.commit(1, mount.cache)
    mount.cache.install(old, 0, barrier)  # fetched before the commit, installed after it
    assert mount.cache.lookup(KEY) == b"value"
    mount.refresh()
    assert mount.cache.lookup(KEY) == b"value"
    mount.trees.logs.clear()
    mount.trees.publish()
    mount.refresh()
    assert mount.cache.lookup(KEY) is None, "it was read from the tree"


def test_versions_are_above_the_transaction_and_all_grants() -> None:
    """Spec 05 §2.9."""
    mount = a_mount()
    index = index_request(InodeIndexType.META_SEQ, 0)
    key = Key(Zone.INODE_INDEX, 0, InodeIndexType.META_SEQ, 7, 5).sort_bytes
    for transaction, grant, primary, expected in ((50, 20, 30, 50), (10, 20, 30, 30), (10, 40, 30, 40)):
        mount.cache.transaction_seq = transaction
        mount.grants |= {index.start: grant, NAMES[0]: primary}
        mount.cache.apply([ItemChange(ChangeKind.CREATE_FORCE, key, b"", index.start, NAMES[0])])
        assert changed(mount).seqs == [expected]
    mount.cache.apply([ItemChange(ChangeKind.CREATE_FORCE, key, b"", index.start, None)])
    assert changed(mount).seqs == [40]


def test_deltas_are_summed_and_dropped_after_the_commit() -> None:
    mount = a_mount()
    key = Key(Zone.XATTR_TOTL, 1, 0, 2, 3).sort_bytes
    minus = (2**64 - 1).to_bytes(8, "little")

    def words(*numbers: int) -> bytes:
        return b"".join(number.to_bytes(8, "little") for number in numbers)

    mount.cache.apply([put(ChangeKind.DELTA, key, words(5, 1))])
    mount.cache.apply([put(ChangeKind.DELTA, key, minus + minus)])
    assert changed(mount).values == [words(4, 0)]
    mount.cache.apply([put(ChangeKind.DELTA, key, words(2**64 - 4, 0))])
    assert mount.cache.dirty_count == 0
    mount.cache.apply([put(ChangeKind.DELTA, key, words(7, 1))])
    mount.trees.commit(1, mount.cache)
    mount.cache.apply([put(ChangeKind.DELTA, key, words(1, 1))])
    assert changed(mount).values == [words(1, 1)]


def test_forced_deletions_are_always_written() -> None:
    mount = a_mount()
    key = Key(Zone.ORPHAN, 0, 4, 77).sort_bytes
    mount.cache.apply([put(ChangeKind.CREATE_FORCE, key)])
    mount.cache.apply([put(ChangeKind.DELETE_FORCE, key)])
    assert changed(mount).flags == [1]


def test_a_lock_with_uncommitted_changes_cannot_be_dropped() -> None:
    mount = a_mount()
    mount.cache.apply([put(ChangeKind.CREATE, KEY, b"value")])
    with pytest.raises(ScoutfsError, match="not committed"):
        mount.cache.forget(NAMES[0])


def test_nothing_is_read_without_roots() -> None:
    mount = a_mount()
    mount.cache.outdated()
    with pytest.raises(RootsNeeded):
        mount.cache.lookup(KEY)
    with pytest.raises(RootsNeeded):
        mount.cache.apply([put(ChangeKind.UPDATE, KEY, b"value")])
    assert mount.cache.dirty_count == 0


def test_dirty_items_of_all_locks_come_in_order() -> None:
    mount = a_mount()
    keys = [fs_key(ino, FsType.XATTR, n) for ino in (1024, 1500, 2048, 3000) for n in range(3)]
    for key in random.Random(1).sample(keys, len(keys)):
        mount.cache.apply([put(ChangeKind.CREATE, key, b"")])
    assert changed(mount).keys == keys
    assert mount.cache.dirty_locks() == NAMES
