"""Fencing of previous leaders, and reasons for a server not to start: spec 02 §5.5, §6.2, remedies W2 to W5."""

import errno
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceOutcome, FenceRequests, LocalFencer, Verdict
from scoutfs.format.quorum import Event, QuorumConfig, SlotAddress
from scoutfs.quorum.leaders import Leader, fenced_rids, time_to_stop
from scoutfs.server.fencing.earlier_leaders import Blocks, LeaderIdentity, fence_previous_leaders, read_all_blocks
from tests.deadlines import until
from tests.server.fakes import FakeVolume, RecordedLog

A, B, C, D = 0xA1, 0xB2, 0xC3, 0xD4
CONFIG = QuorumConfig(1, {slot: SlotAddress(f"10.0.0.{slot + 1}", 12345) for slot in range(3)})


class FakeFencer(LocalFencer):
    """Fake fencer with a set of dead mounts."""

    def __init__(self, dead: set[int]) -> None:
        self.dead = dead

    def look(self, rid: int) -> Verdict:
        return Verdict(FenceOutcome.DEAD if rid in self.dead else FenceOutcome.UNKNOWN, "as the test says")

    def fence(self, rid: int, given_up: Callable[[], bool] = lambda: False) -> Verdict:
        return self.look(rid)


class Start:
    """Start of the server of slot 0, rid A, whose fence requests the test answers."""

    def __init__(
        self,
        term: int,
        *,
        earlier: int = 0,
        stop_timeout: Callable[[Blocks, Leader], float] = lambda blocks, leader: 0.0,
        fencer: FakeFencer | None = None,
    ) -> None:
        self.volume = FakeVolume(CONFIG)
        self.us = LeaderIdentity(0, A, term)
        self.wait_confirmed = self._wait_confirmed if earlier else None
        self.on_named: Callable[[], None] = lambda: None
        self.stop_timeout, self.fencer = stop_timeout, fencer
        self.log, self.counters = RecordedLog(), Counters()
        self.fences: FenceRequests
        self.outcome: Blocks | ScoutfsError | None = None
        self.volume.record(0, Event.BEGIN, A, term)
        self.volume.record(0, Event.ELECT, earlier or A, term)

    async def _wait_confirmed(self) -> None:
        self.volume.record(0, Event.ELECT, A, self.us.term)
        self.on_named()

    @asynccontextmanager
    async def started(self) -> AsyncIterator[Start]:
        async with trio.open_nursery() as nursery:
            self.fences = FenceRequests(nursery, self.log, fencer=self.fencer)
            nursery.start_soon(self._run)
            await wait_all_tasks_blocked()
            yield self
            nursery.cancel_scope.cancel()

    async def _run(self) -> None:
        async def read() -> Blocks:
            await trio.lowlevel.checkpoint()
            return read_all_blocks(self.volume, CONFIG.slots)

        try:
            self.outcome = await fence_previous_leaders(
                self.us,
                CONFIG,
                self.volume.fsid,
                read,
                self.fences,
                self.log,
                self.counters,
                wait_confirmed=self.wait_confirmed,
                stop_timeout=self.stop_timeout,
            )
        except ScoutfsError as error:
            self.outcome = error

    @property
    def asked(self) -> list[tuple[int, str]]:
        return [(view.rid, view.address) for view in self.fences.pending()]

    async def asks_for(self, *rids: int) -> None:
        await until(lambda: len(self.asked) >= len(rids), 0.01)
        assert [rid for rid, _ in self.asked] == list(rids)

    async def fence(self, *rids: int) -> None:
        for rid in rids:
            self.fences.mark_fenced(rid)
        await wait_all_tasks_blocked()


async def test_a_server_without_previous_leaders_starts_immediately() -> None:
    async with Start(1).started() as start:
        assert isinstance(start.outcome, dict)
        assert start.asked == []
        assert start.counters.snapshot()["quorum_fence_leader"] == 0


async def test_the_start_waits_until_all_leaders_are_fenced_in_order_of_slots() -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    start.volume.record(2, Event.ELECT, C, 7)
    async with start.started():
        assert start.asked == [(B, "10.0.0.2"), (C, "10.0.0.3")]
        fsid = f"{start.volume.fsid >> 40:06x}"
        assert start.log.lines[0] == (
            f"fencing previous leader f.{fsid}.r.{B >> 40:06x} at term 5 in slot 1 with address 10.0.0.2:12345"
        )
        await start.fence(B)
        assert start.outcome is None
        await start.fence(C)
        assert isinstance(start.outcome, dict)
        assert start.counters.snapshot()["quorum_fence_leader"] == 2


