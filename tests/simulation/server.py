"""A simulated metadata server, which fences previous leaders, serves, and stops (spec 02 §7)."""

from collections.abc import Callable
from functools import partial
from typing import Any

from scoutfs.quorum.actions import StartServer
from scoutfs.quorum.leaders import (
    HOST_PROBE_TIMEOUT,
    HOST_PROBES,
    Blocks,
    Leader,
    later_leader,
    previous_leaders,
    rival,
    silent_predecessor,
    time_to_stop,
)
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.suspicion import DurableDoubt, earlier_leases_end
from tests.simulation.config import ServerRules
from tests.simulation.disk import SUPER
from tests.simulation.evictor import Evictor
from tests.simulation.leases import SimulatedAuthority
from tests.simulation.member_view import MemberView
from tests.simulation.world import FenceResult, World

FENCE_WAIT = 15.0
"""Seconds that a new server waits for its fence requests."""

_STOPPING_POLL = 0.05

START_TIME = (0.005, 0.050)
"""Minimum and maximum seconds from the last fence to UP, spent on listening, reading the superblock and recovery."""

STOP_TIME = (0.001, 0.200)
"""Minimum and maximum seconds from a stop request to DOWN."""

REPORT_DELAY = 0.0002
"""Seconds that it takes for a status change to reach the agent."""


