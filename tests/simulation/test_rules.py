"""Rules of our election in a cluster: without a rule the fault that it prevents appears, with the rule it does not.

Spec 07 §10 explains the rules.  A scenario returns True if the fault appears; a violated
invariant counts as well.  If other rules would hide the fault, the scenario runs without them.
"""

from collections.abc import Callable
from typing import Any

import pytest

from scoutfs.format.message import Message, MessageType
from scoutfs.format.quorum import Event
from scoutfs.quorum.led_server import ServerStatus
from scoutfs.quorum.status import Role
from tests.mutants.in_process import named_rules, without
from tests.simulation.cluster import links_between
from tests.simulation.config import STRICT_SERVER_RULES, ServerRules
from tests.simulation.disk import address_of
from tests.simulation.faults import FaultKind
from tests.simulation.invariants import Violation
from tests.simulation.measure import isolation_return
from tests.simulation.member import SimulatedMember
from tests.simulation.scene import LONG, Scene
from tests.simulation.world import Fencing

Scenario = Callable[..., bool]
SEEDS = range(12)
EVERY, SOME = 1.0, 1 / len(SEEDS)

SCENARIOS: dict[str, tuple[Scenario, float, float]] = {}
"""By rule: its scenario, the minimum share of seeds with the fault without the rule, and the maximum with it."""


def scenario(rule: str, without_it: float = EVERY, with_it: float = 0.0) -> Callable[[Scenario], Scenario]:
    def register(function: Scenario) -> Scenario:
        SCENARIOS[rule] = (function, without_it, with_it)
        return function

    return register


def share_that_shows(function: Scenario, **rules: Any) -> float:
    shown = 0
    for seed in SEEDS:
        try:
            shown += function(seed, **rules)
        except Violation:
            shown += 1
    return shown / len(SEEDS)


RULES = [*named_rules(), *ServerRules._fields]


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_a_rule_prevents_its_fault(rule: str) -> None:
    function, _, most = SCENARIOS[rule]
    assert share_that_shows(function) <= most


@pytest.mark.long
@pytest.mark.parametrize("rule", RULES)
def test_the_fault_appears_without_its_rule(rule: str) -> None:
    function, least, _ = SCENARIOS[rule]
    if rule in ServerRules._fields:
        assert share_that_shows(function, server_rules=STRICT_SERVER_RULES._replace(**{rule: False})) >= least
    else:
        with without(rule):
            assert share_that_shows(function) >= least


# -- two candidates of one term ----------------------------------------------------------------------------------------


RIVALS_STAY = STRICT_SERVER_RULES._replace(yield_to_rival=False)


def two_candidates(seed: int, *, voter: bool = True, **config: Any) -> Scene:
    """Let slots 0 and 1 request votes of term 1 together: their disks stall during the read; no datagram arrives.

    The third, if it is a voter, is paused until 0.6 s.
    """
    scene = Scene(seed, **config)
    scene.start_all() if voter else [scene.start(slot) for slot in (0, 1)]
    scene.run(0.2)
    scene.network.hold(links_between(scene.slots, scene.slots))
    for slot in (0, 1):
        scene.fault(FaultKind.STALLED_DISK, slot, 0.3)
    if voter and len(scene.slots) > 2:
        scene.fault(FaultKind.PAUSE, 2, 0.4)
    scene.run(0.32)
    return scene


def deliver(scene: Scene, kind: MessageType, source: int, destination: int) -> None:
    """Deliver a held message."""
    message = next(m for s, d, m in scene.network.waiting if (s, d, m.type) == (source, destination, kind))
    scene.network.arrive(destination, message)


