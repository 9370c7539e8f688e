"""Coherency of the file size that the kernel uses: reads end there, and the rest of the last page is zeros.

The kernel takes the size from replies with attributes, but not from each.  It ignores a reply while a truncate or an
extending write is in progress, and if the inode was changed or invalidated after the request was sent.  It does not say
so.  Therefore the mount follows the kernel's size:

* `CachedInode.size` is the size of the file in the last reply, and follows the writes and truncates of this kernel.
* `CachedInode.doubts` is not 0 while the kernel may have another size: a reply had a new one, which it may have
  ignored, or it has yet to process the end of a truncate.
* Until the end of a write or a truncate the kernel keeps its size, and fstat(2) may report that in place of the one in
  the reply.  So it is in doubt too if the file had another size before that change.

While the size is in doubt or is not that of the file, no READ for the page cache, no OPEN, and no GETATTR of an open
file is answered.  Their handlers hold the lock of the file and call `confirm`, which *probes*: a thread of this process
looks the file up under a name that only this thread can resolve, and reads the size that the kernel has afterwards.  A
file whose size no other mount changes needs a probe only for the first READ after a truncate.

When the kernel takes a new size it clears the last page behind it, as soon as that page is unlocked.  Bytes that were
written meanwhile would read as zeros.  So an open file gets a new size only from probes, whose end is known: it gets no
greater one before a probe has cleared that page, and no direct write while one `is_applying`.  The kernel also takes
the size of a direct write from any reply that precedes the end of the write.  So it is made to ignore replies while the
file `is_extending`, and a probe brings the attributes when the write has ended.

The kernel cannot ignore a reply to SETATTR, LINK or CREATE, and clears all that a SETATTR adds to its size.  So such a
reply waits until the size is confirmed, and no other size is given until its caller has run (`CachedInode.setter`).

At the end of a write the kernel extends its size to the end in the request, which exceeds the file if another mount has
truncated it (`awaits_write`).  No size is given before a probe has seen that end, or has got the inode lock.

In three cases the size cannot be confirmed before a READ is answered, because something blocks on its page:

* a probe whose size the file has exceeded since.  Further probes repeat that size.
* the caller of a truncate or fallocate, which clears the page from the old end on before it extends the size.  If
  another mount has resized the file too, that would clear data, and the READ has to fail.
* the writer, in kernels that invalidate its range before they extend the size.  The reply has made it runnable, so if
  it is asleep and its end cannot be seen, it is blocked there.

The size that a probe reads then is *settled* until the next READ is answered, provisionally: see `page_reads`.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import partial

import trio

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode import AnyInode, Inode, read_inode
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.host.scheduling import is_asleep, is_blocked, wait_for_progress
from scoutfs.mount.kernel_cache.inode_state import CachedInode, FileState

PROBE_TIMEOUT = 0.25
"""Seconds for which a lock is held for probes: the request that makes the kernel ignore them may need another mode."""
START_TIMEOUT = 2.0
"""Seconds that a probe may take until its first request.  They do not count for `PROBE_TIMEOUT`."""
ATTEMPTS = 8
"""Number of times that the probes of a request may time out, before it gives up."""
PROBE_INTERVAL = 0.004
"""Seconds until the second probe starts; doubled for each further one.

A probe that brings a smaller size blocks on the pages behind it, which a pending READ keeps locked.  The next one finds
the new size and does not block.
"""


class _Kind(Enum):
    """Effect of a probe on the kernel's size."""

    OBSERVES = auto()
    """None."""
    APPLIES = auto()
    """The reply to a LOOKUP brings it, unless the kernel ignores that."""
    LOCKS_INODE = auto()
    """None.  Its SETATTR follows all earlier writes, and holds off later ones while the size is in doubt."""


@dataclass(slots=True)
class _Probe:
    """Probe of a file.

    inode: the file, as it was when the probes began
    read: returns it as it is now, unless the probe has ended; this mount may have changed it
    blocked_at: `FileState.resizes` when the last writer was found blocked, otherwise None
    size, doubts: the size in the last reply that the kernel may apply, or None, and `CachedInode.doubts` then
    is_final: that was the size of the file, and no write could extend it any more
    ended: set when its name is not resolved any more
    has_returned: the kernel has processed all replies
    arrived, locked: set by its first request, and by its SETATTR
    """

    inode: AnyInode
    read: Callable[[], Awaitable[Inode | None]]
    kind: _Kind
    blocked_at: int | None = None
    size: int | None = None
    doubts: int = 0
    is_final: bool = False
    has_returned: bool = False
    arrived: trio.Event = field(default_factory=trio.Event)
    locked: trio.Event = field(default_factory=trio.Event)
    ended: trio.Event = field(default_factory=trio.Event)

    @property
    def has_ended(self) -> bool:
        return self.has_returned or self.ended.is_set()

    def returned(self) -> None:
        self.has_returned = True


