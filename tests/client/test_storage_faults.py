"""Faults of the storage that pass: no change is lost, and nothing counts as damage."""

from __future__ import annotations

import pytest
import trio

from scoutfs.client.volume import transactions
from scoutfs.files.filesystem import Filesystem
from scoutfs.format.payloads import NetStall
from scoutfs.fsck.check import check_volume
from scoutfs.fsck.kinds import Severity
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume
from tests.client.host_storage import HostIO, contents_of, make, until
from tests.client.memory_cluster import LEADER, MemoryCluster, MemoryMount, cluster_on, new_images
from tests.memory import MemoryIO

CONTENTS = bytes(range(256)) * 100


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "RETRY_PAUSE", 0.01)


async def assert_kept(cluster: MemoryCluster, ino: int) -> None:
    """Check that a new mount reads the file from an intact volume."""
    reader = await cluster.mount(0xC000, works=False, io=MemoryIO(cluster.io.images))
    assert await contents_of(reader.files, ino) == CONTENTS
    findings = check_volume(reader.volume.meta, reader.volume.data).report.findings()
    assert [finding.text for finding in findings if finding.kind.severity is Severity.ERROR] == []
    assert not any("damaged" in text for text in cluster.errors())


def stalled(mount: MemoryMount) -> int:
    return int(NetStall.parse(mount.client._stall()).milliseconds)


@pytest.mark.parametrize("fault", [(name, what) for name in ("meta", "data") for what in ("write", "flush")], ids=str)
async def test_a_commit_is_written_again_and_reported_as_stalled(fault: tuple[str, str]) -> None:
    images = new_images()
    host = HostIO(images)
    async with cluster_on(MemoryIO(images)) as cluster:
        mount = await cluster.mount(0xA000, works=False, io=host)
        ino = await make(mount.files, b"file", CONTENTS)
        host.failing = {fault}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.files.sync)
            await until(lambda: host.failures > 3 and mount.client.failing_for() > 0.03)
            assert stalled(mount) >= 30
            host.failing = set()
        assert mount.client.failing_for() == 0
        await assert_kept(cluster, ino)


async def test_hanging_writes_are_reported_as_stalled() -> None:
    images = new_images()
    host = HostIO(images)
    async with cluster_on(MemoryIO(images)) as cluster:
        mount = await cluster.mount(0xA000, works=False, io=host)
        ino = await make(mount.files, b"file", CONTENTS)
        host.flowing.clear()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.files.sync)
            try:
                await until(lambda: stalled(mount) > 50)
            finally:
                host.flowing.set()
        await assert_kept(cluster, ino)


@pytest.mark.parametrize("what", ["write", "flush"])
async def test_a_server_that_cannot_write_stops_and_the_next_one_responds(what: str) -> None:
    images = new_images()
    host = HostIO(images)
    async with cluster_on(host) as cluster:
        mount = await cluster.mount(0xA000, works=False, io=MemoryIO(images))
        await mount.files.transactions.wait_open()
        inos = []

        async def work() -> None:
            inos.append(await make(mount.files, b"file", CONTENTS))
            await mount.files.sync()

        host.failing = {("meta", what)}
        async with trio.open_nursery() as nursery:
            nursery.start_soon(work)
            await cluster.server.ended.wait()
            host.failing = set()
            await cluster.serve()
        await assert_kept(cluster, inos[0])


@pytest.mark.parametrize("rid", [0xA000, LEADER], ids=["own flush", "flush of the server"])
async def test_blocks_lost_in_a_flush_by_another_thread_are_rewritten(
    rid: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = HostIO(new_images())
    async with cluster_on(host) as cluster:
        mount = await cluster.mount(rid, works=False)
        meta, writer = mount.volume.meta, mount.files.transactions._writer
        # a mount and its server share their open devices
        cluster.server.device_volume.meta.health._failures = meta.health._failures
        ino = await make(mount.files, b"file", CONTENTS)
        write_out = writer.write_out

        def write_and_lose() -> None:
            monkeypatch.setattr(writer, "write_out", write_out)
            write_out()
            host.failing = {("meta", "flush")}
            with pytest.raises(DeviceError):
                meta.flush()
            host.failing = set()

        monkeypatch.setattr(writer, "write_out", write_and_lose)
        monkeypatch.setattr(transactions, "FEW_BLOCKS", -1)  # the server writes nothing meanwhile
        await mount.files.sync()
        assert host.failures == 1
        await assert_kept(cluster, ino)


async def test_a_reader_that_skips_damage_does_not_remember_a_transient_read_error() -> None:
    images = new_images()
    async with cluster_on(MemoryIO(images)) as cluster:
        mount = await cluster.mount(0xA000, works=False)
        ino = await make(mount.files, b"file", CONTENTS)
        await mount.files.sync()
    host, reports = HostIO(images), []
    files = Filesystem(Volume.open("data", "meta", io=host), report_damage=lambda *report: reports.append(report))
    files.forest._has_damage = True  # as after a damaged block elsewhere
    files.forest.refresh()
    host.failing = {("meta", "read")}
    with pytest.raises(DeviceError):
        files.inode(ino)
    host.failing = set()
    assert files.inode(ino).size == len(CONTENTS)
    assert reports == []
