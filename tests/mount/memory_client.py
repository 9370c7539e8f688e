"""Client with a volume in memory whose locks are revoked only by the test."""

import time
from collections.abc import Mapping, Sequence
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import trio

from scoutfs.client.volume.ino_pools import InoPools
from scoutfs.client.volume.retry import wait_for
from scoutfs.client.volume.space_requests import SpaceRequests
from scoutfs.client.volume.walks import Walks
from scoutfs.client.volume.windows import Windows
from scoutfs.files.batch import run_operation
from scoutfs.files.data.extent_map import Piece, spans_of
from scoutfs.files.errors import NoDataSpace
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.namespace.deletion import delete_some
from scoutfs.files.namespace.links import parent
from scoutfs.files.namespace.rename import Names, find_kinship
from scoutfs.files.store import CommitNeeded, LocksNeeded, OperationContext
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import serves
from scoutfs.locks.ranges import LOCK_GROUP, inode_lock
from scoutfs.storage.transfers import Transfer
from tests.files.world import BLOCK, World


class MemoryClient:
    """Replacement for `scoutfs.client.volume.volume_client.VolumeClient`, over a `World`.

    `commits` counts syncs, `questions` counts queries under locks.
    `wanted` has the names of locks that tasks wait for.
    `announced` has the sizes of each call of `announce_growth`, which finds the files in `open_elsewhere` open.
    `report_delay` blocks all lock requests until it is unset.
    """

    fmt_vers = 2
    has_leader = True

    def __init__(self, world: World | None = None) -> None:
        self.world = world or World()
        self.world.strict = False
        self.total_meta_blocks, self.total_data_blocks = 2000, self.world.space.total_blocks
        self.known_data_blocks = self.total_data_blocks
        self.quotas = self.world
        self.ino_pools = InoPools(None, None, time.monotonic)
        self.dirty_data = Data(self.world)
        self.volume = SimpleNamespace(super=SimpleNamespace(total_data_blocks=self.total_data_blocks))
        self.upkeep = SimpleNamespace(run=lambda batch, operation, *arguments: operation(batch, *arguments))
        self.transactions = SimpleNamespace(windows=Windows(), current=self.world)
        self.space = SpaceRequests(SimpleNamespace(), SimpleNamespace(), lambda blocks: None)
        self.walks = Walks(lambda group: True)
        self.waiting_for = ""
        self.commits = 0
        self.kept: set[int] = set()
        self.deleted: list[int] = []
        self.kernel: Any = None
        self.modes: dict[int, LockMode] = {}
        self.generations: dict[int, int] = {}
        self.users: dict[int, int] = {}
        self.changed = trio.Event()
        self.held_back = False
        self.questions = 0
        self.announced: list[dict[int, int]] = []
        self.open_elsewhere: set[int] = set()
        self.notices = SimpleNamespace(send=self._no_other_node, receivers={})
        self._last_generation = 0

    # -- locks: granted immediately unless the test has revoked them -------------------------------------------------

    def is_free(self, request) -> bool:
        """Return True if the lock is available."""
        mode = self.modes.get(_group(request), request.mode)
        return not self.held_back and serves(mode, request.mode)

    def watch_items(self, watcher) -> None:
        """Do nothing.  No read takes the lane here, and no overwrite is a repeat, so extent tables may go stale."""

    async def count_inodes(self) -> int:
        """Return the number of inodes."""
        return self.world.inode_count

    def generation(self, ino: int) -> int:
        """Return the generation of the lock grants."""
        group = ino // LOCK_GROUP
        if self.held_back or not serves(self.modes.get(group, LockMode.WRITE), LockMode.READ):
            return 0
        return self.generations.get(group, 1)

    async def ask(self, request, question, *arguments):
        """Return the result of a query on items under a lock."""
        if self.is_free(request):
            return self.try_ask(request, question, *arguments)
        async with self.locked(request) as held:
            return await held.ask(question, *arguments)

    def try_ask(self, request, question, *arguments):
        """Return the result of a query if its lock is available."""
        if not self.is_free(request):
            raise wait_for(self._available, request)
        self.questions += 1
        return question(self.world.reader(), *arguments)

    def locked(self, request) -> MemoryHolding:
        """Return a context that holds a lock."""
        return MemoryHolding(self, self._hold(request))

    @asynccontextmanager
    async def _hold(self, request):
        await self._available(request)
        group = _group(request)
        self.users[group] = self.users.get(group, 0) + 1
        try:
            yield Held(self)
        finally:
            self.users[group] -= 1
            self._wake()

    async def lose(self, ino: int, new_mode: LockMode = LockMode.NULL) -> None:
        """Revoke the lock of an inode, with notifications to the kernel; it stays revoked until it is granted again."""
        group = ino // LOCK_GROUP
        old_mode = self.modes.get(group, LockMode.WRITE)
        self.modes[group] = new_mode
        while self.users.get(group):
            await self.changed.wait()
        await self.kernel.give_up(Losing(self, group, old_mode, new_mode))

    def grant(self, ino: int, mode: LockMode = LockMode.WRITE) -> None:
        """Grant a lock again."""
        self._last_generation += 1
        self.generations[ino // LOCK_GROUP] = self._last_generation + 1
        self.modes[ino // LOCK_GROUP] = mode
        self._wake()

    def release_all(self) -> None:
        """Release the blocked requests."""
        self.has_leader, self.held_back = True, False
        self._wake()

    async def _available(self, request) -> None:
        while not self.is_free(request):
            await self.changed.wait()

    def _wake(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    # -- operations --------------------------------------------------------------------------------------------------

    async def run(self, operation, *arguments, **keywords):
        """Run an operation."""
        return await self._run(operation, arguments, keywords, wait=True)

    async def _run(self, operation, arguments, keywords, *, wait: bool):
        """Run an operation as `World.run` does."""
        wanted, committed = (), False
        while True:
            if wait:
                for request in wanted:
                    await self._available(request)
            try:
                return self._attempt(wanted, operation, arguments, keywords)
            except LocksNeeded as needed:
                wanted = needed.locks
            except CommitNeeded:
                if committed:
                    raise NoDataSpace("the data device is full") from None
                committed = True
                self.world.commit()

    def try_run(self, operation, *arguments, **keywords):
        """Run an operation if all locks that it needs are available."""
        wanted = ()
        while not (missing := [request for request in wanted if not self.is_free(request)]):
            try:
                return self._attempt(wanted, operation, arguments, keywords)
            except LocksNeeded as needed:
                wanted = needed.locks
            except (CommitNeeded, NoDataSpace) as error:
                raise wait_for(self._commit_for, error) from None
        raise wait_for(self._available, missing[0])

    async def _commit_for(self, error) -> None:
        if isinstance(error, NoDataSpace):
            raise error
        self.world.commit()

    def _attempt(self, held, operation, arguments, keywords):
        """Run an operation under locks."""
        world = self.world
        world.now = time.time_ns()
        world.held.modes = {request.start: request.mode for request in held}
        context = OperationContext(world.store, world.held, world, world.space, world, world.fmt_vers)
        # other mounts change the same store without a report
        without_report = world.store.report_changes
        if self.kernel is not None:
            world.store.report_changes = self.kernel.items_changed
        try:
            return run_operation(context, world.now, operation, *arguments, **keywords)
        finally:
            world.held.modes, world.store.report_changes = {}, without_report

    async def move_directory(self, names: Names, operation):
        """Run a rename that needs the kinship of its directories."""
        finding, answer = find_kinship(names.old_dir, names.new_dir), None
        try:
            while True:
                answer = parent(self.world.reader(), finding.send(answer))
        except StopIteration as found:
            kinship = found.value
        return await self.run(operation, kinship)

    def lock_ahead(self, groups: object, mode: LockMode) -> None:
        """Leave the locks to their first use, since taking one costs nothing here."""

    def try_new_ino(self, directory: bool, *place: object) -> int:
        """Return a new inode number."""
        return self.world.new_ino()

    def has_room(self) -> bool:
        """Return True: there is always room."""
        return True

    async def wait_for_room(self) -> None:
        """Return immediately: there is always room."""

    async def announce_growth(self, sizes: Mapping[int, int]) -> set[int]:
        """Record an announcement."""
        self.announced.append(dict(sizes))
        return self.open_elsewhere & sizes.keys()

    async def _no_other_node(self, notice) -> int:
        return 0

    async def finish_deletions(self) -> None:
        """Delete the inodes that the kernel does not use."""
        if self.kernel is not None:
            await self.kernel.prune_unlinked()

    async def commit(self) -> None:
        """Commit; no other mounts depend on the open transaction."""
        await self.sync()

    async def with_durable_version(self, inode: InodeItem) -> InodeItem:
        """Commit if the inode has changes; versions are never open here."""
        await self.sync(inode.ino)
        return inode

    async def fsync(self, ino: int) -> None:
        await self.sync(ino)

    async def sync_data(self, ino: int) -> None:
        """Commit if the inode has changes."""
        await self.sync(ino)

    async def sync(self, ino: int | None = None) -> None:
        """Commit; with `ino` only if that inode has changes."""
        await trio.lowlevel.checkpoint()
        if ino is not None and ino not in self.world.store.changed_inos:
            return
        self.world.store.changed_inos.clear()
        self.commits += 1
        self.world.commit()

    def keep_inode(self, ino: int) -> None:
        """Mark an inode as cached by the kernel."""
        assert ino not in self.kept
        self.kept.add(ino)

    def drop_inode(self, ino: int, unlinked: bool) -> None:
        """Delete an unlinked inode immediately."""
        self.kept.discard(ino)
        if unlinked and self.world.exists(ino) and not self.world.inode(ino).nlink:
            self.world.steps(delete_some, ino)
            self.deleted.append(ino)

    def serve_kernel(self, kernel) -> None:
        """Send invalidations to `kernel`."""
        self.kernel = kernel

    # -- other parts of a mount --------------------------------------------------------------------------------------

    async def statfs(self) -> Any:
        """Return the number of free blocks."""
        free = sum(length for _, length in [*self.world.space.available, *self.world.space.freed])
        return SimpleNamespace(
            free_meta_blocks=1000,
            total_meta_blocks=self.total_meta_blocks,
            free_data_blocks=free,
            writable_data_blocks=free,
            total_data_blocks=self.total_data_blocks,
            inode_count=self.world.inode_count,
            is_out_of_metadata=False,
        )


class MemoryHolding:
    """The result of `MemoryClient.locked`, which can run operations while it holds the lock."""

    def __init__(self, client: MemoryClient, context) -> None:
        self._client = client
        self._context = context

    async def __aenter__(self) -> Held:
        return await self._context.__aenter__()

    async def __aexit__(self, *exception):
        return await self._context.__aexit__(*exception)

    async def run(self, operation, *arguments, **keywords):
        """Run an operation."""
        return await self._client.run(operation, *arguments, **keywords)


class Held:
    """Return the items for queries."""

    def __init__(self, client: MemoryClient) -> None:
        self._client = client

    async def ask(self, question, *arguments):
        """Run a query."""
        self._client.questions += 1
        return question(self._client.world.reader(), *arguments)

    async def read_blocks(self, pieces: Sequence[Piece], buffer: memoryview) -> bool:
        """Suspend, as for a device."""
        await trio.lowlevel.checkpoint()
        self._client.dirty_data.read(pieces, buffer)
        return True

    def are_current(self, pieces: Sequence[Piece]) -> bool:
        """Return True: freed blocks keep their contents."""
        return True


class Data:
    """Data device of a world."""

    times_freed = 0

    def __init__(self, world: World) -> None:
        self._world = world

    def read(self, pieces: Sequence[Piece], buffer: memoryview) -> Transfer:
        """Fill `buffer` with consecutive pieces of a file."""
        for offset, part in spans_of(pieces, buffer):
            part[:] = self._world.space.read(offset // BLOCK, len(part) // BLOCK)
        transfer = Transfer((), lambda: None, writes=False)
        transfer.end(None)
        return transfer

    def may_be_freed(self, pieces: Sequence[Piece], since: int) -> bool:
        """Return False: `read` does not suspend."""
        return False


class Losing:
    """Lock that is being revoked."""

    def __init__(self, client: MemoryClient, group: int, old_mode: LockMode, new_mode: LockMode) -> None:
        lock = inode_lock(group * LOCK_GROUP)
        self.start, self.end = lock.start.sort_bytes, lock.end.sort_bytes
        self.old_mode, self.new_mode, self._client = old_mode, new_mode, client
        self.admitted = 0

    async def run(self, operation, *arguments, **keywords):
        """Run an operation under the revoked lock."""
        assert self.old_mode == LockMode.WRITE
        self.admitted += 1
        return await self._client._run(operation, arguments, keywords, wait=False)


def _group(request) -> int:
    """Return the number of an inode lock, -1 for any other."""
    zone, first = request.start[0], int.from_bytes(request.start[1:9], "big")
    return first // LOCK_GROUP if zone == inode_lock(0).start.zone else -1
