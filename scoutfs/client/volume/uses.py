"""Exchange of USES messages, which ask the other nodes how they have used files (spec 07 §3.12)."""

import errno
from collections.abc import Callable, Sequence
from itertools import batched

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.locking import Locking
from scoutfs.client.volume.relay import Relay
from scoutfs.errors import ScoutfsError
from scoutfs.format import uses
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.uses import FileUse


class UseQueries:
    """Sender and receiver of a node's USES messages.

    local: returns what this node knows about a file
    """

    def __init__(self, client: Client, locking: Locking, local: Callable[[int], FileUse]) -> None:
        self._local = local
        self._relay = Relay(client, locking, GreetingFlag.USES, Command.USES)

    async def ask(self, inos: Sequence[int]) -> list[FileUse]:
        """Return what all nodes know about each file, once all have answered or are gone.  Raises ScoutfsError."""
        remote = dict.fromkeys(inos, FileUse())
        batches = list(batched(inos, uses.FILES_MAX, strict=False))
        responses = await self._relay.ask([uses.build_request(0, batch) for batch in batches])
        try:
            for batch, response in zip(batches, responses):
                if response is not None:
                    _, entries = uses.split_response(response)
                    remote.update(zip(batch, uses.parse_entries(entries, len(batch))))
        except FormatError as error:
            raise ScoutfsError(str(error), errno.EMSGSIZE) from error
        return [self._local(ino).merged(remote[ino]) for ino in inos]

    def answer(self, request: bytes) -> bytes:
        """Return the response to a request from the server.  Raises FormatError."""
        req_id, inos = uses.parse_request(request)
        return uses.build_response(req_id, map(self._local, inos))
