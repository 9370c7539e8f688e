"""The same random requests with and without the fast path: replies, items and cached state must be equal."""

from __future__ import annotations

import errno
import os
import random
import stat
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from scoutfs.client.background.deletion import Deletions
from scoutfs.client.volume import volume_client
from scoutfs.client.volume.item_cache import RootsNeeded
from scoutfs.files.change import WriteBatch
from scoutfs.files.data.extent_changes import set_extent
from scoutfs.files.data.extents import DataExtent, read_extents
from scoutfs.files.inode import read_inode
from scoutfs.files.items import Items
from scoutfs.files.namespace.directory import DirectoryEntry, list_directory
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME
from scoutfs.format.dirent import FIRST_POS
from scoutfs.format.extent import ExtentFlag
from scoutfs.mount.control.tree import ControlTree, control_directory
from scoutfs.mount.fastpath.requests import FastPath
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.kernel_cache.directories import UNLIMITED
from scoutfs.mount.kernel_cache.inode_state import FileState
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.readwrite.files import ReadWriteFiles
from scoutfs.mount.readwrite.lookup import read_lock
from scoutfs.mount.session.dispatch import Operations, RequestErrors
from tests.budget import SEED, budget, soak
from tests.client.memory_cluster import MemoryMount, cluster_on, new_images
from tests.client.volume.test_changed_items import contents
from tests.memory import MemoryIO
from tests.mount.fakes import FakeMount
from tests.mount.requests import Failed, Requests, refused

CALLERS = [SimpleNamespace(pid=0, uid=uid, gid=uid, umask=0o022) for uid in (0, 0, 0, 1000, 1001)]
NAMES = [
    b"a",
    b"b",
    b"name",
    b"a longer name of a file",
    "größer".encode(),
    b"x" * 255,
    b".hidden",
    b"f1",
    b"f2",
    b"f3",
]
ATTRIBUTES = (b"security.capability", b"user.a", ACCESS_NAME, DEFAULT_NAME)
LIST = bytes.fromhex("02000000 01000700ffffffff 04000500ffffffff 20000500ffffffff")
"""Access control list with the permissions of mode 755, as the kernel passes it."""
SHARED = ("_runner", "_buffers", "_prefetcher", "_preallocation")
"""Attributes that open files share."""
FIELDS = ("mode", "uid", "gid", "atime", "mtime", "size")
FAST = ("lookup", "getattr", "getxattr", "release", "forget", "create", "mkdir", "unlink", "rmdir", "rename")
FAST += ("setattr", "write")
STEPS = 400
START = 1_700_000_000_000_000_000


class Kernel(Notifications):
    """Kernel that supports all notifications, and ignores them."""

    supports_epochs = supports_prune = True

    def __init__(self) -> None:
        super().__init__(None)


