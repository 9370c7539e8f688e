"""A node's connection to the server: discovery, greeting, requests and farewell (spec 02 §8, spec 03 §3.2, §3.6).

The client keeps reconnecting, across any number of failovers, until the node leaves, is fenced or is forcibly
unmounted.  All code here runs in one trio event loop, except for device reads, which run in worker threads.
"""

import contextlib
import errno
import logging
import os
from collections.abc import Awaitable, Callable
from functools import partial

import trio

from scoutfs.client.connection.belonging import Belonging, NotRecorded, OutdatedDevice
from scoutfs.client.connection.conversation import Conversation
from scoutfs.client.connection.discovery import (
    FoundServer,
    Quorum,
    farewell_delay_text,
    find,
    has_left,
    is_deserted,
    lost_address_text,
    new_addresses_text,
    no_leader_text,
    read_quorum,
    refused_text,
)
from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.client.connection.proofs import Proofs
from scoutfs.client.connection.renewals import NodeEnded, Renewals
from scoutfs.client.connection.requests import PendingRequests, request_error
from scoutfs.client.connection.search import search_server
from scoutfs.client.connection.server_wait import SERVER_TIMEOUT, ServerWait
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import LENGTH
from scoutfs.format.block import FormatError
from scoutfs.format.faults import Stall
from scoutfs.format.load import PagedDocument
from scoutfs.format.net import EXTENSIONS, TOO_OLD, Command, Greeting, GreetingFlag, is_too_old
from scoutfs.format.payloads import NetLease, NetRid, NetStall
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.workers import offload
from scoutfs.log import Log
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.snapshot import Roots, parse_roots
from scoutfs.network.connection import Connected, Connection, connect
from scoutfs.network.framing import Frame, Side
from scoutfs.network.session import ClientSession, PeerRequest
from scoutfs.network.socket_owners import PeerCheck
from scoutfs.quorum.leader_check import LeaderCheck
from scoutfs.storage.confirmations import confirm
from scoutfs.storage.lease import Clock, Lease, boot_time
from scoutfs.storage.volume import Volume
from scoutfs.waits import Waits

RETRY_DELAY = 0.1
"""Seconds between attempts to connect to a server."""

WATCH_INTERVAL = 1.0
"""Seconds between checks for a server that has stopped responding."""
PAUSED_WATCH_INTERVAL = 0.2
"""Seconds between checks for an unresponsive server while the node has no lease."""
CONFIRMATION_INTERVAL = 2.0
"""Seconds between checks of whether this node has been confirmed dead."""
EXPLAIN_INTERVAL = 2.0
"""Seconds between checks of why a farewell is still pending."""

FENCED = "this node was fenced"
_DIVERGED = (
    "the leader writes to another data device than {path}: either that device was rolled back, or the leader's host has"
    " mounted a snapshot; stop all writers, and compare the devices of both hosts"
)


Dial = Callable[[SlotAddress, int], Awaitable[Connected]]


