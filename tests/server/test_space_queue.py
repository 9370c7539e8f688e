"""The rules of the queue for free data blocks (spec 07 §3.14)."""

import math

import pytest

from scoutfs.format import space
from scoutfs.format.block import FormatError
from scoutfs.format.net import MAX_DATA_LEN
from scoutfs.format.space import ReleaserRank, SpaceGrant, SpacePlan, SpaceReport, SpaceRequest, SpaceState
from scoutfs.server.space.queue import LIFETIME, UNREACHABLE_FOR, SpaceQueue, pace

TOTAL, RESERVE = 128_000, 1000
RELEASER, A, B = 9, 1, 2


def write(id: int, blocks: int = 100) -> SpaceRequest:
    return SpaceRequest(id, 100 + id, blocks)


def recall(id: int, blocks: int = 100) -> SpaceRequest:
    return write(id, blocks)._replace(is_recall=True)


def served(free: int, plan: SpacePlan = SpacePlan(1)) -> SpaceQueue:  # noqa: B008
    queue = SpaceQueue()
    queue.offer(RELEASER, plan, 0.0)
    queue.counted(free, TOTAL, {})
    return queue


def free_more(queue: SpaceQueue, blocks: int) -> list[int]:
    """Let all grants be used and committed, leave `blocks` free, and return the ids that are answered."""
    queue.counted(blocks, TOTAL, dict(queue.granted))
    return [grant.id for grants in queue.settle(0.0).values() for grant in grants]


def test_freed_blocks_go_to_recalls_and_then_to_the_oldest_writer() -> None:
    queue = served(0)
    queue.post(B, [write(1)], 0.0)
    queue.post(A, [write(2, 1)], 0.0)
    queue.post(B, [write(1), recall(3)], 0.0)
    assert queue.settle(0.0) == {}
    assert queue.state == SpaceState.HAS_RELEASER | SpaceState.RATIONED | SpaceState.BLOCKED
    assert [it.id for it in queue.report(RELEASER, SpacePlan(1), 0.0).blocked] == [3, 1, 2]
    assert free_more(queue, 100) == [3]
    assert free_more(queue, RESERVE + 99) == [], "the small request must not pass the older one"
    assert queue.report(RELEASER, SpacePlan(1), 0.0).missing == 1
    assert free_more(queue, RESERVE + 100) == [1]
    assert free_more(queue, RESERVE + 1) == [2]
    assert SpaceState.BLOCKED not in queue.state


def test_writers_leave_the_reserve_to_recalls() -> None:
    queue = served(RESERVE)
    queue.post(A, [write(1), recall(2)], 0.0)
    assert queue.settle(0.0) == {A: [SpaceGrant(2, 100)]}


def test_without_a_releaser_nothing_is_reserved_or_rationed() -> None:
    queue = served(100)
    queue.post(A, [write(1)], LIFETIME)
    assert queue.settle(LIFETIME) == {A: [SpaceGrant(1, 100)]}
    assert queue.state == SpaceState.NONE


def test_recalls_do_not_starve_a_writer() -> None:
    queue = served(0)
    queue.post(A, [write(1)], 0.0)
    order = []
    for id in range(2, 30):
        queue.post(B, [recall(id)], 0.0)
        order += free_more(queue, 100)
    assert order.index(1) == RESERVE // 100 + 1


def test_a_grant_counts_until_its_node_has_committed() -> None:
    queue = served(RESERVE + 100)
    queue.post(A, [write(1), write(2)], 0.0)
    assert queue.settle(0.0) == {A: [SpaceGrant(1, 100)]}
    queue.counted(RESERVE + 100, TOTAL, {})
    assert (queue.settle(0.0), queue.debtors()) == ({}, [A])
    assert free_more(queue, RESERVE + 100) == [2]


def test_a_list_that_crosses_its_answer_is_not_answered_again() -> None:
    queue = served(TOTAL)
    queue.post(A, [write(1)], 0.0)
    queue.settle(0.0)
    queue.post(A, [write(1), write(2)], 0.0)
    assert queue.settle(0.0) == {A: [SpaceGrant(2, 100)]}


@pytest.mark.parametrize("has_left", [False, True])
def test_a_request_that_is_gone_holds_nobody_up(has_left: bool) -> None:
    queue = served(RESERVE + 10)
    queue.post(A, [write(1)], 0.0)
    queue.post(B, [write(2, 10)], 0.0)
    queue.leave(A) if has_left else queue.post(A, [], 0.0)
    assert queue.settle(0.0) == {B: [SpaceGrant(2, 10)]}


