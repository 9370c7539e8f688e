"""The member process, which runs the election agent in its main thread and the server in a second thread.

The supervisor forks this process, and it never outlives the mount process.  If the link breaks or the parent dies, it
exits immediately, without another datagram or write.
"""

import contextlib
import errno
import gc
import logging
import os
import socket
import sys
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol, cast, get_args

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.requests import Answer, FenceRequests, FenceView, LocalFencer
from scoutfs.format.quorum import Event, QuorumConfig
from scoutfs.host.background_log import LogStream
from scoutfs.host.lines import LinkDecoder, LinkError, LinkMessage, decode_pair, receive
from scoutfs.host.workers import Tier, reserve_threads
from scoutfs.keys.current import CurrentKeys
from scoutfs.member.link import LinkOutbox, encode_fences
from scoutfs.member.supervisor import traceback_lines
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.mounts import node_addresses, of_other_hosts
from scoutfs.quorum.agent import Agent, bind_socket
from scoutfs.quorum.blocks import update_block
from scoutfs.quorum.leaders import dead_leader
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.roster import may_resume, running_rids
from scoutfs.quorum.status import Exchange, QuorumStatus
from scoutfs.quorum.suspicion import DurableDoubt
from scoutfs.quorum.timeouts import HEARTBEAT_TIMEOUT_DEFAULT_MS
from scoutfs.server.fencing.earlier_leaders import read_all_blocks
from scoutfs.server.fencing.eviction import EVICT_TIMEOUT_DEFAULT_MS, Limits
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.reservations.reservations import NodeKey
from scoutfs.storage.volume import Volume
from scoutfs.waits import SAMPLE_INTERVAL, Waits, long_waits
lazy from scoutfs.server.lifecycle import ServerInfo, ServerThread

RESERVE_THREADS = 4
"""Worker threads that always exist: one for quorum blocks, one for a commit, and two that may wait for a fence."""

SERVER_INFO_INTERVAL = 1.0
"""Minimum seconds between periodic `server` messages."""
_FLUSH_TIMEOUT = 5.0
"""Seconds for which an exiting member tries to send its last messages."""
_SWITCH_INTERVAL = 0.0001
"""The interpreter's thread switch interval in seconds; see `sys.setswitchinterval`."""


@dataclass(frozen=True, slots=True)
class MemberOptions:
    """The mount options that affect the member process.

    local_fencing: False leaves every fence request to the fence daemon
    may_serve: False delays the start of a server until `MemberHandle.let_serve`
    """

    heartbeat_timeout_ms: int = HEARTBEAT_TIMEOUT_DEFAULT_MS
    tcp_keepalive_timeout_ms: int = 24_000
    log_merge_wait_timeout_ms: int = 500
    local_fencing: bool = True
    evict_timeout_ms: int = EVICT_TIMEOUT_DEFAULT_MS
    keys: CurrentKeys = field(default_factory=CurrentKeys)
    may_serve: bool = True

    @property
    def limits(self) -> Limits:
        """Timeouts after which the server evicts a node that is blocking others."""
        return Limits(self.evict_timeout_ms / 1000, self.heartbeat_timeout_ms / 1000)


class MemberServer(Protocol):
    """The interface through which the member process controls its server.  No method blocks."""

    config: QuorumConfig
    limits: Limits
    may_serve: bool
    last_received: Mapping[int, Exchange]

    @property
    def status(self) -> ServerStatus: ...
    def start(self, term: int, *, confirm: bool = False, doubt: DurableDoubt | None = None) -> None: ...
    def go_on(self) -> None: ...
    def stop(self) -> None: ...
    def info(self) -> ServerInfo: ...


@dataclass(frozen=True, slots=True)
class ServerSetup:
    """Everything that is needed to create a server.

    make_fences: called in the server's event loop with a nursery, each time that the server starts
    on_status: receives each new status of the server; may be called from any thread
    agent: returns the agent that starts the server, which is created after it
    """

    volume: Volume
    config: QuorumConfig
    slot: int
    rid: int
    options: MemberOptions
    log: Callable[[int, str], None]
    counters: Counters
    make_fences: Callable[[trio.Nursery], FenceRequests]
    on_status: Callable[[ServerStatus], None]
    agent: Callable[[], Agent]


