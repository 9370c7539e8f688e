"""File locks that a fence has ended, and the processes that still rely on them (docs/design.md#lost-file-locks)."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from scoutfs.fencing.registration import Process
from scoutfs.format.file_locks import Lock
from scoutfs.mount.host import processes
from scoutfs.mount.host.threads import in_own_thread, open_inodes

NAMED_MAX = 20
"""Number of processes that a message names."""

_LockedFiles = Mapping[int, set[int]]
"""By inode number, the users that have locked a file.  The set is empty if Linux keeps the locks."""


class HoldingProcess(NamedTuple):
    """Process that may rely on a lost lock; `command` is its name."""

    pid: int
    command: str

    def __str__(self) -> str:
        return f"{self.pid} ({self.command})"


class LostLocks:
    """Locks of a fenced node, from the fence until their programs have given them up.

    device: MAJOR:MINOR of the mount
    cluster_locks: returns the locks that programs have been granted and have not released; None if Linux keeps the
        locks of this mount.  Those are lost too, because they stay behind on the inodes that rejoining retires.
    open_files: returns the inode numbers of the open regular files
    """

    def __init__(
        self, device: str, cluster_locks: Callable[[], Iterable[Lock]] | None, open_files: Callable[[], Iterable[int]]
    ) -> None:
        self._device = device
        self._cluster_locks = cluster_locks
        self._open_files = open_files
        self._descendants: dict[Process, Process] = {}
        """Descendants of the signaled holders, each with the holder that it descends from."""

    async def are_given_up(self) -> bool:
        """Return True if no lock is left, and no process has outlived a signaled holder."""
        # In this order: a holder that dies between the two checks must be seen either with its lock or with orphans.
        return not await self._locked_files() and not await in_own_thread(self._orphans)

    async def holders(self) -> list[HoldingProcess]:
        """Return the processes that keep `are_given_up` false, as far as this process can see them."""
        locked = await self._locked_files()

        def find() -> list[HoldingProcess]:
            found = {*self._holders(locked), *self._orphans()}
            return sorted(HoldingProcess(process.pid, processes.name_of(process.pid)) for process in found)

        return await in_own_thread(find)

    async def signal_holders(self, number: int) -> list[HoldingProcess]:
        """Send a signal to the holders and their descendants, and return the processes that got it."""
        locked = await self._locked_files()
        return await in_own_thread(partial(self._signal, locked, number)) if locked else []

    async def _locked_files(self) -> _LockedFiles:
        if self._cluster_locks is None:
            inos = await in_own_thread(partial(processes.locked_inodes, self._device))
            # a directory keeps its inode, and so its locks
            return {ino: set() for ino in inos.intersection(self._open_files())}
        users = defaultdict[int, set[int]](set)
        for lock in self._cluster_locks():
            users[lock.ino].add(lock.uid)
        return dict(users)

    def _holders(self, locked: _LockedFiles) -> dict[Process, set[int]]:
        """Return the processes that may hold a lock, each with the users who have taken those locks.  Blocks.

        The PID in a lock is of no use: the child of flock(1) inherits the lock, and its parent may have exited.  So
        these are the processes that have a locked file open, as far as the user who took the lock could signal them.
        """
        found = {}
        for process in filter(None, map(Process.of, processes.other_pids() if locked else ())):
            lockers = set[int]()
            for fd, ino in open_inodes(process.pid, self._device).items():
                if locked.get(ino):
                    lockers |= locked[ino]
                elif ino in locked and processes.shows_lock(process.pid, fd):
                    lockers |= processes.users_of(process.pid)
            if lockers and _may_signal(lockers, process):
                found[process] = lockers
        return found

    def _signal(self, locked: _LockedFiles, number: int) -> list[HoldingProcess]:
        """Signal each holder with its descendants.  Blocks.

        A descendant need not have the file open, as under `flock --close`, and still works under the lock.
        """
        holders = self._holders(locked)
        signaled = []
        pending = [(holder, holder) for holder in holders]
        while pending:
            process, holder = pending.pop()
            # before the signal: the children of a process that has exited cannot be found any more
            name = processes.name_of(process.pid)
            children = _children(process)
            if process.send_signal(number, partial(_may_signal, holders[holder], process)):
                signaled.append(HoldingProcess(process.pid, name))
            for child in children - holders.keys():
                self._descendants[child] = holder
                pending.append((child, holder))
        return sorted(signaled)

    def _orphans(self) -> list[Process]:
        """Return the running descendants of the signaled holders that have exited.  Blocks.

        A holder that survives the signal and unlocks has decided itself that its children need the lock no longer.
        """
        running = {}
        pending = list(self._descendants.items())
        while pending:
            process, holder = pending.pop()
            if process not in running and not process.is_ending:
                running[process] = holder
                pending += [(child, holder) for child in _children(process)]
        self._descendants = running
        return [process for process, holder in running.items() if holder.is_ending]


def holders_text(holders: list[HoldingProcess]) -> str:
    """Return the processes as a list for a message."""
    if not holders:
        return "none is visible here, so one has mapped a locked file or runs in another PID namespace"
    named = ", ".join(map(str, holders[:NAMED_MAX]))
    return named if len(holders) <= NAMED_MAX else f"{named} and {len(holders) - NAMED_MAX} more"


def _children(process: Process) -> set[Process]:
    pids = processes.children_of(process.pid) - {os.getpid()}
    return set(filter(None, map(Process.of, pids)))


def _may_signal(users: set[int], process: Process) -> bool:
    """Return True if one of the users could send a signal to a process."""
    return 0 in users or not users.isdisjoint(processes.users_of(process.pid))
