"""File locks that were lost in a fence, and the processes that still rely on them.

See docs/internals/design.md#lost-file-locks.
"""

import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping
from functools import partial
from typing import NamedTuple

from scoutfs.fencing.registration import Process
from scoutfs.format.file_locks import Lock
from scoutfs.mount.callers import processes
from scoutfs.mount.callers.threads import in_own_thread, open_inodes

NAMED_MAX = 20
"""Maximum number of processes that one message lists."""

_ROOT = 0

LockedFiles = Mapping[int, set[int]]
"""IDs of the users who have locked each file, by inode number.  The set is empty for locks that Linux itself tracks."""


class HoldingProcess(NamedTuple):
    """Process that may rely on a lost lock; `command` is its name."""

    pid: int
    command: str

    def __str__(self) -> str:
        return f"{self.pid} ({self.command})"


class _Job(NamedTuple):
    """Lock holder that has been signaled.

    leads_group: it is the leader of its process group
    lockers: IDs of the users who took its locks
    """

    holder: Process
    leads_group: bool
    lockers: frozenset[int]


class LostLocks:
    """Tracker of a fenced node's file locks, from the fence until their programs have released them.

    device: MAJOR:MINOR of the mount
    locked_files: returns the files that still have locks; see `granted_locks` and `lockable_files`
    """

    def __init__(self, device: str, locked_files: Callable[[], Awaitable[LockedFiles]]) -> None:
        self._device = device
        self._locked_files = locked_files
        self._jobs: list[_Job] = []
        self._offspring: dict[Process, _Job] = {}
        """Descendants of the signaled holders, as of the last scan."""

    async def are_all_released(self) -> bool:
        """Return True if all locks are released, and no descendant has outlived a signaled holder."""
        # The order matters.  A holder may die between the two checks, and must be seen either with its lock or with its
        # orphans.
        is_locked = bool(await self._locked_files())
        has_orphans = bool(self._jobs and await in_own_thread(self._orphans))
        return not (is_locked or has_orphans)

    async def holders(self) -> list[HoldingProcess]:
        """Return the visible processes that keep `are_all_released` from returning True."""
        locked = await self._locked_files()
        return await in_own_thread(lambda: sorted(map(_named, {*self._holders(locked), *self._orphans()})))

    async def signal_holders(self, number: int) -> list[HoldingProcess]:
        """Send signal `number` to the lock holders and their descendants; return the processes that received it."""
        locked = await self._locked_files()
        return await in_own_thread(partial(self._signal, locked, number)) if locked else []

    def _holders(self, locked: LockedFiles) -> dict[Process, frozenset[int]]:
        """Return the processes that may hold a lock, each with the users who took those locks.  Blocks.

        The PID stored in a lock is useless here: the child of flock(1) inherits the lock, and its parent may have
        exited.  So a process counts if it has a locked file open or mapped, and the lock's user could signal it.
        """
        found = {}
        for process in _all_processes() if locked else ():
            thread = processes.running_thread(process.pid)
            opened = open_inodes(thread, self._device)
            inos = {*opened.values(), *processes.mapped_inodes(thread, self._device)}
            lockers = frozenset(uid for ino in inos for uid in locked.get(ino, ()))
            if lockers and _may_signal(lockers, process):
                found[process] = lockers
        return found

    def _signal(self, locked: LockedFiles, number: int) -> list[HoldingProcess]:
        """Signal each holder and its descendants; return the processes that received the signal.  Blocks.

        A descendant may rely on the lock without having the file open, as under `flock --close`.
        """
        holders = self._holders(locked)
        self._jobs = [
            _Job(holder, processes.group_of(holder.pid) == holder.pid, lockers) for holder, lockers in holders.items()
        ]
        # Do this before signaling, because the children of an exited process are harder to find.
        self._find_offspring()
        signaled = []
        targets = {job.holder: job for job in self._jobs} | self._offspring
        for process, job in targets.items():
            named = _named(process)
            if process.send_signal(number, partial(_may_signal, job.lockers, process)):
                signaled.append(named)
        return sorted(signaled)

    def _orphans(self) -> list[Process]:
        """Return the processes that are still running although the signaled lock holder that started them has exited.

        A holder that survives the signal and then unlocks is trusted to know that its children no longer need the lock.
        This method blocks.
        """
        self._find_offspring()
        return [process for process, job in self._offspring.items() if not _is_running(job.holder)]

    def _find_offspring(self) -> None:
        """Scan /proc for the current descendants of the signaled holders, and store them in `_offspring`.  Blocks."""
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
    """Return the files on which programs hold cluster-wide file locks, each with the users who took them."""
    users = defaultdict[int, set[int]](set)
    for lock in granted():
        users[lock.ino].add(lock.uid)
    return dict(users)


async def lockable_files(open_files: Callable[[], Iterable[int]]) -> LockedFiles:
    """Return all open regular files, because a program could still take a local lock on any of them.

    Linux grants local locks even on an inode that a fence has invalidated, where they provide no mutual exclusion.
    """
    return {ino: {_ROOT} for ino in open_files()}


def holders_text(holders: list[HoldingProcess]) -> str:
    """Format a list of processes for a log message."""
    if not holders:
        return "none is visible here; look for a loop device, an NFS export, or a process in another PID namespace"
    named = ", ".join(map(str, holders[:NAMED_MAX]))
    return named if len(holders) <= NAMED_MAX else f"{named} and {len(holders) - NAMED_MAX} more"


def _strays(jobs: list[_Job]) -> list[tuple[Process, _Job]]:
    """Return the members of the process groups that the holders lead, including those whose parent has exited.

    Other groups are left alone.  They belong to the script that started the holder, and may contain unrelated programs.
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
    """Return True if any of these users would be permitted to signal the process."""
    return _ROOT in users or not users.isdisjoint(processes.users_of(process.pid))
