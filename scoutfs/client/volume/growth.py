"""Exchange of GROWTH messages, which notify other nodes that a file has been extended (spec 07 §3.5)."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import batched, groupby

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.locking import Locking
from scoutfs.client.volume.relay import Relay
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import InoMap
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.network.session import PeerRequest

SIZES_MAX = 100
"""Maximum number of files in one request, whose payload is limited to 1,100 bytes."""


class Growth:
    """Sender and receiver of a node's GROWTH messages."""

    def __init__(self, client: Client, locking: Locking) -> None:
        self._client = client
        self._locking = locking
        self._relay = Relay(client, locking, GreetingFlag.GROWTH, Command.GROWTH)

    async def announce(self, sizes: Mapping[int, int]) -> set[int]:
        """Send new file sizes, {inode number: bytes}, to the other nodes.

        Return the inodes that those nodes may have open.
        """
        maybe_open = set(sizes)
        requests = [
            InoMap(group, 0, _bits(batch), tuple(sizes[ino] for ino in batch))
            for group, inos in groupby(sorted(sizes), lambda ino: ino // LOCK_GROUP)
            for batch in batched(inos, SIZES_MAX, strict=False)
        ]
        with suppress(ScoutfsError, FormatError):
            for grown, response in zip(requests, await self._relay.ask([grown.build() for grown in requests])):
                if response is not None:
                    open_bits = InoMap.parse(response, Command.GROWTH).bits
                    maybe_open -= set(_inos(grown.group, grown.bits & ~open_bits))
        self._locking.check_alive()
        return maybe_open

    def asked(self, request: PeerRequest) -> None:
        """Handle a GROWTH request from the server in the background.  Raises FormatError if it is malformed."""
        assert self._locking.background is not None
        self._locking.background.start_soon(self._answer, request, InoMap.parse_growth(request.payload))

    async def _answer(self, request: PeerRequest, grown: InoMap) -> None:
        sizes = dict(zip(_inos(grown.group, grown.bits), grown.sizes))
        open_inos = await self._locking.kernel.files_grown(sizes)
        self._client.answer(request, InoMap(grown.group, grown.req_id, _bits(open_inos)).build())


def _bits(inos: Iterable[int]) -> int:
    return sum({1 << ino % LOCK_GROUP for ino in inos})


def _inos(group: int, bits: int) -> list[int]:
    return [group * LOCK_GROUP + bit for bit in range(LOCK_GROUP) if bits >> bit & 1]
