"""Faults of all hosts, and members that leave: the cluster goes on by itself, and no healthy host is fenced."""

from itertools import permutations
from random import Random

import pytest

from tests.budget import SEED, budget, soak
from tests.simulation.cluster import links_between
from tests.simulation.faults import FaultKind
from tests.simulation.scene import Scene


def is_served(scene: Scene) -> bool:
    return scene.serving_leader is not None


def leave(scene: Scene, *slots: int) -> None:
    for slot in slots:
        scene.members[slot].unmount()
    scene.until(lambda: not any(slot in scene.members for slot in slots), 1.0)


@pytest.mark.long
@soak
@pytest.mark.parametrize("kind", [FaultKind.OUTAGE, FaultKind.STORAGE_FAILS, FaultKind.STORAGE_HANGS])
def test_a_fault_on_all_hosts_clears_without_fencing(kind: FaultKind) -> None:
    for seed in range(SEED, SEED + budget(8, 2000)):
        random = Random(seed)
        scene = Scene(seed, members=random.choice((3, 5)), heartbeat_timeout=random.choice((2.0, 10.0)), evicts=True)
        scene.lead()
        if random.random() < 0.3:
            leave(scene, scene.followers()[0].slot)
        mounted = list(scene.members.values())
        seconds = random.uniform(0.1, random.choice((3.0, 40.0)))
        scene.fault(kind, seconds=seconds, amount=random.random())
        scene.run(seconds)
        scene.until(lambda scene=scene: is_served(scene), 12.0)
        scene.run(20.0)
        assert is_served(scene), seed
        assert all(member.participates for member in mounted), seed


@pytest.mark.parametrize("late", range(3))
def test_the_ports_of_a_switch_may_return_one_after_the_other(late: int) -> None:
    scene = Scene(1, evicts=True)
    scene.lead()
    mounted = list(scene.members.values())
    scene.fault(FaultKind.OUTAGE, seconds=30.0)
    scene.fault(FaultKind.ISOLATE, late, 38.0)
    scene.run(70.0)
    assert is_served(scene)
    assert all(member.participates for member in mounted)


def test_a_leader_without_a_majority_does_not_fence_the_member_that_is_alive() -> None:
    scene = Scene(1, evicts=True)
    leader = scene.lead()
    dead, alive = scene.followers()
    dead.crash()
    scene.fault(FaultKind.OUTAGE, seconds=40.0)
    scene.run(60.0)
    assert (scene.serving_leader, alive.participates) == (leader, True)
    assert scene.block(leader).mark.fenced == {dead.rid}


@pytest.mark.parametrize("role", ["follower", "leader"])
def test_a_single_member_that_is_cut_off_is_fenced_within_the_target(role: str) -> None:
    scene = Scene(1, evicts=True, fence_time=(0.01, 0.02))
    leader = scene.lead()
    victim = leader if role == "leader" else scene.followers()[0]
    scene.fault(FaultKind.ISOLATE, victim.slot)
    scene.until(lambda: not victim.alive, 15.0)
    scene.run(20.0)
    assert len(scene.members) == 2


def test_a_leader_whose_followers_are_powered_off_continues_alone() -> None:
    scene = Scene(1, evicts=True, fence_time=(0.01, 0.02))
    leader = scene.lead()
    followers = scene.followers()
    for follower in followers:
        follower.crash()
    scene.until(lambda: scene.block(leader).mark.fenced == {follower.rid for follower in followers}, 15.0)
    leader.server.fail()
    scene.run(2.0)
    assert scene.serving_leader is leader


@pytest.mark.parametrize("kind", [FaultKind.WRITE_ERROR, FaultKind.STALLED_DISK])
def test_another_member_takes_over_from_a_leader_that_loses_its_storage(kind: FaultKind) -> None:
    scene = Scene(1)
    old = scene.lead()
    scene.fault(kind, old.slot)
    if kind is FaultKind.WRITE_ERROR:
        old.server.fail()
    new = scene.until_other_serves(old, 20.0)
    assert old.rid in new.server.fenced or scene.block(old).leader is None, "a failed STOP may reach the disk"


@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_members_leave_in_any_order_and_return(order: tuple[int, int, int]) -> None:
    scene = Scene(1)
    scene.lead()
    for slot in order[:2]:
        leave(scene, slot)
        scene.until(lambda: is_served(scene), 2.0)
    scene.start(order[0])
    scene.run(0.02)
    leave(scene, order[2])
    scene.until(lambda: is_served(scene), 2.0)
    leave(scene, order[0])
    scene.start(order[1])
    scene.run(30.0)
    assert not scene.leaders, "the first mount after the last one waits for a second"
    assert not any("fencing" in line.text for line in scene.lines)


@pytest.mark.parametrize("members", [3, 5])
def test_all_members_but_a_follower_leave_together(members: int) -> None:
    scene = Scene(1, members=members)
    leader = scene.lead()
    last, *others = scene.followers()
    leave(scene, leader.slot, *(member.slot for member in others))
    scene.until(lambda: scene.serving_leader is last, 2.0)


def test_a_fenced_member_is_not_needed_for_the_hand_over() -> None:
    scene = Scene(1, evicts=True)
    leader = scene.lead()
    dead, last = scene.followers()
    dead.crash()
    scene.run(15.0)
    leave(scene, leader.slot)
    scene.until(lambda: scene.serving_leader is last, 2.0)


def test_the_hand_over_does_not_depend_on_the_resignation() -> None:
    scene = Scene(1)
    leader = scene.lead()
    scene.fault(FaultKind.MUTE, leader.slot)
    leave(scene, leader.slot)
    scene.until(lambda: is_served(scene), 2.5)


def test_the_successor_dies_during_the_hand_over() -> None:
    scene = Scene(1, members=5)
    leader = scene.lead()
    leave(scene, scene.followers()[0].slot, leader.slot)
    scene.until(lambda: bool(scene.leaders), 2.0)
    (successor,) = scene.leaders
    successor.crash()
    scene.until_other_serves(successor, 20.0)


def test_two_members_that_remain_need_each_others_votes() -> None:
    scene = Scene(1)
    leave(scene, scene.lead().slot)
    scene.network.cut(links_between(scene.slots, scene.slots))
    scene.run(30.0)
    assert not scene.leaders


def test_a_kernel_module_member_keeps_the_majority_of_all_slots_in_force() -> None:
    scene = Scene(1, members=5, originals=frozenset({0}))
    scene.lead()
    leave(scene, 2, 3, 4)
    for member in scene.servers:
        member.server.fail()
    scene.run(30.0)
    assert not scene.leaders
