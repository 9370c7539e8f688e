"""Tracking of a node's unanswered requests to the server (spec 03 §3.2)."""

import errno
import os
from collections.abc import Callable, Iterable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command
from scoutfs.network.session import ClientSession, Response
from scoutfs.waits import Waits

_SHARED = frozenset({Command.STATFS, Command.GET_ROOTS, Command.GET_LAST_SEQ})
"""Read-only requests that are coalesced: one response serves all callers that arrived before its request was sent.

Any user can trigger these requests at any rate, and a server disconnects a node that has too many unanswered ones.
"""


class _SharedResponse:
    """Latest response to one kind of coalesced request.

    started: number of requests sent so far
    answered: sequence number of the request that `payload` answers
    """

    def __init__(self) -> None:
        self.turn = trio.Lock()
        self.started = 0
        self.answered = 0
        self.payload = b""


class _Waiter:
    """State of a request that has not been answered yet.

    resent: True if the request is to be resent on the next connection
    ignored: True if no task is waiting for the response
    """

    def __init__(self, command: Command, resent: bool, ignored: bool = False) -> None:
        self.command = command
        self.resent = resent
        self.ignored = ignored
        self.since = trio.current_time()
        self.done = trio.Event()
        self.response: Response | None = None


class PendingRequests:
    """Unanswered requests of a session, and the tasks waiting for them.  Must be used from a single trio event loop.

    wake: prompts the current connection, if any, to send the queued messages
    flush: the same, but at once
    aborted: maps the default error for an aborted request to the error that is actually raised
    """

    def __init__(
        self,
        session: ClientSession,
        wake: Callable[[], None],
        flush: Callable[[], None],
        aborted: Callable[[ScoutfsError], ScoutfsError],
    ) -> None:
        self._session = session
        self._wake = wake
        self._flush = flush
        self._aborted = aborted
        self._waiters: dict[int, _Waiter] = {}
        self._shared = {command: _SharedResponse() for command in _SHARED}
        self._sent: dict[int, tuple[float, Command]] = {}
        """Start time and command of each unanswered request from `send`, by request ID."""
        self.is_abandoned = False

    async def ask(self, command: Command, payload: bytes) -> bytes:
        """Send a request and return the response's payload.  Concurrent read-only requests may share one response."""
        shared = self._shared.get(command)
        if shared is None or self.is_abandoned:
            return (await self.request(command, payload)).payload
        started = shared.started
        async with shared.turn:
            if self.is_abandoned:
                raise self._aborted(request_error(errno.ECONNABORTED, command))
            if shared.answered <= started:
                shared.started += 1
                number = shared.started
                shared.payload = (await self.request(command, payload)).payload
                shared.answered = number
            return shared.payload

    async def request(self, command: Command, payload: bytes = b"", *, resent: bool = True) -> Response:
        """Send a request and return the response.  Raises ScoutfsError if the server reports an error.

        resent: True to resend the request after a reconnect, False to fail with ECONNABORTED instead
        """
        if self.is_abandoned:
            raise self._aborted(request_error(errno.ENOLINK, command))
        id = self._session.request(command, payload)
        waiter = _Waiter(command, resent)
        self._waiters[id] = waiter
        self._wake()
        try:
            await waiter.done.wait()
        finally:
            del self._waiters[id]
            self._session.forget(id)
        if waiter.response is None:
            raise self._aborted(request_error(errno.ECONNABORTED, command))
        if waiter.response.error:
            raise request_error(waiter.response.error.errno, command)
        return waiter.response

    def notify(self, command: Command, payload: bytes) -> None:
        """Send a request on the current connection only, and ignore its response."""
        self._waiters[self._session.request(command, payload)] = _Waiter(command, False, ignored=True)
        self._wake()

    def send(self, command: Command, payload: bytes, *, at_once: bool = False) -> int:
        """Send a request without waiting, and return its ID.  The caller of `deliver` has to handle the response.

        at_once: True if it need not share a packet with the other requests of this turn of the event loop
        """
        id = self._session.request(command, payload)
        self._sent[id] = trio.current_time(), command
        if at_once:
            self._flush()
        else:
            self._wake()
        return id

    def forget(self, ids: Iterable[int]) -> None:
        """Drop requests that were made with `send`, so that they are not resent to the next server."""
        for id in ids:
            self._session.forget(id)
            del self._sent[id]

    def deliver(self, response: Response) -> bool:
        """Pass a response to the task that is waiting for it; return False if the request was made with `send`."""
        if self._sent.pop(response.id, None) is not None:
            return False
        waiter = self._waiters[response.id]
        waiter.response = response
        waiter.done.set()
        if waiter.ignored:
            del self._waiters[response.id]
        return True

    def oldest(self, connected: float) -> float | None:
        """Return the trio time at which the oldest unanswered request started waiting, or None if there is none.

        connected: time at which the current connection was made; the result is never earlier than this
        """
        start_times = [since for since, _ in self._unanswered()]
        return max(min(start_times), connected) if start_times else None

    def waits(self) -> Waits:
        """Return the age of the oldest unanswered request of each kind."""
        now = trio.current_time()
        oldest = {command: since for since, command in sorted(self._unanswered(), reverse=True)}
        return {f"the server's answer to {command.name}": now - since for command, since in oldest.items()}

    def _unanswered(self) -> list[tuple[float, Command]]:
        return [*((waiter.since, waiter.command) for waiter in self._waiters.values()), *self._sent.values()]

    def fail_unresendable(self) -> None:
        """Fail the pending requests that must not be resent, after their connection has closed."""
        for id, waiter in list(self._waiters.items()):
            if not waiter.resent:
                self._session.forget(id)
                waiter.done.set()
                if waiter.ignored:
                    del self._waiters[id]

    def abandon(self) -> None:
        """Fail all pending and future requests."""
        self.is_abandoned = True
        self._session.abandon()
        for waiter in self._waiters.values():
            waiter.done.set()


def request_error(number: int, command: Command) -> ScoutfsError:
    """Return the exception for a request that failed with the errno `number`."""
    return ScoutfsError(f"{command.name}: {os.strerror(number)}", number)
