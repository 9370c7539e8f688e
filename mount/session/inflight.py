"""In-flight requests with their callers, and the cancellation of requests whose callers have been interrupted.

The kernel sends FUSE_INTERRUPT for an interrupted caller, but the binding does not pass it on.  A caller blocks
uninterruptibly once the server has read its request, even after a fatal signal.  Therefore one task polls the callers
of all requests that take long.
"""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable
from contextlib import AbstractContextManager
from types import TracebackType
from typing import Any

import trio

from scoutfs.log import Log
from scoutfs.mount.host.signals import PendingSignal, pending_signal
from scoutfs.mount.host.threads import has_ended, is_in_page_fault
from scoutfs.mount.session.latencies import kind_of

POLL_INTERVAL = 0.05
"""Seconds between two polls of the blocked requests."""
FATAL_AFTER = 0.05
"""Seconds after which a request is cancelled if its caller has a fatal signal pending."""
CAUGHT_AFTER = 1.0
"""Seconds after which a request fails with EINTR if its caller has a pending signal with a handler.  Periodic timers,
such as that of git's progress display, must not cancel requests that are only slow."""
CALLER_INTERVAL = 0.5
"""Maximum number of seconds between two checks of the same caller."""
LOG_AFTER = 30.0
"""Seconds after which a blocked request is logged."""
SHOWN_MAX = 200
"""Maximum number of requests that `text` lists."""


class InflightRequests:
    """Table of the in-flight requests of a mount.

    connection_lost: returns True once the kernel has ended the connection; then all requests are cancelled
    waiting_for: returns the reasons why requests are blocked, as far as they are known
    pending: returns the pending signal of a thread
    """

    def __init__(
        self,
        log: Log,
        *,
        connection_lost: Callable[[], bool] = lambda: False,
        waiting_for: Callable[[], str] = str,
        pending: Callable[[int], PendingSignal] = pending_signal,
    ) -> None:
        self._log, self._connection_lost, self._waiting_for, self._pending = log, connection_lost, waiting_for, pending
        # in the order of their start
        self._requests: dict[int, _Request] = {}
        self._begun = trio.Event()

    def request(self, name: str, arguments: tuple[Any, ...], pid: int) -> AbstractContextManager[None]:
        """Register a request for the time of a `with`; raises OSError (EINTR) there if the caller is interrupted.

        name, arguments: description of the request
        pid: thread ID of the caller
        """
        self._begun.set()
        return _Request(self._requests, name, arguments, pid)

    def blocked(self, now: float) -> list[float]:
        """Return the duration of each blocked request in seconds, the longest first."""
        return [now - request.since for request in self._blocked(now)]

    def pending(self) -> list[tuple[str, tuple[Any, ...]]]:
        """Return the name and the arguments of each request."""
        return [(request.name, request.arguments) for request in self._requests.values()]

    def text(self, now: float) -> str:
        """Return a line for each blocked request: duration, request, thread and reason."""
        waiting = self._blocked(now)
        why = self._waiting_for()
        lines = [f"{now - it.since:.1f} s: {it.text} of thread {it.pid}{why and f': {why}'}" for it in waiting]
        if len(lines) > SHOWN_MAX:
            lines[SHOWN_MAX:] = [f"and {len(lines) - SHOWN_MAX} more"]
        return "".join(f"{line}\n" for line in lines)

    def _blocked(self, now: float) -> list[_Request]:
        return [request for request in self._requests.values() if now - request.since >= POLL_INTERVAL]

    async def watch(self) -> None:
        """Poll the blocked requests until cancelled."""
        while True:
            if not self._requests:
                self._begun = trio.Event()
                await self._begun.wait()
            await trio.sleep(POLL_INTERVAL)
            self._poll(trio.current_time())

    def _poll(self, now: float) -> None:
        lost = self._connection_lost() if self._requests else False
        for request in list(self._requests.values()):
            age = now - request.since
            if age < FATAL_AFTER and not lost:
                # all following requests are younger
                break
            if lost or self._is_unwanted(request, age, now):
                request.scope.cancel()
            if age >= LOG_AFTER and not request.logged:
                request.logged = True
                why = self._waiting_for()
                text = f"{request.text} of thread {request.pid} has waited for {age:.0f} s"
                self._log(logging.WARNING, f"{text}: {why}" if why else text)

    def _is_unwanted(self, request: _Request, age: float, now: float) -> bool:
        if now < request.next_check:
            return False
        request.next_check = now + min(age, CALLER_INTERVAL)
        signal = self._pending(request.pid)
        fills_pages = request.name == "read_pages"
        if signal is PendingSignal.CAUGHT:
            return age >= CAUGHT_AFTER and not (fills_pages and is_in_page_fault(request.pid))
        # a killed caller does not wait for its readahead
        return signal is PendingSignal.FATAL or (fills_pages and request.pid > 0 and has_ended(request.pid))


def shown(name: str, arguments: tuple[Any, ...]) -> str:
    """Return a request as text for the log; written data is replaced by its length, since it may be confidential."""
    name = kind_of(name)
    if name in ("write", "write_pages", "setxattr"):
        number, where, contents, *_ = arguments
        return f"{name}({number}, {where!r}, {len(contents)} bytes)"
    # a directory that was never opened has an object with its inode in place of a handle
    values = [getattr(argument, "inode", argument) for argument in arguments]
    return f"{name}({', '.join(repr(value) for value in values if isinstance(value, int | bytes))})"


class _Request:
    """In-flight request.  A class, because a generator-based context manager takes twice the time."""

    __slots__ = ("_requests", "arguments", "logged", "name", "next_check", "pid", "scope", "since")

    def __init__(self, requests: dict[int, _Request], name: str, arguments: tuple[Any, ...], pid: int) -> None:
        self._requests = requests
        self.name, self.arguments, self.pid = name, arguments, pid
        self.scope = trio.CancelScope()
        self.since = trio.current_time()
        self.next_check, self.logged = 0.0, False

    def __enter__(self) -> None:
        self.scope.__enter__()
        self._requests[id(self)] = self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool | None:
        del self._requests[id(self)]
        suppressed = self.scope.__exit__(kind, error, trace)
        if self.scope.cancelled_caught:
            raise OSError(errno.EINTR, os.strerror(errno.EINTR))
        return suppressed

    @property
    def text(self) -> str:
        return shown(self.name, self.arguments)
