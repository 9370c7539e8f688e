"""Fence requests: flags, timers, proofs, and local fencing (spec 02 §6)."""

import logging
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
import trio.testing

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import FenceOutcome, Verdict
from scoutfs.fencing.requests import (
    FenceReason,
    FenceRequests,
    FenceView,
    LocalFencer,
)

LEADER = FenceReason.QUORUM_BLOCK_LEADER


class FakeFencer(LocalFencer):
    """Fencer with a given outcome for each rid, UNKNOWN by default."""

    def __init__(self, dead: set[int], gate: threading.Event | None = None) -> None:
        self.dead, self.gate = dead, gate
        self.asked: list[int] = []
        self.gave_up = False

    def fence(self, rid: int, given_up: Callable[[], bool] = lambda: False) -> Verdict:
        self.asked.append(rid)
        if self.gate is not None:
            self.gate.wait(20)
        self.gave_up = given_up()
        outcome = FenceOutcome.DEAD if rid in self.dead else FenceOutcome.UNKNOWN
        return Verdict(outcome, f"verdict of {rid}")


class Fixture:
    def __init__(self) -> None:
        self.lines: list[tuple[int, str]] = []
        self.published: list[tuple[FenceView, ...]] = []
        self.requests: FenceRequests

    def errors(self) -> list[str]:
        return [text for level, text in self.lines if level >= logging.ERROR]


@asynccontextmanager
async def fences(fencer: LocalFencer | None = None, *, daemon_runs: bool = True) -> AsyncIterator[Fixture]:
    fixture = Fixture()
    with trio.fail_after(200):
        async with trio.open_nursery() as nursery:
            fixture.requests = FenceRequests(
                nursery,
                lambda level, text: fixture.lines.append((level, text)),
                fencer=fencer,
                daemon_runs=lambda: daemon_runs,
                on_change=fixture.published.append,
            )
            yield fixture
            nursery.cancel_scope.cancel()


async def settle() -> None:
    await trio.testing.wait_all_tasks_blocked()


async def until(condition: Callable[[], object]) -> None:
    """Wait for a real thread in real time."""
    with trio.fail_after(20):
        while not condition():
            await trio.sleep(0.002)


