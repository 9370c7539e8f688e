"""Last commit of a mount that leaves (spec 02 §8.3)."""

from __future__ import annotations

from collections.abc import Callable

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.transactions import Transactions
from scoutfs.format.net import GreetingFlag

LEAVE_INTERVAL = 0.25
"""Seconds between two checks whether a mount that leaves still has to wait for its transaction."""

EXPLAIN_INTERVAL = 2.0
"""Seconds between two checks of the reason that delays an unmount."""


async def commit_for_the_last_time(
    transactions: Transactions, client: Client, report_delay: Callable[[str], None]
) -> None:
    """Return when all changes are committed, and the transactions have ended.  Raises as `Transactions.end` does.

    report_delay: called with the reason for a delay, again whenever the reason changes
    """
    async with trio.open_nursery() as nursery:
        nursery.start_soon(_explain, client, report_delay)
        nursery.start_soon(_skip_needless_wait, transactions, client, nursery.cancel_scope)
        await transactions.end()
        nursery.cancel_scope.cancel()


async def _skip_needless_wait(transactions: Transactions, client: Client, waiting: trio.CancelScope) -> None:
    """Stop waiting for a transaction that would stay empty: a server opens none while it recovers locks, or closes."""
    while not waiting.cancel_called:
        await trio.sleep(LEAVE_INTERVAL)
        # Only our servers refuse a request that the farewell has overtaken.  A server may wait for the rest of a commit
        # that has begun, so an empty one is given up only without a server.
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
