"""A model of Linux's side of one file on a FUSE mount, which sends its requests to the real handlers.

The steps are those of fs/fuse, mm/filemap.c and mm/truncate.c in Linux 6.12, under the same names.  Each thread is a
task, and can be preempted between any two steps for a random time of the virtual clock.  `Linux.stop` chooses the step.
"""

from __future__ import annotations

import itertools
import os
import random
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from contextlib import asynccontextmanager, suppress
from typing import Any, TypeVar
from unittest import mock

import trio

from scoutfs.host import scheduling
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.kernel_cache import inodes, pruning
from scoutfs.mount.readwrite import files
from tests.mount.kernel_world import Kernel
from tests.mount.mounted_in_memory import Mounted
from tests.mount.requests import Failed, caller

PAGE = 4096
Result = TypeVar("Result")


class Page:
    """Page of the cache.  It keeps its contents when it is removed."""

    def __init__(self) -> None:
        self.data, self.lock = bytearray(PAGE), trio.Semaphore(1)
        self.is_uptodate = self.is_dirty = False
        self.handle = 0


class Thread:
    """Thread with its state as in /proc; it runs for 30 ms between two system calls."""

    def __init__(self, linux: Linux, name: str = "program") -> None:
        self.name = name
        self.linux, self.tid, self.state, self.nanoseconds = linux, next(linux.tids), b"R", 0
        self.who = caller(pid=self.tid)
        self.blocked: Callable[[], None] = lambda: None
        linux.threads[self.tid] = self

    async def preempt(self, step: str = "") -> None:
        """Run for a while: mostly for microseconds, sometimes not at all for longer than a hand-over takes."""
        if stops := self.linux.stops.get((self.name, step)):
            seconds, reached = stops.pop(0)
            reached.set()
            await trio.sleep(seconds)
        draw = self.linux.random.random
        await trio.sleep(draw() * (0.03 if draw() < self.linux.stalls else 0.0002))

    async def sleep(self, state: bytes, waiting: Awaitable[Result]) -> Result:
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


