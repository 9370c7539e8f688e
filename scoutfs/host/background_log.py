"""Logging that never blocks the caller, even if the pipe, terminal or filesystem that receives the output stalls."""

import contextlib
import io
import logging
import os
import queue
import sys
import threading
from collections.abc import Callable, Iterator

from scoutfs.host.threads import start_thread
from scoutfs.log import Log, RepeatFilter

QUEUE_MAX = 1000
"""Maximum number of lines in the queue.  Further lines are dropped and counted."""
FLUSH_TIMEOUT = 2.0
"""Maximum time in seconds to wait for queued lines when the process exits."""


class BackgroundLog:
    """A log that delivers lines from a background thread inside `running`, and synchronously otherwise.  Thread-safe.

    deliver: writes a line; it may block, but must not raise
    notice: formats the warning about dropped lines as a line for `deliver`
    """

    def __init__(self, deliver: Log, notice: Callable[[str], str]) -> None:
        self._deliver = deliver
        self._notice = notice
        # SimpleQueue is reentrant, which matters because signal handlers log too.
        self._lines: queue.SimpleQueue[tuple[int, str] | None] = queue.SimpleQueue()
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def __call__(self, level: int, line: str) -> None:
        if not self.is_running:
            self._deliver(level, line)
        elif self._lines.qsize() < QUEUE_MAX:
            self._lines.put((level, line))
        else:
            self._dropped += 1

    @property
    def is_running(self) -> bool:
        """True while the background thread is alive.  It can outlive `running` if a delivery is blocked."""
        return self._thread is not None and self._thread.is_alive()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the background thread for the duration of the context.  Raises NoThread."""
        self._thread = start_thread(self._pass_on, "log")
        try:
            yield
        finally:
            self._lines.put(None)
            self._thread.join(FLUSH_TIMEOUT)

    def _pass_on(self) -> None:
        reported = 0
        while (entry := self._lines.get()) is not None:
            self._deliver(*entry)
            dropped = self._dropped
            if dropped > reported and self._lines.qsize() <= 1:
                text = f"{dropped - reported} log lines were dropped, because their reader was stalled"
                self._deliver(logging.WARNING, self._notice(text))
                reported = dropped


class LogStream(io.TextIOBase):
    """Replacement for `sys.stderr` that sends warnings from Python and libraries to the log, each only once."""

    def __init__(self, log: Log) -> None:
        self._repeats = RepeatFilter(log)

    def write(self, text: str) -> int:
        if text.strip():
            self._repeats.once(text, logging.WARNING, text.strip())
        return len(text)


@contextlib.contextmanager
def never_blocking(fd: int) -> Iterator[None]:
    """Route all output to `fd`, including that of child processes, through a `BackgroundLog`.

    Raises NoThread or OSError.
    """
    original = os.dup(fd)  # Never closed, because a thread may still be blocked on it when the context ends.
    log = BackgroundLog(lambda _, line: write_line(original, line), str)

    def relay() -> None:
        with open(reading, errors="replace") as lines:
            for line in lines:
                log(logging.INFO, line.removesuffix("\n"))

    with log.running():
        reading, writing = os.pipe()
        thread = start_thread(relay)
        os.dup2(writing, fd)
        os.close(writing)
        try:
            yield
        finally:
            os.dup2(original, fd)
            thread.join(FLUSH_TIMEOUT)


def write_line(fd: int, line: str) -> None:
    """Write a line to `fd` in the encoding of standard error, ignoring errors.

    Unlike `print`, this holds no lock while it blocks, so it cannot prevent the interpreter from exiting.
    """
    stream = sys.__stderr__
    data = f"{line}\n".encode(sys.getfilesystemencoding(), (stream and stream.errors) or "backslashreplace")
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]
