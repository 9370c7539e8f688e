"""Final commit of a node that is leaving the cluster (spec 02 §8.3)."""

from collections.abc import Callable

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.transactions import Transactions
from scoutfs.format.net import GreetingFlag

LEAVE_INTERVAL = 0.25
"""Interval in seconds at which a leaving node checks whether it still has to wait for its transaction."""

EXPLAIN_INTERVAL = 2.0
"""Seconds between checks of why an unmount is delayed."""


async def commit_for_the_last_time(
    transactions: Transactions, client: Client, report_delay: Callable[[str], None]
) -> None:
    """Commit all remaining changes and shut down the transactions.  Raises the same errors as `Transactions.end`.

    report_delay: callback that receives the reason for a delay, and is called again whenever the reason changes
    """
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_explain, client, report_delay)
        nursery.start_soon(_skip_needless_wait, transactions, client, nursery.cancel_scope)
        await transactions.end()
        nursery.cancel_scope.cancel()


async def _skip_needless_wait(transactions: Transactions, client: Client, waiting: trio.CancelScope) -> None:
    """Cancel the scope `waiting` once all changes are committed and the node is only waiting for a server.

    That wait could be long, because a server opens no transactions while it is recovering locks or shutting down.
    """
    while not waiting.cancel_called:
        await trio.sleep(LEAVE_INTERVAL)
        # Leaving now may let the farewell overtake a pending request.  That is safe only with our own servers, which
        # reject such a request.  Once a commit has begun, the server may be waiting for the rest of it, so even an
        # empty commit is abandoned only if there is no server.
        may_overtake = transactions.only_waits and client.shares(GreetingFlag.HAND_OVER)
        if may_overtake or (transactions.has_nothing_to_lose and client.is_deserted):
            await transactions.stop()
            waiting.cancel()


async def _explain(client: Client, report_delay: Callable[[str], None]) -> None:
    last = ""
    while True:
        await trio.sleep(EXPLAIN_INTERVAL)
        text = client.waiting_for or "the last changes are being written"
        if text != last:
            last = text
            report_delay(text)
