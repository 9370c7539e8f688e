"""Startup and shutdown of the server, which runs while its node is the leader (spec 02 §7, spec 03 §6).

The server has its own thread and trio loop, so the quorum agent can start and stop it without blocking.  On failure it
logs the reason and goes DOWN.  While stopping, it finishes any commit or fence in progress, but starts none.
"""

import contextlib
import errno
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Hashable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import Grants
from scoutfs.fencing.requests import Answer, FenceRequests
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.host.workers import offload, run_in_thread
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.volume_keys import VolumeKeys
from scoutfs.log import DamageLog, Log
from scoutfs.metadata.free_space import Statfs, count_free
from scoutfs.metadata.shared_trees.group_commit import GroupCommit, OpenTransactions
from scoutfs.metadata.shared_trees.log_trees import all_log_trees
from scoutfs.network.connection import KEEPALIVE_DEFAULT_MS, host_answers
from scoutfs.network.listener import Listener, listen
from scoutfs.network.socket_owners import PeerCheck
from scoutfs.quorum.leader_check import LeaderCheck
from scoutfs.quorum.leaders import (
    HOST_PROBE_TIMEOUT,
    HOST_PROBES,
    Leader,
    fenced_rids,
    has_stepped_down,
    previous_leaders,
    silent_predecessor,
    time_to_stop,
)
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.relief import TEST_INTERVAL
from scoutfs.quorum.roster import MemberWatch
from scoutfs.quorum.status import Exchange
from scoutfs.quorum.suspicion import DoubtCheck, DurableDoubt, earlier_leases_end, lease_length
from scoutfs.server.clients import Clients
from scoutfs.server.fencing.authority import Authority
from scoutfs.server.fencing.client_recovery import Surroundings
from scoutfs.server.fencing.earlier_leaders import Blocks, LeaderIdentity, fence_previous_leaders, read_all_blocks
from scoutfs.server.fencing.eviction import Limits
from scoutfs.server.generations import step_now
from scoutfs.server.kernel_hosts import record_kernel_host
from scoutfs.server.key_keeper import KeyKeeper
from scoutfs.server.membership import MembersHandler, Slots
from scoutfs.server.requests import MERGE_WAIT_DEFAULT_MS
from scoutfs.server.service import Service
from scoutfs.server.trees.mounted_clients import RecordedNode, recorded_nodes
from scoutfs.storage.lease import boot_time
from scoutfs.storage.volume import Volume
from scoutfs.waits import SAMPLE_INTERVAL, Stopwatch, Waits

FencesFactory = Callable[[trio.Nursery], FenceRequests]


class StartError(ScoutfsError):
    """A failure during server startup.  The message names the step that failed and the reason.

    remedy: the action needed from the administrator, if startup cannot succeed without one; logged only once
    """

    def __init__(self, text: str, number: int, remedy: str = "") -> None:
        super().__init__(text, number)
        self.remedy = remedy


_HELD_INTERVAL = 0.01
"""Seconds between checks of `ServerThread.may_serve`."""

_BIND_REMEDIES = {
    errno.EADDRINUSE: "another program is using this TCP port: stop it (ss -ltnp shows which)",
    errno.EADDRNOTAVAIL: "no interface of this host has this address any more: configure it again",
}


@dataclass(frozen=True, slots=True)
class ClientInfo:
    """A client's status, as shown in the control directory.

    parked_since: `time.monotonic` time at which its connection was lost; None while it is connected
    farewell: the reason the client cannot leave yet; None if it has not asked to leave
    """

    rid: int
    address: str
    member: bool
    connected: bool
    parked_since: float | None
    farewell: str | None


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """An immutable snapshot of the server's status, as shown in the control directory."""

    status: ServerStatus = ServerStatus.DOWN
    term: int = 0
    address: str = ""
    clients: tuple[ClientInfo, ...] = ()
    awaited_slots: tuple[int, ...] = ()
    waits: Waits = field(default_factory=dict)


