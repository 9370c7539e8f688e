"""Waits of requests for offline data, which hold no cluster lock and give way to blocked programs (spec 06 §5.8).

The kernel holds locks of its own until a request is answered, and FUSE cannot drop them or restart a system call:

    request                      lock of the kernel     blocks
    READ for the page cache      one page               a write to this page
    WRITE, SETATTR of the size   the inode lock         unlink, rename, chmod, setxattr, truncate, writes, fsync ...

A thread that blocks on them cannot be killed, may hold the lock of a directory, and sends no request.  So /proc is
watched for such threads, and the request that is in their way fails with EINTR.  A thread counts if it is blocked in a
system call with a descriptor of the file, or in one that has looked the file up.  For that the kernel caches no dentry
of the file meanwhile.  docs/decisions/waiting-for-offline-data.md has the reasons.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable, Collection
from contextlib import nullcontext
from itertools import islice
from typing import NamedTuple, TypeVar

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.data.extents import read_extents
from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import read_inode
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import links
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import Log
from scoutfs.mount.host.threads import BlockedThread, blocked_threads, is_in_page_fault, page_waiters, system_call
from scoutfs.mount.kernel_cache.inode_state import FileState
from scoutfs.mount.kernel_cache.inodes import NAMES_TIMEOUT, KernelInodeCache
from scoutfs.mount.readwrite.staging_waiters import DataWaiters, KernelLocks, Waiter, Waits

SCAN_INTERVAL = 0.25
"""Seconds between two searches for blocked threads.  One that is found twice in the same sleep counts as blocked."""
SCAN_SHARE = 0.05
"""Largest share of the time for these searches, on hosts with very many threads."""
LOOKERS_MAX = LINKS_MAX = 1000
"""Number of threads that are remembered for a file, and of its names that are expired."""

Result = TypeVar("Result")


class _Failure(NamedTuple):
    blocks: range
    number: int


class StagingWaits:
    """Requests of a mount that wait for offline data.  To be used in one event loop."""

    def __init__(self, client: VolumeClient, cache: KernelInodeCache, log: Log) -> None:
        self._client, self._cache, self._log = client, cache, log
        self.waiters = DataWaiters()
        self._watched: dict[int, FileState] = {}
        self._failed: dict[int, dict[int, _Failure]] = {}
        """Errors for the next requests of threads, by watched file."""
        self._yielding: set[int] = set()
        """Files on which the last search has found a blocked thread that is no writer."""
        self._watch_begun = trio.Event()

    async def once_staged(self, op: Waits, locks: KernelLocks, attempt: Callable[[], Awaitable[Result]]) -> Result:
        """Call `attempt` until it needs no offline data; return its result.

        Raises OSError: the error that the archive has reported, or EINTR to give way.
        """
        pages, waiter = self._cache.pages, None
        try:
            while True:
                try:
                    return await attempt()
                except OfflineError as error:
                    if waiter is None and error.ino not in self._yielding:
                        self._log(logging.WARNING, f"{error}; a request is blocked until the data is staged")
                    waiter = self.waiters.add(error, op, locks, waiter)
                self._fail_early(waiter)
                # staging through another mount needs the lock, whose revocation must not block on these pages
                with nullcontext() if locks.pages is None else pages.staging(waiter.ino, *locks.pages):
                    await self._watch(waiter)
                    await self._wait(waiter)
        finally:
            if waiter is not None:
                self.waiters.remove(waiter)
                if locks.pages is not None and op is not Waits.READ:
                    # they were left out when the lock was revoked
                    pages.invalidate_after_reply(waiter.ino, *locks.pages)

    async def fail(self, ino: int, first: int, last: int, ops: Waits, number: int) -> int:
        """Fail waiting requests as `DataWaiters.fail` does, and the threads that wait for their pages in the kernel."""
        file = self._watched.get(ino)
        if file is not None and ops & Waits.READ:
            # they send requests of their own when the page is unlocked, and a page fault is tried twice
            threads = await trio.to_thread.run_sync(page_waiters)
            tids = [thread.tid for thread in threads] + [
                waiter.locks.pid for waiter in self.waiters if waiter.ino == ino and is_in_page_fault(waiter.locks.pid)
            ]
            self._failed[ino] = dict.fromkeys(tids, _Failure(range(first, last + 1), number))
        found = self.waiters.fail(ino, first, last, ops, number)
        self._cache.pages.wake_waiters(ino)
        return found

    def looked_up(self, ino: int, pid: int) -> None:
        """Record that the thread `pid` resolves a name of a watched file."""
        file = self._watched.get(ino)
        if file is not None and file.lookers is not None:
            file.lookers.pop(pid, None)
            file.lookers[pid] = system_call(pid)
            if len(file.lookers) > LOOKERS_MAX:
                del file.lookers[next(iter(file.lookers))]

    async def run(self) -> None:
        """Make requests give way to the threads that they block, for as long as the mount lives."""
        before, pause = set[BlockedThread](), SCAN_INTERVAL
        while True:
            if not self._watched:
                self._watch_begun = trio.Event()
                await self._watch_begun.wait()
            waited_for = {waiter.ino for waiter in self.waiters}
            await trio.sleep(pause)
            # a program that has given way usually calls again at once
            for ino in self._watched.keys() - waited_for - {waiter.ino for waiter in self.waiters}:
                self._watched.pop(ino).lookers = None
                self._failed.pop(ino, None)
            self._yielding.clear()
            found, begun = set[BlockedThread](), trio.current_time()
            if self._obstacles():
                found = await trio.to_thread.run_sync(blocked_threads, abandon_on_cancel=True)
                pause = max(SCAN_INTERVAL, (trio.current_time() - begun) / SCAN_SHARE)
                self._give_way(found & before)
            before = found

    def _fail_early(self, waiter: Waiter) -> None:
        """Raise OSError for a request whose thread was waiting in the kernel when others had to fail."""
        failed, pid = self._failed.get(waiter.ino, {}), waiter.locks.pid
        if waiter.op is Waits.READ and pid in failed and waiter.block in failed[pid].blocks:
            waiter.error = (failed[pid] if is_in_page_fault(pid) else failed.pop(pid)).number
        elif waiter.locks.inode and waiter.ino in self._yielding:
            # the blocked thread is behind all writers in the queue of the inode lock
            waiter.error = errno.EINTR
        waiter.check()

    async def _wait(self, waiter: Waiter) -> None:
        """Wait until the block of a waiter is not offline, or the file has another size.

        Another mount has to take the lock for such a change.  The check needs it only for reading: with the lock for
        writing, waiters on two mounts would wake each other for ever.
        """
        client, ino, first = self._client, waiter.ino, None
        lock = inode_request(ino // LOCK_GROUP, LockMode.READ)
        while True:
            changed = self._cache.pages.next_change(ino)
            waiter.check()
            size = await client.ask(lock, _size_if_offline, ino, waiter.block, client)
            if size is None or first not in (None, size):
                return
            first = size
            await changed.wait()

    async def _watch(self, waiter: Waiter) -> None:
        """Make the kernel look up the names of a file again for each use, if the waiter can block other threads."""
        ino = waiter.ino
        if ino in self._watched or not (waiter.locks.inode or waiter.locks.pages):
            return
        self._watched[ino] = file = self._cache.known(ino).contents()
        file.lookers = {}
        self._watch_begun.set()
        names = await self._client.ask(inode_request(ino // LOCK_GROUP, LockMode.READ), _names, ino)
        with trio.move_on_after(NAMES_TIMEOUT):
            await self._cache.expire_dentries(names)

    def _obstacles(self) -> list[Waiter]:
        """Return the waiters that may block other threads and can fail: those with an inode lock come first."""
        inodes = {waiter.ino for waiter in self.waiters if waiter.locks.inode}
        return [
            waiter
            for waiter in self.waiters
            if (file := self._watched.get(waiter.ino)) is not None
            and (waiter.locks.inode or (waiter.op is Waits.READ and file.changers and waiter.ino not in inodes))
        ]

    def _give_way(self, blocked: Collection[BlockedThread]) -> None:
        callers = {waiter.locks.pid for waiter in self.waiters}
        for waiter in self._obstacles() if blocked else ():
            ino, lookers = waiter.ino, self._watched[waiter.ino].lookers or {}
            if not waiter.locks.inode and not (waiter.locks.pages and system_call(waiter.locks.pid)[:1].isdigit()):
                # a page fault cannot fail without SIGBUS
                continue
            others = [thread for thread in blocked if thread.tid not in callers]
            by_name = [thread for thread in others if lookers.get(thread.tid) in (thread.call, b"")]
            thread = next(iter(by_name or (thread for thread in others if thread.uses_descriptor_of(ino))), None)
            if thread is None:
                continue
            if by_name:
                self._yielding.add(ino)
            self._log(
                logging.WARNING,
                f"inode {ino}: thread {waiter.locks.pid} waits for offline data and blocks thread {thread.tid}, so its "
                "call fails with EINTR; stage the file and try again",
            )
            waiter.error = errno.EINTR
            self._cache.pages.wake_waiters(ino)


def _size_if_offline(items: Items, ino: int, block: int, client: VolumeClient) -> int | None:
    """Return the size of a file whose `block` is offline, otherwise None."""
    inode = read_inode(items, ino, client.fmt_vers)
    extent = next(read_extents(items, ino, client.total_data_blocks, block, block), None)
    return inode.size if inode is not None and extent is not None and extent.offline else None


def _names(items: Items, ino: int) -> list[tuple[int, bytes]]:
    return [(link.dir_ino, link.name) for link in islice(links(items, ino), LINKS_MAX)]
