"""Our members beside a leader of the original (spec 07 §9.2)."""

import pytest

from scoutfs.format.members import MembersOutcome
from tests.simulation.faults import FaultKind
from tests.simulation.member import SimulatedMember
from tests.simulation.scene import Scene

SEEDS = range(5)


def led_by_original(seed: int, members: int, originals: int = 1, **config: int) -> tuple[Scene, SimulatedMember]:
    """Return a cluster whose first slots are of the original, and the one of them that has just begun to serve."""
    scene = Scene(seed, members=members, originals=frozenset(range(originals)), **config)
    for slot in range(originals):
        scene.start(slot)
    scene.run(0.2)
    scene.start_all()
    scene.until(lambda: scene.serving_leader is not None, 5.0)
    leader = scene.serving_leader
    assert leader is not None
    assert leader.original
    return scene, leader


def fences(scene: Scene) -> list[str]:
    return [line.text for line in scene.lines if line.text.startswith("fencing")]


@pytest.mark.long
@pytest.mark.parametrize(("members", "originals"), [(2, 1), (3, 1), (4, 1), (5, 1), (7, 1)])
@pytest.mark.parametrize("seed", SEEDS)
def test_our_first_member_replaces_a_kernel_module_leader_in_one_election(
    seed: int, members: int, originals: int
) -> None:
    scene, old = led_by_original(seed, members, originals)
    term = old.term
    scene.until(lambda: not old.server.served or old not in scene.servers, 6.0)
    scene.run(0.5)
    assert scene.serving_leader is scene.members[originals]
    scene.run(20.0)
    assert ([member.term for member in scene.members.values()], fences(scene)) == ([term + 1] * members, [])


@pytest.mark.parametrize("seed", SEEDS)
def test_a_dead_member_only_delays_the_next_one(seed: int) -> None:
    scene, old = led_by_original(seed, 3)
    scene.members[1].crash()
    assert scene.until_other_serves(old, 12.0) is scene.members[2]


@pytest.mark.parametrize("members", [2, 3])
def test_a_leader_that_receives_nothing_from_the_challenger_stays(members: int) -> None:
    scene, leader = led_by_original(1, members)
    for slot in range(1, members):
        scene.fault(FaultKind.CUT, slot, peer=leader.slot)
    scene.run(60.0)
    assert (scene.servers, fences(scene)) == ([leader], [])
    assert any("asking the kernel module" in text for text in scene.texts(1, "log"))


def test_a_member_whose_server_fails_challenges_with_backoff() -> None:
    scene, _ = led_by_original(1, 2)
    ours = scene.members[1]
    while scene.run_until(lambda: ours in scene.servers, 200.0 - scene.now):
        ours.server.fail("fails")
        scene.run(1.0)
    assert 3 <= sum("asking the kernel module" in text for text in scene.texts(1, "log")) <= 6


@pytest.mark.parametrize("seed", SEEDS)
def test_a_hand_over_skips_the_kernel_module_member(seed: int) -> None:
    scene, old = led_by_original(seed, 3, spares=0)
    first = scene.until_other_serves(old, 7.0)
    scene.run(1.0)
    term = first.term
    assert scene.command(scene.changes.lead(2)).outcome is MembersOutcome.DONE
    assert (scene.serving_leader, scene.members[2].term, fences(scene)) == (scene.members[2], term + 1, [])
