"""A simulated quorum member: the real election state machine on a host that can pause, stall and crash."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from random import Random
from typing import Any

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig
from scoutfs.quorum.actions import (
    Action,
    ContinueServer,
    Left,
    LogLine,
    ReadBlocks,
    Send,
    StartServer,
    StopServer,
    WriteEvent,
)
from scoutfs.quorum.blocks import may_record
from scoutfs.quorum.election import Election
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.senders import SenderFilter
from scoutfs.quorum.status import Role
from tests.simulation.config import ServerRules
from tests.simulation.disk import SUPER
from tests.simulation.member_view import AnyElection
from tests.simulation.module_election import ModuleElection
from tests.simulation.network import Datagram
from tests.simulation.server import SimulatedServer
from tests.simulation.world import World

SOCKET_QUEUE = 256
"""Maximum number of datagrams queued for a paused agent; later ones are lost."""

TIMER_LATENESS = 0.001
"""Maximum seconds by which a timer fires late on an idle host."""

_NEVER = float("inf")
_STRANGER = "two nodes are using the same slot"


class SimulatedMember:
    """One simulated member, from its start until it is unmounted or crashes.

    original: True to run the model of the kernel module instead of our election
    knows_doubts: False for a version that neither records doubts nor heeds them
    clock: (rate, offset) of the host's monotonic clock, which reads `rate * time + offset`
    alive: True until the process exits.  The agent can stop earlier, in which case `election` is finished.
    config: the latest quorum configuration that the agent knows
    actions_to_crash: number of actions left before an injected crash, or -1 for none
    """

    __slots__ = (
        "_addresses",
        "_committed",
        "_completions",
        "_inbox",
        "_last_write",
        "_offset",
        "_parameters",
        "_pending",
        "_postponed",
        "_senders",
        "_timer_at",
        "abandoned",
        "actions_to_crash",
        "address",
        "alive",
        "cluster",
        "config",
        "durable_term",
        "election",
        "has_left",
        "heard_term",
        "knows_doubts",
        "label",
        "leaving",
        "original",
        "paused_until",
        "rate",
        "rid",
        "role",
        "server",
        "slot",
        "takes_over",
        "term",
        "timer_credit",
        "vote",
    )

    def __init__(
        self,
        cluster: World[SimulatedMember],
        slot: int,
        rid: int,
        *,
        original: bool,
        knows_doubts: bool,
        server_rules: ServerRules,
        heartbeat_timeout: float,
        clock: tuple[float, float] = (1.0, 0.0),
        random: Random,
    ) -> None:
        self.cluster = cluster
        self.slot = slot
        self.rid = rid
        self.config = cluster.disk.config
        self._addresses = self.config.slots
        self.address = self._addresses[slot]
        self.original = original
        self.knows_doubts = knows_doubts
        self.label = f"slot {slot}"
        self.election: AnyElection | None = None
        self.server = SimulatedServer(self, cluster, server_rules)
        self.alive = True
        self.leaving = False
        """True once a clean unmount has begun."""
        self.has_left = False
        """True once a clean unmount has completed."""
        self.abandoned = False
        """True after a forced unmount."""
        self.paused_until = 0.0
        self.actions_to_crash = -1
        self.rate, self._offset = clock
        self._parameters = (heartbeat_timeout, random)

        # State for the invariant checker.
        self.role = Role.FOLLOWER
        self.term = 0
        self.vote = (0, -1)
        """The most recent vote, as (term, slot voted for)."""
        self.durable_term = -1
        """The highest term that this member has written to disk."""
        self.heard_term = 0
        """The highest term received in a message whose term differed from the agent's own."""
        self.timer_credit = False
        """True if an expired timeout entitles the agent to raise its term once (I14)."""
        self.takes_over = False
        """True if this member was ever told to take over."""

        self._inbox: list[Message | None] = []
        """Datagrams that arrived during a pause, or before the agent started."""
        self._completions: list[tuple[Any, Any]] = []
        """Calls that were deferred during a pause, as (callback, argument)."""
        self._pending: QuorumBlock | None = None
        """The quorum block that is being written."""
        self._last_write: WriteEvent | None = None
        self._committed = False
        """True if the pending block has reached the disk."""
        self._postponed = False
        """True if the completion of the pending write is held back until the sender filter has read the blocks."""
        self._senders: SenderFilter | None = None
        self._timer_at = _NEVER
        """Virtual time of the current timer.  Timer events scheduled for any other time are stale."""

    # -- administration and faults --------------------------------------------------------------------------------

    def boot(self) -> None:
        """Start the member: read the quorum blocks, then start its agent."""
        self.cluster.tell(self, "mount", f"mounts with rid {self.rid:x}")
        self._read(self._begin)

    def unmount(self) -> None:
        """Begin a clean unmount.  Does nothing if the member is already leaving or has exited."""
        if self.alive and not self.leaving:
            self.leaving = True
            self.cluster.tell(self, "mount", "is being unmounted")
            self._after_pause(self._leave, None)

    def force_unmount(self) -> None:
        """Shut down immediately, without sending or writing anything more."""
        if not self.alive:
            return
        self.cluster.tell(self, "mount", "is force-unmounted")
        self.abandoned = True
        if self.election is not None:
            self._perform(self.election.abandon(self.now))
        self._die()

    def crash(self, reason: str = "crashes") -> None:
        """Kill the process between two of its actions."""
        if self.alive:
            self.cluster.tell(self, "mount", reason)
            self._die()

    def pause(self, seconds: float) -> None:
        """Pause the process for `seconds`.  Disk I/O that is already in flight continues."""
        if not self.alive:
            return
        until = self.cluster.now + seconds
        if until > self.paused_until:
            self.cluster.tell(self, "mount", f"is paused for {seconds:.3f} s")
            self.paused_until = until
            self.cluster.schedule.at(until, self._resume, until)

    def resume(self) -> None:
        """Resume a paused process early."""
        if self.alive and self.paused_until > self.cluster.now:
            self.paused_until = self.cluster.now
            self._resume(self.cluster.now, None)

    def set_heartbeat_timeout(self, seconds: float) -> None:
        """Change the heartbeat timeout of the running agent."""
        if self.election is not None and self.alive:
            self._perform(self.election.set_heartbeat_timeout(seconds, self.now))

    # -- interface for the rest of the simulation ------------------------------------------------------------------

    @property
    def now(self) -> float:
        """The current time according to this host's clock."""
        return self.cluster.schedule.now * self.rate + self._offset

    @property
    def participates(self) -> bool:
        """True if the agent is running."""
        return self.alive and self.election is not None and not self.election.finished

    def deliver(self, message: Message | None) -> None:
        """Deliver a datagram to this member.  None represents a corrupted datagram."""
        schedule = self.cluster.schedule
        election = self.election
        if schedule.now < self.paused_until or election is None:
            if len(self._inbox) < SOCKET_QUEUE:
                self._inbox.append(message)
            return
        if message is None or (isinstance(message, Datagram) and not self._is_expected(message)):
            return
        senders = self._senders
        if senders is not None:
            admitted = senders.admits(message, self.now)
            self._read_senders()
            if not admitted:
                return
        self._receive(message, election)

    def _is_expected(self, datagram: Datagram) -> bool:
        """Return True if a datagram's addresses match its slots.  Reread the slots soon if they may have changed."""
        if datagram.destination != self.address:
            return False
        is_known = datagram.source == self._addresses.get(datagram.sender)
        if self._senders is not None and (not is_known or datagram.changes >= self.config.version):
            self._senders.read_soon(self.now)
            self._read_senders()
        return is_known

    def _receive(self, message: Message, election: AnyElection) -> None:
        schedule = self.cluster.schedule
        term = election.term
        if message.term == term:
            actions = election.received(message, schedule.now * self.rate + self._offset)
        else:
            if message.term > self.heard_term:
                self.heard_term = message.term
            before = self.cluster.invariants.before_receiving(self, message)
            actions = election.received(message, self.now)
            self._perform(actions)
            if self.alive:
                self.cluster.invariants.after_receiving(self, message, before, actions)
                self._stepped()
            return
        self._perform(actions)
        self._stepped()

    def server_is(self, status: ServerStatus) -> None:
        """Notify the agent that its server's status has changed."""
        self._after_pause(self._input, lambda election: election.server_changed(status, self.now))

    def has_fenced(self, rid: int) -> None:
        """Notify the agent that its server has fenced the node `rid`."""
        self._after_pause(self._mount_fenced, rid)

    def hand_over(self, successor: int) -> None:
        """Ask the agent to hand leadership over to the member in the slot `successor`."""
        self._after_pause(self._input, lambda election: election.hand_over(successor, self.now))

    def take_over(self, is_wanted: bool) -> None:
        """Allow the member to win one election with only its own vote, or withdraw that permission."""
        self.takes_over |= is_wanted
        self._after_pause(self._input, lambda election: election.take_over(is_wanted, self.now))

    def reconfigure(self, config: QuorumConfig) -> None:
        """Notify the agent of a configuration that its server has committed."""
        self._after_pause(self._reconfigured, config)

    def report_unreachable_server(self) -> None:
        """Notify the agent that its node cannot connect to the leader's server."""
        self._after_pause(self._input, lambda election: election.report_unreachable_server(self.now))

    # -- inputs of the machine -------------------------------------------------------------------------------------

    def _begin(self, blocks: Blocks) -> None:
        heartbeat_timeout, random = self._parameters
        machine = ModuleElection if self.original else Election
        election = machine(
            slot=self.slot,
            present=self._addresses,
            rid=self.rid,
            heartbeat_timeout=heartbeat_timeout,
            blocks=blocks,
            now=self.now,
            random=random,
            dead=self.cluster.proofs[self.slot],
        )
        self.election = election
        if not self.original:
            self._senders = SenderFilter(blocks, self.now)
        self.term = election.term
        self.cluster.invariants.started(self)
        self._perform(election.start(self.now))
        if self.leaving and self.alive:
            self._perform(election.leave(self.now))
        self._stepped()
        self._drain()

    def _leave(self, _: Any) -> None:
        if self.election is None:
            return
        if self.election.finished:
            self.crash("ends")
            return
        self._perform(self.election.leave(self.now))
        self._stepped()

    def _mount_fenced(self, rid: int) -> None:
        if self.election is not None and self.alive:
            self._perform(self.election.node_fenced(rid, self.now))

    def _input(self, take: Callable[[AnyElection], list[Action]]) -> None:
        if self.election is not None and self.alive:
            self._perform(take(self.election))
            self._stepped()

    def _reconfigured(self, config: QuorumConfig) -> None:
        if config.version > self.config.version:
            self.config = config
            stays = config.slots.get(self.slot) == self.address
            self.cluster.tell(self, "mount", f"knows version {config.version} of the slots")
            if stays:
                self._addresses = config.slots
            self._input(lambda election: election.reconfigured(config.slots if stays else (), self.now))

    def _read_senders(self) -> None:
        """Read the quorum blocks for the sender filter if a read is due, or else set a timer for it."""
        senders = self._senders
        schedule = self.cluster.schedule
        if senders is None or senders.deadline == _NEVER or not self.participates:
            return
        if self.now >= senders.deadline:
            senders.begin_read(self.now)
            self._read(self._senders_read)
        else:
            schedule.at((senders.deadline - self._offset) / self.rate + 0.000001, self._senders_due, None)

    def _senders_due(self, _: None, __: None) -> None:
        if self.alive:
            self._after_pause(lambda _: self._read_senders(), None)

    def _senders_read(self, blocks: Blocks) -> None:
        assert self._senders is not None
        assert self.election is not None
        admitted = self._senders.end_read(blocks, self.now).admitted
        actions = self.election.senders_read(blocks, self.now)
        if actions:
            self.timer_credit = True
            self.cluster.invariants.reading(self)
            self._perform(actions)
        for message in admitted:
            if self.alive:
                self._receive(message, self.election)
        self._senders.timer_waited(self.election.deadline, self.now)
        if self._postponed and self.alive:
            self._postponed = False
            self._wrote(None)
        if self.alive:
            self._stepped()
            self._read_senders()

    def _wrote(self, error: str | None) -> None:
        assert self.election is not None
        pending = self._pending
        if error is None and self._senders is not None and pending is not None:
            term = pending.event(Event.TERM)
            if term.write_nr == pending.write_nr and self._senders.awaits_request(term.term):
                self._postponed = True
                return
        self._pending = None
        if error is None:
            self._perform(self.election.wrote(self.now))
        else:
            self._perform(self.election.write_failed(error, self.now, final=error == _STRANGER))
        self._stepped()

    def _blocks_read(self, blocks: Blocks) -> None:
        assert self.election is not None
        self._perform(self.election.blocks_read(blocks, self.now))
        self._stepped()

    def _timer(self, scheduled: float, _: None) -> None:
        if scheduled != self._timer_at or not self.alive:
            return
        self._timer_at = _NEVER
        schedule = self.cluster.schedule
        if schedule.now < self.paused_until:
            return
        election = self.election
        assert election is not None
        now = schedule.now * self.rate + self._offset
        if now > self._deadline(election):
            self.timer_credit = True
            self._perform(election.timer(now))
        self._stepped()

    def _deadline(self, election: AnyElection) -> float:
        if self._senders is None or election.role is Role.LEADER:
            return election.deadline
        return self._senders.timer(election.deadline)

    def _stepped(self) -> None:
        """Check the invariants after the agent has handled an input, and rearm its timer."""
        if not self.alive:
            return
        election = self.election
        assert election is not None
        if election.term != self.term or election.role is not self.role:
            self.cluster.invariants.changed(self)
            self.cluster.role_changed(self)
        deadline = self._deadline(election)
        if deadline == _NEVER:
            return
        schedule = self.cluster.schedule
        time = (deadline - self._offset) / self.rate
        if time < schedule.now:
            time = schedule.now
        if time < self._timer_at:
            late = 0.000001 + TIMER_LATENESS * self.cluster.random.random()
            self._timer_at = time + late
            schedule.at(time + late, self._timer, time + late)

    # -- actions of the machine ------------------------------------------------------------------------------------

    def _perform(self, actions: list[Action]) -> None:
        cluster = self.cluster
        for action in actions:
            if self.actions_to_crash >= 0:
                self.actions_to_crash -= 1
                if self.actions_to_crash < 0:
                    self.crash(f"crashes before {type(action).__name__}")
                    return
            kind = action.__class__
            if kind is Send:
                self._send(action)  # type: ignore[arg-type]
            elif kind is WriteEvent:
                self._write(action)  # type: ignore[arg-type]
            elif kind is ReadBlocks:
                cluster.invariants.reading(self)
                self._read(self._blocks_read)
            elif kind is StartServer:
                cluster.invariants.starting_server(self, action)  # type: ignore[arg-type]
                self.server.start(action)  # type: ignore[arg-type]
            elif kind is ContinueServer:
                self.server.go_on()
            elif kind is StopServer:
                self.server.stop()
            elif kind is LogLine:
                cluster.tell(self, "log", action.text)  # type: ignore[union-attr]
            elif kind is Left:
                self._left(action)  # type: ignore[arg-type]

    def _send(self, action: Send) -> None:
        cluster = self.cluster
        to, message = action
        if to not in self._addresses:
            return
        cluster.invariants.sending(self, to, message)
        if cluster.tracing:
            noisy = message.type is MessageType.HEARTBEAT
            cluster.tell(self, "beat" if noisy else "send", f"sends {message.type.name} {message.term} to {to}")
            if self.election is not None:
                self.election.sent(to, message, self.now)
        if cluster.config.spares is not None:
            fields = message.term, message.type, message.sender, self.config.version - 1
            message = Datagram(*fields, source=self.address, destination=self._addresses[to])
        cluster.network.send(self.slot, to, message)

    def _write(self, action: WriteEvent) -> None:
        cluster = self.cluster
        cluster.invariants.writing(self, action, busy=self._pending is not None)
        path = cluster.paths[self.slot]
        done = cluster.update_time(self.slot)
        block = cluster.disk.blocks[self.slot]
        stranger = not may_record(block, action.event, self.rid, action.rid)
        unreadable = path.fails_to_read(self.slot, cluster.random)
        self._committed = False
        assert self.election is not None
        named = action.rid or self.rid
        updated = block.updated(action.event, named, action.term, int(self.now * 1e9))
        mark = self.election.mark
        if mark is not None and not self.knows_doubts:
            mark = replace(mark, leases=None, doubt=None)
        self._pending = replace(updated, mark=mark)
        is_repeated = action == self._last_write
        self._last_write = action
        cluster.tell(self, "beat" if is_repeated else "write", f"writes {action.event.name} {action.term}")
        if stranger or unreadable:
            cluster.schedule.at(done, self._complete, None, _STRANGER if stranger else "read error")
            return
        cluster.schedule.at(cluster.now + (done - cluster.now) * cluster.random.random(), self._commit, self._pending)
        cluster.schedule.at(done, self._complete, None, "write error" if path.unwritable else None)

    def _commit(self, block: QuorumBlock, _: None) -> None:
        """Apply the pending write to the disk.  Even a write that reports an error may get this far."""
        if self._pending is not block:
            return
        cluster = self.cluster
        if cluster.paths[self.slot].unwritable and cluster.random.random() < 0.5:
            return
        cluster.invariants.written(self, cluster.disk.blocks[self.slot], block)
        cluster.disk.blocks[self.slot] = block
        self._committed = True

    def _complete(self, _: None, error: str | None) -> None:
        if not self.alive:
            return
        if error is not None:
            self.cluster.tell(self, "beat", f"update fails: {error}")
        elif not self._committed:
            error = "write error"
        self._after_pause(self._wrote, error)

    def _read(self, answer: Callable[[Blocks], None]) -> None:
        """Start reading the configuration and the quorum blocks, and pass the blocks to `answer` when done.

        Each block is returned as it was at either the start or the end of the read.
        """
        cluster = self.cluster
        config = self.config
        if cluster.disk.config is not config and not cluster.paths[self.slot].fails_to_read(SUPER, cluster.random):
            config = cluster.disk.config
        early = {slot: cluster.disk.blocks[slot] for slot in (*config.slots, self.slot)}
        cluster.schedule.at(
            cluster.read_time(self.slot), self._read_complete, early, partial(self._got, config, answer)
        )

    def _read_complete(self, early: dict[int, QuorumBlock], answer: Callable[[Blocks], None]) -> None:
        if self.alive:
            self._after_pause(answer, self.cluster.read_blocks(self.slot, early))

    def _got(self, config: QuorumConfig, answer: Callable[[Blocks], None], blocks: Blocks) -> None:
        """Deliver the result of a read to the agent: first the configuration, then the quorum blocks.

        The order is reversed for an agent that is still starting.
        """
        if self.election is not None:
            self._reconfigured(config)
        if self.alive:
            answer(blocks)
            self._reconfigured(config)

    def _left(self, action: Left) -> None:
        cluster = self.cluster
        cluster.invariants.left(self, action.error)
        if action.error is None:
            self.has_left = True
            cluster.tell(self, "mount", "has left")
            self._die()
        elif not self.abandoned:
            cluster.tell(self, "mount", f"has failed: {action.error}")

    def _die(self) -> None:
        """Terminate the process.  A write in flight may or may not reach the disk."""
        cluster = self.cluster
        if self._pending is not None and not self._committed and cluster.random.random() < 0.5:
            self._commit(self._pending, None)
        self._pending = None
        self.alive = False
        self.server.die()
        cluster.gone(self)

    # -- pauses ----------------------------------------------------------------------------------------------------

    def _after_pause(self, callback: Any, value: Any) -> None:
        """Call `callback(value)` now, or when the process resumes if it is paused."""
        if self.cluster.schedule.now < self.paused_until:
            self._completions.append((callback, value))
        else:
            callback(value)

    def _resume(self, until: float, _: None) -> None:
        if not self.alive or until < self.paused_until:
            return
        self.paused_until = 0.0
        self.cluster.tell(self, "mount", "resumes")
        self._drain()

    def _drain(self) -> None:
        """Handle the queued datagrams and completions, randomly interleaved, and then rearm the timer."""
        random = self.cluster.random.random
        completions = self._completions
        self._completions = []
        inbox: list[Message | None] = []
        if self.election is not None:
            inbox = self._inbox
            self._inbox = []
        while completions or inbox:
            if not self.alive:
                return
            if not inbox or (completions and random() < 0.5):
                callback, value = completions.pop(0)
                callback(value)
                if self.election is not None and self._inbox:
                    inbox = inbox + self._inbox
                    self._inbox = []
            else:
                self.deliver(inbox.pop(0))
        if self.election is not None:
            self._stepped()
