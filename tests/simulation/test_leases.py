"""Leases in a cluster with drifting clocks: they end in time, and each part of their rule is needed.

The scenario "leases" of `test_random_runs.py` checks the invariant E1 under random faults.
"""

from collections.abc import Callable
from typing import Any

import pytest

from scoutfs.fencing.leases import DRIFT, LENGTH
from scoutfs.format.mark import Doubt, LeaseTerms
from scoutfs.format.message import Message, MessageType
from scoutfs.quorum import leadership, suspicion
from scoutfs.quorum.campaign import Campaign
from scoutfs.quorum.own_block import QuorumBlockUpdates
from scoutfs.quorum.status import Role
from tests.simulation import leases, server
from tests.simulation.faults import FaultKind
from tests.simulation.invariants import Violation
from tests.simulation.member import SimulatedMember
from tests.simulation.scene import Scene

SEEDS = range(4)
SETTLED = 7.0
"""Seconds after which only the leases of a new leader can run, and it has recorded that."""


def cluster(seed: int, timeout: float = 2.0, **config: Any) -> Scene:
    drift = DRIFT / (2 + DRIFT)
    return Scene(seed, heartbeat_timeout=timeout, clock_drift=drift, fence_time=(0.0, 0.1), leases=True, **config)


def until_reclaim(scene: Scene) -> float:
    """Return the seconds until a new server may reclaim the mounts of earlier ones."""
    return scene.until(lambda: scene.lines[-1].time == scene.now and "may reclaim" in scene.lines[-1].text, 40.0)


def has_lease(scene: Scene, leader: SimulatedMember) -> bool:
    return scene.invariants.lease_ends[leader.server.term] > scene.now


@pytest.mark.parametrize("fault", [FaultKind.CRASH, FaultKind.ISOLATE])
@pytest.mark.parametrize("timeout", [2.0, 3.0, 10.0])
def test_the_leases_of_a_lost_leader_end_with_the_election(timeout: float, fault: FaultKind) -> None:
    for seed in SEEDS:
        scene = cluster(seed, timeout)
        scene.fault(fault, scene.lead(calm=SETTLED).slot)
        assert until_reclaim(scene) < timeout + 1.35


@pytest.mark.parametrize("members", [2, 3])
def test_a_follower_that_is_cut_off_interrupts_no_lease(members: int) -> None:
    for seed in SEEDS:
        scene = cluster(seed, members=members)
        leader = scene.lead(calm=SETTLED + seed / 4)
        scene.fault(FaultKind.ISOLATE, scene.followers()[0].slot)
        assert not scene.run_until(lambda: not has_lease(scene, leader), 10.0)  # noqa: B023


@pytest.mark.parametrize(("timeout", "seconds"), [(2.0, 1.15), (10.0, 5.5)])
def test_a_short_loss_of_heartbeats_interrupts_no_lease(timeout: float, seconds: float) -> None:
    for seed in SEEDS:
        scene = cluster(seed, timeout)
        leader = scene.lead(calm=SETTLED + seed / 4)
        scene.fault(FaultKind.OUTAGE, seconds=seconds)
        assert not scene.run_until(lambda: not has_lease(scene, leader), 15.0)  # noqa: B023


def test_a_leader_continues_if_its_doubters_elect_no_successor() -> None:
    scene = cluster(1)
    leader = scene.lead(calm=SETTLED)
    scene.fault(FaultKind.OUTAGE)
    scene.run(6.0)
    assert not scene.run_until(lambda: not has_lease(scene, leader), 20.0)


# -- mistakes ----------------------------------------------------------------------------------------------------------


def leader_crashes(scene: Scene) -> None:
    scene.lead(calm=SETTLED).crash()


def cut_off_leader_has_answered(scene: Scene) -> None:
    leader = scene.lead(calm=SETTLED)
    scene.fault(FaultKind.OUTAGE, seconds=9.0)
    scene.fault(FaultKind.ISOLATE, leader.slot)


def leader_crashes_after_a_withdrawn_doubt(scene: Scene) -> None:
    leader = scene.lead(calm=SETTLED)
    scene.fault(FaultKind.MUTE, leader.slot, 1.3)
    scene.run(4.0)
    leader.crash()


def doubts_are_written_late(scene: Scene) -> None:
    scene.lead(calm=SETTLED).crash()
    for slot in scene.members:
        scene.fault(FaultKind.SLOW_DISK, slot, 1.4)


