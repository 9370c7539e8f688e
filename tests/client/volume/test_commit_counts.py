"""The number of commits that syncs and idle nodes cost the server (spec 07 §3.9)."""

from __future__ import annotations

from tests.world import steps
from tests.world.clients import start_clients
from tests.world.operations import Operations
from tests.world.world import World, simulated


def superblock_writes(world: World) -> int:
    return int(world.volume().super.raw.hdr.seq)


@simulated
def test_a_sync_on_a_follower_takes_one_server_commit(world: World) -> None:
    _, host = start_clients(world, 1)
    node = Operations(host)
    ino = node.make(b"file")
    node.inside.call(node.files.sync)
    before = superblock_writes(world)
    for _ in range(10):
        node.write(ino, None, bytes(4096))
        node.inside.call(node.files.sync, ino)
    node.inside.call(node.files.transactions.wait_open)
    # The server also advances the generation every two seconds.
    assert superblock_writes(world) - before in (10, 11)
    steps.finish(world)
