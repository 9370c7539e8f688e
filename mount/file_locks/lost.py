"""File locks that a fence has ended, and the processes that still rely on them (docs/design.md#lost-file-locks)."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from scoutfs.fencing.registration import Process
from scoutfs.format.file_locks import Lock
from scoutfs.mount.host import processes
from scoutfs.mount.host.threads import in_own_thread, open_inodes

NAMED_MAX = 20
"""Number of processes that a message names."""

_ROOT = 0

LockedFiles = Mapping[int, set[int]]
"""By inode number, the users that have locked a file.  The set is empty if Linux knows the holders."""


class HoldingProcess(NamedTuple):
    """Process that may rely on a lost lock; `command` is its name."""

    pid: int
    command: str

    def __str__(self) -> str:
        return f"{self.pid} ({self.command})"


class _Job(NamedTuple):
    """Signaled holder, whether it leads its process group, and the users who have taken its locks."""

    holder: Process
    leads_group: bool
    lockers: frozenset[int]


class LostLocks:
    """Locks of a fenced node, from the fence until their programs have given them up.

    device: MAJOR:MINOR of the mount
    locked_files: returns the files with locks that are not given up yet; one of the functions below
    """

    def __init__(self, device: str, locked_files: Callable[[], Awaitable[LockedFiles]]) -> None:
        self._device = device
        self._locked_files = locked_files
        self._jobs: list[_Job] = []
        self._offspring: dict[Process, _Job] = {}
        """Processes that the signaled holders have started, as last seen."""

    async def are_given_up(self) -> bool:
        """Return True if no lock is left, and no process has outlived a signaled holder."""
        # In this order: a holder that dies between the two checks must be seen either with its lock or with orphans.
        is_locked = bool(await self._locked_files())
        has_orphans = bool(self._jobs and await in_own_thread(self._orphans))
        return not (is_locked or has_orphans)

    async def holders(self) -> list[HoldingProcess]:
        """Return the processes that keep `are_given_up` false, as far as this process can see them."""
        locked = await self._locked_files()
        return await in_own_thread(lambda: sorted(map(_named, {*self._holders(locked), *self._orphans()})))

    async def signal_holders(self, number: int) -> list[HoldingProcess]:
        """Send a signal to the holders and their offspring, and return the processes that got it."""
        locked = await self._locked_files()
        return await in_own_thread(partial(self._signal, locked, number)) if locked else []

    def _holders(self, locked: LockedFiles) -> dict[Process, frozenset[int]]:
        """Return the processes that may hold a lock, each with the users who have taken those locks.  Blocks.

        The PID in a lock is of no use: the child of flock(1) inherits the lock, and its parent may have exited.  So
        these are the processes that have a locked file open or mapped, as far as the lock's user could signal them.
        """
        found = {}
        for process in _all_processes() if locked else ():
            thread = processes.running_thread(process.pid)
            opened = open_inodes(thread, self._device)
            inos = {*opened.values(), *processes.mapped_inodes(thread, self._device)}
            lockers = frozenset(uid for ino in inos for uid in locked.get(ino, ()))
            if not lockers and any(processes.shows_lock(thread, fd) for fd, ino in opened.items() if ino in locked):
                lockers = frozenset(processes.users_of(process.pid))
            if lockers and _may_signal(lockers, process):
                found[process] = lockers
        return found

    def _signal(self, locked: LockedFiles, number: int) -> list[HoldingProcess]:
        """Signal each holder with its offspring.  Blocks.

        The offspring need not have the file open, as under `flock --close`, and still works under the lock.
        """
        holders = self._holders(locked)
        self._jobs = [
            _Job(holder, processes.group_of(holder.pid) == holder.pid, lockers) for holder, lockers in holders.items()
        ]
        # before the signal: the children of a process that has exited are harder to find
        self._find_offspring()
        signaled = []
        for process, job in ({job.holder: job for job in self._jobs} | self._offspring).items():
            named = _named(process)
            if process.send_signal(number, partial(_may_signal, job.lockers, process)):
                signaled.append(named)
        return sorted(signaled)

    def _orphans(self) -> list[Process]:
        """Return the running offspring of the signaled holders that have exited.  Blocks.

        A holder that survives the signal and unlocks has decided itself that its children need the lock no longer.
        """
        self._find_offspring()
        return [process for process, job in self._offspring.items() if not _is_running(job.holder)]

    def _find_offspring(self) -> None:
        """Update `_offspring`.  Blocks."""
        holders = {job.holder: job for job in self._jobs}
        found = {}
        pending = [*holders.items(), *self._offspring.items(), *_strays(self._jobs)]
        while pending:
            process, job = pending.pop()
            if process not in found and _is_running(process):
                found[process] = job
                pending += [(child, holders.get(child, job)) for child in _children(process)]
        self._offspring = {process: job for process, job in found.items() if process not in holders}


async def granted_locks(granted: Callable[[], Iterable[Lock]]) -> LockedFiles:
    """Return the files of the cluster's locks that programs have been granted, and have not released."""
    users = defaultdict[int, set[int]](set)
    for lock in granted():
        users[lock.ino].add(lock.uid)
    return dict(users)


async def local_locks(device: str, open_files: Callable[[], Iterable[int]]) -> LockedFiles:
    """Return the regular files on which Linux keeps a lock.  It would stay behind on the retired inode."""
    inos = await in_own_thread(partial(processes.locked_inodes, device))
    return {ino: set() for ino in inos.intersection(open_files())}


async def lockable_files(open_files: Callable[[], Iterable[int]]) -> LockedFiles:
    """Return all open regular files: Linux grants local locks even on a retired inode, where they exclude nothing."""
    return {ino: {_ROOT} for ino in open_files()}


def holders_text(holders: list[HoldingProcess]) -> str:
    """Return the processes as a list for a message."""
    if not holders:
        return "none is visible here; look for a loop device, an NFS export, or a process in another PID namespace"
    named = ", ".join(map(str, holders[:NAMED_MAX]))
    return named if len(holders) <= NAMED_MAX else f"{named} and {len(holders) - NAMED_MAX} more"


def _strays(jobs: list[_Job]) -> list[tuple[Process, _Job]]:
    """Return the processes in the groups that the holders lead, which includes those whose parent has exited.

    The group of any other holder belongs to the script that has started it, and may contain unrelated programs.
    """
    leaders = {job.holder.pid: job for job in jobs if job.leads_group}
    found = ((process, leaders.get(processes.group_of(process.pid))) for process in _all_processes() if leaders)
    return [(process, job) for process, job in found if job is not None]


def _all_processes() -> list[Process]:
    return list(filter(None, map(Process.of, processes.other_pids())))


def _children(process: Process) -> list[Process]:
    return list(filter(None, map(Process.of, processes.children_of(process.pid) - {os.getpid()})))


def _is_running(process: Process) -> bool:
    return Process.of(process.pid) == process and processes.running_thread(process.pid) != 0


def _named(process: Process) -> HoldingProcess:
    return HoldingProcess(process.pid, processes.name_of(process.pid))


def _may_signal(users: frozenset[int], process: Process) -> bool:
    """Return True if one of the users could send a signal to a process."""
    return _ROOT in users or not users.isdisjoint(processes.users_of(process.pid))
