"""Handle of the member process in its mount: start, requests, state, and supervision."""

from __future__ import annotations

import contextlib
import errno
import logging
import socket
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.fencing.requests import Answer, FenceView
from scoutfs.format.quorum import QuorumConfig
from scoutfs.host.lines import LinkDecoder, LinkError, LinkMessage, decode_pair, receive
from scoutfs.host.workers import offload
from scoutfs.keys.ring import KeyRefused, KeyRing
from scoutfs.log import Log
from scoutfs.member.link import LinkOutbox, decode_counters, decode_fences, decode_status
from scoutfs.member.process import MemberOptions, ServerFactory, record_end, run_member, server_thread
from scoutfs.member.supervisor import StartSupervisor, Supervisor, WantedSlot, fork_supervisor
from scoutfs.quorum.actions import FOUND_FENCED
from scoutfs.quorum.slots import verify_slots
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.storage.volume import Volume

__all__ = ["MemberHandle", "MemberOptions", "spawn_member"]

START_TIMEOUT = 30.0
"""Seconds for a new member to bind its socket and to read the quorum blocks."""

RECORD_INTERVAL = 0.5
"""Seconds between two attempts to record the end of a member."""


def spawn_member(
    volume: Volume,
    config: QuorumConfig,
    slot: int | None,
    rid: int,
    options: MemberOptions,
    registration: Registration | None,
    *,
    make_server: ServerFactory = server_thread,
    start_supervisor: StartSupervisor = fork_supervisor,
    timeout: float = START_TIMEOUT,
) -> MemberHandle:
    """Start the member of `slot`; returns once its agent takes part in the quorum.  Raises ScoutfsError.

    Call this before the process has other threads or an event loop.

    slot: None starts only the supervisor, for `MemberHandle.join`
    registration: None for a mount that could not be registered; a fencer on this host will not find it
    """
    if slot is not None:
        verify_slots(config, slot)
    wanted = WantedSlot(slot)
    our_end, child_end = socket.socketpair()
    keep = volume.descriptors if registration is None else (*volume.descriptors, registration.fileno())
    registrations = None if registration is None else registration.path.parent
    run = partial(run_member, child_end, volume, config, rid, options, make_server, registrations)
    try:
        supervisor = start_supervisor(child_end, keep, wanted, run)
    except ScoutfsError:
        our_end.close()
        raise
    handle = MemberHandle(
        supervisor, our_end, slot, wanted, lambda nr: record_end(volume, config, nr, rid), registration
    )
    try:
        if slot is not None:
            handle.wait_for_start(timeout)
    except BaseException:
        handle.reap()
        raise
    return handle


