"""Group commit: changes are atomic after any failure, and a failed change does not affect others of its commit."""

import errno
import functools
import itertools
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import SlotAddress
from scoutfs.metadata.blocks import StaleBlockError
from scoutfs.metadata.shared_trees.group_commit import (
    BlocksOfNode,
    NotWritten,
    OpenTransactions,
    QueuedChange,
    VolumeLost,
)
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import next_trees, open_transaction
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.requests import allocate_inodes
from scoutfs.server.trees.mounted_clients import RecordedNode, record, recorded_nodes
from scoutfs.storage.backup import Backup
from scoutfs.storage.super_writes import STAGING_OFFSET
from scoutfs.storage.volume import SUPER_OFFSET, Volume
from tests.memory import Image
from tests.server.mounts import copied, new_images
from tests.server.servers import Recording, damage


@functools.cache
def _new() -> dict[str, Image]:
    return new_images(1 << 30, 1 << 30)


class World:
    def __init__(self) -> None:
        self.images = copied(_new())
        self.io = Recording(self.images)
        self.volume = Volume.open("data", "meta", io=self.io)
        self.transactions = OpenTransactions(self.volume, new_seq=itertools.count(1).__next__)

    def run(self, *makes) -> list[QueuedChange]:
        changes = [QueuedChange(make) for make in makes]
        self.transactions.run(changes)
        return changes

    def rids(self) -> list[int]:
        """Return the state on the device."""
        return [mount.rid for mount in recorded_nodes(OpenTransactions(self.volume).current)]

    @property
    def seq(self) -> int:
        return self.transactions.stable.raw.hdr.seq


def mount(rid: int):
    def make(volume: ServerVolume) -> int:
        record(volume, RecordedNode(rid, True, SlotAddress("10.0.0.9", 1)))
        return rid

    return make


def broken(volume: ServerVolume) -> None:
    mount(99)(volume)
    volume.next_ino += 1000
    open_transaction(volume, next_trees(99, None), 1)
    raise ScoutfsError("the middle of a change", errno.EIO)


def refused(volume: ServerVolume) -> None:
    raise Declined("no", errno.ENOENT)


def test_changes_share_a_commit() -> None:
    world = World()
    seq = world.seq
    changes = world.run(*map(mount, range(1, 20)))
    assert [change.result for change in changes] == list(range(1, 20))
    assert world.seq == seq + 1
    assert world.rids() == list(range(1, 20))


def test_a_refused_change_does_not_affect_others() -> None:
    world = World()
    one, two, three = world.run(mount(1), refused, mount(2))
    assert (one.error, two.error.errno, three.error) == (None, errno.ENOENT, None)
    assert world.rids() == [1, 2]


def test_a_failed_change_is_undone_and_the_others_are_committed() -> None:
    world = World()
    seq = world.seq
    changes = world.run(mount(1), functools.partial(allocate_inodes, count=5), broken, mount(2))
    assert [change.error is None for change in changes] == [True, True, False, True]
    assert world.rids() == [1, 2]
    assert world.seq == seq + 1
    assert world.transactions.stable.raw.next_ino == 1029
    assert damage(world.images) == []


def test_a_commit_waits_for_the_blocks_that_a_node_still_writes() -> None:
    world, blocks = World(), BlocksOfNode()
    for rid in (7, 8):
        world.run(mount(rid))  # all blocks are cached now: a change would not read blocks before they are written
    before = len(world.io.log)
    with ThreadPoolExecutor(1) as pool:
        committed = pool.submit(world.transactions.run, [QueuedChange(mount(1), blocks)])
        while len(world.io.log) == before:
            assert not committed.done()
        assert not wait([committed], 0.05).done, "the new super block refers to blocks that are not written"
        assert world.rids() == [7, 8]
        written = len(world.io.log)
        blocks.written()
    assert None in world.io.log[written:], "a flush follows, since the mount has not flushed the device"
    assert world.rids() == [1, 7, 8]


def test_only_changes_that_refer_to_lost_blocks_are_undone() -> None:
    world, blocks = World(), BlocksOfNode()
    blocks.lost()
    changes = [QueuedChange(mount(1)), QueuedChange(mount(2), blocks), QueuedChange(mount(3))]
    world.transactions.run(changes)
    assert [type(change.error) for change in changes] == [type(None), NotWritten, type(None)]
    assert world.rids() == [1, 3]
    assert damage(world.images) == []


