"""A node's side of the FUSE connection, and how it passes to a successor after a fence.

A user can delay that indefinitely, by holding a lost file lock.  So a frontend can outlast its node's place in the
cluster: while the successor already votes, the fenced node's frontend still answers the kernel.  It serves the files
of `.scoutfs`, which show the successor, and fails all other requests with EIO.
See docs/internals/design.md#rejoining.
"""

import logging
import math
import os
from collections.abc import Awaitable, Callable

import trio

from scoutfs.client.node_lifecycle import RETRY_INTERVAL
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.store import read_lock
from scoutfs.host.quoting import shown
from scoutfs.host.workers import offload
from scoutfs.log import RepeatFilter
from scoutfs.mount.callers.threads import all_threads
from scoutfs.mount.file_locks.lost import LockedFiles, LostLocks, holders_text
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.handlers.open_file import ReadWriteOpenFile
from scoutfs.mount.session.access import VolumeAccess
from scoutfs.mount.session.carried_state import Loss
from scoutfs.mount.session.context import MountContext
from scoutfs.mount.session.dispatch import Operations
from scoutfs.mount.session.retirement import Retirement, evict_retired
from scoutfs.mount.session.sync_writes import SyncWrites

POLL_INTERVAL = 0.2
"""Seconds between two checks of the lost file locks."""
PAGES_TIMEOUT = 10.0
"""Seconds for the kernel to drop the pages of open files.  A user can keep a page locked forever."""
HOLDERS_INTERVAL = 2.0
"""Seconds between two searches for the holders of lost file locks.  Each one reads all descriptors of the host."""
DRAIN_TIMEOUT = 3.0
"""Seconds for the last requests of a node to be answered, and again for their replies to be written."""
DRAIN_POLL = 0.005


class Frontends:
    """The frontends of a mount's nodes, which answer the kernel one after the other."""

    def __init__(self, mount: MountContext) -> None:
        self.disconnected = trio.Event()
        """Set when the FUSE connection has ended."""
        self.serving: Frontend | None = None
        """Frontend that answers the kernel; None until the first node has started."""
        self._next: Frontend | None = None
        """Frontend of the current node, while an earlier one is still serving."""
        self._has_next = trio.Event()
        self._kernel = mount.kernel
        self._log = mount.log

    @property
    def is_unmounted(self) -> bool:
        """True once Linux has sent DESTROY."""
        return self.serving is not None and self.serving.operations.is_unmounted

    @property
    def lacks_destroy(self) -> bool:
        """True if Linux has sent INIT, but not DESTROY."""
        return self.serving is not None and self.serving.operations.initialized.is_set() and not self.is_unmounted

    def waiting_text(self) -> str:
        """Return the reason why requests fail after a fence; empty once a node that is not fenced serves them."""
        if self.serving is None:
            return ""
        latest = self.serving if self._next is None else self._next
        text = latest.fence_text
        if not text and latest is not self.serving:
            text = "this node was fenced: it has rejoined the cluster, but all requests fail"
        return text + self.serving.obstacle_text

    def add(self, frontend: Frontend) -> None:
        """Make the frontend of a new node the next to serve.  Any that was waiting has been fenced, and is skipped."""
        if self._next is not None:
            self._next.replaced.set()
        self._next = frontend
        self._has_next.set()

    async def run(self) -> None:
        """Answer FUSE requests, and the writes of the sync page, until the connection ends."""
        await self._has_next.wait()
        frontend = self._advance()
        async with trio.open_nursery() as nursery:
            if (page := self._kernel.sync_page) is not None:
                read_queue = self._kernel.notifications.read_queue
                nursery.start_soon(SyncWrites(page, lambda: frontend.operations, read_queue, self._log).run)
            while await self._serve(frontend):
                frontend = self._advance()
            nursery.cancel_scope.cancel()
        self.disconnected.set()
        if page is not None:
            # The node may take long to leave, and the next mount of the volume wants the same device number.
            await offload(page.close)

    async def _successor(self) -> Frontend:
        await self._has_next.wait()
        assert self._next is not None
        return self._next

    def _advance(self) -> Frontend:
        assert self._next is not None
        if self.serving is not None:
            self.serving.pass_to(self._next)
        self.serving = self._next
        self._next = None
        self._has_next = trio.Event()
        return self.serving

    async def _serve(self, frontend: Frontend) -> bool:
        """Let a frontend serve.  Return True when it has made way for the next, or False if the connection ends."""
        operations = frontend.operations
        has_made_way = False

        async def make_way() -> None:
            nonlocal has_made_way
            await frontend.vacate(self._successor)
            if operations.is_unmounted:
                return
            has_made_way = True
            self._kernel.stop_serving()
            await trio.sleep(DRAIN_TIMEOUT)
            for request in operations.inflight.pending():
                request.scope.cancel()

        with self._kernel.session(operations):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(make_way)
                nursery.start_soon(evict_retired, operations, self._kernel.own_calls)
                if operations.directory_locks is not None:
                    nursery.start_soon(operations.directory_locks.run)
                await self._kernel.serve()
                nursery.cancel_scope.cancel()
            with trio.move_on_after(DRAIN_TIMEOUT):
                while has_made_way and not operations.direct.is_idle:
                    await trio.sleep(DRAIN_POLL)
        return has_made_way


