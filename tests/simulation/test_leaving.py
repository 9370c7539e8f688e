"""Members that ask their server before they leave.  The cluster asserts L1 to L3 of `tests.simulation.departures`."""

from collections.abc import Callable
from itertools import permutations
from random import Random

import pytest

from scoutfs.format.quorum import Event
from scoutfs.server.clients import Clients
from tests.budget import SEED, budget, soak
from tests.simulation.faults import SCENARIOS, FaultKind, inject, random_faults
from tests.simulation.member import SimulatedMember
from tests.simulation.scene import Scene


def started(seed: int = 1, members: int = 3) -> tuple[Scene, SimulatedMember]:
    scene = Scene(seed, members=members, evicts=True, writers=2, fence_time=(0.01, 0.02))
    return scene, scene.lead()


def leave(scene: Scene, *members: SimulatedMember, seconds: float = 10.5) -> float:
    """Return the seconds until the members have left cleanly."""
    for member in members:
        scene.fault(FaultKind.UNMOUNT, member.slot)
    took = scene.until(lambda: not any(member.alive for member in members), seconds)
    assert not any(scene.block(member).may_be_running or scene.block(member).leader for member in members)
    return took


def fenced_alive(scene: Scene) -> list[int]:
    """Return the slots of live mounts that were fenced, unless a fault had ended their agent without a STOP."""
    last: dict[int, str] = {}
    fenced = []
    for line in scene.lines:
        if line.kind == "mount":
            if line.text.startswith("is fenced") and not last[line.slot].startswith("has failed"):
                fenced.append(line.slot)
            last[line.slot] = line.text
    return fenced


def all_write(scene: Scene) -> bool:
    """Return True if a server runs that has recovered all locks, and has recorded no dead member."""
    live = {member.rid for member in scene.members.values()}
    has_recovered = scene.serving_leader is not None and scene.departures.recorded_members == live
    return has_recovered and all(writer.has_transaction for writer in scene.departures.writers)


