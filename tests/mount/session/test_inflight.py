"""In-flight requests: listing, log messages, and cancellation."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import trio

from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.session.inflight import CALLER_INTERVAL, LOG_AFTER, InflightRequests


class Callers:
    """Threads with pending signals."""

    def __init__(self) -> None:
        self.killed: set[int] = set()
        self.lost = False
        self.logged: list[tuple[int, str]] = []
        self.why = ""

    def progress(self) -> InflightRequests:
        return InflightRequests(
            lambda *line: self.logged.append(line),
            connection_lost=lambda: self.lost,
            waiting_for=lambda: self.why,
            is_killed=self.killed.__contains__,
        )


@contextmanager
def in_flight(progress: InflightRequests, name: str, arguments: tuple, pid: int) -> Iterator[None]:
    """Register a request as the dispatcher does."""
    request = Request(name, arguments, pid=pid)
    progress.add(request)
    try:
        with trio.CancelScope() as request.scope:
            yield
            return
    finally:
        progress.remove(request)
    raise InterruptedError


async def wait(progress: InflightRequests, pid: int, ended: list[int], name: str = "mkdir") -> None:
    with pytest.raises(InterruptedError), in_flight(progress, name, (7, b"name", object()), pid):
        await trio.sleep_forever()
    ended.append(pid)


async def test_blocked_requests_are_listed_with_the_reason(nursery, autojump_clock):
    callers, ended = Callers(), []
    progress = callers.progress()
    nursery.start_soon(progress.watch)
    nursery.start_soon(wait, progress, 123, ended)
    await trio.testing.wait_all_tasks_blocked(0.01)
    assert progress.text(trio.current_time()) == ""
    await trio.sleep(2)
    callers.why = "no server"
    assert progress.text(trio.current_time()) == "2.0 s: mkdir(7, b'name') of thread 123: no server\n"


async def test_a_long_blocked_request_is_logged_once(nursery, autojump_clock):
    callers, ended = Callers(), []
    callers.why = "no server"
    progress = callers.progress()
    nursery.start_soon(progress.watch)
    nursery.start_soon(wait, progress, 123, ended)
    await trio.sleep(LOG_AFTER - 1)
    assert callers.logged == []
    await trio.sleep(100)
    text = "mkdir(7, b'name') of thread 123 has waited for 30 s: no server"
    assert callers.logged == [(logging.WARNING, text)]


async def test_a_fatal_signal_cancels_a_read_without_an_interrupt(nursery, autojump_clock):
    callers, ended = Callers(), []
    progress = callers.progress()
    nursery.start_soon(progress.watch)
    for pid in (1, 2, 3):
        nursery.start_soon(wait, progress, pid, ended, "read")
    await trio.sleep(5)
    assert ended == []
    callers.killed.add(2)
    await trio.sleep(CALLER_INTERVAL + 0.1)
    assert ended == [2]
    assert "thread 2:" not in progress.text(trio.current_time())


async def test_a_lost_connection_cancels_all_requests(nursery, autojump_clock):
    callers, ended = Callers(), []
    progress = callers.progress()
    nursery.start_soon(progress.watch)
    for pid in (1, 2):
        nursery.start_soon(wait, progress, pid, ended)
    await trio.sleep(1)
    callers.lost = True
    await trio.sleep(0.1)
    assert sorted(ended) == [1, 2]


async def test_completed_requests_are_neither_listed_nor_cancelled(nursery, autojump_clock):
    callers = Callers()
    progress = callers.progress()
    callers.killed.add(1)
    nursery.start_soon(progress.watch)
    with in_flight(progress, "getattr", (1,), 1):
        pass
    with pytest.raises(ZeroDivisionError), in_flight(progress, "getattr", (1,), 1):
        raise ZeroDivisionError
    await trio.sleep(1)
    assert progress.text(trio.current_time()) == ""


def test_written_data_is_not_shown():
    assert str(Request("write", (5, 4096, b"secret"))) == "write(5, 4096, 6 bytes)"
    assert str(Request("setxattr", (5, b"user.name", b"secret", object()))) == "setxattr(5, b'user.name', 6 bytes)"
    assert str(Request("rename", ((5, b"old", 6, b"new"), 0))) == "rename(5, b'old', 6, b'new', 0)"
