"""Whole nodes on a volume with free space in many small pieces."""

from __future__ import annotations

import errno
import os

import pytest

from scoutfs.server.trees.group_commit import OpenTransactions, QueuedChange
from tests.server.servers import fragment
from tests.world import steps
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


@simulated
def test_a_writer_fills_the_volume_with_few_commits(world: World) -> None:
    leader, writer = world.create(1, 1)
    volume = world.volume()
    change = QueuedChange(lambda volume: fragment(volume.data_alloc, PIECES, 1))
    OpenTransactions(volume).run([change])
    assert change.error is None
    steps.mount_all(leader, writer)
    before = volume.read_super().raw.hdr.seq
    assert writer.run(fill) >= PIECES - 32, "the idle node keeps a few blocks"
    assert volume.read_super().raw.hdr.seq - before < 80
