"""Exchange of GROWTH messages, which notify other nodes that a file has been extended (spec 07 §3.5)."""

from collections.abc import Mapping
from contextlib import suppress
from itertools import groupby, islice

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.locking import Locking
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import InoMap
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.network.session import PeerRequest

WINDOW = 8
"""Maximum number of GROWTH requests that a node has in flight.

Every node receives the requests of all other nodes, and closes its connection if too many are unanswered.
"""
SIZES_MAX = 100
"""Maximum number of files in one request, whose payload is limited to 1,100 bytes."""


class Growth:
    """Sender and receiver of a node's GROWTH messages."""

    def __init__(self, client: Client, locking: Locking) -> None:
        self._client = client
        self._locking = locking
        self._window = trio.Semaphore(WINDOW)

    async def announce(self, sizes: Mapping[int, int]) -> set[int]:
        """Send new file sizes, {inode number: bytes}, to the other nodes.

        Return the inodes that those nodes may have open.
        """
        assert self._locking.background is not None
        maybe_open = set(sizes)
        completions: list[trio.Event] = []
        for group, inos in groupby(sorted(sizes), lambda ino: ino // LOCK_GROUP):
            while batch := list(islice(inos, SIZES_MAX)):
                grown = InoMap(group, 0, _bits(batch), tuple(sizes[ino] for ino in batch))
                await self._window.acquire()
                completions.append(trio.Event())
                # Send from a background task: if the caller is cancelled, the request is still pending on the server,
                # so it must keep its place in the window.
                self._locking.background.start_soon(self._ask, grown, maybe_open, completions[-1])
        for completion in completions:
            await completion.wait()
        self._locking.check_alive()
        return maybe_open

    def asked(self, request: PeerRequest) -> None:
        """Handle a GROWTH request from the server in the background.  Raises FormatError if it is malformed."""
        assert self._locking.background is not None
        self._locking.background.start_soon(self._answer, request, InoMap.parse_growth(request.payload))

    async def _ask(self, grown: InoMap, maybe_open: set[int], completion: trio.Event) -> None:
        """Send one GROWTH request, and remove from `maybe_open` every file that no other node has open."""
        try:
            with suppress(ScoutfsError, FormatError):
                response = await self._client.ask_any_server(GreetingFlag.GROWTH, Command.GROWTH, grown.build())
                if response is not None:
                    open_bits = InoMap.parse(response, Command.GROWTH).bits
                    maybe_open -= set(_inos(grown.group, grown.bits & ~open_bits))
        finally:
            self._window.release()
            completion.set()

    async def _answer(self, request: PeerRequest, grown: InoMap) -> None:
        sizes = dict(zip(_inos(grown.group, grown.bits), grown.sizes))
        open_inos = await self._locking.kernel.files_grown(sizes)
        self._client.answer(request, InoMap(grown.group, grown.req_id, _bits(open_inos)).build())


def _bits(inos: list[int]) -> int:
    return sum({1 << ino % LOCK_GROUP for ino in inos})


def _inos(group: int, bits: int) -> list[int]:
    return [group * LOCK_GROUP + bit for bit in range(LOCK_GROUP) if bits >> bit & 1]