class MemberHandle:
    """Member of a mount, whose process the supervisor starts again after an unexpected end.

    `status`, `counters`, `fences` and `server` hold the values that the member reported last.  `on_change` is called
    after each change, in the event loop of `run`.

    sock: our end of the link
    slot: None while the mount is only a client; a member that has failed keeps its slot
    wanted: shared with the supervisor
    record_end: records the end of the dead member of a slot, see `scoutfs.member.process.record_end`
    registration: gets each new process
    """

    def __init__(
        self,
        supervisor: Supervisor,
        sock: socket.socket,
        slot: int | None,
        wanted: WantedSlot,
        record_end: Callable[[int], bool],
        registration: Registration | None,
    ) -> None:
        self.supervisor = supervisor.pid
        """PID of the supervisor; 0 once it has exited."""
        self.pid = 0
        """PID of the last member process; 0 before the first one has started."""
        self.slot, self._wanted = slot, wanted
        self.alive = False
        self.left: str | None = None
        self.found_fenced = trio.Event()
        """Set if the member has read in the quorum blocks that this node was fenced."""
        self.counters: dict[str, int] = {}
        self.fences: tuple[FenceView, ...] = ()
        self.server: dict[str, Any] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._sock, self._record_end, self._registration = sock, record_end, registration
        self._supervisor = supervisor
        self._options: dict[str, int] = {}
        self._may_serve = False
        self._decoder = LinkDecoder()
        self._early_lines: list[tuple[int, str]] = []
        self._outbox = LinkOutbox()
        self._status: QuorumStatus | None = None
        self._leaving = self._is_resigning = False
        self._has_left = self._is_idle = slot is None
        self._changed = trio.Event()
        self._is_killed = False
        self._process_ended = trio.Event()
        self._log: Log = lambda level, text: self._early_lines.append((level, text))
        self._failure = ""
        self._key_requests: deque[trio.MemorySendChannel[str]] = deque()
        self._start_failure: ScoutfsError | None = None
        self._register_children()

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def status(self) -> QuorumStatus | None:
        """Last snapshot with times of time.monotonic(), None before the first; shows a dead member as a follower."""
        if self.alive or self._status is None:
            return self._status
        return replace(self._status, role=Role.FOLLOWER)

    @property
    def is_leader(self) -> bool:
        """Value of `quorum/is_leader`."""
        return self.alive and self._status is not None and self._status.is_leader

    # -- requests ----------------------------------------------------------------------------------------------------

    def set_option(self, name: str, value: int) -> None:
        """Send the new value of a mount option."""
        self._options[name] = value
        self._outbox.append("option", [name, value])

    async def set_keys(self, ring: KeyRing) -> None:
        """Pass new keys to the member process.  Raises KeyRefused; waits for ever if the process does not answer."""
        if not self._is_idle:
            send, answer = trio.open_memory_channel[str](1)
            self._key_requests.append(send)
            self._outbox.append("keys", ring.text)
            if refusal := await answer.receive():
                raise KeyRefused(refusal)

    def answer_fence(self, rid: int, answer: Answer) -> None:
        """Send the text that was written into the directory of a fence request."""
        self._outbox.append("fence", [rid, answer])

    def report_unreachable_server(self) -> None:
        """Report that this mount cannot connect to the server of the leader."""
        self._outbox.put("server unreachable", lambda: None)

    def let_serve(self) -> None:
        """Let this and all later member processes start a server, see `MemberOptions.may_serve`."""
        self._may_serve = True
        self._outbox.put("may serve", lambda: None)

    def take_over(self, is_wanted: bool) -> None:
        """Let the own vote of the member elect it once, or withdraw that."""
        self._outbox.append("take over", is_wanted)

    async def changed(self) -> None:
        """Wait for the next change of the state."""
        await self._changed.wait()

    async def join(self, slot: int) -> None:
        """Start the member of `slot` after `resign`; return once it takes part in the quorum.  Raises ScoutfsError."""
        if self._leaving or not self.supervisor or not self._is_idle:
            raise ScoutfsError("the supervisor of this node has exited: mount the volume again", errno.ESRCH)
        self.slot, self.pid, self.left, self._start_failure = slot, 0, None, None
        self._has_left = self._is_idle = False
        self._wanted.set(slot)
        self._supervisor.start_member()
        while not (self.alive or self._is_idle):
            await self.changed()
        if not self.alive:
            reason = self.left or "its slot was removed"
            raise self._start_failure or ScoutfsError(f"the member process failed: {reason}", errno.EIO)

    async def resign(self) -> None:
        """Ask the member to leave as `leave` does, but keep the supervisor: the mount goes on as a client."""
        self._is_resigning = True
        self._outbox.append("leave")
        while not self._is_idle:
            await self.changed()
        self._is_resigning = False
        self._become_client()

    async def leave(self) -> None:
        """Ask the member to leave, and wait for its end: server stopped, STOP and END recorded.

        Afterwards `left` has the reason if the leave was not clean.  Returns immediately if the member has already
        ended.
        """
        if not self._leaving:
            self._leaving = True
            self._outbox.append("leave")
            if self._is_idle:
                self._end_processes()
        await self._process_ended.wait()

    def kill(self) -> None:
        """Kill the member for a forced unmount: it sends no further datagram, and writes nothing."""
        self._leaving = self._is_killed = True
        self._end_processes()

    # -- the link ----------------------------------------------------------------------------------------------------

    def wait_for_start(self, timeout: float) -> None:
        """Block until the member takes part in the quorum; raises ScoutfsError on failure or after `timeout` s."""
        deadline = time.monotonic() + timeout
        while not self.alive:
            self._sock.settimeout(max(0.0, deadline - time.monotonic()) or 1e-6)
            try:
                data = self._sock.recv(65536)
            except TimeoutError as error:
                text = f"the member process did not start within {timeout:.0f} s: is the metadata device responding?"
                raise ScoutfsError(text, errno.ETIMEDOUT) from error
            except OSError as error:
                raise ScoutfsError(f"lost the connection to the member process: {error.strerror}", errno.EIO) from error
            if not data:
                raise ScoutfsError("the member process exited during startup", errno.EIO)
            for entry in self._decoder.feed(data):
                self._take(entry)
                if self._start_failure is not None:
                    raise self._start_failure
                if (self.left is not None or self._has_left) and not self.pid:
                    raise ScoutfsError("the member process exited during startup", errno.EIO)
            if self.left is not None:
                raise ScoutfsError(f"the member process failed: {self.left}", errno.EIO)

    async def run(self, log: Log, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Exchange messages with the member until it ends.  Runs as a task for the whole life of the mount."""
        self._log = log
        for level, text in self._early_lines:
            log(level, text)
        self._early_lines.clear()
        self._sock.setblocking(False)
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(self._sock))
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._send, stream)
                task_status.started()
                await self._listen(stream)
                nursery.cancel_scope.cancel()
            await self._supervisor.wait()
            self._ended()
            if not self._has_left:
                await self._end_for_member(stream)
            self._process_ended.set()
        finally:
            stream.socket.close()

    def reap(self) -> None:
        """Kill the process and wait for its end; for a member that `run` does not supervise."""
        self.kill()
        self._supervisor.reap()
        self.alive = False
        self._sock.close()

    async def _send(self, stream: trio.SocketStream) -> None:
        # `_listen` handles a broken link
        with contextlib.suppress(LinkError):
            await self._outbox.send_all(stream)

    async def _listen(self, stream: trio.SocketStream) -> None:
        while True:
            try:
                entries = await receive(stream, self._decoder)
            except LinkError:
                break
            try:
                for entry in entries:
                    self._take(entry)
            except LinkError as error:
                self._log(logging.ERROR, f"member process {self.pid}: {error}")
                break
        # the mount cannot supervise a member without a link
        self._end_processes()

    def _end_processes(self) -> None:
        if self.supervisor:
            self._supervisor.end()

    def _take(self, entry: LinkMessage) -> None:
        match entry:
            case LinkMessage("status", payload):
                self._status = decode_status(payload)
            case LinkMessage("counters", payload):
                self.counters.update(decode_counters(payload))
            case LinkMessage("fences", payload):
                self.fences = decode_fences(payload)
            case LinkMessage("server", dict(payload)):
                self.server = payload
            case LinkMessage("log", payload):
                level, text = decode_pair(payload, int, str)
                self._log(level, text)
                return
            case LinkMessage("keys", str(refusal)):
                if self._key_requests:
                    self._key_requests.popleft().send_nowait(refusal)
            case LinkMessage("started", int(pid)):
                self._started(pid)
            case LinkMessage("died", str(reason)):
                self._died(self._failure or reason)
                self._failure = ""
            case LinkMessage("failed", payload):
                code, text = decode_pair(payload, int, str)
                if not self.pid:
                    self._start_failure = ScoutfsError(text, code)
                self._failure = text
                self._died(text)
            case LinkMessage("left", None | str() as reason):
                self._has_left, self.left = True, reason
                if reason == FOUND_FENCED:
                    self.found_fenced.set()
            case LinkMessage("idle", None):
                self._is_idle, self.alive, self.fences = True, False, ()
                if self._leaving:
                    self._end_processes()
                elif self.left is None or not self.pid:
                    self._become_client()
            case _:
                raise LinkError(f"unknown entry of kind {entry.kind!r}")
        self._notify()

    def _notify(self) -> None:
        while self._key_requests and not self.alive:
            self._key_requests.popleft().send_nowait("the member process has exited: retry the remount")
        self._changed.set()
        self._changed = trio.Event()
        self.on_change()

    def _become_client(self) -> None:
        self.slot, self._status, self.server, self.counters = None, None, {}, {}
        self.left = None if self.pid else self.left
        self._notify()

    def _started(self, pid: int) -> None:
        if self.pid:
            self._log(logging.INFO, f"the member has restarted with PID {pid}")
        self.pid, self.alive, self.left = pid, True, None
        for name, value in self._options.items():
            self.set_option(name, value)
        if self._may_serve:
            self.let_serve()
        if self._is_resigning:
            self._outbox.append("leave")
        self._register_children()

    def _register_children(self) -> None:
        if self._registration is not None:
            with contextlib.suppress(OSError):
                self._registration.set_children(*filter(None, (self.pid, self.supervisor)))

    def _died(self, reason: str) -> None:
        """Note the end of a member process, or the failure of its start; each reason is logged once."""
        if self._leaving:
            self._end_processes()
        elif self.pid and reason != self.left:
            self._log(logging.ERROR, f"member process {self.pid} exited unexpectedly ({reason}): restarting it")
        self.alive, self.left, self.fences, self.server = False, reason, (), {}
        self._status, self.counters = self.status, {}

    def _ended(self) -> None:
        """Reap the supervisor, and log its end if that was not requested."""
        self._supervisor.reap()
        self.alive, self.supervisor, self.fences, self._is_idle = False, 0, (), True
        if not self._has_left:
            self.left = self.left or "killed with its supervisor"
            if not self._leaving:
                text = "this node has left the quorum and continues as a client; mount it again"
                self._log(logging.ERROR, f"the supervisor of the member process has exited: {text}")
        self._notify()

    async def _end_for_member(self, stream: trio.SocketStream) -> None:
        """Record the end of a member that no process will start again; other hosts count on it until then."""
        # the link ends with the last thread of the member process, so after the last write of its server
        with contextlib.suppress(trio.BrokenResourceError):
            while await stream.receive_some():
                pass
        failure = ""
        while not self._is_killed and self.slot is not None:
            try:
                if await offload(self._record_end, self.slot):
                    self._log(logging.INFO, "the member's exit is recorded in its quorum block")
                return
            except ScoutfsError as error:
                if failure != str(error):
                    failure = str(error)
                    self._log(logging.ERROR, f"cannot record the member's exit: {failure}")
            if self._leaving:
                return
            await trio.sleep(RECORD_INTERVAL)
