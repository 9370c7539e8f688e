"""Clusters with random faults, with all invariants asserted."""

from itertools import cycle

import pytest

from tests.budget import SEED, budget, soak
from tests.mutants.in_process import without
from tests.simulation.config import ClusterConfig
from tests.simulation.faults import SCENARIOS, Fault, FaultKind
from tests.simulation.runs import RunResult, SimulationFailure, configure, run_faults, run_seed

SECONDS = budget(150.0, 300.0)
MEMBERS = (3, 2, 5, 1, 4, 7, 3, 2, 5)
SEEDS = budget(4, 500)
"""Runs of each scenario."""
FAILURES_MAX = 3


def is_known_hole(failure: SimulationFailure, seed: int, scenario: str, members: int) -> bool:
    """Return True if two servers of the original run at a time, which its holes W2 to W6 allow (spec 02 §13.2)."""
    originals = configure(seed, SCENARIOS[scenario], members=members).originals
    return failure.violation.invariant == "I13" and failure.violation.slot in originals


@pytest.mark.long
@soak
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_every_invariant_holds_under_random_faults(scenario: str) -> None:
    runs: list[RunResult] = []
    failures: list[str] = []
    for seed, members in zip(range(SEED, SEED + SEEDS), cycle(MEMBERS)):
        if len(failures) == FAILURES_MAX:
            break
        try:
            runs.append(run_seed(seed, scenario=scenario, members=members, seconds=SECONDS))
        except SimulationFailure as failure:
            if not is_known_hole(failure, seed, scenario, members):
                words = f"--seed {seed} --scenario {scenario} --members {members} --seconds {SECONDS:g}"
                failures.append(f'replay with: make simulate ARGS="{words}"\n{failure}')
    if failures:
        pytest.fail("\n\n".join(failures), pytrace=False)
    assert all(run.elections for run in runs)


def elections_with_forger(seed: int) -> int:
    """Unmount members in turn while forged messages arrive from the ports of unmounted slots."""
    config = ClusterConfig(members=3, heartbeat_timeout=2.0, forger=True)
    faults = [Fault(5.0 + 6.0 * turn, FaultKind.UNMOUNT, turn % 3, seconds=4.0) for turn in range(9)]
    return run_faults(config, faults, seed=seed, seconds=60.0).elections


@pytest.mark.long
def test_programs_at_the_ports_of_unmounted_slots_cause_no_elections() -> None:
    """Only the first election and the unmounts of leaders cause any."""
    assert max(elections_with_forger(seed) for seed in range(8)) <= 9
    try:
        with without("check_senders"):
            assert elections_with_forger(0) > 9
    except SimulationFailure as failure:
        if failure.violation.invariant != "I9":  # a forged vote has elected a leader
            raise


@pytest.mark.long
@pytest.mark.parametrize(
    ("seed", "scenario", "members"),
    [
        pytest.param(1073, "storm", 2, id="a-server-start-waits-for-a-disk-that-stalls-when-the-faults-end"),
        pytest.param(500098, "disks", 2, id="a-write-that-must-fail-waits-for-a-disk-that-no-longer-stalls"),
        pytest.param(1026, "replaced", 2, id="two-mounts-of-one-slot-live-when-the-faults-end"),
        pytest.param(241, "replaced", 1, id="a-leader-is-forgotten-when-the-next-of-its-slot-dies-before-fencing-it"),
        pytest.param(452, "replaced", 1, id="the-same-with-members-that-back-off"),
    ],
)
def test_seed_that_failed_before(seed: int, scenario: str, members: int) -> None:
    run_seed(seed, scenario=scenario, members=members)


def test_a_member_mounts_while_a_candidate_repeats_its_write() -> None:
    run_seed(1109, scenario="reboots", members=4, seconds=150.0)


@pytest.mark.long
@pytest.mark.parametrize(("seed", "members"), [(1006, 2), (7147, 5)])
def test_a_node_writes_its_block_after_the_slot_has_moved_to_another_host(seed: int, members: int) -> None:
    run_seed(seed, scenario="changes", members=members, seconds=100.0)


def test_a_member_is_elected_and_deposed_by_one_input_and_its_elect_fails() -> None:
    run_seed(10221, scenario="changes", members=2, seconds=100.0)
