"""Exchange of USES messages, which ask the other nodes how they have used files (spec 07 §3.12)."""

import errno
from collections.abc import Callable, Sequence

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.locking import Locking
from scoutfs.errors import ScoutfsError
from scoutfs.format import uses
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.uses import FileUse

WINDOW = 8
"""Maximum number of USES requests that a node has in flight."""


class UseQueries:
    """Sender and receiver of a node's USES messages.

    local: returns what this node knows about a file
    """

    def __init__(self, client: Client, locking: Locking, local: Callable[[int], FileUse]) -> None:
        self._client = client
        self._locking = locking
        self._local = local
        self._window = trio.Semaphore(WINDOW)

    async def ask(self, inos: Sequence[int]) -> list[FileUse]:
        """Return what all nodes know about each file, once all have answered or are gone.  Raises ScoutfsError."""
        assert self._locking.background is not None
        remote = dict.fromkeys(inos, FileUse())
        errors: list[ScoutfsError] = []

        async def ask_about(batch: Sequence[int], completion: trio.Event) -> None:
            try:
                request = uses.build_request(0, batch)
                response = await self._client.ask_any_server(GreetingFlag.USES, Command.USES, request)
                if response is not None:
                    _, entries = uses.split_response(response)
                    remote.update(zip(batch, uses.parse_entries(entries, len(batch))))
            except FormatError as error:
                errors.append(ScoutfsError(str(error), errno.EMSGSIZE))
            except ScoutfsError as error:
                errors.append(error)
            finally:
                self._window.release()
                completion.set()

        completions: list[trio.Event] = []
        for at in range(0, len(inos), uses.FILES_MAX):
            await self._window.acquire()
            completions.append(trio.Event())
            # The request of a cancelled caller is still pending on the server, so it must keep its place in the window.
            self._locking.background.start_soon(ask_about, inos[at : at + uses.FILES_MAX], completions[-1])
        for completion in completions:
            await completion.wait()
        self._locking.check_alive()
        if errors:
            raise errors[0]
        return [self._local(ino).merged(remote[ino]) for ino in inos]

    def answer(self, request: bytes) -> bytes:
        """Return the response to a request from the server.  Raises FormatError."""
        req_id, inos = uses.parse_request(request)
        return uses.build_response(req_id, map(self._local, inos))
