"""Member process: the agent in the main thread, the server in a thread of its own, the link to the mount.

The process is a forked child of the mount and never outlives it.  When the link breaks or the parent dies, it ends
immediately, without another datagram or write.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import signal
import socket
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Mapping
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing import daemon
from scoutfs.fencing.requests import FenceRequests, FenceView, LocalFencer
from scoutfs.format.quorum import QuorumConfig
from scoutfs.host import linux
from scoutfs.host.background_log import LogStream
from scoutfs.host.workers import WorkerPool
from scoutfs.member.link import (
    Decoder,
    Entry,
    LinkError,
    Outbox,
    decode_pair,
    encode,
    encode_fences,
    receive,
)
from scoutfs.quorum.agent import Agent, bind_socket
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.roster import MemberWatch
from scoutfs.quorum.status import Exchange, QuorumStatus
from scoutfs.server.eviction import EVICT_TIMEOUT_DEFAULT_MS, Limits
from scoutfs.storage.confirmations import is_confirmed
from scoutfs.storage.volume import Volume

if TYPE_CHECKING:
    from scoutfs.server.lifecycle import ServerInfo

NAME = "scoutfs-member"
"""Process name in ps and top."""

NICE = -10
"""A slow member gets its mount fenced, so the process has priority in scheduling."""

RESERVE_THREADS = 4
"""Worker threads that always exist: for the quorum blocks, a commit, and two that may wait for a fenced process."""

SERVER_INFO_INTERVAL = 1.0
_FLUSH_TIMEOUT = 5.0
_SWITCH_INTERVAL = 0.0001
_TRACEBACK_LINES = 40
_PR_SET_PDEATHSIG = 1
_IGNORED_SIGNALS = (
    signal.SIGINT,
    signal.SIGTERM,
    signal.SIGHUP,
    signal.SIGQUIT,
    signal.SIGTSTP,
    signal.SIGTTIN,
    signal.SIGTTOU,
)
"""Signals that a terminal or service manager sends to the whole process group; only the mount handles them."""


@dataclass(frozen=True, slots=True)
class MemberOptions:
    """Mount options of the member.

    local_fencing: False leaves every fence request to the fence daemon
    """

    heartbeat_timeout_ms: int = 10_000
    tcp_keepalive_timeout_ms: int = 24_000
    log_merge_wait_timeout_ms: int = 500
    local_fencing: bool = True
    evict_timeout_ms: int = EVICT_TIMEOUT_DEFAULT_MS

    @property
    def limits(self) -> Limits:
        """Timeouts of the server for mounts that others wait for."""
        return Limits(self.evict_timeout_ms / 1000, self.heartbeat_timeout_ms / 1000)


class Server(Protocol):
    """Server of this member; no method blocks."""

    limits: Limits
    members: Callable[[], MemberWatch]
    on_fenced: Callable[[int], None]
    last_received: Mapping[int, Exchange]

    @property
    def status(self) -> ServerStatus: ...
    def start(self, term: int, *, confirm: bool = False) -> None: ...
    def go_on(self) -> None: ...
    def stop(self) -> None: ...
    def info(self) -> ServerInfo: ...


@dataclass(frozen=True, slots=True)
class ServerSetup:
    """Dependencies of a server.

    make_fences: called in the event loop of the server, with a nursery for each run
    on_status: may be called from any thread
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


ServerFactory = Callable[[ServerSetup], Server]


def server_thread(setup: ServerSetup) -> Server:
    """Return the real server."""
    # imported late: only the member process needs the server
    from scoutfs.server.lifecycle import ServerThread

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
    )


class MonotonicClock(trio.abc.Clock):
    """Clock for trio that shows CLOCK_MONOTONIC, so that times are comparable between processes of the host."""

    def start_clock(self) -> None:
        """Do nothing."""

    def current_time(self) -> float:
        """Return seconds of CLOCK_MONOTONIC."""
        return time.monotonic()

    def deadline_to_sleep_time(self, deadline: float) -> float:
        """Return the seconds until `deadline`."""
        return deadline - time.monotonic()


def run_in_child(
    link: socket.socket,
    parent: int,
    keep: Iterable[int],
    volume: Volume,
    config: QuorumConfig,
    slot: int,
    rid: int,
    options: MemberOptions,
    make_server: ServerFactory,
    registrations: Path | None,
) -> None:
    """Run the member process; returns when the process should exit.

    link: our end of the socketpair
    parent: pid of the mount
    keep: descriptors to keep open besides `link` and the standard ones; an inherited one would outlive the mount
    registrations: directory in which the mounts of this host are registered, None for the default
    """
    _close_others({0, 1, 2, link.fileno(), *keep})
    for number in _IGNORED_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)
    signal.set_wakeup_fd(-1)
    _end_with_parent(parent)
    _set_priority()
    gc.enable()
    sys.setswitchinterval(_SWITCH_INTERVAL)
    member = _Member(volume, config, slot, rid, options, make_server, registrations)
    threading.excepthook = member.on_defect
    trio.run(member.main, link, clock=MonotonicClock())


