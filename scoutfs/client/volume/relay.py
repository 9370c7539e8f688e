"""Requests that the server relays to all other nodes, and answers when they all have (spec 07 §3.5)."""

from collections.abc import Sequence

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.locking import Locking
from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command, GreetingFlag

WINDOW = 8
"""Maximum number of requests of one command that a node has in flight.

Every node receives the requests of all other nodes, and closes its connection if too many are unanswered.
"""


class Relay:
    """Sender of a node's requests of one relayed command."""

    def __init__(self, client: Client, locking: Locking, extension: GreetingFlag, command: Command) -> None:
        self._client = client
        self._locking = locking
        self._extension = extension
        self._command = command
        self._window = trio.Semaphore(WINDOW)

    async def ask(self, requests: Sequence[bytes]) -> list[bytes | None]:
        """Return the response to each request; None if the server lacks the extension.  Raises ScoutfsError."""
        assert self._locking.background is not None
        responses: list[bytes | None] = [None] * len(requests)
        errors: list[ScoutfsError] = []

        async def send(index: int, completion: trio.Event) -> None:
            try:
                responses[index] = await self._client.ask_any_server(self._extension, self._command, requests[index])
            except ScoutfsError as error:
                errors.append(error)
            finally:
                self._window.release()
                completion.set()

        completions: list[trio.Event] = []
        for index in range(len(requests)):
            await self._window.acquire()
            completions.append(trio.Event())
            # The request of a cancelled caller is still pending on the server, so it must keep its place in the window.
            self._locking.background.start_soon(send, index, completions[-1])
        for completion in completions:
            await completion.wait()
        self._locking.check_alive()
        if errors:
            raise errors[0]
        return responses
