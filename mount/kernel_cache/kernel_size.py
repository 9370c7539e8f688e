# cython: annotation_typing=False, auto_pickle=False
"""The size that the kernel has for a regular file, and what must happen before a reply.  Pure.

The kernel pads the last page with zeros, ends reads at its size, and clears its pages from a new size on.  It does not
say when it has processed a reply, so its size is known only within bounds.  These change it:

    write         raises it to the end in the request, at some time after the reply; through the page cache it first
                  clears the gap from the size that it has found
    SETATTR, LINK set it and clear the pages past it, at some time after the reply
    attributes    the same, unless the kernel ignores them: after an invalidation, or during a write or a truncate
    STORE         raises it at once, and clears nothing

So no other reply may change the size of an open file: the mount *grows* it by STORE, and shrinks it by a *probe*, a
lookup by one of its own threads that then reads the size.  Spec 05 §10.6 has the reasons for the rules.
"""

from __future__ import annotations

from enum import Enum, Flag, auto

_NEVER = 2**63 - 1
_LOCK_TRIES = 3
"""Number of probes that wait for the inode lock.  Then its holder is probably lseek(2), which waits for them."""


class Need(Enum):
    """Kind of reply."""

    PAGES = auto()
    """Data for the page cache: the kernel must never show its padding, nor what it clears."""
    SIZE = auto()
    """Attributes or a file handle: the kernel must have the size."""
    SET = auto()
    """A size that the kernel cannot ignore: it must not be greater than the kernel's, which would clear the gap."""
    GROWTH = auto()
    """An announcement of another mount: the kernel must have at least the size."""
    WRITE = auto()
    """The end of a direct write."""


class Action(Flag):
    """Next steps for a reply.  Without any, it waits for the next event."""

    WAIT = 0
    ANSWER = auto()
    DROP_PAGES = auto()
    """After the reply: they have data past the kernel's size, which it may clear."""
    GROW = auto()
    PROBE = auto()
    LOCK_INODE = auto()
    """Take the kernel's inode lock, which ends all earlier changes and holds off later ones."""


Access = tuple[int, int, int, int]
"""Mode, owner, group and link count: the attributes by which the kernel permits calls."""


class Probe:
    """Probe, or an attempt to take the inode lock.

    cut: size that it has given to the kernel
    raised: greatest size that the kernel may have got since it began
    is_blocked: its thread sleeps on a lock of the kernel
    """

    def __init__(self) -> None:
        self.cut, self.raised, self.is_blocked = _NEVER, 0, False