@scenario("abstain_in_start_term")
def a_voter_that_restarts_within_a_term_gives_a_second_leader(seed: int, **config: Any) -> bool:
    scene = two_candidates(seed, server_rules=RIVALS_STAY, **config)
    deliver(scene, MessageType.REQUEST_VOTE, 0, 2)
    scene.run(0.1)
    deliver(scene, MessageType.VOTE, 2, 0)
    scene.members[2].crash()
    scene.start(2)
    scene.run(0.02)
    deliver(scene, MessageType.REQUEST_VOTE, 1, 2)
    scene.run(0.02)
    for source, destination, message in scene.network.waiting:
        if message == Message(1, MessageType.VOTE, 2) and destination == 1:
            scene.network.arrive(destination, message)
            assert source == 2
    scene.run(0.02)
    assert scene.members[0] in scene.leaders
    return [leader.term for leader in scene.leaders] == [1, 1]


@scenario("keep_vote_after_resigning")
def a_leader_whose_server_failed_gives_its_term_a_second_leader(seed: int, **config: Any) -> bool:
    scene = two_candidates(seed, **config)
    deliver(scene, MessageType.REQUEST_VOTE, 0, 2)
    scene.run(0.1)
    deliver(scene, MessageType.VOTE, 2, 0)
    first, rival = scene.members[0], scene.members[1]
    scene.until(lambda: first.server.status is ServerStatus.UP, 0.5)
    assert (first.role, first.term) == (Role.LEADER, 1)
    scene.fault(FaultKind.SERVER_FAILURE, 0)
    scene.until(lambda: first.role is Role.FOLLOWER, 0.5)
    deliver(scene, MessageType.REQUEST_VOTE, 1, 0)
    scene.run(0.01)
    for _, destination, message in scene.network.waiting:
        if message == Message(1, MessageType.VOTE, 0):
            scene.network.arrive(destination, message)
    scene.run(0.01)
    return rival.role is Role.LEADER and rival.term == 1


@scenario("yield_before_requesting")
def two_that_expire_within_one_disk_write_split_the_vote(seed: int, **config: Any) -> bool:
    """Of three slots two are mounted: each needs the other's vote."""
    scene = Scene(seed, **config)
    for slot in (0, 1):
        scene.start(slot)
    scene.run(0.2)
    for slot in (0, 1):
        scene.fault(FaultKind.STALLED_DISK, slot, 0.3)
    scene.run(0.2999)
    scene.paths[1].slowness = 20.0
    scene.until(lambda: bool(scene.leaders), 5.0)
    return scene.leaders[0].term > 1


@scenario("follow_the_winner")
def a_losing_candidate_misses_the_end_of_the_winner(seed: int, **config: Any) -> bool:
    scene = two_candidates(seed, **config)
    deliver(scene, MessageType.REQUEST_VOTE, 0, 2)
    scene.run(0.1)
    deliver(scene, MessageType.VOTE, 2, 0)
    scene.network.hold(())
    winner, loser = scene.members[0], scene.members[1]
    scene.until(lambda: scene.serving_leader is winner, 1.0)
    scene.run(0.2)
    assert winner.term == loser.term == 1
    since = scene.now
    scene.fault(FaultKind.PAUSE, 2, 8.0)
    scene.fault(FaultKind.UNMOUNT, 0)
    scene.run(2.0)
    return not any(text.startswith("sends REQUEST_VOTE") for text in scene.texts(1, "send", since))


@scenario("ignore_rival_heartbeat")
def two_leaders_of_one_term_silence_each_other(seed: int, **config: Any) -> bool:
    scene = two_candidates(seed, members=2, server_rules=RIVALS_STAY, **config)
    for slot in scene.slots:
        scene.fencing[slot] = Fencing.ABSENT
    scene.run(0.1)
    assert [leader.term for leader in scene.leaders] == [1, 1]
    scene.network.hold(())
    scene.run(1.0)
    since = scene.now
    scene.run(2.0)
    assert len(scene.leaders) == 2
    return any(len(scene.texts(slot, "beat", since)) < 10 for slot in scene.slots)


@scenario("yield_to_rival")
def two_leaders_of_one_term_fence_each_other(seed: int, **config: Any) -> bool:
    scene = two_candidates(seed, members=2, **config)
    scene.run(8.0)
    return len(scene.members) < 2 or scene.serving_leader is None


