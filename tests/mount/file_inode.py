"""Model of Linux's side of one regular file on a FUSE mount.

The steps are those of fs/fuse, mm/filemap.c and mm/truncate.c in Linux 6.12, under the same names.  Two drivers run
them: `tests.mount.kernel_cache.linux_model` as tasks, and `tests.world.linux` as simulated threads.
"""

import itertools
import os
import stat
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

import trio

from tests.mount.requests import Failed

PAGE = 4096

KernelThread = Any
"""Thread of the driver, with the methods `preempt`, `sleep`, `take`, `holding` and `request`."""


class Page:
    """Page of the cache.  It keeps its contents when it is removed.  The pages of a large folio share their lock."""

    def __init__(self, lock: Any = None) -> None:
        self.data, self.lock = bytearray(PAGE), lock or trio.Semaphore(1)
        self.is_uptodate = self.is_dirty = False
        self.handle = 0


class FileInode:
    """Inode with its page cache.

    requests: set by the driver, see `tests.mount.requests.Requests`
    """

    requests: Any
    folio_pages = 1
    """Largest number of pages in a folio.  From Linux 7.4 on, readahead makes large ones, and nothing else does."""

    def __init__(self) -> None:
        self.pages: dict[int, Page] = {}
        self.inode_lock, self.write_back = self.new_lock(), self.new_lock()
        self.ino = self.size = self.version = 0
        self.is_unstable = self.is_extending = self.has_attributes = False
        self.access = (stat.S_IFREG | 0o644, 0, 0, 1)

    def new_lock(self) -> Any:
        """Return a lock with the interface of `trio.Semaphore`."""
        return trio.Semaphore(1)

    def new_page(self) -> Page:
        return Page(self.new_lock())

    def in_background(self, caller: KernelThread, work: Callable[[KernelThread], Awaitable[None]]) -> None:
        """Start work that sends requests in the name of a thread, which does not wait for it."""
        raise NotImplementedError

    # -- functions of the kernel ---------------------------------------------------------------------------------------

    def folio_of(self, index: int) -> dict[int, Page]:
        """Return the cached pages of the folio that contains a cached page, by index."""
        first, lock = index - index % self.folio_pages, self.pages[index].lock
        nearby = ((at, self.pages.get(at)) for at in range(first, first + self.folio_pages))
        return {at: page for at, page in nearby if page is not None and page.lock is lock}

    async def change_attributes(self, thread: KernelThread, entry: Any, version: int) -> None:
        if version == self.version and not self.is_unstable:
            old_size, self.size, self.has_attributes = self.size, entry.st_size, entry.attr_timeout > 0
            self.version, self.access = self.version + 1, _access(entry)
            if old_size != self.size:
                await self.truncate_pages(thread, entry.st_size)
                await self.invalidate(thread)

    def write_update_attr(self, end: int) -> None:
        self.size, self.version, self.has_attributes = max(self.size, end), self.version + 1, False

    async def truncate_pages(self, thread: KernelThread, start: int, end: int = 1 << 62) -> None:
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

    async def invalidate(self, thread: KernelThread, start: int = 0, end: int = 1 << 62) -> None:
        await thread.preempt()
        for index, page in sorted(self.pages.items()):
            if start < (index + 1) * PAGE and index * PAGE < end:
                async with thread.holding(page.lock):
                    if self.pages.get(index) is page:
                        for at, part in self.folio_of(index).items():
                            await self.launder(thread, at, part)
                            del self.pages[at]

    async def launder(self, thread: KernelThread, index: int, page: Page) -> None:
        if page.is_dirty:
            if not self.is_extending and 0 < (end := self.size - index * PAGE) < PAGE:
                page.data[end:] = bytes(PAGE - end)  # as in Linux 7.3
            page.is_dirty, data = False, bytes(page.data)
            async with thread.holding(self.write_back):
                if data := data[: max(self.size - index * PAGE, 0)]:
                    await thread.sleep(b"D", self.requests.write_pages(page.handle, index * PAGE, data))

    async def fill(self, thread: KernelThread, handle: int, index: int, pages: list[Page]) -> None:
        """Read locked pages, and unlock them."""
        try:
            version = self.version
            data = await thread.request("read_pages", handle, index * PAGE, len(pages) * PAGE)
            if len(data) < len(pages) * PAGE and version == self.version and not self.is_unstable:
                self.size = min(self.size, index * PAGE + len(data))
            for at, page in enumerate(pages):
                page.data[:], page.is_uptodate = data[at * PAGE : (at + 1) * PAGE].ljust(PAGE, b"\0"), True
        finally:
            for lock in dict.fromkeys(page.lock for page in pages):
                lock.release()

    async def readahead(self, thread: KernelThread, handle: int, index: int) -> None:
        async def fill(background: KernelThread) -> None:
            with suppress(Failed):
                await self.fill(background, handle, index, pages)

        end, pages = -(-self.size // PAGE), []
        await thread.preempt("readahead")
        for at in itertools.takewhile(lambda at: at not in self.pages, range(index, end)):
            page = self.pages[at] = self.new_page()
            if pages and at % self.folio_pages:
                page.lock = pages[-1].lock
            else:
                page.lock.acquire_nowait()
            pages.append(page)
        if pages:
            self.in_background(thread, fill)

    async def get_pages(self, thread: KernelThread, handle: int, index: int, last: int) -> list[Page]:
        """Return references to pages; the thread holds the earlier ones while it waits for the last."""
        while True:
            await thread.preempt()
            if index not in self.pages:
                await self.readahead(thread, handle, index)
            batch, at = list[Page](), index
            page: Page | None = self.pages.setdefault(index, self.new_page())
            while page is not None and page.is_uptodate:
                batch.append(page)
                page = self.pages.get(at := at + 1) if at < last else None
            if page is not None and page.lock.value:
                page.lock.acquire_nowait()
                try:
                    folio = self.folio_of(at)
                    await self.fill(thread, handle, min(folio), list(folio.values()))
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

    async def fstat(self, thread: KernelThread) -> int:
        if self.has_attributes:
            return self.size
        version = self.version
        entry = await thread.request("getattr", self.ino)
        await self.change_attributes(thread, entry, version)
        return int(entry.st_size)

    async def lookup(self, thread: KernelThread) -> None:
        version = self.version
        await self.change_attributes(thread, await thread.request("lookup", 1, b"file"), version)

    async def seek_end(self, thread: KernelThread) -> int:
        async with thread.holding(self.inode_lock):
            await self.fstat(thread)
            return self.size

    async def read(self, thread: KernelThread, handle: int, offset: int, length: int) -> bytes:
        data, end = b"", offset + length
        if end > self.size:
            await self.fstat(thread)
        while (at := offset + len(data)) < min(self.size, end):
            batch = await self.get_pages(thread, handle, at // PAGE, (end - 1) // PAGE)
            await thread.preempt("copy")
            data += b"".join(page.data for page in batch)[at % PAGE :][: max(min(self.size, end) - at, 0)]
        return data

    async def fault(self, thread: KernelThread, handle: int, offset: int, stores: bool = False, byte: int = 0) -> bytes:
        """Return a byte of a mapping, none for SIGBUS; with `stores` it is stored again, or `byte` in its place."""
        while (index := offset // PAGE) * PAGE < self.size:
            (page,) = await self.get_pages(thread, handle, index, index)
            async with thread.holding(page.lock):
                if self.pages.get(index) is page and index * PAGE < self.size:
                    if stores:
                        for part in self.folio_of(index).values():
                            part.is_dirty, part.handle = True, handle
                        page.data[offset % PAGE] = byte or page.data[offset % PAGE]
                    return bytes(page.data[offset % PAGE :][:1])
        return b""

    async def unmap(self, thread: KernelThread) -> None:
        for index, page in sorted(self.pages.items()):
            async with thread.holding(page.lock):
                if self.pages.get(index) is page:
                    await self.launder(thread, index, page)

    async def write_directly(self, thread: KernelThread, handle: int, data: bytes, offset: int | None = None) -> None:
        """Write past the cache, by default in append mode."""
        async with thread.holding(self.inode_lock):
            start, flags = (self.size, os.O_APPEND) if offset is None else (offset, 0)
            end = start + len(data)
            await self.invalidate(thread, start, end)
            await thread.request("write", handle, start, data, os.O_WRONLY | flags)
            await self.invalidate(thread, start, end)
            self.write_update_attr(end)

    async def write_asynchronously(self, thread: KernelThread, handle: int, data: bytes, offset: int) -> None:
        """Submit an O_DIRECT write within the size, as io_submit(2) does, and wait for its completion.

        `fuse_direct_IO` returns once the request is queued, so the inode lock is free while the write is in flight.
        The completion does not raise the size.  A write that turns out to end past the size is synchronous.
        """
        async with thread.holding(self.inode_lock):
            end = offset + len(data)
            await self.invalidate(thread, offset, end)
            if end > self.size:
                await thread.request("write", handle, offset, data, os.O_WRONLY | os.O_DIRECT)
                await self.invalidate(thread, offset, end)
                self.write_update_attr(end)
                return
            await thread.preempt("submit")
            self.has_attributes = False
        await thread.sleep(b"S", self.requests.write(handle, offset, data, os.O_WRONLY | os.O_DIRECT, thread.who))
        self.version += 1

    async def write(self, thread: KernelThread, handle: int, offset: int, data: bytes, flags: int = 0) -> bytes:
        """Write to one page of the cache; return the bytes that the mount has got."""

        async def send() -> bytes:
            sent = bytes(page.data[part])
            await self.requests.write(handle, offset, sent, os.O_RDWR | flags, thread.who)
            return sent

        part = slice(offset % PAGE, offset % PAGE + len(data))
        async with thread.holding(self.inode_lock):
            if offset > self.size:
                await self.truncate_pages(thread, self.size, offset)
            self.is_unstable = self.is_extending = self.size < offset + len(data)
            while True:
                await thread.take((page := self.pages.setdefault(offset // PAGE, self.new_page())).lock)
                if self.pages.get(offset // PAGE) is page:
                    break
                page.lock.release()
            page.data[part] = data
            if len(data) == PAGE * len(self.folio_of(offset // PAGE)):
                page.is_uptodate = True
            if is_unlocked := page.is_uptodate:
                page.lock.release()
            await thread.preempt("send")
            try:
                sent = await thread.sleep(b"S", send())
            except Failed:
                page.is_uptodate = self.is_unstable = self.is_extending = False
                raise
            finally:
                if not is_unlocked:
                    page.lock.release()
            await thread.preempt()
            self.write_update_attr(offset + len(data))
            self.is_unstable = self.is_extending = False
            return sent

    async def setattr(self, thread: KernelThread, **new: int) -> None:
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

    async def fallocate(self, thread: KernelThread, end: int) -> None:
        async with thread.holding(self.inode_lock):
            self.is_unstable = True
            try:
                await thread.request("fallocate", self.ino, 0, end - 1, 1)
                if end > self.size:
                    await self.truncate_pages(thread, self.size, end)
                self.write_update_attr(end)
            finally:
                self.is_unstable = False

    async def punch_hole(self, thread: KernelThread, start: int, end: int) -> None:
        async with thread.holding(self.inode_lock):
            await self.unmap(thread)
            await thread.request("fallocate", self.ino, 3, start, end - start)
            await self.truncate_pages(thread, start, end)
            self.write_update_attr(0)
        thread.state = b"S"


def _access(entry: Any) -> tuple[int, int, int, int]:
    return entry.st_mode, entry.st_uid, entry.st_gid, entry.st_nlink
