"""Handle of the member process in its mount: start, requests, state, and supervision."""

from __future__ import annotations

import contextlib
import errno
import gc
import logging
import os
import signal
import socket
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.fencing.requests import Answer, FenceView
from scoutfs.format.quorum import Event, QuorumConfig
from scoutfs.host import linux
from scoutfs.log import Log
from scoutfs.member.link import (
    Decoder,
    Entry,
    LinkError,
    Outbox,
    decode_counters,
    decode_fences,
    decode_pair,
    decode_status,
    receive,
)
from scoutfs.member.process import MemberOptions, ServerFactory, run_member, server_thread
from scoutfs.member.supervisor import END_SIGNAL, supervise
from scoutfs.quorum.blocks import update_block
from scoutfs.quorum.leaders import dead_leader
from scoutfs.quorum.roster import may_resume
from scoutfs.quorum.slots import verify_slots
from scoutfs.quorum.status import QuorumStatus, Role, format_status
from scoutfs.server.takeover import read_all_blocks
from scoutfs.storage.volume import Volume

__all__ = ["MemberHandle", "MemberOptions", "spawn_member"]

START_TIMEOUT = 30.0
"""Seconds for a new member to bind its socket and to read the quorum blocks."""

RECORD_INTERVAL = 0.5
"""Seconds between two attempts to record the end of a member."""


def spawn_member(
    volume: Volume,
    config: QuorumConfig,
    slot: int,
    rid: int,
    options: MemberOptions,
    registration: Registration | None,
    *,
    make_server: ServerFactory = server_thread,
    timeout: float = START_TIMEOUT,
) -> MemberHandle:
    """Start the member of `slot`; returns once its agent takes part in the quorum.  Raises ScoutfsError.

    Call this before the process has other threads or an event loop.

    registration: None for a mount that could not be registered; a fencer on this host will not find it
    """
    verify_slots(config, slot)
    our_end, child_end = socket.socketpair()
    parent = os.getpid()
    keep = volume.descriptors if registration is None else (*volume.descriptors, registration.fileno())
    # the child never frees the existing objects: keep their pages shared
    gc.collect()
    gc.freeze()
    try:
        pid = os.fork()
    except OSError as error:
        our_end.close()
        child_end.close()
        text = f"cannot start the member process: {error.strerror}"
        raise ScoutfsError(text, error.errno or errno.EAGAIN) from error
    if pid == 0:
        try:
            registrations = None if registration is None else registration.path.parent
            run = partial(run_member, child_end, volume, config, slot, rid, options, make_server, registrations)
            supervise(child_end, parent, keep, run)
        finally:
            os._exit(0)
    gc.unfreeze()
    child_end.close()
    handle = MemberHandle(pid, our_end, partial(_record_end, volume, config, slot, rid), registration)
    try:
        handle.wait_for_start(timeout)
    except BaseException:
        handle.reap()
        raise
    return handle


