"""A volume grows while one host still sees the old sizes of the devices."""

import pytest

from scoutfs.metadata.shared_trees.group_commit import OpenTransactions
from scoutfs.storage.device import DeviceTooSmall
from scoutfs.storage.volume import Volume
from tests.world import steps
from tests.world.clients import grow, logged_errors, start_clients
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

META_BLOCKS = 4096
DATA_BLOCKS = 1024
LARGE = bytes(range(256)) * (DATA_BLOCKS * 16)
"""Contents of a file as large as the initial data device."""


def start(world: World) -> tuple[Machine, Machine]:
    """Return a client that will not notice the growth of the devices, and one that will."""
    _, late, other = start_clients(world, 2, meta_blocks=META_BLOCKS, data_blocks=DATA_BLOCKS)
    late.adapter.freeze_sizes()
    return late, other


@simulated
def test_a_write_waits_for_the_rescan_and_holds_no_lock_while_waiting(world: World) -> None:
    late, other = start(world)
    grow(world, other, data_factor=64)
    writer = late.inside.start(Operations(late).asynchronous.make, b"late", LARGE)
    world.wait_until(
        lambda: "rescan" in late.inside.call(lambda: late.inside.files.waiting_for), "the wait for a rescan"
    )
    steps.write(other, "other")
    assert late.inside.call(late.inside.files.failing_for) > 0
    late.adapter.rescan()
    writer.result()
    late.inside.call(late.inside.files.sync)
    assert logged_errors(world) == []
    world.check()


@simulated
def test_a_file_in_the_new_space_is_not_damaged(world: World) -> None:
    late, other = start(world)
    grow(world, other, data_factor=64)
    ino = Operations(other).make(b"other", LARGE)
    with pytest.raises(DeviceTooSmall, match="rescan"):
        Operations(late).contents(ino)
    late.adapter.rescan()
    assert Operations(late).contents(ino) == LARGE


@simulated
def test_new_metadata_blocks_are_kept_until_the_rescan(world: World) -> None:
    def write_files(calls: SystemCalls) -> None:
        for number in range(60):
            calls.write_file(str(number), b"x", syncs=True)

    late, other = start(world)
    stale = Volume.open(DATA, META, io=late.adapter)
    grow(world, other, meta_factor=64)
    with pytest.raises(DeviceTooSmall):
        OpenTransactions(stale)
    writer = late.start(write_files)
    world.await_log(late, "rescan")
    late.adapter.rescan()
    writer.result()
    assert [text for text in logged_errors(world) if "rescan" not in text] == []
    world.check()
