"""Simulated cluster: members, network, disk and fencing in one thread and one virtual time."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import Enum
from random import Random

from scoutfs.format.block import QUORUM_MAX_SLOTS
from scoutfs.format.members import MembersReply, Outcome
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.actions import ORIGINAL_RULES, STRICT_RULES, Rules
from scoutfs.quorum.leaders import Blocks
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from scoutfs.simulation.changes import Changes
from scoutfs.simulation.departures import Departures
from scoutfs.simulation.disk import Disk, DiskPath
from scoutfs.simulation.invariants import Invariants, Violation
from scoutfs.simulation.member import Member
from scoutfs.simulation.network import Network
from scoutfs.simulation.schedule import Schedule
from scoutfs.simulation.server import ORIGINAL_SERVER_RULES, STRICT_SERVER_RULES, FenceResult, ServerRules

FSID = 0x5C0077F5
Tell = Callable[[float, int, str, str], None]
"""Callback for events of the timeline: `tell(time, slot, kind, text)`, with the virtual time in seconds.

Kinds are mount, log, write, send, beat, server, role, change and fault; `slot` is -1 for an event of no slot.
"""


class Fencing(Enum):
    """Behaviour of the fence agent of a host."""

    WORKS = "works"
    FAILS = "reports errors"
    ABSENT = "is not running"
    LIES = "reports success without killing the mount"


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """Parameters of a cluster; times are in seconds.

    originals: slots whose mounts follow the rules of the original
    clock_drift: maximum relative error of a host's clock
    forger: True if a program uses the port of each slot that is not mounted, and sends messages in its name
    evicts: True if servers fence silent members, as if other mounts always waited for their locks
    writers: number of mounts without a slot, which write all the time; None if members leave without a farewell
    spares: number of further slots that may be added; None if the slots never change
    """

    members: int = 3
    slots: tuple[int, ...] = ()
    heartbeat_timeout: float = 10.0
    network_delay: tuple[float, float] = (0.00005, 0.0005)
    fence_time: tuple[float, float] = (0.05, 3.0)
    clock_drift: float = 0.0
    rules: Rules = STRICT_RULES
    server_rules: ServerRules = STRICT_SERVER_RULES
    originals: frozenset[int] = frozenset()
    forger: bool = False
    evicts: bool = False
    writers: int | None = None
    spares: int | None = None

    @property
    def present(self) -> tuple[int, ...]:
        """Slots that are present at the start, ascending."""
        return tuple(sorted(self.slots)) or tuple(range(self.members))

    @property
    def possible(self) -> tuple[int, ...]:
        """Present slots, then the spare ones."""
        return (*self.present, *[nr for nr in range(QUORUM_MAX_SLOTS) if nr not in self.present][: self.spares or 0])


class Cluster:
    """Simulated cluster.  The hosts that have a slot one after the other share its links and its path to the disk.

    tell: called for every event of the timeline; None is faster
    """

    def __init__(self, config: ClusterConfig, seed: int, tell: Tell | None = None) -> None:
        self.config = config
        self.slots = config.possible
        self.random = Random(seed)
        self.schedule = Schedule()
        self.network = Network(self.schedule, self.random, self._deliver, config.network_delay)
        self.disk = Disk(FSID, self.slots, config.present)
        self.paths = {slot: DiskPath() for slot in self.slots}
        self.fencing = dict.fromkeys(self.slots, Fencing.WORKS)
        self._disk_busy_until = 0.0
        self.members: dict[int, Member] = {}
        self.proofs: dict[int, set[int]] = {slot: set() for slot in self.slots}
        """By slot: earlier mounts for which its host has proof that they are dead."""
        self.tracing = tell is not None
        self._tell = tell
        self._alive: dict[int, Member] = {}
        self._incarnations = 0
        drift = config.clock_drift
        self._clocks = {
            slot: (1.0 + self.random.uniform(-drift, drift), self.random.uniform(0.0, 1e6) if drift else 0.0)
            for slot in self.slots
        }
        self.elections = 0
        self.invariants = Invariants(self)
        self.departures = Departures(self)
        self.changes = Changes(self)
        if config.forger:
            self._forge(Random(f"forger {seed}"), None)

    # -- mounts ------------------------------------------------------------------------------------------------------

    def start(self, slot: int, *, random: Random | None = None, rules: Rules | None = None) -> Member:
        """Mount with `slot`; an existing mount of the slot loses its address, which violates assumption A1."""
        self._incarnations += 1
        original = slot in self.config.originals
        member = Member(
            self,
            slot,
            (slot + 0xA) << 12 | self._incarnations,
            rules=rules or (ORIGINAL_RULES if original else self.config.rules),
            server_rules=ORIGINAL_SERVER_RULES if original else self.config.server_rules,
            heartbeat_timeout=self.config.heartbeat_timeout,
            clock=self._clocks[slot],
            random=random or self.random,
        )
        self.members[slot] = member
        self._alive[member.rid] = member
        member.boot()
        return member

    def reboot(self, slot: int) -> None:
        """End the mount of `slot` like a crash, but leave its host the proof of that."""
        member = self.members.get(slot)
        if member is not None:
            member.crash("is rebooted")
            self.proofs[slot].add(member.rid)

    def is_alive(self, rid: int) -> bool:
        """Return True if the process of a mount runs."""
        return rid in self._alive

    def start_all(self) -> None:
        """Mount every configured slot that is not mounted."""
        for slot in self.disk.config.slots:
            if slot not in self.members:
                self.start(slot)

    def _forge(self, random: Random, _: None) -> None:
        """Send a message in the name of each slot that has never been mounted or was unmounted cleanly."""
        known = max(block.greatest_term for block in self.disk.blocks.values())
        for slot, block in self.disk.blocks.items():
            if slot not in self.members and not block.agent_may_run:
                message = Message(max(1, known + random.randrange(-1, 3)), random.choice(list(MessageType)), slot)
                for other in self.slots:
                    if other != slot:
                        self.network.arrive(other, message)
        self.schedule.at(self.now + 0.1 * random.random(), self._forge, random)

    def gone(self, member: Member) -> None:
        """Remove a member whose process has ended."""
        self._alive.pop(member.rid, None)
        if self.members.get(member.slot) is member:
            del self.members[member.slot]
            self.role_changed(member)

    def has_other_incarnation(self, member: Member) -> bool:
        """Return True if another running process owns the same slot."""
        return any(other.slot == member.slot and other is not member for other in self._alive.values())

    def read_time(self, slot: int) -> float:
        """Return the time at which a read of all blocks by the host of `slot` is complete, if it starts now."""
        return self._busy_until(self.paths[slot].read_time(self.now, self.random))

    def read_blocks(self, slot: int, early: Mapping[int, QuorumBlock]) -> Blocks:
        """Return what the host of `slot` has read of blocks that were `early` at the start; each has its own time."""
        blocks: dict[int, QuorumBlock | None] = {}
        for nr, old in early.items():
            if self.paths[slot].fails_to_read(nr, self.random):
                blocks[nr] = None
            else:
                new = self.disk.blocks[nr]
                blocks[nr] = old if old is new or self.random.random() < 0.5 else new
        return blocks

    def update_time(self, slot: int) -> float:
        """Return the time at which an update by the host of `slot` is complete, if it starts now."""
        return self._busy_until(self.paths[slot].update_time(self.now, self.random))

    def fence(self, requester: Member, rid: int, reply: Callable[[FenceResult], None]) -> None:
        """Ask the fence agent of the requester's host to kill the mount `rid`; `reply` gets the result."""
        mode = self.fencing[requester.slot]
        if mode is Fencing.ABSENT:
            return
        answer = self.now + self.random.uniform(*self.config.fence_time)
        if mode is Fencing.FAILS:
            self.schedule.at(answer, self._fence_reply, (requester, reply), FenceResult.ERROR)
            return
        kill = self.now + (answer - self.now) * self.random.random()
        if mode is Fencing.WORKS:
            self.schedule.at(kill, self._fence_kill, requester, rid)
        self.schedule.at(answer, self._fence_reply, (requester, reply), FenceResult.FENCED)

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Virtual time in seconds."""
        return self.schedule.now

    @property
    def leaders(self) -> list[Member]:
        """Members whose agents are leaders."""
        return [member for member in self.members.values() if member.participates and member.role is Role.LEADER]

    @property
    def servers(self) -> list[Member]:
        """Members whose servers are UP."""
        return [m for m in self._alive.values() if m.server.status is ServerStatus.UP]

    @property
    def serving_leader(self) -> Member | None:
        """The only leader, if its server is up in its term; else None."""
        leaders = self.leaders
        if len(leaders) != 1:
            return None
        leader = leaders[0]
        served = leader.server.status is ServerStatus.UP and leader.server.term == leader.term
        return leader if served else None

    @property
    def is_whole(self) -> bool:
        """True if the agent of every configured slot is running and knows the configuration, and no other one."""
        config, members = self.disk.config, self.members
        return members.keys() == config.slots.keys() and all(
            member.participates and member.config is config for member in members.values()
        )

    @property
    def votes_needed(self) -> int:
        """Votes that elect a leader among all configured slots."""
        return self.disk.config.votes_needed

    # -- running -----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance virtual time by `seconds`; raises Violation."""
        self.schedule.run(self.now + seconds)

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Advance time until `condition()` holds, at most `seconds`; returns True if it does."""
        return self.schedule.run_while(lambda: not condition(), self.now + seconds)

    def heal(self) -> None:
        """End every fault, and remount every slot whose mount is gone or has failed."""
        self.tell(None, "fault", "all faults end")
        self.departures.disturb(0.0)
        self.changes.interrupt()
        self.network.heal()
        self.network.set_delay(self.config.network_delay)
        for slot in self.slots:
            self.paths[slot] = DiskPath()
            self.fencing[slot] = Fencing.WORKS
        for member in list(self._alive.values()):
            member.actions_to_crash = -1
            member.resume()
            gave_up = member.election is not None and member.election.finished
            # of several mounts of one slot (assumption A1), only the one that wrote BEGIN last may stay
            replaced = self.members.get(member.slot) is not member
            taken = self.disk.blocks[member.slot].event(Event.BEGIN).rid != member.rid
            if member.leaving or gave_up or replaced or taken:
                member.crash("is rebooted")
        self.start_all()

    def settle(self, *, calm: float = 5.0) -> float:
        """Heal, and assert I17: a leader is elected in time, all members follow it, and it leads for `calm` seconds.

        Returns the seconds until the leader served.
        """
        delayed_until = max([self._disk_busy_until, *(member.paused_until for member in self._alive.values())])
        self.heal()
        if delayed_until > self.now:
            # Pending operations of a stalled disk, and steps of a paused server, complete only now.  A write among them
            # may still fail, so its mount must be healed once more.
            self.run(delayed_until - self.now)
            self.heal()
        # two heartbeat timeouts for dead leaders, one fence wait, and elections in between
        begun, limit = self.now, 3 * self.config.heartbeat_timeout + 30.0
        leader: Member | None = None
        since = begun
        while self.now - begun < limit + calm:
            is_idle = not self.departures.waiting and not self.changes.running
            serving = self.serving_leader if self.is_whole and is_idle else None
            if serving is not leader:
                leader, since = serving, self.now
            elif leader is not None and self.now - since >= calm:
                return since - begun
            self.run(0.25)
            self.start_all()
        raise Violation("I17", self.now, -1, f"no leader serves {limit:.0f} s after all faults have ended")

    def shrink(self) -> None:
        """Assert C6 after `settle`: all slots but one can be removed within 10 s, and their members leave."""
        slot, address = self.random.choice(list(self.disk.config.slots.items()))
        members, replies = list(self.members.values()), list[MembersReply]()
        self.changes.start(self.changes.change({slot: address}), replies.append)
        self.run(10.0)
        left = all(member.has_left or member.slot == slot for member in members)
        if replies != [MembersReply(Outcome.DONE)] or not left or not self.is_whole or self.serving_leader is None:
            raise Violation("C6", self.now, slot, f"does not serve alone; the command has ended with {replies}")

    def tell(self, member: Member | None, kind: str, text: str) -> None:
        """Add an event to the timeline; a mount whose slot was taken over is named by its rid."""
        if self._tell is None:
            return
        if member is not None and self.members.get(member.slot) is not member:
            text = f"(mount {member.rid:x}) {text}"
        self._tell(self.now, -1 if member is None else member.slot, kind, text)

    def role_changed(self, member: Member) -> None:
        """Count and report a new role or term of a member."""
        if member.alive and member.role is Role.LEADER:
            self.elections += 1
        if self.tracing and member.alive:
            self.tell(member, "role", f"is {member.role.name.lower()} in term {member.term}")

    # -- helpers -----------------------------------------------------------------------------------------------------

    def _busy_until(self, done: float) -> float:
        self._disk_busy_until = max(self._disk_busy_until, done)
        return done

    def _deliver(self, slot: int, message: object) -> None:
        member = self.members.get(slot)
        if member is not None:
            member.deliver(message)  # type: ignore[arg-type]

    def _fence_kill(self, requester: Member, rid: int) -> None:
        victim = self._alive.get(rid)
        if victim is not None and requester.alive:
            victim.crash(f"is fenced by slot {requester.slot}")

    def _fence_reply(self, request: tuple[Member, Callable[[FenceResult], None]], result: FenceResult) -> None:
        requester, reply = request
        if requester.alive:
            reply(result)


def links_between(left: Iterable[int], right: Iterable[int]) -> list[tuple[int, int]]:
    """Return both directions of every link between two groups of slots."""
    pairs = [(a, b) for a in left for b in right if a != b]
    return pairs + [(b, a) for a, b in pairs]
