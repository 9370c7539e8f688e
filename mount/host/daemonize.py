"""Daemonizing of the mount process, and its log.

The mount command forks first and the child does all the work, so that the child owns the files, locks and subprocesses.
The parent waits for the child's report on a pipe, prints the reason for any failure, and exits with the reported code.
"""

import contextlib
import errno
import json
import logging
import os
import signal
import socket
import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from enum import IntEnum
from types import FrameType
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.host.background_log import BackgroundLog, write_line
from scoutfs.host.service_manager import notify_service_manager
from scoutfs.log import Log


class ExitCode(IntEnum):
    """Exit statuses of mount(8) and its helpers."""

    SUCCESS = 0
    USAGE = 1
    SYSTEM = 2
    INTERNAL = 4
    INTERRUPTED = 8
    TABLE = 16
    FAILURE = 32
    SOME = 64


class Readiness(Protocol):
    """The interface through which the mount process reports its progress to the process that started it."""

    def say(self, text: str) -> None:
        """Print a progress message immediately."""

    def ready(self, code: ExitCode = ExitCode.SUCCESS, text: str = "") -> None:
        """Report that the filesystem is mounted, so that the mount command can return."""

    def failed(self, code: ExitCode, text: str) -> None:
        """Report that mounting failed.  `text` gives the reason in one line."""


class ForegroundReadiness:
    """Progress reporting in the foreground: messages go to standard error, and readiness to the service manager."""

    def __init__(self, program: str) -> None:
        self._program = program

    def say(self, text: str) -> None:
        print(f"{self._program}: {text}", file=sys.stderr, flush=True)

    def ready(self, code: ExitCode = ExitCode.SUCCESS, text: str = "") -> None:
        if text:
            self.say(text)
        notify_service_manager("READY=1")

    def failed(self, code: ExitCode, text: str) -> None:
        self.say(text)


class PipeReadiness:
    """Progress reporting to the parent process, as JSON lines on a pipe.  Reports are dropped if the parent is gone."""

    def __init__(self, fd: int) -> None:
        self._fd = fd

    def say(self, text: str) -> None:
        self._write({"say": text})

    def ready(self, code: ExitCode = ExitCode.SUCCESS, text: str = "") -> None:
        self._write({"exit": code, "text": text})
        self._close()

    def failed(self, code: ExitCode, text: str) -> None:
        self._write({"exit": code, "text": text})
        self._close()

    def _write(self, message: dict[str, object]) -> None:
        if self._fd < 0:
            return
        data = json.dumps(message).encode() + b"\n"
        with contextlib.suppress(BrokenPipeError):
            while data:
                written = os.write(self._fd, data)
                data = data[written:]

    def _close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def run_in_background(program: str, run: Callable[[Readiness], int]) -> int:
    """Fork, call `run` in the child in a new session, and return the exit code that the child reports.

    If SIGINT or SIGTERM arrives while the parent waits, the child is stopped cleanly and the code is INTERRUPTED.
    A child that is blocked on a device cannot stop, so a further SIGINT ends the wait for it.
    """
    reading, writing = os.pipe()
    # Install the handlers before forking, so that a signal for the command cannot kill a half-initialized child.
    with _forward_signals(program) as received:
        child = os.fork()
        if child == 0:
            os.close(reading)
            _run_child(run, writing)
        os.close(writing)
        try:
            return _await_child(program, child, reading, received)
        except KeyboardInterrupt:
            print(f"{program}: the mount process {child} is still stopping in the background", file=sys.stderr)
            return int(ExitCode.INTERRUPTED)


def signals_to_handle(*numbers: signal.Signals) -> list[signal.Signals]:
    """Return the given signals, leaving out SIGINT and SIGHUP if the process was started with them ignored.

    nohup(1) and the background jobs of shell scripts rely on those signals staying ignored.
    """
    kept = (signal.SIGINT, signal.SIGHUP)
    return [number for number in numbers if number not in kept or signal.getsignal(number) is not signal.SIG_IGN]


