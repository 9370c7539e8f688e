"""Simulated cluster with a recorded timeline, for tests that inject faults."""

from typing import Any

from scoutfs.format.members import MembersReply
from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event, QuorumBlock
from scoutfs.quorum.led_server import ServerStatus
from tests.simulation.changes import TIMEOUT, Command
from tests.simulation.cluster import SimulatedCluster
from tests.simulation.config import ClusterConfig
from tests.simulation.faults import Fault, FaultKind, inject
from tests.simulation.member import SimulatedMember
from tests.simulation.timeline import Line

LONG = 1e6
"""Seconds for a fault that does not end."""


class Scene(SimulatedCluster):
    """Cluster that records its timeline; `config` are fields of ClusterConfig."""

    def __init__(self, seed: int, **config: Any) -> None:
        self.lines: list[Line] = []
        super().__init__(ClusterConfig(**config), seed, lambda *line: self.lines.append(Line(*line)))

    def fault(self, kind: FaultKind, slot: int = 0, seconds: float = LONG, **values: Any) -> None:
        """Start one fault now."""
        inject(self, [Fault(0.0, kind, slot, seconds=seconds, **values)])
        self.run(0.0)

    def lead(self, *, calm: float = 2.0) -> SimulatedMember:
        """Mount all slots; returns the leader `calm` seconds after its server is up."""
        self.start_all()
        self.until(lambda: self.serving_leader is not None, 30.0)
        self.run(calm)
        leader = self.serving_leader
        assert leader is not None
        return leader

    def until(self, condition: Any, seconds: float) -> float:
        """Advance time until the condition holds; returns the seconds it took."""
        begun = self.now
        assert self.run_until(condition, seconds), f"not within {seconds} s"
        return self.now - begun

    def command(self, command: Command) -> MembersReply:
        """Advance time until a command of `changes` has ended; returns its result."""
        replies: list[MembersReply] = []
        self.changes.start(command, replies.append)
        self.until(lambda: bool(replies), 3 * TIMEOUT)
        return replies[0]

    def until_other_leads(self, old: SimulatedMember, seconds: float) -> float:
        """Advance time until another mount than `old` leads."""
        return self.until(lambda: any(leader is not old for leader in self.leaders), seconds)

    def until_other_serves(self, old: SimulatedMember, seconds: float) -> SimulatedMember:
        """Advance time until the server of another mount than `old` is up; returns that mount."""
        self.until(lambda: any(member is not old for member in self.servers), seconds)
        return next(member for member in self.servers if member is not old)

    def followers(self) -> list[SimulatedMember]:
        """Return the members that do not lead, by slot."""
        return [member for _, member in sorted(self.members.items()) if member not in self.leaders]

    def block(self, member: SimulatedMember) -> QuorumBlock:
        """Return the block of a member's slot."""
        return self.disk.blocks[member.slot]

    def has_stopped(self, member: SimulatedMember, term: int) -> bool:
        """Return True if the server of a member is down and its STOP is recorded for `term`."""
        stop = self.block(member).event(Event.STOP)
        return member.server.status is ServerStatus.DOWN and (stop.term, stop.rid) == (term, member.rid)

    def texts(self, slot: int, kind: str, since: float = 0.0) -> list[str]:
        """Return the events of a slot and kind since a time."""
        return [line.text for line in self.lines if line.slot == slot and line.kind == kind and line.time >= since]

    def forge(self, kind: MessageType, term: int, sender: int) -> None:
        """Send a message that names `sender` to all other slots."""
        for slot in self.slots:
            if slot != sender:
                self.network.send(sender, slot, Message(term, kind, sender))
        self.run(0.1)
