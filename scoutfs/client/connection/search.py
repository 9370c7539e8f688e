"""Search for a running server that the metadata device does not show (spec 07 §2.8).

A snapshot names the leader from the time when it was taken.  If another member leads now, a node that mounts the
snapshot by mistake would never reach the server, and so would never detect the mistake.  In a cluster of two members,
it would even elect itself and have the other host fenced.
"""

from collections.abc import Awaitable, Callable

import trio

from scoutfs.client.connection.discovery import FoundServer, Quorum, find
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.connection import Connected
from scoutfs.quorum.leaders import Leader

TIMEOUT = 0.5
"""Seconds to wait for a slot's host to accept a connection."""


async def search_server(
    quorum: Quorum, dial: Callable[[SlotAddress], Awaitable[Connected]]
) -> tuple[FoundServer, Connected] | None:
    """Dial all slots except the recorded leader's in parallel; return the first server that accepts, or None.

    dial: connects to an address; raises OSError
    """
    recorded = find(quorum)
    reached: tuple[FoundServer, Connected] | None = None

    async def try_slot(slot: int, address: SlotAddress) -> None:
        nonlocal reached
        try:
            connected = await dial(address)
        except OSError:
            return
        if reached is not None:
            await trio.aclose_forcefully(connected.stream)
            return
        reached = FoundServer(Leader(slot, term=0, rid=0), address), connected
        nursery.cancel_scope.cancel()

    with trio.move_on_after(TIMEOUT):
        async with trio.open_nursery() as nursery:
            for slot, address in quorum.config.slots.items():
                if recorded is None or slot != recorded.leader.slot:
                    nursery.start_soon(try_slot, slot, address)
    return reached
