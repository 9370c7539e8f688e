"""Driver for the model of one file in `tests.mount.file_inode`, which sends its requests to the real handlers.

Each thread is a task, and can be preempted between any two steps for a random time of the virtual clock.  `Linux.stop`
chooses the step.
"""

import itertools
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any
from unittest import mock

import trio

from scoutfs.host import scheduling
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.kernel_cache import file_size, inodes, pruning, replies
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose
from tests.mount.fakes import UnreachableMount
from tests.mount.file_inode import PAGE, FileInode
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import Mounted
from tests.mount.requests import Failed, caller


class Thread:
    """Thread with its state as in /proc; it runs for 30 ms between two system calls."""

    def __init__(self, linux: Linux, name: str = "program") -> None:
        self.name = name
        self.linux, self.tid, self.state, self.nanoseconds = linux, next(linux.tids), b"R", 0
        self.who = caller(pid=self.tid)
        self.blocked: Callable[[], None] = lambda: None
        self.is_seeking = False
        """True while the thread is in lseek(2)."""
        self.is_hidden = False
        """True if /proc does not show the thread's system call."""
        linux.threads[self.tid] = self

    async def preempt(self, step: str = "") -> None:
        """Run for a while: mostly for microseconds, sometimes not at all for longer than a hand-over takes."""
        if stops := self.linux.stops.get((self.name, step)):
            seconds, reached = stops.pop(0)
            reached.set()
            await trio.sleep(seconds)
        draw = self.linux.random.random
        await trio.sleep(draw() * (0.03 if draw() < self.linux.stalls else 0.0002))

    async def sleep[Result](self, state: bytes, waiting: Awaitable[Result]) -> Result:
        """Sleep in a state, and be runnable afterwards."""
        self.state = state
        try:
            return await waiting
        finally:
            self.state = b"R"
            await self.preempt("reply" if state == b"S" else "")

    async def take(self, lock: trio.Semaphore) -> None:
        """Take a lock of the kernel."""
        await self.preempt("lock")
        if lock.value:
            lock.acquire_nowait()
        else:
            self.blocked()
            await self.sleep(b"D", lock.acquire())

    @asynccontextmanager
    async def holding(self, lock: trio.Semaphore) -> AsyncIterator[None]:
        """Hold a lock of the kernel."""
        await self.take(lock)
        try:
            yield
        finally:
            lock.release()

    async def request(self, name: str, *arguments: Any, **keywords: Any) -> Any:
        """Send a request, and return the reply."""
        await self.preempt("request")
        return await self.sleep(b"S", getattr(self.linux.mounted.operations, name)(*arguments, self.who, **keywords))


