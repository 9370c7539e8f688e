"""Whole nodes on a volume with free space in many small pieces."""

import errno
import os

import pytest
import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.metadata.shared_trees.group_commit import OpenTransactions, QueuedChange
from tests.server.servers import fragment
from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

PIECES = 900
BLOCK = 4096


def fill(calls: SystemCalls) -> int:
    """Write a file until the volume is full, and return its number of blocks."""
    with calls.opened("file", os.O_WRONLY | os.O_CREAT) as file:
        with pytest.raises(OSError, match=os.strerror(errno.ENOSPC)):  # noqa: PT012
            for block in range(0, 2 * PIECES, 4):
                calls.write(file, block * BLOCK, bytes(4 * BLOCK))
        calls.fsync(file)
    return calls.size("file") // BLOCK


def start_fragmented(world: World) -> list[Machine]:
    """Make a volume whose free space is `PIECES` single blocks, and mount it on a leader and a client."""
    hosts = world.create(1, 1)
    change = QueuedChange(lambda volume: fragment(volume.data_alloc, PIECES, 1))
    OpenTransactions(world.volume()).run([change])
    assert change.error is None
    steps.mount_all(*hosts)
    return hosts


@simulated
def test_a_writer_fills_the_volume_with_few_commits(world: World) -> None:
    _, writer = start_fragmented(world)
    volume = world.volume()
    before = volume.read_super().raw.hdr.seq
    assert writer.run(fill) >= PIECES - 32, "the idle node keeps a few blocks"
    assert volume.read_super().raw.hdr.seq - before < 80


def append(calls: SystemCalls, record: bytes) -> None:
    with calls.opened("log", os.O_WRONLY | os.O_APPEND) as file:
        for _ in range(2):
            calls.write(file, 0, record)


def read_log(calls: SystemCalls) -> bytes:
    with calls.opened("log", os.O_RDONLY | os.O_DIRECT) as file:
        return b"".join(calls.read(file, at) for at in range(0, calls.size("log"), 32 * BLOCK))


@simulated
def test_an_append_that_takes_several_operations_is_atomic(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    # A full write-back buffer gives the other node time to ask for the lock between two operations.
    monkeypatch.setattr(VolumeClient, "wait_for_room", lambda self: trio.sleep(0.3))
    hosts = start_fragmented(world)
    steps.write(hosts[0], "log", b"")
    length = 60 * BLOCK
    appends = [host.start(append, bytes([1 + host.nr]) * length) for host in hosts]
    for each in appends:
        each.result()
    log = hosts[0].run(read_log)
    assert len(log) == 4 * length
    assert [len(set(log[at : at + length])) for at in range(0, len(log), length)] == [1] * 4
