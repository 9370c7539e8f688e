"""The interface of a simulated member, as seen by the modules that it imports: the world, server and invariants."""

from typing import Protocol

from scoutfs.format.message import Message
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.quorum.election import Election
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from tests.simulation.config import ServerRules
from tests.simulation.module_election import ModuleElection

AnyElection = Election | ModuleElection


class ServerState(Protocol):
    """The visible state of a `tests.simulation.server.SimulatedServer`."""

    rules: ServerRules
    status: ServerStatus
    term: int
    served: bool
    fenced: set[int]


class MemberView(Protocol):
    """The visible state and inputs of a `tests.simulation.member.SimulatedMember`, where they are documented."""

    slot: int
    rid: int
    address: SlotAddress
    config: QuorumConfig
    original: bool
    knows_doubts: bool
    election: AnyElection | None
    alive: bool
    abandoned: bool
    paused_until: float
    rate: float
    # state for the invariant checker
    role: Role
    term: int
    vote: tuple[int, int]
    durable_term: int
    heard_term: int
    timer_credit: bool
    takes_over: bool

    @property
    def server(self) -> ServerState: ...
    @property
    def now(self) -> float: ...
    @property
    def participates(self) -> bool: ...
    def deliver(self, message: Message | None) -> None: ...
    def server_is(self, status: ServerStatus) -> None: ...
    def has_fenced(self, rid: int) -> None: ...
    def crash(self, reason: str) -> None: ...
