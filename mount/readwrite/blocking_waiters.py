"""Choice of the requests that have to stop waiting for offline data, because they block other threads.  Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.mount.host.threads import Sleep, SystemCall
from scoutfs.mount.readwrite.staging_waiters import Waiter

FROZEN_AFTER = 2.0
"""Seconds for which a blocked thread may hold a directory before all suspects give way."""


class HostThreads(NamedTuple):
    """Threads of the host.

    blocked: those that were found twice in the same sleep
    calls: system calls of these threads and of the waiters, as far as they are known
    lookers: by inode, the calls in which threads have looked it up
    """

    blocked: Collection[Sleep]
    calls: Mapping[int, SystemCall]
    lookers: Mapping[int, Mapping[int, bytes]]

    def call(self, tid: int) -> SystemCall:
        return self.calls.get(tid, SystemCall())

    def written_pages(self) -> set[int]:
        """Return the files of which a writer may wait for a page, and hold the inode lock meanwhile."""
        return {ino for sleep in self.blocked if sleep.waits_for_page for ino in self.call(sleep.tid).written}


class Obstacle(NamedTuple):
    """Waiter that blocks the thread `tid`; `by_name` if that uses no descriptor, and so is no writer."""

    waiter: Waiter
    tid: int
    by_name: bool


def obstacles(waiters: Collection[Waiter], host: HostThreads) -> Iterator[Obstacle]:
    """Yield the waiters for a file that a blocked thread has looked up in its present call, or has a descriptor of."""
    callers = {waiter.locks.pid for waiter in waiters}
    # readers wait for pages killably, writers do not: that shows when a fatal signal has no effect
    tids = [it.tid for it in host.blocked if it.tid not in callers and (it.is_urgent or not it.waits_for_page)]
    by_pages = host.written_pages() - {waiter.ino for waiter in waiters if waiter.locks.inode}
    for waiter in waiters:
        ino, lookers = waiter.ino, host.lookers.get(waiter.ino, {})
        if not waiter.locks.inode and host.call(waiter.locks.pid).has_directory:
            # getdents(2) into a mapping holds the directory and a page of its listing, which any call may need
            yield from (Obstacle(waiter, tid, True) for tid in tids[:1])
        # a page fault cannot fail without SIGBUS
        elif waiter.locks.inode or (ino in by_pages and host.call(waiter.locks.pid).text[:1].isdigit()):
            by_name = [tid for tid in tids if lookers.get(tid) in (host.call(tid).text, b"")]
            for tid in (by_name or [tid for tid in tids if ino in host.call(tid).files])[:1]:
                yield Obstacle(waiter, tid, bool(by_name))


@dataclass(slots=True)
class _Holder:
    since: float
    due: float
    tried: set[int] = field(default_factory=set)


class FrozenDirectories:
    """Threads that hold a directory and wait for a file that is unknown: it may be of another filesystem.

    Each thread that may be the cause gives way once.  If none is left, the cause is probably elsewhere, and the next
    attempt follows after twice the time.
    """

    def __init__(self) -> None:
        self._holders: dict[Sleep, _Holder] = {}

    def obstacles(self, waiters: Collection[Waiter], host: HostThreads, now: float) -> Iterator[Obstacle]:
        """Yield the waiters that have to give way now."""
        written = host.written_pages()
        # a write from a mapping holds the inode lock of its target
        suspects = [it for it in waiters if it.locks.inode or it.ino in written or host.call(it.locks.pid).written]
        self._holders = {
            sleep: self._holders.get(sleep) or _Holder(now, now + FROZEN_AFTER)
            for sleep in host.blocked
            if sleep.holds_directory
        }
        for sleep, holder in self._holders.items():
            if now >= holder.due:
                new = [waiter for waiter in suspects if waiter.locks.pid not in holder.tried]
                holder.tried.update(waiter.locks.pid for waiter in new)
                holder.due = now if new else 2 * now - holder.since
                yield from (Obstacle(waiter, sleep.tid, True) for waiter in new)
