"""Reports to the server that changes have become durable without a commit (spec 07 §3.11).

The server advances the generation only while files change.  It sees neither records of the intent log nor overwrites,
so without these reports a snapshot of the data device that lacks them would pass for the real one.
"""

import trio

from scoutfs.client.connection.client import Client
from scoutfs.errors import ScoutfsError
from scoutfs.format.net import Command, GreetingFlag

INTERVAL = 0.25
"""Minimum seconds between two reports."""


class SyncReports:
    """Task that sends SYNCED after each call of `note`.  Calls that follow each other closely share a report."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._wanted = trio.Event()

    def note(self) -> None:
        """Note that a sync has succeeded without a commit."""
        self._wanted.set()

    async def run(self) -> None:
        """Send reports until cancelled."""
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            try:
                await self._client.wait_usable()
                await self._client.ask_if_shared(GreetingFlag.SYNCED, Command.SYNCED)
            except ScoutfsError:
                self._wanted.set()
            await trio.sleep(INTERVAL)
