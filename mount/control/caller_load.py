"""The load of each user and program of a mount, counted while it has a viewer.  The dispatcher counts by thread."""

import itertools
import os
from collections import defaultdict
from collections.abc import Mapping
from operator import add

import trio

from scoutfs.format.load import Share
from scoutfs.host.quoting import printable
from scoutfs.mount.fuse.load import OTHER, Load

WATCH_TIME = 70.0
"""Seconds after a look for which callers are counted.  It exceeds the longest interval of `scoutfs top`."""
USERS_MAX, PROGRAMS_MAX = 24, 48
"""Numbers of users and of programs that a node tells apart."""

KERNEL = b"(kernel)"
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
        self._is_wanted = trio.Event()
        self._watch = trio.CancelScope()

    def look(self) -> tuple[tuple[Share, ...], tuple[Share, ...]]:
        """Return the rows of the users and of the programs, and count them for the next `WATCH_TIME`."""
        self._watch.deadline = trio.current_time() + WATCH_TIME
        self._is_wanted.set()
        self._collect()
        return self._users.rows(), self._programs.rows()

    async def run(self) -> None:
        """Count by caller after each `look`, until cancelled."""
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
                    await self._keep_room(wake)
            finally:
                self._load.watch(-1)
                os.close(wake)
            self._is_wanted = trio.Event()
            self._watch = trio.CancelScope()

    async def _keep_room(self, wake: int) -> None:
        while True:
            self._collect()
            await trio.lowlevel.wait_readable(wake)
            os.eventfd_read(wake)

    def _collect(self) -> None:
        """Move the sums of the threads to their users and programs."""
        threads = defaultdict[tuple[int | None, bytes, bytes], list[Sums]](list)
        known: dict[int, tuple[int, bytes, bytes]] = {}
        for uid, tid, program, parent, sums in self._load.take():
            if tid == 0:
                program = KERNEL
            elif tid != OTHER:
                # Linux sends the last close of a file as root, regardless of the caller, which may be gone by then.
                if uid == 0 and tid in known:
                    uid, program, parent = known[tid]
                known[tid] = uid, program, parent
            threads[None if uid == OTHER else uid, program, parent].append(sums)
        users: dict[Caller, Sums] = {}
        programs: dict[Caller, Sums] = {}
        for (user, program, parent), each in threads.items():
            total = tuple(map(sum, zip(*each)))
            for table, caller in (users, (user, "", "")), (programs, (user, printable(program), printable(parent))):
                table[caller] = _sum(table.get(caller, _NOTHING), total)
        self._users.add(users)
        self._programs.add(programs)


def _sum(first: Sums, second: Sums) -> Sums:
    return tuple(map(add, first, second))
