"""Exchange of NOTICE messages, for changes that other kernels would not ask about (spec 07 §3.13)."""

from collections.abc import Awaitable, Callable
from contextlib import suppress

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.inodes import OpenInodes
from scoutfs.client.volume.locking import Locking
from scoutfs.client.volume.relay import Relay
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.notices import Notice
from scoutfs.format.payloads import InoMap
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.network.session import PeerRequest


class Notices:
    """Sender and receiver of a node's NOTICE messages.

    cached: the inodes that this node's kernel may have cached
    receivers: the functions that act on notices which do not concern the kernel, by kind
    """

    def __init__(self, client: Client, locking: Locking, cached: OpenInodes) -> None:
        self.receivers: dict[int, Callable[[Notice], Awaitable[None]]] = {}
        self._client = client
        self._locking = locking
        self._cached = cached
        self._relay = Relay(client, locking, GreetingFlag.NOTICES, Command.NOTICE)

    async def send(self, notice: Notice) -> int | None:
        """Wait until the other nodes have acted on a notice.  Hold no lock that they need.  Raises ScoutfsError.

        Returns the bitmap of the inodes in its lock group that they have cached, or None if the server cannot tell.
        """
        [response] = await self._relay.ask([notice.build()])
        with suppress(FormatError):
            return None if response is None else InoMap.parse(response, Command.NOTICE).bits
        return None

    def asked(self, request: PeerRequest) -> None:
        """Handle a NOTICE request from the server in the background.  Raises FormatError if it is malformed."""
        assert self._locking.background is not None
        self._locking.background.start_soon(self._answer, request, Notice.parse(request.payload))

    async def _answer(self, request: PeerRequest, notice: Notice) -> None:
        await self.receivers.get(notice.kind, self._locking.kernel.noticed)(notice)
        self._client.answer(request, self._cached.answer(notice.ino // LOCK_GROUP, notice.req_id))
