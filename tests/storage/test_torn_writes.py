"""Blocks that are overwritten in place survive any selection of their sectors reaching the disk (spec 07 §2.10)."""

import itertools
from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest

from scoutfs.format.block import seal
from scoutfs.format.confirmations import OFFSET, Confirmations
from scoutfs.format.fence_records import RECORDS_BLKNO
from scoutfs.format.mark import Doubt, LeaseTerms, Mark
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress, config_to_struct
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.shared_trees.allocator import ServerAllocator
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions
from scoutfs.repair import transaction
from scoutfs.storage import Device, Volume, VolumeError, read_super_block
from scoutfs.storage.backup import Backup
from scoutfs.storage.confirmations import confirm, confirmed
from scoutfs.storage.reservations.reservations import FenceRecords
from scoutfs.storage.super_writes import STAGING_OFFSET, write_super_block
from scoutfs.storage.volume import QUORUM_OFFSET, SUPER_OFFSET
from scoutfs.tools.offline.super_blocks import changed_super
from tests.client.power_cuts import SECTOR, Flush, LoggingIO, Write
from tests.memory import PAGE, Image, MemoryIO
from tests.memory_volume import new_images
from tests.server.servers import damage
from tests.server.test_backup import FSID, commit, count, server

Images = dict[str, Image]
MANY_SLOTS = config_to_struct(QuorumConfig(9, {slot: SlotAddress(f"10.0.0.{slot + 1}", 1) for slot in range(15)}))
"""The slots 12 to 14 are in the second sector."""


