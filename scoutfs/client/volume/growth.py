"""Announcements of extended files, to and from the other mounts (spec 07 §3.5)."""

from __future__ import annotations

import errno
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
"""Unanswered requests of a mount.  A peer closes a connection with too many, and each mount gets those of all."""
SIZES_MAX = 100
"""Files in one request, which has at most 1,100 bytes."""


class Growth:
    """Both sides of GROWTH in a mount that serves."""

    def __init__(self, client: Client, locking: Locking) -> None:
        self._client, self._locking = client, locking
        self._window = trio.Semaphore(WINDOW)

    async def announce(self, sizes: Mapping[int, int]) -> set[int]:
        """Send the sizes by lock group; return the inodes that no response has shown to be closed."""
        assert self._locking.background is not None
        opened, ends = set(sizes), []
        for group, inos in groupby(sorted(sizes), lambda ino: ino // LOCK_GROUP):
            while some := list(islice(inos, SIZES_MAX)):
                grown = InoMap(group, 0, _bits(some), tuple(sizes[ino] for ino in some))
                await self._window.acquire()
                ends.append(trio.Event())
                # the server keeps the request of a caller that is cancelled, so it must keep its place in the window
                self._locking.background.start_soon(self._ask, grown, opened, ends[-1])
        for end in ends:
            await end.wait()
        self._locking.check_alive()
        return opened

    def asked(self, request: PeerRequest) -> None:
        """Respond to a request of the server in the background.  Raises FormatError."""
        assert self._locking.background is not None
        self._locking.background.start_soon(self._answer, request, InoMap.parse_growth(request.payload))

    async def _ask(self, grown: InoMap, opened: set[int], end: trio.Event) -> None:
        """Remove the files that are open on no other mount from `opened`; none without a valid response."""
        try:
            with suppress(ScoutfsError, FormatError):
                if (response := await self._response(grown.build())) is not None:
                    opened -= set(_inos(grown.group, grown.bits & ~InoMap.parse(response, Command.GROWTH).bits))
        finally:
            self._window.release()
            end.set()

    async def _response(self, request: bytes) -> bytes | None:
        """Ask one server after the other; None if one lacks the extension.  Raises ScoutfsError."""
        while True:
            await self._client.wait_usable()
            try:
                return await self._client.ask_if_shared(GreetingFlag.GROWTH, Command.GROWTH, request)
            except ScoutfsError as error:
                if error.errno != errno.ECONNABORTED or self._client.abandoned:
                    raise

    async def _answer(self, request: PeerRequest, grown: InoMap) -> None:
        inos = await self._locking.kernel.files_grown(dict(zip(_inos(grown.group, grown.bits), grown.sizes)))
        self._client.answer(request, InoMap(grown.group, grown.req_id, _bits(inos)).build())


def _bits(inos: list[int]) -> int:
    return sum({1 << ino % LOCK_GROUP for ino in inos})


def _inos(group: int, bits: int) -> list[int]:
    return [group * LOCK_GROUP + bit for bit in range(LOCK_GROUP) if bits >> bit & 1]