class SimulatedServer:
    """The server in a simulated member's process.  It reports its status to the agent through `member.server_is`."""

    __slots__ = (
        "_authority",
        "_began",
        "_cluster",
        "_confirm",
        "_doubt",
        "_elected",
        "_lost",
        "_member",
        "_requests",
        "_run",
        "_seen",
        "_started",
        "_stopping",
        "config",
        "fenced",
        "rules",
        "served",
        "status",
        "term",
    )

    def __init__(self, member: MemberView, cluster: World[Any], rules: ServerRules) -> None:
        self._member = member
        self._cluster = cluster
        self.rules = rules
        self.config = member.config
        self.status = ServerStatus.DOWN
        self.term: int = 0
        self.served = False
        """True if the server has come up since it was last started."""
        self.fenced: set[int] = set()
        """The rids that the server has fenced since it was last started."""
        self._stopping = False
        """True if a stop was requested during startup.  The next startup step acts on it."""
        self._run = 0
        """Counter that advances on every start and shutdown, which invalidates the steps scheduled before."""
        self._started = 0.0
        """Virtual time of the last start."""
        self._requests: dict[int, FenceResult] = {}
        """The state of each fence request, by rid, in order of creation."""
        self._confirm = False
        """True if startup must pause in the status FENCED until the agent calls `go_on`."""
        self._seen: Blocks = {}
        """The quorum blocks as last read."""
        self._began = 0.0
        """Time of the last start, on the host's clock."""
        self._elected = 0.0
        """Time of the last start or `go_on`, on the host's clock."""
        self._doubt: DurableDoubt | None = None
        self._lost: int | None = None
        """The rid of the previous leader, if its host was found to be unreachable."""
        self._authority: SimulatedAuthority | None = None

    def start(self, action: StartServer) -> None:
        """Begin starting the server, without waiting for it to come up."""
        self._run += 1
        self.term = action.term
        self.config = self._member.config
        self.served = False
        self.fenced = set()
        self._stopping = False
        self._requests = {}
        self._started = self._cluster.now
        self._confirm = action.confirm
        self._doubt = action.doubt if self._member.knows_doubts else None
        self._lost = None
        self._began = self._member.now
        self._elected = self._began
        self._check_predecessor()
        self._become(ServerStatus.STARTING)
        self._read()

    def go_on(self) -> None:
        """Resume a startup that paused in the status FENCED.  Our block now names this node, so recheck all blocks."""
        if self.status is ServerStatus.FENCED:
            self._elected = self._member.now
            self._read()

    def stop(self) -> None:
        """Ask the server to stop, without waiting.  A server that is starting stops after any pending fence wait."""
        if self.status in (ServerStatus.FENCED, ServerStatus.UP):
            self._shut_down("is asked to stop")
        elif self.status is ServerStatus.STARTING:
            self._stopping = True
            self._become(ServerStatus.STOPPING)

    def fail(self, reason: str = "fails") -> None:
        """Simulate a failure of a running server."""
        if self.status is ServerStatus.UP:
            self._shut_down(reason)

    def die(self) -> None:
        """Stop the server abruptly, because its process has exited."""
        self._end_run()
        self.status = ServerStatus.DOWN
        self._cluster.invariants.server_ended(self._member)

    # -- the start -------------------------------------------------------------------------------------------------

    def _check_predecessor(self) -> None:
        """Probe the host of a previous leader whose heartbeats timed out.

        The leader counts as lost if its host is unreachable now, and is still unreachable when the probes time out.
        """
        member = self._member
        cluster = self._cluster
        assert member.election is not None
        blocks = {nr: cluster.disk.blocks[nr] for nr in self.config.slots}
        leader = silent_predecessor(blocks, self.term, member.election.status.last_recv)
        if leader is not None and member.now >= member.election.watch.wary_until and not self._reaches(leader):
            cluster.schedule.at(cluster.now + HOST_PROBES * HOST_PROBE_TIMEOUT, self._knocked, self._run, leader)

    def _knocked(self, run: int, leader: Leader) -> None:
        if run == self._run and not self._reaches(leader):
            self._lost = leader.rid

    def _reaches(self, leader: Leader) -> bool:
        """Return True if a leader's host accepts connections.

        A cut link blocks connections only in clusters with evictions or leases.  Otherwise it only drops datagrams.
        """
        cluster = self._cluster
        cuts_connections = cluster.config.evicts or cluster.config.leases
        is_cut = cuts_connections and not cluster.network.connects(self._member.slot, leader.slot)
        return leader.slot in cluster.members and not is_cut

    def _read(self) -> None:
        cluster = self._cluster
        cluster.schedule.at(cluster.read_time(self._member.slot), self._read_complete, self._run)

    def _read_complete(self, run: int, _: None) -> None:
        if self._is_over(run, self._read_complete, None):
            return
        cluster = self._cluster
        self._seen = cluster.read_blocks(self._member.slot, {nr: cluster.disk.blocks[nr] for nr in self.config.slots})
        if None in self._seen.values():
            self._shut_down("cannot read the quorum blocks")
        else:
            may_fence = bool(self._previous_leaders(self._seen))
            self._read_super(may_fence and self.rules.check_version_before_fencing, self._check_blocks)

    def _read_super(self, is_wanted: bool, then: Callable[[], None]) -> None:
        """Continue the startup by calling `then`, optionally after checking the superblock.

        is_wanted: True to read the superblock first, and to shut down instead if the slots have changed
        """
        cluster = self._cluster
        if is_wanted and cluster.config.spares is not None:
            check = partial(self._check_version, cluster.disk.config.version)
            cluster.schedule.at(cluster.read_time(self._member.slot), check, self._run, then)
        else:
            then()

    def _check_version(self, version: int, run: int, then: Callable[[], None]) -> None:
        cluster = self._cluster
        if self._is_over(run, partial(self._check_version, version), then):
            return
        if cluster.paths[self._member.slot].fails_to_read(SUPER, cluster.random):
            self._shut_down("cannot read the superblock")
        elif version != self.config.version:
            self._shut_down(f"finds version {version} of the slots, and was elected in {self.config.version}")
        else:
            then()

    def _check_blocks(self) -> None:
        blocks = self._seen
        later = later_leader(blocks, self.term) if self.rules.yield_to_later_leader else None
        if later is not None:
            self._shut_down(f"yields to slot {later.slot}, leader of term {later.term}")
            return
        other = rival(blocks, self._member.slot, self.term) if self.rules.yield_to_rival else None
        if other is not None:
            self._shut_down(f"yields to slot {other}, which was elected in the same term")
            return
        self._check_and_fence(blocks)

    def _check_and_fence(self, blocks: Blocks) -> None:
        """Fence the previous leaders named in the blocks, or continue the startup if all of them are already fenced."""
        victims = self._previous_leaders(blocks)
        new = [leader for leader in victims if leader.rid not in self._requests]
        if self._gives_time_to_stop(new, blocks):
            cluster = self._cluster
            cluster.schedule.at(cluster.now + _STOPPING_POLL, self._look_again, self._run)
            return
        for leader in new:
            self._request_fence(leader)
        if new:
            cluster = self._cluster
            cluster.schedule.at(cluster.now + FENCE_WAIT, self._fence_timeout, self._run)
            return
        self._all_are_fenced()

    def _gives_time_to_stop(self, leaders: list[Leader], blocks: Blocks) -> bool:
        """Return True if fencing should wait, because one of these leaders may still record STOP by itself."""
        waited = self._cluster.now - self._started
        reachable = (leader for leader in leaders if leader.rid != self._lost)
        return self.rules.await_stop and any(waited < time_to_stop(blocks, leader) for leader in reachable)

    def _look_again(self, run: int, _: None) -> None:
        if not self._is_over(run, self._look_again, None):
            self._read()

    def _previous_leaders(self, blocks: Blocks) -> list[Leader]:
        return previous_leaders(blocks, self._member.rid, self.term)

    def _request_fence(self, leader: Leader) -> None:
        member = self._member
        self._requests[leader.rid] = FenceResult.PENDING
        text = f"fencing previous leader {leader.rid:x} of term {leader.term}, slot {leader.slot}"
        self._cluster.tell(member, "server", text)
        self._cluster.invariants.fencing(member, leader.rid, self.config.slots[leader.slot])
        run = self._run
        self._cluster.fence(member, leader.rid, lambda result: self._fence_ended(run, (leader.rid, result)))

    def _fence_ended(self, run: int, answer: tuple[int, FenceResult]) -> None:
        cluster = self._cluster
        if run != self._run:
            return
        if cluster.now < self._member.paused_until:
            cluster.schedule.at(self._member.paused_until, self._fence_ended, run, answer)
            return
        rid, result = answer
        self._requests[rid] = result
        if result is FenceResult.FENCED:
            self.fenced.add(rid)
            cluster.invariants.fenced(rid)
        cluster.tell(self._member, "server", f"fence request for {rid:x}: {result.value}")
        self._continue_if_all_fenced()

    def _continue_if_all_fenced(self) -> None:
        """Continue the startup once all fence requests are done, examining them in creation order (spec 02 §6.2)."""
        for result in self._requests.values():
            if result is FenceResult.PENDING:
                return
            if result is FenceResult.ERROR:
                if self.rules.fence_error_is_failure:
                    self._shut_down("cannot fence a previous leader")
                    return
                break
        if self.rules.yield_to_later_leader:
            self._read()
        else:
            self._all_are_fenced()

    def _fence_timeout(self, run: int, _: None) -> None:
        if run == self._run and FenceResult.PENDING in self._requests.values():
            self._shut_down("cannot fence a previous leader in time")

    def _all_are_fenced(self) -> None:
        if self._confirm:
            self._confirm = False
            self._become(ServerStatus.FENCED)
        else:
            self._read_super(self.rules.check_version, self._recover)

    def _recover(self) -> None:
        cluster = self._cluster
        cluster.schedule.at(cluster.now + cluster.random.uniform(*START_TIME), self._up, self._run)

    def _up(self, run: int, _: None) -> None:
        if self._is_over(run, self._up, None):
            return
        self.served = True
        self._cluster.invariants.server_up(self._member, self._seen)
        self._become(ServerStatus.UP)
        for rid in sorted(self.fenced):
            self._member.has_fenced(rid)
        if self._cluster.config.evicts and not self._member.original:
            Evictor(self._member, self._cluster, lambda: self._lost, lambda: run == self._run).step()
        if self._cluster.config.leases:
            end = earlier_leases_end(self._seen, self._member.slot, self._elected, self._doubt, self._began)
            self._authority = SimulatedAuthority(self._member, self._cluster, self._seen, end)

    # -- the end ---------------------------------------------------------------------------------------------------

    def _is_over(self, run: int, callback: object, argument: object) -> bool:
        """Return True if a scheduled step must not run now: it is stale, the process is paused, or a stop is pending.

        If the process is paused, the step is rescheduled.  If a stop is pending, the shutdown begins.
        """
        if run != self._run:
            return True
        member = self._member
        if self._cluster.now < member.paused_until:
            self._cluster.schedule.at(member.paused_until, callback, run, argument)  # type: ignore[arg-type]
            return True
        if self._stopping:
            self._shut_down("is stopped during its start")
            return True
        return False

    def _shut_down(self, reason: str) -> None:
        cluster = self._cluster
        cluster.tell(self._member, "server", f"server of term {self.term} {reason}")
        self._end_run()
        self._stopping = False
        if self.status is not ServerStatus.STOPPING:
            self._become(ServerStatus.STOPPING)
        cluster.schedule.at(cluster.now + cluster.random.uniform(*STOP_TIME), self._down, self._run)

    def _end_run(self) -> None:
        self._run += 1
        if self._authority is not None:
            self._authority.end()

    def _down(self, run: int, _: None) -> None:
        if self._is_over(run, self._down, None):
            return
        self._cluster.invariants.server_ended(self._member)
        self._become(ServerStatus.DOWN)

    def _become(self, status: ServerStatus) -> None:
        cluster = self._cluster
        self.status = status
        cluster.tell(self._member, "server", f"server of term {self.term} is {status.name}")
        cluster.schedule.at(cluster.now + REPORT_DELAY, self._report, self._member, status)

    @staticmethod
    def _report(member: MemberView, status: ServerStatus) -> None:
        if member.alive:
            member.server_is(status)