@pytest.fixture
def no_backup(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make servers find no free place for a backup."""
    monkeypatch.setattr(ServerAllocator, "reserve_backup", lambda self: None)


def copied(images: Images) -> Images:
    return {name: image.copy() for name, image in images.items()}


def opened(images: Images) -> Volume:
    return Volume.open("data", "meta", io=MemoryIO(images))


def every_cut(images: Images, act: Callable[[Volume], object]) -> Iterator[Images]:
    """Run `act`, and yield the devices with every selection of the sectors of unflushed writes of 4 KiB.

    Larger writes go to free blocks.  They all survive here; `tests.client.power_cuts` tears them.
    """
    stable = copied(images)
    io = LoggingIO(images)
    act(Volume.open("data", "meta", io=io))
    pending: list[Write] = []
    for entry in io.log:
        if isinstance(entry, Write) and len(entry.data) > PAGE:
            stable[entry.device].write(entry.offset, entry.data)
            continue
        if isinstance(entry, Write):
            for at in range(0, PAGE, SECTOR):
                sector = entry._replace(offset=entry.offset + at, data=entry.data[at : at + SECTOR])
                if stable[entry.device].read(sector.offset, SECTOR) != sector.data:
                    pending.append(sector)
            if not entry.durable:
                continue
        for chosen in itertools.product((False, True), repeat=len(pending)):
            cut = copied(stable)
            for sector in itertools.compress(pending, chosen):
                cut[sector.device].write(sector.offset, sector.data)
            yield cut
        ended = [each for each in pending if each.device == entry.device and (isinstance(entry, Flush) or each.durable)]
        for sector in ended:
            stable[sector.device].write(sector.offset, sector.data)
            pending.remove(sector)


def committed() -> Images:
    images = new_images()
    commit(server(images), count, count)
    return images


def on_disk(images: Images) -> bytes:
    return images["meta"].read(SUPER_OFFSET, PAGE)


def torn_by_a_commit(images: Images, new_sector: int) -> tuple[bytes, bytes]:
    """Commit, and leave only one new sector of the superblock.  Return the old and the new superblock."""
    old = on_disk(images)
    commit(server(images), count)
    new = on_disk(images)
    at = (1 - new_sector) * SECTOR
    images["meta"].write(SUPER_OFFSET + at, old[at : at + SECTOR])
    return old, new


@pytest.mark.parametrize("has_backup", [True, False])
def test_a_torn_commit_is_completed(has_backup: bool, request: pytest.FixtureRequest) -> None:
    if not has_backup:
        request.getfixturevalue("no_backup")
    images = committed()
    assert (Backup.find(opened(images).meta, FSID) is not None) == has_backup
    old = on_disk(images)
    torn = {}
    for cut in every_cut(images, lambda volume: commit(OpenTransactions(volume), count)):
        assert opened(cut).super.build() in (old, on_disk(images))
        if on_disk(cut) not in (old, on_disk(images)):
            torn[on_disk(cut)] = cut
    assert len(torn) == 2
    for cut in torn.values():
        assert damage(cut) == []
        # The next server mends the block, and its own commit can be torn too.
        for later in every_cut(cut, lambda volume: OpenTransactions(volume).current.rewrite_super()):
            assert opened(later).super.build() == on_disk(images)
        assert on_disk(cut) == on_disk(images)


@pytest.mark.parametrize("new_sector", [0, 1])
@pytest.mark.parametrize("backup_is_new", [True, False])
def test_the_backup_completes_a_commit_of_the_previous_release(new_sector: int, backup_is_new: bool) -> None:
    images = committed()
    backup = Backup.find(opened(images).meta, FSID)
    old, new = torn_by_a_commit(images, new_sector)
    images["meta"].write(STAGING_OFFSET, bytes(PAGE))
    if not backup_is_new:
        images["meta"].write(backup.offset, backup.page.build())
    assert opened(images).super.build() == (new if backup_is_new else old)


def _change_slots(volume: Volume) -> None:
    write_super_block(volume.meta, changed_super(volume.super, {"qconf": MANY_SLOTS}))


def _count_write(volume: Volume) -> None:
    transaction.count_write(volume.meta, volume.super)


def _repair(volume: Volume) -> None:
    new = changed_super(volume.super, {"qconf": MANY_SLOTS})
    old = transaction.read_block(volume.meta, SUPER_OFFSET)
    transaction.commit({"meta": volume.meta}, [transaction.Replacement("meta", SUPER_OFFSET, old, new)], None)


@pytest.mark.parametrize("command", [_change_slots, _count_write, _repair])
@pytest.mark.parametrize("new_sector", [None, 0, 1])
@pytest.mark.usefixtures("no_backup")
def test_a_command_can_be_cut_even_after_a_torn_commit(command: Callable, new_sector: int | None) -> None:
    images = committed()
    old = on_disk(images) if new_sector is None else torn_by_a_commit(images, new_sector)[1]
    found = {opened(cut).super.build() for cut in every_cut(images, command)}
    assert found == {old, on_disk(images)}


@pytest.mark.usefixtures("no_backup")
def test_an_outdated_copy_completes_nothing() -> None:
    """The kernel module neither stages its superblocks nor keeps a backup."""
    images = committed()
    staged = images["meta"].read(STAGING_OFFSET, PAGE)
    commit(server(images), count)
    torn_by_a_commit(images, 0)
    images["meta"].write(STAGING_OFFSET, staged)
    with pytest.raises(VolumeError, match="crc"):
        opened(images)


@pytest.mark.usefixtures("no_backup")
def test_a_staged_commit_that_never_began_does_not_replace_a_damaged_superblock() -> None:
    """Its blocks may not be on the disk."""
    images = committed()
    old, _ = torn_by_a_commit(images, 0)
    images["meta"].write(SUPER_OFFSET, old[:600] + b"damage" + old[606:])
    with pytest.raises(VolumeError, match="crc"):
        opened(images)


@pytest.mark.parametrize("field", ["fsid", "uuid", "flags", "total_meta_blocks", "everything", "the end"])
def test_other_contents_are_no_tear(field: str) -> None:
    images = committed()
    raw = SuperBlock.parse(on_disk(images)).raw
    raw.hdr.seq += 1
    match field:
        case "everything":
            images["meta"].write(SUPER_OFFSET, b"_BHRfS_M" * 64)
        case "the end":
            images["meta"].write(SUPER_OFFSET + 2 * SECTOR, b"foreign")
        case _:
            (raw.hdr if field == "fsid" else raw)[field] = b"x" * 16 if field == "uuid" else 5000
            images["meta"].write(SUPER_OFFSET, b"torn" + SuperBlock(raw).build()[4:SECTOR])
    with pytest.raises(VolumeError):
        opened(images)


@pytest.mark.usefixtures("no_backup")
def test_a_reader_outlasts_a_server_that_has_staged_its_next_commit() -> None:
    images = committed()
    old = on_disk(images)
    commit(server(images), count)
    seen = [on_disk(images)[:SECTOR] + old[SECTOR:]]
    commit(server(images), count)

    class Overtaken(MemoryIO):
        def pread(self, fd, buffer, offset):
            if offset == SUPER_OFFSET and seen:
                buffer[:] = seen.pop()
                return PAGE
            return super().pread(fd, buffer, offset)

    assert read_super_block(Device.open("meta", io=Overtaken(images))).build() == on_disk(images)


def test_the_fullest_quorum_block_fits_one_sector() -> None:
    most = 2**64 - 1
    mark = Mark(most, fenced=frozenset(range(1, 16)), key_ids=(most, most), leases=LeaseTerms(most, 1, 1, most))
    block = QuorumBlock(FSID, 0).updated(Event.END, most, most, 1, replace(mark, doubt=Doubt(most, most)))
    assert not any(block.build()[SECTOR - 4 :])  # confirmations use the last four bytes


@pytest.mark.parametrize("known", [0, 1, 63])
@pytest.mark.parametrize("has_own_checksum", [True, False])
def test_a_torn_confirmation_loses_no_other(known: int, has_own_checksum: bool) -> None:
    images = new_images()
    config = opened(images).quorum_config
    rids = [0x1111111111111111 + number for number in range(known)]
    block = QuorumBlock(FSID, 14).updated(Event.END, 5, 7, 1)
    opened(images).write_quorum_block(block)
    if has_own_checksum:
        confirm(opened(images).meta, FSID, config, rids)
    elif known:
        earlier = seal(block.build()[:OFFSET] + Confirmations.build({"rids": rids}), PAGE)
        images["meta"].write(QUORUM_OFFSET + 14 * PAGE, earlier)
    for cut in every_cut(images, lambda volume: confirm(volume.meta, FSID, config, [77])):
        assert set(rids) <= set(confirmed(opened(cut).meta, FSID, config)) <= {*rids, 77}
        assert opened(cut).read_quorum_block(14) == block
    new = QuorumBlock(FSID, 14)
    for cut in every_cut(images, lambda volume: volume.write_quorum_block(new)):
        assert opened(cut).read_quorum_block(14) in (block, new)


@pytest.mark.parametrize("known", [0, 70])
def test_a_torn_fence_record_can_be_repeated(known: int) -> None:
    images = new_images()
    images["data"].write(RECORDS_BLKNO * PAGE + 3 * SECTOR, b"leftover")
    keys = set(range(1, known + 1))
    for key in keys:
        FenceRecords(opened(images).data, FSID).add(0, key)
    for cut in every_cut(images, lambda volume: FenceRecords(volume.data, FSID).add(0, 1000)):
        records = FenceRecords(opened(cut).data, FSID)
        records.add(0, 1000)
        records.add(0, 1001)
        assert records.read().fenced == keys | {1000, 1001}
