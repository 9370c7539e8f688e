"""Nodes whose metadata blocks are not cached: concurrent reads, a tiny cache, and hung or failing storage."""

import errno
import json
import math
import stat
from unittest import mock

import pytest
import trio

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume import mutex, volume_client
from scoutfs.client.volume.retry import call, settled
from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.inode import Inode, read_inode
from scoutfs.files.store import inode_request
from scoutfs.files.xattr.writing import set_xattr
from scoutfs.format.block import Ref
from scoutfs.format.ioctl import ENVELOPE
from scoutfs.format.payloads import LockMode
from scoutfs.metadata.block_cache import BlockCache
from scoutfs.storage.device import DeviceError
from tests.world import steps
from tests.world.clients import start_clients
from tests.world.machine import Machine
from tests.world.operations import Operations
from tests.world.storage import META
from tests.world.world import World, simulated

KINDS = pytest.mark.parametrize("mode", ["locked", "handler", "committed"])


class ColdNode:
    """New node on a volume whose files `inos` each lie in a leaf of their own.  Only the first file is cached."""

    def __init__(self, world: World, mode: str) -> None:
        _, writer = start_clients(world, 1)
        writing = Operations(writer)
        self.inos = [writing.make(b"%d" % number) for number in range(6)]
        for ino in self.inos:
            writing.run(set_xattr, ino, b"user.padding", bytes(65535), ROOT)
        writing.inside.call(writing.files.sync)
        self.host = world.add_host()
        self.host.mount()
        self.inside = self.host.inside
        self.mode = mode
        self.reader = self.inside.node.operations.ioctls[ENVELOPE].args[0].reader
        """Lock-free reader of the committed trees, which `norecovery` mounts use too."""
        self.inside.call(self.inode, self.inos[0])

    async def inode(self, ino: int) -> Inode:
        if self.mode == "committed":
            reader = self.reader
            return await reader.ask(reader.files.inode, ino)
        return await self._ask(inode_request(ino >> 10, LockMode.READ), read_inode, ino, 2)

    async def all_inodes(self) -> list[Inode | None]:
        """Read all inodes in one query, which needs many leaves."""
        if self.mode == "committed":
            reader = self.reader
            return await reader.ask(lambda: [reader.files.inode(ino) for ino in self.inos])
        request = inode_request(self.inos[0] >> 10, LockMode.READ)
        return await self._ask(request, lambda items: [read_inode(items, ino, 2) for ino in self.inos])

    async def _ask(self, *arguments):
        if self.mode == "locked":
            return await self.inside.files.ask(*arguments)

        def handler():
            assert trio.lowlevel.in_trio_task()
            return self.inside.files.try_ask(*arguments)

        return await settled(call(handler))

    @property
    def cache(self) -> BlockCache:
        if self.mode == "committed":
            return self.reader.files.blocks.cache
        return self.inside.files._reader.cache

    @property
    def reads_in_flight(self) -> int:
        return len(self.inside.node.resources.prepared.volume.meta.health.pending)


def caches(host: Machine) -> dict[str, int]:
    return json.loads(steps.read(host, ".scoutfs/metrics"))["caches"]


@KINDS
@simulated
def test_reads_overlap_and_cached_queries_pass_them(world: World, mode: str) -> None:
    node = ColdNode(world, mode)
    node.host.hang_storage()
    wanted = node.inos[2:] * 2
    tasks = [node.inside.start(node.inode, ino) for ino in wanted]
    world.sleep(0.1)
    assert node.reads_in_flight == len(set(wanted))
    assert node.inside.call(node.inode, node.inos[0]).ino == node.inos[0]
    node.host.heal()
    assert [task.result().ino for task in tasks] == wanted


@simulated
def test_a_change_waits_for_its_block_without_holding_the_mutex(world: World) -> None:
    node = ColdNode(world, "locked")
    Operations(node.host).run(set_attributes, node.inos[0], NewAttributes(mode=0o600), ROOT)
    node.host.hang_storage()
    change = node.inside.start(node.inside.files.run, set_attributes, node.inos[3], NewAttributes(mode=0o604), ROOT)
    world.sleep(0.1)
    assert not change.has_ended
    assert stat.S_IMODE(node.inside.call(node.inode, node.inos[0]).mode) == 0o600
    node.host.heal()
    assert stat.S_IMODE(change.result().mode) == 0o604


