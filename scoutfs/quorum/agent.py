"""A member's election agent: the socket, disk and clock around the pure `Election` (spec 02 §3.3, §3.4, §4).

One task owns the state machine and the socket.  Quorum blocks are read and written in worker threads, so heartbeats
never wait for the disk.  I/O results and requests from other threads are queued as inputs for that task.
"""

import contextlib
import errno
import logging
import random as _random
import socket
from collections import deque
from collections.abc import Awaitable, Callable, Collection
from dataclasses import replace
from typing import Protocol, cast

import trio

from scoutfs.advice import NEW_ADDRESSES_ADVICE
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.message import Message, MessageError, MessageType
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.host.addresses import socket_for
from scoutfs.host.workers import offload
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.datagrams import DATAGRAM_MAX
from scoutfs.keys.volume_keys import READ_INTERVAL
from scoutfs.log import Log, RepeatFilter
from scoutfs.network.socket_owners import PeerCheck
from scoutfs.quorum.actions import (
    Action,
    ContinueServer,
    Count,
    Left,
    LogLine,
    Publish,
    ReadBlocks,
    Send,
    StartServer,
    StopServer,
    WriteEvent,
)
from scoutfs.quorum.blocks import QuorumBlockError, UpdateRefused, update_block
from scoutfs.quorum.changes import change_in_progress
from scoutfs.quorum.election import Election
from scoutfs.quorum.key_guard import KeyGuard
from scoutfs.quorum.key_rules import has_foreign_leader, leader_refusal
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.relief import StorageTests, leader_wants_relief
from scoutfs.quorum.roster import MemberWatch
from scoutfs.quorum.senders import SenderFilter
from scoutfs.quorum.status import QuorumStatus, Role
from scoutfs.quorum.suspicion import DurableDoubt
from scoutfs.storage.volume import Volume
from scoutfs.waits import Waits

PUBLISH_INTERVAL = 0.1
"""Minimum seconds between status snapshots, unless the election requests one."""
HEARTBEAT_PUBLISH_INTERVAL = 0.5
"""Minimum seconds between snapshots if role, term and server are unchanged.  A snapshot costs more than a heartbeat."""

_DRAIN_MAX = 1024
"""Maximum number of datagrams received per batch.

This is enough to drain the socket buffer, yet keeps a flood from starving the timers.
"""

_STRICTLY_AFTER = 1e-6
"""Seconds added to a deadline, because a timeout expires only when the time is strictly past it."""

_TRANSIENT = frozenset(
    {
        errno.ECONNREFUSED,
        errno.EHOSTUNREACH,
        errno.ENETUNREACH,
        errno.EHOSTDOWN,
        errno.ENETDOWN,
        errno.ENOBUFS,
        errno.ENOMEM,
    }
)
"""Receive errors caused by a peer or by low memory, after which the socket is still usable."""

Input = Callable[[float], list[Action]]
RunSync = Callable[[Callable[[], object]], Awaitable[object]]


class ControlledServer(Protocol):
    """The interface through which an agent controls its server.  No method blocks."""

    config: QuorumConfig
    """The configuration under which the member was elected.  The agent sets it before each start."""

    def start(self, term: int, *, confirm: bool = False, doubt: DurableDoubt | None = None) -> None:
        """Start the server of `term`; see `StartServer`."""

    def go_on(self) -> None:
        """Resume a startup that is paused in the FENCED status."""

    def stop(self) -> None:
        """Ask the server to stop."""


