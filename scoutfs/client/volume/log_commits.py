"""Requests that all nodes commit what they have synced with their intent logs (spec 07 §3.9).

Indexes and totals are read from the committed trees, without a lock.  Programs expect them to show whatever `fsync` has
returned for, because with the kernel module each `fsync` is a commit.
"""

import errno

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.volume.transactions import Transactions
from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import NetCommitLogs


class _Round:
    """One request, shared by all tasks that have asked since the previous one was sent."""

    def __init__(self) -> None:
        self.wanted = trio.Event()
        self.ended = trio.Event()
        self.raises_stable_seq = False
        self.error: ScoutfsError | None = None


class LogCommits:
    """Task that sends COMMIT_LOGS, one at a time, so that cancelled callers leave no requests with the server."""

    def __init__(self, client: Client, transactions: Transactions, *, has_intent_log: bool) -> None:
        self._client = client
        self._transactions = transactions
        self._has_intent_log = has_intent_log
        self._next = _Round()

    async def wait(self, *, raises_stable_seq: bool = False) -> bool:
        """Wait until every change that was synced before this call is committed.  Raises ScoutfsError.

        Returns False if some are in an intent log that the server cannot read or replay.

        raises_stable_seq: also renew the transactions that would hide those changes from a walk of an inode index
        """
        if not self._has_intent_log:
            return True
        shared = self._next
        shared.raises_stable_seq |= raises_stable_seq
        shared.wanted.set()
        await shared.ended.wait()
        if shared.error is not None and (self._client.abandoned or shared.error.errno != errno.EIO):
            raise ScoutfsError(str(shared.error), shared.error.errno)
        return shared.error is None

    async def run(self) -> None:
        """Send requests until cancelled."""
        while True:
            await self._next.wanted.wait()
            shared, self._next = self._next, _Round()
            payload = NetCommitLogs.build({"raises_stable_seq": int(shared.raises_stable_seq)})
            try:
                if await self._client.ask_any_server(GreetingFlag.COMMIT_LOGS, Command.COMMIT_LOGS, payload) is None:
                    await self._transactions.sync()  # an older leader leaves only this node's log within reach
            except ScoutfsError as error:
                shared.error = error
            shared.ended.set()
