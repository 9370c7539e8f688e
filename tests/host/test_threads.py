"""Threads and worker pools on a host that refuses new threads."""

import gc
import queue
import threading
import weakref
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from typing import Any

import pytest
import trio
import trio.testing

from scoutfs.host import workers
from scoutfs.host.threads import NoThread, for_each
from scoutfs.host.workers import (
    THREADS_MAX,
    Tier,
    WorkerPool,
    is_cancelled,
    offload,
    reserve_threads,
    run_in_thread,
    start_job,
)
from tests.deadlines import until
from tests.host.thread_limit import Limit

DEADLINE = 30.0


@pytest.fixture
def limit(monkeypatch: pytest.MonkeyPatch) -> Limit:
    return Limit(monkeypatch)


@pytest.fixture
def logged(limit: Limit) -> queue.SimpleQueue[str]:
    """Install a pool with a reserve of two for this test; return its log."""
    lines: queue.SimpleQueue[str] = queue.SimpleQueue()
    reserve_threads({Tier.STORAGE: 2}, lambda level, text: lines.put(text))
    return lines


@pytest.mark.parametrize("run", [run_in_thread, offload])
async def test_reserve_threads_run_all_jobs_if_no_thread_can_be_started(
    limit: Limit, logged: queue.SimpleQueue[str], run
) -> None:
    limit.left = 0
    results, go = [], threading.Event()

    async def job(number: int) -> None:
        results.append(await run(lambda: go.wait(DEADLINE) and number))

    async with trio.open_nursery() as nursery:
        for number in range(30):
            nursery.start_soon(job, number)
        await trio.testing.wait_all_tasks_blocked()
        go.set()
    assert sorted(results) == list(range(30))
    with pytest.raises(ZeroDivisionError):
        await run(lambda: 1 // 0)
    assert "cannot start a thread" in logged.get_nowait()
    assert logged.empty()


def test_jobs_that_depend_on_queued_jobs_finish_after_a_thread_shortage(
    limit: Limit, logged: queue.SimpleQueue[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(workers, "IDLE_TIMEOUT", 0.01)
    limit.left, limit.started = 0, []
    together = threading.Barrier(6, timeout=DEADLINE)
    for _ in range(5):
        start_job(together.wait, lambda outcome: None)
    logged.get(timeout=DEADLINE)
    limit.left = 1000
    together.wait()
    # the additional threads end, the reserve stays
    for thread in limit.started:
        thread.join(DEADLINE)
        assert not thread.is_alive()
    limit.left = 0
    pair = threading.Barrier(3, timeout=DEADLINE)
    for _ in range(2):
        start_job(pair.wait, lambda outcome: None)
    pair.wait()


async def test_abandoned_calls_block_only_calls_of_the_same_function() -> None:
    go, seen = threading.Event(), queue.SimpleQueue[bool]()

    def hang() -> None:
        go.wait(DEADLINE)
        seen.put(is_cancelled())

    async with trio.open_nursery() as nursery:
        for _ in range(THREADS_MAX + 5):
            nursery.start_soon(offload, partial(hang))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    assert await offload(sum, [1, 2]) == 3
    assert seen.empty()
    go.set()
    await offload(hang)
    assert sorted(seen.get(timeout=DEADLINE) for _ in range(THREADS_MAX + 1)) == [False] + [True] * THREADS_MAX
    assert seen.empty()


def test_a_pool_without_its_reserve_is_an_error(limit: Limit) -> None:
    limit.left = 0
    with pytest.raises(NoThread, match="task limit"):
        WorkerPool(1, print)


@pytest.mark.parametrize("left", [0, 1, 3])
def test_for_each_uses_the_threads_that_it_gets(limit: Limit, left: int) -> None:
    limit.left = left
    together, seen = threading.Barrier(left + 1, timeout=DEADLINE), []

    def function(number: int) -> None:
        together.wait()
        seen.append(number)

    for_each(function, (number for number in range(100)), 4)
    assert sorted(seen) == list(range(100))


def test_for_each_raises_errors_of_the_function_and_of_the_items() -> None:
    def items() -> Iterator[int]:
        yield 1
        raise KeyError

    with pytest.raises(KeyError):
        for_each(str, items(), 3)
    with pytest.raises(ZeroDivisionError):
        for_each(lambda number: 1 // number, iter([1, 2, 0, 3]), 3)


@pytest.mark.usefixtures("logged")
@pytest.mark.parametrize("run", [run_in_thread, offload])
async def test_a_failed_job_frees_its_arguments_without_the_garbage_collector(run) -> None:
    def fail(argument: memoryview) -> None:
        raise OSError

    buffer = memoryview(b"")
    reference = weakref.ref(buffer)
    gc.disable()
    try:
        with suppress(OSError):
            await run(fail, buffer)
        del buffer
        await until(lambda: reference() is None)
    finally:
        gc.enable()


def test_a_job_that_an_isolated_thread_starts_has_the_descriptors_of_the_process(limit: Limit) -> None:
    """Its thread stays in the pool, and would fail the writes of later commits."""
    reserve_threads({Tier.STORAGE: 0, Tier.REQUEST_CALL: 1}, lambda level, text: None, [Tier.REQUEST_CALL])
    results: queue.SimpleQueue[Any] = queue.SimpleQueue()
    with open(__file__, "rb") as file:
        start_job(partial(start_job, partial(file.read, 3), results.put), lambda _: None, Tier.REQUEST_CALL)
        assert results.get(timeout=DEADLINE).unwrap() == b'"""'
