"""The running server: it manages client connections, greetings and farewells (spec 03 §2, §3, §10).

Other requests are handled by `dispatch`, and clients that fail to return by `client_recovery`.
"""

import errno
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from contextlib import suppress
from functools import partial

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceReason, FenceRequests, FenceView
from scoutfs.file_locks.server_side import is_held_lock
from scoutfs.format.faults import Stall, build_faults
from scoutfs.format.net import EXTENSIONS, Command, Greeting, GreetingFlag, NetError
from scoutfs.format.payloads import HEALTH_ABSENT_MAX, NetHealth, NetRid
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.network.connection import LINGER, Connection
from scoutfs.network.framing import Frame, greeting_response
from scoutfs.network.listener import GREETING_TIMEOUT, Listener
from scoutfs.network.session import PeerRequest, Response, ServerSession
from scoutfs.server.clients import Admission, ClientRecord, Clients, Farewell, Welcome
from scoutfs.server.dispatch import RequestDispatcher
from scoutfs.server.fencing.authority import Authority
from scoutfs.server.fencing.client_recovery import ClientRecovery, Surroundings
from scoutfs.server.fencing.faults import FaultHistory
from scoutfs.server.fencing.replays import Replays
from scoutfs.server.generations import advance_generation
from scoutfs.server.kernel_hosts import record_kernel_host
from scoutfs.server.load_board import LoadBoard
from scoutfs.server.locks.lock_and_omap import LockAndOmapService
from scoutfs.server.membership import MembersHandler
from scoutfs.server.requests import MERGE_WAIT_DEFAULT_MS, VolumeRequests
from scoutfs.server.space.service import SpaceService
from scoutfs.server.trees.committed_roots import CommittedRoots
from scoutfs.server.trees.log_commits import AwaitedCommits
from scoutfs.server.trees.mounted_clients import RecordedNode, forget, set_member

RECLAIM_INTERVAL = 1.0
"""Maximum seconds between checks for fenced nodes to reclaim."""

RECLAIM_RETRY_INTERVAL = 10.0
"""Seconds until a failed reclaim is retried."""


