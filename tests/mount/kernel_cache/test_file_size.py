"""No page and no descriptor reaches a kernel that may have another size than the file."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable, Collection
from typing import Any

import pytest
import trio
import trio.testing

from scoutfs.files.attributes import NewAttributes, set_attributes
from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import set_size
from scoutfs.format.payloads import LockMode
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache import file_size, page_reads, pages
from tests.mount.mounted_in_memory import CALLER, Mounted
from tests.mount.requests import Failed, caller, refused


class Kernel(Notifications):
    """A kernel with one file of `size` bytes, which ignores the next `ignored` replies to LOOKUP.

    Like Linux, it also ignores a reply if the attributes were invalidated after the request.
    """

    def __init__(self) -> None:
        super().__init__(None, probe_size=self._probe)
        self.size, self.ignored, self.probes = 10_000, 0, list[bool]()
        self.mounted = Mounted(self)
        self.ino = self.handle = self.appender = self.version = self.mode = 0
        self.on_invalidation: Callable[[], object] = lambda: None
        self.blocks_next_probe: threading.Event | None = None
        self.after_probe: Callable[[], None] = lambda: None
        self.inode_lock = threading.Lock()

    def _probe(self, name: bytes, locks_inode: bool, end: Callable[[], None]) -> int:
        self.probes.append(locks_inode)
        who, operations = caller(pid=threading.get_native_id()), self.mounted.operations
        try:
            version = self.version
            entry = trio.from_thread.run(operations.lookup, FIRST_INO, name, who)
            if self.ignored:
                self.ignored -= 1
            elif version == self.version:
                self.size, self.mode = entry.st_size, entry.st_mode
            if locks_inode:
                with self.inode_lock:
                    entry = trio.from_thread.run(operations.setattr, self.ino, who)
                    self.size, self.mode = entry.st_size, entry.st_mode
        except (Failed, trio.Cancelled, trio.RunFinishedError):
            pass
        blocked, self.blocks_next_probe = self.blocks_next_probe, None
        if blocked is not None:
            blocked.wait(60)
        size = self.size
        self.after_probe()
        end()
        return size

    def invalidate_attributes(self, ino: int) -> bool:
        self.version += 1
        return True

    async def fstat(self, pid: int = 0) -> int:
        version = self.version
        size = int((await self.mounted.operations.getattr(self.ino, caller(pid=pid))).st_size)
        if version == self.version:
            self.size = size
        return size

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        self.on_invalidation()

    async def change_elsewhere(self, size: int) -> None:
        await self.mounted.client.lose(self.ino, LockMode.NULL)
        self.mounted.other_mount(set_size, self.ino, size, ROOT)
        self.mounted.client.grant(self.ino)

    async def read(self, offset: int = 0, size: int = 4096, pid: int = 0) -> int:
        return len(await self.mounted.operations.read_pages(self.handle, offset, size, caller(pid=pid)))

    async def append(self, offset: int, pid: int = 0) -> None:
        """Append three bytes; `offset` is the size that the kernel had."""
        flags, operations = os.O_WRONLY | os.O_APPEND, self.mounted.operations
        self.appender = self.appender or (await operations.open(self.ino, flags, CALLER)).fh
        await operations.write(self.appender, offset, b"log", flags, caller(pid=pid))


@pytest.fixture
async def kernel(nursery: trio.Nursery) -> Kernel:
    """Return a kernel whose file was written and closed, and is open for reading."""
    kernel = Kernel()
    nursery.start_soon(kernel.mounted.cache.pages.run)
    operations = kernel.mounted.operations
    kernel.ino, handle = await kernel.mounted.new(flags=os.O_WRONLY)
    await operations.write(handle, 0, b"x" * kernel.size)
    await operations.release(handle)
    kernel.handle = (await operations.open(kernel.ino, os.O_RDONLY, CALLER)).fh
    return kernel


async def test_a_file_whose_size_is_unchanged_needs_no_probe(kernel: Kernel):
    await kernel.change_elsewhere(10_000)
    await kernel.mounted.operations.getattr(kernel.ino, CALLER)
    await kernel.mounted.operations.open(kernel.ino, os.O_RDONLY, CALLER)
    assert (await kernel.read(8192), kernel.probes) == (1808, [])


@pytest.mark.parametrize("size", [10, 20_000])
@pytest.mark.parametrize("request_", ["read", "getattr", "open", "lookup, then read"])
async def test_the_kernel_has_a_new_size_before_the_reply(kernel: Kernel, request_: str, size: int):
    operations = kernel.mounted.operations
    await kernel.change_elsewhere(size)
    kernel.ignored = 2
    if request_ == "getattr":
        assert (await operations.getattr(kernel.ino, CALLER)).st_size == size
    elif request_ == "open":
        await operations.open(kernel.ino, os.O_RDONLY, CALLER)
    else:
        if request_ != "read":
            # the kernel ignores this reply
            await operations.lookup(1, b"file", CALLER)
        assert await kernel.read() == min(size, 4096)
    assert kernel.size == size
    probes = len(kernel.probes)
    await kernel.read()
    assert len(kernel.probes) == probes


async def _chmod_or_link(kernel: Kernel, request: str, pid: int = 0) -> Any:
    operations, who = kernel.mounted.operations, caller(pid=pid)
    if request == "link":
        return await operations.link(kernel.ino, 1, b"link", who)
    return await operations.setattr(kernel.ino, who, mode=0o600)


@pytest.mark.parametrize("request_", ["chmod", "link"])
async def test_a_reply_that_the_kernel_cannot_ignore_brings_no_new_size(kernel: Kernel, request_: str):
    await kernel.change_elsewhere(20_000)
    entry = await _chmod_or_link(kernel, request_)
    assert (entry.st_size, kernel.size) == (20_000, 20_000)
    # this kernel has no epochs, so it would keep the attributes after an invalidation
    assert entry.attr_timeout == 0


@pytest.mark.parametrize("request_", ["chmod", "link"])
async def test_a_reply_that_the_kernel_processes_late_does_not_undo_a_confirmed_size(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch, request_: str
):
    late = [(await _chmod_or_link(kernel, request_, pid=7)).st_size]

    async def wait_for_progress(pids: Collection[int]) -> None:
        if 7 in pids:
            kernel.size = late.pop()

    monkeypatch.setattr(file_size, "wait_for_progress", wait_for_progress, raising=False)
    await kernel.change_elsewhere(20_000)
    await kernel.read()
    assert (kernel.size, late) == (20_000, [])


@pytest.mark.parametrize("change", ["append", "another mount"])
async def test_a_probe_does_not_undo_a_chmod_that_precedes_its_request(kernel: Kernel, change: str):
    await (kernel.append(10_000) if change == "append" else kernel.change_elsewhere(20_000))

    def chmod_first(name: bytes, locks_inode: bool, end: Callable[[], None]) -> int:
        trio.from_thread.run(kernel.mounted.client.run, set_attributes, kernel.ino, NewAttributes(mode=0o600), ROOT)
        return kernel._probe(name, locks_inode, end)

    kernel.probe_size = chmod_first
    await kernel.fstat()
    assert kernel.mode & 0o777 == 0o600


async def test_a_caller_that_holds_the_inode_lock_gets_attributes_after_an_append(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
):
    """setxattr(2) checks the permissions under that lock."""
    monkeypatch.setattr(file_size, "PROBE_TIMEOUT", 600)
    await kernel.append(10_000)
    kernel.size = 10_003
    with kernel.inode_lock, trio.fail_after(10):
        assert await kernel.fstat() == 10_003
    assert kernel.mode


@pytest.mark.parametrize("request_", ["truncate", "fallocate"])
async def test_a_read_is_answered_if_an_own_extension_is_blocked_on_its_page(kernel: Kernel, request_: str):
    operations = kernel.mounted.operations
    if request_ == "truncate":
        await operations.setattr(kernel.ino, CALLER, size=11_000)
    else:
        await kernel.mounted.operations.fallocate(kernel.ino, 0, 10_000, 1000, CALLER)
    kernel.ignored = 1000
    assert (await kernel.read(8192), kernel.size) == (2808, 10_000)


async def test_a_read_is_interrupted_if_a_blocked_truncate_would_clear_data_of_another_mount(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
):
    for module in (file_size, page_reads):
        monkeypatch.setattr(module, "is_blocked", lambda pid: pid == 7, raising=False)
    monkeypatch.setattr(file_size, "wait_for_progress", lambda pids: trio.lowlevel.checkpoint())
    await kernel.change_elsewhere(10_500)
    await kernel.mounted.operations.setattr(kernel.ino, caller(pid=7), size=11_000)
    kernel.ignored = 1000
    await refused(errno.EINTR, kernel.read(8192))


async def test_a_read_after_a_truncate_waits_until_the_kernel_has_processed_it(kernel: Kernel):
    await kernel.mounted.operations.setattr(kernel.ino, CALLER, size=10)
    assert (await kernel.read(), kernel.size) == (10, 10)


@pytest.mark.parametrize("change", ["truncate", "write"])
@pytest.mark.parametrize("size_before", [5_000, 10_000, 20_000])
async def test_fstat_during_an_own_change_has_no_older_size_than_the_one_before_it(
    kernel: Kernel, change: str, size_before: int
):
    operations = kernel.mounted.operations
    handle = (await operations.open(kernel.ino, os.O_WRONLY, CALLER)).fh
    await kernel.change_elsewhere(size_before)
    # the kernel has not processed the reply, and reports its own size until then
    if change == "truncate":
        await operations.setattr(kernel.ino, CALLER, size=30_000)
    else:
        await operations.write(handle, 29_999, b"x")
    await operations.getattr(kernel.ino, CALLER)
    assert kernel.size in (size_before, 30_000)
    assert bool(kernel.probes) == (size_before != 10_000 or change == "write")


async def test_a_read_fails_if_the_kernel_keeps_its_old_size(kernel: Kernel, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(file_size, "PROBE_TIMEOUT", 0.01)
    await kernel.change_elsewhere(10)
    kernel.ignored = 1000
    await refused(errno.EAGAIN, kernel.read())
    operations = kernel.mounted.operations
    assert (await operations.getattr(kernel.ino, CALLER)).st_size == 10
    assert await operations.read_direct(kernel.handle, 0, 4096, CALLER) == b"x" * 10


async def test_an_append_behind_the_end_is_finished_before_the_size_counts(kernel: Kernel):
    """The kernel extends its size from its own offset when the writer runs again, at any time after the reply."""
    operations = kernel.mounted.operations
    handle = (await operations.open(kernel.ino, os.O_WRONLY | os.O_APPEND, CALLER)).fh
    await kernel.change_elsewhere(0)
    await operations.write(handle, 10_000, b"log")
    assert (await kernel.read(), kernel.size, any(kernel.probes)) == (3, 3, True)


@pytest.mark.parametrize("shown", [10_003, 12_000])
async def test_a_read_in_the_range_of_an_append_is_answered_once_the_kernel_shows_its_end(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch, shown: int
):
    """The writer still holds the inode lock: it invalidates the pages of its range, and is blocked on this one."""
    monkeypatch.setattr(file_size, "is_asleep", lambda pid: True)
    await kernel.change_elsewhere(0)
    await kernel.append(10_000)
    kernel.size = shown
    with kernel.inode_lock:
        assert (await kernel.read(8192), kernel.size) == (0, 3)


async def test_a_probe_that_an_append_has_overtaken_does_not_hide_its_end(kernel: Kernel):
    kernel.appender = (await kernel.mounted.operations.open(kernel.ino, os.O_WRONLY | os.O_APPEND, CALLER)).fh
    await kernel.change_elsewhere(0)
    sizes: list[int] = []

    def append_first(name: bytes, locks_inode: bool, end: Callable[[], None]) -> int:
        kernel.probe_size = kernel._probe
        trio.from_thread.run(kernel.append, 10_000)
        kernel.size = 10_003
        sizes.append(kernel._probe(name, locks_inode, end))
        return sizes[0]

    kernel.probe_size = append_first
    assert (await kernel.fstat(), kernel.size, sizes) == (3, 3, [10_003])


async def test_an_open_with_o_trunc_does_not_count_as_the_end_of_an_append(kernel: Kernel):
    await kernel.append(10_000)
    await kernel.mounted.operations.open(kernel.ino, os.O_WRONLY | os.O_TRUNC, CALLER)
    assert (await kernel.read(), kernel.size, any(kernel.probes)) == (0, 0, True)


async def test_no_reply_changes_the_size_before_the_end_of_an_append(kernel: Kernel, monkeypatch: pytest.MonkeyPatch):
    """The caller would clear the last page behind that size, at any later time."""
    monkeypatch.setattr(file_size, "PROBE_TIMEOUT", 0.01)
    await kernel.append(10_000, pid=7)
    with kernel.inode_lock:
        assert (await kernel.fstat(), kernel.size) == (10_003, 10_000)
        version = kernel.version
        await kernel.mounted.operations.lookup(1, b"file", CALLER)
        assert kernel.version > version


@pytest.mark.parametrize(("pid", "is_probed"), [(7, False), (8, True)])
async def test_attributes_are_cached_again_after_the_end_of_an_append(kernel: Kernel, pid: int, is_probed: bool):
    await kernel.append(10_000, pid=7)
    await kernel.fstat(pid)
    # each probe has a thread, so they arrive in any order
    assert bool(kernel.probes) == any(kernel.probes) == is_probed
    version = kernel.version
    assert (await kernel.fstat(), kernel.size, kernel.version) == (10_003, 10_003, version)


@pytest.mark.parametrize("change", ["append", "another mount", "write after open", "write after downgrade"])
async def test_the_size_does_not_grow_while_a_reader_may_hold_the_old_last_page(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch, change: str
):
    """A reader takes the page first and the size afterwards, and can be preempted in between."""
    waited, progress, events = trio.Event(), trio.Event(), []

    async def wait_for_progress(pids: Collection[int]) -> None:
        if 7 in pids:
            waited.set()
            await progress.wait()

    async def grow() -> None:
        if change == "append":
            await kernel.append(10_000)
        elif change == "another mount":
            await kernel.change_elsewhere(20_000)
            await kernel.fstat()
        else:
            if change == "write after downgrade":
                await kernel.mounted.client.lose(kernel.ino, LockMode.READ)
                kernel.mounted.client.grant(kernel.ino)
            await operations.write(handle or (await operations.open(kernel.ino, os.O_RDWR, CALLER)).fh, 10_000, b"log")
        events.append("grown")
        waited.set()

    monkeypatch.setattr(pages, "wait_for_progress", wait_for_progress)
    monkeypatch.setattr("scoutfs.mount.readwrite.write.wait_for_progress", wait_for_progress)
    operations = kernel.mounted.operations
    handle = (await operations.open(kernel.ino, os.O_RDWR, CALLER)).fh if change == "write after downgrade" else 0
    await kernel.read(8192, pid=7)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(grow)
        await waited.wait()
        await trio.testing.wait_all_tasks_blocked(0.002)
        events.append(f"progress at {kernel.size}")
        progress.set()
    assert events == ["progress at 10000", "grown"]


async def test_a_probe_that_is_blocked_on_a_page_keeps_its_size_until_the_read_is_answered(kernel: Kernel):
    """It clears the page behind its size afterwards.  An fstat that waits does not starve the read."""
    released = threading.Event()
    await kernel.change_elsewhere(10_100)
    kernel.blocks_next_probe = released
    try:
        await kernel.fstat()
        await kernel.change_elsewhere(11_000)
        async with trio.open_nursery() as nursery:

            async def read() -> None:
                assert (await kernel.read(8192), kernel.size) == (2808, 10_100)
                released.set()

            nursery.start_soon(read)
            while not kernel.mounted.cache.known(kernel.ino).contents().page_reads:
                await trio.lowlevel.checkpoint()
            assert (await kernel.fstat(), kernel.size) == (11_000, 11_000)
    finally:
        released.set()


async def test_an_old_blocked_probe_does_not_vouch_for_a_size_that_was_confirmed_later(kernel: Kernel):
    operations, released = kernel.mounted.operations, threading.Event()
    handle = (await operations.open(kernel.ino, os.O_RDWR, CALLER)).fh
    await kernel.change_elsewhere(100)
    kernel.blocks_next_probe = released
    try:
        await operations.getattr(kernel.ino, CALLER)
        await operations.write(handle, 19_999, b"x")
        await kernel.change_elsewhere(21_000)
        await operations.getattr(kernel.ino, CALLER)
        await kernel.change_elsewhere(7000)
        assert (await kernel.read(4096), kernel.size) == (2904, 7000)
    finally:
        released.set()


async def test_a_size_that_was_read_before_the_end_of_a_write_does_not_count_after_it(kernel: Kernel):
    await kernel.append(10_000)
    await kernel.change_elsewhere(0)
    await kernel.append(10_003)

    def end_the_write() -> None:
        kernel.after_probe, kernel.size = lambda: None, 10_006
        # as the next write does
        trio.from_thread.run_sync(kernel.mounted.cache.sizes.earlier_writes_ended, kernel.ino)

    kernel.after_probe = end_the_write
    with kernel.inode_lock:
        assert (await kernel.read(), kernel.size) == (3, 3)


@pytest.mark.parametrize("is_asleep", [False, True])
async def test_a_read_passes_an_unfinished_append_only_if_the_writer_is_blocked(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch, is_asleep: bool
):
    """A runnable writer may have passed the page, and extends the kernel's size next."""
    monkeypatch.setattr(file_size, "PROBE_TIMEOUT", 60 if is_asleep else 0.01)
    monkeypatch.setattr(file_size, "is_asleep", lambda pid: pid == 7 and is_asleep)
    await kernel.append(10_000)
    await kernel.change_elsewhere(9000)
    await kernel.append(10_003, pid=7)
    with kernel.inode_lock:
        if is_asleep:
            assert (await kernel.read(8192), kernel.size) == (811, 9003)
        else:
            await refused(errno.EAGAIN, kernel.read(8192))


