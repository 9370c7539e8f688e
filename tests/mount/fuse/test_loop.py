"""The loop that reads requests, with the real dispatcher and a socket for the kernel."""

import errno
import socket
import struct
from collections.abc import Iterator
from unittest import mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.mount.fuse.dispatcher import Dispatcher
from scoutfs.mount.fuse.loop import IDLE_TASKS, RequestLoop
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.mount.session.inflight import InflightRequests
from tests.mount.requests import READLINK, node_id

AT_ONCE, WAITS = 2, 3
"""Inodes whose READLINK is answered at once, and when `Kernel.answer` is set."""


class Kernel:
    def __init__(self, ours: socket.socket, theirs: socket.socket) -> None:
        self.socket, self.answer, self.tasks = ours, trio.Event(), []
        self.inflight = InflightRequests(print)
        parts = (1 << 63, b".c"), self.inflight, RequestErrors(print), mock.Mock()
        dispatcher = Dispatcher(theirs.fileno(), 1 << 16, lambda name: (self._readlink, None), *parts)
        self.loop = RequestLoop(theirs.fileno(), dispatcher)

    async def _readlink(self, ino: int, request: object) -> bytes:
        self.tasks.append(trio.lowlevel.current_task())
        if ino == WAITS:
            await self.answer.wait()
        return b"target"

    async def send(self, *inos: int) -> None:
        """Send requests, whose unique IDs count from 1 in all, and let the loop take them."""
        for unique, ino in enumerate(inos, len(self.tasks) + 1):
            self.socket.send(struct.pack("=IIQQ16x", 40, READLINK, unique, node_id(ino)))
        await wait_all_tasks_blocked()

    def replies(self) -> dict[int, int]:
        """Return the error numbers of the new replies, by unique ID."""
        errors = {}
        while True:
            try:
                _, error, unique = struct.unpack_from("=IiQ", self.socket.recv(100))
            except BlockingIOError:
                return errors
            errors[unique] = -error


@pytest.fixture
def kernel() -> Iterator[Kernel]:
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with ours, theirs:
        yield Kernel(ours, theirs)


async def test_one_task_answers_until_a_request_waits_and_then_another_reads_on(kernel, nursery):
    nursery.start_soon(kernel.loop.run)
    await kernel.send(AT_ONCE, AT_ONCE, WAITS, AT_ONCE)
    assert kernel.replies() == {1: 0, 2: 0, 4: 0}
    assert kernel.tasks[0] is kernel.tasks[1] is kernel.tasks[2] is not kernel.tasks[3]
    kernel.answer.set()
    await wait_all_tasks_blocked()
    assert kernel.replies() == {3: 0}


async def test_an_interrupt_fails_only_its_request_although_the_task_is_used_again(kernel, nursery):
    nursery.start_soon(kernel.loop.run)
    await kernel.send(WAITS)
    kernel.inflight.pending()[0].scope.cancel()
    await wait_all_tasks_blocked()
    await kernel.send(WAITS, WAITS)
    assert kernel.tasks[2] is kernel.tasks[0]
    kernel.answer.set()
    await wait_all_tasks_blocked()
    assert kernel.replies() == {1: errno.EINTR, 2: 0, 3: 0}


async def test_few_tasks_remain_after_a_burst(kernel, nursery):
    nursery.start_soon(kernel.loop.run)
    await kernel.send(*[WAITS] * 3 * IDLE_TASKS)
    kernel.answer.set()
    await wait_all_tasks_blocked()
    assert len(kernel.replies()) == 3 * IDLE_TASKS
    assert len(kernel.tasks[0].parent_nursery.child_tasks) == IDLE_TASKS + 1


async def test_a_stopped_loop_finishes_its_requests_and_leaves_the_unread_ones(kernel):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(kernel.loop.run)
        await kernel.send(WAITS)
        kernel.loop.stop()
        await kernel.send(AT_ONCE)
        assert nursery.child_tasks
        kernel.answer.set()
    assert (kernel.replies(), len(kernel.tasks)) == ({1: 0}, 1)


async def test_the_loop_ends_with_the_connection_although_tasks_are_idle(kernel):
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(kernel.loop.run)
            await kernel.send(WAITS, WAITS)
            kernel.answer.set()
            await wait_all_tasks_blocked()
            assert kernel.replies() == {1: 0, 2: 0}
            kernel.socket.close()
