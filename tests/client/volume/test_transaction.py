"""Contents of a volume after transactions of a mount: no damage, and readers find all changes."""

import random
import stat
from collections import Counter

import pytest

from scoutfs.client.volume.transaction import RESERVE, OwnLog
from scoutfs.files.acl import remove_attribute, set_attribute
from scoutfs.files.batch import ItemChange
from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import write
from scoutfs.files.inode import read_inode
from scoutfs.files.items import fs_key
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.store import ChangeKind, inode_request
from scoutfs.files.xattr.reading import find_xattr
from scoutfs.files.xattr.search import search_xattrs
from scoutfs.format.block import Magic, Ref
from scoutfs.format.hashes import bloom_bits
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.format.logs import BLOOM_BITS_OFFSET, LogTrees, bloom_has
from scoutfs.format.srch import SearchEntry
from scoutfs.locks.ranges import lock_of
from scoutfs.metadata.allocator import DATA_FILL_TARGET
from scoutfs.metadata.btree import Btree, Root
from scoutfs.storage.device import DeviceError
from tests.client.mounted_volume import ROOT_INO, Mount, Server
from tests.files.test_whole_volumes import problems


@pytest.fixture
def mount() -> Mount:
    return Mount(Server())


def committed(mount: Mount) -> LogTrees:
    return mount.server.cluster.log_trees(mount.rid)


def test_an_empty_transaction_changes_nothing(mount: Mount) -> None:
    before = mount.server.items()
    for _ in range(3):
        mount.commit()
    assert mount.server.items() == before
    trees = committed(mount)
    assert (trees.bloom_ref.blkno, trees.item_root.height, trees.max_item_seq) == (0, 0, 0)
    assert problems(mount.server.images) == []


def test_files_are_visible_only_after_the_commit(mount: Mount) -> None:
    inode = mount.make(b"file")
    mount.run(write, inode.ino, 0, b"contents" * 1000, ROOT)
    assert read_inode(mount.server.forest(), inode.ino, 2) is None
    mount.commit()
    found = read_inode(mount.server.forest(), inode.ino, 2)
    assert found is not None
    assert found.size == 8000
    assert problems(mount.server.images) == []
    assert committed(mount).inode_count_delta == 1
    assert committed(mount).max_item_seq == committed(mount).commit_trans_seq


def filter_of(mount: Mount) -> bytes:
    trees = committed(mount)
    ref = Ref(trees.bloom_ref.blkno, trees.bloom_ref.seq)
    return mount.server.cluster._reader().read(ref, Magic.BLOOM, "bloom block")


def bloomed(mount: Mount, start: bytes) -> bool:
    return bloom_has(filter_of(mount), bloom_bits(Key.from_sort_bytes(start).build()))


def test_the_bloom_filter_covers_exactly_the_locks_of_the_items(mount: Mount) -> None:
    """Spec 04 §7.4: kernel mounts skip log trees whose filter lacks the bits of their lock."""
    groups = range(1, 5)
    for number in range(2):
        inode = mount.make(b"file%d" % number)
        if number:
            mount.run(set_attribute, inode.ino, b"scoutfs.totl.t.1.2.3", b"5", ROOT)
        mount.server.next_ino += 1024
        mount.commit()
    written = {lock_of(Key.from_sort_bytes(key)).start for key in mount.server.items()}  # type: ignore[union-attr]
    assert len(written) == 6
    assert all(bloomed(mount, start.sort_bytes) for start in written)
    assert [bloomed(mount, inode_request(group).start) for group in groups] == [True, True, False, False]
    data = filter_of(mount)
    bits = sum(byte.bit_count() for byte in data[BLOOM_BITS_OFFSET:])
    assert bits == int.from_bytes(data[32:40], "little") == 3 * len(written)


