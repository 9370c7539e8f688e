"""Waiting for offline data, without holding a cluster lock or blocking other programs indefinitely (spec 06 §5.8).

The kernel holds its own locks until a request is answered, and FUSE can neither drop them nor restart a system call:

    request                      lock of the kernel     blocks
    READ for the page cache      one page               a write to this page
    WRITE, SETATTR of the size   the inode lock         unlink, rename, chmod, setxattr, truncate, writes, fsync ...
                                                        and, before Linux 6.16, close

A thread that blocks on one of these locks cannot be killed, may itself hold a directory's lock, and sends no request.
So the node scans /proc for such threads, and makes the request that blocks them *give way*: it fails with EINTR.
`blocking_waiters` selects that request, and docs/internals/design.md#waiting-for-offline-data gives the reasons.
"""

import errno
import logging
import os
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import NamedTuple

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extents import check_online, read_extents
from scoutfs.files.errors import NoDataSpace, OfflineError, QuotaExceeded
from scoutfs.files.inode import SIZE_MAX, read_inode
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import NUMBER_MAX, Items
from scoutfs.files.long_scans import Progress
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.namespace.links import links
from scoutfs.files.store import GrantNeeded, read_lock
from scoutfs.files.xattr.reading import find_xattr
from scoutfs.format.dirent import DirentType
from scoutfs.format.ioctl import O_IOCTLS, POLICY_XATTR
from scoutfs.format.recalls import UNIT_BLOCKS, WantedBlock
from scoutfs.format.space import SpaceState
from scoutfs.format.superblock import ROOT_INO
from scoutfs.log import Log
from scoutfs.mount.callers.threads import (
    PATIENCE,
    Calls,
    Sleep,
    SystemCall,
    in_own_thread,
    opens_to_truncate,
    sleeps,
    system_call,
    truncated_size,
)
from scoutfs.mount.handlers.backed_pages import BackedPages
from scoutfs.mount.handlers.blocking_waiters import HostThreads, StuckThreads, obstacles
from scoutfs.mount.handlers.scans import ask_in_steps
from scoutfs.mount.handlers.space_waits import SpaceWaits
from scoutfs.mount.handlers.staging_waiters import DataWaiters, KernelLocks, Waiter, Waits
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

SCAN_INTERVAL = 0.25
"""Seconds between two scans for blocked threads.  A thread counts as blocked if two scans find it in the same sleep."""
SCAN_SHARE = 0.05
"""Largest fraction of one processor to spend on these scans, which matters on hosts with very many threads."""
LOOKERS_MAX = 1000
"""Maximum number of threads that are remembered as having looked up one file."""
LINKS_MAX = 1000
"""Maximum number of names of one file whose dentries are expired."""
ARCHIVER_GRACE = 30.0
"""Seconds after its last sign of life for which our archiver counts as running."""
RECALL_PATIENCE = 60.0
"""Seconds for which waiting requests may block other threads while our archiver is running.

The archiver needs none of the kernel's locks, so the recall can still complete.
"""
REFUSAL_LOG_INTERVAL = 600.0
"""Minimum number of seconds between two log lines about calls that `norecall` has failed."""
RENAMERS_MAX = 1024
"""Number of threads whose last rename is remembered with `norecall`."""


class _Failure(NamedTuple):
    """Pending error for one thread: its next request for any of `blocks` fails with the errno `number`.

    is_read_only: unless None, only a request with this value of `Waiter.is_read_only` fails
    """

    blocks: range
    number: int
    is_read_only: bool | None = None


@dataclass(slots=True)
class _Watch:
    """State of a file that requests are waiting for, or recently were.  The kernel caches none of its dentries.

    lookers: system call in which each thread last looked the file up, by thread ID
    failed: error for the next request of each thread, by thread ID
    yielders: threads that gave way since the last scan, in favor of a thread that is not a writer
    is_used: a request has waited for the file since the last scan
    since: time at which the watch began
    """

    lookers: dict[int, bytes] = field(default_factory=dict)
    failed: dict[int, _Failure] = field(default_factory=dict)
    yielders: set[int] = field(default_factory=set)
    is_used: bool = True
    since: float = field(default_factory=trio.current_time)