class ServerThread:
    """A quorum member's server, which runs in its own thread.  It is DOWN before `start` and after each run.

    config: the configuration under which the member was elected; may be replaced while the server is DOWN
    slot: the member's quorum slot number
    rid: rid of the node that runs the server
    fences_factory: called in the server's event loop at every start
    on_status: called in the server's thread with each new status; like `log`, it must be thread-safe and not block
    keepalive_ms: see `scoutfs.network.connection.configure`; may be changed at any time
    merge_wait_ms: see `VolumeRequests`; may be changed at any time
    members: returns the agent's view of the members, with `time.monotonic` times; must be thread-safe
    on_fenced, on_reconfigured, on_hand_over: called in the server's thread with the rid of each node that it fences,
        with each quorum configuration that it commits, and with the slot that should lead next
    """

    def __init__(
        self,
        volume: Volume,
        config: QuorumConfig,
        slot: int,
        rid: int,
        fmt_vers: int,
        *,
        fences_factory: FencesFactory,
        log: Log,
        counters: Counters,
        on_status: Callable[[ServerStatus], None],
        keepalive_ms: int = KEEPALIVE_DEFAULT_MS,
        merge_wait_ms: int = MERGE_WAIT_DEFAULT_MS,
        keys: CurrentKeys | None = None,
        members: Callable[[], MemberWatch] = MemberWatch,
        on_fenced: Callable[[int], None] = lambda rid: None,
        on_reconfigured: Callable[[QuorumConfig], None] = lambda config: None,
        on_hand_over: Callable[[int], None] = lambda slot: None,
    ) -> None:
        self.members = members
        self.on_fenced = on_fenced
        self.on_reconfigured = on_reconfigured
        self.on_hand_over = on_hand_over
        self.volume = volume
        self.config = config
        self.slot = slot
        self.rid = rid
        self.fmt_vers = fmt_vers
        self.fences_factory = fences_factory
        self.log = log
        self.counters = counters
        self.keepalive_ms = keepalive_ms
        self.merge_wait_ms = merge_wait_ms
        self.keys = keys or CurrentKeys()
        self.limits = Limits()
        """Timeouts for evicting nodes that block others.  May be changed at any time."""
        self.may_serve = True
        """Gate for startup: while False, a starting server waits before it fences or writes anything."""
        self.last_received: Mapping[int, Exchange] = {}
        """The last datagram that the member received from each slot.  May be replaced at any time."""

        self.failure = ""
        """The last startup error, if it is expected to recur.  It is remembered so that it is logged only once."""
        self._on_status = on_status
        self._status = ServerStatus.DOWN
        self._run: ServerRun | None = None
        self._lock = threading.Lock()

    @property
    def status(self) -> ServerStatus:
        """Current status of the server."""
        return self._status

    def start(self, term: int, *, confirm: bool = False, doubt: DurableDoubt | None = None) -> None:
        """Start the server for `term`, if it is DOWN.  With `confirm`, startup pauses in FENCED until `go_on`."""
        with self._lock:
            if self._status is not ServerStatus.DOWN:
                return
            self._status = ServerStatus.STARTING
            run = ServerRun(self, LeaderIdentity(self.slot, self.rid, term), confirm=confirm, doubt=doubt)
            self._run = run
        try:
            start_thread(lambda: self._run_loop(run), f"server-{term}")
        except NoThread as error:
            self.log(logging.ERROR, f"server failed: {error}")
            self._ended()

    def stop(self) -> None:
        """Ask the server to stop.  Does nothing if it is not running."""
        with self._lock:
            run = self._run
        if run is not None:
            run.stop()

    def go_on(self) -> None:
        """Resume a startup that is paused in FENCED; do nothing otherwise."""
        with self._lock:
            run = self._run
        if run is not None:
            run.go_on()

    def info(self) -> ServerInfo:
        """Return a snapshot of the status."""
        with self._lock:
            return replace(self._run.info, waits=self._run.waits) if self._run is not None else ServerInfo()

    def answer_fence(self, rid: int, answer: Answer) -> None:
        """Pass the fence daemon's answer to the server.  Ignored if the server is down, as its requests are gone."""
        with self._lock:
            run = self._run
        if run is not None and run.fences is not None:
            run.fences.answer(rid, answer)

    def _run_loop(self, run: ServerRun) -> None:
        try:
            trio.run(run.main)
        finally:
            self._ended()

    def _ended(self) -> None:
        with self._lock:
            self._run = None
            self._status = ServerStatus.DOWN
        self._on_status(ServerStatus.DOWN)

    def set_status(self, status: ServerStatus) -> None:
        """Publish a new status; for `ServerRun` only."""
        self._status = status
        self._on_status(status)


