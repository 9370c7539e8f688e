"""Lease of a mount, with servers in memory and in virtual time."""

import errno
import os

import pytest
import trio
from trio.testing import MockClock

from scoutfs.client.connection.renewals import NodeEnded, Renewals
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.format.net import GreetingFlag
from scoutfs.format.quorum import Event
from scoutfs.server import service
from scoutfs.server.trees.mounted_clients import forget
from scoutfs.storage import Device, DeviceError
from scoutfs.storage.lease import Lease
from tests.client.connection.test_client import US, B, C, mounted
from tests.memory import Image, MemoryIO
from tests.server.fakes import RecordedLog


@pytest.mark.long
async def test_the_lease_lasts_as_long_as_there_is_a_server(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        renewals = cluster.client.renewals
        assert not cluster.client.lease.is_valid()
        async with cluster.server(1, B, 5) as world:
            await renewals.wait_valid()
            with trio.move_on_after(60):
                await renewals.wait_expired()
                pytest.fail("the lease has expired")
            assert world.count("net_recv_messages") < 70
        with trio.fail_after(LENGTH):
            await renewals.wait_expired()
        await trio.sleep(60)
        async with cluster.server(2, C, 6):
            with trio.fail_after(1):
                await renewals.wait_valid()
        assert cluster.log.errors == []


async def test_a_late_response_does_not_grant_a_lease(autojump_clock: MockClock) -> None:
    renewals = Renewals(Lease(trio.current_time), RecordedLog())

    async def ask() -> float:
        await trio.sleep(LENGTH)
        return LENGTH

    with trio.move_on_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renewals.renew, ask)
            await renewals.wait_valid()
            pytest.fail("the lease is valid")


async def test_a_host_suspend_expires_the_lease(autojump_clock: MockClock) -> None:
    suspended = 0.0
    lease = Lease(lambda: trio.current_time() + suspended)
    renewals = Renewals(lease, RecordedLog())
    renewals.granted(lease.now(), LENGTH)
    with trio.fail_after(1.1):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(renewals.wait_expired)
            await trio.sleep(0.1)
            suspended = 3600.0
            assert not lease.is_valid()


async def test_a_server_without_the_extension(autojump_clock: MockClock, monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets an ordinary request, and its responses count only while it is the latest leader."""
    monkeypatch.setattr(service, "EXTENSIONS", GreetingFlag.NONE)
    async with mounted() as cluster, cluster.server(1, B, 5) as world:
        await trio.sleep(10)
        assert cluster.client.lease.is_valid()
        assert 9 <= world.roots_reads <= 11
        cluster.volume.record(2, Event.ELECT, C, 6)
        await trio.sleep(LENGTH)
        assert not cluster.client.lease.is_valid()
        with trio.move_on_after(0.5):
            await cluster.client.roots()
            pytest.fail("a mount without a lease has got roots")


async def test_a_node_stops_if_its_record_is_gone(autojump_clock: MockClock) -> None:
    async with mounted() as cluster:
        client = cluster.client
        async with cluster.server(1, B, 5) as world:
            await client.renewals.wait_valid()
            await world.volume.change(lambda current: forget(current, US))
        with trio.fail_after(LENGTH + 2), pytest.raises(NodeEnded):
            await client.roots()
        for call in (client.statfs, client.wait_usable, client.renewals.wait_valid):
            with pytest.raises(ScoutfsError) as caught:
                await call()
            assert caught.value.errno == errno.EIO
        dials = len(cluster.dials)
        async with cluster.server(2, C, 6):
            await trio.sleep(10)
        await cluster.leave()
        (line,) = cluster.log.errors
        assert line == client.lease_text
        assert line.startswith("this node was fenced: ")
        assert len(cluster.dials) == dials


async def test_a_reservation_conflict_stops_the_node(autojump_clock: MockClock) -> None:
    class Preempted(MemoryIO):
        def pwrite(self, fd, buffer, offset, *, durable=False):
            raise OSError(errno.EBADE, os.strerror(errno.EBADE))

    async with mounted() as cluster, cluster.server(1, B, 5):
        await cluster.client.renewals.wait_valid()
        device = Device.open("disk", writable=True, io=Preempted({"disk": Image(4096)})).under(cluster.client.lease)
        with pytest.raises(DeviceError):
            device.write(0, bytes(4096))
        assert not cluster.client.lease.is_valid()
        await cluster.client.ended.wait()
        (line,) = cluster.log.errors
        assert line.startswith("this node was fenced (disk reports a reservation conflict): ")
