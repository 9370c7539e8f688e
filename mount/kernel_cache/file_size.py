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
greater one before a probe has cleared that page, and no direct write while one `is_applying`.  A SETATTR that extends
the file clears the page from the old end on, so it is not answered while a READ waits.

At the end of a write the kernel extends its size to the end in the request, which exceeds the file if another mount has
truncated it (`awaits_write`).  A probe under the inode lock comes after that.  But the writer first invalidates the
pages of its range, and so may block on a waiting READ without sending a request.  The reply has made the writer
runnable.  So if a probe finds it asleep, it has either ended or is blocked there, and the size that the probe reads
next `is_settled`.  One READ may then be answered, provisionally: see `page_reads`.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable
from dataclasses import dataclass, field

import trio

from scoutfs.files.inode import Inode
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.host.scheduling import is_asleep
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


@dataclass(slots=True)
class _Probe:
    """Probe of a file.

    inode: the file, as it was when the probes began
    locks_inode: it brings the size with a SETATTR, after the end of all earlier writes
    size, doubts: those of the `CachedInode` at the last reply to the probe; no size before the first
    is_early: at the last reply, the end of a write could still extend the kernel's size
    is_refused: it got no size, and the probes have to begin again
    is_applied: the kernel has received a reply that it cannot ignore
    confirmed_at: `FileState.resizes` when another probe confirmed its size or a smaller one
    replied_at: the same at the last reply
    has_ended: its name is not resolved any more
    has_returned: the kernel has processed all replies
    arrived: set by its first request
    """

    inode: Inode
    locks_inode: bool
    size: int | None = None
    doubts: int = 0
    is_early: bool = False
    is_refused: bool = False
    is_applied: bool = False
    confirmed_at: int | None = None
    replied_at: int | None = None
    has_ended: bool = False
    has_returned: bool = False
    arrived: trio.Event = field(default_factory=trio.Event)

    def end(self) -> None:
        self.has_ended = True

    def returned(self) -> None:
        self.has_ended = self.has_returned = True