class StagingWaits:
    """Coordinator of a node's requests that wait for offline data or free space.  Use it from a single event loop."""

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        backed: BackedPages,
        log: Log,
        may_recall: Callable[[], bool],
    ) -> None:
        self._client = client
        self._cache = cache
        self._backed = backed
        self._log = log
        self._may_recall = may_recall
        self._refusal_logged_at = float("-inf")
        self._renamed: dict[int, int | None] = {}
        """Inode that each thread has last renamed with `norecall`, by thread ID, newest last.

        For a symbolic link it is None, until the thread opens an offline file, which is taken for its target.
        """
        self.waiters = DataWaiters()
        self.watched: dict[int, _Watch] = {}
        self._calls = Calls()
        self._stuck = StuckThreads()
        self._watch_begun = trio.Event()
        self._space = SpaceWaits(client, self.waiters, self.has_archiver)

    async def once_staged[Result](
        self,
        op: Waits,
        locks: KernelLocks,
        attempt: Callable[[], Awaitable[Result]],
        ino: int = 0,
        *,
        must_wait: bool = False,
    ) -> Result:
        """Call `attempt` and return its result, retrying after offline data is staged or space is freed.

        op: kind of the request; SPACE stands for the archiver's own staging
        locks: locks that the kernel holds for the request
        ino: file for which the attempt allocates blocks, if any
        must_wait: wait for offline data even with `norecall`

        Raises OSError: the error that the archiver reported, or EINTR if the request has to give way.  With
        `norecall`, raises OfflineError instead of waiting for offline data.
        """
        pages = self._cache.pages
        stalled = partial(pages.staging, is_write=op is Waits.WRITE)
        waiter = None
        has_waited = False
        is_write_back = op is Waits.WRITE and not locks.inode  # it must not wait for space; see `backed_pages`
        # A write-back has no caller to tell, and its stores would be lost.
        must_wait |= is_write_back and locks.pages is not None
        try:
            while True:
                returns = self._backed.returns
                try:
                    return await attempt()
                except OfflineError as error:
                    if not (must_wait or self._may_recall()):
                        self._log_refusal(error.ino)
                        raise
                    waiter = self.waiters.add(error, op, locks, waiter)
                    self._space.end(waiter)
                except QuotaExceeded:
                    if is_write_back:
                        raise
                    with nullcontext() if locks.pages is None else stalled(ino, *locks.pages):
                        await self._backed.reclaim(ino)
                    if self._backed.returns == returns:
                        raise
                    continue
                except (NoDataSpace, GrantNeeded) as error:
                    if is_write_back:
                        raise
                    shortage = error.with_traceback(None)  # its frames would keep the data of a write in memory
                    waiter = self.waiters.add(OfflineError(ino, 0, 0), Waits.SPACE, locks, waiter)
                # Another node needs the cluster lock to stage the data, so its revocation must skip these pages.
                with nullcontext() if locks.pages is None else stalled(waiter.ino, *locks.pages):
                    if waiter.op is Waits.SPACE:
                        if isinstance(shortage, NoDataSpace) or SpaceState.BLOCKED in self._client.space.state:
                            await self._backed.reclaim()
                        if self._backed.returns == returns:
                            await self._space.wait(waiter, shortage, has_waited=has_waited, is_recall=op is Waits.SPACE)
                            has_waited = True
                        continue
                    if locks.inode or locks.pages:
                        await self._watch(waiter.ino)
                    await self._fail_early(waiter)
                    await self._wait(waiter)
        finally:
            if waiter is not None:
                self.waiters.remove(waiter)
                self._space.end(waiter)
                if locks.pages is not None and op is not Waits.READ:
                    # Any revocation during the wait skipped these pages, so they may be stale.
                    pages.invalidate_after_reply(waiter.ino, *locks.pages)

    def before_rename(self, dir_ino: int, name: bytes, pid: int) -> None:
        """Let the thread `pid` open the file that it renames, even with `norecall`.

        Python's `fileinput` renames a file before it opens it, and deletes it even if the open fails.  Raises Wait.
        """
        if not self._may_recall() and (entry := self._client.try_ask(read_lock(dir_ino), find_entry, dir_ino, name)):
            self._renamed.pop(pid, None)
            self._renamed[pid] = None if entry.type == DirentType.LNK else entry.ino
            if len(self._renamed) > RENAMERS_MAX:
                del self._renamed[next(iter(self._renamed))]

    async def check_open(self, inode: InodeItem, flags: int, pid: int) -> None:
        """Raise OfflineError if `norecall` forbids the thread `pid` to open a file, because it could read offline data.

        Failing the read instead would be too late: `perl -pi` takes that for EOF, and replaces the file.
        """
        if not inode.offline_blocks or self._may_recall() or not _is_for_reading(flags):
            return
        if self._renamed.get(pid, 0) in (None, inode.ino):
            self._renamed[pid] = inode.ino
            return
        # Linux leaves O_TRUNC out of an OPEN.
        if not (flags & os.O_TRUNC or opens_to_truncate(await _call_of(pid))):
            self._log_refusal(inode.ino)
            raise OfflineError(inode.ino, 0, 0)

    def keeps_waiting(self, inode: InodeItem, flags: int) -> bool:
        """Return True if a new handle waits for offline data even with `norecall`, as after a later release.

        That holds unless it is for ioctls, or for writing to a file that is offline already.  A program that has opened
        its file may not expect any further error.
        """
        if flags & O_IOCTLS:
            return False
        return not inode.offline_blocks or _is_for_reading(flags) or self._may_recall()

    async def has_archiver(self) -> bool:
        """Return True if an archiver policy is set on the volume."""
        return await self._client.ask(read_lock(ROOT_INO), find_xattr, ROOT_INO, POLICY_XATTR) is not None

    def before_change(self, ino: int, pid: int) -> Awaitable[None] | None:
        """Wait for the offline data that a truncate will need, before the kernel takes the inode lock for it.

        Call this when the kernel reads a file's capabilities, which it does at the start of a truncate.  Returns None
        if the file is online.  Raises Wait.
        """
        inode = self._client.try_ask(read_lock(ino), read_inode_item, ino, self._client.fmt_vers)
        return None if inode is None or not inode.offline_blocks or inode.retention else self._before_truncate(ino, pid)

    async def _before_truncate(self, ino: int, pid: int) -> None:
        client = self._client
        size = truncated_size(await _call_of(pid))
        if size is not None:
            check = partial(ask_in_steps, client.ask, read_lock(ino), _check_truncation, ino, size, client)
            with suppress(ScoutfsError):  # the truncate itself will run into the same error
                try:
                    await self.once_staged(Waits.CHANGE_SIZE, KernelLocks(pid), check)
                except OSError as error:
                    # The kernel ignores errors from this request, so save the error for the truncate.
                    watch = await self._watch(ino)
                    watch.failed[pid] = _Failure(range(SIZE_MAX), error.errno or errno.EIO)

    async def fail_recall(self, failure: WantedBlock, ops: Waits) -> int:
        """Fail the waiting requests of kinds `ops` to which a failure applies, and return their number."""
        is_read_only = failure.is_read_only if failure.is_exact else None
        first = failure.block - failure.block % UNIT_BLOCKS
        blocks = (first, first + UNIT_BLOCKS - 1) if is_read_only else (0, NUMBER_MAX)
        return await self.fail(failure.ino, *blocks, ops, failure.error, is_read_only)

    async def fail(
        self, ino: int, first: int, last: int, ops: Waits, number: int, is_read_only: bool | None = None
    ) -> int:
        """Fail waiting requests as `DataWaiters.fail` does, and also the threads queued for the same pages."""
        watch = self.watched.get(ino)
        if watch is not None and ops & Waits.READ:
            # Threads that wait for a page inside the kernel will send their own READ once it is unlocked.  A failed
            # page fault (system call -1) is also retried once.  Both must fail instead of waiting again.
            tids = [sleep.tid for sleep in await in_own_thread(sleeps) if sleep.waits_for_page]
            calls = await self._calls.of(waiter.locks.pid for waiter in self.waiters if waiter.ino == ino)
            tids += [tid for tid, call in calls.items() if call.text.startswith(b"-1")]
            watch.failed = dict.fromkeys(tids, _Failure(range(first, last + 1), number, is_read_only))
        found = self.waiters.fail(ino, first, last, ops, number, is_read_only)
        self._cache.pages.wake_waiters(ino)
        return found

    async def looked_up(self, ino: int, pid: int) -> None:
        """Record that the thread `pid` is looking up a name of a file in `watched`."""
        lookers = self.watched[ino].lookers
        lookers.pop(pid, None)
        lookers[pid] = await _call_of(pid)
        if len(lookers) > LOOKERS_MAX:
            del lookers[next(iter(lookers))]

    async def run(self) -> None:
        """Scan for blocked threads, and make the requests that block them give way, until cancelled."""
        before = set[Sleep]()
        pause = SCAN_INTERVAL
        while True:
            if not self.watched:
                self._watch_begun = trio.Event()
                await self._watch_begun.wait()
            await trio.sleep(pause)
            waiters = [
                waiter
                for waiter in self.waiters
                if waiter.op & Waits.OFFLINE and (waiter.locks.inode or waiter.locks.pages)
            ]
            waited_for = {waiter.ino for waiter in waiters}
            for ino, watch in list(self.watched.items()):
                # Keep the watch for one more scan, because a program that gave way usually retries immediately.
                if not (watch.is_used or ino in waited_for):
                    del self.watched[ino]
                    self._cache.watched.discard(ino)
                watch.is_used = ino in waited_for
                watch.yielders = set()
            if waiters:
                found, cost = await in_own_thread(_scan)
                pause = max(SCAN_INTERVAL, cost / SCAN_SHARE)
                await self._give_way(waiters, found & before)
                before = found

    def _log_refusal(self, ino: int) -> None:
        if trio.current_time() - self._refusal_logged_at >= REFUSAL_LOG_INTERVAL:
            self._refusal_logged_at = trio.current_time()
            text = f"inode {ino} is offline, and calls that need offline data fail because of the option norecall"
            self._log(logging.WARNING, f"{text}: run scoutfs archive recall FILE, or remount with recall")

    async def _give_way(self, waiters: list[Waiter], blocked: set[Sleep]) -> None:
        """Fail the waiting requests that block one of the `blocked` threads, and any abandoned readahead."""
        calls = await self._calls.of([*(sleep.tid for sleep in blocked), *(waiter.locks.pid for waiter in waiters)])
        files = {waiter.ino for waiter in waiters}.union(*(call.written for call in calls.values()))
        host = HostThreads(
            blocked,
            calls,
            lookers={ino: watch.lookers for ino, watch in self.watched.items()},
            flushed=set(filter(self._cache.is_flushed, files)),
            mappable=set(filter(self._cache.pages.is_mappable, files)),
        )
        for waiter in waiters:
            if waiter.op is Waits.READ and calls.get(waiter.locks.pid, SystemCall()).is_elsewhere:
                # No thread is waiting for this readahead, and it would keep the file's locks alive past close(2).
                waiter.error = errno.EIO
                self._cache.pages.wake_waiters(waiter.ino)
        now = trio.current_time()
        if now - max(self.waiters.listened_at, self.waiters.relayed_at) < ARCHIVER_GRACE:
            late = {ino for ino, watch in self.watched.items() if now - watch.since > RECALL_PATIENCE}
            waiters = [waiter for waiter in waiters if waiter.ino in late]
        found = [*obstacles(waiters, host), *self._stuck.obstacles(waiters, host, now)]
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
        """Fail a new waiter if its thread was still queued in the kernel when earlier waiters were failed."""
        watch = self.watched.get(waiter.ino)
        if watch is None:
            return
        pid = waiter.locks.pid
        failure = watch.failed.get(pid)
        if failure is not None and failure.is_read_only not in (None, waiter.is_read_only):
            failure = None
        if waiter.op is not Waits.WRITE and failure is not None and waiter.block in failure.blocks:
            waiter.error = failure.number
            if not (await _call_of(pid)).startswith(b"-1"):
                watch.failed.pop(pid, None)
        elif pid in watch.yielders or (waiter.locks.inode and watch.yielders):
            # The blocked thread is queued for the inode lock after all other writers, so they must give way too.  A
            # thread that already gave way must do so again, because a page fault is retried once.
            waiter.error = errno.EINTR

    async def _wait(self, waiter: Waiter) -> None:
        """Wait until the waiter's block is no longer offline, or the size of the file changes.

        Another node must take the cluster lock to make such a change, and the revocation wakes us.  The check takes
        only a read lock.  With a write lock, waiters on two nodes would keep waking each other forever.
        """
        client = self._client
        ino = waiter.ino
        first = None
        while True:
            changed = self._cache.pages.next_change(ino)
            waiter.check()
            size = await client.ask(read_lock(ino), _size_if_offline, ino, waiter.block, client)
            if size is None or first not in (None, size):
                return
            first = size
            await changed.wait()

    async def _watch(self, ino: int) -> _Watch:
        """Start or continue watching a file, so that every path walk to it sends a LOOKUP; return its state."""
        watch = self.watched.get(ino)
        if watch is None:
            watch = _Watch()
            self.watched[ino] = watch
            self._cache.watched.add(ino)
            self._watch_begun.set()
            names = await self._client.ask(read_lock(ino), _names, ino)
            with trio.move_on_after(NAMES_TIMEOUT):
                await self._cache.expire_dentries(names)
        watch.is_used = True
        return watch


