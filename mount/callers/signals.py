"""Detection of pending fatal signals through /proc."""

import signal

from scoutfs.host.scheduling import read_status

_STOPPING = signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU
_IGNORED = signal.SIGCONT, signal.SIGCHLD, signal.SIGURG, signal.SIGWINCH
_HARMLESS = sum(1 << number - 1 for number in (*_STOPPING, *_IGNORED))
"""Bit mask of the signals whose default action does not terminate the process.  See signal(7)."""


def is_killed(pid: int) -> bool:
    """Return True if the thread `pid` has a pending signal that will terminate it.

    The result is False if /proc does not show the thread.  A thread that is waiting for a reply must still exist, so it
    is merely in another PID namespace.
    """
    if pid <= 0:
        return False
    try:
        lines = read_status(pid).split(b"\n")
        fields = dict(line.split(b":", 1) for line in lines if line.startswith((b"Sig", b"Shd", b"State")))
        if fields.pop(b"State").split()[0] in (b"Z", b"X"):
            # The thread has already exited, but other threads are still using the files that it opened.
            return False
        masks = {name: int(value, 16) for name, value in fields.items() if name != b"SigQ"}
        survived = masks[b"SigBlk"] | masks[b"SigIgn"] | masks[b"SigCgt"] | _HARMLESS
        return bool((masks[b"SigPnd"] | masks[b"ShdPnd"]) & ~survived)
    except KeyError, ValueError:
        return False
