"""Threads of the host as /proc shows them: the system call of one, and those that are blocked uninterruptibly."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

import trio

from scoutfs.mount.host.signals import is_killed

_PREEMPTION = 0.0001
"""Seconds that a thread gets to fall asleep: the mount has usually preempted it."""
_DESCRIPTOR_ARGUMENTS = (1, 3)
"""Fields of a system call that may be the file to change: the first argument, or the third as for splice(2)."""


class BlockedThread(NamedTuple):
    """Thread in the state D.  Two equal values show that it has not run in between.

    switches: its numbers of context switches
    call: see `system_call`
    """

    tid: int
    switches: bytes
    call: bytes

    def uses_descriptor_of(self, ino: int) -> bool:
        """Return True if an argument of the system call is a descriptor of the inode `ino` of a filesystem."""
        fields = self.call.split()
        for at in _DESCRIPTOR_ARGUMENTS:
            # not stat(2): it may request the attributes from this process
            with suppress(IndexError, ValueError):
                if b"\nino:\t%d\n" % ino in _read(self.tid, f"fdinfo/{int(fields[at], 16)}"):
                    return True
        return False


def system_call(tid: int) -> bytes:
    """Return number, arguments and address of the system call in which a thread sleeps; empty if it cannot be seen."""
    for _ in range(3):
        call = _read(tid, "syscall")
        if not call.startswith(b"running"):
            return call
        # a thread that has just sent a request is about to sleep
        os.sched_yield()
    return b""


async def system_call_once_asleep(tid: int) -> bytes:
    """Return `system_call` of a thread that waits for a reply, however long it takes to fall asleep."""
    while (call := _read(tid, "syscall")).startswith(b"running"):
        await trio.sleep(_PREEMPTION)
    return call


def is_in_page_fault(tid: int) -> bool:
    """Return True if a thread sleeps outside a system call.  An error for its READ would end it with SIGBUS."""
    return system_call(tid).startswith(b"-1")


def has_ended(tid: int) -> bool:
    """Return True if a thread of this pid namespace does not exist any more, or is a zombie."""
    try:
        os.kill(tid, 0)
    except OSError as error:
        return isinstance(error, ProcessLookupError)
    return b"\nState:\tZ" in _read(tid, "status")


def blocked_threads() -> set[BlockedThread]:
    """Return the threads that sleep uninterruptibly, except those that wait for a page and can be killed.  Blocks."""
    # readers wait for pages killably, writers do not: that shows when a fatal signal has no effect
    return {thread for thread in _sleeping() if not _waits_for_page(thread.tid) or is_killed(thread.tid)}


def page_waiters() -> list[BlockedThread]:
    """Return the threads that wait for a locked page of any file.  Blocks."""
    return [thread for thread in _sleeping() if _waits_for_page(thread.tid)]


def _sleeping() -> Iterator[BlockedThread]:
    for pid in filter(str.isdigit, _names("/proc")):
        for tid in map(int, _names(f"/proc/{pid}/task")):
            status = _read(tid, "status")
            if b"\nState:\tD" in status:
                switches = b"".join(line for line in status.splitlines() if b"ctxt_switches" in line)
                yield BlockedThread(tid, switches, system_call(tid))


def _waits_for_page(tid: int) -> bool:
    place = _read(tid, "wchan")
    return b"folio" in place or b"page" in place


def _names(directory: str) -> list[str]:
    try:
        return os.listdir(directory)
    except OSError:
        return []


def _read(tid: int, name: str) -> bytes:
    """Return a file of a thread in /proc; empty if the thread has ended or is hidden."""
    try:
        with open(f"/proc/{tid}/{name}", "rb", buffering=0) as file:
            return file.read(8192) or b""
    except OSError:
        return b""
