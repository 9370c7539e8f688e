"""Checks that keep path walks from using dentries that another node has made wrong (kernel-caches §5).

A revocation does not wait for the expiry of suspect dentries, which can block.  It invalidates the attributes of their
directory, which Linux needs for the permission check of every path walk.  So the next walk sends a GETATTR, and the
node answers it only when no wrong dentry is left.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Container, Iterable
from dataclasses import dataclass, field
from functools import partial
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
from scoutfs.mount.callers.threads import in_own_thread, sleeps_in_listing
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.dentries import CachedDentries, Dentries, DirectoryDentries
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT, FollowUps
from scoutfs.mount.kernel_cache.forced_lookups import ForcedLookups, sleep_between_checks

SEARCH_PAUSE = 0.1
"""Seconds between two searches for suspects after revocations.  Each takes time in proportion to its directories."""
BATCH = 256
"""Number of dentries that are compared, or of directories that are swept, without letting other tasks run."""
PATIENCE = 0.02
"""Seconds after which an expiry counts as blocked, in addition to `PATIENCE_PER_NAME` for each of its dentries."""
PATIENCE_PER_NAME = 5e-6
PROCESSED = 0.002
"""CPU seconds within which a thread processes a reply."""
RETRY_TIMEOUT = 10.0
"""Seconds for which a request waits for a blocked expiry if it holds no lock, or if the dentries time out by then."""


@dataclass(slots=True)
class _Expiry:
    """Task that expires the suspects in one directory.

    forced: names in its current batch whose lookups have been forced.  They stay in the batch, because a rename that
        holds such a dentry puts it back into the cache with its old timeout.
    refused: threads that have got ESTALE, because it was blocked and their lookups could not be forced
    """

    begun: float
    done: trio.Event = field(default_factory=trio.Event)
    forced: set[bytes] = field(default_factory=set)
    refused: set[int] = field(default_factory=set)


class NameChecks:
    """Checks and expiry of suspect dentries.  Use it from a single event loop.

    recipients: directory and name of the latest reply with a cacheable dentry, by thread ID; a listing has no name
    path_of: returns the names by which the kernel knows a directory
    defer: runs a function in a background task
    """

    def __init__(
        self,
        client: VolumeClient,
        dentries: CachedDentries,
        recipients: dict[int, tuple[int, bytes]],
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
        self._unsearched: set[int] = set()
        self._is_searching = False
        self._callers: set[int] = set()
        """Threads that are waiting in `admit`.  Through an overlay, they can be in getdents(2) too."""
        self._turns = WeakValueDictionary[int, trio.Lock]()

    async def admit(self, dir_ino: int, pid: int) -> None:
        """Return when the kernel has no dentry in a directory that was already wrong at the start of this call.

        Raises OSError (ESTALE) if the thread `pid` may have to release the directory's inode lock first.
        """
        self._callers.add(pid)
        try:
            await self._admit(dir_ino, pid)
        finally:
            self._callers.discard(pid)

    async def _admit(self, dir_ino: int, pid: int) -> None:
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

    def expire_suspects(self, dir_inos: Iterable[int]) -> None:
        """Expire any suspects in these directories soon, without waiting for their next use."""
        self._unsearched.update(ino for ino in dir_inos if ino in self._dentries.directories)
        if self._unsearched and not self._is_searching:
            self._is_searching = True
            self._defer(self._search)

    async def _search(self) -> None:
        while self._unsearched:
            dir_inos, self._unsearched = self._unsearched, set()
            for dir_ino in dir_inos:
                if self._dentries.is_unsafe(dir_ino):
                    self._expire(dir_ino, self._dentries.directories[dir_ino])
            await trio.sleep(SEARCH_PAUSE)
        self._is_searching = False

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
        expiry = self._expire(dir_ino, record)
        patience = PATIENCE + PATIENCE_PER_NAME * (len(record.suspects) + len(record.expiring))
        if await _ends(expiry, expiry.begun + patience - trio.current_time()):
            return True
        # The expiry is blocked, perhaps by the caller of a waiting GETATTR.
        doubts = record.doubts
        forced = expiry.forced
        suspects = {name: ino for name, ino in record.expiring.items() if name not in forced} | record.suspects
        if wrong := await self._find_wrong(dir_ino, self._dentries.cached(suspects)):
            await self._await_recipients(dir_ino, {b"", *wrong})
            if not await self._await_listings(dir_ino):
                return False
            if not await self._forced_lookups.force(pid, dir_ino, self._path_of(dir_ino), wrong):
                return False
            forced.update(wrong)
        if record.doubts == doubts:
            record.is_unsafe = False
        return True

    async def _await_listings(self, dir_ino: int) -> bool:
        """Wait until no thread is in the middle of a listing; return False after `RETRY_TIMEOUT`.

        Linux caches the dentries of a reply while it fills the caller's buffer, where a page fault can take any time.
        It would then undo a forced lookup.  Such a thread holds the inode lock itself, so it waits for no GETATTR.
        """
        begun = trio.current_time()
        with trio.move_on_after(RETRY_TIMEOUT):
            listers = [tid for tid, latest in self._recipients.items() if latest == (dir_ino, b"")]
            for tid in filter(read_state, listers):
                while tid not in self._callers and await in_own_thread(partial(sleeps_in_listing, tid)):
                    await sleep_between_checks(begun)
                    await self._await_recipients(dir_ino, {b""})
            return True
        return False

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

    def _expire(self, dir_ino: int, record: DirectoryDentries) -> _Expiry:
        """Return the task that expires the suspects in a directory, starting it if necessary."""
        if record not in self._expiries:
            self._expiries[record] = _Expiry(trio.current_time())
            self._defer(partial(self._run_expiry, dir_ino, record))
        return self._expiries[record]

    async def _run_expiry(self, dir_ino: int, record: DirectoryDentries) -> None:
        while record.suspects or record.expiring:
            record.expiring = self._dentries.cached(record.expiring | record.suspects)
            self._expiries[record].forced = set()
            record.suspects = {}
            names = [(dir_ino, name) for name in record.expiring]
            # The other replies are processed under the inode lock, for which the expiry waits.
            positive = {name for name, ino in record.expiring.items() if ino}
            if not await self._await_recipients(dir_ino, positive):
                self._follow_ups.repeat(names=names)
            await self._notifications.expire_dentries(names)
            record.expiring = {}
        record.suspects_expired()
        self._expiries.pop(record).done.set()

    async def _await_recipients(self, dir_ino: int, names: Container[bytes]) -> bool:
        """Wait until the kernel has processed the replies for these names; return False if unsure.

        A reply that is processed after the expiry would make its dentry valid again.  The reply wakes its thread, which
        stays runnable until it has processed the reply, unless it has to wait for a page or for memory.
        """
        begun = trio.current_time()
        threads = [tid for tid, (ino, name) in self._recipients.items() if ino == dir_ino and name in names]
        is_sure = 0 not in self._recipients  # all threads without an ID share that entry
        waiting = {tid: read_cpu_time(tid) for tid in threads if tid}
        while True:
            for tid, first in list(waiting.items()):
                state = read_state(tid)
                if state == b"D" or (state == b"R" and first is None):
                    is_sure = False
                if state != b"R" or first is None or (read_cpu_time(tid) or 0) - first >= PROCESSED:
                    del waiting[tid]
            if not waiting:
                return is_sure
            await sleep_between_checks(begun)


async def _ends(expiry: _Expiry, timeout: float) -> bool:
    """Wait for an expiry for at most `timeout` seconds; return True if it has ended."""
    with trio.move_on_after(max(timeout, 0)):
        await expiry.done.wait()
    return expiry.done.is_set()


def _wrong(items: Items, dir_ino: int, dentries: list[tuple[bytes, int]]) -> list[bytes]:
    """Return the names of the dentries that differ from the directory."""
    entries = ((name, ino, find_entry(items, dir_ino, name)) for name, ino in dentries)
    return [name for name, ino, entry in entries if ino != (0 if entry is None else entry.ino)]