class ServerRun:
    """One run of the server, from startup to shutdown.  Other threads may read `info`, `waits` and `fences`."""

    def __init__(self, server: ServerThread, own: LeaderIdentity, *, confirm: bool, doubt: DurableDoubt | None) -> None:
        self.info = ServerInfo(ServerStatus.STARTING, own.term, str(server.config.slots[own.slot]))
        self.fences: FenceRequests | None = None
        self.waits: Waits = {}
        self._step_name = "start"
        self._server = server
        self._own = own
        self._confirm = confirm
        self._doubt = doubt
        self._began = boot_time()
        """Time at which this run was created."""
        self._elected = self._began
        """An upper bound on the time at which our ELECT record reached the disk.

        If the server was started with `confirm`, this is valid only after `_wait_confirmed`.
        """
        self._lost: int | None = None
        """Rid of the previous leader, if its heartbeats timed out and its host is unreachable."""
        self._outage = 0.0
        """Seconds for which our own storage did not work at startup; infinity while it is in doubt."""
        self._address = server.config.slots[own.slot]
        self._slots = Slots(server.config)
        self._service: Service | None = None
        self._keeper: KeyKeeper | None = None
        self._status = ServerStatus.STARTING
        self._stop_wanted = False
        self._stopped: trio.Event | None = None
        self._confirmed = trio.Event()
        self._token: trio.lowlevel.TrioToken | None = None
        self._lock = threading.Lock()

    def stop(self) -> None:
        """Ask the server to stop, from any thread."""
        with self._lock:
            self._stop_wanted = True
            token = self._token
        if token is not None:
            try:
                token.run_sync_soon(self._stop_now)
            except trio.RunFinishedError:
                return  # the run is already over

    def go_on(self) -> None:
        """Resume a startup that is paused in FENCED, now that our quorum block names this leader.  Thread-safe."""
        if self._token is not None:
            with contextlib.suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self._confirmed.set)

    async def _wait_confirmed(self) -> None:
        self._enter(ServerStatus.FENCED)
        await self._confirmed.wait()
        self._elected = boot_time()

    def _stop_now(self) -> None:
        if self._stopped is not None and not self._stopped.is_set():
            self._stopped.set()
            self._enter(ServerStatus.STOPPING)

    async def main(self) -> None:
        """Start the server, and serve until `stop` is called or an error occurs."""
        server = self._server
        self._stopped = trio.Event()
        with self._lock:
            self._token = trio.lowlevel.current_trio_token()
        self._log_step(f"server starting at {self._address}")
        self._enter(ServerStatus.STARTING)
        if self._stop_wanted:
            self._stop_now()
        failure = ""
        async with trio.open_nursery() as nursery:
            self.fences = server.fences_factory(nursery)
            nursery.start_soon(self._time_waits, self.fences)
            try:
                await self._start_and_serve(nursery, self.fences, self._stopped)
            except StartError as error:
                text = f"{error}, error -{error.errno}"
                if error.remedy:
                    text = f"{text}: {error.remedy}; until then other members may lead, and this one retries"
                    failure = text
                if text != server.failure:
                    server.log(logging.ERROR, text)
            except ScoutfsError as error:
                server.log(logging.ERROR, f"server failed: {error}, error -{error.errno}")
            self._enter(ServerStatus.STOPPING)
            self._log_step(f"server shutting down at {self._address}")
            self.fences.clear()
            await self.fences.drain()
            nursery.cancel_scope.cancel()
        self._log_step(f"server stopped at {self._address}")
        server.failure = failure

    async def _time_waits(self, fences: FenceRequests) -> None:
        stopwatch = Stopwatch()
        while True:
            self.waits = stopwatch.sample(self._current_waits(fences), trio.current_time())
            await trio.sleep(SAMPLE_INTERVAL)

    def _current_waits(self, fences: FenceRequests) -> Iterator[tuple[str, Hashable]]:
        for request in fences.pending():
            action = "recovery" if request.fenced and not request.error else "fence"
            yield f"the {action} of node {request.rid:016x} at {request.address}", None
        if self._status is ServerStatus.STOPPING:
            yield "the server to stop", None
        elif self._service is None:
            yield f"the server to {self._step_name}", None
        else:
            yield from self._service.waits()

    def _log_step(self, text: str) -> None:
        """Log a startup or shutdown step, unless this attempt is likely to repeat the previous failure."""
        if not self._server.failure:
            self._server.log(logging.INFO, text)

    async def _start_and_serve(self, nursery: trio.Nursery, fences: FenceRequests, stopped: trio.Event) -> None:
        listening: list[trio.socket.SocketType] = []
        try:
            with trio.CancelScope() as starting:
                nursery.start_soon(_cancel_when, stopped, starting)
                self._service = await self._start(nursery, fences, listening)
            if self._service is None or self._stop_wanted:
                return
            self._server.failure = ""
            self._log_step(f"server ready at {self._address}")
            self._enter(ServerStatus.UP)
            if self._keeper is not None:
                nursery.start_soon(self._keeper.run, stopped)
            await self._service.run(stopped)
        finally:
            for sock in listening:
                sock.close()

    async def _start(
        self, nursery: trio.Nursery, fences: FenceRequests, listening: list[trio.socket.SocketType]
    ) -> Service:
        """Run the startup steps (spec 02 §7).  Previous leaders are fenced before the volume is read."""
        server = self._server
        own = self._own
        volume = self._server.volume
        while not server.may_serve:
            await trio.sleep(_HELD_INTERVAL)
        initial_blocks = await self._step("fence previous leaders", self._read_blocks())
        nursery.start_soon(self._check_predecessor, initial_blocks)
        is_fenced = trio.Event()
        nursery.start_soon(self._measure_outage, is_fenced)
        blocks = await self._step(
            "fence previous leaders",
            fence_previous_leaders(
                own,
                server.config,
                volume.fsid,
                self._read_blocks_as_elected,
                fences,
                server.log,
                server.counters,
                wait_confirmed=self._wait_confirmed if self._confirm else None,
                stop_timeout=self._stop_timeout,
            ),
        )
        is_fenced.set()
        try:
            listening.append(listen(self._address))
        except OSError as error:
            number = error.errno or errno.EIO
            text = f"server failed to bind to {self._address}: {os.strerror(number)}"
            raise StartError(text, number, _BIND_REMEDIES.get(number, "")) from error
        authority = self._authority(blocks)
        await self._step("get its lease", authority.confirm())
        nursery.start_soon(authority.run)
        leased = volume.under(authority.lease)
        transactions = await self._step(
            "read the superblock",
            offload(
                partial(
                    OpenTransactions,
                    leased,
                    self._client_count,
                    counters=server.counters,
                    report_damage=DamageLog(server.log),
                )
            ),
        )
        # Rule R1 of spec 07 §4: if the slots have changed, there may be a leader that we have not fenced.
        self._check_version(transactions.stable.quorum_config)
        recorded = await self._step("read the volume's records", offload(_read_recorded, transactions))
        # Like every commit, the next two steps are awaited even if the server is told to stop.  A leader that has
        # recorded its stop is not fenced, so a late write would land among those of the next leader.
        await self._step("rewrite the superblock", run_in_thread(transactions.current.rewrite_super))
        if recorded and all(node.rid != own.rid for node in recorded):
            # Our node is new, so its data device could be a recent snapshot.  The running nodes compare generations
            # when they connect, which happens before our node joins.  Without this step they would see no mismatch and
            # keep running alongside the snapshot.
            await self._step("advance the generation", run_in_thread(step_now, transactions))
        elif len(recorded) > 1:
            # The previous server may have failed to make the step that a joining node is waiting for.
            transactions.current.owe_step()
        self._volume = GroupCommit(transactions)
        of_module = [slot for slot, block in blocks.items() if block.is_of_module and slot != own.slot]
        if of_module and not server.keys.ring.keys:  # a stray node must not lock out the nodes that have the key
            record_kernel_host(self._volume, server.config.slots[of_module[0]].address, server.log)
        refused = fenced_rids(blocks) - {own.rid}
        running = _running_members(blocks)
        clients = Clients(
            volume.fsid,
            server.fmt_vers,
            own.term,
            server.config.votes_needed,
            trio.current_time(),
            expected={rid: slot for rid, slot in running.items() if rid not in refused},
            refused=refused,
            recorded={node.rid: node for node in recorded},
            own_rid=own.rid,
            roster=lambda: server.members().roster,
            has_kernel_hosts=lambda: transactions.stable.has_kernel_hosts,
        )
        peers = PeerCheck(volume.metadata_path)
        known_hosts = partial(_hosts_of, clients)
        listener = Listener(
            listening[0], server.counters, server.log, lambda: server.keepalive_ms, peers, server.keys, known_hosts
        )
        if isinstance(server.keys, VolumeKeys):
            self._keeper = KeyKeeper(server.keys, leased, self._volume, clients, listener, server.members, server.log)
        membership = MembersHandler(
            own=own,
            slots=self._slots,
            volume=leased,
            commits=self._volume,
            clients=clients,
            keys=server.keys,
            has_lapsed=authority.has_lapsed,
            on_reconfigured=server.on_reconfigured,
            on_hand_over=server.on_hand_over,
            log=server.log,
        )
        surroundings = Surroundings(
            test_storage=partial(offload, transactions.test_storage),
            host_answers=self._host_answers,
            may_fence=lambda heard: server.members().may_fence(heard, time.monotonic()),
            limits=lambda: server.limits,
            predecessor=lambda: self._lost,
            on_fenced=server.on_fenced,
        )
        return Service(
            clients=clients,
            listener=listener,
            fences=fences,
            volume=self._volume,
            authority=authority,
            membership=membership,
            data_size=lambda: volume.data.size,
            statfs=partial(self._statfs, self._volume),
            running_members=self._running_members,
            surroundings=surroundings,
            log=server.log,
            counters=server.counters,
            changed=self._publish,
            merge_wait_ms=lambda: server.merge_wait_ms,
            own_rid=own.rid,
        )

    def _authority(self, blocks: Blocks) -> Authority:
        """Create the server's `Authority` from the quorum blocks that were read after fencing."""
        own = self._own
        leaders = LeaderCheck(self._server.volume, lambda: self._slots.watched)
        doubts = DoubtCheck(own.slot, own.term)

        async def check_leads() -> bool:
            found = await offload(leaders, own.term)
            own_block = found.get(own.slot)
            # The next leader will not wait for the leases of one that has stopped.
            if own_block is not None and own_block.event(Event.STOP).term >= own.term:
                raise ScoutfsError("a tool such as fsck.scoutfs has recorded this leader's stop", errno.ESTALE)
            return doubts.passes(found)

        earlier_end = earlier_leases_end(blocks, own.slot, self._elected, self._doubt, self._began)
        return Authority(check_leads, Grants(lease_length(blocks[own.slot], own.term), earlier_end))

    async def _check_predecessor(self, blocks: Blocks) -> None:
        """Check whether the previous leader's host is down.

        The check is skipped after a network outage, because the network may not have fully recovered.
        """
        server = self._server
        leader = silent_predecessor(blocks, self._own.term, server.last_received)
        if leader is None or time.monotonic() < server.members().wary_until:
            return
        for _ in range(HOST_PROBES):
            with trio.move_on_after(HOST_PROBE_TIMEOUT):
                if await self._host_answers(server.config.slots[leader.slot].address):
                    return
        self._lost = leader.rid

    async def _measure_outage(self, is_fenced: trio.Event) -> None:
        """Test our storage until it works, unless the previous leaders stop or are fenced promptly.

        A leader that cannot stop because a device hangs for all hosts must not be fenced for that.
        """
        await trio.sleep(TEST_INTERVAL)
        began = trio.current_time()
        self._outage = math.inf
        while not is_fenced.is_set():
            with contextlib.suppress(ScoutfsError):
                await offload(self._server.volume.probe_writes)
                break
            await trio.sleep(TEST_INTERVAL)
        self._outage = trio.current_time() - began

    async def _step[Result](self, name: str, step: Awaitable[Result]) -> Result:
        self._step_name = name
        try:
            return await step
        except ScoutfsError as error:
            raise StartError(f"server failed to {name}: {error}", error.errno) from error

    async def _read_blocks(self) -> Blocks:
        return await offload(read_all_blocks, self._server.volume, tuple(self._slots.config.slots))

    async def _read_blocks_as_elected(self) -> Blocks:
        """Read the quorum blocks.  Fail rather than fence anything if the slots have changed since our election."""
        blocks = await self._read_blocks()
        if previous_leaders(blocks, self._own.rid, self._own.term):
            self._check_version((await offload(self._server.volume.read_super)).quorum_config)
        return blocks

    def _check_version(self, found: QuorumConfig) -> None:
        elected = self._slots.config.version
        if found.version != elected:
            text = f"the quorum configuration has version {found.version}, this leader was elected in {elected}"
            raise ScoutfsError(text, errno.ESTALE)

    async def _statfs(self, volume: GroupCommit) -> Statfs:
        return await volume.change(lambda current: count_free(volume.reader, current.stable))

    def _stop_timeout(self, blocks: Blocks, leader: Leader) -> float:
        """Return the seconds to wait for a previous leader to record STOP before fencing it."""
        server = self._server
        if not server.keys.can_talk_to(blocks[leader.slot]):
            return math.inf  # we share no key with it, so its silence proves nothing
        if time_to_stop(blocks, leader) and has_stepped_down(leader, server.last_received):
            return self._outage + server.limits.evict_timeout  # it is alive; only its storage is failing
        return 0.0 if leader.rid == self._lost else time_to_stop(blocks, leader)

    async def _host_answers(self, address: str) -> bool:
        """Return True if the host at `address` responds to a connection attempt.

        The probe uses the port of the host's quorum slot, which firewalls must leave open, or our own port if the host
        has no slot.
        """
        slots = (slot for slot in self._slots.config.slots.values() if slot.address == address)
        slot = next(slots, SlotAddress(address, self._address.port))
        return address == self._address.address or await host_answers(slot)

    def _client_count(self) -> int:
        return 1 if self._service is None else len(self._service.clients.clients)

    async def _running_members(self) -> dict[int, int] | None:
        try:
            return _running_members(await self._read_blocks())
        except ScoutfsError:
            return None

    def _enter(self, status: ServerStatus) -> None:
        if status is not self._status or status is ServerStatus.STARTING:
            self._status = status
            self._publish()  # before the status callback, which may read `info`
            self._server.set_status(status)

    def _publish(self) -> None:
        """Publish a new status snapshot, converting event loop times to `time.monotonic`."""
        service = self._service
        if service is None:
            self.info = ServerInfo(self._status, self._own.term, str(self._address))
            return
        now = trio.current_time()
        clients = service.clients
        shift = time.monotonic() - now
        held_back = clients.held_back(now)
        infos = tuple(
            ClientInfo(
                rid,
                str(client.address),
                client.member,
                service.connected(rid),
                None if client.parked_since is None else client.parked_since + shift,
                held_back.get(rid),
            )
            for rid, client in sorted(clients.clients.items())
        )
        awaited = tuple(sorted(clients.awaited(now).values()))
        self.info = ServerInfo(self._status, self._own.term, str(self._address), infos, awaited)


def _read_recorded(transactions: OpenTransactions) -> list[RecordedNode]:
    """Return the nodes recorded on the volume, and advance the sequence counter past the seq of every item."""
    volume = transactions.current
    for trees in all_log_trees(volume):
        volume.seqs.raise_to(trees.max_item_seq)
    return recorded_nodes(volume)


def _hosts_of(clients: Clients) -> set[str]:
    """Return the IP addresses of all nodes that have sent a greeting or are recorded on the volume."""
    recorded = {node.address.address for node in clients.recorded.values()}
    return recorded | {client.address.address for client in clients.clients.values()}


async def _cancel_when(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


def _running_members(blocks: Blocks) -> dict[int, int]:
    """Return {rid: slot} for members whose quorum blocks show they may still be running."""
    return {
        block.event(Event.BEGIN).rid: slot
        for slot, block in blocks.items()
        if block.may_be_running and block.event(Event.BEGIN).rid
    }