ServerFactory = Callable[[ServerSetup], MemberServer]


def server_thread(setup: ServerSetup) -> MemberServer:
    """Create the real server, which runs in its own thread."""
    return ServerThread(
        setup.volume,
        setup.config,
        setup.slot,
        setup.rid,
        setup.volume.fmt_vers,
        fences_factory=setup.make_fences,
        log=setup.log,
        counters=setup.counters,
        on_status=setup.on_status,
        keepalive_ms=setup.options.tcp_keepalive_timeout_ms,
        merge_wait_ms=setup.options.log_merge_wait_timeout_ms,
        keys=setup.options.keys,
        members=lambda: setup.agent().watch,
        on_fenced=lambda rid: setup.agent().node_fenced(rid),
        on_reconfigured=lambda config: setup.agent().reconfigure(config),
        on_hand_over=lambda slot: setup.agent().hand_over(slot),
    )


class MonotonicClock(trio.abc.Clock):
    """A trio clock based on CLOCK_MONOTONIC, so that times are comparable across processes on one host."""

    def start_clock(self) -> None:
        """Do nothing."""

    def current_time(self) -> float:
        """Return the current CLOCK_MONOTONIC time in seconds."""
        return time.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until `deadline`."""
        return deadline - time.monotonic()


def run_member(
    link: socket.socket,
    volume: Volume,
    config: QuorumConfig,
    rid: int,
    options: MemberOptions,
    make_server: ServerFactory,
    registrations: Path | None,
    slot: int,
    is_restart: bool,
) -> bool:
    """Run the member process.  Return True if the member has left the quorum, and False if it failed to start.

    link: our end of the socket pair
    config: quorum configuration when the node started
    registrations: directory in which the nodes of this host are registered; None for the default
    is_restart: True if this process replaces one that exited unexpectedly
    """
    gc.enable()
    sys.setswitchinterval(_SWITCH_INTERVAL)
    member = _Member(volume, config, slot, rid, options, make_server, registrations)
    threading.excepthook = member.on_defect
    trio.run(member.main, link, is_restart, clock=MonotonicClock())
    return member.has_left


def record_end(volume: Volume, config: QuorumConfig, slot: int, rid: int) -> bool:
    """Record END for the dead member of node `rid`, preceded by STOP if it was the leader.  Blocks.

    Returns False, and writes nothing, if the node was fenced, has lost its slot, or has already recorded END.  Raises
    ScoutfsError.
    """
    blocks = read_all_blocks(volume, {*volume.read_later_config(config).slots, slot})
    own = blocks[slot]
    if own is None or not may_resume(blocks, slot, rid):
        return False
    if (leader := dead_leader(blocks, slot, {rid})) is not None:
        update_block(volume, slot, Event.STOP, rid, leader.term)
    update_block(volume, slot, Event.END, rid, own.greatest_term)
    return True


class _Member:
    """State of one member process.  It connects the agent, the server and the link."""

    def __init__(
        self,
        volume: Volume,
        config: QuorumConfig,
        slot: int,
        rid: int,
        options: MemberOptions,
        make_server: ServerFactory,
        registrations: Path | None,
    ) -> None:
        self._volume = volume
        self._config = volume.read_later_config(config)
        self._slots_have_changed = self._config.version > config.version
        self._slot = slot
        self._rid = rid
        self._options = options
        self._make_server = make_server
        self._fencer: LocalFencer | None = None
        if options.local_fencing:
            self._fencer = LocalFencer(fsid=volume.fsid, own_rid=rid, directory=registrations)
        self._counters = Counters()
        self._counted: dict[str, int] = self._counters.snapshot()
        """Counter values that were last sent to the mount process."""
        self._outbox = LinkOutbox()
        self._fences: FenceRequests | None = None
        self._server: MemberServer
        self._server_changed = trio.Event()
        self._info_sent = -float("inf")
        """Time of the last periodic `server` message."""
        self._agent: Agent
        self.has_left = False
        """True if the member has left the quorum, so the supervisor must not restart it."""

    async def main(self, link: socket.socket, is_restart: bool) -> None:
        link.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(link))
        reporting = trio.CancelScope()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send, stream)
            try:
                if self._slot not in self._config.slots or (is_restart and self._is_replaced()):
                    record_end(self._volume, self._config, self._slot, self._rid)
                    self._leave(None)
                elif is_restart and not self._may_resume():
                    self._log(logging.ERROR, "not restarting the member: this node was fenced or lost its slot")
                    self._leave("it has lost its slot")
                else:
                    self._set_up()
                    nursery.start_soon(self._report_waits, reporting)
                    await self._take_part(stream)
            except ScoutfsError as error:
                self._outbox.append("failed", [error.errno, str(error)])
            reporting.cancel()
            self._outbox.close()
            # Do not wait forever for a mount process that has stopped reading.
            nursery.cancel_scope.deadline = trio.current_time() + _FLUSH_TIMEOUT

    def on_defect(self, defect: threading.ExceptHookArgs) -> None:
        """Log the exception that ended the server's thread."""
        for line in traceback_lines(defect.exc_value):
            self._log(logging.ERROR, line)

    def _is_replaced(self) -> bool:
        """Return True if the slot was removed and added again, so that its block no longer lists this node."""
        if not self._slots_have_changed:
            return False
        return self._rid not in running_rids(read_all_blocks(self._volume, [self._slot]))

    def _may_resume(self) -> bool:
        return may_resume(read_all_blocks(self._volume, self._config.slots), self._slot, self._rid)

    def _set_up(self) -> None:
        # A blocked write to standard error must not delay heartbeats.
        sys.stderr = LogStream(self._log)
        reserve_threads({Tier.STORAGE: RESERVE_THREADS}, self._log)
        self._options.keys.inherit()
        sock = bind_socket(self._slot, self._config.slots[self._slot])
        token = trio.lowlevel.current_trio_token()
        self._server = self._make_server(
            ServerSetup(
                self._volume,
                self._config,
                self._slot,
                self._rid,
                self._options,
                self._log,
                self._counters,
                self._make_fences,
                partial(self._on_server_status, token),
                lambda: self._agent,
            )
        )
        self._server.limits = self._options.limits
        self._server.may_serve = self._options.may_serve
        dead = frozenset() if self._fencer is None else self._fencer.dead_nodes()
        self._agent = Agent(
            self._volume,
            self._config,
            slot=self._slot,
            rid=self._rid,
            heartbeat_timeout=self._options.heartbeat_timeout_ms / 1000,
            sock=sock,
            server=self._server,
            log=self._log,
            counters=self._counters,
            publish=self._publish,
            # To the agent, a leader is dead if its server is.  Any earlier server of this node died with its process.
            dead=dead | {self._rid},
            keys=self._options.keys,
        )

    async def _take_part(self, stream: trio.SocketStream) -> None:
        """Run the agent until it has left or failed, then stop the server.  Raises ScoutfsError if it cannot start."""
        results: list[str | None] = []
        has_begun = False

        async def run_agent(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
            results.append(await self._agent.run(task_status))
            nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            await nursery.start(run_agent)
            has_begun = not results
            if has_begun:
                self._outbox.append("started", os.getpid())
                await self._receive_requests(stream)
        if not has_begun:
            raise ScoutfsError(f"the member process failed: {results[0]}", errno.EIO)
        if self._server.status is not ServerStatus.DOWN:
            self._server.stop()
        while self._server.status is not ServerStatus.DOWN:
            await self._server_changed.wait()
        self._leave(results[0])

    def _leave(self, reason: str | None) -> None:
        self.has_left = True
        self._outbox.append("left", reason)

    # -- the link ----------------------------------------------------------------------------------------------------

    async def _send(self, stream: trio.SocketStream) -> None:
        try:
            await self._outbox.send_all(stream)
        except LinkError:
            _end_now()

    async def _receive_requests(self, stream: trio.SocketStream) -> None:
        decoder = LinkDecoder()
        while True:
            try:
                for entry in await receive(stream, decoder):
                    self._handle(entry)
            except LinkError:
                _end_now()

    def _handle(self, entry: LinkMessage) -> None:
        if entry.kind == "leave":
            self._agent.leave()
        elif entry.kind == "server unreachable":
            self._agent.report_unreachable_server()
        elif entry.kind == "may serve":
            self._server.may_serve = True
        elif entry.kind == "take over":
            self._agent.take_over(bool(entry.payload))
        elif entry.kind == "option":
            name, value = decode_pair(entry.payload, str, int)
            if name == "quorum_heartbeat_timeout_ms":
                self._agent.set_heartbeat_timeout(value / 1000)
                self._options = replace(self._options, heartbeat_timeout_ms=value)
            elif name == "evict_timeout_ms":
                self._options = replace(self._options, evict_timeout_ms=value)
            self._server.limits = self._options.limits
        elif entry.kind == "keys":
            refusal = self._options.keys.take(str(entry.payload))
            self._outbox.append("keys", refusal)
            if not refusal:
                self._agent.keys_changed()
        elif entry.kind == "fence":
            rid, answer = decode_pair(entry.payload, int, str)
            if answer not in get_args(Answer):
                raise LinkError(f"unknown answer {answer!r}")
            if self._fences is not None:
                self._fences.answer(rid, cast(Answer, answer))
        else:
            raise LinkError(f"unknown kind {entry.kind!r}")

    def _log(self, level: int, text: str) -> None:
        self._outbox.append("log", [level, text])

    def _publish(self, status: QuorumStatus) -> None:
        self._server.last_received = status.last_recv
        self._outbox.put("status", status.to_dict)
        self._outbox.put("counters", self._changed_counters)
        now = trio.current_time()
        if self._server.status is not ServerStatus.DOWN and now >= self._info_sent + SERVER_INFO_INTERVAL:
            self._info_sent = now
            self._outbox.put("server", self._server_info)

    async def _report_waits(self, scope: trio.CancelScope) -> None:
        reported: Waits = {}
        with scope:
            while True:
                await trio.sleep(SAMPLE_INTERVAL)
                waits = long_waits(self._volume.waits("member") | self._agent.waits() | self._server.info().waits)
                if waits != reported:
                    reported = waits
                    self._outbox.put("waits", waits.copy)

    def _changed_counters(self) -> dict[str, int]:
        before = self._counted
        self._counted = self._counters.snapshot()
        return {name: value for name, value in self._counted.items() if value != before[name]}

    # -- the server --------------------------------------------------------------------------------------------------

    def _make_fences(self, nursery: trio.Nursery) -> FenceRequests:
        volume = self._volume
        key = volume.key if self._options.local_fencing else None
        self._fences = FenceRequests(
            nursery,
            self._log,
            fencer=self._fencer,
            fence_by_device=None if key is None else partial(self._fence_by_device, key),
            test_storage=volume.probe_writes,
            failed_flushes=lambda: volume.data.health.failed_flushes,
            is_confirmed=lambda rid: is_confirmed(volume.meta, volume.fsid, volume.quorum_config, rid),
            daemon_runs=daemon.is_running,
            on_change=self._on_fences,
        )
        return self._fences

    def _fence_by_device(self, key: NodeKey, rid: int, address: str) -> None:
        # Read the addresses from disk, because a new leader fences before its server has loaded the volume.
        addresses = node_addresses(tree_of(self._volume, self._volume.read_super().raw.mounted_clients))
        for other in sorted(key.fence(self._slot, rid, of_other_hosts(addresses, rid, address))):
            self._log(logging.INFO, f"also removed key {other:#x}: it may belong to the host of rid {rid:016x}")

    def _on_fences(self, views: tuple[FenceView, ...]) -> None:
        # This runs in the server's event loop, whose clock has an offset from the monotonic clock.
        shift = time.monotonic() - trio.current_time()
        shifted = tuple(replace(view, started=view.started + shift) for view in views)
        self._outbox.put("fences", lambda: encode_fences(shifted))

    def _server_info(self) -> dict[str, Any]:
        info = self._server.info()
        return {**asdict(info), "status": info.status.name.lower()}

    def _on_server_status(self, token: trio.lowlevel.TrioToken, status: ServerStatus) -> None:
        self._agent.server_changed(status)
        self._outbox.put("server", self._server_info)
        with contextlib.suppress(trio.RunFinishedError):
            token.run_sync_soon(self._wake_waiters)

    def _wake_waiters(self) -> None:
        self._server_changed.set()
        self._server_changed = trio.Event()


def _end_now() -> None:
    """Exit the process immediately, without sending or writing anything, because the mount process is gone."""
    os._exit(1)
