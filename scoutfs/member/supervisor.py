"""The supervisor, which forks the member process and restarts it after a crash (docs/internals/design.md#elections).

The mount process cannot do that itself, because it has busy threads by then, which makes forking unsafe.  The
supervisor has no threads.  It passes its end of the link to each member process in turn, and never outlives the
mount process.  A client has a supervisor too, because it may become a member.
"""

import contextlib
import errno
import gc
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
from queue import SimpleQueue

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host import linux
from scoutfs.host.lines import encode
from scoutfs.host.threads import start_thread

NAME = "scoutfs-restart"
"""Name of the supervisor in ps and top."""
MEMBER_NAME = "scoutfs-member"
"""Name of the member process in ps and top."""

NICE = -10
"""Nice value of the supervisor and the member process.  They run at high priority because a slow member gets fenced."""

PAUSE_MIN = 0.1
"""Seconds before the first restart.  The pause doubles after each process that exits within `PAUSE_MAX` seconds."""
PAUSE_MAX = 5.0
"""Maximum seconds before a restart."""

END_SIGNAL = signal.SIGUSR1
"""Signal that makes the supervisor kill the member process, wait for it, and exit."""

START_SIGNAL = signal.SIGURG
"""Signal that makes an idle supervisor check its `WantedSlot`.

The signal is ignored by default, so it does no harm if it arrives before the supervisor is ready.
"""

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
"""Signals that a terminal or service manager sends to the whole process group.  Only the mount process handles them."""


class WantedSlot:
    """The slot in which the supervisor should run a member, or None, held in memory shared with child processes."""

    def __init__(self, slot: int | None) -> None:
        self._memory = mmap.mmap(-1, 1)
        self.set(slot)

    def get(self) -> int | None:
        """Return the slot."""
        return None if self._memory[0] == _NO_SLOT else self._memory[0]

    def set(self, slot: int | None) -> None:
        """Change the slot."""
        self._memory[0] = _NO_SLOT if slot is None else slot


MemberMain = Callable[[int, bool], bool]
"""The main function of a member process, called with the slot number and a flag that is True for a restart.

It returns True if the member has left the quorum, and False if the process must be restarted.
"""


class Supervisor:
    """The mount process's handle to the supervisor process."""

    def __init__(self, pid: int) -> None:
        self.pid = pid
        self._pidfd = linux.pidfd_open(pid)

    def start_member(self) -> None:
        """Signal an idle supervisor to start a member in its `WantedSlot`."""
        self._send(START_SIGNAL)

    def end(self) -> None:
        """Make the supervisor kill the member process and exit, even if it is stopped."""
        self._send(END_SIGNAL)
        self._send(signal.SIGCONT)

    async def wait(self) -> None:
        """Wait until the process has exited."""
        await trio.lowlevel.wait_readable(self._pidfd)

    def reap(self) -> None:
        """Block until the process has exited, and release the handle."""
        os.waitpid(self.pid, 0)
        os.close(self._pidfd)

    def _send(self, number: int) -> None:
        with contextlib.suppress(OSError):
            linux.pidfd_send_signal(self._pidfd, number)


class MemberLauncher:
    """The supervisor's process control operations.  Each method blocks, and is interrupted by `Supervisor.end`."""

    def await_start(self) -> bool:
        """Wait for `Supervisor.start_member`.  Return False if the supervisor is asked to exit instead."""
        return signal.sigwait({START_SIGNAL, END_SIGNAL}) != END_SIGNAL

    def pause(self, seconds: float) -> bool:
        """Sleep for `seconds`.  Return False if the supervisor is asked to exit in the meantime."""
        return not linux.await_signal(END_SIGNAL, seconds)

    def run(self, link: socket.socket, run_member: Callable[[], bool]) -> int | None:
        """Run a member process and return its exit code, or None if the supervisor is asked to exit.

        Raises OSError.
        """
        return _wait(_fork(link, run_member))


StartSupervisor = Callable[[socket.socket, Iterable[int], WantedSlot, MemberMain], Supervisor]
"""Function with the signature of `fork_supervisor`."""


