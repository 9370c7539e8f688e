"""Updates of the kernel's cached file sizes: the threads and waits that carry out the decisions of `kernel_size`.

No cluster lock is held during a wait, so a size never delays a lock move.  `size_rules` states the rules.
"""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import NamedTuple

import trio

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.batch import WriteBatch
from scoutfs.files.inode import SIZE_MAX
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.store import read_lock
from scoutfs.format.checksum import Buffer
from scoutfs.host.scheduling import is_blocked
from scoutfs.mount.callers.progress import ThreadProgress
from scoutfs.mount.callers.threads import holds_inode_lock
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.inode_state import CachedInode, Locked
from scoutfs.mount.kernel_cache.kernel_size import Action, Need, Probe
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.kernel_cache.pages import PageCacheInvalidator

FIRST_PAUSE = 0.001
"""Initial pause, in seconds, before a waiting request rechecks the kernel's size.

The pause doubles each time.  It ends early if a probe or a size update finishes.
"""
LONGEST_PAUSE = 0.064
"""Upper limit, in seconds, for the pause that starts at `FIRST_PAUSE`."""
PATIENCE = 4.0
"""Seconds after which a request stops waiting for blocked size updates, which may be blocked on the request itself."""
READ_PATIENCE = 0.5
"""`PATIENCE` for a READ that a program needs.  Failing it unlocks its pages, which unblocks the size update."""
READAHEAD_PATIENCE = 0.05
"""`PATIENCE` for readahead.  It is short because the kernel requests the pages again if a program needs them."""
LATE = 0.02
"""Seconds without progress after which we assume that a request's own caller holds the inode lock, as lseek does."""
OVERDUE = 0.5
"""Seconds without progress after which the size grows without the inode lock, for an announcement or after an append.

The holder of that lock may be waiting for the node that sent the announcement.
"""
CHANCES = 16
"""Number of completed READs of the last page after which a waiting writer must have acquired that page.

Rule last_page_chances.
"""
GRACE = 0.1
"""Maximum seconds to wait for readers of dropped pages before the kernel's size is raised (rule reader_grace)."""
SLOW_USER = 10.0
"""Seconds for which a user's readers get no grace period after one of them has exceeded `GRACE`."""

_WAITING = Locked.READ | Locked.STALLED

Read = Callable[[HeldLock, Callable[[int], bool]], Awaitable[Buffer | None]]
"""Function that reads data under a held lock.  It passes the file size to the predicate, and returns None if that
rejects the size."""


class _Prober(NamedTuple):
    """Job of one probing thread.  `arrived` is set when its LOOKUP reaches the node."""

    ino: int
    found: CachedInode
    probe: Probe
    locks_inode: bool
    arrived: trio.Event


class _Wait:
    """State of one request while it waits for the kernel's size of a file.

    stuck: total seconds during which no step was making progress
    excused: value of `stuck` when a cached append was last pending
    pause: seconds to wait before the next check
    next_probe: earliest time at which this request may start another probe
    last_page_reads: value of `Pages.last_page_reads` when the wait began
    setter: monitor of the thread that has yet to process a SETATTR reply
    """

    def __init__(self, ino: int, found: CachedInode) -> None:
        self.ino = ino
        self.found = found
        self.stuck = 0.0
        self.excused = 0.0
        self.pause = FIRST_PAUSE
        self.next_probe = float("-inf")
        self.last_page_reads = found.pages().last_page_reads
        self.setter: ThreadProgress | None = None