class Linux:
    """The kernel's inode of one file, and the notifications for it."""

    has_kernel = supports_expiry = supports_prune = maps_direct_io = True
    is_before_6_16 = False
    watching = Kernel.watching

    def __init__(self, choices: random.Random, nursery: trio.Nursery) -> None:
        self.random, self.nursery, self.stalls = choices, nursery, choices.choice([0.03, 0.1, 0.3])
        self.tids, self.threads = itertools.count(1), dict[int, Thread]()
        self.pages: dict[int, Page] = {}
        self.inode_lock, self.write_back = trio.Semaphore(1), trio.Semaphore(1)
        self.ino = self.size = self.version = 0
        self.is_unstable = self.is_extending = self.has_attributes = False
        self.access = (stat.S_IFREG | 0o644, 0, 0, 1)
        self.stops: dict[tuple[str, str], list[tuple[float, trio.Event]]] = {}
        self.mounted = Mounted(self)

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

    # -- functions of the kernel ---------------------------------------------------------------------------------------

    async def change_attributes(self, thread: Thread, entry: Any, version: int) -> None:
        if version == self.version and not self.is_unstable:
            old_size, self.size, self.has_attributes = self.size, entry.st_size, entry.attr_timeout > 0
            self.version, self.access = self.version + 1, _access(entry)
            if old_size != self.size:
                await self.truncate_pages(thread, entry.st_size)
                await self.invalidate(thread)

    def write_update_attr(self, end: int) -> None:
        self.size, self.version, self.has_attributes = max(self.size, end), self.version + 1, False

    async def truncate_pages(self, thread: Thread, start: int, end: int = 1 << 62) -> None:
        await thread.preempt("truncate_pages")
        for index, page in sorted(self.pages.items()):
            first, last = max(start - index * PAGE, 0), min(end - index * PAGE, PAGE)
            if first < last:
                if not page.lock.value:  # a waiter is woken without the lock
                    await thread.take(page.lock)
                    page.lock.release()
                    await thread.preempt("woken")
                    page = self.pages.get(index, page)  # and looks the page up again
                async with thread.holding(page.lock):
                    if self.pages.get(index) is page and last - first == PAGE:
                        del self.pages[index]
                    elif self.pages.get(index) is page:
                        page.data[first:last] = bytes(last - first)

    async def invalidate(self, thread: Thread, start: int = 0, end: int = 1 << 62) -> None:
        await thread.preempt()
        for index, page in sorted(self.pages.items()):
            if start < (index + 1) * PAGE and index * PAGE < end:
                async with thread.holding(page.lock):
                    if self.pages.get(index) is page:
                        await self.launder(thread, index, page)
                        del self.pages[index]

    async def launder(self, thread: Thread, index: int, page: Page) -> None:
        if page.is_dirty:
            if not self.is_extending and 0 < (end := self.size - index * PAGE) < PAGE:
                page.data[end:] = bytes(PAGE - end)  # as in Linux 7.3
            page.is_dirty, data = False, bytes(page.data)
            async with thread.holding(self.write_back):
                if data := data[: max(self.size - index * PAGE, 0)]:
                    await thread.sleep(b"D", self.mounted.operations.write_pages(page.handle, index * PAGE, data))

    async def fill(self, thread: Thread, handle: int, index: int, pages: list[Page]) -> None:
        """Read locked pages, and unlock them."""
        try:
            version = self.version
            data = await thread.request("read_pages", handle, index * PAGE, len(pages) * PAGE)
            if len(data) < len(pages) * PAGE and version == self.version and not self.is_unstable:
                self.size = min(self.size, index * PAGE + len(data))
            for at, page in enumerate(pages):
                page.data[:], page.is_uptodate = data[at * PAGE : (at + 1) * PAGE].ljust(PAGE, b"\0"), True
        finally:
            for page in pages:
                page.lock.release()

    async def readahead(self, thread: Thread, handle: int, index: int) -> None:
        async def fill() -> None:
            with suppress(Failed):
                await self.fill(background, handle, index, pages)

        end, pages, background = -(-self.size // PAGE), [], Thread(self)
        background.who = thread.who
        await thread.preempt("readahead")
        for at in itertools.takewhile(lambda at: at not in self.pages, range(index, end)):
            pages.append(self.pages.setdefault(at, Page()))
            pages[-1].lock.acquire_nowait()
        if pages:
            self.nursery.start_soon(fill)

    async def get_pages(self, thread: Thread, handle: int, index: int, last: int) -> list[Page]:
        """Return references to pages; the thread holds the earlier ones while it waits for the last."""
        while True:
            await thread.preempt()
            if index not in self.pages:
                await self.readahead(thread, handle, index)
            batch, at = list[Page](), index
            page: Page | None = self.pages.setdefault(index, Page())
            while page is not None and page.is_uptodate:
                batch.append(page)
                page = self.pages.get(at := at + 1) if at < last else None
            if page is not None and page.lock.value:
                page.lock.acquire_nowait()
                try:
                    await self.fill(thread, handle, at, [page])
                    batch.append(page)
                except Failed:
                    if not batch:
                        raise
            elif page is not None:
                await thread.take(page.lock)
                page.lock.release()
            if batch:
                return batch

    # -- system calls --------------------------------------------------------------------------------------------------

    async def fstat(self, thread: Thread) -> int:
        if self.has_attributes:
            return self.size
        version = self.version
        entry = await thread.request("getattr", self.ino)
        await self.change_attributes(thread, entry, version)
        return int(entry.st_size)

    async def lookup(self, thread: Thread) -> None:
        version = self.version
        await self.change_attributes(thread, await thread.request("lookup", 1, b"file"), version)

    async def seek_end(self, thread: Thread) -> int:
        async with thread.holding(self.inode_lock):
            await self.fstat(thread)
            return self.size

    async def read(self, thread: Thread, handle: int, offset: int, length: int) -> bytes:
        data, end = b"", offset + length
        if end > self.size:
            await self.fstat(thread)
        while (at := offset + len(data)) < min(self.size, end):
            batch = await self.get_pages(thread, handle, at // PAGE, (end - 1) // PAGE)
            await thread.preempt()
            data += b"".join(page.data for page in batch)[at % PAGE :][: max(min(self.size, end) - at, 0)]
        return data

    async def fault(self, thread: Thread, handle: int, offset: int, stores: bool = False, byte: int = 0) -> bytes:
        """Return a byte of a mapping, none for SIGBUS; with `stores` it is stored again, or `byte` in its place."""
        while (index := offset // PAGE) * PAGE < self.size:
            (page,) = await self.get_pages(thread, handle, index, index)
            async with thread.holding(page.lock):
                if self.pages.get(index) is page and index * PAGE < self.size:
                    if stores:
                        page.is_dirty, page.handle = True, handle
                        page.data[offset % PAGE] = byte or page.data[offset % PAGE]
                    return bytes(page.data[offset % PAGE :][:1])
        return b""

    async def unmap(self, thread: Thread) -> None:
        for index, page in sorted(self.pages.items()):
            async with thread.holding(page.lock):
                if self.pages.get(index) is page:
                    await self.launder(thread, index, page)

    async def write_directly(self, thread: Thread, handle: int, data: bytes, offset: int | None = None) -> None:
        """Write past the cache, by default in append mode."""
        async with thread.holding(self.inode_lock):
            start, flags = (self.size, os.O_APPEND) if offset is None else (offset, 0)
            end = start + len(data)
            await self.invalidate(thread, start, end)
            await thread.request("write", handle, start, data, os.O_WRONLY | flags)
            await self.invalidate(thread, start, end)
            self.write_update_attr(end)

    async def write(self, thread: Thread, handle: int, offset: int, data: bytes) -> bytes:
        """Write to one page of the cache; return the bytes that the mount has got."""

        async def send() -> bytes:
            sent = bytes(page.data[part])
            await self.mounted.operations.write(handle, offset, sent, os.O_RDWR, thread.who)
            return sent

        part = slice(offset % PAGE, offset % PAGE + len(data))
        async with thread.holding(self.inode_lock):
            if offset > self.size:
                await self.truncate_pages(thread, self.size, offset)
            self.is_unstable = self.is_extending = self.size < offset + len(data)
            while True:
                await thread.take((page := self.pages.setdefault(offset // PAGE, Page())).lock)
                if self.pages.get(offset // PAGE) is page:
                    break
                page.lock.release()
            page.data[part] = data
            if is_unlocked := page.is_uptodate:
                page.lock.release()
            await thread.preempt()
            sent = await thread.sleep(b"S", send())
            if not is_unlocked:
                page.lock.release()
            await thread.preempt()
            self.write_update_attr(offset + len(data))
            self.is_unstable = self.is_extending = False
            return sent

    async def setattr(self, thread: Thread, **new: int) -> None:
        async with thread.holding(self.inode_lock):
            if resizes := "size" in new:
                await thread.take(self.write_back)
            self.is_unstable, version = resizes, self.version
            try:
                entry = await thread.request("setattr", self.ino, **new)
            except Failed:
                self.is_unstable = False
                raise
            finally:
                if resizes:
                    self.write_back.release()
            self.has_attributes = version == self.version and entry.attr_timeout > 0
            old_size, self.size, self.version = self.size, entry.st_size, self.version + 1
            self.access = _access(entry)
            if old_size != entry.st_size:
                await self.truncate_pages(thread, min(old_size, entry.st_size))
                await self.invalidate(thread)
            self.is_unstable = False

    async def fallocate(self, thread: Thread, end: int) -> None:
        async with thread.holding(self.inode_lock):
            self.is_unstable = True
            try:
                await thread.request("fallocate", self.ino, 0, end - 1, 1)
                if end > self.size:
                    await self.truncate_pages(thread, self.size, end)
                self.write_update_attr(end)
            finally:
                self.is_unstable = False

    async def punch_hole(self, thread: Thread, start: int, end: int) -> None:
        async with thread.holding(self.inode_lock):
            await self.unmap(thread)
            await thread.request("fallocate", self.ino, 3, start, end - start)
            await self.truncate_pages(thread, start, end)
            self.write_update_attr(0)
        thread.state = b"S"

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

    async def grow(self, ino: int, size: int) -> None:
        async def run(thread: Thread) -> None:
            if size > self.size:
                self.write_update_attr(size)
            async with thread.holding(self.pages.setdefault((size - 1) // PAGE, Page()).lock):
                pass

        with trio.CancelScope() as scope:
            await self._in_thread("grow", run, scope.cancel)

    async def probe(self, threads: dict[int, Any], tag: Any, locks_inode: bool, blocked: Callable[[], None]) -> Any:
        async def run(thread: Thread) -> Any:
            threads[thread.tid], version = tag, self.version
            await self.change_attributes(thread, await thread.request("lookup", FIRST_INO, b"size"), version)
            if locks_inode:
                with suppress(Failed):
                    await self.setattr(thread)
            found = self.size, *self.access
            del threads[thread.tid]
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

    async def start_write_back(self, threads: object, tag: object, ranges: object) -> None:
        """Do nothing, as if the file could not be opened."""

    async def read_queue(self, ino: int) -> None:
        pass

    async def expire_dentries(self, names: object) -> None:
        pass

    async def prune_inodes(self, inos: object) -> None:
        pass


def _access(entry: Any) -> tuple[int, int, int, int]:
    return entry.st_mode, entry.st_uid, entry.st_gid, entry.st_nlink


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
            mock.patch.object(files, "system_call", unseen),
        ):
            yield linux
        background.cancel_scope.cancel()
