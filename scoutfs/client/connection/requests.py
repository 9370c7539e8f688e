"""Requests of a mount to the server that have no response yet (spec 03 §3.2)."""

from __future__ import annotations

import errno
import os
from collections.abc import Callable, Iterable

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command
from scoutfs.network.session import ClientSession, Response

_SHARED = frozenset({Command.STATFS, Command.GET_ROOTS, Command.GET_LAST_SEQ})
"""Requests that read the state of the volume: one response answers all callers that came before its request.

Any user can cause them at any rate, but a server closes the connection of a mount with too many unanswered requests.
"""


class _SharedResponse:
    """Payload of the latest response to one of these requests.

    started: number of requests so far
    answered: number of the request that `payload` belongs to
    """

    def __init__(self) -> None:
        self.turn = trio.Lock()
        self.started = self.answered = 0
        self.payload = b""


class _Waiter:
    """Request without a response.

    resent: the request is sent again on the next connection
    ignored: no task waits for the response
    """

    def __init__(self, resent: bool, ignored: bool = False) -> None:
        self.resent, self.ignored = resent, ignored
        self.since = trio.current_time()
        self.done = trio.Event()
        self.response: Response | None = None


class PendingRequests:
    """Requests of a session, and the tasks that wait for their responses.  Use it in one trio loop.

    wake: lets the current connection send, if there is one
    aborted: returns the error to raise for a request without a response, given the usual one
    """

    def __init__(
        self, session: ClientSession, wake: Callable[[], None], aborted: Callable[[ScoutfsError], ScoutfsError]
    ) -> None:
        self._session, self._wake, self._aborted = session, wake, aborted
        self._waiters: dict[int, _Waiter] = {}
        self._shared = {command: _SharedResponse() for command in _SHARED}
        self._sent: dict[int, float] = {}
        self.is_abandoned = False

    async def ask(self, command: Command, payload: bytes) -> bytes:
        """Return the payload of the response to a request, which may be that of another caller; see `request`."""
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
        """Send a request and return the response.  Raises ScoutfsError for an error in the response.

        resent: send the request again on the next connection, if this one ends
        """
        if self.is_abandoned:
            raise self._aborted(request_error(errno.ENOLINK, command))
        id, waiter = self._session.request(command, payload), _Waiter(resent)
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
        self._waiters[self._session.request(command, payload)] = _Waiter(False, ignored=True)
        self._wake()

    def send(self, command: Command, payload: bytes) -> int:
        """Send a request whose response `deliver` leaves to its caller; return its id."""
        id = self._session.request(command, payload)
        self._sent[id] = trio.current_time()
        self._wake()
        return id

    def forget(self, ids: Iterable[int]) -> None:
        """Drop requests from `send`, so that no later server gets them."""
        for id in ids:
            self._session.forget(id)
            del self._sent[id]

    def deliver(self, response: Response) -> bool:
        """Pass a response to the task that waits for it; return False if its request came from `send`."""
        if self._sent.pop(response.id, None) is not None:
            return False
        waiter = self._waiters[response.id]
        waiter.response = response
        waiter.done.set()
        if waiter.ignored:
            del self._waiters[response.id]
        return True

    def oldest(self, connected: float) -> float | None:
        """Return since when a request waits on the connection made at `connected`, by trio's clock; else None."""
        start_times = [*(waiter.since for waiter in self._waiters.values()), *self._sent.values()]
        return max(min(start_times), connected) if start_times else None

    def fail_unsendable(self) -> None:
        """Let the requests fail that only the last server was to receive."""
        for id, waiter in list(self._waiters.items()):
            if not waiter.resent:
                self._session.forget(id)
                waiter.done.set()
                if waiter.ignored:
                    del self._waiters[id]

    def abandon(self) -> None:
        """Let all requests fail, also later ones."""
        self.is_abandoned = True
        self._session.abandon()
        for waiter in self._waiters.values():
            waiter.done.set()


def request_error(number: int, command: Command) -> ScoutfsError:
    """Return the error of a request that failed with an error number."""
    return ScoutfsError(f"{command.name}: {os.strerror(number)}", number)
