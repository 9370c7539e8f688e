"""Steps and refusals of a leader that is asked to change the members (spec 07 §4)."""

from dataclasses import replace
from typing import Any

import pytest

from scoutfs.format.mark import Mark, MemberFeature
from scoutfs.format.members import MembersAction, MembersOutcome, MembersReply, MembersRequest
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.quorum.changes import Commit, HandOver, Situation, Step, change_in_progress, next_step
from tests.quorum.machine import FSID, block_with

BEGIN, TERM, ELECT, FENCE, STOP, END = Event
A, B, C, D = 0xA, 0xB, 0xC, 0xD
VERSION, OUR_TERM = 4, 7
DONE = MembersReply(MembersOutcome.DONE)
NEW = SlotAddress("10.0.1.1", 5000)


def slots(*numbers: int) -> dict[int, SlotAddress]:
    return {nr: SlotAddress(f"10.0.0.{nr + 1}", 5000) for nr in numbers}


def member(slot: int, *events: tuple[Event, int], **mark: Any) -> QuorumBlock:
    """Return the block of the member of a slot, with further events and their terms."""
    rid = A + slot
    block = block_with(slot, (BEGIN, rid, 1), *((event, rid, term) for event, term in events))
    return replace(block, mark=Mark(rid, MemberFeature.HAND_OVER | MemberFeature.CHANGES, **mark))


def leader(**mark: Any) -> QuorumBlock:
    return member(0, (ELECT, OUR_TERM), (FENCE, OUR_TERM), **mark)


def situation(blocks: dict[int, QuorumBlock | None] | None = None, **fields: Any) -> Situation:
    """Return three members that run, with slot 0 as their leader, except for the given blocks and fields."""
    found = {
        0: leader(),
        1: member(1),
        2: member(2),
        3: QuorumBlock(FSID, 3),
        4: QuorumBlock(FSID, 4),
        **(blocks or {}),
    }
    config = QuorumConfig(VERSION, slots(0, 1, 2))
    return Situation(config, 0, OUR_TERM, found, {A, B, C}, {A, B, C})._replace(**fields)


def change(given: Situation, wanted: dict[int, SlotAddress], *, force: bool = False, version: int = VERSION) -> Step:
    return next_step(given, B, MembersRequest(MembersAction.SLOTS, QuorumConfig(version, wanted), force))


def lead(given: Situation, slot: int) -> Step:
    return next_step(given, B, MembersRequest(MembersAction.LEAD, slot=slot))


def resign(given: Situation, rid: int) -> Step:
    return next_step(given, rid, MembersRequest(MembersAction.RESIGN))


def commit(wanted: dict[int, SlotAddress], added: tuple[int, ...] = (), dead: tuple[int, ...] = ()) -> Commit:
    return Commit(QuorumConfig(VERSION + 1, wanted), added, dead)


def says(step: Step, outcome: MembersOutcome, text: str) -> bool:
    return isinstance(step, MembersReply) and step.outcome is outcome and text in step.text


def test_slots_are_added_and_removed_in_one_commit() -> None:
    assert change(situation(), slots(0, 1, 3)) == commit(slots(0, 1, 3), added=(3,))


def test_an_already_satisfied_request_succeeds_regardless_of_version() -> None:
    assert change(situation(), slots(0, 1, 2), version=1) == DONE


def test_a_moved_slot_is_removed_first() -> None:
    assert change(situation(), slots(0, 1) | {2: NEW}) == commit(slots(0, 1))


@pytest.mark.parametrize("wanted", [slots(1, 2), slots(1, 2) | {0: NEW}])
def test_a_leader_hands_over_before_its_slot_is_removed_or_moved(wanted: dict[int, SlotAddress]) -> None:
    assert change(situation(), wanted) == HandOver(1)


@pytest.mark.parametrize(
    ("given", "text"),
    [
        (situation({0: member(0, (FENCE, 3), (ELECT, OUR_TERM))}), "the server is recovering"),
        (situation({0: None}), "the server is recovering"),
        (situation(is_recovering=True), "the server is recovering"),
        (situation(connected={B, C}), "the leader's node is disconnected"),
    ],
)
def test_a_leader_that_is_not_ready_defers_every_request(given: Situation, text: str) -> None:
    for step in (change(given, slots(0, 1)), lead(given, 1), resign(given, B)):
        assert says(step, MembersOutcome.AGAIN, text)


@pytest.mark.parametrize(
    ("given", "wanted", "text"),
    [
        (situation(), {}, "no running member would keep its slot"),
        (situation(connected={A, B}), slots(2, 3), "no running member would keep its slot"),
        (situation(), slots(0, 1, 2) | {3: slots(0)[0]}, "have the same address"),
        (situation(), slots(0, 1, 2) | {3: SlotAddress("fd00::1", 5000)}, "addresses of one family"),
        (situation(), slots(0, 1, 2, 15), "is not between 0 and 14"),
        (
            situation({2: replace(member(2), mark=None)}),
            slots(0, 1),
            "slot 2 at 10.0.0.3:5000 runs the kernel",
        ),
        (situation({3: member(3)}), slots(0, 1, 2, 3), "run: scoutfs confirm-dead 000000000000000d"),
    ],
)
def test_force_does_not_override_a_refusal(given: Situation, wanted: dict[int, SlotAddress], text: str) -> None:
    assert says(change(given, wanted, force=True), MembersOutcome.REFUSED, text)


def test_a_request_for_another_version_is_refused() -> None:
    assert says(
        change(situation(), slots(0, 1), version=VERSION - 1), MembersOutcome.REFUSED, "concurrently, to version 4"
    )


