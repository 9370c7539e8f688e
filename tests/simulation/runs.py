"""Simulator runs with random faults.  A failed run is replayed in order to show its timeline."""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from random import Random

from tests.simulation.cluster import SimulatedCluster
from tests.simulation.config import ClusterConfig
from tests.simulation.faults import SCENARIOS, Fault, Scenario, inject, random_faults
from tests.simulation.invariants import Violation
from tests.simulation.timeline import Line, format_line
from tests.simulation.world import Tell

CONTEXT_LINES = 60
"""Number of timeline lines shown with a failure."""


@dataclass(frozen=True, slots=True)
class RunResult:
    """The result of a successful run.

    seconds: virtual seconds during which faults were injected, out of `total_seconds`
    elections: number of elections won
    settled: seconds from the end of the last fault until a leader was serving
    """

    seed: int
    seconds: float
    total_seconds: float
    elections: int
    events: int
    settled: float


class SimulationFailure(AssertionError):
    """The error for a failed run.  It shows the violated invariant, the seed and the end of the timeline."""

    def __init__(self, violation: Violation, origin: str, lines: Sequence[Line]) -> None:
        self.violation = violation
        self.origin = origin
        timeline = "\n".join(format_line(line) for line in lines)
        super().__init__(f"{violation}\n{origin}; end of the timeline:\n{timeline}")


def configure(
    seed: int,
    scenario: Scenario,
    *,
    members: int = 3,
    heartbeat_timeout: float | None = None,
) -> ClusterConfig:
    """Return the cluster configuration for a seed, choosing at random whatever the scenario leaves open."""
    random = Random(f"cluster {seed}")
    timeout = random.choice(scenario.heartbeat_timeouts)
    return ClusterConfig(
        members=members,
        heartbeat_timeout=heartbeat_timeout or timeout,
        clock_drift=scenario.clock_drift,
        evicts=scenario.evicts,
        writers=scenario.writers,
        spares=scenario.spares,
        leases=scenario.leases,
        rejoins=scenario.rejoins,
        varies=scenario.leases,
        originals=frozenset(random.sample(range(members), min(scenario.originals, members))),
    )


def run_seed(
    seed: int,
    *,
    scenario: str = "faulty",
    members: int = 3,
    seconds: float = 300.0,
    tell: Tell | None = None,
) -> RunResult:
    """Run one of the `SCENARIOS` with the given seed.  Raises SimulationFailure if an invariant is violated.

    tell: callback that receives the whole timeline.  If it is given, a failure raises the bare Violation instead.
    """
    chosen = SCENARIOS[scenario]
    config = configure(seed, chosen, members=members)
    faults = random_faults(Random(f"faults {seed}"), chosen, config.possible, seconds)
    origin = f"seed {seed} of scenario {scenario!r}, {members} members, {seconds:g} s"
    return run_faults(config, faults, seed=seed, seconds=seconds, origin=origin, tell=tell)


def run_faults(
    config: ClusterConfig,
    faults: Sequence[Fault],
    *,
    seed: int = 0,
    seconds: float = 60.0,
    origin: str = "a script of faults",
    tell: Tell | None = None,
) -> RunResult:
    """Run a cluster with the given faults, then let it settle; raises SimulationFailure."""
    if tell is not None:
        return _run(config, faults, seed, seconds, tell)
    try:
        return _run(config, faults, seed, seconds, None)
    except Violation as first:
        violation = first
        lines: deque[Line] = deque(maxlen=CONTEXT_LINES)

        def remember(time: float, slot: int, kind: str, text: str) -> None:
            if kind != "beat":
                lines.append(Line(time, slot, kind, text))

        try:
            _run(config, faults, seed, seconds, remember)
        except Violation as again:
            violation = again
        raise SimulationFailure(violation, origin, lines) from None


def _run(config: ClusterConfig, faults: Sequence[Fault], seed: int, seconds: float, tell: Tell | None) -> RunResult:
    cluster = SimulatedCluster(config, seed, tell)
    cluster.start_all()
    inject(cluster, faults)
    cluster.run(seconds)
    settled = cluster.settle()
    if config.spares is not None:
        cluster.shrink()
    return RunResult(seed, seconds, cluster.now, cluster.elections, cluster.schedule.events, settled)
