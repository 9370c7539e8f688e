"""Generations of the data device: an earlier copy is recognised, and the right device is never refused."""

import errno

import pytest
import trio
from trio.testing import MockClock

from scoutfs.errors import ScoutfsError
from scoutfs.format.generation import Generation
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.generations import STEP_INTERVAL, advance_generation
from scoutfs.storage import Volume, VolumeError
from scoutfs.storage.damaged import open_readable
from scoutfs.storage.volume import is_earlier_metadata
from scoutfs.tools import fsck
from tests.memory import Image, MemoryIO
from tests.server.mounts import Server, copied, new_images

SUPER = 65536


def _open(meta: Image, data: Image) -> None:
    Volume.open("data", "meta", io=MemoryIO({"meta": meta, "data": data})).close()


async def test_a_copy_made_before_a_node_joined_is_refused(autojump_clock: MockClock, capsys) -> None:
    images = new_images()
    async with Server(images).running() as server:
        await server.mounted(1)
        before = copied(images)
        await server.mounted(2)
    _open(images["meta"], images["data"])
    # as after a crash between the two writes
    _open(before["meta"], images["data"])
    with pytest.raises(VolumeError, match="data: this is an earlier copy of the data device of meta"):
        _open(images["meta"], before["data"])

    mixed = {"meta": images["meta"], "data": before["data"]}
    unchanged = copied(mixed)
    assert fsck.main(["-y", "--offline", "meta", "data"], io=MemoryIO(mixed)) == 8
    assert "--accept-data-device" in capsys.readouterr().err
    assert mixed == unchanged
    assert fsck.main(["-y", "--offline", "--accept-data-device", "meta", "data"], io=MemoryIO(mixed)) & 1
    _open(mixed["meta"], mixed["data"])


async def test_metadata_that_is_two_generations_behind_is_refused(autojump_clock: MockClock, capsys) -> None:
    images = new_images()
    async with Server(images).running() as server:
        await server.mounted(1)
        before = copied(images)
        await server.mounted(2)
        await server.mounted(3)
    mixed = {"meta": before["meta"], "data": images["data"]}
    with pytest.raises(VolumeError, match="meta: this is an earlier copy of the metadata device of data"):
        _open(mixed["meta"], mixed["data"])
    warnings: list[str] = []
    open_readable("data", "meta", report=lambda text, lost: warnings.append(text), io=MemoryIO(mixed)).close()
    assert "earlier copy of the metadata device" in warnings[0]
    # as if the mounts had joined between the reads of the two super blocks
    with Volume.open("data", "meta", io=MemoryIO(images)) as volume:
        assert not is_earlier_metadata(volume.meta, SuperBlock.parse(before["meta"].read(SUPER, 4096)), volume.super)

    unchanged = copied(mixed)
    assert fsck.main(["-y", "--offline", "meta", "data"], io=MemoryIO(mixed)) == 8
    assert "--accept-data-device" in capsys.readouterr().err
    assert mixed == unchanged
    assert fsck.main(["-y", "--offline", "--accept-data-device", "meta", "data"], io=MemoryIO(mixed)) & 1
    _open(mixed["meta"], mixed["data"])


@pytest.mark.parametrize("id", [0, 5, 2**24 - 1, 2**64 - 1])
def test_generations_advance_from_any_id(id: int) -> None:
    start = Generation(id)
    ours, theirs = start.next(1), start.next(2)
    assert ours.id < 2**64
    assert ours != theirs
    assert (ours.lead(start), start.lead(ours), ours.lead(theirs)) == (1, -1, 0)
    assert ours.follows(start)
    assert not ours.next(3).follows(theirs)
    assert not ours.next(1).follows(start)


async def test_a_data_device_that_cannot_be_written_stays_valid(autojump_clock: MockClock, monkeypatch) -> None:
    images = new_images()

    def refuse(offset: int, data: bytes) -> None:
        raise PermissionError(1, "read-only")

    monkeypatch.setattr(images["data"], "write", refuse)
    async with Server(images).running() as server:
        await server.mounted(1)
    assert SuperBlock.parse(images["meta"].read(SUPER, 4096)).raw.mounted_clients.height
    _open(images["meta"], images["data"])


async def test_a_copy_stops_matching_while_files_change(autojump_clock: MockClock) -> None:
    images = new_images()
    async with Server(images).running() as server, trio.open_nursery() as nursery:
        nursery.start_soon(advance_generation, server.volume, trio.lowlevel.checkpoint)
        mount = await server.mounted(1)
        before = copied(images)
        await mount.begin()
        await mount.commit()
        await mount.begin()
        await trio.sleep(3 * STEP_INTERVAL)
        _open(images["meta"], before["data"])  # an idle volume can be copied one device after the other
        await mount.transaction(10)
        await trio.sleep(3 * STEP_INTERVAL)
        nursery.cancel_scope.cancel()
    assert server.volume.stable.generation.follows(SuperBlock.parse(before["meta"].read(SUPER, 4096)).generation)
    _open(images["meta"], images["data"])
    with pytest.raises(VolumeError, match="earlier copy of the data device"):
        _open(images["meta"], before["data"])


async def test_a_server_does_not_make_an_earlier_copy_current(autojump_clock: MockClock) -> None:
    images = new_images()
    earlier = images["data"].read(SUPER, 4096)
    async with Server(images).running() as server:
        await server.mounted(1)
        images["data"].write(SUPER, earlier)
        await server.mounted(2)
    with pytest.raises(VolumeError, match="earlier copy of the data device"):
        _open(images["meta"], images["data"])


def test_a_rollback_keeps_the_owed_step() -> None:
    def broken(volume: ServerVolume) -> None:
        raise ScoutfsError("the middle of a change", errno.EIO)

    transactions = OpenTransactions(Volume.open("data", "meta", io=MemoryIO(new_images())))
    transactions.run([QueuedChange(ServerVolume.owe_step), QueuedChange(broken)])
    transactions.run([QueuedChange(broken)])
    assert transactions.current.owes_step