class Linux(FileInode):
    """The kernel's inode of one file, and the notifications for it."""

    has_kernel = supports_prune = maps_direct_io = True
    is_before_6_16 = False
    watching = Kernel.watching

    def __init__(self, choices: random.Random, nursery: trio.Nursery) -> None:
        super().__init__()
        self.random, self.nursery, self.stalls = choices, nursery, choices.choice([0.03, 0.1, 0.3])
        self.tids, self.threads = itertools.count(1), dict[int, Thread]()
        self.stops: dict[tuple[str, str], list[tuple[float, trio.Event]]] = {}
        self.own_calls = OwnCalls(UnreachableMount())
        vars(self.own_calls).update(probe=self.probe, start_write_back=self.start_write_back)
        self.mounted = Mounted(self, own_calls=self.own_calls)
        self.requests = self.mounted.operations

    def in_background(self, caller: Thread, work: Callable[[Thread], Awaitable[None]]) -> None:
        thread = Thread(self)
        thread.who = caller.who
        self.nursery.start_soon(work, thread)

    def stop(self, name: str, step: str, seconds: float) -> trio.Event:
        """Preempt the next thread of this name that reaches a step; return the event of its arrival."""
        self.stops.setdefault((name, step), []).append((seconds, reached := trio.Event()))
        return reached

    def proc(self, tid: int, name: str) -> bytes:
        """Return a file of a thread in /proc."""
        thread = self.threads.get(tid)
        if thread is None:
            return b""
        return b"\nState:\t" + thread.state if name == "status" else b"%d" % thread.nanoseconds

    async def holds_inode_lock(self, tid: int, device: str, ino: int) -> bool:
        """Return True if /proc shows that a thread is in lseek(2)."""
        thread = self.threads[tid]
        await thread.preempt()
        return thread.is_seeking and not thread.is_hidden

    async def seek_end(self, thread: Thread) -> int:
        thread.is_seeking = True
        try:
            return await super().seek_end(thread)
        finally:
            thread.is_seeking = False

    # -- notifications, as `BlockingNotifications` has them ------------------------------------------------------------

    def invalidate_attributes(self, ino: int) -> bool:
        if ino == self.ino:
            self.version, self.has_attributes = self.version + 1, False
        return True

    async def invalidate_pages(self, pages: Iterable[tuple[int, int, int]]) -> None:
        async def run(thread: Thread) -> None:
            for ino, start, length in pages:
                await thread.preempt()
                self.invalidate_attributes(ino)
                await self.invalidate(thread, start, start + length)

        await self._in_thread("invalidate", run)

    async def begin_invalidation(self, ino: int, start: int, length: int) -> bool:
        async def run(thread: Thread) -> None:
            self.invalidate_attributes(ino)
            await self.invalidate(thread, start, start + length)

        with trio.CancelScope() as scope:
            await self._in_thread("invalidate", run, scope.cancel)
        return not scope.cancelled_caught

    async def grow(self, ino: int, size: int) -> None:
        async def run(thread: Thread) -> None:
            if size > self.size:
                self.write_update_attr(size)
            async with thread.holding(self.pages.setdefault((size - 1) // PAGE, self.new_page()).lock):
                pass

        with trio.CancelScope() as scope:
            await self._in_thread("grow", run, scope.cancel)

    async def probe(self, state: object, locks_inode: bool, blocked: Callable[[], None]) -> Any:
        async def run(thread: Thread) -> Any:
            with self.own_calls.recorded(thread.tid, OwnCall(Purpose.SIZE_PROBE, state)):
                version = self.version
                await self.change_attributes(thread, await thread.request("lookup", FIRST_INO, b"size"), version)
                if locks_inode:
                    with suppress(Failed):
                        await self.setattr(thread)
                found = self.size, *self.access
            await thread.preempt("return")
            return found

        return await self._in_thread("probe", run, blocked)

    async def _in_thread(
        self, name: str, run: Callable[[Thread], Awaitable[Any]], blocked: Callable[[], None] | None = None
    ) -> Any:
        """Return the result of a thread of the mount, which continues after a cancellation."""

        async def task() -> None:
            await thread.preempt("start")
            results.append(await run(thread))
            ended.set()

        thread, results, ended = Thread(self, name), list[Any](), trio.Event()
        thread.blocked = blocked or thread.blocked
        self.nursery.start_soon(task)
        await ended.wait()
        return results[0]

    async def start_write_back(self, state: object, ranges: object) -> None:
        """Do nothing, as if the file could not be opened."""

    async def read_queue(self, ino: int) -> None:
        pass

    async def expire_dentries(self, names: object) -> None:
        pass

    async def prune_inodes(self, inos: object) -> None:
        pass


@asynccontextmanager
async def running(choices: random.Random) -> AsyncIterator[Linux]:
    """Yield a kernel without a file yet, whose mount sends it notifications and sees its threads."""
    async with trio.open_nursery() as background:
        with (
            mock.patch.object(inodes, "BlockingNotifications", lambda linux: linux),
            mock.patch.object(pruning, "BlockingNotifications", lambda linux: linux),
        ):
            linux = Linux(choices, background)
        background.start_soon(linux.mounted.cache.run)
        unseen = mock.AsyncMock(return_value=b"")
        with (
            mock.patch.multiple(scheduling, _read=linux.proc, read_status=lambda tid: linux.proc(tid, "status")),
            mock.patch.object(replies, "system_call", unseen),
            mock.patch.object(file_size, "holds_inode_lock", linux.holds_inode_lock),
        ):
            yield linux
        background.cancel_scope.cancel()
