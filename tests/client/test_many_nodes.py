"""Free space of volumes with many nodes: idle ones neither fill a volume, nor keep its blocks from the others."""

import errno

import pytest

from scoutfs.files.caller import ROOT
from scoutfs.files.data.writing import preallocate
from scoutfs.files.errors import NoSpace
from scoutfs.format.block import DATA_START_BLKNO
from tests.budget import budget
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.machine import Machine
from tests.world.operations import AsyncOperations, Operations
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

MIB, GIB = 1 << 20, 1 << 30
NO_ROOM = "too little free metadata for another node"


def start_idle(world: World, count: int, meta_bytes: int, data_bytes: int) -> list[Machine]:
    """Start nodes one after the other.  Each has a transaction, and has changed nothing."""
    hosts = world.create(1, count - 1, meta_blocks=meta_bytes >> 16, data_blocks=data_bytes >> 12)
    for host in hosts:
        host.mount(steps.AUTO)
        host.inside.call(host.inside.files.transactions.wait_open)
    return hosts


async def preallocate_file(node: AsyncOperations, name: bytes, size: int) -> None:
    ino = await node.make(name)
    offset = 0
    while offset < size:
        offset = await node.files.run(preallocate, ino, offset, size - offset, ROOT)


async def fill_volume(node: AsyncOperations, name: bytes) -> None:
    with pytest.raises(NoSpace):
        await preallocate_file(node, name, 1 << 50)
    await node.files.sync()


def used_share(host: Machine) -> float:
    found = host.inside.call(host.inside.client.statfs)
    return 1 - found.free_data_blocks / (found.total_data_blocks - DATA_START_BLKNO)


@simulated
def test_each_of_64_nodes_can_create_a_file_on_a_default_volume(world: World) -> None:
    hosts = start_idle(world, 64, 64 * GIB, 436 * GIB)
    hosts[0].inside.call(hosts[0].inside.files.commit)
    for host in (hosts[-1], hosts[30], hosts[0]):
        host.inside.call(preallocate_file, Operations(host).asynchronous, b"%d" % host.nr, MIB)
    assert not any(host.inside.files.transactions.current.low for host in hosts)
    assert not any(host.errors for host in hosts)


@pytest.mark.parametrize(("count", "size"), budget([(8, 8 * GIB), (3, 64 * MIB)], [(64, 436 * GIB), (64, GIB)]))
@simulated
def test_one_node_can_use_the_space_held_by_idle_nodes(world: World, count: int, size: int) -> None:
    hosts = start_idle(world, count, 4 * GIB, size)
    writer = hosts[-1]
    writer.inside.call(fill_volume, Operations(writer).asynchronous, b"all")
    assert used_share(hosts[0]) > 0.99
    assert writer.inside.files.transactions.writable_data_blocks == 0
    assert not any(host.errors for host in hosts)
    world.check()


@simulated
def test_nodes_that_write_together_get_enospc_only_on_a_full_volume(world: World) -> None:
    hosts = start_idle(world, 4, GIB, 2 * GIB)

    def write(calls: SystemCalls, host: Machine, name: bytes) -> None:
        host.inside.call(fill_volume, Operations(host).asynchronous, name)
        for other in hosts:
            other.inside.call(other.inside.files.sync)
        assert used_share(host) > 0.95

    writers = (hosts[2], hosts[3], hosts[3])
    for job in [host.start(write, host, b"%d" % number) for number, host in enumerate(writers)]:
        job.result()


@simulated
def test_a_node_is_refused_for_lack_of_space_until_another_leaves(world: World) -> None:
    admitted = []
    for host in world.create(1, 29, meta_blocks=256 * MIB >> 16):
        if not host.start_mount(f"wait=120,{steps.AUTO}").wait():
            break
        admitted.append(host)
    refused = host
    assert NO_ROOM in refused.command.refusal
    assert len(admitted) >= 3
    for host in admitted:
        host.inside.call(host.inside.files.commit)
        host.run(SystemCalls.write_file, str(host.nr), b"")

    # A node that is refused only after its mount command has returned keeps asking.
    world.wait_until(lambda: not refused.has_mount, "the end of the refused mount")
    refused.cut()
    assert refused.start_mount().wait()
    refused.heal()
    transactions = refused.inside.files.transactions
    world.wait_until(lambda: transactions.is_refused, "the refusal")
    with pytest.raises(Failed) as failure:
        refused.run(SystemCalls.write_file, "refused", b"")
    assert failure.value.errno == errno.ENOSPC
    steps.unmount(world, *admitted[1:])
    world.wait_until(lambda: not transactions.is_refused, "the admission")
    refused.run(SystemCalls.write_file, "admitted", b"")
