"""The backup of the start of the metadata device (spec 07 §2.9) is the last commit, or it is not found."""

from dataclasses import replace
from functools import partial

import pytest
from trio.testing import MockClock

from scoutfs.format.backup import places
from scoutfs.format.extent import Extent
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.block_lists import BlockList, read_first
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.trees.volume_options import resize
from scoutfs.storage import Device, Volume
from scoutfs.storage.backup import Backup
from scoutfs.storage.creation import NewVolume, write_volume
from scoutfs.storage.volume import SUPER_OFFSET
from tests.memory import Image, MemoryIO
from tests.server.mounts import Server, new_images
from tests.server.servers import Recording, crashes, damage, index_key, other_software, super_seq
from tests.server.test_group_commit import mount

MIB = 1 << 20
FSID = 0x5C0FF5


def backup_of(meta: Image) -> Backup | None:
    with Device.open("meta", io=MemoryIO({"meta": meta})) as device:
        return Backup.find(device, FSID)


def restored(meta: Image) -> Image:
    """Return a copy of the device that has lost its first MiB, and has got back what the backup has."""
    copy = meta.copy()
    copy.write(0, bytes(MIB))
    backup = backup_of(copy)
    assert backup is not None
    with Device.open("meta", io=MemoryIO({"meta": copy})) as device:
        for offset, block in backup.lost_blocks(device).items():
            copy.write(offset, block)
    return copy


def assert_current(meta: Image) -> None:
    copy = restored(meta)
    assert copy.read(SUPER_OFFSET, 4096) == meta.read(SUPER_OFFSET, 4096)
    assert damage({"meta": copy}) == []


def count(volume: ServerVolume) -> None:
    """Make a change that needs a block."""
    volume.allocator.exchange(0, volume.allocator.exchange(1))


def churn(volume: ServerVolume, blocks: int = 30) -> None:
    volume.allocator.exchange(0, volume.allocator.exchange(blocks))


def commit(transactions: OpenTransactions, *makes) -> None:
    for make in makes:
        change = QueuedChange(make)
        transactions.run([change])
        assert change.error is None


def server(images: dict[str, Image]) -> OpenTransactions:
    return OpenTransactions(Volume.open("data", "meta", io=MemoryIO(images)))


def test_places() -> None:
    assert list(places(1167)) == []
    assert list(places(2600)) == [1152, 1280, 1408, 1536, 1664, 1792, 1920, 2048, 2304, 2560]
    assert len(list(places(1 << 20))) == 79