async def test_device_fencing_is_retried_and_does_not_prove_death(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.fencing.requests._KEY_RETRY_INTERVAL", 0)
    asked: list[int] = []

    def fence(rid: int, address: str) -> None:
        assert address == "10.0.0.7"
        asked.append(rid)
        if len(asked) < 3:
            raise ScoutfsError("no path works")

    published: list[tuple[FenceView, ...]] = []
    async with trio.open_nursery() as nursery:
        requests = FenceRequests(nursery, lambda *_: None, fence_by_device=fence, on_change=published.append)
        requests.start(0xA1, "10.0.0.7", LEADER)
    assert asked == [0xA1] * 3
    assert [(view.fenced, view.dead) for (view,) in published] == [(False, False), (True, False)]


# state of a request


async def test_a_request_is_published_with_its_details(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        started = trio.current_time()
        f.requests.start(0xA1, "10.0.0.7", LEADER)
        f.requests.start(0xB2, "10.0.0.8", FenceReason.CLIENT_RECONNECT)
        await settle()
        assert f.requests.snapshot() == (
            FenceView(0xA1, "10.0.0.7", "quorum_block_leader", started),
            FenceView(0xB2, "10.0.0.8", "client_reconnect", started),
        )
        assert f.published[-1] == f.requests.snapshot()
        await trio.sleep(2.9)
        assert f.requests.snapshot()[0].age(trio.current_time()) == 2


async def test_a_second_request_for_a_rid_changes_nothing(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await settle()
        before = f.requests.snapshot()
        await trio.sleep(1)
        f.requests.start(1, "10.9.9.9", FenceReason.CLIENT_RECOVERY)
        await settle()
        assert f.requests.snapshot() == before


async def test_flags_are_shown_and_unknown_rids_are_ignored(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        f.requests.mark_fenced(2)
        f.requests.mark_error(2)
        f.requests.remove(2)
        assert [(view.fenced, view.error) for view in f.requests.pending()] == [(False, False)]
        f.requests.mark_fenced(1)
        f.requests.mark_error(1)
        await settle()
        (view,) = f.requests.snapshot()
        assert (view.fenced, view.error) == (True, True)
        assert f.requests.pending() == (view,)
        assert f.errors() == ["error indicated by fence action for rid 0000000000000001"]
        f.requests.remove(1)
        assert f.requests.snapshot() == ()
        assert f.requests.pending() == ()


async def test_requests_are_listed_in_order_of_creation(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with fences() as f:
        for rid in (3, 1, 2):
            f.requests.start(rid, "10.0.0.1", LEADER)
        f.requests.mark_fenced(2)
        f.requests.mark_fenced(1)
        assert [(view.rid, view.fenced) for view in f.requests.pending()] == [(3, False), (1, True), (2, True)]


async def test_proof_of_death_completes_a_request_regardless_of_the_daemon(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        f.requests.start(2, "10.0.0.2", LEADER)
        f.requests.mark_dead(1, "proof")
        await settle()
        f.requests.mark_error(2)
        f.requests.mark_dead(2, "proof")
        f.requests.mark_error(1)
        await trio.sleep(60)
        assert [(view.fenced, view.dead, view.error) for view in f.requests.snapshot()] == [(True, True, False)] * 2
        assert all(views[0].fenced for views in f.published), "the daemon must never see the first request as open"
        assert len(f.errors()) == 1


async def test_changes_wake_waiting_tasks(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await settle()
        seen: list[str] = []

        async def watch() -> None:
            await f.requests.changed()
            seen.append("fenced")
            await f.requests.changed()
            seen.append("removed")

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            await settle()
            f.requests.mark_fenced(1)
            await settle()
            assert seen == ["fenced"]
            f.requests.remove(1)


# timers


async def test_an_unanswered_request_fails_after_thirty_seconds(
    autojump_clock: trio.testing.MockClock,
) -> None:
    async with fences() as f:
        f.requests.start(0xAB, "10.0.0.1", LEADER)
        await trio.sleep(29.9)
        assert not f.requests.pending()[0].error
        await trio.sleep(0.2)
        assert f.requests.pending()[0].error
        assert f.errors() == ["fence request for rid 00000000000000ab was not serviced in 30000 ms"]


async def test_a_timely_fence_cancels_the_timer_but_an_error_does_not(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        f.requests.start(2, "10.0.0.1", LEADER)
        await trio.sleep(1)
        f.requests.mark_fenced(1)
        f.requests.mark_error(2)
        await trio.sleep(60)
        assert [view.error for view in f.requests.snapshot()] == [False, True]
        assert f.errors() == [
            "error indicated by fence action for rid 0000000000000002",
            "fence request for rid 0000000000000002 was not serviced in 30000 ms",
        ]


async def test_requests_that_were_removed_have_no_timer(autojump_clock: trio.testing.MockClock) -> None:
    async with fences() as f:
        for rid in (1, 2, 3):
            f.requests.start(rid, "10.0.0.1", LEADER)
        await trio.sleep(1)
        f.requests.remove(1)
        f.requests.clear()
        assert f.requests.snapshot() == ()
        await trio.sleep(60)
        assert f.errors() == []
        assert f.published[-1] == ()


# local fencing


async def test_a_node_on_this_host_is_fenced_without_a_daemon() -> None:
    async with fences(FakeFencer(dead={1})) as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await until(lambda: any(view.fenced for view in f.requests.pending()))
        assert f.lines == [(logging.INFO, "fenced rid 0000000000000001: verdict of 1")]
        (view,) = f.requests.snapshot()
        assert (view.fenced, view.error) == (True, False)


async def test_a_node_unknown_to_this_host_is_left_to_the_daemon() -> None:
    async with fences(FakeFencer(dead=set())) as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await until(f.requests.snapshot)
        assert f.lines == [
            (logging.INFO, "rid 0000000000000001 at 10.0.0.1 is left to the fence daemon: verdict of 1"),
        ]
        assert not f.requests.snapshot()[0].fenced
        f.requests.answer(1, "fenced")
        await until(lambda: any(view.fenced for view in f.requests.pending()))


async def test_the_log_says_what_to_do_without_a_daemon() -> None:
    async with fences(daemon_runs=False) as f:
        f.requests.start(0xAB, "10.0.0.1", LEADER)
        await until(f.requests.snapshot)
        text = "scoutfs-fenced is not running on this host: start it"
        condition = "only if 10.0.0.1 is powered off or has rebooted, not merely unreachable"
        confirm = "scoutfs confirm-dead 00000000000000ab"
        assert f.lines[1:] == [(logging.WARNING, f"{text}; {condition}, run: {confirm}")]


async def test_a_request_is_hidden_from_the_daemon_during_local_fencing() -> None:
    gate = threading.Event()
    fencer = FakeFencer(dead={1}, gate=gate)
    async with fences(fencer) as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await until(lambda: fencer.asked)
        assert f.requests.snapshot() == ()
        gate.set()
        await until(lambda: any(view.fenced for view in f.requests.pending()))
        assert f.published == [f.requests.snapshot()]


async def test_a_fencer_stops_killing_when_the_server_stops() -> None:
    gate = threading.Event()
    fencer = FakeFencer(dead={1}, gate=gate)
    async with fences(fencer) as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        await until(lambda: fencer.asked)
        f.requests.clear()
        await settle()
        gate.set()
        await until(lambda: fencer.gave_up)
        assert f.lines == []


async def test_answers_come_from_any_thread() -> None:
    async with fences() as f:
        f.requests.start(1, "10.0.0.1", LEADER)
        f.requests.start(2, "10.0.0.1", LEADER)
        await settle()
        await trio.to_thread.run_sync(f.requests.answer, 1, "fenced")
        await trio.to_thread.run_sync(f.requests.answer, 2, "error")
        await until(lambda: f.requests.snapshot()[1].error)
        assert [(view.fenced, view.error) for view in f.requests.snapshot()] == [(True, False), (False, True)]


def test_an_answer_after_the_server_stops_is_ignored() -> None:
    kept: list[FenceRequests] = []

    async def main() -> None:
        async with fences() as f:
            kept.append(f.requests)

    trio.run(main)
    kept[0].answer(1, "fenced")
