"""Writing file data: extents, preallocation, truncation, offline data."""

import errno
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.errors import ScoutfsError
from scoutfs.files.attr_x import NewAttrX, set_attr_x
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.extent_changes import insert_extent, set_extent
from scoutfs.files.data.extents import DataExtent
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.data.writing import RUNS_MAX, SIZE_MAX, preallocate, write
from scoutfs.files.data.zeroing import zero
from scoutfs.files.errors import FileError, NoSpace, OfflineError, TruncatePending
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.linking import unlink
from scoutfs.format.extent import ExtentFlag
from scoutfs.format.inode import InodeFlag
from scoutfs.metadata.extents import InvalidExtent
from tests.files.test_operations import damage
from tests.files.world import BLOCK, ROOT_INO, World

SINGLE = Preallocation(1)
EDGES = st.integers(0, 12).map(lambda number: number * BLOCK)


def block(number: int) -> bytes:
    """Return data that identifies its block."""
    return bytes([number % 255 + 1]) * BLOCK


def put(world: World, ino: int, start: int, length: int, blkno: int, flags: int, *, insert: bool = False) -> None:
    """Change extents as the primitives do."""

    def operation(batch: WriteBatch) -> None:
        inode = batch.open(ino)
        (insert_extent if insert else set_extent)(batch, inode, DataExtent(start, length, blkno, flags))
        batch.set(inode)

    world.run(operation)


def archived(size: int = 10 * BLOCK) -> tuple[World, int]:
    """Return an archived file."""
    world = World()
    ino = world.make(b"f")
    world.run(set_attr_x, ino, NewAttrX(size=size, data_version=3, size_offline=True), ROOT)
    return world, ino


def test_the_example_sequence_from_the_specification() -> None:
    """Spec 06 §13: results of the original's functions."""
    world = World()
    ino = world.make(b"f")
    for number, (change, expected) in enumerate(
        (
            ((0, 8, 100, 2), [(0, 8, 100, 2)]),
            ((0, 1, 100, 0), [(0, 1, 100, 0), (1, 7, 101, 2)]),
            ((1, 1, 101, 0), [(0, 2, 100, 0), (2, 6, 102, 2)]),
            ((7, 1, 107, 0), [(0, 2, 100, 0), (2, 5, 102, 2), (7, 1, 107, 0)]),
            ((2, 3, 102, 0), [(0, 5, 100, 0), (5, 2, 105, 2), (7, 1, 107, 0)]),
            ((2, 3, 0, 1), [(0, 2, 100, 0), (2, 3, 0, 1), (5, 2, 105, 2), (7, 1, 107, 0)]),
            ((5, 3, 0, 1), None),
            ((0, 2, 0, 1), [(0, 5, 0, 1), (5, 2, 105, 2), (7, 1, 107, 0)]),
            ((3, 1, 0, 0), [(0, 3, 0, 1), (4, 1, 0, 1), (5, 2, 105, 2), (7, 1, 107, 0)]),
            ((3, 1, 500, 0), [(0, 3, 0, 1), (3, 1, 500, 0), (4, 1, 0, 1), (5, 2, 105, 2), (7, 1, 107, 0)]),
            ((2, 3, 0, 0), None),
        )
    ):
        if expected is None:
            with pytest.raises(InvalidExtent):
                put(world, ino, *change)
            continue
        put(world, ino, *change)
        assert world.extents(ino) == expected, number
        inode = world.inode(ino)
        assert inode.online_blocks == sum(length for _, length, blkno, flags in expected if blkno and not flags & 2)
        assert inode.offline_blocks == sum(length for _, length, _, flags in expected if flags & 1)
    with pytest.raises(InvalidExtent):
        put(world, ino, 3, 1, 0, 1, insert=True)


def test_a_write_of_many_blocks_has_one_extent() -> None:
    world = World()
    ino = world.make(b"f")
    data = b"".join(map(block, range(256)))
    assert world.run(write, ino, 0, data, ROOT).length == len(data)
    assert [(extent.length, extent.flags) for extent in world.extents(ino)] == [(256, 0)]
    assert world.contents(ino) == data