async def test_no_reader_holds_zeros_from_behind_the_end_while_the_size_grows(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
):
    invalidated, waited, progress, events = threading.Event(), trio.Event(), trio.Event(), []

    async def wait_for_progress(pids: Collection[int]) -> None:
        if 7 in pids:
            waited.set()
            await progress.wait()

    async def append() -> None:
        await kernel.append(5000)
        events.append("append")

    monkeypatch.setattr(pages, "wait_for_progress", wait_for_progress)
    await kernel.append(10_000)
    await kernel.change_elsewhere(5000)
    kernel.on_invalidation = lambda: invalidated.wait(60)
    async with trio.open_nursery() as nursery:
        # a reader could block on the third page with the second one in its hands
        await refused(errno.EAGAIN, kernel.read(0, 3 * 4096))
        nursery.start_soon(kernel.read, 4096, 4096, 7)
        await trio.testing.wait_all_tasks_blocked()
        invalidated.set()
        await waited.wait()
        nursery.start_soon(append)
        await trio.testing.wait_all_tasks_blocked(0.002)
        events.append("progress")
        progress.set()
    assert events == ["progress", "append"]


async def test_no_greater_size_is_given_while_a_slow_probe_may_clear_the_last_page(
    kernel: Kernel, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(file_size, "PROBE_TIMEOUT", 0.01)
    monkeypatch.setattr(file_size, "is_asleep", lambda pid: False)
    operations, released = kernel.mounted.operations, threading.Event()
    handle = (await operations.open(kernel.ino, os.O_RDWR, CALLER)).fh
    await kernel.change_elsewhere(5000)
    kernel.blocks_next_probe = released
    try:
        while kernel.mounted.cache.known(kernel.ino).doubts or kernel.size != 5000:
            await operations.getattr(kernel.ino, CALLER)
        await operations.write(handle, 5000, b"x")
        await kernel.change_elsewhere(8000)
        await kernel.fstat()
        assert kernel.size == 5000
    finally:
        released.set()


async def test_without_a_path_to_the_mount_a_resized_file_is_not_cached(kernel: Kernel):
    kernel.has_kernel, kernel.probe_size = True, lambda name, locks_inode, end: None
    assert not (await kernel.mounted.operations.open(kernel.ino, os.O_RDONLY, CALLER)).direct_io
    await kernel.change_elsewhere(10)
    await refused(errno.EAGAIN, kernel.read())
    assert (await kernel.mounted.operations.open(kernel.ino, os.O_RDONLY, CALLER)).direct_io


async def test_no_reply_has_the_size_of_an_append_while_the_old_last_page_is_cached(kernel: Kernel):
    operations, sizes = kernel.mounted.operations, []
    handle = (await operations.open(kernel.ino, os.O_WRONLY | os.O_APPEND, CALLER)).fh
    await kernel.read(8192)

    async def ask() -> None:
        sizes.append((await operations.getattr(kernel.ino, CALLER)).st_size)
        sizes.append((await operations.lookup(1, b"file", CALLER)).st_size)

    kernel.on_invalidation = lambda: trio.from_thread.run(ask)
    await operations.write(handle, 10_000, b"log")
    await ask()
    assert sizes == [10_000, 10_000, 10_003, 10_003]


async def test_only_a_probe_resolves_its_name(kernel: Kernel):
    name = b"size-%d" % threading.get_native_id()
    await refused(errno.ENOENT, kernel.mounted.operations.lookup(FIRST_INO, name, CALLER))
