"""Async interface to a node's flock and fcntl locks: a thin I/O shell around `NodeFileLocks` (spec 07 §8)."""

import errno
import ipaddress
import logging
import os
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from scoutfs.client.connection.renewals import Renewals
from scoutfs.client.connection.requests import PendingRequests
from scoutfs.file_locks.node_side import NodeFileLocks
from scoutfs.file_locks.stream import Stream
from scoutfs.format.file_locks import (
    EXCLUSIVE,
    OFFSET_MAX,
    UNLOCKED,
    FileLockMessage,
    Lock,
    Op,
    Owner,
    Result,
    parse_messages,
)
from scoutfs.format.net import Command
from scoutfs.log import Log

LIST_TIMEOUT = 3.0
"""Seconds after which a lock listing stops waiting for nodes that have not answered."""

_UNSERVED = (
    "the server runs the kernel module or an older version, so flock and fcntl locks fail with ENOLCK until a member"
    " of this version leads; a mounted member takes over from the kernel module within seconds. If there is none,"
    " give a node a quorum slot, or mount with local_lock for locks that apply to one mount only"
)


@dataclass(slots=True)
class _Call:
    """Lock request that a task is waiting on."""

    answer: FileLockMessage | None = None
    done: trio.Event = field(default_factory=trio.Event)


@dataclass(slots=True)
class _Listing:
    """Cluster-wide lock listing that is being collected.  `hosts` and `missing` identify nodes by rid."""

    id: int
    hosts: dict[int, str] = field(default_factory=dict)
    missing: set[int] = field(default_factory=set)
    locks: list[FileLockMessage] = field(default_factory=list)
    done: trio.Event = field(default_factory=trio.Event)


