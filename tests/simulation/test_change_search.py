"""Exhaustive search of changes of the slots: the invariants hold, and without any one rule they do not."""

import pytest

from scoutfs.format.members import MembersRequest
from scoutfs.format.quorum import Event, QuorumConfig
from scoutfs.quorum import changes
from scoutfs.quorum.changes import Commit, HandOver, Situation, Step, next_step
from tests.budget import budget, soak
from tests.simulation.change_search import ChangeBounds, Decide, search_changes
from tests.simulation.config import STRICT_SERVER_RULES

SMALL = ChangeBounds(slots=2, elections=2, changes=2, mounts=1)


@soak
@pytest.mark.parametrize("bounds", budget([SMALL], [ChangeBounds(2, 3, 3, 2), ChangeBounds(3, 2, 2, 1)]), ids=str)
def test_no_interleaving_violates_an_invariant(bounds: ChangeBounds) -> None:
    result = search_changes(bounds)
    assert result.violation is None, "\n".join(result.path)
    assert result.states > 5000


def before_own_fence(situation: Situation, rid: int, request: MembersRequest) -> Step:
    own = situation.blocks[situation.slot]
    assert own is not None
    pretended = own.updated(Event.FENCE, own.event(Event.BEGIN).rid, situation.term, 0)
    return next_step(situation._replace(blocks={**situation.blocks, situation.slot: pretended}), rid, request)


def removing_own_slot(situation: Situation, rid: int, request: MembersRequest) -> Step:
    step, slots = next_step(situation, rid, request), request.config.slots
    if isinstance(step, HandOver) and slots.items() <= situation.config.slots.items():
        return Commit(QuorumConfig(situation.config.version + 1, slots), (), ())
    return step


def keeping_old_blocks(situation: Situation, rid: int, request: MembersRequest) -> Step:
    step = next_step(situation, rid, request)
    return step._replace(added=()) if isinstance(step, Commit) else step


@pytest.mark.long
@pytest.mark.parametrize(
    ("decide", "invariant"),
    [
        pytest.param(before_own_fence, "C3", id="R2-fence-first"),
        pytest.param(removing_own_slot, "C3", id="R2-own-slot-fence-falls"),
        pytest.param(removing_own_slot, "I13", id="R2-own-slot-two-servers"),
        pytest.param(keeping_old_blocks, "I13", id="R3"),
    ],
)
def test_removing_a_leader_rule_violates_an_invariant(decide: Decide, invariant: str) -> None:
    assert search_changes(SMALL, decide=decide, only=[invariant]).violation is not None


@pytest.mark.parametrize(
    ("rule", "bounds", "invariant"),
    [
        ("check_version", ChangeBounds(2, 3, 1, 0), "I13"),
        ("check_version_before_fencing", SMALL, "C5"),
        ("yield_to_rival", SMALL, "C9"),
    ],
)
def test_removing_a_server_start_rule_violates_an_invariant(rule: str, bounds: ChangeBounds, invariant: str) -> None:
    rules = STRICT_SERVER_RULES._replace(**{rule: False})
    assert search_changes(bounds, rules, only=[invariant]).violation is not None


@pytest.mark.long
def test_giving_a_slot_in_use_to_a_new_host_violates_an_invariant(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(changes, "_still_in_use", lambda situation, slot: None)
    assert search_changes(SMALL, only=["C7"]).violation is not None
    assert search_changes(ChangeBounds(2, 3, 2, 0), only=["C4"]).violation is not None


@pytest.mark.long
def test_a_begin_that_lands_after_its_slot_moved_to_a_new_host_can_hide_a_leader() -> None:
    """The limit of assumption A1: no block shows a mount that is paused before its first write."""
    bounds = ChangeBounds(2, 3, 3, 2, slow_begin=True, at_start=1)
    assert search_changes(bounds, only=["I13"]).violation is not None
