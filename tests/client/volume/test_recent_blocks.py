"""Copies of recently written blocks save reads, and never outlive the contents of their blocks."""

from hypothesis import given
from hypothesis import strategies as st

from scoutfs.client.volume.recent_blocks import BLOCKS_MAX, RecentBlocks
from scoutfs.files.data.move_blocks import Move, move_blocks
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import inode_request
from scoutfs.locks.ranges import LOCK_GROUP
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.world import World, simulated

steps = st.lists(st.tuples(st.booleans(), st.integers(1, 8), st.sampled_from((1, 1, 1, 2, 5))), max_size=20)


@given(steps)
def test_a_copy_is_the_latest_write_of_its_block(steps: list[tuple[bool, int, int]]) -> None:
    recent = RecentBlocks()
    expected: dict[int, bytes | None] = {}
    for number, (writes, blkno, count) in enumerate(steps):
        block = bytes([number]) * BLOCK_SIZE
        if writes:
            recent.written(blkno, block * count)
        else:
            recent.drop(blkno, count)
        expected |= dict.fromkeys(range(blkno, blkno + count), block if writes and count == 1 else None)
        assert {blkno: recent.get(blkno) for blkno in expected} == expected


def test_the_least_recently_written_copy_is_dropped() -> None:
    recent = RecentBlocks()
    for blkno in (*range(BLOCKS_MAX), 0, BLOCKS_MAX):
        recent.written(blkno, bytes(BLOCK_SIZE))
    assert [blkno for blkno in range(BLOCKS_MAX + 1) if recent.get(blkno) is None] == [1]


def append(node: Operations, ino: int, data: bytes) -> None:
    node.write(ino, None, data)
    node.inside.call(node.files.sync)


@simulated
def test_appends_after_a_sync_do_not_read_the_device(world: World) -> None:
    [host] = world.start(1)
    node = Operations(host)
    ino = node.make(b"log")
    lines = [bytes([number]) * size for number, size in enumerate((200, 200, 5000, 9000, 200), 1)]
    host.adapter.failing = {(DATA, "read")}
    for line in lines:
        append(node, ino, line)
    host.adapter.failing = set()
    assert node.contents(ino) == b"".join(lines)


@simulated
def test_an_append_keeps_what_was_written_by_any_other_route(world: World) -> None:
    node, other = map(Operations, world.start(1, 1))
    ino = node.make(b"log")
    append(node, ino, b"first ")
    append(other, ino, b"other ")
    append(node, ino, b"again ")
    assert other.contents(ino) == b"first other again "

    append(node, ino, b"idle ")
    start = inode_request(ino // LOCK_GROUP).start
    node.inside.call(lambda: node.files._locking._act(node.files.locks._return_lock(start)))
    world.wait_until(lambda: not node.files.generation(ino), "the release of the idle lock")
    append(other, ino, b"other ")
    append(node, ino, b"again")
    assert other.contents(ino) == b"first other again idle other again"

    node.write(ino, 5, b"_")
    whole = b"w" * 2 * BLOCK_SIZE
    node.write(ino, 0, whole)
    node.inside.call(node.files.sync)
    node.write(ino, 5, b"!")
    assert node.contents(ino) == whole[:5] + b"!" + whole[6:]

    target = node.make(b"target")
    node.run(move_blocks, Move(ino, 0, BLOCK_SIZE, target, 0))
    other.write(target, 0, b"moved")
    node.write(target, 6, b"?")
    assert other.contents(target) == b"moved!?" + whole[7:BLOCK_SIZE]
