"""The mount process's handle to its member process: startup, requests, reported state, and supervision."""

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
from scoutfs.waits import Waits

__all__ = ["MemberHandle", "MemberOptions", "spawn_member"]

START_TIMEOUT = 30.0
"""Seconds that a new member is given to bind its socket and read the quorum blocks."""

RECORD_INTERVAL = 0.5
"""Seconds between attempts to record END on behalf of a dead member process."""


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
    waiting: Callable[[], contextlib.AbstractContextManager[None]] = contextlib.nullcontext,
) -> MemberHandle:
    """Start the member of `slot`, and return once its agent is taking part in the quorum.  Raises ScoutfsError.

    This forks, so no other thread may be using the arguments.

    slot: None starts only the supervisor, for a later `MemberHandle.join`
    registration: None for a node that could not be registered; a fencer on this host will not find it
    waiting: returns a context for the wait, which follows the fork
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
            with waiting():
                handle.wait_for_start(timeout)
    except BaseException:
        handle.reap()
        raise
    return handle


class MemberHandle:
    """A handle to a node's member process, which the supervisor restarts if it exits unexpectedly.

    `status`, `counters`, `fences`, `server` and `waits` hold the values that the member last reported.  `on_change` is
    called after each change, in the event loop of `run`.

    sock: our end of the link
    slot: None while the node is only a client; a member that has failed keeps its slot
    wanted: shared memory that passes the slot number to the supervisor
    record_end: records END in a slot whose member process has died; see `scoutfs.member.process.record_end`
    registration: the node's record on this host, which is updated with the PID of each new process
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
        """PID of the most recent member process; 0 until the first has started."""
        self.slot = slot
        self.alive = False
        """True while a member process is running and has reported `started`."""
        self.left: str | None = None
        """The reason why the last member process exited; None if it is still running or left cleanly."""
        self.last_error = ""
        """The latest error that a member process has logged, such as a failure of its server."""
        self.found_fenced = trio.Event()
        """Event set when the member learns from the quorum blocks that this node has been fenced."""
        self.counters: dict[str, int] = {}
        self.fences: tuple[FenceView, ...] = ()
        self.server: dict[str, Any] = {}
        self.waits: Waits = {}
        self.on_change: Callable[[], None] = lambda: None

        self._supervisor = supervisor
        self._wanted = wanted
        self._record_end = record_end
        self._registration = registration
        self._sock = sock
        self._decoder = LinkDecoder()
        self._outbox = LinkOutbox()
        self._early_lines: list[tuple[int, str]] = []
        """Log lines that arrive before `run` provides the log."""
        self._log: Log = lambda level, text: self._early_lines.append((level, text))

        self._options: dict[str, int] = {}
        """Options changed at run time, which must be sent again to each new member process."""
        self._may_serve = False
        """True once `let_serve` has been called."""
        self._key_requests: deque[trio.MemorySendChannel[str]] = deque()
        """Reply channels for the pending `set_keys` calls, oldest first."""
        self._status: QuorumStatus | None = None

        self._leaving = False
        """True once `leave` or `kill` has been called, which means that the supervisor must exit too."""
        self._is_killed = False
        """True once `kill` has been called, after which nothing may be written on the member's behalf."""
        self._is_resigning = False
        """True while `resign` is waiting for the member to leave."""
        self._has_left = slot is None
        """True if the member has reported `left`, or none was started."""
        self._is_idle = slot is None
        """True if no member process is running, and the supervisor will not start one until `join` is called."""
        self._failure = ""
        """Text of the last `failed` message, which is reported instead of the exit status when `died` follows."""
        self._start_failure: ScoutfsError | None = None
        """The error from a failed startup, if no member process has started successfully in this slot yet."""
        self._changed = trio.Event()
        self._process_ended = trio.Event()
        """Set once the supervisor has exited, and `run` has finished cleaning up after it."""
        self._register_children()

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def status(self) -> QuorumStatus | None:
        """The member's latest quorum status, or None if it has not reported yet.

        Times are from `time.monotonic`.  If the member process is dead, its role is shown as follower.
        """
        if self.alive or self._status is None:
            return self._status
        return replace(self._status, role=Role.FOLLOWER)

    @property
    def is_leader(self) -> bool:
        """True if this member is the leader, as shown in `quorum/is_leader`."""
        return self.alive and self._status is not None and self._status.is_leader

    # -- requests ----------------------------------------------------------------------------------------------------

    def set_option(self, name: str, value: int) -> None:
        """Send the new value of a mount option to the member process."""
        self._options[name] = value
        self._outbox.append("option", [name, value])

    async def set_keys(self, ring: KeyRing) -> None:
        """Pass new keys to the member process.  Raises KeyRefused.  Waits forever if the process does not answer."""
        if not self._is_idle:
            send, answer = trio.open_memory_channel[str](1)
            self._key_requests.append(send)
            self._outbox.append("keys", ring.text)
            refusal = await answer.receive()
            if refusal:
                raise KeyRefused(refusal)

    def answer_fence(self, rid: int, answer: Answer) -> None:
        """Forward an answer to the request for `rid`."""
        self._outbox.append("fence", [rid, answer])

    def report_unreachable_server(self) -> None:
        """Report that this node cannot connect to the leader's server."""
        self._outbox.put("server unreachable", lambda: None)

    def let_serve(self) -> None:
        """Allow the current and all future member processes to start a server; see `MemberOptions.may_serve`."""
        self._may_serve = True
        self._outbox.put("may serve", lambda: None)

    def take_over(self, is_wanted: bool) -> None:
        """Allow the member to elect itself once with only its own vote, or withdraw that permission."""
        self._outbox.append("take over", is_wanted)

    async def changed(self) -> None:
        """Wait until the member's reported state changes."""
        await self._changed.wait()

    async def join(self, slot: int) -> None:
        """Turn this client into the member for `slot`, and wait until it has joined the quorum.

        Raises ScoutfsError.
        """
        if self._leaving or not self.supervisor or not self._is_idle:
            raise ScoutfsError("the supervisor of this node has exited: mount the volume again", errno.ESRCH)
        self.slot = slot
        self.pid = 0
        self.left = None
        self._start_failure = None
        self._has_left = False
        self._is_idle = False
        self._wanted.set(slot)
        self._supervisor.start_member()
        while not (self.alive or self._is_idle):
            await self.changed()
        if not self.alive:
            reason = self.left or "its slot was removed"
            raise self._start_failure or ScoutfsError(f"the member process failed: {reason}", errno.EIO)

    async def resign(self) -> None:
        """Make the member leave as `leave` does, but keep the supervisor.  The node continues as a client."""
        self._is_resigning = True
        self._outbox.append("leave")
        while not self._is_idle:
            await self.changed()
        self._is_resigning = False
        self._become_client()

    async def leave(self) -> None:
        """Ask the member to leave, and wait until it has stopped its server, recorded STOP and END, and exited.

        If it did not leave cleanly, `left` has the reason afterwards.  Returns immediately if the supervisor has
        already exited.
        """
        if not self._leaving:
            self._leaving = True
            self._outbox.append("leave")
            if self._is_idle:
                self._end_processes()
        await self._process_ended.wait()

    def kill(self) -> None:
        """Kill the member after a forced unmount or a fence, so that it sends and writes nothing more."""
        self._leaving = True
        self._is_killed = True
        self._end_processes()

    # -- the link ----------------------------------------------------------------------------------------------------

    def wait_for_start(self, timeout: float) -> None:
        """Block until the member is taking part in the quorum.  Raises ScoutfsError on failure or on timeout."""
        deadline = time.monotonic() + timeout
        while not self.alive:
            remaining = deadline - time.monotonic()
            # A timeout of 0 would make the socket non-blocking, and `recv` would raise a different error.
            self._sock.settimeout(remaining if remaining > 0 else 1e-6)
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
        """Exchange messages with the member until the supervisor exits.  Run this as a task of the node."""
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
        """Kill the processes and wait for them to exit.  Use this only if `run` was never started."""
        self.kill()
        self._supervisor.reap()
        self.alive = False
        self._sock.close()

    async def _send(self, stream: trio.SocketStream) -> None:
        # `_listen` handles a broken link.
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
        # Without a link, the node can no longer control its member.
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
            case LinkMessage("waits", dict(payload)):
                self.waits = payload
            case LinkMessage("log", payload):
                level, text = decode_pair(payload, int, str)
                if level >= logging.ERROR:
                    self.last_error = text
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
                self._has_left = True
                self.left = reason
                if reason == FOUND_FENCED:
                    self.found_fenced.set()
            case LinkMessage("idle", None):
                self._is_idle = True
                self.alive = False
                self.fences = ()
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
        self.slot = None
        self._status = None
        self.server = {}
        self.waits = {}
        self.counters = {}
        # If no process has started, `join` still needs the reason for its error.
        if self.pid:
            self.left = None
        self._notify()

    def _started(self, pid: int) -> None:
        if self.pid:
            self._log(logging.INFO, f"the member has restarted with PID {pid}")
        self.pid = pid
        self.alive = True
        self.left = None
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
        """Record that a member process has exited or failed to start.  The same reason is not logged twice in a row."""
        if self._leaving:
            self._end_processes()
        elif self.pid and reason != self.left:
            self._log(logging.ERROR, f"member process {self.pid} exited unexpectedly ({reason}): restarting it")
        self.alive = False
        self.left = reason
        self.fences = ()
        self.server = {}
        self.waits = {}
        self.counters = {}
        self._status = self.status  # now a follower, so that the next process does not appear to start as the leader

    def _ended(self) -> None:
        """Reap the supervisor, and log its exit if it was unexpected."""
        self._supervisor.reap()
        self.alive = False
        self.supervisor = 0
        self.fences = ()
        self._is_idle = True
        if not self._has_left:
            self.left = self.left or "killed with its supervisor"
            if not self._leaving:
                text = "this node has left the quorum and continues as a client; mount it again"
                self._log(logging.ERROR, f"the supervisor of the member process has exited: {text}")
        self._notify()

    async def _end_for_member(self, stream: trio.SocketStream) -> None:
        """Record END for a member that will not be restarted, so that other hosts stop counting it as running."""
        # Wait for EOF on the link.  It comes when the member's last thread exits, so after its server's last write.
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