def fork_supervisor(link: socket.socket, keep: Iterable[int], wanted: WantedSlot, run_member: MemberMain) -> Supervisor:
    """Start a process that runs `supervise`.  Raises ScoutfsError.

    link: the child's end of the socket pair; it is closed in this process
    keep: descriptors that the child needs besides `link` and the standard ones; any other would outlive the mount
    """
    parent = os.getpid()
    forked: SimpleQueue[int | OSError] = SimpleQueue()

    def fork() -> None:
        try:
            pid = os.fork()
        except OSError as error:
            forked.put(error)
            return
        if pid == 0:
            try:
                _become_supervisor(parent, {link.fileno(), *keep})
                supervise(link, wanted, run_member, MemberLauncher())
            finally:
                os._exit(0)
        forked.put(pid)
        # Linux kills the child when this thread exits; see `_become`.
        with contextlib.suppress(ChildProcessError):
            os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    # The child never frees the existing objects, so keep their pages shared.
    gc.collect()
    gc.freeze()
    with link:
        # In a new thread, because a child of the event loop's thread could not start an event loop of its own.
        start_thread(fork)
        result = forked.get()
    gc.unfreeze()
    if isinstance(result, OSError):
        text = f"cannot start the member process: {result.strerror}"
        raise ScoutfsError(text, result.errno or errno.EAGAIN) from result
    return Supervisor(result)


def supervise(link: socket.socket, wanted: WantedSlot, run_member: MemberMain, launcher: MemberLauncher) -> None:
    """Run the supervisor's main loop, which starts a member whenever `wanted` names a slot.

    Returns after `Supervisor.end`.  Raises OSError if the link is broken.
    """
    while True:
        while (slot := wanted.get()) is None:
            if not launcher.await_start():
                return
        _drop_requests(link)
        if not _run_until_left(link, partial(run_member, slot), launcher):
            return
        wanted.set(None)
        _send(link, encode("idle"))


def _become_supervisor(parent: int, keep: set[int]) -> None:
    _close_others({0, 1, 2, *keep})
    for number in (*_IGNORED_SIGNALS, signal.SIGPIPE):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGCHLD, END_SIGNAL, START_SIGNAL})
    _become(NAME, parent)
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)


def _drop_requests(link: socket.socket) -> None:
    """Discard any requests that the previous member process left unread."""
    link.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while link.recv(65536):
            pass


def _run_until_left(link: socket.socket, run_member: Callable[[bool], bool], launcher: MemberLauncher) -> bool:
    """Run the member process, and restart it after each failure until it leaves the quorum.

    Returns True once the member has left, or False if the supervisor is asked to exit first.
    """
    pause = 0.0
    is_restart = False
    while launcher.pause(pause):
        began = time.monotonic()
        try:
            code = launcher.run(link, partial(run_member, is_restart))
        except OSError as error:
            _send(link, encode("failed", [error.errno, f"cannot start the member process: {error.strerror}"]))
        else:
            if code is None:
                return False
            if code == 0:
                return True
            reason = f"killed by signal {-code}" if code < 0 else f"exited with status {code}"
            _send(link, encode("died", reason))
        if time.monotonic() > began + PAUSE_MAX:
            pause = PAUSE_MIN
        else:
            pause = min(max(2 * pause, PAUSE_MIN), PAUSE_MAX)
        is_restart = True
    return False


def traceback_lines(defect: BaseException | None) -> list[str]:
    """Return the last lines of an exception's traceback, for the log."""
    return "".join(traceback.format_exception(defect)).splitlines()[-_TRACEBACK_LINES:]


def _fork(link: socket.socket, run_member: Callable[[], bool]) -> int:
    parent = os.getpid()
    pid = os.fork()
    if pid:
        return pid
    has_left = False
    try:
        _become(MEMBER_NAME, parent)
        has_left = run_member()
    except BaseException as defect:  # noqa: BLE001 - the child must never return into the frames of its parent
        _report_defect(link, defect)
    finally:
        os._exit(0 if has_left else 1)


def _wait(pid: int) -> int | None:
    """Wait for a member process to exit, and return its exit code.

    If END_SIGNAL arrives first, kill the process and return None.  Either way, all its writes have completed.
    """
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
    """Set this process's name, and ask the kernel to kill the process when its parent dies.

    This is faster than waiting for the process to notice that the link is broken.
    """
    with contextlib.suppress(OSError):
        linux.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        os._exit(1)
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(name)


def _report_defect(link: socket.socket, defect: BaseException) -> None:
    """Report the exception that ended the member to the mount process, if the link still works."""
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
