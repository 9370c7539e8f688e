"""Steps that give the kernel the size of a file: the threads and waits for the actions of `kernel_size`.

No cluster lock is held during a wait, so a lock is never handed over late because of a size.
"""

from __future__ import annotations

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from mmap import PAGESIZE
from typing import NamedTuple

import trio

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.store import inode_request
from scoutfs.format.checksum import Buffer
from scoutfs.format.payloads import LockMode
from scoutfs.host.scheduling import ThreadProgress, is_blocked
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.inode_state import CachedInode, Locked
from scoutfs.mount.kernel_cache.kernel_size import Action, Need, Probe
from scoutfs.mount.kernel_cache.pages import PageCacheInvalidator

FIRST_PAUSE, LONGEST_PAUSE = 0.001, 0.064
"""Seconds between two attempts of a request, unless a step ends earlier."""
PATIENCE = 4.0
"""Seconds for which a request waits while all steps are blocked: they may be blocked on this request."""
READ_PATIENCE, READAHEAD_PATIENCE = 0.5, 0.05
"""The same for a READ, whose failure releases the others.  The kernel repeats readahead that fails."""
LATE = 0.02
"""Seconds of that after which the holder of the inode lock is taken for the request's own caller, as in lseek(2)."""
OVERDUE = 0.5
"""The same for an announcement: the holder may be waiting for its sender."""
CHANCES = 16
"""Number of times that READs release the last page, after which a writer that waited for it would have got it."""
GRACE, SLOW_USER = 0.1, 10.0
"""Longest grace period in seconds, and the time for which none waits for a user whose reader has exceeded it."""

_WAITING = Locked.READ | Locked.STALLED

Read = Callable[[HeldLock, Callable[[int], bool]], Awaitable[Buffer | None]]
"""Function that reads data under a lock; it returns None if its predicate rejects the size of the file."""


class _Prober(NamedTuple):
    ino: int
    found: CachedInode
    probe: Probe
    locks_inode: bool
    arrived: trio.Event


class _Wait:
    """Wait of one request for the file `ino`; `stuck` is the number of seconds in which no step has made progress."""

    def __init__(self, ino: int, found: CachedInode) -> None:
        self.ino, self.found, self.stuck, self.pause = ino, found, 0.0, FIRST_PAUSE
        self.next_probe, self.last_page_reads = float("-inf"), found.pages().last_page_reads
        self.setter: ThreadProgress | None = None