class KernelSize:
    """Bounds of the kernel's size, in bytes.  A *thread* is the ID of a caller, 0 if it is in another pid namespace.

    size: that of the file when it was last seen
    setter: thread that may have yet to process a size that the kernel cannot ignore, or -1
    is_unreachable: the last probe has found no path to the mount
    has_access: the kernel has the file's `Access`.  It ignores that with the size, so a probe brings it too.
    """

    def __init__(self, size: int, access: Access) -> None:
        self._access, self.has_access = access, True
        self.size = self._low = self._high = size
        self._promised = size  # `_low` once the kernel has processed all replies
        self._hidden_from, self._hiding = _NEVER, 0
        self._has_lock, self.is_unreachable = True, False
        self._cached_writers = self._writes = self._write_end = self._writer = self._failed_writer = 0
        self.setter, self._set_size, self._set_cut = -1, 0, _NEVER
        self._growing = self._doomed = self._lock_tries = self._drops = self._drops_awaited = 0
        self._growth_kept = 0  # the part of `_growing` that no reply since can have undone
        self._owed = 0  # a size that programs may rely on, although the kernel has not got it
        self._probes: tuple[Probe, ...] = ()
        self._locker: Probe | None = None
        self._is_inode_locked = self._is_changing = False

    def successor(self) -> KernelSize:
        """Return the state for the mount's next life, in which the file is not open: only the bounds remain."""
        successor = KernelSize(min(self._low, self._cut()), self._access)
        successor.attributes_answered(self._ceiling())
        return successor

    # -- decisions -----------------------------------------------------------------------------------------------------

    def action(self, need: Need, end: int = 0, is_late: bool = False) -> Action:
        """Return what to do next for a reply; the file was just seen.

        end: for PAGES their end, for SIZE the result of `size_requested`
        is_late: all steps were blocked for a while, perhaps on this request
        """
        if need is Need.PAGES:
            limit = min(self.size, self._cut())
            if limit < end and limit < self._ceiling():
                return self._shrink(limit)
            if self._low >= min(end, self.size):
                return Action.ANSWER
            action = self._grow(False)
            if is_late and action is not Action.GROW and (self._cut() < _NEVER or self.may_leave_gap()):
                return (
                    action
                    if self._hiding or self._growing or self._low < self._owed
                    else Action.ANSWER | Action.DROP_PAGES
                )
            return action
        if need is not Need.WRITE and self._low < min(end if need is Need.SIZE else _NEVER, self.shown()):
            return self._grow(need is Need.SET or is_late)
        if need is Need.SIZE:
            return self._shrink(self.size) if self._high > self.size or not self.has_access else Action.ANSWER
        return Action.WAIT if self.is_probe_clearing() or (need is Need.SET and self._growing) else Action.ANSWER

    def _grow(self, has_lock: bool) -> Action:
        # a writer whose request is here has cleared its gap, and the next one is behind the locker
        is_queued = self._writes > 0 and self._locker is not None and self._locker.is_blocked
        if self.setter >= 0 or (self.may_leave_gap() and not (has_lock or is_queued or self.is_unreachable)):
            return self._lock_inode()
        is_due = self._low < self.shown() and not (self._growing or self._doomed or self.is_probe_clearing())
        return Action.GROW if is_due else Action.WAIT

    def _shrink(self, limit: int) -> Action:
        if self._low < self.size < self._high and self._cut() == _NEVER:
            return self._grow(False)  # a probe must not raise the size
        needs_lock = self._cached_writers or self._writes or self._write_end or self._set_size > limit
        action = self._lock_inode() if needs_lock else Action.WAIT
        may_probe = not needs_lock or self._is_inode_locked or self._lock_tries > 0
        is_of_use = self._high > limit or not self.has_access
        if may_probe and is_of_use and not self._growing and all(one.is_blocked for one in self._probes):
            action |= Action.PROBE
        return action

    def _lock_inode(self) -> Action:
        return Action.LOCK_INODE if self._locker is None else Action.WAIT

    def may_leave_gap(self) -> bool:
        """Return True if a writer may have found a size below the file's, and may yet clear the last page from it."""
        is_locked = self._is_inode_locked or self._is_changing
        return self._cached_writers > 0 and self._promised < self.size and not is_locked

    def would_expose(self, size: int) -> bool:
        """Return True if a size could show bytes that the kernel has cleared in a page that is yet to be dropped."""
        return self._doomed > 0 and size > self._low

    def low(self) -> int:
        """Return the least size that the kernel may have."""
        return self._low

    def shown(self) -> int:
        """Return the size for replies.  A direct write counts only when the old last page is gone."""
        return min(self.size, self._hidden_from)

    def is_exact(self) -> bool:
        """Return True if the kernel has the size, so that attributes change nothing whenever it processes them."""
        return self._low == self.size == self._ceiling()

    def is_expected(self) -> bool:
        """Return True if the kernel has the size once it has processed all replies."""
        return self._promised == self.size == self._ceiling()

    def is_probe_clearing(self) -> bool:
        """Return True if the kernel may yet clear pages for a probe."""
        return len(self._probes) > 0 and min([one.cut for one in self._probes]) < _NEVER

    def is_progressing(self) -> bool:
        """Return True if a step has begun that is not blocked."""
        lockers = () if self._locker is None or self._is_inode_locked else (self._locker,)
        return self._growing > 0 or not all(one.is_blocked for one in self._probes + lockers)

    def grace_period(self, size: int) -> int:
        """Return 0 if the kernel may get a size now, otherwise the argument for `readers_ran`.

        A reader takes a page first and the size afterwards.  So it may still hold the padding of a dropped page.
        """
        return self._drops if size > self._low and self._drops > self._drops_awaited else 0

    def may_be(self, size: int) -> bool:
        """Return True if the kernel may have a size."""
        return self._low <= size <= self._ceiling()

    def has_failed(self, thread: int) -> bool:
        """Return True, once, if the last write with O_DIRECT of a thread has failed."""
        failed_writer, self._failed_writer = self._failed_writer, 0
        return 0 < thread == failed_writer

    def _ceiling(self) -> int:
        """Return the greatest size that the kernel has or will get without a further step of the mount."""
        return max(self._high, self._write_end, self._set_size, self._growing)

    def _cut(self) -> int:
        """Return the least offset from which the kernel may yet clear pages."""
        return min([self._set_cut] + [one.cut for one in self._probes])

    # -- events of the file --------------------------------------------------------------------------------------------

    def seen(self, size: int) -> None:
        """Record the size of the file, which was just read or changed under its lock."""
        self.size, self._has_lock = size, True
        self._owed = min(self._owed, size) if self._low < self._owed else 0

    def access_seen(self, access: Access, is_open: bool) -> None:
        """Record these attributes of the file, for a reply.  Only a probe shows that the kernel has not ignored it."""
        is_trusted = not is_open or (self.is_unreachable and self.is_exact())
        self._access, self.has_access = access, is_trusted or (self.has_access and _covers(self._access, access))

    def permissions(self) -> tuple[int, int, int]:
        """Return the mode, owner and group that were seen last."""
        return self._access[:3]

    def announced(self, size: int) -> None:
        """Record that another mount has extended the file.  What was seen under a later grant of the lock is newer."""
        if not self._has_lock:
            self.size = max(self.size, size)

    def growth_missed(self) -> None:
        """Record the response to an announcement whose size the kernel lacks.  It would drop stores past its own."""
        self._owed = self.size

    def lock_revoked(self) -> None:
        """Record that the mount has lost the lock, and the kernel all pages."""
        self._has_lock, self._hidden_from = False, _NEVER

    def reset(self) -> None:
        """Record that there is no kernel."""
        self.inode_lock_seen()
        self._low = self._promised = self._high = self.size
        self.has_access = True

    def pages_dropped(self) -> None:
        """Record that an invalidation of pages begins or has ended."""
        self._drops += 1

    def readers_ran(self, grace_period: int) -> None:
        """Record that no reader holds a page from before a `grace_period`."""
        self._drops_awaited = max(self._drops_awaited, grace_period)

    def handles_counted(self, changers: int, cached_writers: int) -> None:
        """Record the number of handles with write access, and of those that write through the page cache."""
        self._cached_writers = cached_writers
        if not changers:
            self._write_ended()

    # -- events of requests --------------------------------------------------------------------------------------------

    def attributes_answered(self, size: int) -> None:
        """Record a reply with a size that the kernel may or may not take."""
        self._may_fall_to(size)
        self._may_rise_to(size)

    def size_requested(self) -> int:
        """Record a request that needs the size, and return that.  What a probe has seen earlier may not hold."""
        self._may_rise_to(self._ceiling())
        return self.shown()

    def thread_seen(self, thread: int) -> None:
        """Record that a thread has returned from its earlier system calls."""
        if 0 < thread == self.setter:
            self.set_ended()
        if 0 < thread == self._writer and self._write_end:
            self._write_ended()

    def inode_lock_seen(self) -> None:
        """Record that a caller holds the inode lock, and not for a write: all earlier changes have ended."""
        self.set_ended()
        self._write_ended()

    def changing(self, is_pending: bool) -> None:
        """Record that a SETATTR or FALLOCATE begins or ends.  Its caller keeps all writers from the inode lock."""
        self.inode_lock_seen()
        self._is_changing = is_pending

    def set_answered(self, thread: int, is_setattr: bool) -> int:
        """Record a reply whose size the kernel may take at any later time, and return that size.

        is_setattr: it certainly does; that of a LINK or CREATE it may ignore
        """
        self.attributes_answered(self.size)
        self.setter, self._set_cut, self._set_size = thread, self._low, self.size if is_setattr else self._high
        if is_setattr:
            self._promised, self.has_access = self.size, True
        return self.size

    def setter_blocked(self) -> None:
        """Record that the `setter` sleeps: it has set the size, and may be waiting for a page to clear."""
        self._high = self._set_size

    def set_ended(self) -> None:
        """Record that the `setter` has processed its reply."""
        if self.setter >= 0:
            self._drops += 1
            self._may_rise_to(self._set_size)
            self._low, self._high = self._promised, self._set_size
            self.setter, self._set_size, self._set_cut = -1, 0, _NEVER

    def write_arrived(self, thread: int) -> None:
        """Record a WRITE of a program.  The kernel splits large calls, and raises its size only at their end."""
        self.set_ended()
        if thread != self._writer:
            self._write_ended()
        if not self._writes:
            self._failed_writer = 0
        self._writes, self._writer = self._writes + 1, thread

    def written(self, size: int, end: int) -> None:
        """Record the operation of a write: the file's new size, and the end of the bytes as the kernel places them."""
        self.seen(size)
        self._write_end, self._promised = max(self._write_end, end), max(self._promised, end)
        self._may_rise_to(end)

    def hide(self, old_size: int) -> None:
        """Record that a direct write has extended the file, while the kernel may have the old last page."""
        self._hiding, self._hidden_from = self._hiding + 1, min(self._hidden_from, old_size)

    def write_answered(self, has_hidden: bool, has_failed: bool) -> None:
        """Record the reply to a WRITE of a program; `has_failed` only with O_DIRECT."""
        self._writes, self._hiding = self._writes - 1, self._hiding - has_hidden
        if not self._hiding:
            self._hidden_from = _NEVER
        if has_failed:
            self._failed_writer = self._writer

    def _write_ended(self) -> None:
        if self._write_end:
            self._may_rise_to(self._write_end)
            self._low, self._write_end = self._promised, 0

    # -- events of the mount's own steps -------------------------------------------------------------------------------

    def pages_doomed(self, change: int) -> None:
        """Record that `Action.DROP_PAGES` has begun (1) or has ended (-1)."""
        self._doomed += change

    def growth_begun(self) -> int:
        """Record `Action.GROW`, and return the size for the kernel."""
        self._growing = self._growth_kept = self.shown()
        return self._growing

    def grown(self) -> None:
        """Record that the kernel has raised its size."""
        self._may_rise_to(self._growing)
        if self._cut() == _NEVER:
            self._low, self._promised = max(self._low, self._growth_kept), max(self._promised, self._growth_kept)
        self._growing = 0

    def probe_begun(self, locks_inode: bool) -> Probe:
        """Record `Action.PROBE` or `Action.LOCK_INODE`."""
        probe = Probe()
        if locks_inode:
            self._locker = probe
        else:
            self._probes += (probe,)
        return probe

    def probe_arrived(self, probe: Probe, is_eof_read: bool) -> int | None:
        """Record the LOOKUP of a probe; return the size that the kernel may take, None if the probe only observes.

        Without the inode lock the kernel would also clear bytes that a writer has just copied into the last page.
        It clears nothing for the size that it has, so a new mode or owner need not wait for a blocked writer.

        is_eof_read: a READ of that page is pending, which a writer may be waiting for
        """
        self._lock_tries += self._locker is not None and not self._is_inode_locked
        has_no_writer = not self._cached_writers or (self._lock_tries > _LOCK_TRIES and not is_eof_read)
        is_safe = self._is_inode_locked or (has_no_writer and not self._writes)
        if not is_safe or self._low < min(self.size, self._ceiling()):
            return self.size if self.is_exact() else None
        probe.cut = min(self.size, self._low)
        self._may_fall_to(probe.cut)
        return probe.cut

    def probe_blocked(self, probe: Probe) -> None:
        """Record that the thread of a probe sleeps on a lock of the kernel."""
        probe.is_blocked = True
        self._lock_tries += probe is self._locker and not self._is_inode_locked

    def inode_locked(self) -> None:
        """Record that the caller of a request holds the inode lock, until `inode_unlocked`."""
        self.inode_lock_seen()
        self._is_inode_locked, self._lock_tries = True, 0

    def inode_unlocked(self, probe: Probe | None) -> None:
        """Record the reply that releases the inode lock; `probe` if that was one of `Action.LOCK_INODE`."""
        self._locker, self._is_inode_locked = None if probe is self._locker else self._locker, False
        self._lock_tries = int(self._locker is not None and self._locker.is_blocked)  # it may be behind lseek(2)

    def probe_returned(self, probe: Probe, found: tuple[int, int, int, int, int] | None, has_arrived: bool) -> None:
        """Record the end of a probe, and the size and access that it has read from the kernel, if any."""
        self.is_unreachable = not has_arrived
        if probe is self._locker:
            self._locker, self._lock_tries = None, self._lock_tries + 1
        elif probe in self._probes:
            self._probes = tuple([one for one in self._probes if one is not probe])
            self._drops += probe.cut < _NEVER
            if found is not None:
                self._high = min(self._high, max(found[0], probe.raised))
                self.has_access = _covers(found[1:], self._access)

    def _may_fall_to(self, size: int) -> None:
        self._low, self._promised = min(self._low, size), min(self._promised, size)
        self._growth_kept = min(self._growth_kept, size)
        if self.setter >= 0:
            self._set_cut = min(self._set_cut, size)

    def _may_rise_to(self, size: int) -> None:
        self._high = max(self._high, size)
        for probe in self._probes:
            probe.raised = max(probe.raised, size)


def _covers(kernels: Access, files: Access) -> bool:
    """The kernel counts its own unlinks, and too many links do no harm."""
    return kernels[:3] == files[:3] and kernels[3] >= files[3]
