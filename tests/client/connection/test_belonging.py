"""A node proves at each connection that it and its devices belong to the cluster (spec 07 §2.8)."""

import errno
from functools import partial

import pytest
import trio
from trio.testing import MockClock

from scoutfs.fencing.leases import LENGTH
from scoutfs.format.net import Command
from scoutfs.format.quorum import QuorumConfig
from scoutfs.server.trees.mounted_clients import forget, recorded_nodes
from scoutfs.storage import DeviceError
from tests.client.connection.test_client import SLOTS, US, B, C, Cluster, mounted
from tests.server.fakes import FakeVolume, record_mount
from tests.server.module_server import imitate_module
from tests.server.world import World, serving


def snapshot() -> FakeVolume:
    """Return both devices as they were before any node had joined."""
    return FakeVolume(QuorumConfig(1, SLOTS))


async def gets_lease(cluster: Cluster) -> bool:
    """Return True if the node has a lease at any time in the next 10 s."""
    for _ in range(1000):
        if cluster.client.lease.is_valid():
            return True
        await trio.sleep(0.01)
    return False


async def assert_refused(cluster: Cluster, world: World, text: str) -> None:
    """Check that the node gets no lease, and that it can leave, so that the server does not fence its host."""
    assert not await gets_lease(cluster)
    assert cluster.client.refused.is_set()
    assert text in cluster.client.refusal
    with trio.fail_after(10):
        await cluster.leave()
    assert await world.volume.change(recorded_nodes) == []


async def test_a_snapshot_of_the_data_device_is_refused(autojump_clock: MockClock) -> None:
    async with mounted(member=False) as cluster:
        cluster.volume.data = snapshot().data
        async with cluster.server(1, B, 5) as world:
            await assert_refused(cluster, world, "/dev/data: this is an earlier copy of the data device")


@pytest.mark.parametrize("leader", [1, 2], ids=["same leader", "another leader"])
async def test_a_snapshot_of_both_devices_is_refused(autojump_clock: MockClock, leader: int) -> None:
    live = snapshot()
    async with serving(fsid=live.fsid, term=5, volume=live.volume) as world, mounted(member=False) as cluster:
        cluster.volume.elected(1, B, 5)
        cluster.worlds[SLOTS[leader]] = world
        await assert_refused(cluster, world, "/dev/meta: the leader writes to another metadata device")


@pytest.mark.long
@pytest.mark.parametrize("is_snapshot", [False, True])
async def test_a_writer_waits_until_the_leader_can_advance_the_generation(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch, is_snapshot: bool
) -> None:
    def fail(*_: object, **__: object) -> None:
        raise DeviceError("/dev/data", "writing: Input/output error", errno.EIO)

    async with mounted(member=False) as cluster:
        monkeypatch.setattr(cluster.volume.volume.data, "write", fail)
        if is_snapshot:
            cluster.volume.data = snapshot().data
        async with cluster.server(1, B, 5):
            assert not await gets_lease(cluster)
            assert "the leader cannot write to its data device" in cluster.client.waiting_for
            monkeypatch.undo()
            assert await gets_lease(cluster) != is_snapshot
            assert cluster.client.refused.is_set() == is_snapshot


async def test_a_new_node_is_not_recorded_while_the_leaders_data_device_hangs(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The commit of its record would hang, and with it those of all other nodes."""
    monkeypatch.setattr(World, "test_storage", lambda _: trio.sleep_forever())
    async with mounted(member=False) as cluster, cluster.server(1, B, 5) as world:
        assert not await gets_lease(cluster)
        assert await world.volume.change(recorded_nodes) == []


@pytest.mark.long
async def test_a_server_on_a_snapshot_gets_no_request(autojump_clock: MockClock) -> None:
    copy = snapshot()
    record_mount(copy.volume, US, member=False)
    async with mounted(member=False) as cluster:
        async with cluster.server(1, B, 5):
            await cluster.client.renewals.wait_valid()
        await cluster.client.renewals.wait_expired()
        cluster.volume.elected(1, C, 6)
        async with serving(fsid=copy.fsid, term=7, volume=copy.volume) as world:
            cluster.worlds[SLOTS[1]] = world
            cluster.client.send(Command.GET_ROOTS, b"")
            assert not await gets_lease(cluster)
            assert world.roots_reads == 0
            assert "term 7 is not recorded on /dev/meta" in cluster.client.waiting_for
            assert not cluster.client.ended.is_set()


@pytest.mark.parametrize("fails_at_first", [False, True])
async def test_a_node_stops_if_its_data_device_was_rolled_back(
    autojump_clock: MockClock, fails_at_first: bool, monkeypatch
) -> None:
    def fail(*_: object) -> bytes:
        raise DeviceError("/dev/data", "reading: Input/output error", errno.EIO)

    async with mounted() as cluster:
        async with cluster.server(1, B, 5):
            await cluster.client.renewals.wait_valid()
        await cluster.client.renewals.wait_expired()
        cluster.volume.data = snapshot().data
        if fails_at_first:
            monkeypatch.setattr(cluster.volume.data, "read", fail)
        async with cluster.server(2, C, 6):
            assert await gets_lease(cluster) == fails_at_first
            monkeypatch.undo()
            await trio.sleep(LENGTH)
            assert cluster.client.ended.is_set()
            assert "the leader writes to another data device than /dev/data" in cluster.client.lease_text


async def test_a_reclaimed_node_gets_no_further_lease_from_the_kernel_module(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_module(monkeypatch.setattr)
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await cluster.client.renewals.wait_valid()
        await world.volume.change(partial(forget, rid=US))
        await trio.sleep(LENGTH + 2)
        assert cluster.client.ended.is_set()


async def test_a_reclaimed_node_does_not_greet_the_kernel_module(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_module(monkeypatch.setattr)
    async with mounted() as cluster:
        async with cluster.server(1, B, 5) as world:
            await cluster.client.renewals.wait_valid()
            await world.volume.change(partial(forget, rid=US))
        async with cluster.server(2, C, 6) as world:
            await trio.sleep(LENGTH + 2)
            assert cluster.client.ended.is_set()
            assert world.count("net_recv_messages") == 0


async def test_a_node_that_is_reclaimed_while_it_connects_sends_nothing(
    autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch
) -> None:
    imitate_module(monkeypatch.setattr)
    async with mounted() as cluster:
        async with cluster.server(1, B, 5):
            await cluster.client.renewals.wait_valid()
        cluster.client.send(Command.GET_ROOTS, b"")

        async def dial_after_a_pause(*arguments):
            await world.volume.change(partial(forget, rid=US))
            return await cluster.dial(*arguments)

        monkeypatch.setattr(cluster.client, "_dial", dial_after_a_pause)
        async with cluster.server(2, C, 6) as world:
            await trio.sleep(LENGTH + 2)
            assert cluster.client.ended.is_set()
            assert (world.count("net_recv_messages"), world.roots_reads) == (1, 0)
