"""Waits of requests for offline data, which hold no cluster lock and give way to blocked programs (spec 06 §5.8).

The kernel holds locks of its own until a request is answered, and FUSE cannot drop them or restart a system call:

    request                      lock of the kernel     blocks
    READ for the page cache      one page               a write to this page
    WRITE, SETATTR of the size   the inode lock         unlink, rename, chmod, setxattr, truncate, writes, fsync ...

A thread that blocks on them cannot be killed, may hold the lock of a directory, and sends no request.  So /proc is
watched for such threads, and the request that is in their way fails with EINTR.  `obstacles` decides which one that is,
docs/design.md#waiting-for-offline-data has the reasons.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple, TypeVar

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import check_online, read_extents
from scoutfs.files.errors import NoDataSpace, OfflineError, QuotaExceeded
from scoutfs.files.inode import SIZE_MAX, read_inode
from scoutfs.files.inode_item import read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import links
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.files.xattr.reading import find_xattr
from scoutfs.format.ioctl import POLICY_XATTR
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import Log
from scoutfs.mount.host.threads import (
    PATIENCE,
    Calls,
    Sleep,
    SystemCall,
    in_own_thread,
    sleeps,
    system_call,
    truncated_size,
)
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.readwrite.backed_pages import BackedPages
from scoutfs.mount.readwrite.blocking_waiters import FrozenDirectories, HostThreads, obstacles
from scoutfs.mount.readwrite.staging_waiters import DataWaiters, KernelLocks, Waiter, Waits

SCAN_INTERVAL = 0.25
"""Seconds between two searches for blocked threads.  One that is found twice in the same sleep counts as blocked."""
SCAN_SHARE = 0.05
"""Largest share of the time for these searches, on hosts with very many threads."""
LOOKERS_MAX = LINKS_MAX = 1000
"""Number of threads that are remembered for a file, and of its names that are expired."""
ARCHIVER_GRACE = 30.0
"""Seconds for which writers wait on a full volume without a sign of the archiver, which may be starting."""
RECALL_PATIENCE = 60.0
"""Seconds for which no request gives way while our archiver runs: it needs none of the kernel's locks."""
FIRST_PAUSE, LONGEST_PAUSE = 0.05, 0.5
"""Seconds between two attempts of such a writer."""

Result = TypeVar("Result")


class _Failure(NamedTuple):
    blocks: range
    number: int


@dataclass(slots=True)
class _Watch:
    """File that requests wait for, or have just waited for.  The kernel caches none of its dentries.

    lookers: system calls in which threads have looked it up
    failed: errors for the next requests of threads
    yielders: threads that have given way since the last search, for another thread that is no writer
    """

    lookers: dict[int, bytes] = field(default_factory=dict)
    failed: dict[int, _Failure] = field(default_factory=dict)
    yielders: set[int] = field(default_factory=set)
    is_used: bool = True
    since: float = field(default_factory=trio.current_time)


