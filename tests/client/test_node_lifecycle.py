"""The order of the steps by which a node leaves or rejoins (docs/internals/design.md#rejoining, spec 02 §8.3)."""

import math
from collections.abc import Collection

import pytest
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.client.node_lifecycle import Departure, Lifecycle, Step

LEAVING = ["WITHDRAW", "RELEASE_CONTROL", "DETACH", "SAY_FAREWELL", "STOP_MEMBER", "CONFIRM_END", "REMOVE_KEY"]
WRITING = (Step.DETACH, Step.SAY_FAREWELL, Step.STOP_MEMBER, Step.CONFIRM_END, Step.REMOVE_KEY)
"""Steps that may write to the devices."""


def new(*, rejoins: bool = True, earlier_fences: int = 0, last_pause: float = 0.0) -> Lifecycle:
    return Lifecycle(rejoins=rejoins, earlier_fences=earlier_fences, last_pause=last_pause, now=0.0)


def run(lifecycle: Lifecycle, until: Step | None = None, failing: Collection[Step] = ()) -> list[str]:
    """End one step after the other, at the time 100; each of `failing` fails once.  Return their names."""
    steps: list[Step] = []
    while not lifecycle.is_over and lifecycle.step is not until:
        step = lifecycle.step
        lifecycle.step_ended(100.0, has_failed=step in failing and step not in steps)
        steps.append(step)
    return [step.name for step in steps]


def test_fenced_node_stops_writing_and_empties_its_caches_before_it_registers() -> None:
    lifecycle = new()
    lifecycle.fenced(100.0, wants_slot=False)
    assert run(lifecycle, failing=[Step.REGISTER]) == [
        *("STOP_WRITERS", "AWAIT_IO", "VACATE", "AWAIT_RECLAIM", "PAUSE"),
        *("REGISTER", "BACK_OFF", "REGISTER", "AWAIT_COMMANDS"),
    ]
    assert lifecycle.step is Step.REPLACED


@pytest.mark.parametrize(("wants_slot", "deadline"), [(False, math.inf), (True, 115.0)])
def test_only_a_member_stops_waiting_for_its_reclaim(wants_slot: bool, deadline: float) -> None:
    lifecycle = new()
    lifecycle.fenced(50.0, wants_slot=wants_slot)
    run(lifecycle, until=Step.AWAIT_RECLAIM)
    assert lifecycle.deadline == deadline


def test_pause_counts_from_the_fence() -> None:
    lifecycle = new(earlier_fences=3, last_pause=4.0)
    lifecycle.fenced(95.0, wants_slot=False)
    run(lifecycle, until=Step.PAUSE)
    assert lifecycle.deadline == 103.0


def test_node_that_must_not_rejoin_can_still_be_unmounted() -> None:
    lifecycle = new(rejoins=False)
    lifecycle.fenced(1.0, wants_slot=True)
    assert lifecycle.step is Step.STAY_FENCED
    lifecycle.end_requested(Departure.UNMOUNTED, 2.0)
    assert "STOP_MEMBER" not in run(lifecycle, failing=[Step.SAY_FAREWELL])
    assert not lifecycle.is_clean


@pytest.mark.parametrize("failing", [None, Step.STOP_MEMBER, Step.CONFIRM_END])
def test_departure_is_clean_only_if_every_step_succeeds(failing: Step | None) -> None:
    lifecycle = new()
    lifecycle.end_requested(Departure.ASKED, 1.0)
    assert run(lifecycle, failing=[failing]) == LEAVING
    assert lifecycle.is_clean == (failing is None)


def test_request_that_comes_too_late_is_left_to_the_successor() -> None:
    lifecycle = new()
    lifecycle.fenced(1.0, wants_slot=False)
    run(lifecycle)
    lifecycle.end_requested(Departure.ASKED, 101.0)
    assert (lifecycle.step, lifecycle.successor_must_leave) == (Step.REPLACED, True)


@given(st.lists(st.sampled_from(["done"] * 6 + ["failed", "fenced", *Departure]), max_size=40))
def test_nothing_is_written_after_a_forced_unmount_and_no_request_is_lost(events: list[object]) -> None:
    lifecycle = new()
    requests = set()
    for event in events:
        if isinstance(event, Departure):
            requests.add(event)
            lifecycle.end_requested(event, 1.0)
        elif event == "fenced":
            lifecycle.fenced(1.0, wants_slot=True)
        elif lifecycle.step is not Step.SERVE and not lifecycle.is_over:
            lifecycle.step_ended(1.0, has_failed=event == "failed")
        assert not (Departure.FORCED in requests and lifecycle.step in WRITING)
        assert bool(requests) == (lifecycle.is_leaving or lifecycle.successor_must_leave)