@scenario("follow_changes", SOME)
def another_member_than_the_named_successor_leads(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    old = scene.lead(calm=0.2)
    successor = scene.followers()[0]
    old.hand_over(successor.slot)
    scene.run(3.0)
    return scene.serving_leader is not successor


# -- restarts ----------------------------------------------------------------------------------------------------------


@scenario("persist_before_sending", SOME)
def a_candidate_that_dies_asks_for_votes_of_the_same_term_again(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    for asked in (2, 4):
        scene.start(0)
        scene.until(lambda number=asked: len(scene.texts(0, "send")) == number, 1.0)  # type: ignore[misc]
        scene.fault(FaultKind.CRASH, 0)
    requests = [text for text in scene.texts(0, "send") if text.endswith("to 1")]
    return requests == ["sends REQUEST_VOTE 1 to 1"] * 2


def new_mount_of_an_unfenced_leaders_slot(seed: int, **config: Any) -> bool:
    """A leader is paused before its FENCE; its slot is mounted elsewhere, elected, and must have it fenced."""
    scene = Scene(seed, **config)
    scene.start_all()
    scene.until(lambda: bool(scene.servers), 5.0)
    (old,) = scene.servers
    old.pause(60.0)
    new = scene.start(old.slot)
    scene.until(lambda: new.server.status is ServerStatus.UP, 30.0)
    return old.rid not in new.server.fenced


SCENARIOS["remember_overwritten_leader"] = (new_mount_of_an_unfenced_leaders_slot, EVERY, 0.0)


@scenario("campaign_after_own_death")
def a_killed_leader_waits_for_itself(seed: int, **config: Any) -> bool:
    scene = Scene(seed, members=1, **config)
    leader = scene.lead()
    scene.fault(FaultKind.CRASH, leader.slot)
    scene.start(leader.slot)
    return scene.until(lambda: bool(scene.leaders), 15.0) > 1.0


@scenario("wait_for_server_when_leaving")
def a_leader_that_leaves_while_its_server_stops_is_fenced(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    old = scene.lead()
    scene.fault(FaultKind.SERVER_FAILURE, old.slot)
    scene.run(0.0005)
    scene.fault(FaultKind.UNMOUNT, old.slot)
    return old.rid in scene.until_other_serves(old, 20.0).server.fenced


# -- isolated members --------------------------------------------------------------------------------------------------


@scenario("read_before_campaign")
@without("show_life_without_leader")  # the member would campaign at the first STOP, before the later terms
def an_isolated_member_stands_in_a_term_that_is_over(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    scene.lead()
    isolated = scene.followers()[0]
    scene.fault(FaultKind.ISOLATE, isolated.slot)
    for _ in range(3):
        scene.run(1.0)
        leader = scene.serving_leader
        assert leader is not None
        scene.fault(FaultKind.SERVER_FAILURE, leader.slot)
        scene.run(0.3)
        scene.until(lambda: scene.serving_leader is not None, 5.0)
    led = max(leader.term for leader in scene.leaders)
    scene.until(lambda: isolated.role is Role.CANDIDATE, 15.0)
    return isolated.term <= led


def isolate_a_follower(seed: int, seconds: float, **config: Any) -> tuple[Scene, Any, Any]:
    scene = Scene(seed, **config)
    leader = scene.lead()
    isolated = scene.followers()[0]
    scene.fault(FaultKind.ISOLATE, isolated.slot, seconds)
    scene.run(seconds)
    return scene, leader, isolated


@scenario("defer_to_heard_leader")
def a_returning_member_never_follows_a_leader_of_a_smaller_term(seed: int, **config: Any) -> bool:
    scene, leader, isolated = isolate_a_follower(seed, 30.0, **config)
    scene.run(10.0)
    return not (scene.serving_leader is leader and isolated.role is Role.FOLLOWER)


@scenario("repeat_request_while_isolated")
def an_isolated_member_raises_its_term_all_the_time(seed: int, **config: Any) -> bool:
    _, leader, isolated = isolate_a_follower(seed, 30.0, **config)
    return isolated.term > leader.term + 50


@scenario("decline_while_led")
def a_late_request_of_a_returning_member_deposes_a_healthy_leader(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    leader = scene.lead()
    isolated = scene.followers()[0]
    scene.network.hold(links_between((isolated.slot,), scene.slots))
    scene.run(12.0)
    for slot in scene.slots:
        if slot != isolated.slot:
            deliver(scene, MessageType.REQUEST_VOTE, isolated.slot, slot)
    scene.network.hold(())
    scene.run(15.0)
    return scene.elections > 1 or scene.serving_leader is not leader


@scenario("break_ties_by_disk")
def one_of_two_that_loses_its_network_deposes_the_healthy_leader(seed: int, **config: Any) -> bool:
    scene, leader, _ = isolate_a_follower(seed, 20.0, members=2, **config)
    return scene.serving_leader is not leader


@scenario("watch_blocks_while_leading")
def an_isolated_leader_serves_until_it_is_fenced(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    old = scene.lead()
    for slot in scene.slots:
        scene.fencing[slot] = Fencing.ABSENT
    scene.fault(FaultKind.ISOLATE, old.slot)
    scene.until_other_leads(old, 20.0)
    scene.run(5.0)
    return old.role is Role.LEADER and old.server.status is ServerStatus.UP


@scenario("resign_if_unreachable")
def a_leader_that_receives_nothing_keeps_leading(seed: int, **config: Any) -> bool:
    """No other member can connect to its server, and it would have all of them fenced."""
    scene = Scene(seed, **config)
    old = scene.lead()
    others = scene.followers()
    for member in others:
        scene.fault(FaultKind.CUT, member.slot, peer=old.slot)
    for _ in range(40):
        for member in others:
            if old in scene.leaders:
                member.report_unreachable_server()
        scene.run(0.4)
    return old in scene.leaders or scene.serving_leader not in others


@scenario("jitter_heartbeat_timeout", 0.8, 0.3)
def all_followers_campaign_together_after_the_death_of_their_leader(seed: int, **config: Any) -> bool:
    """With jitter this needs two timeouts within one disk write, about one pair in eight."""
    scene = Scene(seed, heartbeat_timeout=2.0, **config)
    old = scene.lead()
    since = scene.now
    scene.fault(FaultKind.CRASH, old.slot)
    scene.until_other_leads(old, 5.0)
    told = [text for slot in scene.slots for text in scene.texts(slot, "role", since)]
    return sum("candidate" in text for text in told) > 1


# -- errors and forgeries ----------------------------------------------------------------------------------------------


@scenario("stop_server_on_fatal_error")
def the_server_of_a_failed_agent_keeps_running(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    leader = scene.lead(calm=0.2)
    scene.start(leader.slot)
    scene.until(lambda: not leader.participates, 2.0)
    scene.run(0.3)
    return leader.server.status is ServerStatus.UP


@scenario("repeat_failed_writes")
def a_short_fault_of_the_storage_ends_members(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    scene.lead(calm=0.2)
    mounted = list(scene.members.values())
    scene.fault(FaultKind.STORAGE_FAILS, seconds=0.7)
    scene.run(4.0)
    return scene.serving_leader is None or not all(member.participates for member in mounted)


@scenario("show_life_without_leader", SOME)
def a_switch_that_reboots_gets_followers_fenced(seed: int, **config: Any) -> bool:
    """Without the rule, only candidates that outbid each other write their blocks."""
    scene = Scene(seed, evicts=True, **config)
    scene.lead(calm=4.0)
    scene.fault(FaultKind.OUTAGE)
    scene.run(35.0)
    return len(scene.members) < 3


@scenario("count_remaining_members")
def the_last_member_cannot_take_over(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    for member in (scene.lead(calm=0.2), scene.followers()[0]):
        member.unmount()
    scene.run(3.0)
    return scene.serving_leader is None


@scenario("refuse_absurd_terms")
@without("check_senders")
def one_forged_datagram_uses_up_all_terms(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    leader = scene.lead()
    scene.forge(MessageType.HEARTBEAT, 2**64 - 1, scene.followers()[0].slot)
    return leader.term == 2**64 - 1 == max(block.greatest_term for block in scene.disk.blocks.values())


@scenario("ignore_own_slot")
@without("check_senders")
def an_echo_takes_the_vote_of_a_member(seed: int, **config: Any) -> bool:
    scene = Scene(seed, **config)
    scene.start_all()
    scene.run(0.1)
    scene.network.arrive(0, Message(1, MessageType.REQUEST_VOTE, 0))
    scene.run(0.05)
    return scene.texts(0, "send") == ["sends VOTE 1 to 0"]


@scenario("check_senders")
def a_program_at_the_port_of_an_unmounted_slot_deposes_the_leader(seed: int, **config: Any) -> bool:
    scene = Scene(seed, slots=(0, 1, 2), **config)
    for slot in (0, 1):
        scene.start(slot)
    scene.until(lambda: scene.serving_leader is not None, 5.0)
    scene.forge(MessageType.HEARTBEAT, scene.leaders[0].term + 1, 2)
    return scene.serving_leader is None


@scenario("back_off_after_failed_server")
def a_leader_whose_server_always_fails_campaigns_three_times_a_second(seed: int, **config: Any) -> bool:
    scene = Scene(seed, members=1, **config)
    scene.start_all()
    while scene.now < 30.0:
        scene.until(lambda: bool(scene.servers), 10.0)
        scene.fault(FaultKind.SERVER_FAILURE, 0)
        scene.until(lambda: not scene.servers, 1.0)
    return scene.elections > 30


# -- servers -----------------------------------------------------------------------------------------------------------


@scenario("yield_to_later_leader", 0.5)
@without("watch_blocks_while_leading", "check_senders")
def a_leader_whose_disk_was_slow_serves_beside_a_later_one(seed: int, **config: Any) -> bool:
    """Hole W2; polling the blocks would end the server as well."""
    scene = Scene(seed, heartbeat_timeout=2.0, **config)
    scene.start_all()
    scene.until(lambda: any(scene.texts(slot, "send") for slot in scene.slots), 5.0)
    slow = next(member for member in scene.members.values() if scene.texts(member.slot, "send"))
    scene.fault(FaultKind.STALLED_DISK, slow.slot, 9.0)
    scene.run(0.05)
    if scene.leaders != [slow]:
        return False
    scene.fault(FaultKind.ISOLATE, slow.slot)
    scene.run(8.0)
    assert len(scene.servers) == 1
    scene.run(5.0)
    return scene.block(slow).event(Event.FENCE).rid == slow.rid


@scenario("fence_error_is_failure")
def a_server_starts_although_the_paused_leader_cannot_be_fenced(seed: int, **config: Any) -> bool:
    """Hole W3."""
    scene = Scene(seed, **config)
    old = scene.lead()
    for slot in scene.slots:
        scene.fencing[slot] = Fencing.FAILS
    scene.fault(FaultKind.PAUSE, old.slot, 40.0)
    scene.run(30.0)
    return len(scene.servers) > 1


@scenario("await_stop")
def a_mute_leader_is_fenced_although_it_stops(seed: int, **config: Any) -> bool:
    """The leader hears its successor immediately, and its server is down well within half a second."""
    scene = Scene(seed, **config)
    old = scene.lead()
    scene.fault(FaultKind.MUTE, old.slot)
    scene.until_other_serves(old, 30.0)
    scene.run(5.0)
    return not old.alive


@scenario("check_version")
@without("watch_blocks_while_leading", "break_ties_by_disk")
def a_leader_that_has_missed_a_change_serves_beside_one_in_a_new_slot(seed: int, **config: Any) -> bool:
    """Rule R1: the old leader has stopped, so the blocks that the late one knows name no previous leader."""
    scene, late = leader_that_misses_a_change(seed, **config)
    scene.start(2)
    scene.run(0.5)
    scene.command(scene.changes.lead(2))
    late.resume()
    scene.run(3.0)
    return len(scene.servers) > 1


@scenario("check_version_before_fencing")
@without("watch_blocks_while_leading", "break_ties_by_disk")
def a_leader_that_has_missed_a_change_has_the_healthy_one_fenced(seed: int, **config: Any) -> bool:
    scene, late = leader_that_misses_a_change(seed, **config)
    (healthy,) = scene.servers
    healthy.pause(3.0)
    late.resume()
    scene.run(8.0)
    return not healthy.alive


def leader_that_misses_a_change(seed: int, **config: Any) -> tuple[Scene, SimulatedMember]:
    """Pause the follower of two just before its own vote elects it; then replace its slot by slot 2.

    The follower would notice the change at its first poll, or from a datagram, so it gets neither.
    """
    scene = Scene(seed, members=2, spares=1, heartbeat_timeout=2.0, **config)
    leader = scene.lead(calm=0.3)
    (late,) = scene.followers()
    scene.fault(FaultKind.ISOLATE, late.slot)
    scene.until(lambda: late.role is Role.CANDIDATE, 3.0)
    late.pause(LONG)
    scene.command(scene.changes.change({slot: address_of(slot) for slot in (leader.slot, 2)}))
    return scene, late


@scenario("campaign_before_module", 0.75)
def the_original_wins_after_the_loss_of_a_leader(seed: int, **config: Any) -> bool:
    scene = Scene(seed, originals=frozenset({0}), heartbeat_timeout=2.0, **config)
    scene.start_all()
    scene.run(12.0)
    (leader,) = scene.servers
    leader.crash()
    return scene.until_other_serves(leader, 10.0).original


@scenario("challenge_module")
def the_original_leads_for_good(seed: int, **config: Any) -> bool:
    scene = Scene(seed, originals=frozenset({0, 1}), **config)
    scene.start(0)
    scene.start(1)
    scene.run(3.0)
    scene.start(2)
    scene.run(7.0)
    return scene.serving_leader is not scene.members[2]


@scenario("doubt_silent_leader")
def the_leases_of_a_dead_leader_outlast_the_election(seed: int, **config: Any) -> bool:
    scene = Scene(seed, heartbeat_timeout=2.0, fence_time=(0.0, 0.1), leases=True, **config)
    scene.lead(calm=7.0).crash()
    scene.run(3.5)
    return not any("may reclaim" in line.text and line.time > scene.now - 3.5 for line in scene.lines)


def test_every_rule_has_a_scenario() -> None:
    assert sorted(SCENARIOS) == sorted(RULES)


@pytest.mark.parametrize("members", [1, 3])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_leader_is_fenced_even_if_the_next_node_in_its_slot_crashes_first(seed: int, members: int) -> None:
    """The first is paused before its FENCE, so only its ELECT names it."""
    scene = Scene(seed, members=members)
    scene.start_all()
    scene.until(lambda: bool(scene.servers), 5.0)
    (first,) = scene.servers
    first.pause(200.0)
    scene.fencing[first.slot] = Fencing.ABSENT
    for slot in scene.slots:
        if slot != first.slot:
            scene.fault(FaultKind.PAUSE, slot, 0.5)
    second = scene.start(first.slot)
    scene.until(lambda: second.server.status is ServerStatus.STARTING or len(scene.servers) > 1, 30.0)
    scene.run(0.1)
    second.crash()
    scene.fencing[first.slot] = Fencing.WORKS
    third = scene.start(first.slot)
    scene.until(lambda: any(member is not first for member in scene.servers), 60.0)
    assert any(first.rid in member.server.fenced for member in (third, *scene.servers))
    assert not first.alive


# -- all rules ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_returning_isolated_member_deposes_a_kernel_module_leader_but_never_ours() -> None:
    """W8; spec 02 §13.2 has 60 of 60 for the original."""
    seeds = range(50)
    assert sum(isolation_return(seed, originals=frozenset({0, 1, 2})) for seed in seeds) >= 48
    assert sum(isolation_return(seed) for seed in seeds) == 0