def bind_socket(slot: int, address: SlotAddress) -> socket.socket:
    """Create and bind the UDP socket for `slot`.

    SO_REUSEADDR is deliberately not set, so that a duplicate member is detected.  Raises ScoutfsError, with EADDRINUSE
    if another member on this host is using the slot.
    """
    sock = None
    try:
        sock = socket_for(address.address, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        sock.bind((address.address, address.port))
    except OSError as error:
        if sock is not None:
            sock.close()
        hint = {
            errno.EADDRINUSE: ": another node on this host uses the slot, or another program uses the port",
            errno.EADDRNOTAVAIL: (
                ": no interface of this host has that address, so this may be the slot of another host;"
                f" {NEW_ADDRESSES_ADVICE}"
            ),
        }.get(error.errno or 0, "")
        text = f"quorum slot {slot}: cannot bind UDP {address}: {error.strerror}{hint}"
        raise ScoutfsError(text, error.errno or errno.EIO) from error
    return sock


def _addresses_of(config: QuorumConfig) -> dict[int, tuple[str, int]]:
    return {nr: (address.address, address.port) for nr, address in config.slots.items()}


class Agent:
    """The election agent for quorum slot `slot`.

    heartbeat_timeout: in seconds
    sock: the result of `bind_socket`; `run` closes it
    publish: receives every status snapshot, with times from trio's clock; must not block
    run_sync: runs blocking disk operations
    dead: earlier nodes on this host that are known to be dead
    """

    def __init__(
        self,
        volume: Volume,
        config: QuorumConfig,
        *,
        slot: int,
        rid: int,
        heartbeat_timeout: float,
        sock: socket.socket,
        server: ControlledServer,
        log: Log,
        counters: Counters,
        publish: Callable[[QuorumStatus], None],
        random: _random.Random | None = None,
        run_sync: RunSync = offload,
        dead: Collection[int] = (),
        keys: CurrentKeys | None = None,
    ) -> None:
        self._volume = volume
        self._slot = slot
        self._rid = rid
        self._config = config
        self._change = ""  # description of the membership change in progress, for the status
        self._addresses = _addresses_of(config)
        self._heartbeat_timeout = heartbeat_timeout
        self._sock = sock
        self._server = server
        self._log = log
        self._counters = counters
        self._publish_status = publish
        self._random = random or _random.Random()
        self._run_sync = run_sync
        self._dead = dead
        self._current_keys = keys or CurrentKeys()
        self._keys = KeyGuard(self._current_keys, slot, log, counters)
        self._key_refusal: str | None = None  # the reason for leaving, if we share no key with the leader
        self.watch = MemberWatch()
        """The leader's view of the other members, with times from trio's clock.  Any thread may read it."""
        self._token: trio.lowlevel.TrioToken | None = None
        self._election: Election
        self._senders: SenderFilter
        self._postponed: list[Input] = []  # inputs held back until the read for `_senders` completes
        self._nursery: trio.Nursery
        self._inputs: deque[Input] = deque()
        self._wait_scope: trio.CancelScope | None = None  # cancelled to wake the main loop
        self._left: Left | None = None
        self._has_begun = False  # BEGIN is durable
        self._is_abandoned = False  # a forced unmount forbids any further sends and writes
        self._status_changed = True
        self._published_at = -float("inf")
        self._published: QuorumStatus | None = None
        self._peers = PeerCheck(volume.metadata_path)
        self._wrong_sources: set[int] = set()  # slots for which a bogus message has already been logged
        self._unreadable: dict[int, str] = {}  # by slot, the error from the last read, or "" if it succeeded
        self._tests = StorageTests()
        self._repeats = RepeatFilter(log)

    # -- requests of other tasks and threads --------------------------------------------------------------------------

    def leave(self) -> None:
        """Ask the agent to leave cleanly.  Like the other requests in this section, this is thread-safe."""
        self._post(lambda now: self._election.leave(now))

    def abandon(self) -> None:
        """Stop the agent for a forced unmount, without sending another datagram or writing another block."""
        self._is_abandoned = True
        self._post(lambda now: self._election.abandon(now))

    def set_heartbeat_timeout(self, seconds: float) -> None:
        """Change the heartbeat timeout, effective the next time the timer is started."""
        self._post(lambda now: self._election.set_heartbeat_timeout(seconds, now))

    def report_unreachable_server(self) -> None:
        """Report that our node cannot connect to the leader's server."""
        self._post(lambda now: self._election.report_unreachable_server(now))

    def node_fenced(self, rid: int) -> None:
        """Report that our server has fenced a node."""
        self._post(lambda now: self._election.node_fenced(rid, now))

    def reconfigure(self, config: QuorumConfig) -> None:
        """Report that our server has committed a new quorum configuration."""
        self._post(lambda now: self._reconfigured(config, now))

    def hand_over(self, successor: int) -> None:
        """Hand leadership over to the member in slot `successor`."""
        self._post(lambda now: self._election.hand_over(successor, now))

    def take_over(self, is_wanted: bool) -> None:
        """Request or cancel a take-over, in which this member is elected once by its own vote alone."""
        self._post(lambda now: self._election.take_over(is_wanted, now))

    def keys_changed(self) -> None:
        """Report that the node's shared keys have changed."""
        self._post(lambda now: self._election.keys_changed(now))

    def server_changed(self, status: ServerStatus) -> None:
        """Report a change in our server's status."""
        self._post(lambda now: self._election.server_changed(status, now))

    # -- the loop ----------------------------------------------------------------------------------------------------

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> str | None:
        """Run until the agent stops.  Return the reason, or None if it was asked to leave.

        `task_status.started` is called once BEGIN is durable, or when the agent fails before that.
        """
        announced = False
        try:
            blocks = await self._read_blocks()
            now = trio.current_time()
            self._election = Election(
                slot=self._slot,
                present=self._addresses,
                rid=self._rid,
                heartbeat_timeout=self._heartbeat_timeout,
                blocks=blocks,
                now=now,
                random=self._random,
                dead=self._dead,
            )
            self._senders = SenderFilter(blocks, now)
            self._token = trio.lowlevel.current_trio_token()
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                self._perform(self._election.start(now, self._unreadable.get(self._slot, "")))
                if self._current_keys.follows_volume:
                    nursery.start_soon(self._follow_keys)
                while self._left is None:
                    if self._has_begun and not announced:
                        announced = True
                        task_status.started()
                    await self._wait()
                    self._step()
                # The only tasks left are reads, and writes whose results no longer matter.
                nursery.cancel_scope.cancel()
            if not announced:
                task_status.started()
            return (self._left.error if self._left else None) or self._key_refusal
        finally:
            self._sock.close()

    def _step(self) -> None:
        """Handle all pending datagrams and inputs, and only then run the timer if it was already due."""
        now = trio.current_time()
        self._receive_all()
        while self._inputs and self._left is None:
            self._perform(self._inputs.popleft()(trio.current_time()))
        # Use the current time, not `now`.  After this process has been paused, the heartbeats just received need a
        # fresh read to verify them, and that read is due later than `now`.  If it started only in the next step, the
        # timer below would not wait for it, and we would campaign even though heartbeats had arrived.
        if self._left is None and self._now() >= self._senders.deadline:
            self._senders.begin_read(self._now())
            self._nursery.start_soon(self._check_senders)
        if self._left is None and self._election.role is Role.LEADER:
            self._watch_storage(now)
        if self._left is None and now > self._timer:
            self._perform(self._election.timer(now))
        if self._status_changed and now >= self._publish_time:
            self._publish()

    @property
    def _timer(self) -> float:
        """The time at which `Election.timer` should next be called."""
        deadline = self._election.deadline
        return deadline if self._election.role is Role.LEADER else self._senders.timer(deadline)

    @property
    def _publish_time(self) -> float:
        """The earliest time at which a changed status may be published."""
        old = self._published
        new = self._election
        if old is not None and (old.role, old.term, old.server_event) == (new.role, new.term, new.server.recorded):
            return self._published_at + HEARTBEAT_PUBLISH_INTERVAL
        return self._published_at + PUBLISH_INTERVAL

    async def _wait(self) -> None:
        deadline = min(self._timer + _STRICTLY_AFTER, self._senders.deadline)
        if self._status_changed:
            deadline = min(deadline, self._publish_time)
        if self._inputs:
            deadline = -float("inf")
        with trio.CancelScope(deadline=deadline) as self._wait_scope:
            await trio.lowlevel.wait_readable(self._sock)
        self._wait_scope = None

    def _post(self, input: Input) -> None:
        if self._token is None:
            self._feed(input)  # `run` has not started yet, and will handle this input first
            return
        try:
            self._token.run_sync_soon(self._feed, input)
        except trio.RunFinishedError:
            return  # the agent has stopped

    def _feed(self, input: Input) -> None:
        self._inputs.append(input)
        if self._wait_scope is not None:
            self._wait_scope.cancel()

    # -- the health of the storage -----------------------------------------------------------------------------------

    def waits(self) -> Waits:
        """Return the time for which a leader's storage has been failing.  Only a leader keeps testing it."""
        leads = self._has_begun and self._election.role is Role.LEADER
        return {"the leader's failing storage to recover": self._tests.failing_for(self._now())} if leads else {}

    def _watch_storage(self, now: float) -> None:
        """Report faults to the election.  The server uses the same open devices, so this covers its I/O too."""
        volume = self._volume
        if self._tests.is_in_doubt(self._io_errors):
            self._start_test(now, for_leader=False)
        self._perform(self._election.storage_blocked(volume.meta.health.blocked_for, now))
        self._perform(self._election.storage_faulty(max(volume.blocked_for, self._tests.failing_for(now)), now))

    @property
    def _io_errors(self) -> int:
        return self._volume.meta.health.errors + self._volume.data.health.errors

    def _start_test(self, now: float, *, for_leader: bool) -> None:
        if not self._is_abandoned and self._tests.begin(self._io_errors, now):
            self._nursery.start_soon(self._test_storage, for_leader)

    async def _test_storage(self, for_leader: bool) -> None:
        try:
            await self._run_sync(self._volume.probe_writes)
        except ScoutfsError as error:
            self._tests.end(works=False)
            self._repeats.once("test", logging.WARNING, f"this host's storage is failing: {error}")
        else:
            self._tests.end(works=True)
            self._repeats.clear("test")
            if for_leader:
                self._feed(self._election.offer_relief)

    # -- receiving ---------------------------------------------------------------------------------------------------

    def _receive_all(self) -> None:
        for _ in range(_DRAIN_MAX):
            if self._left is not None:
                return
            try:
                datagram, source = self._sock.recvfrom(DATAGRAM_MAX)
            except BlockingIOError:
                return
            except OSError as error:
                self._counters.add("quorum_recv_error")
                if error.errno not in _TRANSIENT:
                    self._perform(self._election.socket_failed(f"error receiving: {error.strerror}", self._now()))
                continue
            # Every datagram changes a timestamp or a counter in the status, even if the election ignores it.
            self._status_changed = True
            message = self._checked(datagram, source[:2])
            if message is None:
                self._counters.add("quorum_recv_invalid")
            elif not self._keys.admits(message, datagram):
                continue
            elif self._senders.admits(message, self._now()):
                self._perform(self._election.received(message, self._now()))

    def _checked(self, datagram: bytes, source: tuple[str, int]) -> Message | None:
        """Parse a datagram.  Return None unless it is for this volume and came from its slot's address."""
        try:
            message = Message.parse(datagram, self._volume.fsid)
        except MessageError:
            return None
        expected = self._addresses.get(message.sender)
        if source != expected or message.changes >= self._config.version > 0:
            self._senders.read_soon(self._now())
        if expected is None:
            return None
        if source != expected:
            if message.sender not in self._wrong_sources:
                self._wrong_sources.add(message.sender)
                text = f"message from slot {message.sender} came from {SlotAddress(*source)}, not from its address "
                self._log(logging.WARNING, f"{text}{SlotAddress(*expected)}: dropped (further ones are not logged)")
            return None
        return message

    # -- actions -----------------------------------------------------------------------------------------------------

    def _perform(self, actions: list[Action]) -> None:
        self._status_changed = self._status_changed or bool(actions)
        self.watch = self._election.watch
        regular = Count("quorum_send_heartbeat") in actions
        for action in actions:
            match action:
                case Send(to, message):
                    self._send(to, message, regular)
                case WriteEvent():
                    self._nursery.start_soon(self._write, action)
                case ReadBlocks():
                    self._nursery.start_soon(self._read)
                case StartServer(term, confirm, doubt):
                    self._server.config = self._config
                    self._server.start(term, confirm=confirm, doubt=doubt)
                case ContinueServer():
                    self._server.go_on()
                case StopServer():
                    self._server.stop()
                case LogLine(level, text):
                    self._log(level, text)
                case Count(counter, number):
                    self._counters.add(counter, number)
                case Publish():
                    self._publish()
                case Left():
                    self._left = action

    def _send(self, to: int, message: Message, regular: bool) -> None:
        if self._is_abandoned or to not in self._addresses:
            return
        message = replace(message, changes=max(self._config.version - 1, 0))
        datagram = self._keys.sealed(to, message.build(self._volume.fsid))
        try:
            sent = self._sock.sendto(datagram, self._addresses[to]) == len(datagram)
        except OSError:
            sent = False
        self._election.sent(to, message, self._now())
        if not sent and regular and message.type is MessageType.HEARTBEAT:
            self._counters.add("quorum_send_heartbeat_dropped")

    async def _write(self, action: WriteEvent) -> None:
        if self._is_abandoned:
            return
        event, term, named = action
        mark = self._keys.marked(self._election.mark)
        try:
            block = await self._run_sync(
                lambda: update_block(self._volume, self._slot, event, self._rid, term, named=named, mark=mark)
            )
        except QuorumBlockError as error:
            text = str(error)
            final = isinstance(error, UpdateRefused)
            self._feed(lambda now: self._election.write_failed(text, now, final=final))
        else:
            self._has_begun |= event is Event.BEGIN
            if event is Event.BEGIN:
                for to, message in self._keys.begun(cast("QuorumBlock", block)).items():
                    self._send(to, message, regular=False)
            if event is Event.TERM and self._senders.awaits_request(term):
                # A rival's vote request is still being verified.  Wait for that, so that we vote for the rival, which
                # asked first, instead of sending our own requests.
                self._postponed.append(lambda now: self._election.wrote(now))
            else:
                self._feed(lambda now: self._election.wrote(now))

    async def _check_senders(self) -> None:
        blocks = dict(await self._read_blocks())
        await self._run_sync(lambda: self._ignore_impostors(blocks))
        self._feed(lambda now: self._senders_checked(blocks, now))

    def _ignore_impostors(self, blocks: dict[int, QuorumBlock | None]) -> None:
        """Replace a slot's block with an empty one if its member was killed and another program now has its port."""
        for slot, (address, port) in self._addresses.items():
            if slot != self._slot and self._peers.refusal_of_member(SlotAddress(address, port)):
                blocks[slot] = QuorumBlock(self._volume.fsid, slot)

    def _senders_checked(self, blocks: Blocks, now: float) -> list[Action]:
        """Check the waiting messages against freshly read blocks.

        Deliver the verified messages and drop forged ones.
        """
        checked = self._senders.end_read(blocks, now)
        self._perform(self._election.senders_read(blocks, now))
        if self._election.role is Role.FOLLOWER and leader_wants_relief(blocks):
            self._start_test(now, for_leader=True)
        for message in checked.admitted:
            self._perform(self._election.received(message, now))
        self._senders.timer_waited(self._election.deadline, now)
        self._inputs.extendleft(reversed(self._postponed))
        self._postponed.clear()
        for message in checked.refused:
            self._counters.add("quorum_recv_invalid")
            if message.sender not in self._wrong_sources:
                self._wrong_sources.add(message.sender)
                text = (
                    f"message from slot {message.sender} has term {message.term}, which its quorum block does not have"
                )
                self._log(logging.WARNING, f"{text}: dropped, another program uses its port (logged once)")
        return []

    async def _read(self) -> None:
        blocks = await self._read_blocks()
        self._feed(lambda now: self._election.blocks_read(blocks, now))

    async def _read_blocks(self) -> Blocks:
        """Read the quorum configuration and blocks.  A new configuration reaches the election before the blocks."""
        read: dict[int, QuorumBlock | Exception] = {}
        config = self._config

        def read_both() -> None:
            nonlocal config
            config = self._volume.read_later_config(config)
            read.update(self._volume.read_quorum_blocks({*config.slots, self._slot}))

        await self._run_sync(read_both)
        if config.version > self._config.version:
            self._feed(lambda now: self._reconfigured(config, now))
        blocks: dict[int, QuorumBlock | None] = {}
        for slot, block in read.items():
            blocks[slot] = block if isinstance(block, QuorumBlock) else None
            error = "" if isinstance(block, QuorumBlock) else str(block)
            # A leader reads every second, so log a persistent error only once.
            if error and self._unreadable.get(slot) != error:
                self._log(logging.ERROR, f"error reading quorum block of slot {slot}: {error}")
            self._unreadable[slot] = error
        self._change = change_in_progress(config, blocks)
        await self._check_keys(blocks)
        return blocks

    async def _check_keys(self, blocks: Blocks) -> None:
        """Leave the quorum if the blocks show a leader that shares no key with us.

        This check runs before the blocks are passed to the election.
        """
        self._keys.learn(blocks)
        if self._key_refusal is None and has_foreign_leader(blocks, self._current_keys):
            text = await self._run_sync(lambda: leader_refusal(self._volume, blocks, self._current_keys))
            if text and self._key_refusal is None:
                self._key_refusal = str(text)
                self._log(logging.ERROR, f"{text}. This node no longer takes part in quorum; unmount it.")
                self._feed(lambda now: self._election.leave(now))

    async def _follow_keys(self) -> None:
        """Keep rereading the volume's keys for this process, and show their IDs in our mark."""
        while True:
            await trio.sleep(READ_INTERVAL)
            with contextlib.suppress(ScoutfsError):
                await self._run_sync(self._current_keys.refresh)
            if self._has_begun and self._keys.is_mark_outdated:
                self.keys_changed()

    def _reconfigured(self, config: QuorumConfig, now: float) -> list[Action]:
        old = self._config
        if config.version <= old.version:
            return []
        self._config = config
        self._status_changed = True
        self._wrong_sources.clear()
        if config.slots.get(self._slot) != old.slots.get(self._slot):
            return self._election.reconfigured((), now)
        self._addresses = _addresses_of(config)
        return self._election.reconfigured(config.slots, now)

    def _publish(self) -> None:
        self._status_changed = False
        self._published_at = self._now()
        self._published = replace(self._election.status, version=self._config.version, change=self._change)
        self._publish_status(self._published)

    def _now(self) -> float:
        return trio.current_time()
