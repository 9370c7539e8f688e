# cython: annotation_typing=False, auto_pickle=False
"""Bounds on the size that the kernel has cached for a regular file, and the steps that make a reply safe.  Pure.

The kernel pads the last page of a file with zeros, and ends reads at its cached size.  When that size changes, it
clears (zeroes or removes) the cached pages past the new EOF.  It does not report when it has processed a reply, so the
node knows the kernel's size only within bounds.  Four things change that size:

    write          raises it to the end of the request, some time after the reply.  A write through the page cache
                   first clears the *gap* between the size that it found and its own offset.  A direct write within
                   that size may be *asynchronous*: it holds no inode lock while in flight, and never raises the size.
    SETATTR, LINK  set it and clear the pages past it, some time after the reply
    attributes     do the same, except that the kernel ignores them after an invalidation, or during a write or truncate
    STORE          raises it immediately, and clears nothing

The node therefore lets no other reply change the size of an open file.  It *grows* the size with a STORE notification.
It shrinks the size with a *probe*: one of its own threads looks the file up, and then reads the size back.

`size_rules` states the rules that this module cites by name.
"""

from __future__ import annotations

from enum import Enum, Flag, auto

_NEVER = 2**63 - 1
"""Offset that stands for "none": it is past the end of every file."""


class Need(Enum):
    """Kind of pending reply.  Each kind places a different requirement on the kernel's cached file size."""

    PAGES = auto()
    """Data for the page cache.  Programs must never see the padding past EOF, or bytes that the kernel has zeroed."""
    SIZE = auto()
    """Attributes or a file handle.  The kernel must already have the file's size."""
    SET = auto()
    """A reply whose size the kernel cannot ignore.  If that raised the cached size, the kernel would clear the gap."""
    GROWTH = auto()
    """The response to another node's announcement.  The kernel must have at least the announced size."""
    WRITE = auto()
    """The reply to a direct write.  No probe may be about to clear pages."""


class Action(Flag):
    """Next steps for a pending reply."""

    WAIT = 0
    """Wait for the next event, and ask again."""
    ANSWER = auto()
    """Send the reply."""
    DROP_PAGES = auto()
    """Invalidate the pages after the reply, because the kernel may zero their data past its cached size."""
    GROW = auto()
    """Raise the kernel's size with a STORE notification."""
    PROBE = auto()
    """Start a probe."""
    LOCK_INODE = auto()
    """Take the kernel's inode lock, which waits for earlier size changes and holds off later ones."""


Access = tuple[int, int, int, int]
"""Mode, owner, group and link count: the attributes that the kernel uses to permit or refuse calls."""


class Probe:
    """Probe in flight, or an attempt to take the inode lock.

    cut: size that the probe gave the kernel, which may still clear pages from there on; `_NEVER` if it gave none
    raised: largest size that the kernel may have received since the probe began
    is_blocked: the probe's thread is asleep on a kernel lock
    """

    def __init__(self) -> None:
        self.cut = _NEVER
        self.raised = 0
        self.is_blocked = False


