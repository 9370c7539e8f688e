"""Selection of the requests that must stop waiting for offline data because they block other threads.  Pure."""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.mount.callers.threads import Sleep, SystemCall, is_msync
from scoutfs.mount.handlers.staging_waiters import Waiter

FROZEN_AFTER = 2.0
"""Seconds for which a thread may be blocked on an unknown file before all requests that might block it are failed."""


class HostThreads(NamedTuple):
    """Snapshot of the threads on this host, taken from /proc.

    blocked: threads that were in the same sleep in two consecutive scans
    calls: current system calls of these threads and of the waiters, by thread ID, as far as they are known
    lookers: {inode number: {thread ID: system call}} for the calls in which threads looked up a watched file
    flushed, mappable: files of the waiters that have a handle whose close(2) sends a FLUSH, or that may be mapped
    """

    blocked: Collection[Sleep]
    calls: Mapping[int, SystemCall]
    lookers: Mapping[int, Mapping[int, bytes]]
    flushed: Collection[int] = ()
    mappable: Collection[int] = ()

    def call(self, tid: int) -> SystemCall:
        """Return the current system call of a thread, or an empty one if it is unknown."""
        return self.calls.get(tid, SystemCall())

    def written_pages(self) -> set[int]:
        """Return the inode numbers of the files whose writer is waiting for a page, possibly holding the inode lock."""
        return {ino for sleep in self.blocked if sleep.waits_for_page for ino in self.call(sleep.tid).written}


class Obstacle(NamedTuple):
    """Waiting request that blocks the thread `tid`.

    by_name: that thread reached the file through a path instead of a descriptor, so it is not a writer
    """

    waiter: Waiter
    tid: int
    by_name: bool


def obstacles(waiters: Collection[Waiter], host: HostThreads) -> Iterator[Obstacle]:
    """Yield the waiters that block another thread.

    A thread counts as blocked by a file if it looked the file up in its current system call, or has a descriptor of it.
    """
    callers = {waiter.locks.pid for waiter in waiters}
    # A reader's wait for a page is killable, but a writer's is not.  So a thread that waits for a page counts only if a
    # fatal signal has had no effect on it, or if it belongs to the mount process.
    tids = [
        sleep.tid
        for sleep in host.blocked
        if sleep.tid not in callers and (sleep.is_urgent or not sleep.waits_for_page)
    ]
    by_pages = host.written_pages() - {waiter.ino for waiter in waiters if waiter.locks.inode}
    for waiter in waiters:
        ino = waiter.ino
        call = host.call(waiter.locks.pid)
        # A page fault outside a system call is spared, because failing it would raise SIGBUS.
        is_in_system_call = call.text[:1].isdigit()
        if not waiter.locks.inode and call.has_directory:
            # A getdents(2) into a mapped buffer holds the directory and a page of its listing, which any call may need.
            if tids:
                yield Obstacle(waiter, tids[0], True)
        elif waiter.locks.inode or (ino in by_pages and is_in_system_call):
            lookers = host.lookers.get(ino, {})
            by_name = [tid for tid in tids if lookers.get(tid) in (host.call(tid).text, b"")]
            victims = by_name or [tid for tid in tids if ino in host.call(tid).files]
            if victims:
                yield Obstacle(waiter, victims[0], bool(by_name))


@dataclass(slots=True)
class _Stuck:
    """Thread that is blocked on an unknown file.

    since: time at which it was first seen
    due: time of the next attempt to unblock it
    tried: threads whose requests have already been failed on its behalf
    """

    since: float
    due: float
    tried: set[int] = field(default_factory=set)


class StuckThreads:
    """Tracker of threads that wait for the inode lock of an unknown file, perhaps on another filesystem.

    Each request that could be the cause is failed once.  If the thread is still blocked after that, the cause is
    probably elsewhere, and the interval between attempts doubles.
    """

    def __init__(self) -> None:
        self._threads: dict[Sleep, _Stuck] = {}

    def obstacles(self, waiters: Collection[Waiter], host: HostThreads, now: float) -> Iterator[Obstacle]:
        """Yield the waiters that should be failed now to unblock such a thread.  `now` is in monotonic seconds."""
        suspects = dict(_suspects(waiters, host))
        self._threads = {sleep: self._threads.get(sleep) or _Stuck(now, now + FROZEN_AFTER) for sleep in suspects}
        for sleep, stuck in self._threads.items():
            if now >= stuck.due:
                new = [waiter for waiter in suspects[sleep] if waiter.locks.pid not in stuck.tried]
                stuck.tried.update(waiter.locks.pid for waiter in new)
                stuck.due = now if new else 2 * now - stuck.since
                yield from (Obstacle(waiter, sleep.tid, True) for waiter in new)


def _suspects(waiters: Collection[Waiter], host: HostThreads) -> Iterator[tuple[Sleep, list[Waiter]]]:
    """Yield each thread that is blocked on an unknown file, with the waiters that could be the cause."""
    written = host.written_pages()
    # A write whose buffer is a mapping of the offline file holds the inode lock of the file being written.
    lock_holders = [
        waiter
        for waiter in waiters
        if waiter.locks.inode or waiter.ino in written or host.call(waiter.locks.pid).written
    ]

    def holding(inos: Collection[int]) -> list[Waiter]:
        return [
            waiter
            for waiter in lock_holders
            if waiter.ino in inos or any(ino in inos for ino in host.call(waiter.locks.pid).written)
        ]

    for sleep in host.blocked:
        if sleep.holds_directory:
            yield sleep, lock_holders
        elif sleep.is_closing:
            # The descriptor is already gone, and so is the whole table of a process that is exiting.
            yield sleep, holding(host.flushed)
        elif sleep.place.startswith(b"fuse_fsync") and is_msync(host.call(sleep.tid).text):
            yield sleep, holding(host.mappable)