class Side:
    """Mount in memory with its request handlers, and the numbers of the inodes and handles that it has returned."""

    def __init__(self, mount: MemoryMount, *, fast: bool) -> None:
        view = FakeMount()
        self.client, self.errors = mount.files, RequestErrors(view.log)
        self.client.ino_pools = Numbers()
        self.cache = KernelInodeCache(self.client, Kernel())
        self.files = ReadWriteFiles(
            self.client, self.cache, RootDirectory(None), self.errors.damaged, view.log, acl=True
        )
        tree = ControlTree(control_directory(view))
        self.operations = Requests(
            lambda fd: Operations(fd, self.files, tree, None, self.errors, view.log, root_ctime=0)
        )
        self.handled = Counter[str]()
        """Numbers of the requests that the fast path has handled."""
        if fast:
            self._fast = FastPath(self.operations, self.files, lambda: Clock.now, trio.current_time)
            self.operations.dispatcher.try_first(SimpleNamespace(**{name: self._counted(name) for name in FAST}))
            self.client.delete_at_once = self._delete_at_once
        self.deletions = Deletions(self.client)

    def _counted(self, name: str) -> Callable[..., Any]:
        def handle(*arguments: Any) -> Any:
            self.handled[name] += 1
            reply = getattr(self._fast, name)(*arguments)
            self.handled[name] -= reply is None
            return reply

        return handle

    def _delete_at_once(self, ino: int) -> bool:
        is_deleted = self._fast.delete_inode(ino)
        self.handled["deletion"] += is_deleted
        return is_deleted

    def size(self, handle: int) -> int:
        """Return the size of an open file."""
        inode = read_inode(self.client._cache, self.operations._open[handle].ino, 2)
        return 0 if inode is None else inode.size

    def state(self) -> dict[str, Any]:
        """Return the items, and what is known of the kernel's caches."""
        items, kernel, names = self.client._cache, self.cache, self.cache._names
        transaction = self.client.transactions.current
        return {
            "items": contents(items._items),
            "counts": (items.dirty_count, items.dirty_bytes, transaction.inodes, transaction.space.available),
            "inodes": {ino: _slots(known) for ino, known in kernel._inodes.items()},
            "in use": [self.client.open_inodes.answer(group, 0) for group in (0, 1 << 10, 1 << 11)],
            "dropped": self.client.dropped_inodes.inos,
            "listings": (list(kernel._listings._handed_out), kernel._listings._useless),
            "names": (names._recent, names._count),
            "directories": {
                ino: (list(found.positions), list(found.inos), found.encoded, found.outdated)
                for ino, found in kernel.directories._cached.items()
            },
            "data": {
                blkno: bytes(run.data[(blkno - run.start) * 4096 :][:4096])
                for run in self.client.dirty_data._dirty
                for blkno in range(run.start, run.end)
            },
            "open": {
                handle: {name: getattr(file, name, "unset") for name in file.__slots__ if name not in SHARED}
                for handle, file in self.operations._open.items()
            },
        }


class Numbers:
    """Source of inode numbers that gives the same number again to a request that is retried."""

    def __init__(self) -> None:
        self._next = {False: 1 << 20, True: 1 << 21}

    def peek(self, *, directory: bool) -> int:
        return self._next[directory]

    take = peek

    def step(self) -> None:
        """Begin the next request."""
        for directory in self._next:
            self._next[directory] += 1


class Clock:
    """Time of both sides, in nanoseconds."""

    now = START


def _slots(value: Any) -> Any:
    """Return the attributes of an object, except times and counts of uses."""
    if isinstance(value, FileState):
        names = [name for name in dir(value) if not name.startswith("_") and not callable(getattr(value, name))]
    elif hasattr(value, "__slots__"):
        names = value.__slots__
    else:
        return value
    return {name: _slots(getattr(value, name, None)) for name in names if name not in ("uses", "truncated")}


@asynccontextmanager
async def both() -> AsyncIterator[tuple[Side, Side]]:
    """Return two equal mounts, of which only the first has the fast path."""
    async with cluster_on(MemoryIO(new_images())) as first, cluster_on(MemoryIO(new_images())) as second:
        sides = tuple([Side(await cluster.mount(1, works=False), fast=cluster is first) for cluster in (first, second)])
        for side in sides:
            await side.client.sync()
        yield sides
        assert not first.errors()
        assert not second.errors()


