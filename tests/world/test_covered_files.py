"""Mounts on single files of the volume.  The model of Linux fails a test if it has to drop such a dentry."""

import contextlib
import errno
import os

import pytest

from scoutfs.mount.kernel_cache import directory_names
from tests.mount.requests import Failed
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_rejoining import LONG, assert_fails, fence
from tests.world.world import World, simulated


def cover(world: World, path: str) -> tuple[Machine, Machine]:
    """Start a leader and a client, and mount something on a new file of the client."""
    directory_names.mount_points_in = lambda device: {f"/{path}"}  # the scenario has a process of its own
    leader, client = world.start(1, 1)
    leader.run(SystemCalls.mkdir, "claim")
    leader.run(SystemCalls.write_file, path, b"old", syncs=True)
    client.run(SystemCalls.mount_on, path)
    return leader, client


@simulated
def test_a_reader_of_a_covered_file_does_not_delay_the_rejoin(world: World) -> None:
    leader, client = cover(world, "claim/config")
    reader = client.shell()
    file = reader.call("open", "claim/config")
    assert reader.call("read", file) == b"old"
    rid = fence(world, client)
    leader.run(SystemCalls.write_file, "claim/config", b"new")
    world.await_rejoin(client, rid)
    assert_fails(reader, "read", file)
    assert client.run(SystemCalls.read_file, "claim/config") == b"new"


@simulated
def test_file_access_waits_for_the_writer_of_a_covered_file(world: World) -> None:
    _, client = cover(world, "claim/config")
    writer = client.shell()
    file = writer.call("open", "claim/config", os.O_RDWR)
    rid = fence(world, client)
    world.sleep(LONG)
    assert "close /claim/config of the volume" in client.control("waiting")
    with contextlib.suppress(Failed):
        writer.call("close", file)
    world.await_rejoin(client, rid)
    assert client.run(SystemCalls.read_file, "claim/config") == b"old"


@simulated
def test_a_lookup_on_a_fenced_node_keeps_the_mount(world: World) -> None:
    leader, client = cover(world, "config")
    leader.pause()
    rid = fence(world, client)
    world.sleep(5.0)
    with pytest.raises(Failed) as failure:
        client.run(SystemCalls.size, "config")
    assert failure.value.errno == errno.ENOMEM
    leader.heal()
    world.await_rejoin(client, rid)
    assert client.run(SystemCalls.read_file, "config") == b"old"