def test_the_bloom_filter_of_another_log_tree_has_no_bits() -> None:
    """If a server dies between two log trees of a mount, the next one may use the same number for both."""
    log = OwnLog()
    known = set[int]()
    for nr, has_filter, is_new in ((1, False, True), (1, True, False), (2, True, True), (2, False, True)):
        log.opened(nr, has_filter=has_filter)
        assert log.without_bits([b"a", b"b"]) == ([b"a", b"b"] if is_new else [b"b"])
        assert (log.number not in known) == is_new
        known.add(log.number)
        log.add_bits([b"a"])


@pytest.mark.long
@pytest.mark.parametrize("seed", range(6))
def test_many_transactions(seed: int) -> None:
    mount = Mount(Server(), renews=seed % 2 == 0)
    rng, files = random.Random(seed), dict[bytes, int]()
    for round in range(4):
        for _ in range(80):
            name = b"f%d" % rng.randrange(30)
            if name not in files:
                files[name] = mount.make(name).ino
            ino, what = files[name], rng.randrange(6)
            if what == 0:
                mount.run(unlink, ROOT_INO, name)
                del files[name]
                while not mount.run(delete_some, ino):
                    pass
            elif what == 1:
                mount.run(finish_truncate, ino)
                mount.run(set_size, ino, rng.randrange(30_000), ROOT)
            elif what < 4:
                mount.run(finish_truncate, ino)
                mount.run(write, ino, rng.randrange(30_000), rng.randbytes(rng.randrange(9000)), ROOT)
            else:
                mount.run(set_attribute, ino, b"scoutfs.totl.t.1.2.%d" % (ino % 3), b"%d" % ino, ROOT)
            if rng.randrange(20) == 0 and mount.cache.dirty_count:
                assert mount.transaction.blocks_needed(mount.cache) > 0
        mount.commit()
        assert problems(mount.server.images) == []
        if round == 2:
            mount.server.cluster.merge(mount.rid)
            mount.server.cluster.commit()
            assert problems(mount.server.images) == []
            mount.open()
    assert len(mount.server.items()) > 100


def commit_within_the_estimate(mount: Mount) -> None:
    """Commit, and check that the number of blocks does not exceed the estimate."""
    allocator = mount.transaction.allocator
    needed, before = mount.transaction.blocks_needed(mount.cache), allocator.remaining_avail
    payload = mount.finish()
    assert 0 < before - allocator.remaining_avail <= needed + RESERVE
    mount.recorded(payload)
    mount.open()


def test_a_commit_needs_no_more_blocks_than_estimated(mount: Mount) -> None:
    rng = random.Random(5)
    directory = mount.make(b"dir", stat.S_IFDIR | 0o755).ino
    for count in (1, 20, 1500, 40):
        for number in range(count):
            inode = mount.make(b"%d.%d" % (count, number), at=directory)
            if rng.randrange(2):
                mount.run(write, inode.ino, 0, b"x" * 5000, ROOT)
        commit_within_the_estimate(mount)


def test_a_log_tree_with_a_bloom_filter_has_an_item() -> None:
    """Spec 04 §16.24."""
    mount = Mount(Server(), renews=False)
    key = fs_key(1500, FsType.XATTR, 7)
    lock = inode_request(1).start
    for kind, flags in ((ChangeKind.CREATE, 0), (ChangeKind.DELETE, 1), (ChangeKind.CREATE, 0), (ChangeKind.DELETE, 1)):
        mount.cache.apply([ItemChange(kind, key, b"", lock, None)])
        mount.commit()
        trees = committed(mount)
        assert trees.bloom_ref.blkno
        tree = Btree(mount.server.cluster._reader(), Root.of(trees.item_root))
        assert [(item.key, item.flags) for item in tree.items()] == [(key, flags)]