class FileSizes:
    """Sizes that the kernel has for open files.  To be used in one event loop.

    known: returns the state of an inode and creates it if there is none
    """

    def __init__(
        self,
        client: VolumeClient,
        known: Callable[[int], CachedInode],
        pages: PageCacheInvalidator,
        notifications: BlockingNotifications,
    ) -> None:
        self._client, self._known, self._pages, self._notifications = client, known, pages, notifications
        self._probers: dict[int, _Prober] = {}
        self._slow_users: dict[int, float] = {}
        self._step_ended = trio.Event()

    # -- requests of programs ------------------------------------------------------------------------------------------

    async def give(self, inode: InodeItem) -> tuple[InodeItem, int]:
        """Give the kernel the attributes of an open file that was just read; return an inode and a size that it has."""
        wait, latest = _Wait(inode.ino, found := self._known(inode.ino)), inode
        found.replied(inode, True)
        wanted = found.size_state().size_requested()
        while (action := self._action(wait, Need.SIZE, wanted)) is not Action.ANSWER and await self._step(wait, action):
            found.replied(latest := await self.inode(inode.ino), True)
        return (inode, wanted) if wanted <= latest.size else (latest, found.size_state().shown())

    async def set(self, ino: int, pid: int, is_setattr: bool) -> int:
        """Return the size for a reply that the kernel cannot ignore; the regular file was just changed and seen."""
        found = self._known(ino)
        if found.opens or found.size_state().is_progressing():  # a step can outlast the last handle
            await self.prepare(ino, Need.SET)
        return found.size_state().set_answered(pid, is_setattr)

    @asynccontextmanager
    async def changing(self, ino: int, new_size: int = 0) -> AsyncIterator[None]:
        """Let the size grow during a SETATTR or FALLOCATE, which may wait for a mount that waits for this growth.

        new_size: that of a truncate, which blocks write-back until its reply
        Raises OSError (EINTR) if the size can grow only after such a write-back.
        """
        if not (found := self._known(ino)).is_file:
            yield
            return
        found.size_state().changing(True)
        try:
            wait: _Wait | None = None
            while found.size_state().would_expose(new_size):
                if not await self._step(wait := wait or _Wait(ino, found), Action.WAIT, OVERDUE):
                    raise InterruptedError(errno.EINTR, os.strerror(errno.EINTR))
            yield
        finally:
            if found.size_state().is_progressing():  # such a step relies on the caller's inode lock
                await self.prepare(ino, Need.SET)
            found.size_state().changing(False)

    async def prepare(self, ino: int, need: Need) -> bool:
        """Wait until the reply to a change is safe; return False if it is not.  Takes no cluster lock."""
        action = self._action(wait := _Wait(ino, self._known(ino)), need)
        if Action.ANSWER not in action:
            # The change is made.  A probe may wait for a lock whose hand-over waits for this reply.
            with trio.move_on_after(PATIENCE, shield=True):
                while Action.ANSWER not in action and await self._step(wait, action):
                    action = self._action(wait, need)
        if need is Need.GROWTH and Action.ANSWER not in action:
            wait.found.size_state().growth_missed()
        return Action.ANSWER in action

    async def read_pages(self, ino: int, start: int, end: int, pid: int, read: Read) -> Buffer:
        """Return the data for a READ of these bytes of the page cache; the reply must follow without a checkpoint.

        Raises OSError: EINTR if the kernel is blocked on these pages and no data is safe, EAGAIN if the kernel's size
        is too great and no path leads to the mount.
        """
        wait, action = _Wait(ino, found := self._known(ino)), Action.WAIT
        size, patience = found.size_state(), READ_PATIENCE if end - start <= PAGESIZE else READAHEAD_PATIENCE

        def accepts(file_size: int) -> bool:
            nonlocal action
            size.seen(file_size)
            action = size.action(Need.PAGES, end, wait.stuck > 0)
            if Action.ANSWER not in action:
                return False
            if Action.DROP_PAGES in action:
                found.pages().suspect(size.low())
            found.pages().filled(start, end, pid)
            return True

        found.pages().request_arrived(Locked.UNREAD, start, end)
        try:
            while True:
                await self._pages.wait_for_pending_writes(ino, start, end)
                async with self._pages.locked(ino, start, end) as held:
                    self._pages.will_cache(ino)
                    found.pages().add(start, end)
                    if (data := await read(held, accepts)) is not None:
                        if Action.DROP_PAGES in action:
                            size.pages_doomed(1)
                            self._pages.defer(partial(self._drop, wait, start, end))
                        return data
                with self._pages.staging(ino, start, end):
                    if not await self._step(wait, action, patience):
                        number = errno.EAGAIN if size.is_unreachable else errno.EINTR
                        raise OSError(number, os.strerror(number))
        finally:
            found.pages().read_ended(start, end, size.low(), trio.current_time())

    async def wait_for_readers(self, found: CachedInode, new_size: int) -> None:
        """Wait until the kernel may get a size: each reader has blocked or has run, or is too slow."""
        now = trio.current_time()
        if not (grace_period := found.size_state().grace_period(new_size)):
            return
        self._slow_users = {uid: until for uid, until in self._slow_users.items() if until > now}
        readers = {ThreadProgress(tid): uid for tid, uid in found.pages().readers() if uid not in self._slow_users}
        with trio.CancelScope(deadline=now + GRACE, shield=True):
            while readers := {reader: uid for reader, uid in readers.items() if not reader.has_run()}:
                await trio.sleep(FIRST_PAUSE)
        self._slow_users |= {uid: now + SLOW_USER for reader, uid in readers.items() if not reader.has_run()}
        found.size_state().readers_ran(grace_period)

    async def inode(self, ino: int) -> InodeItem:
        """Return an inode as it is now.  Raises OSError (ESTALE) if it is gone."""
        request = inode_request(ino // LOCK_GROUP, LockMode.READ)
        return existing(await self._client.ask(request, read_inode_item, ino, self._client.fmt_vers))

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _action(self, wait: _Wait, need: Need, end: int = 0) -> Action:
        size, pages = wait.found.size_state(), wait.found.pages()
        # the holder of the inode lock may as well be a writer that waits for a READ, or has just been woken by its end
        is_quiet = not pages.is_read_at(size.low()) and trio.current_time() - pages.last_page_read_at > LATE
        is_no_writer = is_quiet or pages.last_page_reads - wait.last_page_reads >= CHANCES
        return size.action(need, end, is_no_writer and wait.stuck > (OVERDUE if need is Need.GROWTH else LATE))

    async def _step(self, wait: _Wait, action: Action, patience: float = PATIENCE) -> bool:
        """Begin the steps of an action, and wait until any step has ended; return False if the request gives up."""
        size, now = wait.found.size_state(), trio.current_time()
        if not self._notifications.has_kernel:
            size.reset()
            return True
        if size.setter >= 0:
            if wait.setter is None or wait.setter.tid != size.setter:
                wait.setter = ThreadProgress(size.setter)
            if wait.setter.has_returned(wait.found.pages().is_pending(_WAITING, 0, SIZE_MAX)):
                size.set_ended()
                return True
            if is_blocked(size.setter):
                size.setter_blocked()
        if wait.stuck >= (LATE if size.is_unreachable and Action.PROBE in action else patience):
            return False
        if Action.GROW in action:
            if size.may_leave_gap():
                wait.found.pages().suspect(size.low())
            self._pages.defer(partial(self._grow, wait, size.growth_begun()))
        if now >= wait.next_probe and (probes := action & (Action.PROBE | Action.LOCK_INODE)):
            wait.next_probe = now + wait.pause
            for locks_inode in (one is Action.LOCK_INODE for one in probes):
                self._pages.defer(partial(self._probe, wait, size.probe_begun(locks_inode), locks_inode))
        is_stuck = not size.is_progressing()
        with trio.move_on_after(wait.pause):
            await self._step_ended.wait()
        wait.stuck += is_stuck * (trio.current_time() - now)
        wait.pause = min(2 * wait.pause, LONGEST_PAUSE)
        return True

    async def _grow(self, wait: _Wait, new_size: int) -> None:
        await self.wait_for_readers(wait.found, new_size)
        await self._notifications.grow(wait.ino, new_size)
        wait.found.size_state().grown()
        self._wake()

    async def _drop(self, wait: _Wait, start: int, end: int) -> None:
        await self._pages.drop(wait.ino, start, end)
        wait.found.size_state().pages_doomed(-1)
        self._wake()

    async def _probe(self, wait: _Wait, probe: Probe, locks_inode: bool) -> None:
        size, prober = wait.found.size_state(), _Prober(wait.ino, wait.found, probe, locks_inode, trio.Event())

        def blocked() -> None:
            size.probe_blocked(probe)
            self._wake()

        found = await self._notifications.probe(self._probers, prober, locks_inode, blocked)
        size.probe_returned(probe, found, prober.arrived.is_set())
        self._wake()

    def _wake(self) -> None:
        self._step_ended.set()
        self._step_ended = trio.Event()

    # -- requests of probes --------------------------------------------------------------------------------------------

    def is_probe(self, pid: int) -> bool:
        """Return True for the thread of a probe, or of a `bulk_write_back`."""
        return pid in self._probers or pid in self._pages.bulk.threads

    async def probed(self, pid: int) -> tuple[InodeItem, int] | None:
        """Return the inode and the size for a LOOKUP of the thread `pid`, None if that is no probe."""
        if (prober := self._probers.get(pid)) is None:
            return None
        prober.arrived.set()
        found, size = prober.found, None
        # the way to the inode lock needs no cluster lock: an announcement may be waiting, whose sender has that
        if (inode := found.latest) is None or not prober.locks_inode:
            found.replied(inode := await self.inode(prober.ino), True)
        if not prober.locks_inode:
            size = found.size_state().probe_arrived(prober.probe, found.pages().is_read_at(inode.size))
        if size is None:
            self._notifications.invalidate_attributes(prober.ino)
        else:
            found.kept = True  # so a hand-over makes the kernel ignore this reply, if it has yet to process it
        return inode, inode.size if size is None else size

    async def use_inode_lock(self, ino: int, pid: int) -> None:
        """Give the kernel the attributes while the thread `pid`, a probe or not, waits with the inode lock."""
        prober = self._probers.get(pid)
        size = (self._known(ino) if prober is None else prober.found).size_state()
        size.inode_locked()
        self._wake()
        try:
            await self.prepare(ino, Need.SET)
            if not (size.is_exact() and size.has_access):
                with suppress(OSError):
                    await self.give(await self.inode(ino))
                await self.prepare(ino, Need.SET)
        finally:
            size.inode_unlocked(None if prober is None else prober.probe)


def existing(inode: InodeItem | None) -> InodeItem:
    """Return an inode that the kernel knows.  Raises OSError (ESTALE) for None: the kernel repeats the call."""
    if inode is None:
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
    return inode