def _is_for_reading(flags: int) -> bool:
    return flags & (os.O_ACCMODE | O_IOCTLS) in (os.O_RDONLY, os.O_RDWR)


def _scan() -> tuple[set[Sleep], float]:
    """Return the threads in uninterruptible sleep, and the CPU seconds that it took to find them.  Blocks.

    The elapsed time is no measure of the cost, because on a busy host a scan mostly waits.
    """
    begun = time.thread_time()
    found = sleeps()
    return found, time.thread_time() - begun


async def _call_of(pid: int) -> bytes:
    """Return the current system call of a thread as /proc shows it, or b"" if it cannot be read in time."""
    with trio.move_on_after(PATIENCE):
        return await system_call(pid) if pid else b""
    return b""


def _check_truncation(items: Items, ino: int, size: int, client: VolumeClient, progress: Progress) -> None:
    inode = read_inode(items, ino, client.fmt_vers)
    if inode is not None and inode.size != size:
        check_online(items, inode, client.total_data_blocks, progress, size)


def _size_if_offline(items: Items, ino: int, block: int, client: VolumeClient) -> int | None:
    """Return the size of a file if its logical block `block` is offline, otherwise None."""
    inode = read_inode(items, ino, client.fmt_vers)
    extent = next(read_extents(items, ino, client.total_data_blocks, block, block), None)
    return inode.size if inode is not None and extent is not None and extent.offline else None


def _names(items: Items, ino: int) -> list[tuple[int, bytes]]:
    return [(link.dir_ino, link.name) for link in islice(links(items, ino), LINKS_MAX)]