class Player:
    """Source of random requests, and the inodes, directories and handles that they may name."""

    def __init__(self, sides: tuple[Side, Side], seed: int, actions: Sequence[Action]) -> None:
        self.sides, self.random, self.actions = sides, random.Random(seed), actions
        self.inos, self.directories, self.handles = [1], [1], list[int]()
        self.last = ""

    async def step(self) -> None:
        """Send a random request to both sides, and compare the replies."""
        Clock.now += self.random.choice((0, 4_000_000, 1_234_567_890))
        action = self.random.choice(self.actions)
        caller, name = self.random.choice(CALLERS), self.random.choice(NAMES)
        call = action(self, caller, name)
        if call is None:
            return
        first, second = [await _reply(call, side) for side in self.sides]
        self.last = f"{action.__name__} of {name!r} by {caller.uid}"
        assert first == second, f"{self.last}: {_differences(first, second)}"
        for part in first if isinstance(first, tuple) else ():
            if isinstance(part, dict) and "fh" in part:
                self.handles.append(part["fh"])
            elif isinstance(part, dict) and part["st_ino"] and part["st_ino"] not in self.inos:
                self.inos.append(part["st_ino"])
                if stat.S_ISDIR(part["st_mode"]):
                    self.directories.append(part["st_ino"])

    def ino(self) -> int:
        return self.random.choice(self.inos)

    def directory(self) -> int:
        return self.random.choice(self.directories)

    # Requests: functions that a side is passed to

    def lookup(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()
        return lambda side: side.operations.lookup(directory, name, caller)

    def getattr(self, caller: Any, name: bytes) -> Call:
        ino = self.ino()
        return lambda side: side.operations.getattr(ino, caller)

    def getxattr(self, caller: Any, name: bytes) -> Call:
        ino, attribute = self.ino(), self.random.choice(ATTRIBUTES)
        return lambda side: side.operations.getxattr(ino, attribute, caller)

    def setxattr(self, caller: Any, name: bytes) -> Call | None:
        if len(self.inos) < 2:
            return None
        # with a default access control list on the root directory, the fast path would create nothing there
        ino, attribute = self.random.choice(self.inos[1:]), self.random.choice(ATTRIBUTES)
        value = LIST if attribute in (ACCESS_NAME, DEFAULT_NAME) else b"value"
        return lambda side: side.operations.setxattr(ino, attribute, value, CALLERS[0])

    def create(self, caller: Any, name: bytes) -> Call:
        directory, mode = self.directory(), stat.S_IFREG | self.random.choice((0o644, 0o600, 0o4755, 0o2755))
        flags = os.O_CREAT | self.random.choice((os.O_RDWR, os.O_WRONLY, os.O_EXCL, os.O_WRONLY | os.O_APPEND))
        return lambda side: side.operations.create(directory, name, mode, flags, caller)

    def mkdir(self, caller: Any, name: bytes) -> Call:
        directory, mode = self.directory(), self.random.choice((0o755, 0o1777, 0o2775))
        return lambda side: side.operations.mkdir(directory, name, mode, caller)

    def symlink(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()
        return lambda side: side.operations.symlink(directory, name, b"target", caller)

    def link(self, caller: Any, name: bytes) -> Call:
        ino, directory = self.ino(), self.directory()
        return lambda side: side.operations.link(ino, directory, name, caller)

    def unlink(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()
        return lambda side: side.operations.unlink(directory, name, caller)

    def rmdir(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()
        return lambda side: side.operations.rmdir(directory, name, caller)

    def rename(self, caller: Any, name: bytes) -> Call:
        old = self.directory()
        new = self.random.choice((old, old, self.directory()))
        new_name, flags = self.random.choice(NAMES), self.random.choice((0, 0, 1))
        return lambda side: side.operations.rename(old, name, new, new_name, flags, caller)

    def setattr(self, caller: Any, name: bytes) -> Call:
        ino, chosen = self.ino(), self.random.sample(FIELDS, self.random.choice((1, 1, 2)))
        choice = self.random.choice
        values = (choice((0o644, 0o4711, 0o2755, 0o2644)), choice((0, 1000)), choice((0, 1000)))
        values += (START - 10**18, choice((-1, 10**9 + 5)), choice((0, 5000)))
        new = {field: value for field, value in zip(FIELDS, values) if field in chosen}
        return lambda side: side.operations.setattr(ino, caller, **new)

    def write(self, caller: Any, name: bytes) -> Call | None:
        if not self.handles:
            return None
        handle, offset = self.random.choice(self.handles), self.random.choice((0, 4096, 100))
        if self.random.random() < 0.7:
            offset = self.sides[1].size(handle)
        data = self.random.randbytes(self.random.choice((1, 100, 4096, 5000, 8192, 20_000)))
        flags = self.random.choice((os.O_RDWR, os.O_RDWR, os.O_WRONLY, os.O_APPEND | os.O_WRONLY))
        return lambda side: side.operations.write(handle, offset, data, flags, CALLERS[0])

    def append(self, caller: Any, name: bytes) -> Call | None:
        if not self.handles:
            return None
        handle, size = self.random.choice(self.handles[-3:]), self.random.choice((1, 512, 4096, 4096, 4096, 10_000))
        offset, data = self.sides[1].size(handle), self.random.randbytes(size)
        return lambda side: side.operations.write(handle, offset, data, os.O_RDWR, CALLERS[0])

    def move_blocks(self, caller: Any, name: bytes) -> Call | None:
        """Let the last blocks of a file count as moved from another one in this transaction."""
        if not self.handles:
            return None
        ino = self.sides[0].operations._open[self.random.choice(self.handles[-3:])].ino

        async def move(side: Side) -> None:
            space = side.client.transactions.current.space
            for extent in await side.client.ask(read_lock(ino), _extents, ino, side.client.total_data_blocks):
                if extent.blkno:
                    space.move(extent.blkno, extent.length)

        return move

    def open(self, caller: Any, name: bytes) -> Call:
        ino, flags = self.ino(), self.random.choice((os.O_RDONLY, os.O_RDWR, os.O_WRONLY))
        return lambda side: side.operations.open(ino, flags, caller)

    def release(self, caller: Any, name: bytes) -> Call | None:
        if not self.handles:
            return None
        handle = self.handles.pop(self.random.randrange(len(self.handles)))
        return lambda side: side.operations.release(handle)

    def delete(self, caller: Any, name: bytes) -> Call | None:
        """Let the kernel forget an inode that has no name and is not open, and delete it."""
        known = self.sides[1].cache._inodes
        unlinked = [ino for ino in self.inos if ino in known and known[ino].unlinked and not known[ino].is_open]
        if not unlinked:
            return None
        ino = self.random.choice(unlinked)
        lookups = known[ino].lookups
        for inos in (self.inos, self.directories):
            if ino in inos:
                inos.remove(ino)

        async def delete(side: Side) -> int:
            await side.operations.forget([(ino, lookups)])
            return await side.deletions.delete(ino)

        return delete

    def forget(self, caller: Any, name: bytes) -> Call | None:
        ino = self.ino()
        if (known := self.sides[1].cache._inodes.get(ino)) is None or not known.lookups:
            return None
        count = self.random.choice((1, known.lookups))
        return lambda side: side.operations.forget([(ino, count)])

    def list_directory(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()

        async def listed(side: Side) -> None:
            side.cache.listed(directory, side.client.generation(directory))

        return listed

    def sync(self, caller: Any, name: bytes) -> Call:
        return lambda side: side.client.sync()

    def renew(self, caller: Any, name: bytes) -> Call:
        return lambda side: side.client._roots.renew(RootsNeeded())

    def cache_listing(self, caller: Any, name: bytes) -> Call:
        directory = self.directory()

        async def cache(side: Side) -> None:
            listed = await side.client.ask(read_lock(directory), _list, directory)
            entries = [entry for entry in listed if entry.pos >= FIRST_POS]
            side.cache.directories.begin(directory, side.client.generation(directory), [])
            side.cache.directories.extend(directory, entries, UNLIMITED)

        return cache


Call = Callable[[Side], Awaitable[Any]]
Action = Callable[[Player, Any, bytes], Call | None]
OFTEN = (Player.lookup, Player.getattr, Player.create, Player.create, Player.unlink, Player.rename, Player.setattr)
SELDOM = (
    Player.delete,
    Player.delete,
    Player.symlink,
    Player.link,
    Player.list_directory,
    Player.setxattr,
    Player.sync,
    Player.renew,
    Player.cache_listing,
)
ACTIONS = (
    *(OFTEN * 3),
    *((Player.mkdir, Player.getxattr, Player.write, Player.write, Player.release, Player.open) * 2),
    *((Player.rmdir, Player.forget) * 2),
    *SELDOM,
)
APPENDS = (Player.create, Player.sync, Player.renew, Player.setattr, Player.move_blocks, *((Player.append,) * 20))


def _extents(items: Items, ino: int, blocks: int) -> list[DataExtent]:
    return list(read_extents(items, ino, blocks))


def _list(items: Items, dir_ino: int) -> list[DirectoryEntry]:
    return list(list_directory(items, dir_ino))


async def _reply(call: Call, side: Side) -> Any:
    """Return the reply in a form that can be compared."""
    try:
        reply = await call(side)
    except Failed as error:
        return errno.errorcode[error.errno]
    parts = reply if isinstance(reply, tuple) else (reply,)
    return tuple(vars(part) if isinstance(part, SimpleNamespace) else part for part in parts)


def _differences(first: Any, second: Any) -> Any:
    """Return what differs between two dictionaries, or both values."""
    if isinstance(first, tuple) and isinstance(second, tuple):
        return [_differences(*pair) for pair in zip(first, second) if pair[0] != pair[1]]
    if not isinstance(first, dict) or not isinstance(second, dict):
        return first, second
    keys = [key for key in {*first, *second} if first.get(key) != second.get(key)]
    return {key: _differences(first.get(key), second.get(key)) for key in keys}


@soak
@pytest.mark.parametrize("actions", [ACTIONS, APPENDS], ids=["any", "appends"])
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(2, 200)))
async def test_random_requests_have_the_same_effect(
    seed: int, actions: Sequence[Action], monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=volume_client.time.monotonic, clock_gettime_ns=lambda clock: Clock.now)
    monkeypatch.setattr(volume_client, "time", clock)
    # on a busy machine, only one side might take a slow grant for the sign of another mount
    monkeypatch.setattr("scoutfs.client.volume.locking.SLOW_GRANT", float("inf"))
    async with both() as sides:
        player = Player(sides, seed, actions)
        for step in range(STEPS):
            await player.step()
            for side in sides:
                await side.client.transactions.wait_open()
                side.client.ino_pools.step()
            first, second = (side.state() for side in sides)
            for part, expected in second.items():
                difference = f"{part} differ after {player.last}: {_differences(first[part], expected)}"
                assert first[part] == expected, f"seed {seed}, step {step}: {difference}"
        assert sides[0].errors.unexpected_count == sides[1].errors.unexpected_count == 0


async def test_each_frequent_request_takes_the_fast_path() -> None:
    async with cluster_on(MemoryIO(new_images())) as cluster:
        side = Side(await cluster.mount(1, works=False), fast=True)
        handle, caller = side.operations, CALLERS[0]
        for name in (b"takes the locks", b"is fast"):
            side.handled.clear()
            await handle.mkdir(1, name, 0o755, caller)
            info, entry = await handle.create(1, name + b"!", stat.S_IFREG | 0o644, os.O_CREAT | os.O_WRONLY, caller)
            side.client.ino_pools.step()
            await handle.write(info.fh, 0, b"contents", os.O_WRONLY, CALLERS[0])
            await handle.release(info.fh)
            await handle.lookup(1, name + b"!", caller)
            await handle.getattr(entry.st_ino, caller)
            with pytest.raises(Failed):
                await handle.getxattr(entry.st_ino, b"security.capability", caller)
            await handle.setattr(entry.st_ino, caller, mode=0o600)
            await handle.rename(1, name + b"!", 1, b"other", 0, caller)
            await handle.unlink(1, b"other", caller)
            await handle.rmdir(1, name, caller)
            await handle.forget([(entry.st_ino, side.cache._inodes[entry.st_ino].lookups)])
            assert await side.deletions.delete(entry.st_ino)
        assert side.handled == Counter((*FAST, "deletion"))


def _put(batch: WriteBatch, ino: int, extent: DataExtent | None = None, **fields: int) -> None:
    """Damage an inode: give it an extent, or other fields."""
    (inode,) = batch.open(ino)
    batch.set(inode._replace(**fields) if extent is None else set_extent(batch, inode, extent))


@pytest.mark.parametrize("blkno", [0, 1 << 40, (1 << 64) - 1])
async def test_an_append_to_invalid_preallocated_blocks_writes_nothing(blkno: int) -> None:
    async with both() as sides:
        for side in sides:
            flags = os.O_CREAT | os.O_WRONLY
            info, entry = await side.operations.create(1, b"file", stat.S_IFREG | 0o644, flags, CALLERS[0])
            await side.client.run(_put, entry.st_ino, DataExtent(0, 8, blkno, ExtentFlag.UNWRITTEN))
            await refused(errno.EIO, side.operations.write(info.fh, 0, bytes(8192), os.O_WRONLY, CALLERS[0]))
            assert side.client.dirty_data.count == 0


async def test_the_link_count_of_a_directory_does_not_wrap() -> None:
    async with both() as sides:
        for side in sides:
            await side.operations.mkdir(1, b"takes the locks", 0o755, CALLERS[0])
            side.client.ino_pools.step()
            await side.client.run(_put, 1, nlink=(1 << 32) - 1)
            await refused(errno.EIO, side.operations.mkdir(1, b"one too many", 0o755, CALLERS[0]))