def leader_leaves_after_a_death(seed: int = 1, members: int = 3) -> None:
    scene, leader = started(seed, members)
    for follower in scene.followers()[: (members - 1) // 2]:
        scene.fault(FaultKind.CRASH, follower.slot)
    scene.run(scene.random.random())
    leave(scene, leader)
    scene.run(6.0)
    scene.until(lambda: all_write(scene), 10.0)
    assert fenced_alive(scene) == []


def leader_leaves_after_a_cut() -> None:
    scene, leader = started()
    cut, _ = scene.followers()
    scene.fault(FaultKind.ISOLATE, cut.slot)
    leave(scene, leader, seconds=13.0)
    assert fenced_alive(scene) == [cut.slot], "the leader has not fenced the member that is cut off"
    scene.until(lambda: all_write(scene), 2.0)


def last_member_leaves(seed: int = 1) -> None:
    scene, leader = started(seed, members=1)
    leave(scene, leader)
    assert not any(writer.has_transaction for writer in scene.departures.writers)


def last_member_leaves_a_stuck_writer() -> None:
    scene, leader = started(members=1)
    scene.departures.writers[0].is_stuck = True
    leave(scene, leader)
    assert [writer.has_transaction for writer in scene.departures.writers] == [True, False]


@pytest.mark.parametrize("members", [3, 5])
@pytest.mark.parametrize("seed", range(3))
def test_a_leader_leaves_just_after_members_have_died(seed: int, members: int) -> None:
    leader_leaves_after_a_death(seed, members)


@pytest.mark.parametrize("case", [leader_leaves_after_a_cut, last_member_leaves, last_member_leaves_a_stuck_writer])
def test_a_leader_without_a_successor_leaves(case: Callable[[], None]) -> None:
    case()


def test_a_member_whose_unmount_fails_before_any_server_runs_greets_no_later_one() -> None:
    scene = Scene(1, members=3, evicts=True, writers=2)
    scene.start_all()
    scene.run(0.1)
    leaving = scene.members[2]
    scene.fault(FaultKind.STORAGE_FAILS, seconds=15.0)
    scene.run(1.0)
    scene.fault(FaultKind.UNMOUNT, leaving.slot)
    scene.run(30.0)
    assert scene.serving_leader is not None
    assert leaving.rid not in scene.departures.recorded_members


@pytest.mark.parametrize("gap", [0.0, 0.3, 2.0])
@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_members_leave_in_any_order(order: tuple[int, ...], gap: float) -> None:
    scene, _ = started()
    *first, last = (scene.members[slot] for slot in order)
    for member in first:
        scene.fault(FaultKind.UNMOUNT, member.slot)
        scene.run(gap)
    leave(scene, *first, last)
    assert not any(writer.has_transaction for writer in scene.departures.writers)
    assert not any("fenc" in line.text for line in scene.lines)


def test_the_successor_leaves_too_while_the_leader_steps_down() -> None:
    scene, leader = started()
    dead, other = scene.followers()
    scene.fault(FaultKind.CRASH, dead.slot)
    scene.fault(FaultKind.UNMOUNT, leader.slot)
    scene.until(lambda: not scene.leaders, 4.0)
    leave(scene, leader, other, seconds=6.5)


def test_a_follower_with_a_higher_term_succeeds_the_leader_immediately() -> None:
    scene, leader = started(members=2)
    (follower,) = scene.followers()
    # as after an isolation: the follower has a greater term, and has not timed out since
    scene.fault(FaultKind.CRASH, follower.slot, 0.5)
    block = scene.block(follower)
    scene.disk.blocks[follower.slot] = block.updated(Event.TERM, follower.rid, leader.term + 1, 0)
    scene.proofs[follower.slot].add(follower.rid)
    scene.run(3.0)
    leave(scene, leader)
    scene.until(lambda: all_write(scene), 1.0)


must_step_down = Clients.must_step_down
NEVER = property(lambda clients: False, lambda clients, value: None)


@pytest.mark.parametrize(
    ("rule", "without", "case", "fault"),
    [
        ("must_step_down", lambda *_: False, leader_leaves_after_a_death, "L1"),
        ("_has_successor", lambda _: True, leader_leaves_after_a_death, "L3"),
        ("_successors", lambda clients: set(clients.staying_members()), leader_leaves_after_a_death, "L3"),
        (
            "must_step_down",
            lambda clients, now, _: must_step_down(clients, now, lambda _: True),
            leader_leaves_after_a_cut,
            "has not fenced",
        ),
        ("is_closing", NEVER, last_member_leaves, "L2"),
        ("_is_closed", lambda clients, *_: clients.is_closing, last_member_leaves, "L2"),
        ("_is_closed", lambda *_: False, last_member_leaves, "L1"),
        (
            "_is_closed",
            lambda clients, _, committed: len(committed) == 2,
            last_member_leaves_a_stuck_writer,
            "L1",
        ),
    ],
)
def test_removing_a_rule_exposes_its_fault(
    monkeypatch: pytest.MonkeyPatch, rule: str, without: object, case: Callable[[], None], fault: str
) -> None:
    monkeypatch.setattr(Clients, rule, without)
    with pytest.raises(AssertionError, match=fault):
        case()


@pytest.mark.long
@soak
def test_after_random_faults_all_nodes_write_and_then_leave() -> None:
    for seed in range(SEED, SEED + budget(8, 1000)):
        random = Random(seed)
        scene, _ = started(seed, random.choice((1, 3, 4, 5)))
        faults = random_faults(random, SCENARIOS["leaving"], scene.slots, 60.0)
        inject(scene, faults)
        scene.run(max([60.0, *(fault.at + fault.seconds for fault in faults)]))
        scene.settle()
        assert scene.run_until(lambda scene=scene: all_write(scene), 20.0), seed
        if len(scene.slots) > 1 and random.random() < 0.5:
            scene.fault(FaultKind.CRASH, scene.followers()[0].slot)
        for member in random.sample(list(scene.members.values()), len(scene.members)):
            scene.fault(FaultKind.UNMOUNT, member.slot)
            scene.run(random.expovariate(0.5))
        assert scene.run_until(lambda scene=scene: not scene.members, 10.0), seed
        assert not any(writer.has_transaction for writer in scene.departures.writers), seed
        assert fenced_alive(scene) == [], seed
