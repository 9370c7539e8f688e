"""Basics of all operations: lock order, atomicity, and encoders that match the declarations."""

import errno
import stat
from collections.abc import Generator
from types import SimpleNamespace

import pytest
from hypothesis import assume, given
from hypothesis import strategies as st

from scoutfs.errors import ScoutfsError
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import write
from scoutfs.files.errors import Exists, NotFound, TooManyLinks
from scoutfs.files.inode import Inode, decode_inode, encode_inode
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import fs_key, fs_range
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import link, unlink
from scoutfs.files.namespace.rename import Kinship, Names, find_kinship, rename
from scoutfs.files.store import (
    ORPHAN_LOCK,
    QUOTA_READ_LOCK,
    RENAME_LOCK,
    TOTALS_LOCK,
    XATTR_INDEX_LOCK,
    ItemConflict,
    LocksNeeded,
    index_request,
    inode_request,
)
from scoutfs.format.block import FormatError, build
from scoutfs.format.dirent import Dirent, DirEntry
from scoutfs.format.inode import Inode as InodeStruct
from scoutfs.format.inode import build_inode
from scoutfs.format.keys import FsType, InodeIndexType
from scoutfs.format.payloads import LockMode
from scoutfs.format.xattr import Xattr, XattrHeader, split_xattr
from tests.files.world import ROOT_INO, World
from tests.format.plain_codecs import seconds_to_disk

U64 = st.integers(0, 2**64 - 1)
U32 = st.integers(0, 2**32 - 1)
TIMES = st.integers(-(2**62), 2**62) | st.integers(-(2**63) * 10**9, 2**63 * 10**9 - 1)
INODES = st.builds(Inode, *[U64] * 10, *[U32] * 6, *[TIMES] * 4, U64)
DIR = stat.S_IFDIR | 0o755


@given(INODES, st.sampled_from([1, 2]))
def test_inodes_are_encoded_as_declared(inode: Inode, fmt_vers: int) -> None:
    fields = inode._asdict()
    for name in ("atime", "ctime", "mtime", "crtime"):
        sec, nsec = divmod(fields[name], 10**9)
        fields[name] = {"sec": seconds_to_disk(sec), "nsec": nsec}
    value = encode_inode(inode, fmt_vers)
    assert value == build_inode({field.name: fields[field.name] for field in InodeStruct.subcons}, fmt_vers)
    stored = inode._replace(proj=inode.proj if fmt_vers > 1 else 0)
    assert decode_inode(inode.ino, value, fmt_vers) == stored
    assert InodeItem(inode).encode(fmt_vers) == value
    for volume in {fmt_vers, 2}:
        assert read_inode_item(SimpleNamespace(lookup=lambda key: value), inode.ino, volume).frozen() == stored


@given(st.binary(min_size=168, max_size=168))
def test_any_bytes_are_decoded_alike_for_readers_and_operations(value: bytes) -> None:
    inode = decode_inode(1, value, 2)
    assume(max(inode.atime, inode.ctime, inode.mtime, inode.crtime) < 2**63 * 10**9)
    item = read_inode_item(SimpleNamespace(lookup=lambda key: value), 1, 2)
    assert item.frozen() == inode
    assert item.encode(2) == encode_inode(inode, 2), "times have less than a second of nanoseconds"


def test_counters_wrap_and_other_fields_reject_overflow() -> None:
    inode = World().inode(ROOT_INO)
    assert decode_inode(1, encode_inode(inode._replace(version=2**64), 2), 2).version == 0
    for wrong in (inode._replace(nlink=-1), inode._replace(atime=2**63 * 10**9), inode._replace(proj=2**64)):
        with pytest.raises(FormatError):
            encode_inode(wrong, 2)
    item = InodeItem(inode._replace(version=2**64 - 1, data_version=2**64 - 1))
    item.changed(0)
    item.next_data_version()
    assert (item.version, item.data_version) == (0, 0)
    with pytest.raises(OSError, match="too large"):
        item.atime = 2**63 * 10**9


@given(U64, U64, U64, st.integers(0, 255), st.binary(min_size=1, max_size=255))
def test_entries_are_encoded_as_declared(ino: int, hash: int, pos: int, type: int, name: bytes) -> None:
    header = build(Dirent, {"ino": ino, "hash": hash, "pos": pos, "type": type}, "")
    value = DirEntry(ino, hash, pos, type, name).build()
    assert value == header + name
    assert DirEntry.parse(value, "") == DirEntry(ino, hash, pos, type, name)


@given(st.binary(min_size=1, max_size=255), st.binary(max_size=2000))
def test_attributes_are_encoded_as_declared(name: bytes, value: bytes) -> None:
    header = build(XattrHeader, {"val_len": len(value), "name_len": len(name)}, "")
    assert b"".join(split_xattr(Xattr(name, value))) == header + name + value