def test_counters_and_times() -> None:
    """Spec 06 §5.6."""
    world = World()
    ino = world.make(b"f")
    created = world.inode(ino)
    world.commit()
    now = world.tick()
    world.run(write, ino, 0, block(0), ROOT)
    written = world.inode(ino)
    assert (written.data_version, written.data_seq, written.meta_seq, written.version) == (1, 6, 6, 2)
    assert (written.mtime, written.ctime, written.atime) == (now, now, created.atime)
    assert (written.size, written.online_blocks, written.offline_blocks) == (BLOCK, 1, 0)
    world.commit()
    now = world.tick()
    assert world.run(preallocate, ino, 0, 10 * BLOCK, ROOT) == 10 * BLOCK
    ahead = world.inode(ino)
    expected = written._replace(meta_seq=7, data_version=2, version=3, size=10 * BLOCK, next_readdir_pos=2 + 9)
    assert ahead == expected._replace(mtime=now, ctime=now), "the times differ from the original's, see spec 06 §11.4"
    world.run(preallocate, ino, 10 * BLOCK, BLOCK + 5, ROOT, keep_size=True)
    assert world.inode(ino) == ahead._replace(next_readdir_pos=2 + 11)
    assert [extent[::3] for extent in world.extents(ino)] == [(0, 0), (1, ExtentFlag.UNWRITTEN)]
    now = world.tick()
    world.run(set_size, ino, 10 * BLOCK, ROOT)
    truncated = world.inode(ino)
    assert (truncated.data_version, truncated.data_seq, truncated.mtime, truncated.ctime) == (2, 7, now, now)
    assert truncated.flags == InodeFlag.TRUNCATE
    assert world.steps(finish_truncate, ino) == 1
    assert [extent.end for extent in world.extents(ino)] == [1, 10]
    world.run(set_size, ino, 10 * BLOCK + 1, ROOT)
    assert (world.inode(ino).data_version, world.inode(ino).flags) == (3, 0)
    world.check()


def test_a_pending_truncation() -> None:
    world = World()
    ino = world.make(b"f")
    world.space.run_max = 1
    world.scribble(1)
    for number in range(0, 40, 2):
        world.run(write, ino, number * BLOCK, block(number), ROOT, SINGLE)
    world.run(set_size, ino, BLOCK + 7, ROOT)
    world.check()
    for operation, arguments in (
        (write, (0, b"x", ROOT)),
        (set_size, (0, ROOT)),
        (preallocate, (0, 1, ROOT)),
        (zero, (0, 1, ROOT)),
    ):
        with pytest.raises(TruncatePending):
            world.run(operation, ino, *arguments)
    assert world.steps(finish_truncate, ino) == 3
    assert [extent.start for extent in world.extents(ino)] == [0]
    assert world.inode(ino).flags == 0
    assert world.run(finish_truncate, ino)
    world.check()


def test_damaged_block_counts_do_not_become_negative() -> None:
    """stat(2) cannot report negative counts, and the file would be inaccessible."""
    world = World()
    ino = world.make(b"f")
    world.run(write, ino, 0, bytes(5 * BLOCK), ROOT)
    damage(world, ino, online_blocks=1)
    world.run(set_size, ino, 0, ROOT)
    world.steps(finish_truncate, ino)
    assert world.inode(ino).online_blocks == 0


def test_old_data_does_not_reappear_when_a_file_grows() -> None:
    world = World()
    ino = world.make(b"f")
    world.run(write, ino, 0, b"x" * 3 * BLOCK, ROOT)
    world.run(set_size, ino, 5000, ROOT)
    world.steps(finish_truncate, ino)
    world.run(set_size, ino, 20_000, ROOT)
    assert world.contents(ino) == b"x" * 5000 + bytes(15_000)
    world.run(write, ino, 15_000, b"y", ROOT)
    assert world.contents(ino) == b"x" * 5000 + bytes(10_000) + b"y" + bytes(4999)


def test_garbage_past_eof_is_zeroed() -> None:
    world = World()
    ino = world.make(b"f")
    world.run(write, ino, 0, b"x" * 100, ROOT)
    (extent,) = world.extents(ino)
    world.space.pages[extent.blkno] = b"x" * 100 + b"garbage".ljust(BLOCK - 100, b"!")
    world.run(write, ino, 200, b"y", ROOT)
    assert world.contents(ino) == b"x" * 100 + bytes(100) + b"y"