class KernelSize:
    """State machine that tracks the kernel's size of one file.

    Request handlers report events, and call `action` until their reply is safe.  Sizes and offsets are in bytes.  A
    *thread* is the thread ID of a caller, or 0 for a caller in another PID namespace.

    The bounds are ordered: `_low <= _promised <= _ceiling()`.  The first inequality follows from this code alone, and
    is asserted.  The second also depends on the order of the kernel's requests and on the sizes that probes read back,
    so only the model of Linux in the tests checks it.
    """

    def __init__(self, size: int, access: Access) -> None:
        # The file.
        self.size = size
        """Size of the file in bytes, as this node last saw it."""
        self._access = access
        """Mode, owner, group and link count of the file, as this node last saw them."""
        self.has_access = True
        """True if the kernel has the attributes in `_access`.

        When the kernel ignores the size in a reply, it ignores these attributes too, so a probe must deliver both.
        """
        self._has_lock = True
        """True if the node has held the cluster lock continuously since it recorded `size`."""

        # Bounds on the kernel's size.
        self._low = size
        """Smallest size that the kernel may have now."""
        self._promised = size
        """Smallest size that the kernel may have once it has processed all replies sent so far."""
        self._high = size
        """Largest size that the kernel may have now.  `_ceiling` adds the changes that are still in flight."""
        self._owed = 0
        """File size that another node announced but that did not reach the kernel in time, or 0.

        Programs may already rely on that size.
        """

        # Writes by programs.  The write-back of mapped pages never changes the size, and is not tracked.
        self._cached_writers = 0
        """Number of open handles that write through the page cache."""
        self._writes = 0
        """Number of unanswered WRITE requests."""
        self._writer = 0
        """Thread that sent the latest WRITE."""
        self._write_end = 0
        """Largest end offset of the writes whose system call may not have returned yet, or 0."""
        self.is_appending = False
        """True if the latest WRITE is a cached append, and its system call may not have returned yet.

        Rule append_holds_size.
        """
        self._failed_writer = -1
        """Thread with a failed O_DIRECT request, or -1.  All threads outside our PID namespace have the ID 0."""
        self._failed_low = 0
        """Smallest size that the kernel may have if it discards the successful parts of that write."""
        self._hiding = 0
        """Number of unanswered direct writes that extended the file while its old last page may be cached."""
        self._hidden_from = _NEVER
        """Size of the file before the writes counted in `_hiding`.  Replies report no larger size.

        Rule hide_extension.
        """
        self.has_shrunk = False
        """True if the kernel's size may have shrunk after an unanswered asynchronous write was submitted.

        Rule overtaken_write.
        """
        self._shrunk_from = 0
        """Size that an asynchronous write may have found before a probe, if more of its requests may follow; or 0."""

        # The latest reply with a size that the kernel cannot ignore: SETATTR, or LINK or CREATE of an existing file.
        self.setter = -1
        """ID of the thread that may still be applying the size from a SETATTR, LINK or CREATE reply, or -1."""
        self._set_size = 0
        """Largest size that the kernel may have once the `setter` thread has applied its reply; 0 if there is none."""
        self._set_cut = _NEVER
        """Smallest offset from which the `setter` thread may clear pages; `_NEVER` if there is no such thread."""

        # Growth.
        self._growing = 0
        """Size in the STORE notification in flight, or 0."""
        self._growth_kept = 0
        """Size that the STORE in flight guarantees (rule probe_caps_growth).

        It equals `_growing`, unless a later reply may have lowered the kernel's size.
        """
        self._doomed = 0
        """Number of READs answered with `Action.DROP_PAGES` whose pages have not been dropped yet."""
        self._drops = 0
        """Counter that advances whenever the kernel may drop or clear pages that a reader still holds."""
        self._drops_awaited = 0
        """Value of `_drops` at the start of the latest completed grace period (rule reader_grace)."""
        self._may_drop_pages = False
        """True if a direct write or a punch has arrived since the last cached write.

        The kernel removes the pages in the range of such a call by itself, at any time until the call returns.
        """

        # Probes and the kernel's inode lock.
        self._probes: tuple[Probe, ...] = ()
        """Probes in flight."""
        self.is_unreachable = False
        """True if the latest probe found no path to the mount."""
        self._locker: Probe | None = None
        """The current attempt to take the inode lock, whether pending or successful; None if there is none."""
        self.is_lock_busy = False
        """True if an attempt to take the inode lock has blocked or failed, and the node has not held the lock since."""
        self._is_inode_locked = False
        """True while the node holds the inode lock, by delaying the reply to a caller that has taken it."""
        self._is_changing = False
        """True while a SETATTR or FALLOCATE is pending.  Its caller holds the inode lock (rule changer_holds_lock)."""

    def successor(self) -> KernelSize:
        """Return the initial state for the node that rejoins after a fence.

        The file is not open on the new node, so only the size bounds and the `Access` are carried over.
        """
        successor = KernelSize(min(self._low, self._cut()), self._access)
        successor.attributes_answered(self._ceiling())
        return successor

    # -- decisions -----------------------------------------------------------------------------------------------------

    def action(self, need: Need, end: int = 0, is_late: bool = False) -> Action:
        """Return the next steps for a pending reply.  Report the file's current size first.

        end: for `Need.PAGES`, the end offset of the pages; for `Need.SIZE`, the result of `size_requested`
        is_late: every step has been blocked for a while, perhaps on this very request
        """
        assert self._low <= self._promised
        assert self._growing == 0 or self._growth_kept <= self._growing
        assert self._drops_awaited <= self._drops
        assert self._hiding > 0 or self._hidden_from == _NEVER
        assert self.setter >= 0 or (self._set_size == 0 and self._set_cut == _NEVER)

        if need is Need.PAGES:
            # Rule padding_waits.  The pages are padded with zeros from EOF on, or a probe or SETATTR may still clear
            # them from its cut on.  If the kernel's size were larger, a reader would take these zeros for data.
            zeros_from = min(self.size, self._cut())
            if zeros_from < end and zeros_from < self._ceiling():
                return self._shrink(zeros_from)
            # Rule data_waits.  The kernel may clear data past its own size, and a mapping would write those zeros back.
            if self._low < min(end, self.size):
                return self._grow_for_pages(is_late)
            return Action.ANSWER

        # Rules exact_attributes and grow_before_set.  A reply that raised the size would make the kernel clear the gap,
        # so the size grows first.
        wanted = min(end, self.shown()) if need is Need.SIZE else self.shown()
        if need is not Need.WRITE and self._low < wanted:
            # For SET, the caller holds the inode lock.  After a long wait we assume the same, as for lseek(2): rule
            # late_growth.
            return self._grow(need is Need.SET or is_late)

        if need is Need.SIZE:
            # Rule exact_attributes.  The kernel will ignore the reply, so a smaller size or a new mode has to arrive by
            # a probe.
            if self._high > self.size or not self.has_access:
                return self._shrink(self.size)
            return Action.ANSWER

        # Rule write_awaits_probe.  A probe gave the kernel a small size, and was preempted before it cleared the pages.
        # If this reply raised the size now, a program could store to a mapped page, and the probe would then erase that
        # store.
        if self.is_probe_clearing():
            return Action.WAIT
        # Rule one_step_at_a_time.  A STORE that arrived after this reply would undo a truncate.
        if need is Need.SET and self._growing:
            return Action.WAIT
        return Action.ANSWER

    def _grow_for_pages(self, is_late: bool) -> Action:
        """Return the next steps for a READ whose pages hold data past the kernel's size."""
        action = self._grow(False)
        if not is_late or action is Action.GROW:
            return action
        # Rule answer_then_drop.  Growth waits for a thread that is about to clear pages.  That thread may in turn wait
        # for the very page that this READ keeps locked.  We break the cycle by answering, and drop the page afterwards.
        may_be_awaited = self._cut() < _NEVER or self.may_leave_gap()
        # That is unnecessary if the size is about to rise anyway (rule hide_extension).  It is unsafe after a missed
        # announcement (rule owed_growth): a program that knows the new size may store to the page, and write-back stops
        # at the kernel's size.
        must_grow_first = self._hiding > 0 or self._growing > 0 or self._low < self._owed
        if may_be_awaited and not must_grow_first:
            return Action.ANSWER | Action.DROP_PAGES
        return action

    def _grow(self, holds_inode_lock: bool) -> Action:
        """Return the next step toward raising the kernel's size to the size that replies show.

        holds_inode_lock: the caller of the pending request holds the inode lock, or is assumed to
        """
        # Rule setter_first.  The caller of a SETATTR would later reset the size, and clear the pages that the growth
        # has exposed.
        if self.setter >= 0:
            return self._lock_inode()

        # Rule lock_out_writers.  A cached writer finds the old size and is preempted.  The size grows, and a reader
        # fetches the new data.  The writer then clears its gap, which erases that data.  The inode lock keeps such
        # writers out.  The lock is not needed if a WRITE is pending and our locker waits for the lock: that writer has
        # already cleared its gap, and the next writer is queued after the locker.
        is_next_in_line = self._writes > 0 and self._locker is not None and self._locker.is_blocked
        # Rule append_holds_size.  But a cached append puts its data at the stale EOF, where growth would expose it.
        is_next_in_line = is_next_in_line and not self.is_appending
        if self.may_leave_gap() and not (holds_inode_lock or is_next_in_line or self.is_unreachable):
            return self._lock_inode()

        if self._low >= self.shown() or self._growing:
            return Action.WAIT
        # Rule drop_before_growth.  Pages that were answered too early may contain cleared bytes, which growth would
        # expose.
        if self._doomed:
            return Action.WAIT
        # Rule one_step_at_a_time.  The kernel may not have applied the probe's size yet, which would then undo the
        # growth.
        if self.is_probe_clearing():
            return Action.WAIT
        return Action.GROW

    def _shrink(self, limit: int) -> Action:
        """Return the next steps toward lowering the kernel's size to `limit`, and delivering the file's `Access`."""
        # Rule grow_before_probe.  A probe must not raise the size, so it gives none while the kernel's size may be too
        # small.
        if self._low < self.size < self._high and self._cut() == _NEVER:
            return self._grow(False)

        # Rule lock_out_writers.  A probe would clear the bytes that a writer has just copied into the last page.  The
        # inode lock keeps writers out, and also proves that earlier writes and SETATTRs have finished raising the size.
        has_writer = self._cached_writers > 0 or self._writes > 0 or self._write_end > 0
        needs_lock = has_writer or self._set_size > limit
        action = self._lock_inode() if needs_lock else Action.WAIT

        # A write can hold the lock for hours.  Without the lock, a probe can still read the size back, and
        # `probe_arrived` decides whether it may also give one.
        may_probe = not needs_lock or self._is_inode_locked or self.is_lock_busy
        is_useful = self._high > limit or not self.has_access
        if may_probe and is_useful and not self._growing and all(probe.is_blocked for probe in self._probes):
            action |= Action.PROBE
        return action

    def _lock_inode(self) -> Action:
        """Return the step that takes the inode lock, unless an attempt is already in flight."""
        return Action.LOCK_INODE if self._locker is None else Action.WAIT

    def may_leave_gap(self) -> bool:
        """Return True if a buffered write may have seen an outdated EOF, and may still zero valid data past it."""
        is_locked = self._is_inode_locked or self._is_changing  # rule changer_holds_lock
        return self._cached_writers > 0 and self._promised < self.size and not is_locked

    def has_pending_append(self) -> bool:
        """Return True if a cached append is unanswered, so that its caller certainly holds the inode lock."""
        return self.is_appending and self._writes > 0

    def would_expose(self, size: int) -> bool:
        """Return True if giving the kernel `size` could expose cleared bytes in a page that is not dropped yet.

        An extending truncate waits until this is False (rule drop_before_truncate).
        """
        return self._doomed > 0 and size > self._low

    def low(self) -> int:
        """Return the smallest size that the kernel may have."""
        return self._low

    def shown(self) -> int:
        """Return the size to put in replies.

        After an extending direct write, this remains the old size until the zero-padded old last page has left the
        cache (rule hide_extension).
        """
        return min(self.size, self._hidden_from)

    def is_exact(self) -> bool:
        """Return True if the kernel certainly has the file's size, so that a reply cannot change it.

        Rule exact_attributes.
        """
        return self._low == self.size == self._ceiling()

    def is_expected(self) -> bool:
        """Return True if the kernel will have the file's size once it has processed all replies sent so far."""
        return self._promised == self.size == self._ceiling()

    def is_probe_clearing(self) -> bool:
        """Return True if a probe has given the kernel a size, and may still be clearing the pages past it."""
        return len(self._probes) > 0 and min([probe.cut for probe in self._probes]) < _NEVER

    def is_progressing(self) -> bool:
        """Return True if growth, a probe or an attempt to take the inode lock is in flight and not blocked."""
        if self._growing > 0:
            return True
        if self._locker is not None and not self._is_inode_locked and not self._locker.is_blocked:
            return True
        return not all(probe.is_blocked for probe in self._probes)

    def grace_period(self, size: int) -> int:
        """Return 0 if the kernel may get `size` now, otherwise a token to pass to `readers_ran` after the wait.

        Rule reader_grace: a reader takes a reference to the padded last page, and is preempted before it reads the
        size.  The page is dropped, and the size grows.  The reader then copies the padding as if it were data.
        """
        if size > self._low and self._drops > self._drops_awaited:
            return self._drops
        return 0

    def may_be(self, size: int) -> bool:
        """Return True if the kernel's cached file size could be `size`, now or after the changes in flight."""
        return self._low <= size <= self._ceiling()

    def has_failed(self, thread: int, size: int) -> bool:
        """Return True if a failed O_DIRECT write of `thread` may have left the kernel at `size`.  Forget that failure.

        Later writes of that thread make no difference, because they may belong to the same system call.
        """
        failed_writer = self._failed_writer
        self._failed_writer = -1
        return thread == failed_writer and self._failed_low <= size <= self._ceiling()

    def _ceiling(self) -> int:
        """Return the largest size that the kernel may have, or may still get from a change in flight."""
        return max(self._high, self._write_end, self._set_size, self._growing)

    def _cut(self) -> int:
        """Return the smallest offset from which a probe or the `setter` may still clear pages, or `_NEVER`."""
        return min([self._set_cut] + [probe.cut for probe in self._probes])

    # -- events of the file --------------------------------------------------------------------------------------------

    def seen(self, size: int) -> None:
        """Record the size of the file, which was just read or changed under its cluster lock."""
        self.size = size
        self._has_lock = True
        if self._low < self._owed:
            self._owed = min(self._owed, size)
        else:
            self._owed = 0

    def access_seen(self, access: Access, is_open: bool) -> None:
        """Record the file's current `Access`, which is about to be sent in a reply.

        The kernel may ignore a reply for an open file, so only a probe can confirm that the kernel has the new values.
        """
        is_trusted = not is_open or (self.is_unreachable and self.is_exact())
        self.has_access = is_trusted or (self.has_access and _covers(self._access, access))
        self._access = access

    def permissions(self) -> tuple[int, int, int]:
        """Return the mode, owner and group that the file had when it was last seen."""
        return self._access[:3]

    def announced(self, size: int) -> None:
        """Record that another node has extended the file to `size`.

        The announcement is ignored if this node read the size under a lock that it still holds, because the node's own
        value is then more recent.
        """
        if not self._has_lock:
            self.size = max(self.size, size)

    def growth_missed(self) -> None:
        """Record that the node responded to an announcement although the kernel did not get the size.

        Rule owed_growth.
        """
        self._owed = self.size

    def lock_revoked(self) -> None:
        """Record that the node has lost the cluster lock, and that the kernel has dropped all pages of the file."""
        self._has_lock = False
        self._hidden_from = _NEVER

    def reset(self) -> None:
        """Collapse the bounds to the file's size.  This is for a node that has no kernel connection."""
        self.inode_lock_seen()
        self._low = self.size
        self._promised = self.size
        self._high = self.size
        self.has_access = True

    def pages_dropped(self) -> None:
        """Record the start or the end of an invalidation of pages.  The next growth then needs a grace period."""
        self._drops += 1

    def punched(self) -> None:
        """Record the reply to a punch or a zeroed range, after which the kernel removes the pages in that range."""
        self._may_drop_pages = True

    def readers_ran(self, grace_period: int) -> None:
        """Record the end of a grace period, given its token: no reader still holds a page that was dropped earlier."""
        self._drops_awaited = max(self._drops_awaited, grace_period)

    def handles_counted(self, writers: int, cached_writers: int) -> None:
        """Record the number of handles with write access, and how many of them write through the page cache."""
        self._cached_writers = cached_writers
        if not writers:
            self._write_ended()

    # -- events of requests --------------------------------------------------------------------------------------------

    def attributes_answered(self, size: int) -> None:
        """Record a reply with a size that the kernel may either apply or ignore."""
        self._may_fall_to(size)
        self._may_rise_to(size)

    def size_requested(self) -> int:
        """Record a request that needs the file's size, and return the size that the kernel must reach for it."""
        # Rule probe_again.  An unfinished write may have raised the kernel's size since the last probe read it.
        self._may_rise_to(self._ceiling())
        return self.shown()

    def thread_seen(self, thread: int) -> None:
        """Record a new request from `thread`, which proves that its earlier system calls have returned."""
        if 0 < thread == self.setter:
            self.set_ended()
        if 0 < thread == self._writer and self._write_end:
            self._write_ended()

    def inode_lock_seen(self) -> None:
        """Record that a caller other than a writer holds the inode lock, so all earlier size changes are complete."""
        self.set_ended()
        self._write_ended()

    def changing(self, is_pending: bool) -> None:
        """Record the start (True) or end (False) of a SETATTR or FALLOCATE, whose caller holds the inode lock."""
        self.inode_lock_seen()
        self._is_changing = is_pending

    def set_answered(self, thread: int, is_setattr: bool) -> int:
        """Record a reply that sets the kernel's size, and return the size to put in the reply.

        The caller `thread` may apply that size at any later time.

        is_setattr: the kernel always applies the size from a SETATTR, but may ignore the one from a LINK or CREATE
        """
        # The caller holds the inode lock, so earlier writes have been sent, and any pending ones are asynchronous.
        if self._writes > 0 and self.size < self._high:
            self.has_shrunk = True
        self.attributes_answered(self.size)
        self.setter = thread
        self._set_cut = self._low
        if is_setattr:
            self._set_size = self.size
            self._promised = self.size
            self.has_access = True
        else:
            self._set_size = self._high
        return self.size

    def setter_blocked(self) -> None:
        """Record that the `setter` is asleep.  It has applied the size, and may be waiting to clear a locked page."""
        self._high = self._set_size

    def set_ended(self) -> None:
        """Record that the `setter`, if there is one, has finished processing its reply."""
        if self.setter < 0:
            return
        self._drops += 1
        self._may_rise_to(self._set_size)
        self._low = self._promised
        self._high = self._set_size
        self.setter = -1
        self._set_size = 0
        self._set_cut = _NEVER

    def write_arrived(self, thread: int, is_direct: bool, appends: bool) -> None:
        """Record the arrival of a program's WRITE, which is either direct or cached.

        The kernel splits a large call into several requests, and raises its size only after the last one.  So only a
        WRITE from a different thread proves that the previous call has finished.
        """
        self.set_ended()
        if thread != self._writer:
            self._write_ended()
            if not self._writes:
                self._failed_writer = -1
        self._writes += 1
        self._writer = thread
        self.is_appending = appends and not is_direct
        # Rule reader_grace.  A reader takes the padded last page, and the kernel removes that page at the end of a
        # direct write.  A cached write would extend the file in a new page.  It holds the inode lock, so the removal is
        # complete.
        if self._may_drop_pages and not is_direct:
            self._drops += 1
        self._may_drop_pages = is_direct

    def written(self, size: int, end: int, may_be_async: bool) -> None:
        """Record that the data of a WRITE, or a part of it, is now in the file.

        size: new size of the file
        end: end of the data according to the kernel, whose offset for an append may be stale
        may_be_async: the write is direct and is not an append
        """
        self.seen(size)
        # A synchronous write holds the inode lock, so all requests of earlier asynchronous ones have arrived.
        if self._shrunk_from and (end > self._shrunk_from or not may_be_async) and not self.is_probe_clearing():
            self._shrunk_from = 0
        # Rule overtaken_write.  A program submits an asynchronous write within the kernel's size, and a truncate or a
        # probe then lowers that size.  The write extends the file again, but the kernel's size stays where it is.
        if may_be_async and self.setter >= 0:
            # The setter took the inode lock while this write was pending, so the write is certainly asynchronous.
            return
        self._write_end = max(self._write_end, end)
        if not (may_be_async and self.has_shrunk):
            self._promised = max(self._promised, end)
        self._may_rise_to(end)

    def hide(self, old_size: int) -> None:
        """Show `old_size` in replies until the direct write that has just extended the file is answered.

        Rule hide_extension.
        """
        self._hiding += 1
        self._hidden_from = min(self._hidden_from, old_size)

    def write_answered(self, has_hidden: bool, has_failed: bool) -> None:
        """Record the reply to a program's WRITE.

        has_hidden: `hide` was called for this request
        has_failed: the request had O_DIRECT, and is answered with an error or a short count
        """
        self._writes -= 1
        if has_hidden:
            self._hiding -= 1
        assert 0 <= self._hiding <= self._writes
        if not self._hiding:
            self._hidden_from = _NEVER
        if has_failed:
            self._failed_writer = self._writer
            self._failed_low = self._low
        if self.has_shrunk and not self._writes and not self._shrunk_from and not self.is_probe_clearing():
            self.has_shrunk = False

    def _write_ended(self) -> None:
        """Record that all earlier write calls have returned, so the kernel has applied their sizes."""
        self.is_appending = False
        if self._write_end:
            self._may_rise_to(self._write_end)
            self._low = self._promised
            self._write_end = 0

    # -- events of the node's own steps --------------------------------------------------------------------------------

    def count_pending_drop(self, change: int) -> None:
        """Record the start (1) or the end (-1) of an `Action.DROP_PAGES`."""
        self._doomed += change
        assert self._doomed >= 0

    def growth_begun(self) -> int:
        """Record the start of an `Action.GROW`, and return the size to send to the kernel."""
        self._growing = self.shown()
        self._growth_kept = self._growing
        return self._growing

    def grown(self) -> None:
        """Record that the kernel has processed the STORE notification."""
        self._may_rise_to(self._growing)
        # While a probe or a SETATTR may still lower the size, the growth proves nothing about the lower bounds.
        if self._cut() == _NEVER:
            self._low = max(self._low, self._growth_kept)
            self._promised = max(self._promised, self._growth_kept)
        self._growing = 0

    def probe_begun(self, locks_inode: bool) -> Probe:
        """Record the start of an `Action.PROBE`, or of an `Action.LOCK_INODE` if `locks_inode`; return its state."""
        probe = Probe()
        if locks_inode:
            self._locker = probe
        else:
            self._probes += (probe,)
        return probe

    def probe_arrived(self, probe: Probe) -> int | None:
        """Record the LOOKUP of a probe, and return the size to reply with.

        None means that no size is safe.  The kernel must then ignore the reply, and the probe only reads the size back.
        """
        # Rule lock_out_writers.  Without the lock, the kernel would also clear bytes that a writer has just copied into
        # the last page.
        has_no_writer = not self._cached_writers and not self._writes
        is_safe = self._is_inode_locked or has_no_writer
        # Rule probe_spares_write.  The probe can give no more than `_low`.  That would undo a write that has raised the
        # kernel's size.
        may_undo_write = self._low < min(self.size, self._ceiling())
        if not is_safe or may_undo_write:
            # Rule same_size_probe.  An unchanged size clears nothing, so a new mode or owner need not wait for a
            # blocked writer.
            return self.size if self.is_exact() else None

        probe.cut = min(self.size, self._low)
        # Even if no WRITE is pending, a program may be about to submit one that has found the old size.
        if probe.cut < self._high:
            self.has_shrunk = True
            if not self._is_inode_locked:
                self._shrunk_from = max(self._shrunk_from, self._ceiling())
        self._may_fall_to(probe.cut)
        return probe.cut

    def probe_blocked(self, probe: Probe) -> None:
        """Record that the thread of a probe, or of an attempt to take the inode lock, is asleep on a kernel lock."""
        probe.is_blocked = True
        if probe is self._locker and not self._is_inode_locked:
            self.is_lock_busy = True

    def inode_locked(self) -> None:
        """Record that the caller of a pending request holds the inode lock, and keeps it until `inode_unlocked`."""
        self.inode_lock_seen()
        self._is_inode_locked = True
        self.is_lock_busy = False

    def inode_unlocked(self, probe: Probe | None) -> None:
        """Record that a reply has released the inode lock.  `probe` is None if the lock holder was a user's program."""
        if probe is self._locker:
            self._locker = None
        self._is_inode_locked = False
        # Rule caller_holds_lock.  The lock may now pass to an lseek(2) that is ahead of our blocked locker, so it may
        # still be busy.
        self.is_lock_busy = self._locker is not None and self._locker.is_blocked

    def probe_returned(self, probe: Probe, found: tuple[int, int, int, int, int] | None, has_arrived: bool) -> None:
        """Record that the thread of a probe, or of an attempt to take the inode lock, has finished.

        found: size and `Access` that it read back from the kernel, or None
        has_arrived: its LOOKUP reached the node
        """
        self.is_unreachable = not has_arrived
        if probe is self._locker:
            self._locker = None
            self.is_lock_busy = True
        elif probe in self._probes:
            self._probes = tuple([other for other in self._probes if other is not probe])
            if probe.cut < _NEVER:
                self._drops += 1
            if found is not None:
                # Rule stale_readback.  A write may have raised the kernel's size after the probe read it.
                self._high = min(self._high, max(found[0], probe.raised))
                self.has_access = _covers(found[1:], self._access)

    def _may_fall_to(self, size: int) -> None:
        """Lower the bounds for a reply that may set the kernel's size to `size`."""
        self._low = min(self._low, size)
        self._promised = min(self._promised, size)
        self._failed_low = min(self._failed_low, size)
        # Rule probe_caps_growth.  The kernel may apply this size after the STORE that is in flight.
        self._growth_kept = min(self._growth_kept, size)
        # Rule probe_lowers_cut.  A SETATTR clears from the smaller of its own size and the size that it finds, which
        # may be this one.
        if self.setter >= 0:
            self._set_cut = min(self._set_cut, size)

    def _may_rise_to(self, size: int) -> None:
        """Raise the upper bound for an event that may set the kernel's size to `size`."""
        self._high = max(self._high, size)
        for probe in self._probes:
            probe.raised = max(probe.raised, size)


def _covers(cached: Access, actual: Access) -> bool:
    """Return True if the kernel's `cached` attributes permit the same calls as the file's `actual` ones.

    A cached link count that is too high is harmless, and the kernel decrements the count itself on a local unlink.
    """
    return cached[:3] == actual[:3] and cached[3] >= actual[3]