@pytest.mark.long
@pytest.mark.parametrize("size", [96 * MIB, 64 << 30], ids=["small", "full-size"])
def test_the_backup_follows_every_commit(size: int) -> None:
    """Enough commits for several refills of both lists."""
    images = new_images(size)
    transactions = server(images)
    commit(transactions, mount(1))
    backup = backup_of(images["meta"])
    for _ in range(6):
        commit(transactions, *[partial(churn, blocks=transactions.current.targets.of_change // 2)] * 15)
        assert_current(images["meta"])
        transactions = server(images)
        assert transactions.current.allocator.backup_place == backup.blocks.start


def test_no_list_gets_blocks_at_the_start() -> None:
    images = new_images(96 * MIB)
    commit(server(images), mount(1), *[churn] * 10)
    allocator = server(images).current.allocator
    while allocator.meta_avail.total_len:
        allocator.meta_avail.allocate(allocator.meta_avail.total_len)
    allocator.meta_avail.insert(Extent(10, 11))
    blocks = BlockList()
    allocator.fill(blocks, 4, 4)
    assert list(read_first(allocator.writer, blocks).blknos) == [17, 18, 19, 20]


@pytest.mark.long
@pytest.mark.parametrize("ours", [1, 2, 3, 70])
@pytest.mark.parametrize("index", [0, 1])
def test_one_commit_of_other_software_ends_the_backup(ours: int, index: int) -> None:
    images = new_images()
    commit(server(images), mount(1), *[churn] * ours)
    assert_current(images["meta"])
    with other_software():
        transactions = server(images)
        if index:
            transactions.current.allocator.swap(1)
        commit(transactions, mount(2))
    assert backup_of(images["meta"]) is None
    assert damage(images) == []
    commit(server(images), count)
    assert_current(images["meta"])


def test_an_outdated_page_does_not_become_valid_again() -> None:
    images = new_images(96 * MIB)
    commit(server(images), mount(1))
    old = backup_of(images["meta"])
    images["meta"].write(old.offset + (1 << 16), bytes(4096))
    commit(server(images), mount(2))
    images["meta"].write(old.offset, old.page.build())
    assert backup_of(images["meta"]) is None


def test_a_volume_of_other_software_gets_a_backup_with_its_live_blocks() -> None:
    images = new_images()
    with other_software():
        commit(server(images), mount(1))
    assert backup_of(images["meta"]) is None
    commit(server(images), count)
    assert_current(images["meta"])


def test_a_resize_keeps_the_backup() -> None:
    images = new_images(96 * MIB)
    transactions = server(images)
    commit(transactions, mount(1))
    images["meta"].size = 512 * MIB
    commit(transactions, partial(resize, meta_blocks=4096, data_blocks=0, data_size=images["data"].size), count)
    assert backup_of(images["meta"]).super_block.total_meta_blocks == 4096
    assert_current(images["meta"])


def test_mkfs_erases_the_backup() -> None:
    images = new_images()
    commit(server(images), mount(1))
    io = MemoryIO(images)
    with Device.open("meta", writable=True, io=io) as meta, Device.open("data", writable=True, io=io) as data:
        assert Backup.find(meta, FSID + 1) is None
        write_volume(meta, data, NewVolume(FSID, bytes(16), 0, 2, 2000, 2000, {}))
    assert backup_of(images["meta"]) is None


def test_a_backup_in_file_data_is_ignored() -> None:
    images = new_images(96 * MIB)
    commit(server(images), mount(1))
    meta = images["meta"]
    real = backup_of(meta)
    raw = real.super_block.raw
    raw.seq += 100
    meta.size *= 2
    for blkno in (2048, 2049):
        meta.write(blkno << 16, replace(real.page, blkno=blkno, super_block=SuperBlock(raw).build()).build())
    assert backup_of(meta) == real


def test_damage_at_the_start_does_not_reach_the_backup() -> None:
    images = new_images()
    transactions = server(images)
    commit(transactions, mount(1))
    images["meta"].write(2 << 16, b"x" * 4096)
    commit(transactions, mount(2))
    assert_current(images["meta"])


@pytest.mark.long
async def test_a_crash_at_any_write_leaves_a_whole_backup_with_all_finished_commits(autojump_clock: MockClock) -> None:
    async with Server(new_images()).running() as running:
        one = await running.mounted(1)
        await one.begin()
        for major in (1, 2):
            base = running.images["meta"].copy()
            running.io.log.clear()
            await one.transaction(major)
            log = list(running.io.log)
            assert log[-1] is None, "nothing is acknowledged before it is flushed"
            for seed in range(3):
                for place, image in crashes(base, log, seed):
                    copy = restored(image)
                    assert damage({"meta": copy}) == [], place
                    assert abs(super_seq(copy) - super_seq(image)) <= 1
            assert super_seq(copy) == super_seq(running.images["meta"])
    assert Server({"meta": copy, "data": running.images["data"]}).items() == [index_key(1), index_key(2)]


def test_a_crash_after_a_crash_that_left_the_backup_ahead() -> None:
    images = new_images()
    commit(server(images), mount(1))
    earlier = images["meta"].read(SUPER_OFFSET, 4096)
    commit(server(images), count)
    images["meta"].write(SUPER_OFFSET, earlier)
    base = images["meta"].copy()
    io = Recording(images)
    commit(OpenTransactions(Volume.open("data", "meta", io=io)), mount(2))
    for seed in range(3):
        for place, image in crashes(base, io.log, seed):
            assert damage({"meta": restored(image)}) == [], place


def test_a_commit_that_succeeds_despite_an_error_is_in_the_backup() -> None:
    for fails_at in range(1, 16):
        images = new_images(96 * MIB)
        io = Recording(images)
        transactions = OpenTransactions(Volume.open("data", "meta", io=io))
        commit(transactions, mount(1))
        io.fails_at = fails_at
        transactions.run([QueuedChange(count)])
        assert_current(images["meta"])