@pytest.mark.parametrize("kind", ["size", "size in the block", "write", "preallocate", "move to", "move from"])
def test_garbage_past_eof_does_not_appear_when_the_file_grows(kind: str) -> None:
    world = World()
    ino, other = world.make(b"f"), world.make(b"g")
    world.run(write, ino, 0, b"x" * 100, ROOT)
    (extent,) = world.extents(ino)
    world.space.pages[extent.blkno] = b"x" * 100 + b"garbage".ljust(BLOCK - 100, b"!")
    match kind:
        case "size":
            world.run(set_size, ino, 3 * BLOCK, ROOT)
        case "size in the block":
            world.run(set_size, ino, 200, ROOT)
        case "write":
            world.run(write, ino, 2 * BLOCK, bytes(BLOCK), ROOT)
        case "preallocate":
            world.run(preallocate, ino, BLOCK, BLOCK, ROOT)
        case "move to":
            world.run(write, other, 0, bytes(BLOCK), ROOT)
            world.run(move_blocks, Move(other, 0, BLOCK, ino, BLOCK))
        case "move from":
            world.run(set_size, other, 2 * BLOCK, ROOT)
            world.run(move_blocks, Move(ino, 0, 100, other, 0))
            ino = other
    contents = world.contents(ino)
    assert len(contents) > 100
    assert contents == (b"x" * 100).ljust(len(contents), b"\0")


@given(st.lists(st.tuples(st.integers(0, 40_000), st.integers(1, 9000), st.integers(1, 255)), max_size=8), st.data())
def test_writes_match_a_model(writes: list[tuple[int, int, int]], data: st.DataObject) -> None:
    world = World()
    world.scribble(data.draw(st.integers(0, 99)))
    options = Preallocation(data.draw(st.sampled_from([1, 4, 16])), data.draw(st.booleans()))
    ino, model = world.make(b"f"), bytearray()
    for offset, length, byte in writes:
        model.extend(bytes(max(0, offset + length - len(model))))
        model[offset : offset + length] = bytes([byte]) * length
        at = offset
        while at < offset + length:
            at += world.run(write, ino, at, bytes([byte]) * (offset + length - at), ROOT, options).length
        assert world.contents(ino) == model
        if data.draw(st.booleans()):
            at, end = sorted(data.draw(st.sets(st.integers(0, 12 * BLOCK) | EDGES, min_size=2, max_size=2)))
            model[at:end] = bytes(len(model[at:end]))
            keep_blocks = data.draw(st.booleans())
            while at < end:
                at = world.run(zero, ino, at, end - at, ROOT, keep_blocks=keep_blocks)
            assert world.contents(ino) == model
    world.check()


@pytest.mark.parametrize("keep_blocks", [False, True])
def test_zeroing_is_a_write_that_leaves_the_committed_blocks_alone(keep_blocks: bool) -> None:
    world = World()
    ino = world.make(b"f", 0o106777)
    world.run(write, ino, 0, b"x" * (6 * BLOCK + 5), ROOT, SINGLE)
    world.commit()
    before, committed, now = world.inode(ino), dict(world.space.pages), world.tick()
    user = Caller(5, 5, frozenset(), Capability(0))
    assert world.run(zero, ino, 100, 3 * BLOCK, user, keep_blocks=keep_blocks) == 3 * BLOCK + 100
    assert world.run(zero, ino, 6 * BLOCK, 5, user, keep_blocks=keep_blocks) == 6 * BLOCK + 5
    after = world.inode(ino)
    assert (after.size, after.online_blocks, after.mode) == (before.size, 4, 0o100777)
    assert (after.data_seq, after.mtime, after.ctime) == (world.seq, now, now)
    assert after.data_version > before.data_version
    assert len(world.space.used) == (7 if keep_blocks else 4)
    world.run(write, ino, BLOCK, b"y", ROOT)
    assert world.seq > after.data_seq or committed.items() <= world.space.pages.items()
    assert world.contents(ino)[: 3 * BLOCK] == (b"x" * 100).ljust(BLOCK, b"\0") + b"y".ljust(2 * BLOCK, b"\0")
    world.check()


