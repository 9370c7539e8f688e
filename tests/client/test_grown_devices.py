"""A volume grows while one host still sees the old sizes of the devices."""

from __future__ import annotations

import pytest
import trio

from scoutfs.client.volume import transactions, volume_client
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetResizeDevices
from scoutfs.fsck.check import check_volume
from scoutfs.server.trees.group_commit import OpenTransactions
from scoutfs.storage.device import DeviceTooSmall
from scoutfs.storage.volume import Volume
from tests.client.host_storage import HostIO, contents_of, make, until
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images
from tests.memory import MemoryIO

META, DATA = 256 << 20, 4 << 20
LARGE = bytes(range(256)) * (DATA // 256)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(volume_client, "RESCAN_INTERVAL", 0.01)
    monkeypatch.setattr(transactions, "RETRY_PAUSE", 0.01)


async def grow(cluster: MemoryCluster, mount: MemoryMount, name: str) -> None:
    images = cluster.io.images
    images[name].size *= 64
    sizes = {"new_total_meta_blocks": images["meta"].size >> 16, "new_total_data_blocks": images["data"].size >> 12}
    await mount.client.ask(Command.RESIZE_DEVICES, NetResizeDevices.build(sizes))


def findings(mount: MemoryMount) -> list[str]:
    found = check_volume(mount.volume.meta, mount.volume.data).report.findings()
    return [finding.text for finding in found if finding.kind.severity.name == "ERROR"]


async def test_a_write_waits_for_the_rescan_and_holds_no_lock_while_waiting() -> None:
    images = new_images(META, DATA)
    host = HostIO(images)
    async with cluster_on(MemoryIO(images)) as cluster:
        late, other = await cluster.mount(0xA000, io=host), await cluster.mount(0xB000)
        await grow(cluster, other, "data")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(make, late.files, b"late", LARGE)
            await until(lambda: "rescan" in late.files.waiting_for)
            await make(other.files, b"other", b"x")
            await other.files.sync()
            assert late.client.failing_for() > 0
            host.rescan()
        await late.files.sync()
        assert cluster.errors() == []
        assert findings(other) == []


async def test_a_file_in_the_new_space_is_not_damaged() -> None:
    images = new_images(META, DATA)
    host = HostIO(images)
    async with cluster_on(MemoryIO(images)) as cluster:
        late, other = await cluster.mount(0xA000, io=host), await cluster.mount(0xB000)
        await grow(cluster, other, "data")
        ino = await make(other.files, b"other", LARGE)
        with pytest.raises(DeviceTooSmall, match="rescan"):
            await contents_of(late.files, ino)
        host.rescan()
        assert await contents_of(late.files, ino) == LARGE


async def test_new_metadata_blocks_are_kept_until_the_rescan() -> None:
    images = new_images(META, DATA)
    host = HostIO(images)
    async with cluster_on(MemoryIO(images)) as cluster:
        other = await cluster.mount(0xB000)
        late = MemoryMount(cluster, 0xA000, io=host)
        stale = Volume.open("data", "meta", io=host)
        await grow(cluster, other, "meta")
        with pytest.raises(DeviceTooSmall):
            OpenTransactions(stale)

        async def work() -> None:
            for number in range(60):
                await make(late.files, b"%d" % number, b"x")
                await late.files.sync()

        async with trio.open_nursery() as nursery:
            await cluster.start(late)
            nursery.start_soon(work)
            await until(lambda: any("rescan" in text for text in late.log.lines))
            host.rescan()
        assert [text for text in cluster.errors() if "rescan" not in text] == []
        assert findings(other) == []