def test_the_order_of_locks() -> None:
    """Spec 05 §1.2."""
    order = [
        RENAME_LOCK,
        *(inode_request(group) for group in (0, 1, 5)),
        QUOTA_READ_LOCK,
        ORPHAN_LOCK,
        TOTALS_LOCK,
        XATTR_INDEX_LOCK,
        *(index_request(InodeIndexType.META_SEQ, group) for group in (0, 7)),
        *(index_request(InodeIndexType.DATA_SEQ, group) for group in (0, 7)),
    ]
    assert list(LocksNeeded(order[::-1]).locks) == order


def test_reading_is_covered_by_writing() -> None:
    world = World()
    change = WriteBatch(world.context, 0)
    change.will_open(2 * 1024)
    with pytest.raises(LocksNeeded) as needed:
        change.need(inode_request(3, LockMode.READ))
    with pytest.raises(LocksNeeded) as stronger:
        change.need(inode_request(3))
    assert [request.mode for request in needed.value.locks] == [LockMode.WRITE, LockMode.READ]
    assert [request.mode for request in stronger.value.locks] == [LockMode.WRITE, LockMode.WRITE]
    world.held.modes = {inode_request(3).start: LockMode.WRITE}
    with world.change() as change:
        change.need(inode_request(3, LockMode.READ))
        change.need(inode_request(3))


def test_missing_locks_are_requested_together() -> None:
    """One round for the inodes that the arguments name, one for those that entries name, one for the indexes."""
    world = World()
    old, new, regular = world.make(b"old"), 5000, stat.S_IFREG | 0o644
    for rounds, operation, *arguments in (
        (2, create, ROOT_INO, b"new", new, regular, ROOT),
        (2, write, new, 0, b"x", ROOT),
        (2, set_attributes, new, NewAttributes(mode=0), ROOT),
        (3, rename, Names(ROOT_INO, b"new", ROOT_INO, b"old")),
        (3, unlink, ROOT_INO, b"old"),
        (3, delete_some, old),
    ):
        world.commit(2000)
        world.runs = 0
        world.run(operation, *arguments)
        assert world.runs == rounds + 1, operation
    assert world.inode_count == 2
    world.check()


def test_a_name_replaced_while_waiting_for_locks() -> None:
    """Another mount replaces the file between the lock request and its grant."""
    world = World()
    old = world.make(b"f")
    world.next_ino = 5000
    world.held.modes = {inode_request(0).start: LockMode.WRITE}
    with pytest.raises(LocksNeeded) as needed, world.change() as change:
        unlink(change, ROOT_INO, b"f")
    assert inode_request(old >> 10) in needed.value.locks
    world.run(unlink, ROOT_INO, b"f")
    new = world.make(b"f")
    world.held.modes = {request.start: request.mode for request in needed.value.locks}
    with pytest.raises(LocksNeeded) as again, world.change() as change:
        unlink(change, ROOT_INO, b"f")
    assert inode_request(new >> 10) in again.value.locks
    assert world.run(unlink, ROOT_INO, b"f").ino == new
    world.check()


@pytest.mark.parametrize("error", [ScoutfsError("items are to be read", errno.EAGAIN), KeyboardInterrupt()])
def test_a_failed_operation_changes_nothing(error: BaseException) -> None:
    world = World()
    before = dict(world.store.table)

    def operation(batch: WriteBatch) -> None:
        create(batch, ROOT_INO, b"f", 1500, stat.S_IFREG, ROOT)
        blkno, _ = batch.allocate(7)
        batch.write(blkno, bytes(4096))
        batch.free(blkno + 1, 1)
        raise error

    with pytest.raises(type(error)):
        world.run(operation)
    assert (world.store.table, world.space.used, world.space.pages, world.inode_count) == (before, set(), {}, 1)


