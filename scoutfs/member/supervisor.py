"""Supervisor: the parent of the member process, which starts it again (docs/design.md#elections).

The mount process has busy threads by then, and cannot fork.  The supervisor has none.  It passes its end of the link to
one member process after the other, and never outlives the mount.  A client has one too: it may become a member.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import mmap
import os
import signal
import socket
import time
import traceback
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path

from scoutfs.host import linux
from scoutfs.host.lines import encode

NAME, MEMBER_NAME = "scoutfs-restart", "scoutfs-member"
"""Process names in ps and top."""

NICE = -10
"""A slow member gets its mount fenced, so the process has priority in scheduling."""

PAUSE_MIN, PAUSE_MAX = 0.1, 5.0
"""Seconds before a restart; doubled after each member process that has ended within `PAUSE_MAX`."""

END_SIGNAL = signal.SIGUSR1
"""Signal that makes the supervisor kill the member process, and exit after it."""

START_SIGNAL = signal.SIGURG
"""Signal that makes an idle supervisor look at its `WantedSlot`; harmless before the supervisor waits for it."""

_NO_SLOT = 0xFF
_TRACEBACK_LINES = 40
_PR_SET_PDEATHSIG = 1
_IGNORED_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
)
"""Signals that a terminal or service manager sends to the whole process group; only the mount handles them."""


class WantedSlot:
    """Slot in which the supervisor has to run a member, None for none; shared with processes that are forked later."""

    def __init__(self, slot: int | None) -> None:
        self._memory = mmap.mmap(-1, 1)
        self.set(slot)

    def get(self) -> int | None:
        """Return the slot."""
        return None if self._memory[0] == _NO_SLOT else self._memory[0]

    def set(self, slot: int | None) -> None:
        """Change the slot."""
        self._memory[0] = _NO_SLOT if slot is None else slot


def supervise(
    link: socket.socket, parent: int, keep: Iterable[int], wanted: WantedSlot, run_member: Callable[[int, bool], bool]
) -> None:
    """Run the member of each slot that is wanted, until END_SIGNAL.  Raises OSError if the link is broken.

    link: our end of the socketpair
    parent: pid of the mount
    keep: descriptors to keep open besides `link` and the standard ones; an inherited one would outlive the mount
    run_member: runs in a child, with the slot and True for a restart; returns True if the member has left for good
    """
    _close_others({0, 1, 2, link.fileno(), *keep})
    for number in (*_IGNORED_SIGNALS, signal.SIGPIPE):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, END_SIGNAL, START_SIGNAL})
    _become(NAME, parent)
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    while True:
        while (slot := wanted.get()) is None:
            if signal.sigwait({START_SIGNAL, END_SIGNAL}) == END_SIGNAL:
                return
        _drop_requests(link)
        if not _run_until_left(link, partial(run_member, slot)):
            return
        wanted.set(None)
        _send(link, encode("idle"))


def _drop_requests(link: socket.socket) -> None:
    """Discard the requests that an earlier member has not read."""
    link.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while link.recv(65536):
            pass


def _run_until_left(link: socket.socket, run_member: Callable[[bool], bool]) -> bool:
    """Run member processes until one has left; return False after END_SIGNAL."""
    pause, is_restart = 0.0, False
    while not linux.await_signal(END_SIGNAL, pause):
        began = time.monotonic()
        try:
            code = _wait(_fork(link, run_member, is_restart))
        except OSError as error:
            _send(link, encode("failed", [error.errno, f"cannot start the member process: {error.strerror}"]))
        else:
            if not code:
                return code is not None
            _send(link, encode("died", f"killed by signal {-code}" if code < 0 else f"exited with status {code}"))
        pause = PAUSE_MIN if time.monotonic() > began + PAUSE_MAX else min(max(2 * pause, PAUSE_MIN), PAUSE_MAX)
        is_restart = True
    return False


def traceback_lines(defect: BaseException | None) -> list[str]:
    """Return the end of the traceback of an exception, for the log."""
    return "".join(traceback.format_exception(defect)).splitlines()[-_TRACEBACK_LINES:]


def _fork(link: socket.socket, run_member: Callable[[bool], bool], is_restart: bool) -> int:
    parent = os.getpid()
    if pid := os.fork():
        return pid
    has_left = False
    try:
        _become(MEMBER_NAME, parent)
        has_left = run_member(is_restart)
    except BaseException as defect:  # noqa: BLE001 - the child must never return into the frames of its parent
        _report_defect(link, defect)
    finally:
        os._exit(0 if has_left else 1)


def _wait(pid: int) -> int | None:
    """Return the exit code of a member process once its last write has returned; None after END_SIGNAL."""
    while signal.sigwait({signal.SIGCHLD, END_SIGNAL}) == signal.SIGCHLD:
        ended, status = os.waitpid(pid, os.WNOHANG)
        if ended:
            return os.waitstatus_to_exitcode(status)
    os.kill(pid, signal.SIGKILL)
    os.waitpid(pid, 0)
    return None


def _close_others(keep: set[int]) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in keep:
            with contextlib.suppress(OSError):
                os.close(int(name))


def _become(name: str, parent: int) -> None:
    """Name this process, and let the kernel kill it with its parent; the end of the link is noticed only later."""
    with contextlib.suppress(OSError):
        linux.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(name)


def _report_defect(link: socket.socket, defect: BaseException) -> None:
    """Send the exception that ends the member over the link, if the link still works."""
    cause = defect
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    lines = [encode("log", [logging.ERROR, line]) for line in traceback_lines(defect)]
    lines.append(encode("failed", [errno.EIO, f"internal error in the member: {type(cause).__name__}: {cause}"]))
    with contextlib.suppress(OSError):
        _send(link, b"".join(lines))


def _send(link: socket.socket, lines: bytes) -> None:
    link.setblocking(True)
    link.sendall(lines)