def test_a_large_request_leaves_room_for_the_others() -> None:
    queue = served(RESERVE + 8000)
    queue.post(A, [write(1, 1 << 30), write(2)], 0.0)
    assert queue.settle(0.0) == {A: [SpaceGrant(1, 1000), SpaceGrant(2, 100)]}


def test_a_held_file_waits_and_holds_nobody_up() -> None:
    queue = served(TOTAL, SpacePlan(1, held=(recall(1).ino,)))
    queue.post(A, [recall(1), write(2)], 0.0)
    assert queue.settle(0.0) == {A: [SpaceGrant(2, 100)]}
    assert queue.state == SpaceState.HAS_RELEASER | SpaceState.RATIONED
    assert queue.settle(LIFETIME) == {A: [SpaceGrant(1, 100)]}, "a hold must end with its releaser"


@pytest.mark.parametrize(("id", "answers"), [(2, {A: [SpaceGrant(2, 0)]}), (1, {})])
def test_a_refusal_counts_only_for_the_request_that_the_releaser_has_seen(id: int, answers: object) -> None:
    queue = served(5, SpacePlan(1, refused=write(2).ino, refused_id=id))
    queue.post(A, [write(1), write(2)], 0.0)
    assert queue.settle(0.0) == answers


def test_blocks_that_a_node_could_not_get_are_not_granted_again_at_once() -> None:
    queue = served(5000)
    queue.post(A, [write(1)._replace(ran_out=True)], 0.0)
    assert queue.settle(0.0) == {}
    assert queue.settle(UNREACHABLE_FOR) == {A: [SpaceGrant(1, 100)]}


def test_the_best_process_is_the_releaser_until_it_is_silent() -> None:
    def is_chosen(rid: int, plan: SpacePlan, now: float) -> bool:
        queue.offer(rid, plan, now)
        return queue.report(rid, plan, now).is_releaser

    queue = SpaceQueue()
    assert is_chosen(A, SpacePlan(1), 0.0)
    assert not is_chosen(A, SpacePlan(2), 0.0)
    assert is_chosen(B, SpacePlan(1, rank=ReleaserRank.LEADING), 0.0)
    assert not is_chosen(A, SpacePlan(1), LIFETIME - 0.1)
    assert is_chosen(A, SpacePlan(1), LIFETIME)


def test_writers_slow_down_gradually() -> None:
    paces = [pace(free, 1000, 100) for free in range(1100, -1, -50)]
    assert paces == sorted(paces, reverse=True)
    assert (pace(1000, 1000, 100), pace(500, 1000, 100), pace(0, 1000, 100)) == (math.inf, 100, 50)
    assert pace(950, 1000, 100) > 100_000
    assert pace(0, 1000, 0) == math.inf, "nothing is being freed, so waiting gains nothing"


def test_halfway_to_full_writers_get_what_is_freed_and_recalls_are_not_slowed() -> None:
    plan = SpacePlan(1, watermark=20_000, rate=1000)
    queue = served(10_000, plan)
    now, id = 0.0, 0
    while now < 10:
        id += 1
        queue.post(A, [write(id)], now)
        queue.post(B, [recall(id)], now)
        queue.offer(RELEASER, plan, now)
        queue.counted(10_100, TOTAL, dict(queue.granted))
        answers = queue.settle(now)
        assert B in answers
        if A not in answers:
            now = queue.due
            assert A in queue.settle(now)
    assert queue.granted[A] == pytest.approx(10 * plan.rate, rel=0.05)


def test_the_largest_messages_fit_and_come_back_whole() -> None:
    requests = [recall(id, space.BLOCKS_MAX) for id in range(space.REQUESTS_MAX)]
    grants = [SpaceGrant(id, id) for id in range(space.REQUESTS_MAX)]
    for value, data, parse in (
        (requests, space.build_requests(requests), space.parse_requests),
        ((SpaceState.BLOCKED, grants), space.build_grants(SpaceState.BLOCKED, grants), space.parse_grants),
        (
            plan := SpacePlan(1, 2, 3, 4, 5, 2, tuple(range(SpacePlan.held_max()))),
            space.build_plan(plan),
            space.parse_plan,
        ),
        (report := SpaceReport(1, 2, 3, 4, True, tuple(requests)), space.build_report(report), space.parse_report),
    ):
        assert len(data) <= MAX_DATA_LEN
        assert parse(data) == value
        with pytest.raises(FormatError):
            parse(data[:-1])