async def test_a_leader_that_appears_during_fencing_is_fenced_too() -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    async with start.started():
        start.volume.record(2, Event.ELECT, C, 8)
        await start.fence(B)
        assert start.outcome is None
        assert (C, "10.0.0.3") in start.asked
        await start.fence(C)
        assert isinstance(start.outcome, dict)


async def test_a_rival_of_the_same_term_aborts_the_start_and_is_not_fenced() -> None:
    start = Start(9)
    start.volume.record(2, Event.ELECT, C, 9)
    async with start.started():
        assert isinstance(start.outcome, ScoutfsError)
        assert (start.outcome.errno, start.asked) == (errno.ESTALE, [])


@pytest.mark.parametrize("event", [Event.ELECT, Event.FENCE])
async def test_w2_a_later_leader_aborts_the_start(event: Event) -> None:
    start = Start(9)
    start.volume.record(2, event, C, 12)
    async with start.started():
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno == errno.ESTALE
        assert start.asked == []


async def test_w2_a_later_leader_is_detected_after_fencing() -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    async with start.started():
        start.volume.record(2, Event.ELECT, C, 12)
        await start.fence(B)
        assert isinstance(start.outcome, ScoutfsError)
        assert "term 12, this one has 9" in str(start.outcome)


async def test_w3_a_fence_error_fails_the_start() -> None:
    """A request that is both fenced and failed counts as failed (spec 02 §6.2); the original starts anyway."""
    start = Start(9)
    start.volume.elected(1, B, 5)
    start.volume.record(2, Event.ELECT, C, 7)
    async with start.started():
        start.fences.mark_error(C)
        await start.fence(B)
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno == errno.EIO
        assert start.counters.snapshot()["quorum_fence_error"] == 1


@pytest.mark.parametrize(
    ("flags", "error"),
    [
        # cases of spec 02 §6.2, with EIO where the original returns success despite an error
        (["11", "00"], errno.EIO),
        (["00", "00"], errno.ETIMEDOUT),
        (["10", "01"], errno.EIO),
        (["01", "10"], errno.EIO),
        (["00", "01"], errno.ETIMEDOUT),
        (["10", "10"], 0),
    ],
)
async def test_fence_results_are_evaluated_in_order_of_creation(
    autojump_clock: MockClock, flags: list[str], error: int
) -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    start.volume.record(2, Event.ELECT, C, 7)
    async with start.started():
        for rid, (fenced, failed) in zip((B, C), flags, strict=True):
            if fenced == "1":
                start.fences.mark_fenced(rid)
            if failed == "1":
                start.fences.mark_error(rid)
        await wait_all_tasks_blocked()
        assert (start.outcome is None) == (error == errno.ETIMEDOUT)
        await trio.sleep(16)
        assert getattr(start.outcome, "errno", 0) == error


async def test_a_fence_request_times_out_after_15_seconds(autojump_clock: MockClock) -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    async with start.started():
        await trio.sleep(14.9)
        assert start.outcome is None
        await trio.sleep(0.2)
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno == errno.ETIMEDOUT


async def test_a_leader_that_stops_by_itself_is_not_fenced(autojump_clock: MockClock) -> None:
    """Two simultaneous candidates can lead one after the other: the first is healthy, and learns of the second."""
    start = Start(9, stop_timeout=time_to_stop)
    start.volume.elected(1, B, 5)
    async with start.started():
        await trio.sleep(0.3)
        assert start.outcome is None
        start.volume.record(1, Event.STOP, B, 5)
        await trio.sleep(0.1)
        assert isinstance(start.outcome, dict)
        assert start.asked == []


@pytest.mark.parametrize(("has_noticed", "seconds"), [(False, 1.5), (True, 5.0)])
async def test_a_leader_that_noticed_its_successor_but_does_not_stop_is_fenced_later(
    has_noticed: bool, seconds: float, autojump_clock: MockClock
) -> None:
    start = Start(9, stop_timeout=time_to_stop)
    start.volume.elected(1, B, 5)
    async with start.started():
        await trio.sleep(1.1)
        if has_noticed:
            start.volume.record(1, Event.TERM, B, 5)
        await trio.sleep(seconds - 1.2)
        assert start.asked == []
        await trio.sleep(0.2)
        assert start.asked == [(B, "10.0.0.2")]


async def test_a_request_is_withdrawn_when_the_leader_has_stopped(autojump_clock: MockClock) -> None:
    start = Start(9)
    start.volume.elected(1, B, 5)
    start.volume.record(2, Event.ELECT, C, 7)
    async with start.started():
        await start.fence(C)
        await trio.sleep(3)
        start.volume.record(1, Event.STOP, B, 5)
        start.volume.record(2, Event.STOP, C, 7)
        await trio.sleep(0.3)
        assert isinstance(start.outcome, dict)
        assert start.asked == [(C, "10.0.0.3")], "a mount that was fenced has to be reclaimed"