class _Member:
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
        self._volume, self._config, self._slot, self._rid = volume, config, slot, rid
        self._options, self._make_server = options, make_server
        self._fencer: LocalFencer | None = None
        if options.local_fencing:
            self._fencer = LocalFencer(fsid=volume.fsid, own_rid=rid, directory=registrations)
        self._counters = Counters()
        self._counted: dict[str, int] = self._counters.snapshot()
        self._outbox = Outbox()
        self._fences: FenceRequests | None = None
        self._server: Server
        self._server_changed = trio.Event()
        self._info_sent = -float("inf")
        self._agent: Agent

    async def main(self, link: socket.socket) -> None:
        link.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(link))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._send, stream)
            try:
                self._set_up()
            except ScoutfsError as error:
                self._outbox.append("failed", [error.errno, str(error)])
            else:
                async with trio.open_nursery() as inner:
                    inner.start_soon(self._receive_requests, stream)
                    await self._take_part()
                    inner.cancel_scope.cancel()
            self._outbox.close()
            # do not wait for a mount that reads nothing
            nursery.cancel_scope.deadline = trio.current_time() + _FLUSH_TIMEOUT

    def on_defect(self, defect: threading.ExceptHookArgs) -> None:
        """Log the exception that ended the thread of the server."""
        for line in _traceback(defect.exc_value):
            self._log(logging.ERROR, line)

    def _set_up(self) -> None:
        # a stalled standard error must not delay heartbeats
        sys.stderr = LogStream(self._log)
        WorkerPool(RESERVE_THREADS, self._log).install()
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
            )
        )
        self._server.limits = self._options.limits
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
            dead=() if self._fencer is None else self._fencer.dead_mounts(),
        )
        self._server.members = lambda: self._agent.watch
        self._server.on_fenced = self._agent.mount_fenced

    async def _take_part(self) -> None:
        """Run the agent until it has left or failed, then stop the server."""
        results: list[str | None] = []

        async def run_agent(task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
            results.append(await self._agent.run(task_status))

        async with trio.open_nursery() as nursery:
            await nursery.start(run_agent)
            if not results:
                self._outbox.append("started")
        if self._server.status is not ServerStatus.DOWN:
            self._server.stop()
        while self._server.status is not ServerStatus.DOWN:
            await self._server_changed.wait()
        self._outbox.append("left", results[0])

    # -- the link ----------------------------------------------------------------------------------------------------

    async def _send(self, stream: trio.SocketStream) -> None:
        try:
            await self._outbox.send_all(stream)
        except LinkError:
            _end_now()

    async def _receive_requests(self, stream: trio.SocketStream) -> None:
        decoder = Decoder()
        while True:
            try:
                for entry in await receive(stream, decoder):
                    self._handle(entry)
            except LinkError:
                _end_now()

    def _handle(self, entry: Entry) -> None:
        if entry.kind == "leave":
            self._agent.leave()
        elif entry.kind == "server unreachable":
            self._agent.report_unreachable_server()
        elif entry.kind == "option":
            name, value = decode_pair(entry.payload, str, int)
            if name == "quorum_heartbeat_timeout_ms":
                self._agent.set_heartbeat_timeout(value / 1000)
                self._options = replace(self._options, heartbeat_timeout_ms=value)
            elif name == "evict_timeout_ms":
                self._options = replace(self._options, evict_timeout_ms=value)
            self._server.limits = self._options.limits
        elif entry.kind == "fence":
            rid, answer = decode_pair(entry.payload, int, str)
            if self._fences is not None:
                self._fences.answer(rid, "fenced" if answer == "fenced" else "error")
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

    def _changed_counters(self) -> dict[str, int]:
        before, self._counted = self._counted, self._counters.snapshot()
        return {name: value for name, value in self._counted.items() if value != before[name]}

    # -- the server --------------------------------------------------------------------------------------------------

    def _make_fences(self, nursery: trio.Nursery) -> FenceRequests:
        key = self._volume.key if self._options.local_fencing else None
        self._fences = FenceRequests(
            nursery,
            self._log,
            fencer=self._fencer,
            fence_by_device=None if key is None else partial(key.fence, self._slot),
            is_confirmed=partial(is_confirmed, self._volume.meta, self._volume.fsid, self._config),
            daemon_runs=daemon.is_running,
            on_change=self._on_fences,
        )
        return self._fences

    def _on_fences(self, views: tuple[FenceView, ...]) -> None:
        # called in the event loop of the server, which has another clock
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
    """Exit without sending or writing anything, in all threads: the mount is gone."""
    os._exit(1)


def _close_others(keep: set[int]) -> None:
    for name in os.listdir("/proc/self/fd"):
        if int(name) not in keep:
            with contextlib.suppress(OSError):
                os.close(int(name))


def _end_with_parent(parent: int) -> None:
    """Let the kernel kill this process together with its parent; the end of the link is noticed only later."""
    with contextlib.suppress(OSError):
        linux.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:
        _end_now()


def _set_priority() -> None:
    """Set the process name, and ask for priority in scheduling if permitted."""
    with contextlib.suppress(OSError):
        Path("/proc/self/comm").write_text(NAME)
    with contextlib.suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)


def report_defect(link: socket.socket, defect: BaseException) -> None:
    """Send the exception that ends the member over the link, if the link still works."""
    cause = defect
    while isinstance(cause, BaseExceptionGroup):
        cause = cause.exceptions[0]
    lines = [encode("log", [logging.ERROR, line]) for line in _traceback(defect)]
    lines.append(encode("left", f"defect in the member: {type(cause).__name__}: {cause}"))
    with contextlib.suppress(OSError):
        link.settimeout(1.0)
        link.sendall(b"".join(lines))


def _traceback(defect: BaseException | None) -> list[str]:
    return "".join(traceback.format_exception(defect)).splitlines()[-_TRACEBACK_LINES:]