@KINDS
@simulated
def test_queries_finish_with_a_cache_of_one_block(world: World, mode: str) -> None:
    node = ColdNode(world, mode)
    node.cache.limit = 1
    node.inside.call(node.cache.forget)

    async def read_all() -> None:
        with trio.fail_after(5):
            async with trio.open_nursery() as nursery:
                for ino in node.inos:
                    nursery.start_soon(node.inode, ino)
            assert [inode.ino for inode in await node.all_inodes()] == node.inos

    node.inside.call(read_all)


@pytest.fixture
def one_fetch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a query use up its fetches with its first missing block."""
    monkeypatch.setattr(volume_client, "FETCHES_MAX", 1)


@pytest.mark.usefixtures("one_fetch")
@simulated
def test_only_the_reads_of_a_handler_run_in_a_thread(world: World) -> None:
    node = ColdNode(world, "handler")
    with mock.patch.object(mutex, "run_in_thread", wraps=mutex.run_in_thread) as in_thread:
        assert [inode.ino for inode in node.inside.call(node.all_inodes)] == node.inos
    assert {each.args[0].__name__ for each in in_thread.call_args_list} == {"pin"}


@KINDS
@simulated
def test_a_read_error_reaches_the_query_and_is_not_remembered(world: World, mode: str) -> None:
    node = ColdNode(world, mode)
    node.host.adapter.failing = {(META, "read")}
    with pytest.raises(DeviceError) as caught:
        node.inside.call(node.inode, node.inos[3])
    assert caught.value.errno == errno.EIO
    node.host.adapter.failing = set()
    assert node.inside.call(node.inode, node.inos[3]).ino == node.inos[3]
    assert not steps.count_in_logs("damaged", node.host)


@KINDS
@simulated
def test_nothing_is_fetched_without_a_lease(world: World, mode: str) -> None:
    node = ColdNode(world, mode)
    fetcher = (node.reader if mode == "committed" else node.inside.files)._fetcher
    lease = node.inside.client.lease

    async def fetch_after_expiry() -> None:
        until = lease.until
        lease.until = -math.inf
        with trio.move_on_after(0.01):
            await fetcher.fetch(Ref(1, 1), 1)
        assert not fetcher._reader.fetched
        lease.extend(until)
        assert await fetcher.fetch(Ref(1, 1), 2) == 1

    node.inside.call(fetch_after_expiry)


@simulated
def test_a_node_that_is_fenced_during_a_fetch_fails_the_request_and_rejoins(world: World) -> None:
    node = ColdNode(world, "locked")
    _, writer, _ = world.hosts
    node.host.hang_storage()
    waiting = node.inside.start(node.inode, node.inos[3])
    world.sleep(0.1)
    # The writer needs the lock that the hung query holds.
    steps.write(writer, "3", b"new", timeout=120)
    assert not waiting.has_ended
    node.host.heal()
    with pytest.raises(NodeEnded):
        waiting.result()
    world.wait_until(lambda: node.host.inside is not node.inside, "the next node", 120)
    assert steps.read(node.host, "3") == b"new"


@pytest.mark.parametrize("mode", ["rw", "ro,norecovery"])
@simulated
def test_the_option_limits_the_cache(world: World, mode: str) -> None:
    [leader] = world.start(1)
    host = world.add_host()
    host.mount(f"{mode},metadata_cache_mb=100")
    assert caches(leader)["metadata_blocks_limit_bytes"] == 32 << 20, "the memory of a simulated host is unknown"
    assert caches(host)["metadata_blocks_limit_bytes"] == 100 << 20
    if mode == "rw":
        steps.set_option(host, "metadata_cache_mb", 1)
        assert caches(host)["metadata_blocks_limit_bytes"] == 1 << 20