@pytest.mark.long
def test_deletions_need_no_more_blocks_than_estimated() -> None:
    """Deletions remove items from the log tree, and merge its blocks."""
    rng = random.Random(5)
    mount = Mount(Server(), renews=False)
    names = [b"%d" % number for number in range(4000)]
    files = {name: mount.make(name).ino for name in names}
    mount.commit()
    rng.shuffle(names)
    for count in (1, 10, 100, 500, 2000, 1389):
        for name in names[:count]:
            mount.run(unlink, ROOT_INO, name)
            while not mount.run(delete_some, files[name]):
                pass
        del names[:count]
        commit_within_the_estimate(mount)
        assert problems(mount.server.images) == []
    assert not names
    tree = Btree(mount.server.cluster._reader(), Root.of(committed(mount).item_root))
    zones = Counter(Zone(item.key[0]) for item in tree.items())
    assert zones == {Zone.ORPHAN: 4000, Zone.FS: 1, Zone.INODE_INDEX: 2}, "the root directory has changed"


def test_a_failed_commit_continues_where_it_stopped(mount: Mount) -> None:
    """In particular, deltas are not added twice."""
    io = mount.server.cluster.io
    for round in range(2):
        inode = mount.make(b"file%d" % round)
        mount.run(set_attribute, inode.ino, b"scoutfs.totl.t.1.2.3", b"5", ROOT)
        mount.run(set_attribute, inode.ino, b"scoutfs.srch.s", b"", ROOT)
        mount.run(write, inode.ino, 0, b"x" * 50_000, ROOT)
        failures = 0
        for fails_at in (1, 2, 3, 0):
            io.fails_at = fails_at
            mount.reader.cache.forget()
            try:
                payload = mount.finish()
            except DeviceError:
                failures += 1
        io.fails_at = 0
        assert failures == 3
        mount.recorded(payload)
        mount.open()
        assert problems(mount.server.images) == []


def test_searches_find_logged_entries(mount: Mount) -> None:
    inos = []
    for number in range(5):
        inode = mount.make(b"file%d" % number)
        mount.run(set_attribute, inode.ino, b"scoutfs.srch.name", b"v", ROOT)
        inos.append(inode.ino)
        if number % 2:
            mount.commit()
    mount.run(remove_attribute, inos[1], b"scoutfs.srch.name", ROOT)
    mount.commit()
    forest = mount.server.forest()
    found = [
        ino for ino in search_xattrs(forest.run, b"scoutfs.srch.name") if find_xattr(forest, ino, b"scoutfs.srch.name")
    ]
    assert found == [inos[0], *inos[2:]]


def test_a_search_log_of_many_blocks(mount: Mount) -> None:
    rng = random.Random(3)
    for _ in range(9000):
        mount.transaction.add_search_entry(SearchEntry(rng.getrandbits(64), rng.getrandbits(64), rng.getrandbits(64)))
    mount.commit()
    file = committed(mount).srch_file
    assert (file.entries, file.blocks, file.height) == (9000, 4, 2)
    assert [text for text in problems(mount.server.images) if "srch" in text.lower() and "block" in text] == []


def test_a_transaction_is_full_before_the_blocks_run_out() -> None:
    mount = Mount(Server())
    directory = mount.make(b"dir", stat.S_IFDIR | 0o755).ino
    assert mount.transaction.blocks_left(mount.cache) >= 0
    mount.transaction.allocator.exchange(mount.transaction.allocator.remaining_avail - 30)
    count = 0
    while mount.transaction.blocks_left(mount.cache) >= 0:
        mount.make(b"file %d" % count, at=directory)
        count += 1
        assert count < 100_000
    mount.finish()


def test_the_estimate_does_not_disturb_a_thread_that_reads(mount: Mount, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is made without the mutex, so it must change neither the reader's permission nor its cache."""
    for number in range(1000):
        mount.make(b"%d" % number)
    mount.commit()
    assert committed(mount).item_root.height == 2
    for name in ("only_cached", "decoded"):
        monkeypatch.setattr(mount.reader, name, None)
    assert mount.transaction.blocks_left(mount.cache) >= 0


def test_low_data_space_causes_a_commit() -> None:
    mount = Mount(Server())
    space = mount.transaction.space
    assert space.available == DATA_FILL_TARGET
    assert mount.transaction.blocks_left(mount.cache) >= 0
    space.allocate(DATA_FILL_TARGET - 65536 + 1)
    assert mount.transaction.blocks_left(mount.cache) < 0
