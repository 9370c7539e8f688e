"""Turns of the reads that have piled up, and the order that stays (kernel-caches §7)."""

import socket
import struct
from collections.abc import Iterator
from typing import Any

import pytest
import trio
import trio.testing

from scoutfs.mount.fuse.backlog import BATCH, PATIENCE, Backlog
from scoutfs.mount.fuse.buffers import AT_ONCE, ReplyBuffers
from scoutfs.mount.fuse.dispatcher import Dispatcher
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import Entry, Request
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.mount.session.inflight import InflightRequests
from tests.mount import requests as op

FILE, FLOOD = 7, 100
USER, THREAD = 1000, 10


class Mount:
    """Dispatcher with a backlog, on a socket that stands in for the kernel; `started` lists the handled requests."""

    def __init__(self, kernel: socket.socket, fuse: socket.socket) -> None:
        self._kernel, self._fuse, self._unique = kernel, fuse, 0
        self.started, self.buffers, self.device_answers = list[Request](), ReplyBuffers(), True
        self.inflight, self.backlog = InflightRequests(lambda *line: None), Backlog(self.buffers)
        self.errors = RequestErrors(lambda *line: None)
        self.commit: trio.Event | None = None
        parts = lambda name: (self._handle, None), (1 << 63, b".c"), self.inflight, self.errors, None, self.backlog
        self._dispatcher = Dispatcher(fuse.fileno(), 1 << 16, *parts)

    async def _handle(self, *arguments: Any) -> object:
        self.started.append(request := arguments[-1])
        if request.name != "read":
            return Entry(0)
        if self.commit is not None:
            await self.commit.wait()
        async with self.buffers.few:
            if not self.device_answers:
                await trio.sleep_forever()
        return b""

    async def receive(self, *requests: tuple[int, int, int]) -> None:
        """Pass on requests, each given by opcode, user and thread, while a further one is in the kernel's queue."""
        self._kernel.send(b"further")
        for request in requests:
            self.dispatch(*request)
        self._fuse.recv(100)

    def dispatch(self, opcode: int, uid: int, pid: int, ino: int = FILE) -> None:
        """Pass on one request."""
        self._unique += 2
        message = struct.pack("=IIQQIII4x88x", 128, opcode, self._unique, op.node_id(ino), uid, 0, pid)
        memoryview(self._dispatcher.buffer)[: len(message)] = message
        assert self._dispatcher.dispatch(len(message), trio.CancelScope()) is True

    async def order(self) -> list[tuple[str, int]]:
        """Return name and thread of the requests in the order of their start, once all are answered."""
        await trio.testing.wait_all_tasks_blocked()
        assert (self.inflight.pending(), self.errors.text()) == ([], "")
        return [(request.name, request.pid) for request in self.started]


@pytest.fixture
def mount() -> Iterator[Mount]:
    kernel, fuse = socket.socketpair()
    with kernel, fuse:
        yield Mount(kernel, fuse)


async def in_session(mount: Mount, nursery: trio.Nursery, *requests: tuple[int, int, int]) -> None:
    """Receive requests in a task of `nursery`, which then has the tasks of the backlog."""

    async def receive(task_status: trio.TaskStatus[None]) -> None:
        task_status.started()
        await mount.receive(*requests)

    await nursery.start(receive)


async def test_another_user_waits_for_only_one_read_of_a_user_with_many_threads(mount: Mount, nursery: trio.Nursery):
    flood = [(op.READ, USER, THREAD + number) for number in range(FLOOD)]
    await in_session(mount, nursery, *flood, (op.READ, USER + 1, 1), (op.GETATTR, USER + 1, 2))
    order = await mount.order()
    assert (order[:3], len(order)) == ([("getattr", 2), ("read", THREAD), ("read", 1)], FLOOD + 2)


async def test_the_threads_of_a_user_take_turns(mount: Mount, nursery: trio.Nursery):
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD, (op.READ, USER, 1))
    assert (await mount.order())[:2] == [("read", THREAD), ("read", 1)]


async def test_a_truncate_does_not_overtake_the_reads_of_its_thread(mount: Mount, nursery: trio.Nursery):
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD, (op.SETATTR, USER, THREAD))
    assert (await mount.order())[-1] == ("setattr", THREAD)


@pytest.mark.parametrize("pid", [THREAD, 0], ids=["known thread", "other PID namespace"])
async def test_the_last_read_of_a_readahead_does_not_overtake_the_others(mount: Mount, nursery: trio.Nursery, pid: int):
    async def receive() -> None:
        await mount.receive(*[(op.READ, USER, pid)] * 3)
        mount.dispatch(op.READ, USER, pid)
        mount.dispatch(op.READ, USER, pid, FILE + 1)

    nursery.start_soon(receive)
    await mount.order()
    assert [request.ino for request in mount.started] == [FILE + 1, *[FILE] * 4]
    arrivals = [request.unique for request in mount.started[1:]]
    assert arrivals == sorted(arrivals)


async def test_reads_in_the_backlog_count_as_queued_and_in_flight(mount: Mount, nursery: trio.Nursery):
    notifications = Notifications(None)
    notifications.backlog = mount.backlog
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD)
    assert len(mount.inflight.pending()) + len(mount.started) == FLOOD
    await notifications.read_queue(FILE + 1)
    assert len(mount.started) < FLOOD
    await notifications.read_queue(FILE)
    assert len(mount.started) == FLOOD


async def test_reads_stay_queued_while_the_device_is_busy_but_can_be_killed(mount: Mount, nursery, autojump_clock):
    mount.device_answers = False
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD)
    await trio.sleep(PATIENCE / 2)
    started = len(mount.started)
    assert AT_ONCE <= started <= AT_ONCE + 2 * BATCH
    for request in mount.inflight.pending()[started:]:
        request.scope.cancel()
    await trio.sleep(FLOOD * PATIENCE)
    assert len(mount.inflight.pending()) == len(mount.started) == started


async def test_reads_stay_queued_while_a_commit_blocks_them(mount: Mount, nursery, autojump_clock):
    """In the queue for the items' mutex they would all come before the next step of that commit."""
    mount.commit = trio.Event()
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD)
    await trio.sleep(PATIENCE / 2)
    assert AT_ONCE <= len(mount.started) <= AT_ONCE + 2 * BATCH
    mount.commit.set()
    assert len(await mount.order()) == FLOOD


async def test_long_blocked_reads_do_not_stall_the_backlog(mount: Mount, nursery, autojump_clock):
    mount.commit = trio.Event()
    await in_session(mount, nursery, *[(op.READ, USER, THREAD)] * FLOOD)
    await trio.sleep(PATIENCE * (FLOOD // AT_ONCE + 1))
    assert len(mount.started) == FLOOD