@pytest.mark.parametrize(
    ("connected", "wanted", "text"),
    [
        ({A, B}, slots(0, 1, 2, 3), "4 slots need 3 running members, and 2 would run: first mount or remove slot 2"),
        (
            {A, B, C},
            slots(0, 3, 4),
            "3 slots need 2 running members, and 1 would run: add or replace one slot at a time",
        ),
    ],
)
def test_too_few_running_members_need_force(connected: set[int], wanted: dict[int, SlotAddress], text: str) -> None:
    assert says(change(situation(connected=connected), wanted), MembersOutcome.REFUSED, text)
    assert isinstance(change(situation(connected=connected), wanted, force=True), Commit)


def test_a_change_that_leaves_no_more_members_missing_needs_no_force() -> None:
    assert change(situation(connected={A}), slots(0, 1, 3)) == commit(slots(0, 1, 3), added=(3,))


def test_a_slot_is_reused_only_after_its_node_has_left_or_died() -> None:
    wanted = slots(0, 1, 2, 3)
    assert says(
        change(situation({3: member(3)}, mounted={D}), wanted), MembersOutcome.AGAIN, "neither given up its slot"
    )
    for given in (
        situation({3: member(3, (END, 1))}),
        situation({3: member(3)}, dead={D}),
        situation({3: member(3), 0: leader(fenced=frozenset({D}))}),
    ):
        assert change(given, wanted) == commit(wanted, added=(3,))


def test_the_death_of_a_fenced_member_is_confirmed_when_its_slot_is_removed() -> None:
    given = situation({2: member(2, (ELECT, 3), (FENCE, 3))}, connected={A, B})
    assert change(given, slots(0, 1)) == commit(slots(0, 1), dead=(C,))


def test_a_leader_elected_after_our_fence_is_not_presumed_dead() -> None:
    assert change(situation({2: member(2, (ELECT, 3))}), slots(0, 1)) == commit(slots(0, 1))


def test_a_slot_with_an_unreadable_block_can_be_removed_but_not_kept() -> None:
    assert change(situation({2: None}), slots(0, 1)) == commit(slots(0, 1))
    assert says(
        change(situation({2: None}), slots(0, 2)), MembersOutcome.AGAIN, "slot 2 at 10.0.0.3:5000 cannot be read"
    )


def test_a_slot_with_an_unreadable_block_is_not_reused() -> None:
    assert says(change(situation({3: None}), slots(0, 1, 2, 3)), MembersOutcome.AGAIN, "block of slot 3 cannot be read")
    assert says(
        change(situation({2: None}), slots(0, 1) | {2: NEW}), MembersOutcome.AGAIN, "block of slot 2 cannot be read"
    )


def test_the_leadership_goes_only_to_a_running_member() -> None:
    assert lead(situation(), 0) == DONE
    assert lead(situation(), 2) == HandOver(2)
    assert says(lead(situation(), 3), MembersOutcome.REFUSED, "no slot 3, only 0,1,2")
    assert says(lead(situation(connected={A, B}), 2), MembersOutcome.REFUSED, "no member is running in slot 2")
    beside_module = situation({1: replace(member(1), mark=None)})
    assert lead(beside_module, 2) == HandOver(2)
    assert says(lead(beside_module, 1), MembersOutcome.REFUSED, "kernel module")


def test_no_leader_hands_over_unless_the_running_members_can_elect() -> None:
    config = QuorumConfig(VERSION, slots(0, 1, 2, 3, 4))
    given = situation({3: member(3), 4: member(4)}, config=config, connected={A, B})
    assert says(lead(given, 1), MembersOutcome.AGAIN, "cannot elect a leader")


def test_a_member_resigns_if_the_others_can_elect() -> None:
    assert resign(situation(), B) == DONE
    assert resign(situation(), A) == HandOver(1)
    assert says(resign(situation(connected={A, B}), B), MembersOutcome.AGAIN, "cannot elect a leader")
    assert says(resign(situation(connected={A}), A), MembersOutcome.REFUSED, "the last running member")
    assert says(resign(situation({2: replace(member(2), mark=None)}), B), MembersOutcome.REFUSED, "kernel module")


def test_the_blocks_show_a_change_in_progress() -> None:
    config, blocks = QuorumConfig(2, slots(0, 3)), {0: leader(), 3: QuorumBlock(FSID, 3)}
    assert change_in_progress(config, blocks) == "no member has mounted slot 3 at 10.0.0.4:5000 yet"
    assert change_in_progress(replace(config, version=1), blocks) == ""
    assert change_in_progress(config, blocks | {3: member(3)}) == ""
    assert change_in_progress(config, blocks | {0: leader(successor=3)}) == "leadership is being handed over to slot 3"


def test_a_loopback_address_cannot_be_mixed_with_addresses_of_other_hosts() -> None:
    wanted = slots(0, 1, 2) | {3: SlotAddress("127.0.0.1", 5000)}
    assert says(change(situation(), wanted), MembersOutcome.REFUSED, "other hosts cannot reach slot 3")


def test_the_successor_shares_a_key_with_every_connected_node() -> None:
    blocks = {0: leader(key_ids=(2, 1)), 1: member(1, key_ids=(2,)), 2: member(2, key_ids=(2, 1))}
    given = situation(blocks, client_keys=[("10.0.0.9", (1,))])
    assert says(lead(given, 1), MembersOutcome.REFUSED, "the node at 10.0.0.9 has no key in common with slot 1")
    assert resign(given, A) == HandOver(2)