class LogFile:
    """An append-only log file that is reopened automatically after logrotate(8) renames it.

    Raises ScoutfsError if it cannot be opened.
    """

    def __init__(self, path: str) -> None:
        self._path = path
        self._fd = -1
        try:
            self._open()
        except OSError as error:
            raise ScoutfsError(f"log={path}: {error.strerror}", error.errno or errno.EIO) from error

    def append(self, line: str) -> None:
        """Append a line, or drop it if it cannot be written."""
        with contextlib.suppress(OSError):
            if not self._is_current():
                self._open()
            os.write(self._fd, line.encode(errors="surrogateescape"))

    def close(self) -> None:
        """Close the file.  The next `append` reopens it."""
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _open(self) -> None:
        self.close()
        self._fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT | os.O_NOCTTY | os.O_CLOEXEC, 0o600)

    def _is_current(self) -> bool:
        try:
            return self._fd >= 0 and os.path.samestat(os.stat(self._path), os.fstat(self._fd))
        except FileNotFoundError:
            return False


class MountLog:
    """A node's log, which goes to `file`, syslog or stderr.  The most recent lines are also kept for `.scoutfs/log`.

    `name` has the form `f.FSID.r.RID`.  Logging never fails: lines that cannot be delivered are dropped.  Within
    `running`, it never blocks either.
    """

    KEPT_LINES = 200

    def __init__(self, name: str, *, foreground: bool, syslog: str = "/dev/log", file: LogFile | None = None) -> None:
        self.name = name
        self._file = file
        self._lines: deque[str] = deque(maxlen=self.KEPT_LINES)
        self._syslog = _Syslog(syslog)
        deliver: Log = _to_stderr if foreground else self._syslog
        self._deliver = BackgroundLog(deliver if file is None else self._append, self._notice)

    def __call__(self, level: int, text: str) -> None:
        self._deliver(level, self._keep(level, text))

    def running(self) -> AbstractContextManager[None]:
        """Return a context in which a background thread delivers the lines.  Raises NoThread.

        A forked child does not use that thread.
        """
        return self._deliver.running()

    def close(self) -> None:
        """Close the log file or the syslog connection.  Logging another line reopens it."""
        if self._file is not None and not self._deliver.is_running:
            self._file.close()
        self._syslog.close()

    def text(self) -> str:
        """Return the most recent log lines, oldest first, each with a timestamp in local time."""
        return "".join(tuple(self._lines))

    def _notice(self, text: str) -> str:
        return self._keep(logging.WARNING, text)

    def _append(self, level: int, line: str) -> None:
        assert self._file is not None
        self._file.append(line)

    def _keep(self, level: int, text: str) -> str:
        """Add a message to the recent lines, and return it formatted for the log's destination."""
        line = format_line(self.name, level, text)
        now = time.time()
        stamp = time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now))
        stamped = f"{stamp}.{int(now % 1 * 1000):03d} {line}\n"
        self._lines.append(stamped)
        return line if self._file is None else stamped


def format_line(name: str, level: int, text: str) -> str:
    """Format a message as one line, `scoutfs NAME[ error| warning]: text` (spec 02 §10.1)."""
    if level >= logging.ERROR:
        kind = " error"
    elif level >= logging.WARNING:
        kind = " warning"
    else:
        kind = ""
    return f"scoutfs {name}{kind}: {' '.join(text.splitlines())}"


_STDERR = 2
_PRIORITIES = {logging.DEBUG: 7, logging.INFO: 6, logging.WARNING: 4, logging.ERROR: 3, logging.CRITICAL: 2}


def _to_stderr(level: int, line: str) -> None:
    prefix = f"<{_PRIORITIES.get(level, 6)}>" if _stderr_is_journal() else ""
    write_line(_STDERR, prefix + line)


def _stderr_is_journal() -> bool:
    with contextlib.suppress(OSError):
        status = os.fstat(_STDERR)
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False