class FileSizes:
    """Synchronizer that keeps the kernel's sizes of open files correct.  Use it from a single event loop.

    known: returns the state of an inode, creating it if necessary
    device: MAJOR:MINOR of the mount
    """

    def __init__(
        self,
        client: VolumeClient,
        known: Callable[[int], CachedInode],
        pages: PageCacheInvalidator,
        notifications: BlockingNotifications,
        own_calls: OwnCalls,
        device: str,
    ) -> None:
        self._client = client
        self._known = known
        self._pages = pages
        self._notifications = notifications
        self._device = device
        self._own_calls = own_calls
        self._slow_users: dict[int, float] = {}
        """Time until which a user's readers get no grace period, by user ID."""
        self._step_ended = trio.Event()

    # -- requests of programs ------------------------------------------------------------------------------------------

    async def give(self, inode: InodeItem, pid: int = 0) -> tuple[InodeItem, int]:
        """Bring the kernel's size and permissions of an open file up to date with `inode`, which was just read.

        Returns the inode and the size to put in the reply.  They are newer than `inode` if the file shrank meanwhile.

        pid: the calling thread if the request is a GETATTR, whose caller may hold the inode lock
            (rule caller_holds_lock)
        """
        found = self._known(inode.ino)
        wait = _Wait(inode.ino, found)
        found.replied(inode, True)
        size = found.size_state()
        wanted = size.size_requested()
        latest = inode
        may_hold_lock = pid > 0
        holds_lock = False
        try:
            while (action := self._action(wait, Need.SIZE, wanted)) is not Action.ANSWER:
                if may_hold_lock and size.is_lock_busy:
                    # Rule caller_holds_lock.  The lock may be held by this very caller, or by a writer that was
                    # preempted after it filled the last page.  Waiting cannot distinguish the two, but the caller's
                    # system call can.
                    may_hold_lock = False
                    holds_lock = await holds_inode_lock(pid, self._device, inode.ino)
                    if holds_lock:
                        size.inode_locked()
                        self._wake()
                elif not await self._step(wait, action):
                    break
                latest = await self.inode(inode.ino)
                found.replied(latest, True)
        finally:
            if holds_lock:
                # The reply lets the next writer in, so no probe may still be about to clear pages.
                await self.prepare(inode.ino, Need.SET)
                size.inode_unlocked(None)
        if wanted <= latest.size:
            return inode, wanted
        return latest, size.shown()

    async def set(self, ino: int, pid: int, is_setattr: bool) -> int:
        """Return the size to put in the reply to a SETATTR, LINK or CREATE of a regular file.

        Rules grow_before_set and one_step_at_a_time.

        The kernel cannot be made to ignore the size in such a reply, so this waits until sending it is safe.  Record
        the file's current size before calling this.
        """
        await self.before_set(ino)
        return self._known(ino).size_state().set_answered(pid, is_setattr)

    async def before_set(self, ino: int) -> None:
        """Do the waiting of `set`."""
        found = self._known(ino)
        if found.opens or found.size_state().is_progressing():  # a step can outlast the last handle
            await self.prepare(ino, Need.SET)

    def begin_change(self, ino: int, new_size: int) -> Awaitable[None] | None:
        """Record a SETATTR or FALLOCATE: until `end_change`, the size may grow under its inode lock.

        Rule changer_holds_lock.

        The request may be waiting for another node, which in turn waits for this node to apply its announcement.

        new_size: target size if the request is a truncate

        Returns None, or a wait that must precede the change.  That raises OSError (EINTR) if an extending truncate
        would have to wait for write-back, which it blocks itself.
        """
        found = self._known(ino)
        if not found.is_file:
            return None
        found.size_state().changing(True)
        found.pages().writes_received()
        return self._wait_for_drops(_Wait(ino, found), new_size) if found.size_state().would_expose(new_size) else None

    async def _wait_for_drops(self, wait: _Wait, new_size: int) -> None:
        while wait.found.size_state().would_expose(new_size):  # rule drop_before_truncate
            if not await self._step(wait, Action.WAIT, OVERDUE):
                raise InterruptedError(errno.EINTR, os.strerror(errno.EINTR))

    def end_change(self, ino: int) -> Awaitable[None] | None:
        """End what `begin_change` has begun.  Returns a wait if a step relies on the caller's inode lock, else None."""
        found = self._known(ino)
        if not found.is_file:
            return None
        if found.size_state().is_progressing():
            return self._end_change_later(ino, found)
        found.size_state().changing(False)
        return None

    async def _end_change_later(self, ino: int, found: CachedInode) -> None:
        await self.prepare(ino, Need.SET)
        found.size_state().changing(False)

    async def prepare(self, ino: int, need: Need) -> bool:
        """Wait until the kernel's size allows a reply of the kind `need`; return False on timeout.

        This is for requests whose change is already made.  It takes no cluster lock.
        """
        found = self._known(ino)
        action = found.size_state().action(need, 0, False)
        if Action.ANSWER in action:
            return True
        wait = _Wait(ino, found)
        # The change is already made, so the wait is shielded.  It needs a timeout because a probe may be waiting for a
        # cluster lock that cannot move until this reply is sent.
        with trio.move_on_after(PATIENCE, shield=True):
            while Action.ANSWER not in action and await self._step(wait, action):
                action = self._action(wait, need)
        if need is Need.GROWTH and Action.ANSWER not in action:
            wait.found.size_state().growth_missed()
        return Action.ANSWER in action

    async def read_pages(self, ino: int, start: int, end: int, pid: int, read: Read) -> Buffer:
        """Return the data for a READ into the page cache, once the kernel's size makes it safe.

        Rules padding_waits, data_waits and answer_then_drop.

        The caller must send the reply without passing a checkpoint.

        Raises OSError: EINTR if the kernel is blocked on these pages and no reply is safe; EAGAIN if the kernel's size
        is too large and no path to the mount exists for a probe; EIO if the node is leaving, and would lose a store.
        """
        found = self._known(ino)
        wait = _Wait(ino, found)
        size = found.size_state()
        patience = READAHEAD_PATIENCE if found.pages().is_readahead(start, end) else READ_PATIENCE
        action = Action.WAIT

        def accepts(file_size: int) -> bool:
            nonlocal action
            size.seen(file_size)
            action = size.action(Need.PAGES, end, wait.stuck > 0)
            if Action.ANSWER not in action:
                return False
            if Action.DROP_PAGES in action:
                found.pages().suspect(size.low())
            if found.cached_writers:
                found.pages().filled(start, end, pid)
            return True

        found.pages().request_arrived(Locked.UNREAD, start, end)
        try:
            while True:
                await self._pages.wait_for_pending_writes(ino, start, end)
                async with self._pages.locked(ino, start, end) as held:
                    self._pages.will_cache(ino)
                    found.pages().add(start, end)
                    data = await read(held, accepts)
                    if found.mappable_handles and self._pages.are_mappings_ended:
                        raise OSError(errno.EIO, os.strerror(errno.EIO))
                    if data is not None:
                        if Action.DROP_PAGES in action:
                            size.count_pending_drop(1)
                            self._pages.defer(partial(self._drop, wait, start, end))
                        return data
                with self._pages.staging(ino, start, end):
                    if not await self._step(wait, action, patience):
                        number = errno.EAGAIN if size.is_unreachable else errno.EINTR
                        raise OSError(number, os.strerror(number))
        finally:
            found.pages().read_ended(start, end, size.low(), trio.current_time())

    async def wait_for_readers(self, found: CachedInode, new_size: int) -> None:
        """Wait until no reader can still hold a dropped page, so that the size may rise to `new_size`.

        Rule reader_grace.

        A reader is safe once it has slept or run for a while.  The wait ends after `GRACE` seconds in any case.
        """
        now = trio.current_time()
        grace_period = found.size_state().grace_period(new_size)
        if not grace_period:
            return
        self._slow_users = {uid: until for uid, until in self._slow_users.items() if until > now}
        readers = {ThreadProgress(tid): uid for tid, uid in found.pages().readers() if uid not in self._slow_users}
        with trio.CancelScope(deadline=now + GRACE, shield=True):
            while readers := _yet_to_run(readers):
                await trio.sleep(FIRST_PAUSE)
        # A hidden reader always takes the whole period, which says nothing about its user.
        self._slow_users |= {uid: now + SLOW_USER for reader, uid in _yet_to_run(readers).items() if reader.tid}
        found.size_state().readers_ran(grace_period)

    async def inode(self, ino: int) -> InodeItem:
        """Read an inode under its cluster lock.  Raises OSError (ESTALE) if it no longer exists."""
        return existing(await self._client.ask(read_lock(ino), read_inode_item, ino, self._client.fmt_vers))

    async def inode_for_truncate(self, ino: int) -> InodeItem:
        """Read an inode for a truncate, which must not wait for a revocation (`PageCacheInvalidator.run_admitted`)."""
        return await self._pages.run_admitted(ino, lambda through: through.run(WriteBatch.open, ino))

    # -- steps ---------------------------------------------------------------------------------------------------------

    def _action(self, wait: _Wait, need: Need, end: int = 0) -> Action:
        """Return the next `Action` for a waiting request.  After a long wait, the action may bypass the inode lock."""
        size = wait.found.size_state()
        pages = wait.found.pages()
        # Rule late_growth.  The holder of the inode lock may be a writer that is waiting for a READ of the last page,
        # or that was just woken by the end of one.  It will clear its gap next, so the size must not grow yet.
        is_quiet = not pages.is_read_at(size.low()) and trio.current_time() - pages.last_page_read_at > LATE
        # Rule last_page_chances.  Busy readers may keep the page from ever being quiet.
        has_had_chances = pages.last_page_reads - wait.last_page_reads >= CHANCES
        # Rule append_holds_size.  A pending append has put its data at the stale EOF.  A size that is late is better
        # than wrong bytes.
        if size.has_pending_append():
            wait.excused = wait.stuck
        timeout = OVERDUE if need is Need.GROWTH or size.is_appending else LATE
        is_late = (is_quiet or has_had_chances) and wait.stuck - wait.excused > timeout
        return size.action(need, end, is_late)

    async def _step(self, wait: _Wait, action: Action, patience: float = PATIENCE) -> bool:
        """Start the size updates and probes in `action`, and wait until one finishes or the request's pause expires.

        Returns False instead if the request has been stuck for `patience` seconds and should give up.
        """
        size = wait.found.size_state()
        now = trio.current_time()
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
        if size.is_unreachable and Action.PROBE in action:
            patience = LATE  # this probe will probably find no path either
        if wait.stuck >= patience:
            return False
        if Action.GROW in action:
            if size.may_leave_gap():
                wait.found.pages().suspect(size.low())  # rule drop_refills
            self._pages.defer(partial(self._grow, wait, size.growth_begun()))
        probes = action & (Action.PROBE | Action.LOCK_INODE)
        if probes and now >= wait.next_probe:
            wait.next_probe = now + wait.pause
            for kind in probes:
                locks_inode = kind is Action.LOCK_INODE
                self._pages.defer(partial(self._probe, wait, size.probe_begun(locks_inode), locks_inode))
        is_stuck = not size.is_progressing()
        with trio.move_on_after(wait.pause):
            await self._step_ended.wait()
        if is_stuck:
            wait.stuck += trio.current_time() - now
        wait.pause = min(2 * wait.pause, LONGEST_PAUSE)
        return True

    async def _grow(self, wait: _Wait, new_size: int) -> None:
        await self.wait_for_readers(wait.found, new_size)
        await self._notifications.grow(wait.ino, new_size)
        wait.found.size_state().grown()
        self._wake()

    async def _drop(self, wait: _Wait, start: int, end: int) -> None:
        await self._pages.drop(wait.ino, start, end)
        wait.found.size_state().count_pending_drop(-1)
        self._wake()

    async def _probe(self, wait: _Wait, probe: Probe, locks_inode: bool) -> None:
        size = wait.found.size_state()
        prober = _Prober(wait.ino, wait.found, probe, locks_inode, trio.Event())

        def blocked() -> None:
            size.probe_blocked(probe)
            self._wake()

        found = await self._own_calls.probe(prober, locks_inode, blocked)
        size.probe_returned(probe, found, prober.arrived.is_set())
        self._wake()

    def _wake(self) -> None:
        self._step_ended.set()
        self._step_ended = trio.Event()

    # -- requests of probes --------------------------------------------------------------------------------------------

    async def probed(self, prober: _Prober) -> tuple[InodeItem, int]:
        """Handle the LOOKUP of a probe: return the inode and size for the reply."""
        prober.arrived.set()
        found = prober.found
        # A thread that only wants the inode lock must not wait for the cluster lock.  It may be serving an
        # announcement, and the node that sent it holds the cluster lock until we respond.
        inode = found.latest
        if inode is None or not prober.locks_inode:
            inode = await self.inode(prober.ino)
            found.replied(inode, True)
        size = None
        if not prober.locks_inode:
            size = found.size_state().probe_arrived(prober.probe)
        if size is None:
            self._notifications.invalidate_attributes(prober.ino)
            return inode, inode.size
        # Rule move_voids_probe.  If the lock moves before the kernel has processed this reply, the invalidation makes
        # it ignore it.
        found.kept = True
        return inode, size

    async def use_inode_lock(self, ino: int, prober: _Prober | None = None) -> None:
        """Update the kernel's size and permissions of a file while the caller of a request holds its inode lock.

        prober: state of the caller if it is a probe
        """
        found = self._known(ino) if prober is None else prober.found
        size = found.size_state()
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
    """Return `inode`, or raise OSError (ESTALE) if it is None.  ESTALE makes the kernel retry the system call."""
    if inode is None:
        raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
    return inode


def _yet_to_run(readers: dict[ThreadProgress, int]) -> dict[ThreadProgress, int]:
    """Return the readers, each with its user ID, that have neither slept nor run since they were first observed."""
    return {reader: uid for reader, uid in readers.items() if not reader.has_run()}