def test_holes_are_punched_on_a_full_volume() -> None:
    world = World()
    world.space.available = [(64, 8)]
    ino = world.make(b"f")
    world.run(write, ino, 0, b"x" * 8 * BLOCK, ROOT)
    world.run(zero, ino, 1, 2, ROOT)
    assert world.contents(ino)[:4] == b"x\0\0x"
    world.low = True
    for offset, length in ((BLOCK, BLOCK), (BLOCK, 1)):
        with pytest.raises(NoSpace):
            world.run(zero, ino, offset, length, ROOT)
    world.run(zero, ino, BLOCK, SIZE_MAX - BLOCK, ROOT)
    assert len(world.space.used) == 1
    world.check()


def test_transactions_are_bounded() -> None:
    world = World()
    world.space.run_max = 1
    world.scribble(3)
    ino = world.make(b"f")
    done = world.run(write, ino, 0, bytes(100 * BLOCK), ROOT, SINGLE)
    assert done.length == RUNS_MAX * BLOCK
    assert world.inode(ino).size == done.length
    assert world.run(preallocate, ino, 0, 100 * BLOCK, ROOT) == (RUNS_MAX + 8) * BLOCK
    assert world.inode(ino).size == (RUNS_MAX + 8) * BLOCK
    for number in range(1, 20, 2):
        world.run(zero, ino, number * BLOCK, BLOCK, ROOT)
    assert world.run(zero, ino, 0, SIZE_MAX, ROOT) == 16 * BLOCK


def test_a_full_data_device() -> None:
    world = World()
    world.space.available = [(64, 2)]
    ino, other = world.make(b"f"), world.make(b"g")
    assert world.run(write, ino, 0, bytes(5 * BLOCK), ROOT).length == 2 * BLOCK
    for operation, arguments in ((write, (2 * BLOCK, b"x", ROOT)), (preallocate, (2 * BLOCK, 1, ROOT))):
        with pytest.raises(NoSpace):
            world.run(operation, ino, *arguments)
    assert world.run(write, ino, BLOCK, b"x", ROOT).length == 1
    world.run(set_size, ino, 0, ROOT)
    world.run(finish_truncate, ino)
    seq = world.seq
    # Freed blocks are available after a commit.
    assert world.run(write, other, 0, b"x", ROOT).length == 1
    assert world.seq == seq + 1
    world.check()


def test_sizes_that_are_impossible() -> None:
    world = World()
    ino = world.make(b"f")
    for operation, arguments, number in (
        (write, (SIZE_MAX, b"x", ROOT), errno.EFBIG),
        (set_size, (SIZE_MAX + 1, ROOT), errno.EFBIG),
        (set_size, (-1, ROOT), errno.EINVAL),
        (preallocate, (SIZE_MAX, 1, ROOT), errno.EFBIG),
        (preallocate, (-1, 1, ROOT), errno.EINVAL),
        (zero, (SIZE_MAX, 1, ROOT), errno.EFBIG),
        (zero, (-1, 1, ROOT), errno.EINVAL),
    ):
        with pytest.raises(FileError) as refused:
            world.run(operation, ino, *arguments)
        assert refused.value.errno == number
    assert world.run(write, ino, SIZE_MAX - 1, b"xyz", ROOT).length == 1
    world.run(set_size, ino, SIZE_MAX, ROOT)
    assert world.inode(ino).size == SIZE_MAX
    world.steps(finish_truncate, ino)
    assert world.run(write, ino, 0, b"", ROOT).length == 0


@pytest.mark.parametrize(("name", "number"), [(b"d", errno.EISDIR), (b"p", errno.EINVAL)])
def test_inodes_without_data(name: bytes, number: int) -> None:
    world = World()
    ino = world.make(name, 0o040755 if name == b"d" else 0o010644)
    operations: list[tuple[Any, ...]] = [(write, 0, b"x", ROOT), (set_size, 0, ROOT), (preallocate, 0, 1, ROOT)]
    for operation, *arguments in operations:
        with pytest.raises(FileError) as refused:
            world.run(operation, ino, *arguments)
        assert refused.value.errno == number