class Frontend:
    """A node's request handlers, with the files, locks and caches that Linux has got from them."""

    def __init__(
        self, mount: MountContext, access: VolumeAccess, operations: Operations, retirement: Retirement
    ) -> None:
        self.operations = operations
        self.replaced = trio.Event()
        """Set when this frontend will never get another request."""
        self.fence_text = ""
        """Description of the node's fence; empty before it."""
        self.obstacle_text = ""
        """Clause that says what keeps this frontend from making way."""
        self._mount = mount
        self._log = mount.log
        self._access = access
        self._retirement = retirement
        self._lost_locks = LostLocks(mount.kernel.device, self._locked_files)
        self._io_ended = trio.Event()
        self._vacated = trio.Event()

    def record_fence(self, reason: str) -> str:
        """Record the changes, open files and file locks lost in a fence, and return a log message.

        Call this before any request fails.
        """
        carried = self._mount.carried
        carried.lost_changes.fenced(tid for _, tid in all_threads())
        loss = Loss(
            unsynced_files=self._access.record_losses(carried.lost_changes),
            open_files=len(self.operations.open_files()),
            file_locks=self._access.count_file_locks(),
        )
        carried.record_fence(reason, loss)
        # No revocation will wake them any more, and one may hold a lost file lock, for which the rejoin waits.
        self._access.end_waits()
        until = "has rejoined the cluster" if self._mount.options.given.rejoins else "is unmounted and mounted again"
        self.fence_text = f"{reason}: all requests fail until it {until}; {loss}"
        return self.fence_text

    async def signal_lock_holders(self) -> None:
        """Send `lost_lock_signal` after a fence, if the mount has that option."""
        number = self._mount.options.given.lost_lock_signal
        if number is not None and (signaled := await self._lost_locks.signal_holders(number)):
            self._log(logging.WARNING, f"sent {number.name} for the lost file locks to {holders_text(signaled)}")

    async def await_vacated(self) -> None:
        """Let `vacate` begin, and wait until it needs only a successor.  Call this once the node's I/O has ended."""
        self._io_ended.set()
        await self._vacated.wait()

    async def vacate(self, successor: Callable[[], Awaitable[Frontend]]) -> None:
        """Wait for a fence, remove what must not reach the successor, and return when that node can take over.

        successor: waits for the next node to start, and returns its frontend
        """
        await self._io_ended.wait()
        # First, because Linux does not report the close of a retired file, so its lock would never be released.
        await self._await_lock_holders()
        await self._drop_caches(successor)
        self.obstacle_text = ""
        self._vacated.set()
        await successor()
        # Again, because Linux grants local file locks even while the node is fenced.
        await self._await_lock_holders()

    def pass_to(self, successor: Frontend) -> None:
        """Pass on what Linux still refers to, after this frontend's last request and before the successor's first."""
        inodes = self._access.cache.left_behind()
        successor._access.cache.inherit(inodes)
        successor.operations.inherit(self.operations, inodes.files)
        self.replaced.set()
        if not successor.fence_text:
            self._log(logging.INFO, "file access has returned")

    async def _locked_files(self) -> LockedFiles:
        directory_locks = self.operations.directory_locks
        directories = {} if directory_locks is None else await directory_locks.locked()
        return {**directories, **await self._access.locked_files(self.operations.open_files)}

    async def _await_lock_holders(self) -> None:
        """Wait until no program believes that it holds a file lock, and meanwhile name the programs that do.

        Such a program would open files by name through the successor, and change them under the lock's new holder.
        """
        carried = self._mount.carried
        messages = RepeatFilter(self._log)
        search_at = -math.inf
        while not await self._lost_locks.are_all_released():
            if trio.current_time() >= search_at:
                carried.lock_holders = await self._lost_locks.holders()
                text = (
                    "for programs to give up their lost file locks; stop these processes and their children, and file"
                    f" access returns by itself: {holders_text(carried.lock_holders)}"
                )
                self._waits(text)
                messages.changed("locks", logging.WARNING, f"no file access yet: waiting {text}")
                search_at = trio.current_time() + HOLDERS_INTERVAL
            await trio.sleep(POLL_INTERVAL)
        carried.lock_holders = []

    async def _drop_caches(self, successor: Callable[[], Awaitable[Frontend]]) -> None:
        """Leave nothing in the kernel's caches that the successor would mistake for its own."""
        self._waits("for the kernel to drop its caches")
        cache = self._access.cache
        open_files = self.operations.open_files
        with trio.move_on_after(PAGES_TIMEOUT):
            notifications = BlockingNotifications(self._mount.kernel.notifications)
            await notifications.invalidate_pages([(ino, 0, SIZE_MAX) for ino in open_files()])
        messages = RepeatFilter(self._log)
        while True:
            await cache.invalidate_all()
            # Linux detaches a mount on a retired file.  Its readers can do no harm, but a writer shares its pages with
            # later opens, and so has to go first.
            covered = await self._covered_files(successor)
            only_read = covered.keys() - self._files_open_for_writing()
            # Repeated for files that have been closed meanwhile, since the kernel cannot always evict their inodes.
            with trio.move_on_after(PAGES_TIMEOUT):
                await cache.spare_closed_files(only_read)
            inos = {*open_files()} - only_read | cache.left_behind().files.keys()
            if paths := sorted(covered[ino] for ino in inos & covered.keys()):
                text = f"for programs to close {shown(os.fsencode(paths[0]))} of the volume, which is a mount point"
            elif await self._retirement.retire(inos):
                return
            else:
                text = "for its open files to be closed, because its directory is covered or unmounted"
            self._waits(text)
            messages.changed("files", logging.WARNING, f"no file access yet: waiting {text}")
            await trio.sleep(RETRY_INTERVAL)

    async def _covered_files(self, successor: Callable[[], Awaitable[Frontend]]) -> dict[int, str]:
        """Return the paths of the files that are mount points, by inode number."""
        cached = self._access.cache.left_behind()
        while cached.files and (names := cached.directory_names.covered_files()):
            # The mount tables have only names, and this node can no longer look them up.
            self._vacated.set()
            runner = (await successor())._access.runner
            assert runner is not None
            try:
                inos = [await runner.client.ask(read_lock(name[0]), entry_ino, *name) for name in names]
            except ScoutfsError:
                await trio.sleep(RETRY_INTERVAL)
            else:
                return {ino: path for ino, path in zip(inos, names.values()) if ino is not None}
        return {}

    def _files_open_for_writing(self) -> set[int]:
        handles = self.operations.raw_handler.handles.values()
        return {file.ino for file in handles if isinstance(file, ReadWriteOpenFile) and file.flags & os.O_ACCMODE}

    def _waits(self, text: str) -> None:
        self.obstacle_text = f"; it is waiting {text}"