def test_data_is_overwritten_after_the_items_are_ready(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the store must read items first, the operation runs again, possibly after other mounts wrote to the file."""
    world = World()
    ino = world.make(b"f")
    world.run(write, ino, 0, b"old", ROOT)
    before = dict(world.space.pages)

    def apply(changes: object, write: object) -> None:
        raise ScoutfsError("items are to be read", errno.EAGAIN)

    monkeypatch.setattr(world.store, "apply", apply)
    with pytest.raises(ScoutfsError):
        world.run(write, ino, 0, b"new", ROOT)
    assert world.space.pages == before


def test_conflicting_items_reject_the_operation() -> None:
    """An unexpected item rejects the whole operation."""
    world = World()
    world.store._set(fs_key(1500, FsType.INODE), b"")
    before = dict(world.store.table)
    with pytest.raises(ItemConflict):
        world.run(create, ROOT_INO, b"f", 1500, stat.S_IFREG, ROOT)
    assert world.store.table == before


def test_an_operation_sees_its_own_changes() -> None:
    world = World()
    ino = world.make(b"f")
    key = [fs_key(ino, FsType.SYMLINK, number) for number in range(6)]
    first, last = fs_range(ino, FsType.SYMLINK)
    for number in (1, 3):
        world.store._set(key[number], b"old")

    def operation(change: WriteBatch) -> None:
        change.open(ino)
        change.create(key[0], b"new")
        change.delete(key[1])
        change.create(key[2], b"new")
        change.update(key[3], b"newer")
        change.create(key[5], b"last")
        assert list(change.items(first, last)) == [
            (key[0], b"new"), (key[2], b"new"), (key[3], b"newer"), (key[5], b"last")
        ]  # fmt: skip
        assert change.next(key[1], last) == (key[2], b"new")
        assert change.next(key[4], key[4]) is None
        assert [batch.keys[0] for batch in change.batches(key[3], last)] == [key[3], key[5]]
        assert change.lookup(key[1]) is None
        with pytest.raises(ItemConflict):
            change.create(key[2], b"")
        with pytest.raises(ItemConflict):
            change.update(key[1], b"")
        change.create(key[1], b"again")
        change.delete(key[2])
        change.delete(key[5])
        change.update(key[0], b"newest")

    world.run(operation)
    found = [(key[0], b"newest"), (key[1], b"again"), (key[3], b"newer")]
    assert list(world.store.unlocked(first, last)) == found


def test_an_inode_is_written_only_if_it_is_set() -> None:
    world = World()
    ino = world.make(b"f")

    def operation(batch: WriteBatch) -> None:
        batch.open(ROOT_INO).uid = 5
        batch.set(batch.open(ino))
        batch.open(ino).uid = 6

    world.run(operation)
    assert (world.inode(ROOT_INO).uid, world.inode(ino).uid) == (0, 6)


def answer(walk: Generator[int, int | None, Kinship], parents: dict[int, int | None]) -> Kinship:
    """Send the parents of directories to `find_kinship`."""
    try:
        ino = next(walk)
        while True:
            ino = walk.send(parents.get(ino))
    except StopIteration as end:
        return end.value


def test_find_kinship() -> None:
    parents: dict[int, int | None] = {2: 1, 3: 2, 4: 3, 5: 2}
    assert answer(find_kinship(1, 4), parents) == Kinship(2, None)
    assert answer(find_kinship(2, 4), parents) == Kinship(3, None)
    assert answer(find_kinship(4, 2), parents) == Kinship(None, 3)
    assert answer(find_kinship(4, 5), parents) == Kinship(None, None)
    with pytest.raises(NotFound):
        answer(find_kinship(4, 9), parents)
    with pytest.raises(TooManyLinks):
        answer(find_kinship(1, 7), {7: 8, 8: 7})
    with pytest.raises(TooManyLinks):
        answer(find_kinship(1, 7), {7: 8})


def test_directories_cannot_be_moved_below_themselves() -> None:
    world = World()
    top = world.make(b"top", DIR)
    sub = world.make(b"sub", DIR, top)
    for names, kinship in (
        (Names(ROOT_INO, b"top", sub, b"x"), Kinship(top, None)),
        (Names(sub, b"f", ROOT_INO, b"top"), Kinship(None, top)),
        (Names(ROOT_INO, b"top", sub, b"x"), None),
    ):
        if names.old_dir == sub:
            world.make(b"f", at=sub)
        with pytest.raises(ScoutfsError) as refused:
            world.run(rename, names, 0, kinship)
        assert refused.value.errno == errno.EINVAL
    world.check()


def test_link_count_and_readdir_position_limits() -> None:
    world = World()
    ino = world.make(b"f")

    def set_fields(batch: WriteBatch) -> None:
        root, inode = batch.open(ROOT_INO), batch.open(ino)
        inode.nlink, root.nlink, root.next_readdir_pos = 2147483647, 2**32 - 1, 2**64 - 2
        batch.set(inode)
        batch.set(root)

    world.run(set_fields)
    with pytest.raises(ScoutfsError) as refused:
        world.run(link, ino, ROOT_INO, b"g")
    assert refused.value.errno == errno.EMLINK
    with pytest.raises(ScoutfsError) as refused:
        world.make(b"g", DIR)
    assert refused.value.errno == errno.EMLINK
    world.make(b"g")
    with pytest.raises(ScoutfsError) as refused:
        world.make(b"h")
    assert refused.value.errno == errno.ENOSPC


def test_existing_names_are_detected_before_quota_checks() -> None:
    world = World()
    world.make(b"f")
    before = world.inode(ROOT_INO)
    with pytest.raises(Exists):
        world.make(b"f")
    assert world.inode(ROOT_INO) == before