class FileSizeCoherency:
    """Tracking of the sizes that the kernel uses.  To be used in one event loop.

    known: returns the state of an inode and creates it if there is none
    generation: returns that of the lock of an inode, 0 while the lock is being revoked
    """

    def __init__(
        self, known: Callable[[int], CachedInode], generation: Callable[[int], int], notifications: Notifications
    ) -> None:
        self._known, self._generation, self._notifications = known, generation, notifications
        self._confirming: dict[int, tuple[trio.Event, trio.CancelScope]] = {}
        self._probes: dict[int, _Probe] = {}
        """Running probes by thread ID."""
        # a blocked probe ends only after a later one has succeeded
        self._threads = trio.CapacityLimiter(math.inf)

    def is_confirmed(self, inode: Inode) -> bool:
        """Return True if the kernel has the size of an inode that was just read under its lock."""
        found = self._known(inode.ino)
        return not found.doubts and found.size == inode.size

    def is_expected(self, inode: Inode) -> bool:
        """Return True if the kernel has the size of an inode, or that before a truncate which it has yet to finish."""
        found = self._known(inode.ino)
        return found.size == inode.size and found.doubts in (0, found.contents().own_doubts)

    # -- changes by this mount -----------------------------------------------------------------------------------------

    def written(self, ino: int, old_size: int, offset: int, found_at: int, length: int) -> None:
        """Record a write, immediately after its operation.  All numbers are bytes.

        old_size: that of the file before the write
        offset: position in the request; at the end of the write the kernel extends its size from there
        found_at: position in the file, which differs for an append with a stale size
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

    def truncated(self, ino: int, old_size: int, size: int) -> None:
        """Record a truncate, immediately after its operation: the kernel keeps its size until it is finished."""
        found = self._known(ino)
        file = found.contents()
        found.contents().resizes += 1
        found.expect_size(old_size)
        had_old_size = found.doubts in (0, file.own_doubts)
        found.expect_size(size)
        file.write_end, file.settled_size, file.own_doubts = 0, None, found.doubts if had_old_size else 0

    def growing(self, ino: int) -> None:
        """Keep the present size in replies until the pages are invalidated: the last cached one ends in zeros.

        Call this immediately after an operation that may have extended the file past the page cache.
        """
        found = self._known(ino)
        file = found.contents()
        if file.size_of_pages is None and file.page_end and not found.doubts:
            file.size_of_pages = found.size

    # -- probes --------------------------------------------------------------------------------------------------------

    async def confirm(self, inode: Inode) -> int:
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
        file.settled_size, file.is_unreachable = None, False
        self._confirming[ino] = done, timeout = trio.Event(), trio.move_on_after(PROBE_TIMEOUT)
        try:
            with timeout:
                async with trio.open_nursery() as nursery:
                    while self._must_keep_size(inode):
                        await trio.sleep(PROBE_INTERVAL)
                    pause, ordered = PROBE_INTERVAL, None
                    while True:
                        # A write changes the kernel's size when it ends, and makes it ignore replies.
                        probe = _Probe(inode, _needs_inode_lock(found) and (ordered is None or ordered.has_ended))
                        ordered = probe if probe.locks_inode else ordered
                        nursery.start_soon(self._probe, probe, nursery.cancel_scope)
                        if not probe.locks_inode:
                            # On a busy host the thread starts late.  That is no refusal, and more would only add load.
                            deadline, timeout.deadline = timeout.deadline, math.inf
                            begun = trio.current_time()
                            with trio.move_on_after(START_TIMEOUT):
                                await probe.arrived.wait()
                            timeout.deadline = deadline + (trio.current_time() - begun) * probe.arrived.is_set()
                        await trio.sleep(pause)
                        pause *= 2
                        if file.writes and not self._generation(ino):
                            # the writer holds the inode lock and waits for the next grant
                            nursery.cancel_scope.cancel()
                            break
            return _used_attempts(file, timeout)
        finally:
            del self._confirming[ino]
            done.set()

    def awaits_write(self, inode: Inode) -> bool:
        """Return True if the kernel may yet extend its size beyond that of a file, at the end of a write."""
        return self._known(inode.ino).contents().write_end > inode.size

    def is_settled(self, inode: Inode) -> bool:
        """Return True if the kernel has the size of a file that `awaits_write`, until the next READ is answered."""
        return self._known(inode.ino).contents().settled_size == inode.size

    def is_overtaken(self, inode: Inode) -> bool:
        """Return True if a file has grown since the kernel took its size from a probe that is still running.

        That probe may block on the page of a READ, and invalidates all pages afterwards.
        """
        resizes = self._known(inode.ino).contents().resizes
        return any(
            # a probe that has blocked after its reply has taken the size
            probe.confirmed_at == resizes
            or (probe.replied_at == resizes and not (probe.is_early or probe.locks_inode) and is_asleep(thread))
            for thread, probe in self._smaller_probes(inode)
        )

    def _smaller_probes(self, inode: Inode) -> list[tuple[int, _Probe]]:
        """Return the probes, with their threads, for which the kernel is processing a size below that of a file."""
        return [
            (thread, probe)
            for thread, probe in list(self._probes.items())
            if probe.inode.ino == inode.ino and not probe.has_returned
            if probe.size is not None and probe.size < inode.size
        ]

    def _must_keep_size(self, inode: Inode, asker: int = 0) -> bool:
        """Return True if the kernel must not get the size of a file yet, from the probe in the thread `asker`."""
        file = self._known(inode.ino).contents()
        return file.provisional > 0 or self.is_overtaken(inode) or self.may_clear_data(inode, asker)

    def may_clear_data(self, inode: Inode, but: int = 0) -> bool:
        """Return True if a probe with a smaller size than that of a file may yet clear the rest of its last page.

        The probe does that before it blocks on anything but that page.
        """
        reads = self._known(inode.ino).contents().page_reads
        return any(
            any(start < (probe.size or 0) < end for start, end in reads) or not is_asleep(thread)
            for thread, probe in self._smaller_probes(inode)
            if thread != but and (probe.is_applied or not probe.locks_inode)
        )

    def is_applying(self, ino: int) -> bool:
        """Return True if the kernel may yet clear the last page of a file for a probe, or has a provisional page.

        May be called in a thread.
        """
        if self._known(ino).contents().provisional:
            return True
        return bool(self._probes) and any(
            probe.inode.ino == ino and probe.size is not None and not (probe.locks_inode or probe.has_returned)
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
        if found.doubts and found.is_open:
            self._notifications.invalidate_attributes(ino)

    def is_probe(self, pid: int) -> bool:
        """Return True for the thread of a probe.  Its requests must not wait for a lock: one is held for them."""
        return pid in self._probes

    def probed(self, pid: int, *, locks_inode: bool = False) -> Inode | None:
        """Return the inode for a reply to the thread `pid`; None if that is no probe, or if its time is over.

        locks_inode: the request is a SETATTR, whose reply the kernel applies after the end of all earlier writes
        """
        probe = self._probes.get(pid)
        if probe is None or probe.has_ended:
            return None
        probe.arrived.set()
        found = self._known(probe.inode.ino)
        if locks_inode:
            is_needed, found.contents().write_end = _needs_inode_lock(found), 0
            if not is_needed:
                return None
        elif probe.locks_inode:
            self.looked_up(probe.inode.ino)
        if found.size > probe.inode.size and self._must_keep_size(probe.inode._replace(size=found.size), pid):
            # a write has extended the file since the probes began
            probe.is_refused = True
            return None
        probe.size, probe.doubts = found.size, found.doubts
        probe.is_early = found.contents().write_end > found.size
        probe.replied_at = found.contents().resizes
        probe.is_applied |= locks_inode
        return probe.inode._replace(size=found.size)

    async def _probe(self, probe: _Probe, probing: trio.CancelScope) -> None:
        """Run one probe, and cancel `probing` if the kernel has the size."""
        found = self._known(probe.inode.ino)
        file = found.contents()
        resizes = file.resizes
        is_waiting = file.write_end > found.size and not file.provisional and is_asleep(file.writer)
        try:
            size = await trio.to_thread.run_sync(self._ask, probe, abandon_on_cancel=True, limiter=self._threads)
        finally:
            probe.end()
        if probe.is_refused:
            probing.cancel()
        elif probe.size is None and self._notifications.has_kernel and not self.is_expected(probe.inode):
            # Without any request no path leads to the mount.  Only the size of the kernel's own truncate is certain.
            file.is_unreachable = True
            probing.cancel()
        elif probe.size is None or (
            probe.doubts == found.doubts
            and not (probe.is_early or file.write_end > found.size)
            and size is not None
            and (probe.is_applied or probe.size <= size <= found.size)
        ):
            found.doubts = file.own_doubts = 0
            for other in list(self._probes.values()):
                if other.inode.ino == probe.inode.ino and other.size is not None and other.size >= found.size:
                    other.confirmed_at = file.resizes
            probing.cancel()
        elif is_waiting and size == found.size and resizes == file.resizes:
            file.settled_size = size
            probing.cancel()

    def _ask(self, probe: _Probe) -> int | None:
        thread = threading.get_native_id()
        self._probes[thread] = probe
        try:
            return self._notifications.probe_size(b"size-%d" % thread, probe.locks_inode, probe.returned)
        finally:
            del self._probes[thread]


def _used_attempts(file: FileState, timeout: trio.CancelScope) -> int:
    """Return the result of `confirm`.  Waiting for slow readers is no refusal by the kernel."""
    return ATTEMPTS if file.is_unreachable else timeout.cancelled_caught and not file.provisional


def _needs_inode_lock(found: CachedInode) -> bool:
    """Return True if a probe has to wait for the end of the last write, or may do so without harm to a READ."""
    file = found.contents()
    return file.write_end > found.size or (file.write_end > 0 and not (file.reading or file.staging))
