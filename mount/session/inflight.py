"""Table of the requests whose handlers are suspended, and their cancellation when the caller is killed.

Once the node has read a request, its caller waits uninterruptibly.  The kernel sends just one FUSE_INTERRUPT, for the
first signal of any kind.  From then on, the node polls /proc for a pending fatal signal
(docs/internals/design.md#blocked-requests).
"""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache

import trio

from scoutfs.log import Log
from scoutfs.mount.callers.signals import is_killed
from scoutfs.mount.callers.threads import has_ended
from scoutfs.mount.fuse.protocol import Request
from scoutfs.waits import Waits

POLL_INTERVAL = 0.05
"""Seconds between two polls of the blocked requests."""
POLLED_PER_SECOND = 30_000
"""Maximum number of requests examined per second.  With more requests in flight, the polls become less frequent."""
FATAL_AFTER = 0.05
"""Minimum age in seconds of a request that is cancelled because its caller has a fatal signal pending."""
CALLER_INTERVAL = 0.5
"""Maximum number of seconds between two checks of the same caller."""
LOG_AFTER = 30.0
"""Seconds after which a blocked request is logged."""
SHOWN_MAX = 200
"""Maximum number of requests that `text` lists."""


@dataclass(slots=True)
class _Waiting:
    """Table entry for one in-flight request."""

    request: Request
    since: float
    """Time at which the handler was first suspended."""
    is_watched: bool
    """True if the caller may have received a signal, so it has to be polled."""
    next_check: float = 0.0
    """Earliest time for the next check of the caller."""
    is_logged: bool = False
    """True once the long wait has been logged."""


class InflightRequests:
    """Table of the in-flight requests of a node.

    connection_lost: returns True once the kernel has ended the connection; then all requests are cancelled
    waiting_for: returns the reasons why requests are blocked, as far as they are known
    is_killed: returns True if a thread has a fatal signal pending
    parked: reads and syncs that wait for the device without a task, by their unique IDs.  The dispatcher maintains this
        part of the table itself, and calls `add` for a request that takes longer than one turn of the event loop.
    """

    def __init__(
        self,
        log: Log,
        *,
        connection_lost: Callable[[], bool] = lambda: False,
        waiting_for: Callable[[], str] = str,
        is_killed: Callable[[int], bool] = is_killed,
    ) -> None:
        self.waiting_for = waiting_for
        self._log = log
        self._connection_lost = connection_lost
        self._is_killed = is_killed
        self._requests: dict[int, _Waiting] = {}
        """Suspended requests by their unique IDs, oldest first."""
        self.parked: dict[int, Request] = {}
        self._begun = trio.Event()

    def add(self, request: Request) -> None:
        """Register a request whose handler was suspended."""
        # The kernel sends readahead and direct I/O as background requests, which never get a FUSE_INTERRUPT.
        # A sync may have got its own while it was parked, when `interrupt` could not record it.
        is_watched = request.name in ("read", "fsync") or bool(request.flags & (os.O_DIRECT | os.O_DSYNC))
        self._requests[request.unique or -id(request)] = _Waiting(request, trio.current_time(), is_watched)
        self._begun.set()

    def remove(self, request: Request) -> None:
        """Remove a request that has ended."""
        del self._requests[request.unique or -id(request)]

    def interrupt(self, unique: int) -> None:
        """Record that a request's caller has received a signal.  Ignore requests that were already answered."""
        if (waiting := self._requests.get(unique)) is not None:
            waiting.is_watched = True
            if waiting.request.interruptible is not None:
                waiting.request.interruptible.cancel()

    def blocked(self, now: float) -> list[float]:
        """Return the duration of each blocked request in seconds, the longest first."""
        return [now - request.since for request in self._blocked(now)]

    def waits(self) -> Waits:
        """Return the wait of the oldest blocked request.  `text` lists all of them."""
        for waiting in self._requests.values():
            if waiting.request.interruptible is None:
                return {f"a program's {waiting.request.name} request to complete": trio.current_time() - waiting.since}
        return {}

    def pending(self) -> list[Request]:
        """Return the requests, the oldest first, including the parked ones."""
        return [*(waiting.request for waiting in self._requests.values()), *self.parked.values()]

    def text(self, now: float) -> str:
        """Return a line for each blocked request: duration, request, thread and reason."""
        waiting = self._blocked(now)
        reason = self.waiting_for()
        suffix = f": {reason}" if reason else ""
        lines = [f"{now - it.since:.1f} s: {_described(it.request)}{suffix}" for it in waiting]
        if len(lines) > SHOWN_MAX:
            lines[SHOWN_MAX:] = [f"and {len(lines) - SHOWN_MAX} more"]
        return "".join(f"{line}\n" for line in lines)

    def _blocked(self, now: float) -> list[_Waiting]:
        # An interruptible wait, such as the wait for a file lock, does not indicate a fault.
        requests = self._requests.values()
        return [it for it in requests if now - it.since >= POLL_INTERVAL and it.request.interruptible is None]

    async def watch(self) -> None:
        """Poll the blocked requests until cancelled."""
        while True:
            if not self._requests:
                self._begun = trio.Event()
                await self._begun.wait()
            await trio.sleep(max(POLL_INTERVAL, len(self._requests) / POLLED_PER_SECOND))
            self._poll(trio.current_time())

    def _poll(self, now: float) -> None:
        lost = self._connection_lost() if self._requests else False
        # One thread can have tens of thousands of asynchronous reads, and each check reads a file in /proc.
        is_killed = cache(self._is_killed)
        is_gone = cache(has_ended)
        for waiting in list(self._requests.values()):
            age = now - waiting.since
            if age < FATAL_AFTER and not lost:
                # All remaining requests are younger.
                break
            if lost or _is_unwanted(waiting, now, is_killed, is_gone):
                waiting.request.scope.cancel()
            if age >= LOG_AFTER and not waiting.is_logged and waiting.request.interruptible is None:
                waiting.is_logged = True
                why = self.waiting_for()
                text = f"{_described(waiting.request)} has waited for {age:.0f} s"
                self._log(logging.WARNING, f"{text}: {why}" if why else text)


def _is_unwanted(
    waiting: _Waiting, now: float, is_killed: Callable[[int], bool], is_gone: Callable[[int], bool]
) -> bool:
    """Return True if the caller of a request was killed.  Checks become less frequent as the request ages."""
    if not waiting.is_watched or now < waiting.next_check:
        return False
    waiting.next_check = now + min(now - waiting.since, CALLER_INTERVAL)
    request = waiting.request
    # A caller does not wait for its readahead, so it may have exited already.
    return is_killed(request.pid) or (request.pages and request.pid > 0 and is_gone(request.pid))


def _described(request: Request) -> str:
    return f"{request} of thread {request.pid}"