class Client:
    """Connection of the node `rid` to the current server.  Must be created and used in a single trio event loop.

    member: True if the node has a quorum slot
    keepalive_ms: TCP keepalive time for the next connection; may be changed at any time
    dial: function that connects to a server
    proofs: dead nodes on this host, which are reported to each server
    clock: clock that the lease uses

    The client's own reads of `volume` do not require the lease, because it has to find a server before it can get one.
    """

    unchanging = False
    """True if no node can modify the volume.  Always False here, because other nodes may be writing."""
    conversation: Conversation
    """The node's locks and transactions.  Set it before `run`."""
    file_locks: FileLocks | None = None
    """The node's file locks; None unless `share_file_locks` has been called."""

    def __init__(
        self,
        volume: Volume,
        rid: int,
        *,
        member: bool,
        keepalive_ms: int,
        log: Log,
        counters: Counters,
        dial: Dial = connect,
        proofs: Proofs | None = None,
        clock: Clock = boot_time,
        is_confirmed_dead: Callable[[], bool] | None = None,
        on_end: Callable[[str], str] = lambda reason: f"{reason}: all requests fail",
    ) -> None:
        self._on_end = on_end
        """Callback that `end` calls with its reason before any request fails.  Returns the message to log."""
        self._is_confirmed_dead = is_confirmed_dead
        """Blocking function that checks whether this node was confirmed dead (spec 07 §2.4)."""
        self.lease = Lease(clock, partial(self._conflict, trio.lowlevel.current_trio_token()))
        """The node's lease, which guards all device I/O except the client's own."""
        self.renewals = Renewals(self.lease, log)
        self.ended = trio.Event()
        """Event that is set when `end` stops the node, for example after a fence."""
        self._end_text = ""
        self.refused = trio.Event()
        """Event that is set if the first connection reveals that a device is only a copy.

        The caller must then call `farewell`, followed by `end`.
        """
        self.refusal = ""
        """Error message that explains why `refused` was set."""
        self.keepalive_ms = keepalive_ms
        self._volume = volume
        self._rid = rid
        self._member = member
        self._log = log
        self.counters = counters
        self._dial = dial
        self._proofs = proofs
        self._peers = PeerCheck(volume.metadata_path)
        self._leader_check = LeaderCheck(volume, lambda: volume.quorum_config.slots)
        self._belonging = Belonging(volume, rid, offload)
        self._session = ClientSession()
        self._connection: Connection | None = None
        self._server_rid: int | None = None
        """Rid of the node that runs the connected server."""
        self.load_pages = PagedDocument(dict)
        """The report on this node's load, for the server."""
        self._requests = PendingRequests(self._session, self._wake, self._flush, self._aborted)
        self._usable = trio.Event()
        self.tried = trio.Event()
        """Event that is set when the first attempt to reach a server has succeeded or failed."""
        self._waiting = ServerWait(log)
        self._unreached_since: float | None = None
        self.is_deserted = False
        """True while no server is running and none is likely to be elected.  Always False for a member."""
        self._has_greeted = False
        """True once a greeting has been sent.  A server may then record the node even if its answer is lost."""
        self._stays_recorded = False
        self._leaving = False
        self._left = trio.Event()
        """Event that wakes `farewell` once the node has left or has given up waiting for a server."""
        self._run_scope = trio.CancelScope()

    @property
    def fsid(self) -> int:
        """ID of the volume."""
        return self._volume.fsid

    @property
    def rid(self) -> int:
        """ID of this node."""
        return self._rid

    @property
    def connected(self) -> bool:
        """True while connected to a server that has accepted the greeting."""
        return self._connection is not None and self._connection.session is not None

    @property
    def server(self) -> tuple[SlotAddress, int] | None:
        """(Address, term) of the connected server, or None while disconnected."""
        connection = self._connection
        return (connection.peer, self._session.server_term) if connection is not None and self.connected else None

    def shares(self, extension: GreetingFlag) -> bool:
        """Return True if the connected server supports a protocol extension.

        Requests that use an extension must never be resent to a different server.
        """
        return self.connected and extension in self._session.extensions

    @property
    def waiting_since(self) -> float | None:
        """Time (`time.monotonic`) since which the node has had no server; None while connected."""
        return self._waiting.monotonic_since

    @property
    def waiting_for(self) -> str:
        """Reason why the node has no server, as far as it is known; empty while connected."""
        reason = self._waiting.reason
        # The slots are in doubt only if this node has never reached one.
        if reason and self.tried.is_set() and not self._has_greeted:
            return reason + new_addresses_text(self._volume.quorum_config)
        return reason

    @property
    def lease_text(self) -> str:
        """Status message that explains why the lease is invalid: the node has stopped, or renewals are overdue.

        Empty if the lease is valid, or if the node is still waiting for a connection or for its first lease.
        """
        if self.ended.is_set():
            return self._end_text
        if self.server is None or not self.renewals.is_paused:
            return ""
        overdue = self.lease.now() - self.lease.until
        reason = lost_address_text(self.server[0]) if self.has_own_server else ""
        if not reason:
            reason = f"the server at {self.server[0]} is not renewing the lease"
        return f"waiting for a server for {overdue:.1f} s: {reason}"

    @property
    def stall(self) -> Stall:
        """Stall report for this node: how long its I/O has been hanging, and how long it has been failing."""
        return Stall(self._volume.blocked_for, self.conversation.failing_for())

    @property
    def unreached_since(self) -> float | None:
        """Trio time since which a known leader has been unreachable; None if it is reachable or there is none."""
        return self._unreached_since

    @property
    def stays_recorded(self) -> bool:
        """True if the node left without reaching a server for its farewell, so it may still be recorded as mounted."""
        return self._stays_recorded

    def waits(self) -> Waits:
        """Return the waits for the connected server.  `ServerWait` reports the wait for a connection."""
        return self._requests.waits() if self.connected else {}

    def set_member(self, member: bool) -> None:
        """Change whether the node has a quorum slot, and reconnect so that the server sees a new greeting."""
        if member != self._member:
            self._member = member
            if self._connection is not None:
                self._connection.close("this node has taken a quorum slot" if member else "this node is a client now")

    def share_file_locks(self, wait_for_releases: Callable[[int], Awaitable[None]]) -> FileLocks:
        """Enable cluster-wide file locks (the FILE_LOCKS extension) and return them.  Call this before `run`."""
        self.file_locks = FileLocks(self._rid, self._requests, self.renewals, wait_for_releases, self._log)
        return self.file_locks

    def leased(self, volume: Volume) -> Volume:
        """Return a view of `volume` whose I/O is only allowed while this node's lease is valid."""
        return volume.under(self.lease)

    async def statfs(self) -> Statfs:
        """Request the free space from the server.  Blocks until a server responds.  Raises ScoutfsError."""
        return await self._ask(Command.STATFS, Statfs.parse)

    async def roots(self) -> Roots:
        """Request the current B-tree roots.  Blocks until a server responds and the lease is valid.

        Raises ScoutfsError.
        """
        roots = await self._ask(Command.GET_ROOTS, parse_roots)
        await self.renewals.wait_valid()  # a reader without locks trusts its caches for as long as it gets roots
        return roots

    async def wait_usable(self) -> None:
        """Wait until connected to a server.  Raises ScoutfsError (ENOLINK) after a forced unmount."""
        while not self.connected:
            if self._requests.is_abandoned:
                raise self._aborted(ScoutfsError("the mount was forcibly unmounted", errno.ENOLINK))
            await self._usable.wait()

    async def farewell(self, report_delay: Callable[[str], None]) -> None:
        """Leave the cluster: send a farewell, and wait until the server accepts it or no server is likely to appear.

        report_delay: callback that receives the reason for a delay, with advice, whenever that reason changes
        """
        if self._requests.is_abandoned or not self._has_greeted:
            self._run_scope.cancel()
            return
        self._leaving = True
        self.renewals.end("the node is leaving")  # the server will reclaim it without waiting for the lease to expire
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._say_farewell)
            nursery.start_soon(self._explain, report_delay)
            await self._left.wait()
            nursery.cancel_scope.cancel()
        self._run_scope.cancel()

    async def confirm_end(self) -> None:
        """Confirm this node dead on disk if its farewell went unacknowledged, so that no server fences its host.

        Servers treat the confirmation as a completed fence, so the node's member process must already have exited.
        """
        if self._stays_recorded:
            try:
                await offload(confirm, self._volume.meta, self.fsid, self._volume.quorum_config, [self._rid])
            except ScoutfsError as error:
                self._log(logging.WARNING, f"the leader may fence this host unless it mounts again: {error}")

    @property
    def abandoned(self) -> bool:
        """True once the node was forcibly unmounted or stopped by `end`."""
        return self._requests.is_abandoned

    def refuse(self, reason: str) -> None:
        """Set `refused`, because a device is a copy or the leader is too old.  The node gets no lease."""
        self.refusal = reason
        self.renewals.end(reason)
        self.refused.set()

    def end(self, reason: str) -> None:
        """Stop this node permanently: it does no more I/O, sends no more messages, and fails all requests with EIO.

        reason: start of the log message, such as "this node was fenced"
        """
        if not self._requests.is_abandoned:
            self.renewals.end(reason)
            self._end_text = self._on_end(reason)
            self._log(logging.ERROR, self._end_text)
            self.ended.set()
            self.abandon()

    def abandon(self) -> None:
        """Disconnect for a forced unmount.  Pending requests fail with ECONNABORTED."""
        self._requests.abandon()
        self.renewals.end("the mount was forcibly unmounted")
        self._run_scope.cancel()
        self._usable.set()
        self.conversation.abandoned()
        self._left.set()

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        """Send a request and return the payload of the response.  Blocks until a server responds.

        Raises ScoutfsError with the server's error code, or with ENOLINK or ECONNABORTED after a forced unmount.
        """
        return await self._requests.ask(command, payload)

    @property
    def has_own_server(self) -> bool:
        """True while this node is the leader and is connected to the server in its own member process."""
        return self._server_rid == self._rid and self.connected

    def announce(self, payload: bytes) -> None:
        """Send the payload of an upcoming COMMIT_LOG_TREES to this node's own server, so that it can prepare."""
        if self.has_own_server:
            self._requests.notify(Command.SYNC_LOG_TREES, payload)

    async def ask_own_server(self, command: Command, payload: bytes = b"") -> bytes:
        """Send a request to this node's own server, and return the payload of the response.

        Raises ScoutfsError (ECONNABORTED) if the connection closes first.  The request is never resent, and the server
        may or may not have executed it.
        """
        if not self.has_own_server:
            raise request_error(errno.ECONNABORTED, command)
        return (await self._requests.request(command, payload, resent=False)).payload

    async def ask_if_shared(self, extension: GreetingFlag, command: Command, payload: bytes = b"") -> bytes | None:
        """Send a request without ever resending it; return the response, or None if the server lacks `extension`."""
        if not self.shares(extension):
            return None
        return (await self._requests.request(command, payload, resent=False)).payload

    async def ask_any_server(self, extension: GreetingFlag, command: Command, payload: bytes) -> bytes | None:
        """Do the same as `ask_if_shared`, but wait for a server, and ask again after a lost connection."""
        while True:
            await self.wait_usable()
            try:
                return await self.ask_if_shared(extension, command, payload)
            except ScoutfsError as error:
                if error.errno != errno.ECONNABORTED or self.abandoned:
                    raise

    def send(self, command: Command, payload: bytes) -> None:
        """Send a request whose response is passed to `conversation`.  Does nothing once the node is abandoned."""
        if not self._requests.is_abandoned:
            self._requests.send(command, payload)

    def answer(self, request: PeerRequest, payload: bytes, *, may_wait: bool = False) -> None:
        """Respond to the server; see `Session.respond`.  The response is dropped if there has been a failover since."""
        if not self._requests.is_abandoned:
            self._session.respond(request, payload, may_wait=may_wait)
            self._wake()

    async def _ask[Answer](self, command: Command, parse: Callable[[bytes], Answer]) -> Answer:
        """Send a request and return the parsed response.  Raises ScoutfsError (EMSGSIZE) if it is invalid."""
        try:
            return parse(await self.ask(command))
        except FormatError as error:
            raise ScoutfsError(str(error), errno.EMSGSIZE) from error

    def _aborted(self, error: ScoutfsError) -> ScoutfsError:
        """Return the exception for an aborted request: NodeEnded if `end` was called, otherwise `error`."""
        return NodeEnded(self.lease.ended) if self.ended.is_set() else error

    def _wake(self) -> None:
        if self._connection is not None:
            self._connection.wake()

    def _flush(self) -> None:
        if self._connection is not None:
            self._connection.flush()

    async def _say_farewell(self) -> None:
        try:
            response = await self._requests.request(Command.FAREWELL)
            if response.payload:
                raise request_error(errno.EMSGSIZE, Command.FAREWELL)
        except ScoutfsError as error:
            if not self._requests.is_abandoned:
                self.counters.add("client_farewell_error")
                self._log(logging.WARNING, f"client saw farewell error: {error}; the server may have to time it out")
        self._left.set()

    async def _explain(self, report_delay: Callable[[str], None]) -> None:
        last_text = ""
        await trio.sleep(SERVER_TIMEOUT)
        while True:
            quorum = await self._read_quorum()
            text = str(quorum)
            if isinstance(quorum, Quorum):
                text = farewell_delay_text(quorum, self._rid, self._member, self._waiting.reason)
            if text != last_text:
                last_text = text
                report_delay(text)
            await trio.sleep(EXPLAIN_INTERVAL)

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Stay connected to the current server until the farewell is acknowledged or the node is abandoned."""
        task_status.started()
        try:
            with self._run_scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self.renewals.watch, self._check_fenced)
                    if self.file_locks is not None:
                        nursery.start_soon(self.file_locks.run)
                    if self._is_confirmed_dead is not None:
                        nursery.start_soon(self._obey_confirmation, self._is_confirmed_dead)
                    await self._connect_until_left()
                    nursery.cancel_scope.cancel()
        finally:
            self.renewals.end("the node has shut down")
            if self.file_locks is not None:
                self.file_locks.server_changed(is_served=False)

    async def _connect_until_left(self) -> None:
        delay = 0.0
        while True:
            await trio.sleep(delay)
            # If no server has answered yet, a missing record proves nothing: it may still be about to be written.
            if self._leaving and not self._session.server_term:
                self._leave_unacknowledged("no server has answered the greeting")
                return
            if self._leaving and await offload(has_left, self._volume, self._rid):
                self._left.set()
                return
            # Check before connecting: the kernel module would accept a reclaimed node, and later fence its host again.
            await self._check_fenced()
            delay = 0.0 if await self._connect_and_serve() else RETRY_DELAY
            self.tried.set()
            if self._leaving and self.is_deserted and not await offload(has_left, self._volume, self._rid):
                self._leave_unacknowledged("there is no leader")
                return

    def _leave_unacknowledged(self, reason: str) -> None:
        self._log(logging.WARNING, f"{reason}: leaving without notifying a server; all changes are committed")
        self._stays_recorded = True
        self._left.set()

    async def _renew(self) -> None:
        """Keep renewing the lease for as long as the current connection lasts."""
        await self._usable.wait()
        await self.renewals.renew(self._ask_for_lease)

    async def _ask_for_lease(self) -> float:
        if self._leaving or self.refusal:
            await trio.sleep_forever()
        try:
            await self._belonging.check_data()
        except OutdatedDevice:
            self.end(_DIVERGED.format(path=self._volume.data_path))
            raise
        if self.shares(GreetingFlag.LEASES):
            report = self.stall.build() if self.shares(GreetingFlag.FAULTS) else b""
            response = await self._requests.request(Command.RENEW, report, resent=False)
            is_valid = len(response.payload) == NetLease.sizeof()
            return int(NetLease.parse(response.payload).milliseconds) / 1000 if is_valid else 0.0
        # A server without leases may still respond after it was deposed or has reclaimed this node, so check for both.
        await self._requests.request(Command.GET_ROOTS, resent=False)
        await offload(self._leader_check, self._session.server_term)
        await self._belonging.check_record()
        return LENGTH

    async def _check_fenced(self) -> None:
        """Stop the node if its record has disappeared from the volume, which means that it was fenced."""
        if self._belonging.is_proved and await offload(has_left, self._volume, self._rid) and not self._leaving:
            self.end(FENCED)

    async def _obey_confirmation(self, is_confirmed_dead: Callable[[], bool]) -> None:
        """Stop this node if it is ever confirmed dead by mistake.

        Servers do not fence a node that is confirmed dead, so it would be unsafe to keep running.
        """
        while not await offload(is_confirmed_dead):
            await trio.sleep(CONFIRMATION_INTERVAL)
        self.end("this node was confirmed dead")

    def _conflict(self, token: trio.lowlevel.TrioToken, text: str) -> None:
        """Stop the node after a reservation conflict.  Called in the thread whose I/O failed."""
        reason = f"{FENCED} ({text})"
        self.lease.end(reason)
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(self.end, reason)

    async def _reach_leader(self, quorum: Quorum | ScoutfsError) -> tuple[FoundServer, Connected] | None:
        """Connect to the server that the quorum blocks show; return None if that fails."""
        if isinstance(quorum, ScoutfsError) or (server := find(quorum)) is None:
            self._unreached_since = None
            self._waiting.note(no_leader_text(quorum))
            return None
        if self._proofs is not None:
            await self._proofs.confirm_dead_leaders(quorum)
        # Our own server waits for the end of the first attempt.  If another program had its port and never answered
        # the greeting, each would wait for the other forever.
        if server.leader.rid == self._rid and not self.tried.is_set():
            return None
        if self._unreached_since is None:
            self._unreached_since = trio.current_time()
        try:
            return server, await self._dial(server.address, self.keepalive_ms)
        except ConnectionRefusedError:
            self._waiting.note(refused_text(quorum, server))
        except OSError as error:
            reason = os.strerror(error.errno) if error.errno else str(error)
            text = f"the server of slot {server.leader.slot} at {server.address} is not responding: {reason}"
            lost_address = lost_address_text(server.address) if server.leader.rid == self._rid else ""
            self._waiting.note(lost_address or text)
        return None

    async def _connect_and_serve(self) -> bool:
        """Run one connection, from discovery until it closes; return True to reconnect without a delay."""
        quorum = await self._read_quorum()
        waited = trio.current_time() - (self._waiting.since or 0.0)
        self.is_deserted = not self._member and is_deserted(quorum, waited)
        reached = await self._reach_leader(quorum)
        if reached is None and isinstance(quorum, Quorum) and not self.tried.is_set():
            reached = await search_server(quorum, lambda address: self._dial(address, self.keepalive_ms))
        if reached is None:
            return False
        server, dialled = reached
        refusal = self._peers.refusal_of_server(dialled.peer, dialled.local)
        if refusal:
            await trio.aclose_forcefully(dialled.stream)
            self._waiting.note(f"no server of this volume is listening at {server.address}: {refusal}")
            return False
        self._unreached_since = None
        connection = Connection(dialled.stream, Side.CLIENT, self.counters, dialled.local, dialled.peer)
        greeting = Greeting(
            self._volume.fsid, self._volume.fmt_vers, self._session.server_term, self._rid, self._flags()
        )
        connection.greet(self._session.greet(greeting))
        self._has_greeted = True
        started = trio.current_time()
        self._connection = connection
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch, connection, server)
                if self._proofs is not None:
                    nursery.start_soon(self._offer_proofs, self._proofs)
                nursery.start_soon(self._renew)
                await connection.run(partial(self._received, connection, server, greeting))
                nursery.cancel_scope.cancel()
        finally:
            accepted = self.connected
            self._connection = None
            self._server_rid = None
            self._session.detach()
            self._requests.fail_unresendable()
            self._ended(connection, accepted)
        return accepted and trio.current_time() - started > RETRY_DELAY

    async def _offer_proofs(self, proofs: Proofs) -> None:
        async def report(rid: int) -> None:
            await self.ask_if_shared(GreetingFlag.PROOFS, Command.PROVE_DEAD, NetRid.build({"rid": rid}))

        await self._usable.wait()
        await proofs.offer(report)

    def _flags(self) -> GreetingFlag:
        flags = EXTENSIONS | GreetingFlag.QUORUM if self._member else EXTENSIONS
        if self.file_locks is None:
            flags ^= GreetingFlag.FILE_LOCKS
        return flags | GreetingFlag.FAREWELL if self._leaving else flags

    async def _accepted(self, connection: Connection, server: FoundServer, greeting: Greeting, frame: Frame) -> None:
        """Handle the response to the greeting.  No other message is exchanged until the devices are verified."""
        answer = self._session.answer_in(frame, greeting)
        needs_step = bool(answer.flags & EXTENSIONS)
        try:
            # A node that has joined earlier stays, because leaving would interrupt its programs.
            if is_too_old(answer.flags) and not self._session.server_term:
                self.refuse(f"the leader at {server.address} {TOO_OLD}")
            elif not self._leaving:  # a leaving node gets no new lease, and its record may already be gone
                self._server_rid = await self._belonging.prove(
                    server.leader.slot, answer.server_term, needs_step=needs_step
                )
        except (NotRecorded, OutdatedDevice) as error:
            if self._belonging.is_proved:
                self.end(FENCED)
                return
            # Stay connected in order to send a farewell.  Otherwise the server would fence this host.
            self.refuse(str(error))
        except ScoutfsError as error:
            connection.close(str(error))
            return
        if self._session.greeted(frame, greeting):
            self.conversation.server_changed()
            if self.file_locks is not None:
                self.file_locks.server_changed(is_served=GreetingFlag.FILE_LOCKS in self._session.extensions)
        connection.attach(self._session)
        self._log(logging.INFO, f"client connected {connection}")
        self._waiting.end()
        self.tried.set()
        self._usable.set()

    def _received(
        self, connection: Connection, server: FoundServer, greeting: Greeting, frame: Frame
    ) -> Awaitable[None] | None:
        if frame.header.command is Command.GREETING:
            return self._accepted(connection, server, greeting, frame)
        received = connection.receive(frame)
        if received is not None and received.command is Command.FILE_LOCKS and self.file_locks is not None:
            if isinstance(received, PeerRequest):
                self.answer(received, b"", may_wait=True)
            else:
                self._requests.deliver(received)
                self.file_locks.acknowledged(received.id)
            self.file_locks.received(received.payload)
        elif isinstance(received, PeerRequest):
            if (payload := self._response_to(received)) is not None:
                self._session.respond(received, payload)
                connection.wake()
        elif received is not None and not self._requests.deliver(received):
            self.conversation.answered(received)
        return None

    def _response_to(self, request: PeerRequest) -> bytes | None:
        """Return the response to a request of the server, or None if it is sent later."""
        if request.command is Command.PROGRESS:
            return self._stall()
        if request.command is Command.REPORT_LOAD:
            return self.load_pages.answer(request.payload)
        return self.conversation.asked(request)

    def _stall(self) -> bytes:
        """Return the response to PROGRESS: how long this node's I/O has been hanging or failing."""
        return NetStall.build({"milliseconds": int(max(self.stall) * 1000)})

    def _ended(self, connection: Connection, accepted: bool) -> None:
        reason = connection.reason or "closed"
        if accepted:
            self._usable = trio.Event()
            why = "" if self._run_scope.cancel_called or reason == "closed by the peer" else f": {reason}"
            self._log(logging.INFO, f"client disconnected {connection}{why}")
            self._waiting.note(f"the connection to {connection.peer} was lost: {reason}")
        else:
            if reason == "closed by the peer":
                reason = "it closed the connection without a response, which may mean that this node was fenced"
            self._waiting.note(f"the server at {connection.peer} rejected the greeting: {reason}")

    async def _watch(self, connection: Connection, server: FoundServer) -> None:
        """Close the connection if the server stops responding and the quorum blocks show a newer leader.

        A node without a lease has nothing to lose by switching, so it checks more often and switches immediately.
        """
        connected = trio.current_time()
        newer_leader_since: float | None = None
        while True:
            if connection.session is None:
                await trio.sleep(WATCH_INTERVAL)
            else:
                await trio.sleep(PAUSED_WATCH_INTERVAL)
                with trio.move_on_after(WATCH_INTERVAL - PAUSED_WATCH_INTERVAL):
                    await self.renewals.wait_expired()
            now = trio.current_time()
            if connection.session is None:
                oldest: float | None = connected
                self._waiting.note(f"the server at {connection.peer} has not answered the greeting yet")
                if self._leaving and not self._session.server_term:
                    connection.close("this node is leaving")
            else:
                oldest = self._requests.oldest(connected)
            if oldest is None or now - oldest < SERVER_TIMEOUT:
                newer_leader_since = None
                continue
            quorum = await self._read_quorum()
            found = find(quorum) if isinstance(quorum, Quorum) else None
            term = server.leader.term if connection.session is None else self._session.server_term
            if found is None or found.leader.term <= term:
                newer_leader_since = None
                continue
            if newer_leader_since is None:
                newer_leader_since = now
            if self.renewals.is_paused or now - newer_leader_since >= SERVER_TIMEOUT:
                connection.close(f"slot {found.leader.slot} has a newer leader, in term {found.leader.term}")
                return

    async def _read_quorum(self) -> Quorum | ScoutfsError:
        try:
            return await offload(read_quorum, self._volume)
        except ScoutfsError as error:
            return error