def short_leases_follow_long_ones(scene: Scene) -> None:
    """The successor of a leader with long leases crashes as soon as it serves."""
    scene.start_all()
    scene.run(0.1)
    for member in scene.members.values():
        member.set_heartbeat_timeout(10.0)
    first = scene.lead(calm=SETTLED)
    for member in scene.members.values():
        member.set_heartbeat_timeout(2.0)
    first.hand_over(scene.followers()[0].slot)
    second = scene.until_other_serves(first, 5.0)
    scene.run(0.05)
    second.crash()


def doubter_misses_a_leader(scene: Scene) -> None:
    """It wins later, with a doubt of the first leader."""
    first = scene.lead(calm=SETTLED)
    doubter = scene.followers()[0]
    scene.fault(FaultKind.ISOLATE, doubter.slot, 16.0)
    first.crash()
    second = scene.until_other_serves(first, 5.0)
    scene.run(12.0)
    second.crash()
    for member in scene.followers():
        if member is not doubter:
            member.set_heartbeat_timeout(60.0)
            scene.network.send(second.slot, member.slot, Message(second.term, MessageType.HEARTBEAT, second.slot))
    scene.run_until(lambda: doubter.role is Role.LEADER, 20.0)


def take_for_doubted(patch: pytest.MonkeyPatch, doubt: Callable[[Doubt, LeaseTerms], Doubt]) -> None:
    """Let successors adapt their doubts to the terms that they find."""

    def end(blocks: Any, slot: int, elected: float, held: Any, now: float) -> float:
        terms = suspicion.last_terms({nr: block for nr, block in blocks.items() if nr != slot})
        held = held._replace(doubt=doubt(held.doubt, terms)) if held and terms else held
        return suspicion.earlier_leases_end(blocks, slot, elected, held, now)

    patch.setattr(server, "earlier_leases_end", end)


def server_ignores_doubts(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(suspicion.DoubtCheck, "passes", lambda *_: True)


def server_ignores_its_terms(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leases, "lease_length", lambda *_: LENGTH)


def successor_ignores_answers(patch: pytest.MonkeyPatch) -> None:
    take_for_doubted(patch, lambda doubt, terms: doubt._replace(answers=terms.answers))


def successor_ignores_the_term(patch: pytest.MonkeyPatch) -> None:
    take_for_doubted(patch, lambda doubt, terms: doubt._replace(term=terms.term))


def leader_forgets_earlier_leases(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(leadership, "outlasted", lambda _: 0.0)
    patch.setattr(leadership, "first_terms", lambda term, timeout: LeaseTerms(term, *[min(int(timeout), 4) * 1000] * 2))


def withdrawn_doubt_keeps_its_age(patch: pytest.MonkeyPatch) -> None:
    end_doubt = QuorumBlockUpdates.end_doubt

    def keep_age(self: QuorumBlockUpdates, now: float) -> Any:
        since, held = self.doubted_at, end_doubt(self, now)
        self.doubted_at = since
        return held

    patch.setattr(QuorumBlockUpdates, "end_doubt", keep_age)


def doubt_counts_before_it_is_durable(patch: pytest.MonkeyPatch) -> None:
    show_life = Campaign._show_life

    def count_at_once(self: Any, blocks: Any, now: float) -> None:
        show_life(self, blocks, now)
        if self._block.doubt is not None:
            self._block.doubted_at = min(self._block.doubted_at, now)

    patch.setattr(Campaign, "_show_life", count_at_once)


def violates(story: Callable[[Scene], None], members: int, seed: int) -> bool:
    scene = cluster(seed, members=members)
    try:
        story(scene)
        scene.run(20.0)
    except Violation as violation:
        if violation.invariant != "E1":
            raise
        return True
    return False


@pytest.mark.long
@pytest.mark.parametrize(
    ("mistake", "story", "members"),
    [
        (server_ignores_doubts, leader_crashes, 3),
        (server_ignores_its_terms, leader_crashes, 2),
        (successor_ignores_answers, cut_off_leader_has_answered, 3),
        (successor_ignores_the_term, doubter_misses_a_leader, 5),
        (leader_forgets_earlier_leases, short_leases_follow_long_ones, 3),
        (withdrawn_doubt_keeps_its_age, leader_crashes_after_a_withdrawn_doubt, 3),
        (doubt_counts_before_it_is_durable, doubts_are_written_late, 3),
    ],
)
def test_the_invariant_detects_an_injected_bug(
    mistake: Callable[[pytest.MonkeyPatch], None],
    story: Callable[[Scene], None],
    members: int,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    assert not any(violates(story, members, seed) for seed in SEEDS)
    mistake(monkeypatch)
    assert any(violates(story, members, seed) for seed in range(40))
