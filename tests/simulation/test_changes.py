"""Live changes of the members, two hosts, and take-overs in a simulated cluster (spec 07 §4, §5)."""

from random import Random

import pytest

from scoutfs.format.members import MembersOutcome
from tests.budget import SEED, budget, soak
from tests.simulation.cluster import links_between
from tests.simulation.disk import address_of
from tests.simulation.faults import FaultKind
from tests.simulation.member import SimulatedMember
from tests.simulation.scene import Scene

pytestmark = soak

TRIES = range(SEED, SEED + budget(10, 1000))
FEW_TRIES = TRIES[: budget(3, 200)]


def new_scene(seed: int, members: int, spares: int = 0) -> Scene:
    return Scene(seed, members=members, spares=spares, heartbeat_timeout=(2.0, 10.0)[seed % 2], clock_drift=0.0005)


def led(seed: int, members: int) -> tuple[Scene, SimulatedMember]:
    """Return a cluster and its leader, at a random phase of its polls; `elections` counts from then."""
    scene = new_scene(seed, members)
    scene.start_all()
    scene.run(1.0)
    leader = scene.lead(calm=0.5 + Random(seed).random())
    scene.elections = 0
    return scene, leader


def fences(scene: Scene) -> list[str]:
    return [line.text for line in scene.lines if line.text.startswith("fencing")]


def test_a_cluster_grows_replaces_every_host_and_shrinks_without_fencing() -> None:
    steps = [dict.fromkeys(range(count), 0) for count in (2, 3, 4, 5)]
    steps += [{slot: int(slot <= last) for slot in range(5)} for last in range(5)]
    steps += [dict.fromkeys(range(first, 5), 1) for first in (1, 2, 3, 4)]
    for seed in FEW_TRIES:
        scene = new_scene(seed, 1, spares=4)
        scene.lead(calm=0.3)
        for hosts in steps:
            begun, slots = scene.now, {slot: address_of(slot, host) for slot, host in hosts.items()}
            assert scene.command(scene.changes.change(slots)).outcome is MembersOutcome.DONE, seed
            assert scene.now - begun < 3.0, seed
            scene.start_all()
            scene.until(lambda scene=scene: scene.is_whole, 2.0)
            scene.run(0.3)
        assert (scene.serving_leader, fences(scene)) == (scene.members[4], []), seed


def test_a_successor_whose_server_has_failed_before_does_not_back_off() -> None:
    for seed in FEW_TRIES:
        scene = new_scene(seed, 2)
        successor = scene.start(0)
        for _ in range(5):
            scene.until(lambda scene=scene: bool(scene.servers), 10.0)
            successor.server.fail()
        scene.run(0.5)
        assert scene.lead() is not successor, seed
        begun = scene.now
        assert scene.command(scene.changes.lead(0)).outcome is MembersOutcome.DONE, seed
        assert scene.now - begun < 2.0, seed


# -- two hosts ---------------------------------------------------------------------------------------------------------


def test_a_follower_that_loses_its_network_leaves_the_leader_of_two_alone() -> None:
    for seed in TRIES:
        scene, leader = led(seed, 2)
        links = [[(0, 1), (1, 0)], [(leader.slot, 1 - leader.slot)]][seed // 2 % 2]
        scene.network.cut(links)
        scene.run(Random(seed).uniform(12.0, 30.0))
        scene.network.mend(links)
        scene.run(2.0)
        assert (scene.serving_leader, scene.elections, fences(scene)) == (leader, 0, []), seed


@pytest.mark.parametrize("has_network", [True, False])
def test_two_members_that_start_together_do_not_fence_each_other(has_network: bool) -> None:
    """In every other try, both disks stall until the same moment, so that both are elected in one term."""
    for seed in TRIES:
        scene = new_scene(seed, 2)
        scene.network.cut([] if has_network else links_between([0], [1]))
        scene.start_all()
        scene.run(0.2)
        if seed // 2 % 2:
            scene.fault(FaultKind.STORAGE_HANGS, seconds=0.3)
        scene.run(20.0)
        assert scene.serving_leader is not None, seed
        assert (len(scene.members), fences(scene)) == (2, []), seed


@pytest.mark.parametrize("leader_dies", [True, False])
def test_one_of_two_members_continues_when_the_other_dies(leader_dies: bool) -> None:
    """In every other try, the network has failed before."""
    for seed in TRIES:
        scene, leader = led(seed, 2)
        (follower,) = scene.followers()
        if seed // 2 % 2:
            scene.fault(FaultKind.OUTAGE)
            scene.run(Random(seed).uniform(0.0, 12.0))
        lost, survivor = (leader, follower) if leader_dies else (follower, leader)
        lost.crash()
        scene.run(max(scene.config.heartbeat_timeout, 4.0) + 6.0)
        assert (scene.serving_leader, scene.elections) == (survivor, leader_dies), seed


# -- take-overs --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("cut_for", [None, 0.0, 15.0])
def test_a_take_over_is_refused_while_the_leader_is_alive(cut_for: float | None) -> None:
    for seed in FEW_TRIES:
        scene, leader = led(seed, 3)
        member = scene.followers()[0]
        if cut_for is not None:
            scene.fault(FaultKind.ISOLATE, member.slot)
            scene.run(cut_for + 0.001)
        evidence = "its heartbeats are arriving" if cut_for is None else "it is still writing its quorum block"
        assert scene.command(scene.changes.take_over(member)) == (
            MembersOutcome.REFUSED,
            f"the leader is alive: {evidence}",
        ), seed
        scene.run(15.0)
        assert (scene.serving_leader, scene.elections, scene.disk.config.version) == (leader, 0, 1), seed


@pytest.mark.parametrize(("members", "survivors"), [(3, 1), (5, 2)])
def test_survivors_take_over_after_the_loss_of_a_majority(members: int, survivors: int) -> None:
    for seed in FEW_TRIES:
        scene, leader = led(seed, members)
        staying = scene.followers()[:survivors]
        for member in [leader, *scene.followers()[survivors:]]:
            member.crash()
        scene.run(Random(seed).uniform(0.01, 30.0))
        assert not scene.leaders
        assert scene.command(scene.changes.take_over(staying[0])).outcome is MembersOutcome.DONE, seed
        scene.run(3.0)
        assert (scene.serving_leader, scene.is_whole, list(scene.members.values())) == (staying[0], True, staying), seed
        assert leader.rid in staying[0].server.fenced


def test_take_overs_on_both_sides_of_a_split_leave_one_server_and_fence_only_the_dead() -> None:
    """If both are elected in one term, neither serves, and the command has to be repeated."""
    for seed in FEW_TRIES:
        scene, leader = led(seed, 3)
        sides = scene.followers()
        leader.crash()
        scene.fault(FaultKind.OUTAGE)
        scene.run(Random(seed).uniform(0.01, 15.0))
        for member in sides:
            scene.changes.start(scene.changes.take_over(member))
        scene.until(lambda scene=scene: not scene.changes.running, 90.0)
        if not scene.servers:
            scene.command(scene.changes.take_over(sides[0]))
        assert all(f"{leader.rid:x}" in text for text in fences(scene)), seed
        assert len(scene.servers) == 1, seed
        scene.settle()