class FileLocks:
    """File locks of the node `rid`.  Must be used from a single trio event loop.

    wait_for_releases: waits until all locks on an inode that programs have given up so far are actually released
    """

    def __init__(
        self,
        rid: int,
        requests: PendingRequests,
        renewals: Renewals,
        wait_for_releases: Callable[[int], Awaitable[None]],
        log: Log,
    ) -> None:
        self.rid = rid
        self._requests = requests
        self._renewals = renewals
        self._log = log
        self._wait_for_releases = wait_for_releases
        self.state = NodeFileLocks(rid)
        self._stream = self._new_stream()
        self._calls: dict[int, _Call] = {}
        """Requests that are waiting for an answer, by request ID."""
        self._pings: list[FileLockMessage] = []
        """PING messages that `run` has not picked up yet."""
        self._pinged = trio.Event()
        self._resume_due = trio.Event()
        self._room = trio.lowlevel.ParkingLot()
        """Wait queue for unlock requests that are blocked because the stream to the server is full."""
        self._listing = _Listing(0)
        self._listing_turn = trio.Lock()
        self._has_complained = False
        """True once this node has logged that the current server does not support file locks."""

    @property
    def has_lease(self) -> bool:
        """True if the locks of this node are valid."""
        return self._renewals.is_valid

    async def wait_for_lease(self) -> None:
        """Wait until `has_lease` is true.  Raises NodeEnded."""
        await self._renewals.wait_valid()

    async def request(self, op: Op, lock: Lock, interruptible: trio.CancelScope | None = None) -> Lock:
        """Execute a TRY, WAIT or TEST request, and return the lock in the answer.  Raises OSError or NodeEnded.

        interruptible: cancelling this scope ends the wait with EINTR, unless the lock has already been granted

        If the calling task itself is cancelled, the request is undone without waiting for its answer.
        """
        needs_lease = lock.mode != UNLOCKED or op is Op.TEST
        if needs_lease:
            await self._renewals.wait_valid()
        while not needs_lease and self._stream.is_full:
            # Unlocks do not wait for an answer.  Without this limit, a program could queue any number of them ahead of
            # the lease renewals.
            await self._room.park()
        request = self.state.request(op, lock)
        answer = next((each for each in self.state.answers if each.id == request.id), None)
        try:
            self._flush()
            if answer is None:
                answer = await self._answer(request, interruptible or trio.CancelScope())
        finally:
            self.state.end(request, answer.result if answer else None)
            self._flush()
        if answer.result is Result.OK:
            return answer.lock
        if not (self.state.is_served or self._has_complained):
            self._has_complained = True
            self._log(logging.WARNING, _UNSERVED)
        number = getattr(errno, answer.result.name)
        raise OSError(number, os.strerror(number))

    def release(self, ino: int, owner: Owner) -> None:
        """Release all locks that an owner holds on a file."""
        lock = Lock(ino, owner)
        if self.state.involves(lock):
            self.state.request(Op.TRY, lock)
            self._flush()

    async def listing(self) -> dict[str, Any]:
        """List the held and pending file locks of the whole cluster.

        In the result, "locks" contains the locks, and "missing" lists the nodes that did not answer.
        """
        async with self._listing_turn:
            listing = _Listing(self._listing.id + 1, missing={self.rid})
            self._listing = listing
            if self.state.is_served:
                self.state.outgoing.append(FileLockMessage(Op.LIST, Lock(0, Owner(self.rid)), listing.id))
                self._flush()
                with trio.move_on_after(LIST_TIMEOUT):
                    await listing.done.wait()
            self._listing = _Listing(listing.id)

        def node(rid: int) -> dict[str, Any]:
            return {"rid": f"{rid:016x}", "host": listing.hosts.get(rid)}

        return {
            "locks": [_described(each) | node(each.lock.owner.rid) for each in listing.locks],
            "missing": [node(rid) for rid in sorted(listing.missing)],
        }

    async def run(self) -> None:
        """Answer each PING once the lock releases that preceded it have been processed.  Runs until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._resume)
            while True:
                await self._pinged.wait()
                self._pinged = trio.Event()
                while self._pings:
                    nursery.start_soon(self._pong, self._pings.pop(), self._stream)

    async def _resume(self) -> None:
        """Let the table check more waiters in each turn of the event loop."""
        while True:
            await self._resume_due.wait()
            self._resume_due = trio.Event()
            self.state.resume()
            self._flush()

    async def _pong(self, ping: FileLockMessage, stream: Stream) -> None:
        await self._wait_for_releases(ping.lock.ino)
        if stream is self._stream:
            self.state.outgoing.append(ping._replace(op=Op.PONG))
            self._flush()

    # -- events from the connection ----------------------------------------------------------------------------------

    def server_changed(self, *, is_served: bool) -> None:
        """Reset the message stream after a change of server.  Call this before sending anything to the new server.

        is_served: False if the server does not support file locks, or if the client is shutting down
        """
        self._requests.forget(self._stream.in_flight)
        self._stream = self._new_stream()
        self._pings.clear()
        self._room.unpark_all()
        self._has_complained = False
        self.state.server_changed(is_served=is_served)
        self._flush()

    def received(self, payload: bytes) -> None:
        """Handle the payload of the server's FILE_LOCKS request or response.  Raises FormatError."""
        for message in parse_messages(payload):
            if message.op is Op.PING:
                self._pings.append(message)
                self._pinged.set()
            elif message.op < Op.HOST:
                self.state.received(message)
            elif message.id == self._listing.id:
                self._listed(message)
        self._flush()

    def acknowledged(self, id: int) -> None:
        """Handle the response to a FILE_LOCKS request."""
        self._stream.acknowledged(id)
        self._room.unpark_all()

    async def _answer(self, request: FileLockMessage, interruptible: trio.CancelScope) -> FileLockMessage:
        """Wait for the answer to a request and return it.

        If the lock was granted, also wait for a valid lease, because the node may have been fenced in the meantime.
        """
        call = _Call()
        self._calls[request.id] = call
        try:
            try:
                with interruptible:
                    await call.done.wait()
            finally:
                self.state.cancel(request)
                self._flush()
            await call.done.wait()
        finally:
            del self._calls[request.id]
        assert call.answer is not None
        if call.answer.result is Result.OK or not self.state.is_served:
            await self._renewals.wait_valid()
        return call.answer

    def _new_stream(self) -> Stream:
        return Stream(partial(self._requests.send, Command.FILE_LOCKS, at_once=True))

    def _flush(self) -> None:
        """Send the state machine's outgoing messages, and deliver its answers to the waiting tasks."""
        state = self.state
        if state.outgoing:
            self._stream.send(state.outgoing)
            state.outgoing.clear()
        for answer in state.answers:
            call = self._calls.get(answer.id)
            if call is not None:
                call.answer = answer
                call.done.set()
        state.answers.clear()
        if state.table.effort:
            self._resume_due.set()

    def _listed(self, message: FileLockMessage) -> None:
        listing = self._listing
        rid = message.lock.owner.rid
        if message.op is Op.HOST:
            address = ipaddress.IPv6Address(message.lock.start << 64 | message.lock.end)
            listing.hosts[rid] = str(address.ipv4_mapped or address)
            listing.missing.add(rid)
        elif message.op is not Op.LISTED:
            listing.locks.append(message)
        else:
            listing.missing.discard(rid)
            if not listing.missing:
                listing.done.set()


def _described(message: FileLockMessage) -> dict[str, Any]:
    lock = message.lock
    return {
        "ino": lock.ino,
        "state": "held" if message.op is Op.LISTED_HELD else "waiting",
        "kind": "flock" if lock.owner.is_flock else "fcntl",
        "mode": "exclusive" if lock.mode == EXCLUSIVE else "shared",
        "start": lock.start,
        "end": None if lock.end == OFFSET_MAX else lock.end,
        "pid": lock.pid,
        "uid": lock.uid,
    }
