"""Lifecycle of a server: it starts when its mount becomes leader, and stops afterwards (spec 02 §7, spec 03 §6).

A server has a thread and a trio loop of its own, so the quorum agent starts and stops it without blocking.  After a
failure the server logs the reason and goes DOWN.  A stopping server completes a commit that has begun, and writes
nothing else.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import math
import os
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.leases import Grants
from scoutfs.fencing.requests import Answer, FenceRequests
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.host.threads import NoThread, start_thread
from scoutfs.host.workers import offload
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.ring import can_talk
from scoutfs.log import DamageLog, Log
from scoutfs.metadata.btree import Root
from scoutfs.metadata.free_space import Statfs, count_free
from scoutfs.metadata.snapshot import Roots
from scoutfs.network.connection import KEEPALIVE_DEFAULT_MS, host_answers
from scoutfs.network.listener import Listener, listen
from scoutfs.network.socket_owners import PeerCheck
from scoutfs.quorum.leader_check import LeaderCheck
from scoutfs.quorum.leaders import (
    KNOCK_TIMEOUT,
    KNOCKS,
    Leader,
    fenced_rids,
    has_stepped_down,
    previous_leaders,
    silent_predecessor,
    time_to_stop,
)
from scoutfs.quorum.led_server import ServerStatus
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
from scoutfs.server.membership import MembersHandler, Slots
from scoutfs.server.requests import MERGE_WAIT_DEFAULT_MS
from scoutfs.server.service import Service
from scoutfs.server.trees.group_commit import GroupCommit, OpenTransactions
from scoutfs.server.trees.log_trees import all_log_trees
from scoutfs.server.trees.mounted_clients import RecordedMount, recorded_mounts
from scoutfs.storage.lease import boot_time
from scoutfs.storage.volume import Volume

FencesFactory = Callable[[trio.Nursery], FenceRequests]
_Result = TypeVar("_Result")


class StartError(ScoutfsError):
    """Failure of a server to start; the text names the step and the reason.

    remedy: what an administrator has to do, if every start will fail until then; it is logged once
    """

    def __init__(self, text: str, number: int, remedy: str = "") -> None:
        super().__init__(text, number)
        self.remedy = remedy


_HELD_INTERVAL = 0.01
"""Seconds between two checks of `ServerThread.may_serve`."""

_BIND_REMEDIES = {
    errno.EADDRINUSE: "another program is using this TCP port: stop it (ss -ltnp shows which)",
    errno.EADDRNOTAVAIL: "no interface of this host has this address any more: configure it again",
}


@dataclass(frozen=True, slots=True)
class ClientInfo:
    """Status of a client for the control directory.

    parked_since: seconds of `time.monotonic` when its connection was lost, None while it is connected
    farewell: reason why the client cannot leave yet, None if it has not asked to
    """

    rid: int
    address: str
    member: bool
    connected: bool
    parked_since: float | None
    farewell: str | None


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """Immutable snapshot of the status of a server for the control directory."""

    status: ServerStatus = ServerStatus.DOWN
    term: int = 0
    address: str = ""
    clients: tuple[ClientInfo, ...] = ()
    awaited_slots: tuple[int, ...] = ()


class ServerThread:
    """Server of one quorum member, in a thread of its own: DOWN until `start`, and again after each end.

    config: configuration in which the member was elected; may be replaced while the server is DOWN
    slot: number of the quorum slot
    rid: mount that the server belongs to
    fences_factory: called in the event loop of the server at each start
    on_status: called with each new status in the thread of the server; like `log` it must be thread-safe and not block
    keepalive_ms: see `scoutfs.network.connection.configure`; may be changed at any time
    merge_wait_ms: see `VolumeRequests`; may be changed at any time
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
    ) -> None:
        self.volume, self.config, self.slot, self.rid, self.fmt_vers = volume, config, slot, rid, fmt_vers
        self.fences_factory = fences_factory
        self.log, self.counters = log, counters
        self.keepalive_ms, self.merge_wait_ms = keepalive_ms, merge_wait_ms
        self.keys = keys or CurrentKeys()
        self.limits = Limits()
        """Timeouts for mounts that others wait for; may be changed at any time."""
        self.may_serve = True
        """False while a start has to wait, before it has fenced or written anything; may be changed at any time."""
        self.last_received: Mapping[int, Exchange] = {}
        """Last datagram that the member has received from each slot; may be replaced at any time."""
        self.members: Callable[[], MemberWatch] = MemberWatch
        """Returns what the agent knows about the members, with times of `time.monotonic`; must be thread-safe."""
        self.on_fenced: Callable[[int], None] = lambda rid: None
        """Called in the thread of the server with each mount that it has fenced."""
        self.on_reconfigured: Callable[[QuorumConfig], None] = lambda config: None
        """Called in the thread of the server with each configuration that it has committed."""
        self.on_hand_over: Callable[[int], None] = lambda slot: None
        """Called in the thread of the server with the slot that has to lead next."""
        self.failure = ""
        """Logged failure that will repeat at every start: the same one is not logged again."""
        self._on_status = on_status
        self._status = ServerStatus.DOWN
        self._run: ServerRun | None = None
        self._lock = threading.Lock()

    @property
    def status(self) -> ServerStatus:
        """Current status of the server."""
        return self._status

    def start(self, term: int, *, confirm: bool = False, doubt: DurableDoubt | None = None) -> None:
        """Start the server of `term`; ignored unless it is DOWN.  With `confirm` it stays in FENCED until `go_on`."""
        with self._lock:
            if self._status is not ServerStatus.DOWN:
                return
            self._status = ServerStatus.STARTING
            run = self._run = ServerRun(self, LeaderIdentity(self.slot, self.rid, term), confirm=confirm, doubt=doubt)
        try:
            start_thread(lambda: self._run_loop(run), f"server-{term}")
        except NoThread as error:
            self.log(logging.ERROR, f"server failed: {error}")
            self._ended()

    def stop(self) -> None:
        """Ask a server that is STARTING or UP to stop; ignored otherwise."""
        with self._lock:
            run = self._run
        if run is not None:
            run.stop()

    def go_on(self) -> None:
        """Continue a start that waits in FENCED; ignored otherwise."""
        with self._lock:
            run = self._run
        if run is not None:
            run.go_on()

    def info(self) -> ServerInfo:
        """Return a snapshot of the status."""
        with self._lock:
            return self._run.info if self._run is not None else ServerInfo()

    def answer_fence(self, rid: int, answer: Answer) -> None:
        """Record the answer of a fence daemon; ignored without a server, whose requests have ended with it."""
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
    """One run of a server from start to end, in its own event loop.  Other threads may read `info` and `fences`."""

    def __init__(self, server: ServerThread, own: LeaderIdentity, *, confirm: bool, doubt: DurableDoubt | None) -> None:
        self.info = ServerInfo(ServerStatus.STARTING, own.term, str(server.config.slots[own.slot]))
        self.fences: FenceRequests | None = None
        self._server, self._own = server, own
        self._confirm, self._doubt = confirm, doubt
        self._began = self._elected = boot_time()
        """A time at which the ELECT record was on the device; with `confirm` only after `_wait_confirmed`."""
        self._lost: int | None = None
        """Previous leader whose heartbeats have timed out, and whose host does not answer."""
        self._address = server.config.slots[own.slot]
        self._slots = Slots(server.config)
        self._service: Service | None = None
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
                return  # the run has ended already

    def go_on(self) -> None:
        """Continue a start that waits in FENCED, from any thread: the quorum block of the slot names this leader."""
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
        """Start, and serve until `stop` or a failure."""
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
            try:
                await self._start_and_serve(nursery, self.fences, self._stopped)
            except StartError as error:
                text = f"{error}, error -{error.errno}"
                if error.remedy:
                    text = failure = f"{text}: {error.remedy}; until then other members may lead, and this one retries"
                if text != server.failure:
                    server.log(logging.ERROR, text)
            except ScoutfsError as error:
                server.log(logging.ERROR, f"server failed: {error}, error -{error.errno}")
            self._enter(ServerStatus.STOPPING)
            self._log_step(f"server shutting down at {self._address}")
            self.fences.clear()
            nursery.cancel_scope.cancel()
        self._log_step(f"server stopped at {self._address}")
        server.failure = failure

    def _log_step(self, text: str) -> None:
        """Log a step, unless this start will probably fail like the last one."""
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
            await self._service.run(stopped)
        finally:
            for sock in listening:
                sock.close()

    async def _start(
        self, nursery: trio.Nursery, fences: FenceRequests, listening: list[trio.socket.SocketType]
    ) -> Service:
        """Do all steps up to serving (spec 02 §7).  The volume is read only after previous leaders are fenced."""
        server, own, volume = self._server, self._own, self._server.volume
        while not server.may_serve:
            await trio.sleep(_HELD_INTERVAL)
        nursery.start_soon(self._check_predecessor, await self._step("fence previous leaders", self._read_blocks()))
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
            offload(partial(OpenTransactions, leased, self._client_count, counters=server.counters)),
        )
        # R1 of spec 07 §4: with other slots, there may be a leader that this one has not fenced
        self._check_version(transactions.stable.quorum_config)
        transactions.reader.report_damage = DamageLog(server.log)
        recorded = await self._step("read the volume's records", offload(_read_recorded, transactions))
        if recorded and all(mount.rid != own.rid for mount in recorded):
            # Our node is new, and its data device may be a fresh snapshot.  The running nodes compare generations when
            # they connect, which is before our node joins.  Without this step they would go on beside the snapshot.
            await self._step("advance the generation", offload(step_now, transactions))
        self._volume = GroupCommit(transactions)
        of_module = [slot for slot, block in blocks.items() if block.is_of_module and slot != own.slot]
        if of_module and not server.keys.ring.keys:  # a stray mount must not lock out the holders of the key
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
            recorded={mount.rid: mount for mount in recorded},
            own_rid=own.rid,
            roster=lambda: server.members().roster,
            has_kernel_hosts=lambda: transactions.stable.has_kernel_hosts,
        )
        peers = PeerCheck(volume.metadata_path)
        known_hosts = partial(_hosts_of, clients)
        listener = Listener(
            listening[0], server.counters, server.log, lambda: server.keepalive_ms, peers, server.keys, known_hosts
        )
        return Service(
            clients,
            listener,
            fences,
            self._volume,
            authority,
            MembersHandler(
                own,
                self._slots,
                leased,
                self._volume,
                clients,
                server.keys,
                authority.has_lapsed,
                server.on_reconfigured,
                server.on_hand_over,
                server.log,
            ),
            lambda: volume.data.size,
            partial(self._statfs, self._volume),
            partial(self._roots, self._volume),
            self._running_members,
            Surroundings(
                partial(offload, transactions.test_storage),
                self._host_answers,
                lambda heard: server.members().may_fence(heard, time.monotonic()),
                lambda: server.limits,
                lambda: self._lost,
                server.on_fenced,
            ),
            server.log,
            server.counters,
            self._publish,
            lambda: server.merge_wait_ms,
            own.rid,
        )

    def _authority(self, blocks: Blocks) -> Authority:
        """Return the leases of this server, given the blocks after all fencing."""
        own = self._own
        leaders, doubts = LeaderCheck(self._server.volume, lambda: self._slots.watched), DoubtCheck(own.slot, own.term)

        async def check_leads() -> bool:
            return doubts.passes(await offload(leaders, own.term))

        earlier_end = earlier_leases_end(blocks, own.slot, self._elected, self._doubt, self._began)
        return Authority(check_leads, Grants(lease_length(blocks[own.slot], own.term), earlier_end))

    async def _check_predecessor(self, blocks: Blocks) -> None:
        """Find out if the host of the previous leader is lost; not after a failure of the network, which may last."""
        server = self._server
        leader = silent_predecessor(blocks, self._own.term, server.last_received)
        if leader is None or time.monotonic() < server.members().wary_until:
            return
        for _ in range(KNOCKS):
            with trio.move_on_after(KNOCK_TIMEOUT):
                if await self._host_answers(server.config.slots[leader.slot].address):
                    return
        self._lost = leader.rid

    async def _step(self, name: str, step: Awaitable[_Result]) -> _Result:
        try:
            return await step
        except ScoutfsError as error:
            raise StartError(f"server failed to {name}: {error}", error.errno) from error

    async def _read_blocks(self) -> Blocks:
        return await offload(read_all_blocks, self._server.volume, tuple(self._slots.config.slots))

    async def _read_blocks_as_elected(self) -> Blocks:
        """Read the blocks; a leader that has missed a change of the slots must not have any mount fenced."""
        blocks = await self._read_blocks()
        if previous_leaders(blocks, self._own.rid, self._own.term):
            self._check_version((await offload(self._server.volume.read_super)).quorum_config)
        return blocks

    def _check_version(self, found: QuorumConfig) -> None:
        if found.version != (elected := self._slots.config.version):
            text = f"the quorum configuration has version {found.version}, this leader was elected in {elected}"
            raise ScoutfsError(text, errno.ESTALE)

    async def _statfs(self, volume: GroupCommit) -> Statfs:
        return await volume.change(lambda current: count_free(volume.reader, current.stable))

    async def _roots(self, volume: GroupCommit) -> Roots:
        raw = volume.stable.raw
        return Roots(*(Root.of(raw[name]) for name in Roots._fields))

    def _stop_timeout(self, blocks: Blocks, leader: Leader) -> float:
        """Return the seconds that a previous leader gets to record its STOP."""
        server = self._server
        if not can_talk(server.keys.ring.ids, blocks[leader.slot].key_ids):
            return math.inf  # its silence means nothing
        if time_to_stop(blocks, leader) and has_stepped_down(leader, server.last_received):
            return server.limits.evict_timeout  # it is alive, and only its storage fails
        return 0.0 if leader.rid == self._lost else time_to_stop(blocks, leader)

    async def _host_answers(self, address: str) -> bool:
        """Check another host at the port of its quorum slot, which a firewall has to leave open, or else at ours."""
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
        """Publish a new snapshot, with times of the event loop converted to `time.monotonic`."""
        service = self._service
        if service is None:
            self.info = ServerInfo(self._status, self._own.term, str(self._address))
            return
        now, clients = trio.current_time(), service.clients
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


def _read_recorded(transactions: OpenTransactions) -> list[RecordedMount]:
    """Return the mounts that the volume records, and raise the sequence numbers above those of all items."""
    volume = transactions.current
    for trees in all_log_trees(volume):
        volume.seqs.raise_to(trees.max_item_seq)
    return recorded_mounts(volume)


def _hosts_of(clients: Clients) -> set[str]:
    """Return the IP addresses of the mounts that have greeted, or that the volume records."""
    recorded = {mount.address.address for mount in clients.recorded.values()}
    return recorded | {client.address.address for client in clients.clients.values()}


async def _cancel_when(event: trio.Event, scope: trio.CancelScope) -> None:
    await event.wait()
    scope.cancel()


def _running_members(blocks: Blocks) -> dict[int, int]:
    """Return the members that may run by their quorum blocks, rid to slot."""
    return {
        block.event(Event.BEGIN).rid: slot
        for slot, block in blocks.items()
        if block.agent_may_run and block.event(Event.BEGIN).rid
    }