async def test_a_leader_that_cannot_stop_is_fenced_immediately() -> None:
    """This holds for a dead mount, and for one whose slot has another mount; other leaders get time to stop."""
    start = Start(9, stop_timeout=lambda blocks, leader: 400 * time_to_stop(blocks, leader), fencer=FakeFencer({B}))
    start.volume.elected(1, B, 5)
    start.volume.record(2, Event.BEGIN, C, 6)
    start.volume.record(2, Event.ELECT, C, 7)
    async with start.started():
        with trio.fail_after(20):
            await start.asks_for(B)
            start.volume.record(2, Event.BEGIN, D, 9)
            await start.asks_for(B, C)
            start.fences.mark_fenced(C)
            while start.outcome is None:
                await trio.sleep(0.01)
        assert isinstance(start.outcome, dict)


async def test_an_unreadable_block_fails_the_start() -> None:
    start = Start(9)
    start.volume.break_block(2)
    async with start.started():
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno == errno.EIO
        assert "error reading quorum block of slot 2" in str(start.outcome)


async def test_w5_a_leader_of_the_slot_is_fenced_before_the_block_changes() -> None:
    start = Start(9, earlier=D)
    async with start.started():
        assert start.asked == [(D, "10.0.0.1")]
        assert start.volume.blocks[0].event(Event.ELECT).rid == D
        await start.fence(D)
        assert isinstance(start.outcome, dict)
        assert start.outcome[0].event(Event.ELECT).rid == A


async def test_w5_a_leader_that_missed_this_one_is_detected_after_the_block_changes() -> None:
    start = Start(9, earlier=D)
    start.on_named = lambda: start.volume.record(1, Event.ELECT, B, 10)
    async with start.started():
        await start.fence(D)
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno == errno.ESTALE


async def test_w4_fencing_a_leader_of_our_own_slot_is_retried_until_it_succeeds(autojump_clock: MockClock) -> None:
    start = Start(6)
    start.volume.record(0, Event.FENCE, D, 5)
    async with start.started():
        assert start.asked == [(D, "10.0.0.1")]
        await trio.sleep(100)
        assert start.outcome is None
        said = [text for text in start.log.errors if "giving up would hide it" in text]
        assert len(said) >= 4
        assert f"{D:016x} of term 5" in said[-1]
        await start.fence(D)
        assert isinstance(start.outcome, dict)


@pytest.mark.parametrize("moment", [15.0, 31.0, 36.0, 50.0])
async def test_w4_the_server_starts_as_soon_as_the_leader_is_fenced(moment: float, autojump_clock: MockClock) -> None:
    """This includes the exact moment of a timeout."""
    start = Start(6)
    start.volume.record(0, Event.FENCE, D, 5)
    async with start.started():
        await trio.sleep(moment)
        await start.fence(D)
        if not isinstance(start.outcome, dict):  # an error has priority, so the request was repeated
            await trio.sleep(5)
            await start.fence(D)
        assert isinstance(start.outcome, dict)


async def test_w4_fencing_is_retried_after_an_error(autojump_clock: MockClock) -> None:
    start = Start(6)
    start.volume.record(0, Event.FENCE, D, 5)
    async with start.started():
        start.fences.mark_error(D)
        await trio.sleep(1)
        assert start.outcome is None
        assert start.log.entries[-1][0] == logging.ERROR
        await trio.sleep(6)
        (view,) = start.fences.pending()
        assert not view.error, "the request must be a new one"
        await start.fence(D)
        assert isinstance(start.outcome, dict)


async def test_w4_other_leaders_may_fail_the_start_afterwards(autojump_clock: MockClock) -> None:
    start = Start(6)
    start.volume.record(0, Event.FENCE, D, 4)
    start.volume.record(1, Event.ELECT, B, 5)
    async with start.started():
        await trio.sleep(20)
        assert start.outcome is None
        await start.fence(D)
        await trio.sleep(20)
        assert isinstance(start.outcome, ScoutfsError)
        assert start.outcome.errno in (errno.ETIMEDOUT, errno.EIO)


def test_nodes_that_a_later_leader_fenced_are_known() -> None:
    volume = FakeVolume(CONFIG)
    volume.elected(0, A, 5)  # killed, fenced by the next leader
    volume.elected(1, B, 7)  # killed, not fenced yet
    volume.record(2, Event.ELECT, C, 3)
    volume.record(2, Event.STOP, C, 3)  # stopped by itself
    assert fenced_rids(read_all_blocks(volume, CONFIG.slots)) == {A}
