"""Random operations of several nodes on the same files during server crashes; all nodes must see all changes."""

import random
import stat
from collections.abc import Awaitable, Callable

import pytest
import trio

from scoutfs.files.acl import set_attribute
from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate, set_size
from scoutfs.files.errors import TruncatePending
from scoutfs.files.namespace.rename import Names
from scoutfs.files.xattr.reading import find_xattr
from tests.client.renames import run_rename
from tests.world import steps
from tests.world.operations import ROOT_INO, AsyncOperations, Operations
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

CRASHES = 3
STEPS_PER_TERM = 40
"""Minimum number of operations under each server."""


class Table:
    """Expected contents of the volume: files by (directory, name), contents and attributes by inode number."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.directories: list[int] = []
        self.names: dict[tuple[int, bytes], int] = {}
        self.contents: dict[int, bytearray] = {}
        self.attributes: dict[int, bytes] = {}
        self.busy: set[tuple[int, bytes]] = set()
        self.done = 0

    def free(self) -> tuple[int, bytes]:
        """Reserve a random name that no other task uses."""
        while True:
            name = self.random.choice(self.directories), b"f%d" % self.random.randrange(12)
            if name not in self.busy:
                self.busy.add(name)
                return name

    async def step(self, node: AsyncOperations) -> None:
        """Run a random operation on a file."""
        name = self.free()
        try:
            ino = self.names.get(name)
            if ino is None:
                await self.create(node, name)
            else:
                action = self.random.choice(
                    (self.write, self.write, self.append, self.truncate, self.remove, self.move, self.name, self.look)
                )
                await action(node, name, ino)
            self.done += 1
        finally:
            self.busy.discard(name)

    async def create(self, node: AsyncOperations, name: tuple[int, bytes]) -> None:
        data = self.random.randbytes(self.random.choice((0, 10, 5000, 20_000)))
        ino = await node.make(name[1], data, at=name[0])
        self.names[name], self.contents[ino] = ino, bytearray(data)

    async def write(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        offset, data = self.random.randrange(15_000), self.random.randbytes(self.random.randrange(9000))
        await untruncated(node, ino, lambda: node.write(ino, offset, data))
        contents = self.contents[ino]
        if data:
            contents.extend(bytes(max(0, offset - len(contents))))
            contents[offset : offset + len(data)] = data

    async def append(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        data = self.random.randbytes(100)
        await untruncated(node, ino, lambda: node.write(ino, None, data))
        self.contents[ino] += data

    async def truncate(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        size = self.random.randrange(20_000)
        await untruncated(node, ino, lambda: node.files.run(set_size, ino, size, ROOT))
        contents = self.contents[ino]
        del contents[size:]
        contents.extend(bytes(size - len(contents)))

    async def remove(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        await node.remove(name[1], at=name[0])
        del self.names[name]

    async def move(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        other = self.free()
        try:
            await run_rename(node.files, Names(*name, *other), 0)
            del self.names[name]
            self.names[other] = ino
        finally:
            self.busy.discard(other)

    async def name(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        value = b"%d" % self.random.randrange(1000)
        tag = self.random.choice((b"user.a", b"scoutfs.totl.t.1.2.3", b"scoutfs.srch.s", b"scoutfs.indx.1.7"))
        await node.files.run(set_attribute, ino, tag, b"" if b"indx" in tag else value, ROOT)
        self.attributes[ino] = await node.ask(ino, find_xattr, ino, tag)

    async def look(self, node: AsyncOperations, name: tuple[int, bytes], ino: int) -> None:
        assert await node.lookup(name[1], at=name[0]) == ino
        assert await node.contents(ino) == bytes(self.contents[ino])

    async def check(self, node: AsyncOperations) -> None:
        """Compare all files with the expected state, while no operation runs."""
        for directory in self.directories:
            names = {name[1] for name in self.names if name[0] == directory}
            assert {name for name in await node.names(directory) if name.startswith(b"f")} == names
        for name, ino in self.names.items():
            await self.look(node, name, ino)


async def untruncated(node: AsyncOperations, ino: int, work: Callable[[], Awaitable[object]]) -> None:
    """Run an operation; finish a pending truncation first if necessary."""
    while True:
        try:
            await work()
            return
        except TruncatePending:
            while not await node.files.run(finish_truncate, ino):
                pass


@pytest.mark.parametrize("releases_locks", [False, True], ids=["cached locks", "released locks"])
@simulated
def test_random_operations_during_server_crashes(world: World, releases_locks: bool) -> None:
    hosts = steps.start(world, 3, options=f"{steps.FAST},orphan_scan_delay_ms=100")
    table = Table(world.scheduler.random.getrandbits(32))
    for number in range(2):
        table.directories.append(Operations(hosts[0]).make(b"d%d" % number, mode=stat.S_IFDIR | 0o755))
    table.directories.append(ROOT_INO)
    if releases_locks:
        for host in hosts:
            host.inside.files.locks.idle_count = 2
    is_working = True

    async def work(node: AsyncOperations) -> None:
        while is_working:
            await table.step(node)
            await trio.lowlevel.checkpoint()

    def has_failure() -> bool:
        return any(task.has_ended for task in tasks)

    def await_steps() -> None:
        enough = table.done + STEPS_PER_TERM
        world.wait_until(lambda: table.done >= enough or has_failure(), "the operations", interval=0.005)
        for task in tasks:
            if task.has_ended:
                task.result()

    tasks = [host.inside.start(work, Operations(host).asynchronous) for host in hosts * 2]
    for _ in range(CRASHES):
        await_steps()
        world.await_leader().kill("scoutfs-member")
    await_steps()
    is_working = False
    for task in tasks:
        task.result()
    for host in hosts:
        host.inside.call(table.check, Operations(host).asynchronous)
    steps.unmount(world, *hosts)
    errors = [error for host in hosts for error in host.errors]
    assert ["exited unexpectedly (killed by signal 9)" in error for error in errors] == [True] * CRASHES, errors
    world.check()


@simulated
def test_hard_links_from_all_nodes(world: World) -> None:
    hosts = world.start(1, 2)
    hosts[0].run(SystemCalls.write_file, "file", b"x")
    for number in range(9):
        hosts[number % 3].run(SystemCalls.link, "file", f"link{number}")
    assert [host.run(SystemCalls.link_count, "file") for host in hosts] == [10] * 3
    for number in range(9):
        hosts[-number % 3].run(SystemCalls.unlink, f"link{number}")
    assert [host.run(SystemCalls.listdir, "") for host in hosts] == [["file"]] * 3
    steps.unmount(world, *hosts)
    world.check()
