"""Checks that keep path walks from using dentries that another node has made wrong (spec 05 §10.5).

A revocation leaves dentries alone, because their expiry can block.  It invalidates the attributes of their directory,
which Linux needs for the permission check of every path walk.  So the next walk sends a GETATTR, and the node answers
it only when no wrong dentry is left.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.items import Items
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.host.event_loop import next_turn
from scoutfs.host.scheduling import read_cpu_time, read_state
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.dentries import CachedDentries, Dentries, DirectoryDentries
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT, FollowUps
from scoutfs.mount.kernel_cache.forced_lookups import ForcedLookups, sleep_between_checks

FEW = 32
"""Number of suspects up to which the right ones stay cached.  More would slow down each move of the lock."""
BATCH = 256
"""Number of dentries that are compared, or of directories that are swept, without letting other tasks run."""
PATIENCE = 0.02
"""Seconds after which an expiry counts as blocked, in addition to `PATIENCE_PER_NAME` for each of its dentries."""
PATIENCE_PER_NAME = 5e-6
PROCESSED = 0.002
"""CPU seconds within which a thread processes a reply."""
RETRY_TIMEOUT = 10.0
"""Seconds for which a request waits for a blocked expiry if it holds no lock, or if the dentries time out by then."""


class _Expiry(NamedTuple):
    """Task that expires the suspects in one directory.

    refused: threads that have got ESTALE, because it was blocked and their lookups could not be forced
    """

    begun: float
    done: trio.Event
    refused: set[int]


class NameChecks:
    """Checks and expiry of suspect dentries.  Use it from a single event loop.

    recipients: directory of the latest reply with a cacheable dentry, by thread ID
    path_of: returns the names by which the kernel knows a directory
    defer: runs a function in a background task
    """

    def __init__(
        self,
        client: VolumeClient,
        dentries: CachedDentries,
        recipients: dict[int, int],
        notifications: BlockingNotifications,
        forced_lookups: ForcedLookups,
        follow_ups: FollowUps,
        path_of: Callable[[int], list[bytes]],
        defer: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._client = client
        self._dentries = dentries
        self._recipients = recipients
        self._notifications = notifications
        self._forced_lookups = forced_lookups
        self._follow_ups = follow_ups
        self._path_of = path_of
        self._defer = defer
        self._expiries: dict[DirectoryDentries, _Expiry] = {}
        self._turns = WeakValueDictionary[int, trio.Lock]()

    async def admit(self, dir_ino: int, pid: int) -> None:
        """Return when the kernel has no dentry in a directory that was already wrong at the start of this call.

        Raises OSError (ESTALE) if the thread `pid` may have to release the directory's inode lock first.
        """
        record = self._dentries.directories[dir_ino]
        until = record.suspects_until
        with trio.move_on_at(until):
            async with self._turns.setdefault(dir_ino, trio.Lock()):
                if not self._dentries.is_unsafe(dir_ino) or await self._check(dir_ino, record, pid):
                    return
            expiry = self._expire(dir_ino, record)
            now = trio.current_time()
            is_patient = pid in expiry.refused or until < now + RETRY_TIMEOUT
            if await _ends(expiry, RETRY_TIMEOUT if is_patient else max(PATIENCE, expiry.begun + NAMES_TIMEOUT - now)):
                return
            # Linux releases the locks of the system call, and repeats it once.
            expiry.refused.add(pid)
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        if record.suspects_until == until:
            record.suspects_expired()

    async def admit_unread(self, dir_ino: int) -> bool:
        """Do the same for a directory that cannot be read; return True if that took a wait.

        If its lock was revoked, all its dentries must expire, since its permissions may have changed too.
        """
        record = self._dentries.directories.get(dir_ino)
        if record is None or not (record.was_revoked or record.is_unsafe):
            return False
        record.suspect_all()
        timeout = record.suspects_until - trio.current_time()
        if timeout > 0:
            await _ends(self._expire(dir_ino, record), timeout)
        return timeout > 0

    def expire_suspects(self, dir_ino: int) -> None:
        """Start to expire the suspects in a directory."""
        self._expire(dir_ino, self._dentries.directories[dir_ino])

    async def shrink(self, limit: int) -> None:
        """Expire dentries until at most `limit` are recorded, unless that blocks."""
        records = list(self._dentries.directories.items())
        surplus = {}
        for index, (dir_ino, record) in enumerate(records):
            self._dentries.sweep(record, trio.current_time())
            surplus[dir_ino] = record.count() - len(set(record.trusted.values()))
            if index % BATCH == 0 or record.count() > BATCH:
                await next_turn()
        excess = self._dentries.count() - limit
        # The number of inodes has a limit of its own, so negative dentries and hard links go first.
        for dir_ino, record in sorted(records, key=lambda pair: -surplus[pair[0]]) if excess > 0 else ():
            if excess > 0 and record.count() and record not in self._expiries:
                excess -= record.count()
                record.suspect_all()
                await _ends(self._expire(dir_ino, record), NAMES_TIMEOUT)

    async def _check(self, dir_ino: int, record: DirectoryDentries, pid: int) -> bool:
        """Get rid of the wrong dentries among the suspects.  Return False if only their blocked expiry can do that."""
        doubts = record.doubts
        record.suspects = self._dentries.cached(record.suspects)
        suspects = record.expiring | record.suspects
        if len(suspects) > FEW and await self._expires_soon(dir_ino, record):
            return True
        wrong = await self._find_wrong(dir_ino, suspects)
        if len(suspects) <= FEW:
            self._dentries.trust(dir_ino, [name for name in suspects if name not in wrong], doubts)
        if wrong and not await self._expires_soon(dir_ino, record):
            expiring = record.expiring
            await self._await_recipients(dir_ino)
            if not await self._forced_lookups.force(pid, dir_ino, self._path_of(dir_ino), wrong):
                return False
            for name in wrong:
                expiring.pop(name, None)
        if record.doubts == doubts:
            record.is_unsafe = False
        return True

    async def _find_wrong(self, dir_ino: int, suspects: Dentries) -> list[bytes]:
        lock = inode_request(dir_ino // LOCK_GROUP, LockMode.READ)
        dentries = list(suspects.items())
        wrong: list[bytes] = []
        for at in range(0, len(dentries), BATCH):
            if at:
                await next_turn()
            try:
                wrong += await self._client.ask(lock, _wrong, dir_ino, dentries[at : at + BATCH])
            except ScoutfsError:
                # The lookups of these names will report the error.
                return wrong + [name for name, _ in dentries[at:]]
        return wrong

    async def _expires_soon(self, dir_ino: int, record: DirectoryDentries) -> bool:
        """Expire the suspects.  Return False if that is blocked, as it is if a waiting GETATTR holds the inode lock."""
        expiry = self._expire(dir_ino, record)
        patience = PATIENCE + PATIENCE_PER_NAME * (len(record.suspects) + len(record.expiring))
        return await _ends(expiry, expiry.begun + patience - trio.current_time())

    def _expire(self, dir_ino: int, record: DirectoryDentries) -> _Expiry:
        """Return the task that expires the suspects in a directory, starting it if necessary."""
        if record not in self._expiries:
            self._expiries[record] = _Expiry(trio.current_time(), trio.Event(), set())
            self._defer(partial(self._run_expiry, dir_ino, record))
        return self._expiries[record]

    async def _run_expiry(self, dir_ino: int, record: DirectoryDentries) -> None:
        while record.suspects or record.expiring:
            record.expiring = record.expiring | record.suspects
            record.suspects = {}
            names = [(dir_ino, name) for name in record.expiring]
            if not await self._await_recipients(dir_ino):
                self._follow_ups.repeat(names=names)
            await self._notifications.expire_dentries(names)
            record.expiring = {}
        record.suspects_expired()
        self._expiries.pop(record).done.set()

    async def _await_recipients(self, dir_ino: int) -> bool:
        """Wait until the kernel has processed the replies with dentries in a directory; return False if unsure.

        A reply that is processed after the expiry would make its dentry valid again.  The reply wakes its thread, which
        stays runnable until it has processed the reply, unless it has to wait for a page or for memory.
        """
        is_sure = True
        for tid in [tid for tid, ino in self._recipients.items() if ino == dir_ino]:
            is_sure &= tid != 0 and await _has_run(tid)
        return is_sure


async def _has_run(tid: int) -> bool:
    """Wait until a thread has slept, exited or run for `PROCESSED` seconds; return False if that cannot be told."""
    begun = trio.current_time()
    first = None
    while (state := read_state(tid)) == b"R":
        if (used := read_cpu_time(tid)) is None:
            return False
        if first is None:
            first = used
        elif used - first >= PROCESSED:
            break
        await sleep_between_checks(begun)
    return state != b"D"


async def _ends(expiry: _Expiry, timeout: float) -> bool:
    """Wait for an expiry for at most `timeout` seconds; return True if it has ended."""
    with trio.move_on_after(max(timeout, 0)):
        await expiry.done.wait()
    return expiry.done.is_set()


def _wrong(items: Items, dir_ino: int, dentries: list[tuple[bytes, int]]) -> list[bytes]:
    """Return the names of the dentries that differ from the directory."""
    entries = ((name, ino, find_entry(items, dir_ino, name)) for name, ino in dentries)
    return [name for name, ino, entry in entries if ino != (0 if entry is None else entry.ino)]
