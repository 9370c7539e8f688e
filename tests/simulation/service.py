"""Simulated nodes as clients, and the part of a server that lets them leave, using the real server's decision logic."""

import math
from dataclasses import dataclass

from scoutfs.format.net import EXTENSIONS, Command, Greeting, GreetingFlag, Header
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server.clients import Clients
from scoutfs.server.trees.mounted_clients import RecordedNode
from tests.simulation.member import SimulatedMember

RENEWAL_INTERVAL = 1.0
"""Seconds between messages from an idle node, which only renews its lease."""

COMMIT_TIME = (0.01, 1.0)
"""Minimum and maximum seconds that a commit takes."""

_ADDRESS = SlotAddress("127.0.0.1", 1)
_FORMAT_VERSION = 2


@dataclass(slots=True, eq=False)
class SimulatedClientNode:
    """A simulated node in its role as a client of the server.  Times are in virtual seconds.

    member: None for a writer, a node without a slot that is always reachable and whose open transaction is always dirty
    server_term: term of the last server that accepted the node, or 0 for none
    leaves_since: time at which the unmount began, or None
    is_stuck: True if the node's commits never finish
    """

    rid: int
    member: SimulatedMember | None = None
    server_term: int = 0
    leaves_since: float | None = None
    has_transaction: bool = False
    commit_ends: float = math.inf
    next_renewal: float = 0.0
    is_stuck: bool = False


class SimulatedService:
    """The part of the leader's simulated server that handles clients.

    A connection stays open after its client's host dies, as it does after a power failure.

    recorded: the nodes that the volume records as mounted, by rid.  The service updates this dict.
    """

    def __init__(self, leader: SimulatedMember, recorded: dict[int, RecordedNode]) -> None:
        election = leader.election
        cluster = leader.cluster
        assert election is not None
        self.leader = leader
        self._recorded = recorded
        self._may_fence = lambda heard: election.watch.may_fence(heard, leader.now)
        self.clients = Clients(
            cluster.disk.blocks[leader.slot].fsid,
            _FORMAT_VERSION,
            leader.server.term,
            cluster.votes_needed,
            leader.now,
            recorded=dict(recorded),
            own_rid=leader.rid,
            roster=lambda: election.watch.roster,
        )
        self._sessions: dict[int, ServerSession | None] = {}
        self._farewells: set[int] = set()

    def step(self, mounts: list[SimulatedClientNode]) -> None:
        """Receive messages from the nodes in `mounts`, and remove the records of nodes that may leave or are fenced."""
        leader = self.leader
        clients = self.clients
        cluster = leader.cluster
        proved = {rid for slot in cluster.members for rid in cluster.proofs[slot]}
        for rid in [rid for rid in self._recorded if rid in proved or cluster.invariants.is_fenced(rid)]:
            clients.fenced(rid)
            del self._recorded[rid]
        writers = [mount for mount in mounts if mount.member is None]
        for mount in filter(self._reaches, mounts):
            self._receive(mount)
        committed = [writer.rid for writer in writers if not writer.has_transaction]
        for farewell in clients.leaving(leader.now, clients.recorded, committed):
            cluster.tell(leader, "server", f"lets node {farewell.rid:x} leave")
            self._recorded.pop(farewell.rid, None)
        for writer in writers:
            self._transact(writer)
        if clients.must_step_down(leader.now, self._may_fence):
            leader.server.fail("steps down to leave as a follower")

    def _reaches(self, mount: SimulatedClientNode) -> bool:
        member = mount.member
        cluster = self.leader.cluster
        if member is None:
            return True
        return cluster.now >= member.paused_until and cluster.network.connects(member.slot, self.leader.slot)

    def _receive(self, mount: SimulatedClientNode) -> None:
        rid = mount.rid
        now = self.leader.cluster.now
        if rid not in self._sessions:
            self._sessions[rid] = self._greet(mount)
        session = self._sessions[rid]
        if session is None:
            return
        if mount.leaves_since is not None and rid not in self._farewells:
            self._farewells.add(rid)
            self.clients.farewell(rid, session, PeerRequest(Command.FAREWELL, 2, b""))
        elif now >= mount.next_renewal:
            mount.next_renewal = now + RENEWAL_INTERVAL
            self.clients.heard(rid)

    def _greet(self, mount: SimulatedClientNode) -> ServerSession | None:
        clients = self.clients
        is_member = mount.member is not None
        flags = EXTENSIONS | (GreetingFlag.QUORUM if is_member else GreetingFlag.NONE)
        if mount.leaves_since is not None:
            flags |= GreetingFlag.FAREWELL
        payload = Greeting(clients.fsid, clients.fmt_vers, mount.server_term, mount.rid, flags).build()
        if mount.server_term == 0:
            self._recorded[mount.rid] = RecordedNode(mount.rid, is_member, _ADDRESS, reports=True)
        header = Header(1, 0, 1, len(payload), Command.GREETING)
        mount.server_term = clients.term
        return clients.greet(header, payload, _ADDRESS, recorded=mount.rid in self._recorded).session

    def _transact(self, writer: SimulatedClientNode) -> None:
        """Advance a writer: commit if the server is closing, or else open a transaction once recovery is over."""
        cluster = self.leader.cluster
        is_closing = self.clients.is_closing
        if not writer.has_transaction:
            writer.has_transaction = not is_closing and not self.clients.recorded
        elif cluster.now >= writer.commit_ends:
            writer.has_transaction = False
            writer.commit_ends = math.inf
        elif is_closing and writer.commit_ends == math.inf and not writer.is_stuck:
            writer.commit_ends = cluster.now + cluster.random.uniform(*COMMIT_TIME)