class _Syslog:
    """A non-blocking syslog client.  It copes with a daemon that is absent, starts late, restarts or hangs."""

    _FACILITY_DAEMON = 3

    def __init__(self, address: str = "/dev/log") -> None:
        self._address = address
        self._socket: socket.socket | None = None

    def __call__(self, level: int, line: str) -> None:
        priority = self._FACILITY_DAEMON << 3 | _PRIORITIES.get(level, 6)
        data = f"<{priority}>scoutfs[{os.getpid()}]: {line}".encode(errors="replace")
        for _ in range(2):
            try:
                self._connected().send(data)
            except BlockingIOError:
                return
            except OSError:
                # a restarted syslog listens on a new socket
                self.close()
            else:
                return

    def _connected(self) -> socket.socket:
        if self._socket is None:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
            self._socket.setblocking(False)
            self._socket.connect(self._address)
        return self._socket

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


class _ReceivedSignals:
    """State shared with the mount command's signal handler.

    stopped: SIGINT or SIGTERM has arrived
    child: PID to forward these signals to, or 0 for none
    """

    stopped = False
    child = 0


@contextlib.contextmanager
def _forward_signals(program: str) -> Iterator[_ReceivedSignals]:
    received = _ReceivedSignals()

    def forward(number: int, frame: FrameType | None) -> None:
        is_repeated = received.stopped
        received.stopped = True
        if not received.child:
            return
        with contextlib.suppress(ProcessLookupError):
            os.kill(received.child, signal.SIGTERM)
        if number == signal.SIGINT:
            if is_repeated:
                raise KeyboardInterrupt
            write_line(sys.stderr.fileno(), f"{program}: stopping; press Ctrl-C again to return without waiting")

    old = {number: signal.signal(number, forward) for number in signals_to_handle(signal.SIGINT, signal.SIGTERM)}
    try:
        yield received
    finally:
        for number, handler in old.items():
            signal.signal(number, handler)


def _run_child(run: Callable[[Readiness], int], writing: int) -> None:
    """Run the child process.  Never returns."""
    code = int(ExitCode.INTERNAL)
    readiness = PipeReadiness(writing)
    try:
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_DFL)
        os.setsid()
        _close_inherited(writing)
        code = run(readiness)
    except BaseException as error:  # noqa: BLE001 (outermost frame: the parent has to report any error)
        where = traceback.extract_tb(error.__traceback__)[-1]
        readiness.failed(ExitCode.INTERNAL, f"internal error: {error!r} at {where.filename}:{where.lineno}")
    finally:
        os._exit(code)


def _close_inherited(kept: int) -> None:
    """Close all inherited descriptors except `kept`, so that the daemon does not hold a terminal, pipe or lock open."""
    os.chdir("/")
    null = os.open(os.devnull, os.O_RDWR)
    for fd in range(3):
        os.dup2(null, fd)
    os.closerange(3, kept)
    os.closerange(kept + 1, os.sysconf("SC_OPEN_MAX"))


def _await_child(program: str, child: int, reading: int, received: _ReceivedSignals) -> int:
    received.child = child
    if received.stopped:
        os.kill(child, signal.SIGTERM)
    with os.fdopen(reading, "rb") as lines:
        for line in lines:
            message = json.loads(line)
            if "say" in message:
                print(f"{program}: {message['say']}", file=sys.stderr, flush=True)
                continue
            if message["text"]:
                print(f"{program}: {message['text']}", file=sys.stderr)
            return int(ExitCode.INTERRUPTED if received.stopped else message["exit"])
    received.child = 0
    _, status = os.waitpid(child, 0)
    if received.stopped:
        return int(ExitCode.INTERRUPTED)
    end = os.waitstatus_to_exitcode(status)
    how = f"was killed by signal {-end}" if end < 0 else f"exited with status {end}"
    print(f"{program}: the mount process {how} before mounting the volume", file=sys.stderr)
    return int(ExitCode.INTERNAL)
