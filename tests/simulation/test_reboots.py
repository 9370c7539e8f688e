"""Hosts that reboot and prove that their mounts are dead (docs/internals/design.md#proof-of-death)."""

import pytest

from tests.simulation.faults import FaultKind
from tests.simulation.invariants import Violation
from tests.simulation.scene import Scene
from tests.simulation.world import Fencing

pytestmark = pytest.mark.parametrize("seed", range(5))


def fence_requests(scene: Scene) -> list[str]:
    return [line.text for line in scene.lines if line.text.startswith("fencing")]


@pytest.mark.parametrize("members", [1, 2, 3, 5])
def test_a_leader_that_reboots_is_not_fenced_and_not_awaited(seed: int, members: int) -> None:
    scene = Scene(seed, members=members)
    old = scene.lead()
    scene.fault(FaultKind.REBOOT, old.slot, 3.0)
    scene.until_other_serves(old, 3.0 + 2.0)
    assert fence_requests(scene) == []


def test_a_cluster_serves_after_a_power_failure_without_fencing(seed: int) -> None:
    scene = Scene(seed)
    old = scene.lead()
    scene.fencing = dict.fromkeys(scene.slots, Fencing.ABSENT)
    for slot in scene.slots:
        scene.fault(FaultKind.REBOOT, slot, 60.0 + 28.0 * scene.random.random())
    scene.until_other_serves(old, 88.0 + 2.0)
    assert fence_requests(scene) == []


def test_a_leader_that_stays_off_after_a_power_failure_is_fenced(seed: int) -> None:
    scene = Scene(seed)
    old = scene.lead()
    for slot in scene.slots:
        scene.fault(FaultKind.REBOOT, slot, 1e6 if slot == old.slot else 1.0)
    assert old.rid in scene.until_other_serves(old, 1.0 + 30.0 + 6.0).server.fenced


def test_a_survivor_does_not_wait_for_the_boot_of_the_leader(seed: int) -> None:
    scene = Scene(seed)
    old = scene.lead()
    scene.fault(FaultKind.REBOOT, scene.followers()[0].slot, 1.0)
    scene.fault(FaultKind.REBOOT, old.slot)
    scene.until_other_leads(old, 11.0)


def test_proof_of_death_for_one_node_does_not_hide_a_live_leader_in_the_slot(seed: int) -> None:
    scene = Scene(seed)
    old = scene.lead()
    scene.fencing = dict.fromkeys(scene.slots, Fencing.ABSENT)
    scene.fault(FaultKind.REPLACE, old.slot)
    scene.run(3.0)
    scene.fault(FaultKind.REBOOT, old.slot, 1.0)
    scene.run(30.0)
    assert scene.servers == [old]
    assert all(f"{old.rid:x}" in text for text in fence_requests(scene))


def test_a_false_proof_violates_an_invariant(seed: int) -> None:
    scene = Scene(seed)
    old = scene.lead()
    scene.proofs[old.slot].add(old.rid)
    scene.fault(FaultKind.REPLACE, old.slot)
    with pytest.raises(Violation, match="which is alive"):
        scene.run(1.0)
