"""Fatal signals that are pending for a thread, as /proc shows them."""

from __future__ import annotations

import signal

from scoutfs.host.scheduling import read_status

_STOPPING = signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU
_IGNORED = signal.SIGCONT, signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH
_HARMLESS = sum(1 << number - 1 for number in (*_STOPPING, *_IGNORED))
"""Signals whose default action does not end the process, see signal(7)."""


def is_killed(pid: int) -> bool:
    """Return True if the thread `pid` has a pending signal that will end it.

    False for a thread that cannot be seen: it waits for a request, so it exists, in another pid namespace.
    """
    if pid <= 0:
        return False
    try:
        lines = read_status(pid).split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line.startswith((b"Sig", b"Shd", b"State")))
        if fields.pop(b"State").split()[0] in (b"Z", b"X"):
            # the signal has ended it, and other threads continue to use the files that it opened
            return False
        masks = {name: int(value, 16) for name, value in fields.items() if name != b"SigQ"}
        survived = masks[b"SigBlk"] | masks[b"SigIgn"] | masks[b"SigCgt"] | _HARMLESS
        return bool((masks[b"SigPnd"] | masks[b"ShdPnd"]) & ~survived)
    except (KeyError, ValueError):
        return False