class Service:
    """The main object of a running server, which handles its clients' connections, greetings and farewells.

    clients: decides which nodes may join and leave
    listener: accepts connections
    fences: the server's fence requests
    volume: commits the server's changes
    authority: holds the server's lease and grants leases to nodes
    membership: handles changes to the quorum members
    data_size: returns the current size of the data device in bytes
    statfs: counts the free space
    running_members, surroundings: see `ClientRecovery`
    changed: called whenever `clients` or the result of `connected` changes
    merge_wait_ms, own_rid: see `VolumeRequests`
    """

    def __init__(
        self,
        *,
        clients: Clients,
        listener: Listener,
        fences: FenceRequests,
        volume: GroupCommit,
        authority: Authority,
        membership: MembersHandler,
        data_size: Callable[[], int],
        statfs: Callable[[], Awaitable[Statfs]],
        running_members: Callable[[], Awaitable[Mapping[int, int] | None]],
        surroundings: Surroundings,
        log: Log,
        counters: Counters,
        changed: Callable[[], None],
        merge_wait_ms: Callable[[], int] = lambda: MERGE_WAIT_DEFAULT_MS,
        own_rid: int | None = None,
    ) -> None:
        self.clients = clients
        self._own_rid = own_rid
        self._listener = listener
        self._fences = fences
        self._volume = volume
        self._authority = authority
        self._log = log
        self._changed = changed
        self._on_fenced = surroundings.on_fenced
        self._may_fence = surroundings.may_fence
        self._test_storage = surroundings.test_storage
        self._roots = CommittedRoots(volume)
        self._locks = LockAndOmapService(
            volume.seqs, clients.recorded, self._session, self._roots.encoded, lambda: volume.stable.has_key
        )
        self._requests = VolumeRequests(
            volume, self._ask_to_commit, data_size, merge_wait_ms, own_rid, self._shares_commits
        )
        self._replays = Replays(volume, fences, log)
        self._log_commits = AwaitedCommits(
            volume, self._ask_to_commit, self._shares_commits, self._requests.recovered, self._replays.failed
        )
        self._space = SpaceService(
            self._space_sessions, statfs, lambda: volume.stable, self._ask_to_commit, self._wake_all
        )
        self._load = LoadBoard(clients, own_rid, self.connected, trio.current_time)
        self._dispatcher = RequestDispatcher(
            volume=self._requests,
            locks=self._locks,
            space=self._space,
            load=self._load,
            commit_logs=self._log_commits.commit_logs,
            statfs=statfs,
            roots=self._roots.encoded,
            farewell=self._farewell,
            prove_dead=self._prove_dead,
            health=self._health,
            faults=self._faults,
            renew=self._renew,
            members=lambda rid, payload: membership.answer(
                rid, payload, is_recovering=not self._requests.recovered.is_set()
            ),
            spawn=self._spawn,
            wake=self._wake_all,
            log=log,
            counters=counters,
        )
        self._recovery = ClientRecovery(
            clients=clients,
            fences=fences,
            locks=self._locks,
            work_waits=self._work_waits,
            running_members=running_members,
            surroundings=surroundings,
            is_unacknowledged=lambda rid: rid in self._connections and self._connections[rid].is_unacknowledged,
            own_rid=own_rid,
            changed=self._clients_changed,
            log=log,
        )
        self._history = FaultHistory()
        self._connections: dict[int, Connection] = {}  # each node's newest connection
        self._extensions: dict[int, GreetingFlag] = {}  # the answer to each node's last greeting
        self._has_seen_kernel_host = False  # the superblock shows that only after a commit
        self._rids: dict[Connection, int] = {}  # all accepted connections, including replaced ones still closing
        self._recording: list[int] = []  # new nodes whose records are being written, one entry per greeting
        self._leaving: list[Farewell] = []  # nodes that may leave but have not been reclaimed yet
        self._farewells_due = trio.Event()  # wakes `_answer_farewells`
        self._no_farewells = trio.Event()  # set while `_answer_farewells` has nothing to do
        self._no_farewells.set()
        self._disconnection = trio.Event()
        self._failure: ScoutfsError | None = None
        self._repeats = RepeatFilter(log)
        self._fencing = trio.CancelScope()
        self._nursery: trio.Nursery
        self._stopped: trio.Event

    def connected(self, rid: int) -> bool:
        """Return True if the client has a connection."""
        return rid in self._connections

    def waits(self) -> Iterator[tuple[str, Hashable]]:
        """Yield what the server is waiting for, apart from I/O and fences, in the form that `Stopwatch` takes."""
        clients = self.clients
        if not self._authority.lease.is_valid():
            yield "the server's lease", self._authority.lease.until
        lock_waits = [(rid, wait) for rid, wait in self._locks.waits() if not is_held_lock(wait)]
        for duty, waits in (
            ("reconnect", [(node.rid, node.parked_since) for node in clients.parked_clients()]),
            ("report its locks", [(rid, None) for rid in self._locks.locks.recovering]),
            ("release a lock or answer a query", lock_waits),
            ("commit or merge", self._work_waits()),
        ):
            for rid, wait in waits:
                if node := clients.clients.get(rid) or clients.recorded.get(rid):
                    yield f"node {rid:016x} at {node.address.address} to {duty}", wait

    def _work_waits(self) -> list[tuple[int, Hashable]]:
        return [*self._requests.waits(), *self._log_commits.waits()]

    async def run(self, stopped: trio.Event) -> None:
        """Serve until `stopped`, then send queued messages and close.  Raises ScoutfsError if the server fails."""
        tasks = (
            self._accept,
            self._volume.run,
            self._authority.fail_if_lost,
            self._answer_farewells,
            self._free_merged_trees,
            partial(self._locks.resume_file_locks, self._wake_all),
            self._requests.renew_transactions,
            self._space.run,
            partial(advance_generation, self._volume, self._test_storage),
            self._recovery.watch_members,
            self._fence_until_stopped,
        )
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            self._stopped = stopped
            for task in tasks:
                nursery.start_soon(self._guarded, task)
            await stopped.wait()
            await self._close()
            nursery.cancel_scope.cancel()
        if self._failure is not None:
            raise self._failure

    async def _guarded(self, task: Callable[[], Awaitable[None]]) -> None:
        """Run a task, and shut the server down if it raises ScoutfsError."""
        try:
            await task()
        except ScoutfsError as error:
            self._failure = self._failure or error
            self._nursery.cancel_scope.cancel()

    async def _fence_until_stopped(self) -> None:
        recovery = self._recovery
        with self._fencing:
            async with trio.open_nursery() as nursery:
                for task in (
                    self._reclaim_fenced,
                    recovery.evict,
                    recovery.watch_timeouts,
                    recovery.watch_unresponsive,
                ):
                    nursery.start_soon(self._guarded, task)

    def _spawn(self, task: Callable[..., Awaitable[None]], *arguments: object) -> None:
        self._nursery.start_soon(task, *arguments)

    async def _accept(self) -> None:
        try:
            await self._listener.serve(self._serve)
        except OSError as error:
            raise ScoutfsError(f"accepting connections: {error.strerror}", error.errno or errno.EIO) from error

    async def _close(self) -> None:
        """Send the pending responses and disconnect all clients.

        A node that misses its FAREWELL response would need another server in order to unmount.
        """
        self._listener.close()
        # Clients that disconnect from here on are moving to the next server, so they must not be fenced.
        self._fencing.cancel()
        self._fences.clear()
        await self._no_farewells.wait()
        for connection in self._rids:
            connection.finish("the server is stopping")
        with trio.move_on_after(LINGER + 0.5):
            while self._rids:
                self._disconnection = trio.Event()
                await self._disconnection.wait()

    # -- connections -------------------------------------------------------------------------------------------------

    async def _serve(self, connection: Connection) -> None:
        try:
            await connection.run(partial(self._received, connection), greeting_timeout=GREETING_TIMEOUT)
        finally:
            self._disconnected(connection)

    def _received(self, connection: Connection, frame: Frame) -> None:
        if frame.header.command is Command.GREETING:
            self._nursery.start_soon(self._greeted, connection, frame)
            return
        received = connection.receive(frame)
        session = connection.session
        self._recovery.heard(self._rids[connection])
        if isinstance(received, PeerRequest) and isinstance(session, ServerSession):
            self._dispatcher.dispatch(self._rids[connection], session, received)
        elif isinstance(received, Response) and received.command is Command.PROGRESS:
            self._recovery.answered(self._rids[connection], received)
        elif isinstance(received, Response) and received.command is Command.REPORT_LOAD:
            self._load.answered(self._rids[connection], received.payload)
        elif isinstance(received, Response):
            self._locks.answered(self._rids[connection], received)
            if received.command is Command.LOCK_RECOVER:
                self._clients_changed()
        if self.clients.heard(self._rids[connection]):
            self._let_leave()
        self._wake_all()

    async def _greeted(self, connection: Connection, frame: Frame) -> None:
        """Answer a greeting, and attach the node's session to this connection.

        A new node is recorded on the volume before it is answered, because a missing record means that the node has
        left.
        """
        recorded = True
        newcomer = self.clients.newcomer(frame.payload, connection.peer)
        if newcomer is not None:
            connection.greeted()
            self._listener.greeted(connection)
            try:
                if newcomer.is_new:
                    await self._record(newcomer.mount, connection)
                else:
                    with self._recovery.greeting(newcomer.mount.rid):
                        recorded = await self._requests.is_recorded(newcomer.mount.rid)
            except ScoutfsError as error:
                self._log(logging.ERROR, f"cannot record the node at {connection.peer}: {error}")
                connection.greet(greeting_response(frame.header, b"", NetError.from_errno(error.errno)))
                connection.finish("the node cannot be recorded")
                return
            if connection.closed:
                return
        changes_role = self.clients.changes_role(frame.payload)
        welcome = self.clients.greet(frame.header, frame.payload, connection.peer, recorded=recorded)
        if welcome.verdict is Admission.REFUSE:
            self._repeats.once("refused", logging.WARNING, f"refused a node at {connection.peer}: {welcome.text}")
            connection.greet(greeting_response(frame.header, b"", NetError.EINVAL))
            connection.finish(welcome.text)
        elif welcome.session is None:
            text = f"dropped a connection from {connection.peer}: {welcome.text}"
            self._repeats.once(("dropped", welcome.rid), logging.WARNING, text)
            connection.close(welcome.text)
            if newcomer is not None and newcomer.is_new and welcome.rid not in self.clients.clients:
                self._nursery.start_soon(self._reclaim, welcome.rid)
        else:
            if changes_role and (client := self.clients.clients.get(welcome.rid)) is not None:
                client.member = GreetingFlag.QUORUM in Greeting.parse(frame.payload).flags
                self._volume.begin(partial(set_member, rid=client.rid, member=client.member))
            self._accepted(connection, frame, welcome, welcome.session)
            if connection.closed:
                self._disconnected(connection)  # it closed before this task ran; start the reconnect timeout

    async def _record(self, node: RecordedNode, connection: Connection) -> None:
        """Record a new node on the volume.

        If the connection closes before the node can be answered, the record is removed again.  The node holds nothing
        yet, so it does not need to be fenced.
        """
        rid = node.rid
        self._recording.append(rid)
        try:
            # Writing the record advances the generation, which involves the data device.  Test first, so that a hung
            # device blocks only this node and not every commit.
            with suppress(ScoutfsError):
                await self._test_storage()
            await self._requests.record(node)
        finally:
            self._recording.remove(rid)
        if connection.closed and rid not in (*self._recording, *self.clients.clients, *self.clients.recorded):
            await self._volume.change(partial(forget, rid=rid))

    def _accepted(self, connection: Connection, frame: Frame, welcome: Welcome, session: ServerSession) -> None:
        rid = welcome.rid
        clients = self.clients
        self._listener.greeted(connection)
        older = self._connections.get(rid)
        if older is not None:
            older.close("a newer connection from the node")
        self._connections[rid] = connection
        self._rids[connection] = rid
        self._log(logging.INFO, f"server accepted {connection}")
        self._recovery.greeted(rid)
        # The commands of RECALLS are not served any more.
        shared = Greeting.parse(frame.payload).flags & EXTENSIONS & ~GreetingFlag.RECALLS
        if not shared:
            self._kernel_host_joined(connection.peer.address)
        elif self._has_seen_kernel_host or self._volume.stable.has_kernel_hosts:
            shared &= ~GreetingFlag.OPEN_VERSIONS
        self._extensions[rid] = shared
        answer = Greeting(clients.fsid, clients.fmt_vers, clients.term, rid, shared)
        connection.greet(greeting_response(frame.header, answer.build()))
        if welcome.first_contact:
            address = connection.peer.address if GreetingFlag.FILE_LOCKS in shared else None
            self._locks.greeted(rid, address, shared)
            if clients.is_closing:
                self._locks.ask_to_commit(rid)
        session.attach()
        connection.attach(session)
        self._clients_changed()

    def _kernel_host_joined(self, address: str) -> None:
        """Record that the kernel module takes part, and withdraw OPEN_VERSIONS from all nodes (spec 07 §3.10).

        The nodes have to greet again, so they learn of it before they get any lock that the new node has held.
        """
        record_kernel_host(self._volume, address, self._log)
        self._has_seen_kernel_host = True
        for rid, connection in self._connections.items():
            if GreetingFlag.OPEN_VERSIONS in self._extensions.get(rid, GreetingFlag.NONE):
                connection.close("a host has joined with the kernel module")

    def _session(self, rid: int) -> ServerSession | None:
        client = self.clients.clients.get(rid)
        return None if client is None else client.session

    def _space_sessions(self) -> dict[int, ServerSession]:
        sharing = (rid for rid, shared in self._extensions.items() if GreetingFlag.SPACE in shared)
        return {rid: session for rid in sharing if (session := self._session(rid)) is not None}

    def _shares_commits(self, rid: int) -> bool:
        return GreetingFlag.COMMITS in self._extensions.get(rid, GreetingFlag.NONE)

    def _ask_to_commit(self, rid: int) -> None:
        self._locks.ask_to_commit(rid)
        self._wake_all()

    def _disconnected(self, connection: Connection) -> None:
        rid = self._rids.pop(connection, None)
        session = connection.session
        self._disconnection.set()
        self._recovery.restart_timers()
        if rid is None or not isinstance(session, ServerSession):
            return
        is_routine = connection.reason in ("", "closed by the peer", "the server is stopping")
        reason = "" if is_routine else f": {connection.reason}"
        self._log(logging.INFO, f"server closing {connection}{reason}")
        if self._connections.get(rid) is connection:
            del self._connections[rid]
            session.detach()
            self.clients.parked(rid, session, trio.current_time())
        self._changed()

    def _wake_all(self) -> None:
        for connection in self._connections.values():
            connection.wake()

    # -- leaving -----------------------------------------------------------------------------------------------------

    def _farewell(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle FAREWELL: the response is sent when the node may leave."""
        self.clients.farewell(rid, session, request)
        self._let_leave()

    def _prove_dead(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle PROVE_DEAD: reclaim the named node without fencing it, even if its connection is still open."""
        dead = int(NetRid.parse(request.payload).rid)
        if dead in (rid, self._own_rid):
            session.respond(request, error=NetError.EINVAL)
            return
        self.clients.refused.add(dead)
        node = self.clients.clients.get(dead) or self.clients.recorded.get(dead)
        if node is not None:
            self._fences.start(dead, node.address.address, FenceReason.CLIENT_RECONNECT)
        self._fences.mark_dead(dead, f"node {rid:016x} on the same host has proved it dead")
        session.respond(request)

    def _health(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle GET_HEALTH.  A node is reported absent if it is disconnected, or its lease lapsed unexpectedly."""
        clients = self.clients
        nodes: list[ClientRecord | RecordedNode] = [*clients.recorded.values(), *clients.clients.values()]
        leaving = clients.held_back(trio.current_time())
        absent = [
            node.rid
            for node in sorted(nodes, key=lambda node: not node.member)
            if not self.connected(node.rid) or (self._authority.has_lapsed(node.rid) and node.rid not in leaving)
        ]
        can_fence = all(map(self._fences.can_fence, {node.address.address for node in nodes}))
        rids = absent[:HEALTH_ABSENT_MAX]
        rids += [0] * (HEALTH_ABSENT_MAX - len(rids))
        session.respond(request, NetHealth.build({"lacks_fencing": int(not can_fence), "absent": rids}))

    def _renew(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle RENEW and its stall report.  On FormatError, the caller must close the connection."""
        if request.payload and (client := self.clients.clients.get(rid)) is not None:
            client.stall = Stall.parse(request.payload)
        self._authority.renew(rid, session, request)

    def _faults(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle GET_FAULTS: respond with the recent fences and current I/O stalls."""
        clients = self.clients.clients.values()
        present = [each for each in clients if self.connected(each.rid) and not self._authority.has_lapsed(each.rid)]
        session.respond(request, build_faults(self._history.faults(present, trio.current_time())))

    def _clients_changed(self) -> None:
        """Resume any work that was waiting for a client to connect, recover its locks or leave."""
        if not self._locks.awaits_greetings:
            self._locks.all_greeted()
            self._wake_all()
        if not self._locks.locks.recovering:
            self._requests.recovered.set()
        self._recovery.log_progress()
        self._let_leave()

    def _let_leave(self) -> None:
        """Start reclaiming all nodes that are now allowed to leave (spec 02 §8.3)."""
        clients = self.clients
        was_closing = clients.is_closing
        leaving = clients.leaving(trio.current_time(), self._locks.locks.recovering, self._requests.without_transaction)
        self._requests.set_closing(clients.is_closing)
        if clients.is_closing and not was_closing:
            for rid in clients.clients.keys() - {clients.own_rid}:
                self._locks.ask_to_commit(rid)
        if not self._stopped.is_set() and clients.must_step_down(trio.current_time(), self._may_fence):
            self._log(logging.INFO, "stepping down to leave as a follower: the next leader needs the vote of this one")
            self._stopped.set()
        if leaving:
            self._leaving += leaving
            if self._no_farewells.is_set():
                self._no_farewells = trio.Event()
            self._farewells_due.set()
        self._wake_all()
        self._recovery.restart_timers()
        self._changed()

    async def _answer_farewells(self) -> None:
        """Answer FAREWELL requests in batches.

        All nodes in a batch are reclaimed before any is answered, because a response may cause the server to stop.
        """
        while True:
            await self._farewells_due.wait()
            self._farewells_due = trio.Event()
            leaving, self._leaving = self._leaving, []
            reclaimed = [farewell for farewell in leaving if await self._reclaim(farewell.rid, farewell)]
            for farewell in reclaimed:
                farewell.session.respond(farewell.request)
            if not self._leaving:
                self._no_farewells.set()
            self._clients_changed()

    async def _reclaim(self, rid: int, farewell: Farewell | None = None) -> bool:
        """Release a departed node's locks and return its resources to the volume.

        Returns False on failure, in which case a background task retries and eventually answers `farewell`.  The server
        keeps running, because the next server would hit the same damaged block and no node could use the volume.
        """
        self._authority.forget(rid)
        self._extensions.pop(rid, None)
        self._locks.leave(rid)
        self._space.leave(rid)
        self._wake_all()
        try:
            await self._requests.reclaim(rid)
        except ScoutfsError as error:
            text = f"resources of node {rid:016x} cannot be reclaimed, retrying every {RECLAIM_RETRY_INTERVAL:.0f} s"
            self._repeats.once(("reclaim", rid), logging.ERROR, f"{text}: {error}")
            self._nursery.start_soon(self._reclaim_later, rid, farewell)
            return False
        if farewell is not None:
            self._fences.remove(rid)  # the node may have timed out, but it left cleanly and needs no fence
        return True

    async def _reclaim_later(self, rid: int, farewell: Farewell | None) -> None:
        await trio.sleep(RECLAIM_RETRY_INTERVAL)
        if await self._reclaim(rid, farewell) and farewell is not None:
            farewell.session.respond(farewell.request)
            self._wake_all()

    async def _free_merged_trees(self) -> None:
        """Free the input trees of finished merges.  After a failure, the next GET_LOG_MERGE triggers a retry."""
        while True:
            try:
                await self._requests.free_merged_trees()
            except ScoutfsError as error:
                self._repeats.once("merged", logging.ERROR, f"freeing merged log trees failed: {error}")

    async def _reclaim_fenced(self) -> None:
        """Replay the intent logs of fenced nodes, and then reclaim their resources."""
        while True:
            fenced = [view for view in self._fences.pending() if view.fenced and not view.error]
            waits = {view.rid: max(self._shut_out(view), self._replays.delay(view)) for view in fenced}
            rid = next((rid for rid, seconds in waits.items() if not seconds), None)
            if rid is None:
                with trio.move_on_after(min([RECLAIM_INTERVAL, *waits.values()])):
                    await self._fences.changed()
                continue
            node = self.clients.clients.get(rid) or self.clients.recorded.get(rid)
            request = next(view for view in fenced if view.rid == rid)
            if not request.replay_error:
                self._history.fenced(request, trio.current_time(), is_member=node is None or node.member)
            self._space.leave(rid)
            await self._requests.end_commits(rid)
            if not await self._replays.attempt(request):
                self._locks.leave(rid, self._replays.needed_locks(rid))
                self._clients_changed()
                continue
            self._locks.leave(rid)
            if self._volume.stable.has_intent_log and self._locks.locks.has_doubtful_readers:
                self._spawn(self._reclaim_after_readers, rid)  # this task may have to deal with the fence of a reader
            else:
                await self._reclaim_replayed(rid)
            self.clients.fenced(rid)
            self._fences.remove(rid)
            self._clients_changed()

    async def _reclaim_after_readers(self, rid: int) -> None:
        """Keep a node's free blocks from other files while its parcels may still lead to them (spec 07 §14.5)."""
        await self._locks.wait_for_doubtful_readers()
        await self._reclaim_replayed(rid)

    async def _reclaim_replayed(self, rid: int) -> None:
        if await self._reclaim(rid):
            self._log(logging.INFO, f"successfully reclaimed resources for fenced rid {rid:016x}")

    def _shut_out(self, view: FenceView) -> float:
        """Disconnect a fenced node and refuse its greetings.  Return the seconds for which it may still read."""
        connection = self._connections.get(view.rid)
        if connection is not None:
            connection.close("the node is fenced")
        self.clients.refused.add(view.rid)
        self._on_fenced(view.rid)
        seconds = self._authority.revoke(view.rid)
        return 0.0 if view.dead else seconds
