"""Relay that notifies archivers of the requests waiting for a recall (spec 06 §11.3, spec 07 §3.8).

An archiver listens on a read-write node.  Nodes without an archiver forward their waiters to it through the server.
"""

import logging
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.recalls import WantedBlock, build_recalls, parse_recalls, program_field
from scoutfs.host.workers import Tier, offload
from scoutfs.log import Log
from scoutfs.mount.callers.processes import program_of
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.staging import StagingWaits
from scoutfs.mount.handlers.staging_waiters import DataWaiters, Waiter, Waits

INTERVAL = 0.2
"""Seconds between exchanges of waiters with the server."""
BUSY_INTERVAL, BUSY_FOR = 0.01, 1.0
"""The shorter interval that applies for `BUSY_FOR` seconds after the exchanged waiters have changed.

A reader waits once for each range that it needs, so its next wait tends to follow at once.
"""
LISTEN_TIMEOUT = 1.0
"""Seconds after which a listening archiver receives the list of waiters even if none is new."""
ABSENT_AFTER = 3.0
"""Seconds without a `listen` call after which the archiver is considered absent."""
NAME_PATIENCE = 0.25
"""Seconds for which a list of waiters is held back for the names of their programs."""


class ExtendedServer(Protocol):
    """A connection to a server that may or may not support a given protocol extension."""

    async def ask_if_shared(self, extension: GreetingFlag, command: Command, payload: bytes = b"") -> bytes | None:
        """Send a request and return the response's payload, or None if there is no server that supports `extension`."""


class RecallRelay:
    """The relay between a node's waiting requests and the archivers.  Use it from a single event loop.

    pending: returns the FUSE requests in flight
    """

    def __init__(
        self, waiters: DataWaiters, server: ExtendedServer, pending: Callable[[], list[Request]], log: Log
    ) -> None:
        self.waiters = waiters
        self._server = server
        self._pending = pending
        self._log = log
        self._remote: list[WantedBlock] = []
        """Waiters on other nodes, as last fetched from the server."""
        self._failed: list[WantedBlock] = []
        """Failed recalls for other nodes that have not been reported to the server yet."""

    async def listen(self, serial: int) -> tuple[int, list[tuple[WantedBlock, Waits]]]:
        """Return a new serial number and all waiters.  If no waiter has arrived since `serial`, wait briefly first."""
        was_listening = self._has_listener()
        self.waiters.listened_at = trio.current_time()
        if not was_listening:
            self.waiters.wake()
        if serial == self.waiters.serial:
            with trio.move_on_after(LISTEN_TIMEOUT):
                await self.waiters.changed()
        serial = self.waiters.serial  # a waiter that arrives from now on is not in this list
        return serial, [*await self._local(), *((entry, Waits.REMOTE) for entry in self._remote)]

    def fail_remote(self, failure: WantedBlock) -> None:
        """Fail the requests on other nodes to which a failure applies."""
        if any(entry.is_failed_by(failure) for entry in self._remote):
            self._remote = [entry for entry in self._remote if not entry.is_failed_by(failure)]
            self._failed.append(failure)

    async def run(self, staging: StagingWaits) -> None:
        """Exchange waiters with other nodes until cancelled."""
        posted: dict[tuple[int, bool], WantedBlock] = {}
        busy_until = 0.0
        while True:
            before = posted, self._remote
            wanted: dict[tuple[int, bool], WantedBlock] = {}
            if not self._has_listener():
                wanted = {
                    (entry.ino, entry.is_read_only): entry for entry, op in await self._local() if op is not Waits.SPACE
                }
            if not wanted.keys() & posted.keys():
                served_at = trio.current_time()
            if wanted or posted:
                for entry in await self._exchange(Command.POST_NAMED_RECALLS, wanted.values()):
                    served_at = trio.current_time()
                    self.waiters.relayed_at = served_at
                    if entry.error:
                        await staging.fail_recall(entry, Waits.OFFLINE)
            posted = wanted
            if posted and trio.current_time() - served_at > ABSENT_AFTER:
                served_at = float("inf")  # warn only once for these waiters
                text = (
                    "a request is blocked until the data is staged, and scoutfs-archive is not responding on any host"
                )
                self._log(logging.WARNING, f"inode {next(iter(wanted.values())).ino} is offline: {text}")
            if self._has_listener():
                failed = self._failed
                self._failed = []
                self._remote = await self._exchange(Command.TAKE_NAMED_RECALLS, failed)
                if self._remote:
                    self.waiters.wake()
            if before != (posted, self._remote):
                busy_until = trio.current_time() + BUSY_FOR
            if posted or self._has_listener() or any(self.waiters):
                await trio.sleep(BUSY_INTERVAL if trio.current_time() < busy_until else INTERVAL)
            else:
                await self.waiters.changed()

    async def _exchange(self, command: Command, entries: Collection[WantedBlock]) -> list[WantedBlock]:
        with suppress(ScoutfsError, FormatError):  # the next round asks again
            response = await self._server.ask_if_shared(GreetingFlag.NAMED_RECALLS, command, build_recalls(entries))
            return parse_recalls(response or b"")
        return []

    async def _local(self) -> list[tuple[WantedBlock, Waits]]:
        """Return this node's first waiter for each file and kind of wait.

        The list may be truncated later, so it interleaves the waiters of different users for fairness.
        """
        uids = {(request.ino, request.pid): request.uid for request in self._pending()}
        found: dict[tuple[int, Waits, bool], tuple[int, WantedBlock, Waiter]] = {}
        counts: dict[int, int] = {}
        for waiter in self.waiters:
            is_read_only = waiter.is_read_only
            kind = waiter.ino, waiter.op, is_read_only
            if not waiter.error and kind not in found:
                uid = uids.get((waiter.ino, waiter.locks.pid), 0)
                counts[uid] = counts.get(uid, 0) + 1
                found[kind] = counts[uid], WantedBlock(waiter.ino, waiter.block, uid, 0, is_read_only), waiter
        ordered = sorted(found.values(), key=lambda each: each[0])
        await _name_programs([waiter for _, _, waiter in ordered if waiter.program is None])
        return [
            (entry._replace(program=program_field(it.program or "")), it.op)
            for _, entry, it in ordered
            if it in self.waiters and not it.error
        ]

    def _has_listener(self) -> bool:
        return trio.current_time() - self.waiters.listened_at < ABSENT_AFTER


async def _name_programs(waiters: list[Waiter]) -> None:
    """Look up the programs of new waiters.  Those that /proc does not show in time stay unknown."""
    names = dict.fromkeys((waiter.locks.pid for waiter in waiters), "")
    with trio.move_on_after(NAME_PATIENCE):
        for tid in filter(None, names):
            names[tid] = await offload(program_of, tid, tier=Tier.REQUEST)
    for waiter in waiters:
        waiter.program = names[waiter.locks.pid]