class FileSizeCoherency:
    """Tracking of the sizes that the kernel uses.  To be used in one event loop.

    known: returns the state of an inode and creates it if there is none
    """

    def __init__(self, client: VolumeClient, known: Callable[[int], CachedInode], notifications: Notifications) -> None:
        self._client, self._known, self._notifications = client, known, notifications
        self._confirming: dict[int, tuple[trio.Event, trio.CancelScope]] = {}
        self._probes: dict[int, _Probe] = {}
        """Running probes by thread ID."""
        # a blocked probe ends only after a later one has succeeded
        self._threads = trio.CapacityLimiter(math.inf)

    def is_confirmed(self, inode: AnyInode) -> bool:
        """Return True if the kernel has the size of an inode that was just read under its lock."""
        found = self._known(inode.ino)
        return not found.doubts and found.size == inode.size

    def is_expected(self, inode: AnyInode) -> bool:
        """Return True if the kernel has the size of an inode, or that before a truncate which it has yet to finish."""
        found = self._known(inode.ino)
        return found.size == inode.size and found.doubts in (0, found.contents().own_doubts)

    # -- changes by this mount -----------------------------------------------------------------------------------------

    def written(self, ino: int, old_size: int, offset: int, found_at: int, length: int, *, direct: bool) -> None:
        """Record a write, immediately after its operation.  All numbers are bytes.

        old_size: that of the file before the write
        offset: position in the request; at the end of the write the kernel extends its size from there
        found_at: position in the file, which differs for an append with a stale size
        direct: the write has bypassed the page cache
        """
        found = self._known(ino)
        found.contents().resizes += 1
        found.expect_size(old_size)
        if found_at != offset:
            found.size = found_at + length
            found.doubts += 1
        found.size = max(found.size, found_at + length)
        file = found.contents()
        file.write_start, file.write_end, file.writer, file.settled_size = offset, offset + length, 0, None
        file.resizer = 0
        file.extends = direct and found_at + length > old_size

    def truncated(self, ino: int, old_size: int, size: int) -> None:
        """Record a truncate or fallocate, immediately after its operation: the kernel keeps its size until the end."""
        found = self._known(ino)
        file = found.contents()
        found.contents().resizes += 1
        found.expect_size(old_size)
        had_old_size = found.doubts in (0, file.own_doubts)
        found.expect_size(size)
        file.settled_size, file.own_doubts = None, found.doubts if had_old_size else 0

    def growing(self, ino: int) -> None:
        """Keep the present size in replies until the pages are invalidated: the last cached one ends in zeros.

        Call this immediately after an operation that may have extended the file past the page cache.
        """
        found = self._known(ino)
        file = found.contents()
        if file.size_of_pages is None and file.page_end and not found.doubts:
            file.size_of_pages = found.size

    # -- probes --------------------------------------------------------------------------------------------------------

    async def confirm(self, held: HeldLock, inode: AnyInode) -> int:
        """Try for `PROBE_TIMEOUT` to make the kernel use the size of an inode that was just read under its lock.

        The caller holds the lock meanwhile.  Then it reads the inode again and calls `is_confirmed`.  Returns the
        attempts that are used up: 1 after a timeout, all if no path leads to the mount.  The probes also end if the
        lock has to be released first.
        """
        ino = inode.ino
        found = self._known(ino)
        file = found.contents()
        if ino in self._confirming:
            done, timeout = self._confirming[ino]
            await done.wait()
            return _used_attempts(file, timeout)
        found.expect_size(inode.size)
        file.is_unreachable = False
        if file.settled_size != self._size_to_give(ino):
            file.settled_size = None
        self._confirming[ino] = done, timeout = trio.Event(), trio.move_on_after(PROBE_TIMEOUT)
        try:
            with timeout:
                async with trio.open_nursery() as nursery:
                    read = partial(nursery.start, self._read, held, ino)
                    await self._start_probes(partial(_Probe, inode, read), ino, nursery, timeout)
            return _used_attempts(file, timeout)
        finally:
            del self._confirming[ino]
            done.set()

    async def _read(self, held: HeldLock, ino: int, task_status: trio.TaskStatus[Inode | None]) -> None:
        """Read an inode for a request of a probe.  The nursery keeps the lock held until that is done."""
        task_status.started(await held.ask(read_inode, ino, self._client.fmt_vers))

    async def _start_probes(
        self, new_probe: Callable[..., _Probe], ino: int, nursery: trio.Nursery, timeout: trio.CancelScope
    ) -> None:
        """Start probes until one cancels the nursery."""
        found = self._known(ino)
        file = found.contents()
        pause, locking = PROBE_INTERVAL, None
        while self._client.generation(ino) or not (file.writes or (file.reading and not found.doubts)):
            if found.doubts and (setter := found.setter):
                with _untimed(timeout):
                    await wait_for_progress([setter])
                    if found.setter == setter:
                        found.setter = 0
            size, is_stuck = self._size_to_give(ino), False
            is_locking = locking is not None and not locking.has_ended
            # the caller of the request may hold the inode lock itself, as in setxattr(2)
            if size is not None and (file.write_end > size or (is_locking and file.extends)):
                with _untimed(timeout):
                    is_stuck = await self._observe_write(new_probe(_Kind.OBSERVES))
            is_due = found.doubts or locking is None or locking.has_ended or not (file.extends or locking.is_final)
            if self._needs_inode_lock(ino) and not is_locking:
                locking = new_probe(_Kind.LOCKS_INODE)
                nursery.start_soon(self._apply, locking, nursery.cancel_scope)
            elif size is not None and (file.write_end <= size or is_stuck) and is_due:
                probe = new_probe(_Kind.APPLIES, file.resizes if is_stuck else None)
                nursery.start_soon(self._apply, probe, nursery.cancel_scope)
                with _untimed(timeout):
                    await probe.arrived.wait()
            with trio.move_on_after(PROBE_INTERVAL if size is None else pause):
                await (trio.sleep_forever() if locking is None or locking.locked.is_set() else locking.locked.wait())
            pause *= 1 if size is None else 2
        # a writer holds the inode lock, and waits for the next grant or for a READ that does
        nursery.cancel_scope.cancel()

    async def _observe_write(self, probe: _Probe) -> bool:
        """Record the end of the last write if the kernel's size shows it; return True if the writer is blocked."""
        file = self._known(probe.inode.ino).contents()
        resizes, is_waiting = file.resizes, not file.provisional and is_asleep(file.writer)
        size = await self._run(probe)
        if resizes != file.resizes:
            return False
        if size is not None and 0 < file.write_end <= size and (is_waiting or size == file.write_end):
            file.write_ended()
        return is_waiting and file.write_end > 0

    def awaits_write(self, inode: AnyInode) -> bool:
        """Return True if the kernel may yet extend its size beyond that of a file, at the end of a write."""
        return self._known(inode.ino).contents().write_end > inode.size

    def _size_to_give(self, ino: int, prober: int = 0) -> int | None:
        """Return the size that the probe in the thread `prober` may give to the kernel; None if it has to wait.

        A probe clears the rest of its last page before it blocks on anything but that page.
        """
        found = self._known(ino)
        file = found.contents()
        if file.provisional or file.size_of_pages is not None or (found.doubts and found.setter):
            return None
        smaller = {
            thread: probe.size
            for thread, probe in list(self._probes.items())
            if probe.inode.ino == ino and thread != prober and not probe.has_returned
            if probe.size is not None and probe.size < found.size
        }
        if blocked := [size for size in smaller.values() if any(at < size < end for at, end in file.page_reads)]:
            return min(blocked)
        return found.size if all(is_asleep(thread) for thread in smaller) else None

    def _needs_inode_lock(self, ino: int) -> bool:
        """Return True if a probe has to wait for the end of the last write, or may do so without harm to a READ."""
        found = self._known(ino)
        file = found.contents()
        size = self._size_to_give(ino)
        is_harmless = not (found.doubts and (file.reading or file.staging))
        return file.write_end > (found.size if size is None else size) or (
            is_harmless and (file.write_end > 0 or file.extends)
        )

    def is_applying(self, ino: int) -> bool:
        """Return True if the kernel may yet clear the last page of a file for a probe, or has a provisional page.

        May be called in a thread.
        """
        if self._known(ino).contents().provisional:
            return True
        return bool(self._probes) and any(
            probe.inode.ino == ino and probe.size is not None and not probe.has_returned
            for probe in list(self._probes.values())
        )

    def earlier_writes_ended(self, ino: int) -> None:
        """Record that the kernel has processed the end of all earlier writes: a later one holds the inode lock."""
        self._known(ino).contents().write_end = 0

    async def wait_until_applied(self, ino: int) -> None:
        """Wait until no probe `is_applying`, for a write that holds the inode lock."""
        self.earlier_writes_ended(ino)
        while self.is_applying(ino):
            await trio.sleep(PROBE_INTERVAL)

    def looked_up(self, ino: int) -> None:
        """Make the kernel ignore the pending reply to a lookup if it may have a new size for an open file."""
        found = self._known(ino)
        if (found.doubts and found.is_open) or found.is_extending:
            self._notifications.invalidate_attributes(ino)

    def is_probe(self, pid: int) -> bool:
        """Return True for the thread of a probe.  Its requests must not wait for a lock: one is held for them."""
        return pid in self._probes

    async def locked(self, pid: int) -> Inode | None:
        """Return the inode for the reply to a SETATTR of the probe in the thread `pid`; None if it gets no reply."""
        probe = self._probes.get(pid)
        if probe is None or probe.has_ended:
            return None
        found = self._known(probe.inode.ino)
        found.contents().write_ended()
        inode = await probe.read()
        probe.locked.set()
        if found.doubts or probe.has_ended or inode is None:
            # otherwise the next append would begin at a stale offset again
            await probe.ended.wait()
            return None
        probe.is_final, found.setter = True, pid
        return inode._replace(size=found.size)

    async def probed(self, pid: int) -> AnyInode | None:
        """Return the inode for a reply to the thread `pid`; None if that is no probe, or if its time is over."""
        probe = self._probes.get(pid)
        if probe is None or probe.has_ended:
            return None
        probe.arrived.set()
        ino = probe.inode.ino
        found = self._known(ino)
        file = found.contents()
        if probe.kind is not _Kind.APPLIES:
            self._notifications.invalidate_attributes(ino)
            return probe.inode
        inode = await probe.read()
        size = self._size_to_give(ino, pid)
        if inode is None or probe.has_ended or size is None:
            return None
        if file.write_end > size and probe.blocked_at != file.resizes:
            # a write has overtaken the probe, and its end has to be seen first
            return None
        found.doubts += size != found.size
        if size != file.settled_size:
            file.settled_size = None
        probe.size, probe.doubts, probe.is_final = size, found.doubts, file.write_end <= size == found.size
        return inode._replace(size=size)

    async def _apply(self, probe: _Probe, probing: trio.CancelScope) -> None:
        """Run a probe that gives the kernel attributes, and cancel `probing` if no further one is of use."""
        found = self._known(probe.inode.ino)
        file = found.contents()
        resizes = file.resizes
        size = await self._run(probe)
        if not probe.arrived.is_set():
            # No path leads to the mount.  Only the size of the kernel's own truncate is certain.
            file.is_unreachable = self._notifications.has_kernel and not self.is_expected(probe.inode)
            if not file.is_unreachable:
                found.doubts = file.own_doubts = 0
            probing.cancel()
        elif probe.kind is _Kind.LOCKS_INODE and probe.is_final and not found.doubts:
            probing.cancel()
        elif probe.size is None or size is None:
            return
        elif probe.is_final and probe.doubts == found.doubts and file.write_end <= found.size:
            if probe.size <= size <= found.size:
                found.doubts, file.own_doubts, file.settled_size = 0, 0, None
                probing.cancel()
            elif size < probe.size and found.doubts == file.own_doubts and resizes == file.resizes:
                file.settled_size = size
                probing.cancel()
            elif file.page_reads and is_blocked(file.resizer):
                probing.cancel()
        elif size == probe.size and resizes == file.resizes and (file.write_end > size or size < found.size):
            file.settled_size = size
            probing.cancel()

    async def _run(self, probe: _Probe) -> int | None:
        """Return the size that the kernel has after a probe; None if that has failed."""
        try:
            return await trio.to_thread.run_sync(self._ask, probe, abandon_on_cancel=True, limiter=self._threads)
        finally:
            probe.ended.set()

    def _ask(self, probe: _Probe) -> int | None:
        thread = threading.get_native_id()
        self._probes[thread] = probe
        try:
            return self._notifications.probe_size(b"size-%d" % thread, probe.kind is _Kind.LOCKS_INODE, probe.returned)
        finally:
            del self._probes[thread]


def _used_attempts(file: FileState, timeout: trio.CancelScope) -> int:
    """Return the result of `confirm`.  Waiting for slow readers is no refusal by the kernel."""
    return ATTEMPTS if file.is_unreachable else timeout.cancelled_caught and not file.provisional


@contextmanager
def _untimed(timeout: trio.CancelScope) -> Iterator[None]:
    """Stop a timeout for up to `START_TIMEOUT`.  On a busy host a thread starts late, and more would only add load."""
    remaining, timeout.deadline = timeout.deadline - trio.current_time(), math.inf
    with trio.move_on_after(START_TIMEOUT) as start:
        yield
    timeout.deadline = trio.current_time() + (0 if start.cancelled_caught else remaining)