def test_writing_offline_files() -> None:
    world, ino = archived()
    with pytest.raises(OfflineError) as refused:
        world.run(write, ino, 20 * BLOCK, b"x", ROOT)
    assert (refused.value.offset, refused.value.length) == (0, 10 * BLOCK)
    with pytest.raises(OfflineError):
        world.run(set_size, ino, 1, ROOT)
    with pytest.raises(OfflineError):
        world.run(zero, ino, 0, BLOCK, ROOT)
    before = world.inode(ino)
    world.run(set_size, ino, 10 * BLOCK, ROOT)
    world.steps(finish_truncate, ino)
    assert world.inode(ino).offline_blocks == 10
    assert world.inode(ino).data_version == before.data_version
    world.run(preallocate, ino, 0, 2 * BLOCK, ROOT)
    assert [extent[::3] for extent in world.extents(ino)] == [(0, 3), (2, 1)]
    assert world.inode(ino).offline_blocks == 10
    world.check()
    world.run(set_size, ino, 0, ROOT)
    world.steps(finish_truncate, ino)
    assert world.extents(ino) == []
    assert world.inode(ino)[5:7] == (0, 0)
    world.check()


def test_writing_clears_set_id_bits_and_capabilities() -> None:
    user = Caller(5, 6, frozenset({6}), Capability(0))
    world = World()
    for mode, after in ((0o6777, 0o777), (0o2767, 0o767), (0o1777, 0o1777)):
        ino = world.make(b"f%o" % mode, 0o100000 | mode)
        world.run(write, ino, 0, b"x", ROOT)
        assert world.inode(ino).mode & 0o7777 == mode
        world.run(write, ino, 0, b"x", user)
        assert world.inode(ino).mode & 0o7777 == after
    ino = world.make(b"g", 0o104777)
    world.run(set_size, ino, 0, user)
    assert world.inode(ino).mode == 0o100777


def test_an_interrupted_deletion_is_resumed() -> None:
    """Each step is a transaction; after a crash, another mount runs the remaining steps."""
    world = World()
    ino = world.make(b"f")
    world.scribble(2)
    world.space.run_max = 1
    for number in range(0, 40, 2):
        world.run(write, ino, number * BLOCK, block(number), ROOT, SINGLE)
    assert world.run(delete_some, ino)
    assert world.exists(ino)
    world.run(unlink, ROOT_INO, b"f")
    count = 0
    while not world.run(delete_some, ino):
        count += 1
        world.check()
        assert world.exists(ino)
        world.commit()
    assert count == 2
    assert not world.exists(ino)
    assert world.inode_count == 1
    assert world.run(delete_some, ino)
    world.check()
    assert not world.space.used


def test_data_is_written_before_items() -> None:
    """A write error leaves the volume unchanged."""
    world = World()
    ino = world.make(b"f")

    def fail(blkno: int, data: bytes) -> None:
        raise ScoutfsError("broken", errno.EIO)

    world.space.write = fail  # type: ignore[method-assign]
    with pytest.raises(ScoutfsError, match="broken"):
        world.run(write, ino, 0, b"x", ROOT)
    assert world.inode(ino).size == 0


def test_truncated_data_survives_until_the_commit() -> None:
    world = World()
    ino = world.make(b"f")
    world.run(write, ino, 0, b"x" * 3 * BLOCK, ROOT)
    world.commit()
    (before,) = world.extents(ino)
    world.run(set_size, ino, BLOCK + 100, ROOT)
    assert world.space.read(before.blkno, 3) == b"x" * 3 * BLOCK
    world.steps(finish_truncate, ino)
    assert world.contents(ino) == b"x" * (BLOCK + 100)
    world.check()
    world.commit()
    world.check()


def test_a_full_volume_can_be_truncated_to_any_size() -> None:
    world = World()
    world.space.available = [(64, 3)]
    ino = world.make(b"f")
    world.run(write, ino, 0, b"x" * 3 * BLOCK, ROOT)
    world.run(set_size, ino, 100, ROOT)
    world.steps(finish_truncate, ino)
    assert world.contents(ino) == b"x" * 100
    world.check()