class MemberHandle:
    """Running member, whose process the supervisor starts again after an unexpected end.

    `status`, `counters`, `fences` and `server` hold the values that the member reported last.  `on_change` is called
    after each change, in the event loop of `run`.

    supervisor: process id of the supervisor; `pid` is that of the last member process
    sock: our end of the link
    record_end: records the end of a dead member, see `_record_end`
    registration: gets each new process
    """

    def __init__(
        self, supervisor: int, sock: socket.socket, record_end: Callable[[], bool], registration: Registration | None
    ) -> None:
        self.supervisor, self.pid = supervisor, 0
        self.alive = False
        self.left: str | None = None
        self.counters: dict[str, int] = {}
        self.fences: tuple[FenceView, ...] = ()
        self.server: dict[str, Any] = {}
        self.on_change: Callable[[], None] = lambda: None
        self._sock, self._record_end, self._registration = sock, record_end, registration
        self._pidfd = linux.pidfd_open(supervisor)
        self._options: dict[str, int] = {}
        self._decoder = Decoder()
        self._early_lines: list[tuple[int, str]] = []
        self._outbox = Outbox()
        self._status: QuorumStatus | None = None
        self._leaving = False
        self._has_left = False
        self._is_killed = False
        self._process_ended = trio.Event()
        self._log: Log = lambda level, text: self._early_lines.append((level, text))
        self._failure = ""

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

    def status_text(self) -> str:
        """Return the current text of `quorum/status`, empty before the first snapshot."""
        status = self.status
        return "" if status is None else format_status(status, time.monotonic())

    # -- requests ----------------------------------------------------------------------------------------------------

    def set_option(self, name: str, value: int) -> None:
        """Send the new value of a mount option."""
        self._options[name] = value
        self._outbox.append("option", [name, value])

    def answer_fence(self, rid: int, answer: Answer) -> None:
        """Send the text that was written into the directory of a fence request."""
        self._outbox.append("fence", [rid, answer])

    def report_unreachable_server(self) -> None:
        """Report that this mount cannot connect to the server of the leader."""
        self._outbox.put("server unreachable", lambda: None)

    async def leave(self) -> None:
        """Ask the member to leave, and wait for its end: server stopped, STOP and END recorded.

        Afterwards `left` has the reason if the leave was not clean.  Returns immediately if the member has already
        ended.
        """
        if not self._leaving:
            self._leaving = True
            self._outbox.append("leave")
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
                raise ScoutfsError("the member process ended during its start", errno.EIO)
            for entry in self._decoder.feed(data):
                self._take(entry)
                if self.left is not None and not self.pid:
                    raise ScoutfsError("the member process ended during its start", errno.EIO)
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
            await trio.lowlevel.wait_readable(self._pidfd)
            self._ended()
            if not self._has_left:
                await self._end_for_member(stream)
            self._process_ended.set()
        finally:
            stream.socket.close()

    def reap(self) -> None:
        """Kill the process and wait for its end; for a member that `run` does not supervise."""
        self.kill()
        os.waitpid(self.supervisor, 0)
        self.alive = False
        os.close(self._pidfd)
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
        if not self._has_left:
            self._end_processes()

    def _end_processes(self) -> None:
        if self.supervisor:
            with contextlib.suppress(OSError):
                linux.pidfd_send_signal(self._pidfd, END_SIGNAL)
                linux.pidfd_send_signal(self._pidfd, signal.SIGCONT)

    def _take(self, entry: Entry) -> None:
        match entry:
            case Entry("status", payload):
                self._status = decode_status(payload)
            case Entry("counters", payload):
                self.counters.update(decode_counters(payload))
            case Entry("fences", payload):
                self.fences = decode_fences(payload)
            case Entry("server", dict(payload)):
                self.server = payload
            case Entry("log", payload):
                level, text = decode_pair(payload, int, str)
                self._log(level, text)
                return
            case Entry("started", int(pid)):
                self._started(pid)
            case Entry("died", str(reason)):
                self._died(self._failure or reason)
                self._failure = ""
            case Entry("failed", payload):
                code, text = decode_pair(payload, int, str)
                if not self.pid:
                    raise ScoutfsError(text, code)
                self._failure = text
                self._died(text)
            case Entry("left", None | str() as reason):
                self._has_left, self.left = True, reason
            case _:
                raise LinkError(f"unknown entry of kind {entry.kind!r}")
        self.on_change()

    def _started(self, pid: int) -> None:
        if self.pid:
            self._log(logging.INFO, f"the member has started again, as process {pid}")
        self.pid, self.alive, self.left = pid, True, None
        for name, value in self._options.items():
            self.set_option(name, value)
        if self._registration is not None:
            with contextlib.suppress(OSError):
                self._registration.set_children(pid, self.supervisor)

    def _died(self, reason: str) -> None:
        """Note the end of a member process, or the failure of its start; each reason is logged once."""
        if self._leaving:
            self._end_processes()
        elif self.pid and reason != self.left:
            self._log(logging.ERROR, f"member process {self.pid} ended unexpectedly ({reason}): starting it again")
        self.alive, self.left, self.fences, self.server = False, reason, (), {}
        self._status, self.counters = self.status, {}

    def _ended(self) -> None:
        """Reap the supervisor, and log its end if that was not requested."""
        os.waitpid(self.supervisor, 0)
        os.close(self._pidfd)
        self.alive, self.supervisor, self.fences = False, 0, ()
        if not self._has_left:
            self.left = self.left or "killed with its supervisor"
            if not self._leaving:
                text = "this mount no longer takes part in quorum, and goes on as a client; mount it again"
                self._log(logging.ERROR, f"the supervisor of the member process has ended: {text}")
        self.on_change()

    async def _end_for_member(self, stream: trio.SocketStream) -> None:
        """Record the end of a member that no process will start again; other hosts count on it until then."""
        # the link ends with the last thread of the member process, so after the last write of its server
        with contextlib.suppress(trio.BrokenResourceError):
            while await stream.receive_some():
                pass
        failure = ""
        while not self._is_killed:
            try:
                if await trio.to_thread.run_sync(self._record_end, abandon_on_cancel=True):
                    self._log(logging.INFO, "the end of the member is recorded in its quorum block")
                return
            except ScoutfsError as error:
                if failure != str(error):
                    failure = str(error)
                    self._log(logging.ERROR, f"cannot record the end of the member: {failure}")
            if self._leaving:
                return
            await trio.sleep(RECORD_INTERVAL)


def _record_end(volume: Volume, config: QuorumConfig, slot: int, rid: int) -> bool:
    """Record END for the dead member of the mount `rid`, after STOP if it has led.  Blocks; raises ScoutfsError.

    Returns False, and writes nothing, if the mount was fenced, has lost its slot, or has recorded END.
    """
    blocks = read_all_blocks(volume, config.slots)
    if (own := blocks[slot]) is None or not may_resume(blocks, slot, rid):
        return False
    if (leader := dead_leader(blocks, slot, {rid})) is not None:
        update_block(volume, slot, Event.STOP, rid, leader.term)
    update_block(volume, slot, Event.END, rid, own.greatest_term)
    return True
