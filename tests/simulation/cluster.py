"""A simulated cluster, whose members, network, disk and fence agents share one thread and one virtual clock."""

from collections.abc import Callable, Iterable
from random import Random

from scoutfs.format.members import MembersOutcome, MembersReply
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from tests.simulation.changes import MemberChanges
from tests.simulation.config import KERNEL_MODULE_SERVER_RULES, ClusterConfig
from tests.simulation.departures import Departures
from tests.simulation.disk import DiskPath
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.rejoining import REJOIN_LIMIT, Rejoins
from tests.simulation.world import Fencing, Tell, World


class SimulatedCluster(World[SimulatedMember]):
    """A simulated world plus the controls to start members, advance time and heal faults."""

    def __init__(self, config: ClusterConfig, seed: int, tell: Tell | None = None) -> None:
        super().__init__(config, seed, tell)
        self._incarnations = 0
        drift = config.clock_drift
        self._clocks = {
            slot: (1.0 + self.random.uniform(-drift, drift), self.random.uniform(0.0, 1e6) if drift else 0.0)
            for slot in self.slots
        }
        self.departures = Departures(self)
        self.changes = MemberChanges(self)
        self.rejoins = Rejoins(self, self.start)
        if config.forger:
            self._forge(Random(f"forger {seed}"), None)

    # -- nodes -------------------------------------------------------------------------------------------------------

    def start(self, slot: int, *, random: Random | None = None) -> SimulatedMember:
        """Start a member in `slot`.  If the slot is in use, its node loses the address, violating assumption A1."""
        self._incarnations += 1
        original = slot in self.config.originals
        is_older = self.config.varies and not original and self.random.random() < 0.15
        member = SimulatedMember(
            self,
            slot,
            (slot + 0xA) << 12 | self._incarnations,
            original=original,
            knows_doubts=not (original or is_older),
            server_rules=KERNEL_MODULE_SERVER_RULES if original else self.config.server_rules,
            heartbeat_timeout=self.config.heartbeat_timeout,
            clock=self._clocks[slot],
            random=random or self.random,
        )
        self.add(member)
        member.boot()
        if self.config.varies:
            self.schedule.at(self.now + 0.1, self._vary_timeout, member)
        return member

    def reboot(self, slot: int) -> None:
        """Crash the node in `slot` by rebooting its host, which afterwards has proof that the node is dead."""
        member = self.members.get(slot)
        if member is not None:
            member.crash("is rebooted")
            self.proofs[slot].add(member.rid)

    def start_all(self) -> None:
        """Start a member in every configured slot that has none."""
        for slot in self.disk.config.slots:
            if slot not in self.members and self.rejoins.of(slot) is None:
                self.start(slot)

    def fenced(self, member: SimulatedMember) -> None:
        """Begin rejoining a fenced member, if rejoins are enabled and the member is not being unmounted."""
        if self.config.rejoins and not member.leaving and member.rid not in self.departures.waiting:
            self.rejoins.begin(member)

    def _vary_timeout(self, member: SimulatedMember, _: None) -> None:
        if member.alive:
            member.set_heartbeat_timeout(self.random.choice((2.0, 2.0, 2.0, 3.0, self.config.heartbeat_timeout)))
            self.schedule.at(self.now + self.random.expovariate(0.1), self._vary_timeout, member)

    def _forge(self, random: Random, _: None) -> None:
        """Send a forged message on behalf of each slot that was never mounted or was unmounted cleanly."""
        known = max(block.greatest_term for block in self.disk.blocks.values())
        for slot, block in self.disk.blocks.items():
            if slot not in self.members and not block.may_be_running:
                message = Message(max(1, known + random.randrange(-1, 3)), random.choice(list(MessageType)), slot)
                for other in self.slots:
                    if other != slot:
                        self.network.arrive(other, message)
        self.schedule.at(self.now + 0.1 * random.random(), self._forge, random)

    # -- state -------------------------------------------------------------------------------------------------------

    @property
    def is_whole(self) -> bool:
        """True if exactly the configured slots have running agents, and all of them know the current configuration."""
        config = self.disk.config
        members = self.members
        return members.keys() == config.slots.keys() and all(
            member.participates and member.config is config for member in members.values()
        )

    @property
    def recorded_nodes(self) -> set[int]:
        """The rids of the members that the volume records as mounted."""
        return self.departures.recorded_members | self.changes.mounted

    # -- running -----------------------------------------------------------------------------------------------------

    def run(self, seconds: float) -> None:
        """Advance virtual time by `seconds`; raises Violation."""
        self.schedule.run(self.now + seconds)

    def run_until(self, condition: Callable[[], bool], seconds: float) -> bool:
        """Advance virtual time until `condition()` holds, for at most `seconds`.  Return True if it then holds."""
        return self.schedule.run_while(lambda: not condition(), self.now + seconds)

    def heal(self) -> None:
        """End all faults, and restart every member that has exited or failed."""
        self.tell(None, "fault", "all faults end")
        self.departures.disturb(0.0)
        self.changes.interrupt()
        self.network.heal()
        self.network.set_delay(self.config.network_delay)
        for slot in self.slots:
            self.paths[slot] = DiskPath()
            self.fencing[slot] = Fencing.WORKS
        for mount in self.rejoins.waiting.values():
            mount.node.paused_until = 0.0
        for member in list(self.alive.values()):
            member.actions_to_crash = -1
            member.resume()
            gave_up = member.election is not None and member.election.finished
            # If several nodes use one slot (against assumption A1), only the one that wrote BEGIN last may stay.
            replaced = self.members.get(member.slot) is not member
            taken = self.disk.blocks[member.slot].event(Event.BEGIN).rid != member.rid
            if member.leaving or gave_up or replaced or taken:
                member.crash("is rebooted")
        self.start_all()

    def settle(self, *, calm: float = 5.0) -> float:
        """Heal all faults and assert I17: a leader is elected in time, and leads all members for `calm` seconds.

        Returns the number of seconds that passed until that leader began to serve.
        """
        delayed_until = max([self.disk_busy_until, *(member.paused_until for member in self.alive.values())])
        self.heal()
        if delayed_until > self.now:
            # Wait for the pending I/O of stalled disks and the pending steps of paused servers.  One of those writes
            # may still fail and stop its node, so heal again afterwards.
            self.run(delayed_until - self.now)
            self.heal()
        begun = self.now
        # Allow two heartbeat timeouts for dead leaders, one wait for a fence, and the elections in between.
        limit = 3 * self.config.heartbeat_timeout + 30.0
        if self.config.rejoins:
            limit += REJOIN_LIMIT
        leader: SimulatedMember | None = None
        since = begun
        while self.now - begun < limit + calm:
            is_idle = not self.departures.waiting and not self.changes.running
            serving = self.serving_leader if self.is_whole and is_idle else None
            if serving is not leader:
                leader = serving
                since = self.now
            elif leader is not None and self.now - since >= calm:
                return since - begun
            self.run(0.25)
            self.start_all()
        raise Violation("I17", self.now, -1, f"no leader serves {limit:.0f} s after all faults have ended")

    def shrink(self) -> None:
        """Assert C6 after `settle`: all slots but one can be removed within 10 s, and their members leave."""
        slot, address = self.random.choice(list(self.disk.config.slots.items()))
        members = list(self.members.values())
        replies: list[MembersReply] = []
        self.changes.start(self.changes.change({slot: address}), replies.append)
        self.run(10.0)
        left = all(member.has_left or member.slot == slot for member in members)
        is_done = replies == [MembersReply(MembersOutcome.DONE)]
        if not (is_done and left and self.is_whole and self.serving_leader is not None):
            raise Violation("C6", self.now, slot, f"does not serve alone; the command has ended with {replies}")


def links_between(left: Iterable[int], right: Iterable[int]) -> list[tuple[int, int]]:
    """Return both directions of every link between two groups of slots."""
    pairs = [(a, b) for a in left for b in right if a != b]
    return pairs + [(b, a) for a, b in pairs]
