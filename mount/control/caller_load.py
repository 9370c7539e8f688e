"""The load of each user and program of a mount, counted while it has a viewer.

The dispatcher counts by thread ID.  A program may exit a millisecond after its last request, so each new thread is
named in the next turn of the event loop.  That reads only files of /proc that no caller can block.
"""

import itertools
import os
from collections.abc import Mapping
from functools import cache
from operator import add

import trio

from scoutfs.format.load import Share
from scoutfs.mount.callers.processes import name_of, process_of, session_of
from scoutfs.mount.fuse.load import OTHER, THREADS_MAX, Load

WATCH_TIME = 70.0
"""Seconds after a look for which callers are counted.  It exceeds the longest interval of `scoutfs top`."""
USERS_MAX, PROGRAMS_MAX = 24, 48
"""Numbers of users and of programs that a node tells apart."""

KERNEL = "(kernel)"
"""Name for the requests that carry no thread ID, such as the write-back of mapped pages."""

type Caller = tuple[int | None, str, str]
"""The `uid`, `program` and `parent` of a `Share`."""
type Sums = tuple[int, ...]
"""Requests, bytes read, bytes written and nanoseconds."""

_OTHERS: Caller = None, "", ""
_NOTHING: Sums = 0, 0, 0, 0


class CallerTable:
    """The sums of at most `limit` callers, and of all others together.  Pure.

    A new caller replaces the one that has been idle for longest.  Its row has a new serial number.
    """

    def __init__(self, limit: int) -> None:
        self._limit = limit
        self._rows: dict[Caller, tuple[int, Sums]] = {}
        """Serial number and sums, the least recently active caller first."""
        self._serials = itertools.count()

    def add(self, recent: Mapping[Caller, Sums]) -> None:
        """Add the sums of a period.  If it has too many callers, the busiest get the rows."""
        ranked = sorted(recent.keys() - {_OTHERS}, key=lambda caller: recent[caller], reverse=True)
        shown = set(ranked[: self._limit])
        for caller, sums in recent.items():
            key = caller if caller in shown else _OTHERS
            serial, before = self._rows.pop(key) if key in self._rows else (next(self._serials), _NOTHING)
            self._rows[key] = serial, _sum(before, sums)
        for caller in list(self._rows)[: -self._limit - 1]:
            del self._rows[caller]

    def rows(self) -> tuple[Share, ...]:
        """Return the rows."""
        return tuple(
            Share(serial, *caller, requests, read, written, nanoseconds / 1e9)
            for caller, (serial, (requests, read, written, nanoseconds)) in self._rows.items()
        )


class CallerLoad:
    """The users and programs behind the counters of `load`."""

    def __init__(self, load: Load) -> None:
        self._load = load
        self._users = CallerTable(USERS_MAX)
        self._programs = CallerTable(PROGRAMS_MAX)
        self._names: dict[int, tuple[str, str]] = {}
        """Program and parent of the threads in the table of `load`."""
        self._name_of_leader = cache(name_of)
        self._is_wanted = trio.Event()
        self._watch = trio.CancelScope()

    def look(self) -> tuple[tuple[Share, ...], tuple[Share, ...]]:
        """Return the rows of the users and of the programs, and count them for the next `WATCH_TIME`."""
        self._watch.deadline = trio.current_time() + WATCH_TIME
        self._is_wanted.set()
        self._collect()
        return self._users.rows(), self._programs.rows()

    async def run(self) -> None:
        """Name the new callers after each `look`, until cancelled."""
        while True:
            await self._is_wanted.wait()
            try:
                wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
            except OSError:  # out of descriptors; the next look tries again
                self._is_wanted = trio.Event()
                continue
            try:
                self._load.watch(wake)
                with self._watch:
                    await self._name_newcomers(wake)
            finally:
                self._load.watch(-1)
                os.close(wake)
            self._is_wanted = trio.Event()
            self._watch = trio.CancelScope()

    async def _name_newcomers(self, wake: int) -> None:
        while True:
            await trio.lowlevel.wait_readable(wake)
            os.eventfd_read(wake)
            for tid, leader in self._load.newcomers():
                self._names_of(tid, leader)
            if len(self._names) >= THREADS_MAX // 2:
                self._collect()

    def _collect(self) -> None:
        """Move the sums of the threads to their users and programs."""
        users: dict[Caller, Sums] = {}
        programs: dict[Caller, Sums] = {}
        uids: dict[int, int] = {}
        for uid, tid, leader, sums in self._load.take():
            names = self._names_of(tid, leader)
            if tid not in (0, OTHER):
                # Linux sends the last close of a file as root, regardless of the caller.
                uids[tid] = uid or uids.get(tid, 0)
            user = None if uid == OTHER else uids.get(tid, uid)
            for table, caller in (users, (user, "", "")), (programs, (user, *names)):
                table[caller] = _sum(table.get(caller, _NOTHING), sums)
        self._names.clear()
        self._name_of_leader.cache_clear()
        self._users.add(users)
        self._programs.add(programs)

    def _names_of(self, tid: int, leader: int) -> tuple[str, str]:
        """Return the names of a thread's program, and of the script or shell that it runs under.  See `Load.take`."""
        if tid in (0, OTHER):
            return KERNEL if tid == 0 else "", ""
        if tid not in self._names:
            name = name_of(tid)  # first, because it may be about to exit
            pid = (name and process_of(tid)) or tid
            if leader == pid:
                leader = session_of(pid)
            parent = "" if leader in (0, pid) else self._name_of_leader(leader)
            self._names[tid] = name if pid == tid else name_of(pid), parent
        return self._names[tid]


def _sum(first: Sums, second: Sums) -> Sums:
    return tuple(map(add, first, second))
