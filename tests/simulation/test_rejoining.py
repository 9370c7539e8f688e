"""Fenced members that rejoin by themselves, with a second fault at each step (docs/internals/design.md#rejoining)."""

import math
from collections.abc import Callable

import pytest

from scoutfs.client import node_lifecycle
from scoutfs.client.node_lifecycle import Step, next_pause
from tests.budget import SEED, budget, soak
from tests.simulation import rejoining
from tests.simulation.faults import FaultKind
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.rejoining import RejoiningMount
from tests.simulation.scene import Scene

SEEDS = range(SEED, SEED + budget(1, 10))
LIMIT = 90.0
STEPS = Step.AWAIT_IO, Step.AWAIT_RECLAIM, Step.PAUSE, Step.REGISTER, Step.REPLACED


def cluster_of(seed: int) -> Scene:
    scene = Scene(seed, heartbeat_timeout=2.0, evicts=True, writers=0, spares=0, rejoins=True)
    scene.lead()
    return scene


def fence(scene: Scene, slot: int) -> RejoiningMount:
    """Cut a host off until its member is fenced."""
    scene.fault(FaultKind.ISOLATE, slot)
    scene.until(lambda: scene.rejoins.of(slot), LIMIT)
    scene.network.heal()
    return scene.rejoins.waiting[scene.disk.config.slots[slot]]


def leader_of(scene: Scene) -> SimulatedMember:
    return max(scene.members.values(), key=lambda member: (member in scene.leaders, member.term))


def await_service(scene: Scene, members: int) -> None:
    """Wait until the volume records exactly the running members, and one of them serves."""

    def serves() -> bool:
        rids = {member.rid for member in scene.members.values() if member.participates}
        return len(rids) == members and scene.serving_leader is not None and scene.recorded_nodes == rids

    scene.until(serves, LIMIT)


def leader_dies(scene: Scene, slot: int) -> None:
    dead = leader_of(scene).slot
    scene.fault(FaultKind.CRASH, dead)
    await_service(scene, 2)
    scene.start(dead)


def fenced_again(scene: Scene, slot: int) -> None:
    scene.fault(FaultKind.ISOLATE, slot)
    scene.until(lambda: slot in scene.members, LIMIT)
    assert fence(scene, slot).fences == 3


def lasting(kind: FaultKind) -> Callable[[Scene, int], None]:
    def strike(scene: Scene, slot: int) -> None:
        seconds = scene.random.uniform(0.5, 20.0)
        scene.fault(kind, slot, seconds)
        scene.run(seconds)

    return strike


KINDS = ("isolate", "outage", "pause", "crash", "reboot", "stalled disk", "write error", "storage hangs")
SECOND_FAULTS = {"leader dies": leader_dies, "fenced again": fenced_again} | {
    kind: lasting(FaultKind(kind)) for kind in KINDS
}
MOUNTED_AGAIN = ("crash", "reboot", "write error")
"""A real mount starts its member again after a failed BEGIN; the simulator makes a new mount for that."""


@pytest.mark.long
@soak
@pytest.mark.parametrize("fault", SECOND_FAULTS)
@pytest.mark.parametrize("step", [*STEPS, None], ids=lambda step: step.name if step else "new life")
def test_the_cluster_gets_its_full_strength_back_after_a_second_fault(step: Step | None, fault: str) -> None:
    for seed, leads in ((seed, leads) for seed in SEEDS for leads in (False, True)):
        scene = cluster_of(seed)
        slot = scene.followers()[0].slot
        # only a mount that is fenced again has a pause
        fence(scene, slot)
        await_service(scene, 3)
        if leads:
            scene.command(scene.changes.lead(slot))
            await_service(scene, 3)
        assert (scene.members[slot] is scene.serving_leader) == leads
        mount = fence(scene, slot)
        scene.until(lambda: mount.lifecycle.step is step or slot in scene.members, LIMIT)  # noqa: B023
        assert (slot in scene.members) == (step is None)
        SECOND_FAULTS[fault](scene, slot)
        await_service(scene, 3)
        assert scene.members[slot] is mount.node or fault in MOUNTED_AGAIN, f"seed {seed}"


@pytest.mark.long
def test_a_member_that_is_fenced_repeatedly_waits_longer_each_time() -> None:
    scene = cluster_of(0)
    slot = scene.followers()[0].slot
    for pause in (0, 2, 4, 8, 16, 32, 64, 120, 120):
        assert fence(scene, slot).lifecycle.pause == pause
        assert scene.until(lambda: slot in scene.members, 200.0) >= pause
    assert [next_pause(120.0, 10, lifetime) for lifetime in (599.0, 600.0)] == [120.0, 0.0]


def test_a_node_does_not_take_a_slot_that_was_removed_in_the_meantime() -> None:
    scene = cluster_of(0)
    slot = scene.followers()[0].slot
    fence(scene, slot)
    scene.fault(FaultKind.PAUSE, slot, 20.0)
    scene.run(5.0)
    scene.fault(FaultKind.REMOVE, slot)
    scene.until(lambda: not scene.rejoins.waiting, LIMIT)
    assert slot not in {*scene.disk.config.slots, *scene.members}


def test_without_the_wait_for_old_io_a_write_of_the_fenced_node_lands(monkeypatch: pytest.MonkeyPatch) -> None:
    def fence_often() -> None:
        for seed in range(20):
            scene = cluster_of(seed)
            fence(scene, scene.followers()[0].slot)
            scene.run(rejoining.LATE_WRITE)

    monkeypatch.setitem(node_lifecycle._AFTER, Step.STOP_WRITERS, Step.VACATE)
    with pytest.raises(Violation, match="J1"):
        fence_often()


def test_without_a_limit_on_the_wait_for_the_reclaim_no_leader_is_elected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_lifecycle, "VOTE_TIMEOUT", math.inf)
    scene = cluster_of(0)
    mount = fence(scene, scene.followers()[0].slot)
    scene.fault(FaultKind.CRASH, leader_of(scene).slot)
    scene.run(LIMIT)
    assert (mount.lifecycle.step, scene.leaders) == (Step.AWAIT_RECLAIM, [])
