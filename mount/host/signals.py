"""Pending signals of threads, as /proc shows them."""

from __future__ import annotations

import signal
from enum import Enum

# a stopped job continues to wait when it is resumed
_NO_INTERRUPTS = sum(
    1 << number - 1
    for number in (signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU, signal.SIGCONT, signal.SIGCHLD)
)


class PendingSignal(Enum):
    """Pending signal of a thread: none to act on, one with a handler, or one that ends the thread."""

    NONE = "none"
    CAUGHT = "caught"
    FATAL = "fatal"


def pending_signal(pid: int) -> PendingSignal:
    """Return the kind of pending signal of the thread `pid`; signals that it blocks or ignores do not count.

    NONE for a thread that cannot be seen: it waits for a request, so it exists, in another pid namespace.
    """
    if pid <= 0:
        return PendingSignal.NONE
    try:
        with open(f"/proc/{pid}/status", "rb") as status:
            fields = dict(line.split(b":", 1) for line in status if line.startswith((b"Sig", b"Shd", b"State")))
        if fields.pop(b"State").split()[0] in (b"Z", b"X"):
            # the signal has ended it, and other threads continue to use the files that it opened
            return PendingSignal.NONE
        masks = {name: int(value, 16) for name, value in fields.items() if name != b"SigQ"}
        waiting = (masks[b"SigPnd"] | masks[b"ShdPnd"]) & ~masks[b"SigBlk"] & ~masks[b"SigIgn"] & ~_NO_INTERRUPTS
    except (OSError, KeyError, ValueError):
        return PendingSignal.NONE
    if not waiting:
        return PendingSignal.NONE
    return PendingSignal.FATAL if waiting & ~masks[b"SigCgt"] else PendingSignal.CAUGHT