def test_a_change_reads_no_blocks_that_a_node_still_writes() -> None:
    world, blocks = World(), BlocksOfNode()
    read = []

    def reads(volume: ServerVolume) -> None:
        world.transactions.reader.cache.forget()
        list(volume.mounted_clients.items())
        read.append(True)

    world.run(mount(1))
    with ThreadPoolExecutor(1) as pool:
        committed = pool.submit(world.transactions.run, [QueuedChange(reads, blocks)])
        assert not wait([committed], 0.05).done
        assert not read
        blocks.written()
    assert read


def test_a_stale_block_is_reported_as_damage() -> None:
    """There is no wire code for ESTALE (spec 03 §1.3): mounts would get EINVAL, like for an invalid request."""

    def damaged(_: object) -> None:
        raise StaleBlockError("btree block 7: crc is 1, expected 2")

    world = World()
    (in_change,) = world.run(damaged)
    world.transactions.current.commit = damaged  # type: ignore[method-assign,assignment]
    (in_commit,) = world.run(mount(1))
    for error in (in_change.error, in_commit.error):
        assert (error.errno, str(error)) == (errno.EIO, "btree block 7: crc is 1, expected 2")


def test_nothing_is_written_when_nothing_changes() -> None:
    world = World()
    world.io.log.clear()
    world.run(recorded_nodes, refused)
    assert world.io.log == []


def test_sequence_numbers_of_an_undone_change_are_not_reused() -> None:
    world = World()
    seen: list[int] = []

    def number(volume: ServerVolume) -> None:
        seen.append(volume.next_seq())
        mount(1)(volume)
        if len(seen) == 1:
            raise ScoutfsError("once", errno.EIO)

    world.run(number)
    world.run(number)
    assert seen[1] > seen[0]
    assert world.transactions.stable.raw.seq >= seen[1]


def test_many_changes_are_split_into_commits_by_available_blocks() -> None:
    world = World()

    def large(rid: int, volume: ServerVolume) -> None:
        open_transaction(volume, next_trees(rid, None), 40)

    changes = world.run(*(functools.partial(large, rid) for rid in range(1, 41)))
    assert [change.error for change in changes] == [None] * 40
    assert damage(world.images) == []


@pytest.mark.parametrize("fails_at", range(1, 8))
def test_a_failed_commit_is_atomic(fails_at: int) -> None:
    world = World()
    world.run(mount(1))
    seq = world.seq
    world.io.fails_at = fails_at
    (change,) = world.run(mount(2))
    world.io.fails_at = 0
    assert world.rids() == ([1] if change.error else [1, 2])
    assert world.seq == seq + (change.error is None)
    assert damage(world.images) == []
    (change,) = world.run(mount(3))
    assert change.error is None
    assert world.rids() == ([1, 3] if world.seq == seq + 1 else [1, 2, 3])
    assert damage(world.images) == []


def test_a_superblock_whose_write_failed_late_is_written_again() -> None:
    """After a failed write, the device may return data that is only in its cache and can still be lost."""
    world = World()
    world.run(mount(1))
    backup = Backup.find(world.volume.meta, world.volume.fsid)
    write = world.io.pwrite

    def fails_late(fd, buffer, offset, *, durable=False):
        write(fd, buffer, offset, durable=durable)
        if offset == SUPER_OFFSET:
            world.io.pwrite = write  # type: ignore[method-assign]
            world.io.log.clear()
            raise OSError(errno.EIO, "Input/output error")
        return len(buffer)

    world.io.pwrite = fails_late  # type: ignore[method-assign]
    (change,) = world.run(mount(2))
    assert change.error is None
    assert [entry and entry[0] for entry in world.io.log] == [STAGING_OFFSET, None, SUPER_OFFSET, backup.offset, None]
    assert world.rids() == [1, 2]
    world.run(mount(3))
    assert world.rids() == [1, 2, 3]
    assert damage(world.images) == []


def test_writing_stops_if_another_server_has_written_the_superblock() -> None:
    world = World()
    other = OpenTransactions(world.volume, new_seq=itertools.count(1000).__next__)
    for rid in (5, 6, 7):
        other.run([QueuedChange(mount(rid))])
    world.io.fails_at = 1
    with pytest.raises(VolumeLost, match="another server"):
        world.run(mount(1))


def test_an_internal_error_commits_nothing() -> None:
    world = World()

    def wrong(volume: ServerVolume) -> None:
        mount(9)(volume)
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        world.run(mount(1), wrong)
    assert world.rids() == []