class StagingWaits:
    """Requests of a mount that wait for offline data.  To be used in one event loop."""

    def __init__(self, client: VolumeClient, cache: KernelInodeCache, backed: BackedPages, log: Log) -> None:
        self._client, self._cache, self._backed, self._log = client, cache, backed, log
        self.waiters = DataWaiters()
        self.watched: dict[int, _Watch] = {}
        self._calls, self._frozen = Calls(), FrozenDirectories()
        self._watch_begun = trio.Event()
        self._full_since = float("-inf")

    async def once_staged(
        self, op: Waits, locks: KernelLocks, attempt: Callable[[], Awaitable[Result]], ino: int = 0
    ) -> Result:
        """Call `attempt` until it needs neither offline data nor space that can be freed; return its result.

        ino: file for which it allocates blocks

        Raises OSError: the error that the archive has reported, or EINTR to give way.
        """
        pages, waiter, pause = self._cache.pages, None, FIRST_PAUSE
        is_write_back = op is Waits.WRITE and not locks.inode  # it must not wait: see `backed_pages`
        try:
            while True:
                returns = self._backed.returns
                try:
                    return await attempt()
                except OfflineError as error:
                    waiter = self.waiters.add(error, op, locks, waiter)
                except QuotaExceeded:
                    if is_write_back:
                        raise
                    with nullcontext() if locks.pages is None else pages.staging(ino, *locks.pages):
                        await self._backed.reclaim(ino)
                    if self._backed.returns == returns:
                        raise
                    continue
                except NoDataSpace:
                    if is_write_back:
                        raise
                    waiter = self.waiters.add(OfflineError(ino, 0, 0), Waits.SPACE, locks, waiter)
                # staging through another mount needs the lock, whose revocation must not block on these pages
                with nullcontext() if locks.pages is None else pages.staging(waiter.ino, *locks.pages):
                    if waiter.op is Waits.SPACE:
                        await self._backed.reclaim()
                        if self._backed.returns == returns:
                            await self._wait_for_space(pause)
                            pause = min(2 * pause, LONGEST_PAUSE)
                        continue
                    if locks.inode or locks.pages:
                        await self._watch(waiter.ino)
                    await self._fail_early(waiter)
                    await self._wait(waiter)
        finally:
            if waiter is not None:
                self.waiters.remove(waiter)
                if locks.pages is not None and op is not Waits.READ:
                    # they were left out when the lock was revoked
                    pages.invalidate_after_reply(waiter.ino, *locks.pages)

    async def has_archiver(self) -> bool:
        """Return True if the volume has the policy of an archiver."""
        return await self._client.ask(_read_lock(ROOT_INO), find_xattr, ROOT_INO, POLICY_XATTR) is not None

    async def before_change(self, ino: int, pid: int) -> None:
        """Let a truncation wait now, while the kernel asks for the file's capabilities and holds no lock yet."""
        client = self._client
        inode = await client.ask(_read_lock(ino), read_inode_item, ino, client.fmt_vers)
        if inode is None or not inode.offline_blocks or inode.retention:
            return
        if (size := truncated_size(await _call_of(pid))) is not None:
            check = partial(client.ask, _read_lock(ino), _check_truncation, ino, size, client)
            with suppress(ScoutfsError):  # the truncation meets it again
                try:
                    await self.once_staged(Waits.CHANGE_SIZE, KernelLocks(pid), check)
                except OSError as error:
                    # the kernel ignores the errors of this request
                    (await self._watch(ino)).failed[pid] = _Failure(range(SIZE_MAX), error.errno or errno.EIO)

    async def fail(self, ino: int, first: int, last: int, ops: Waits, number: int) -> int:
        """Fail waiting requests as `DataWaiters.fail` does, and the threads that wait for their pages in the kernel."""
        if (watch := self.watched.get(ino)) is not None and ops & Waits.READ:
            # they send requests of their own when the page is unlocked, and a page fault is tried twice
            tids = [sleep.tid for sleep in await in_own_thread(sleeps) if sleep.waits_for_page]
            calls = await self._calls.of(waiter.locks.pid for waiter in self.waiters if waiter.ino == ino)
            tids += [tid for tid, call in calls.items() if call.text.startswith(b"-1")]
            watch.failed = dict.fromkeys(tids, _Failure(range(first, last + 1), number))
        found = self.waiters.fail(ino, first, last, ops, number)
        self._cache.pages.wake_waiters(ino)
        return found

    async def looked_up(self, ino: int, pid: int) -> None:
        """Record that the thread `pid` resolves a name of a file in `watched`."""
        lookers = self.watched[ino].lookers
        lookers.pop(pid, None)
        lookers[pid] = await _call_of(pid)
        if len(lookers) > LOOKERS_MAX:
            del lookers[next(iter(lookers))]

    async def run(self) -> None:
        """Make requests give way to the threads that they block, for as long as the mount lives."""
        before, pause = set[Sleep](), SCAN_INTERVAL
        while True:
            if not self.watched:
                self._watch_begun = trio.Event()
                await self._watch_begun.wait()
            await trio.sleep(pause)
            waiters = [it for it in self.waiters if it.op & Waits.OFFLINE and (it.locks.inode or it.locks.pages)]
            waited_for = {waiter.ino for waiter in waiters}
            for ino, watch in list(self.watched.items()):
                # a program that has given way usually calls again at once
                if not (watch.is_used or ino in waited_for):
                    del self.watched[ino]
                    self._cache.watched.discard(ino)
                watch.is_used, watch.yielders = ino in waited_for, set()
            if waiters:
                begun = trio.current_time()
                found = await in_own_thread(sleeps)
                pause = max(SCAN_INTERVAL, (trio.current_time() - begun) / SCAN_SHARE)
                await self._give_way(waiters, found & before)
                before = found

    async def _wait_for_space(self, pause: float) -> None:
        """Give the archiver time to free blocks.  Raises NoDataSpace if there is none."""
        if not await self.has_archiver():
            raise NoDataSpace("no free data block is left")
        if self._full_since <= self.waiters.listened_at:
            self._full_since = trio.current_time()
        if trio.current_time() - self._full_since > ARCHIVER_GRACE:
            raise NoDataSpace("no free data block is left, and scoutfs-archive is not running on this host")
        await trio.sleep(pause)

    async def _give_way(self, waiters: list[Waiter], blocked: set[Sleep]) -> None:
        calls = await self._calls.of([*(sleep.tid for sleep in blocked), *(waiter.locks.pid for waiter in waiters)])
        host = HostThreads(blocked, calls, {ino: watch.lookers for ino, watch in self.watched.items()})
        for waiter in waiters:
            if waiter.op is Waits.READ and calls.get(waiter.locks.pid, SystemCall()).is_elsewhere:
                # readahead that nobody waits for: it would keep the locks of its file beyond close(2)
                waiter.error = errno.EIO
                self._cache.pages.wake_waiters(waiter.ino)
        now = trio.current_time()
        if now - max(self.waiters.listened_at, self.waiters.relayed_at) < ARCHIVER_GRACE:
            late = {ino for ino, watch in self.watched.items() if now - watch.since > RECALL_PATIENCE}
            waiters = [waiter for waiter in waiters if waiter.ino in late]
        found = [*obstacles(waiters, host), *self._frozen.obstacles(waiters, host, now)]
        for waiter, tid, by_name in found:
            if by_name and waiter.ino in self.watched:
                self.watched[waiter.ino].yielders.add(waiter.locks.pid)
            self._log(
                logging.WARNING,
                f"inode {waiter.ino}: thread {waiter.locks.pid} is waiting for offline data and blocking thread {tid},"
                " so its call fails; stage the file and try again",
            )
            waiter.error = errno.EINTR
            self._cache.pages.wake_waiters(waiter.ino)

    async def _fail_early(self, waiter: Waiter) -> None:
        """Set the error of a request whose thread was waiting in the kernel when others had to fail."""
        if (watch := self.watched.get(waiter.ino)) is None:
            return
        pid, failure = waiter.locks.pid, watch.failed.get(waiter.locks.pid)
        if waiter.op is not Waits.WRITE and failure is not None and waiter.block in failure.blocks:
            waiter.error = failure.number
            if not (await _call_of(pid)).startswith(b"-1"):
                watch.failed.pop(pid, None)
        elif pid in watch.yielders or (waiter.locks.inode and watch.yielders):
            # the blocked thread is behind all writers in the queue of the inode lock, and a page fault is tried twice
            waiter.error = errno.EINTR

    async def _wait(self, waiter: Waiter) -> None:
        """Wait until the block of a waiter is not offline, or the file has another size.

        Another mount has to take the lock for such a change.  The check needs it only for reading: with the lock for
        writing, waiters on two mounts would wake each other for ever.
        """
        client, ino, first = self._client, waiter.ino, None
        while True:
            changed = self._cache.pages.next_change(ino)
            waiter.check()
            size = await client.ask(_read_lock(ino), _size_if_offline, ino, waiter.block, client)
            if size is None or first not in (None, size):
                return
            first = size
            await changed.wait()

    async def _watch(self, ino: int) -> _Watch:
        """Make the kernel look up the names of a file again for each use."""
        if (watch := self.watched.get(ino)) is None:
            watch = self.watched[ino] = _Watch()
            self._cache.watched.add(ino)
            self._watch_begun.set()
            names = await self._client.ask(_read_lock(ino), _names, ino)
            with trio.move_on_after(NAMES_TIMEOUT):
                await self._cache.expire_dentries(names)
        watch.is_used = True
        return watch


async def _call_of(pid: int) -> bytes:
    with trio.move_on_after(PATIENCE):
        return await system_call(pid) if pid else b""
    return b""


def _read_lock(ino: int) -> LockRequest:
    return inode_request(ino // LOCK_GROUP, LockMode.READ)


def _check_truncation(items: Items, ino: int, size: int, client: VolumeClient) -> None:
    inode = read_inode(items, ino, client.fmt_vers)
    if inode is not None and inode.size != size:
        check_online(items, inode, client.total_data_blocks, size)


def _size_if_offline(items: Items, ino: int, block: int, client: VolumeClient) -> int | None:
    """Return the size of a file whose `block` is offline, otherwise None."""
    inode = read_inode(items, ino, client.fmt_vers)
    extent = next(read_extents(items, ino, client.total_data_blocks, block, block), None)
    return inode.size if inode is not None and extent is not None and extent.offline else None


def _names(items: Items, ino: int) -> list[tuple[int, bytes]]:
    return [(link.dir_ino, link.name) for link in islice(links(items, ino), LINKS_MAX)]
