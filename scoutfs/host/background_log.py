"""Log output that never blocks its caller, whatever the reader of a pipe, a terminal or a filesystem does."""

from __future__ import annotations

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
"""Maximum number of lines that wait for their delivery; further ones are dropped and counted."""
FLUSH_TIMEOUT = 2.0
"""Seconds that the remaining lines may delay the end of a process."""


class BackgroundLog:
    """Log that a thread passes on to `deliver` during `running`; at other times the caller does.  Thread-safe.

    deliver: may block, but must not raise
    notice: turns the text about dropped lines into a line for `deliver`
    """

    def __init__(self, deliver: Log, notice: Callable[[str], str]) -> None:
        self._deliver, self._notice = deliver, notice
        # a SimpleQueue, because signal handlers log too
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
        """True during `running`, and afterwards for as long as a delivery blocks."""
        return self._thread is not None and self._thread.is_alive()

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        """Run the thread.  Raises NoThread."""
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
            if (dropped := self._dropped) > reported and self._lines.qsize() <= 1:
                text = f"{dropped - reported} log lines were dropped, because their reader was stalled"
                self._deliver(logging.WARNING, self._notice(text))
                reported = dropped


class LogStream(io.TextIOBase):
    """Replacement of `sys.stderr` for warnings of Python and of libraries: logs each text once."""

    def __init__(self, log: Log) -> None:
        self._repeats = RepeatFilter(log)

    def write(self, text: str) -> int:
        if text.strip():
            self._repeats.once(text, logging.WARNING, text.strip())
        return len(text)


@contextlib.contextmanager
def never_blocking(fd: int) -> Iterator[None]:
    """Pass the output to `fd` through a `BackgroundLog`, also that of child processes.  Raises NoThread, OSError."""
    original = os.dup(fd)  # never closed: a thread may still block on it at the end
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
    """Write a line, encoded as for standard error, or drop it.

    Unlike `print`, a call that blocks holds no lock that the interpreter needs for its exit.
    """
    stream = sys.__stderr__
    data = f"{line}\n".encode(sys.getfilesystemencoding(), (stream and stream.errors) or "backslashreplace")
    with contextlib.suppress(OSError):
        while data:
            data = data[os.write(fd, data) :]
