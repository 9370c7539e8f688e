"""Reads that wait for the device without a task (docs/internals/design.md#speed), on a scripted device."""

import errno
import math
import os
import select
import socket
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import Any
from unittest import mock

import pytest
import trio
from trio.testing import assert_checkpoints, assert_no_checkpoints, wait_all_tasks_blocked

from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.buffers import AT_ONCE
from scoutfs.mount.fuse.dispatcher import Dispatcher
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.mount.session.inflight import InflightRequests
from scoutfs.storage import transfers
from scoutfs.storage.device import Health
from scoutfs.storage.lease import Lease
from scoutfs.storage.system import SystemIO
from scoutfs.storage.transfers import Transfer, Transfers
from tests.mount import requests as op
from tests.world.operations import Operations
from tests.world.storage import DATA
from tests.world.world import World, simulated

LONG_TURN = 100.0
"""Seconds of a turn that no load of the machine can exhaust."""


class Queue:
    """Stand-in for `aio.Context`.

    calls: offsets of the transfers of each call of `submit`
    room: number of further transfers that are accepted
    """

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK)
        self.read_into: Callable[[int, Any], None]
        self.hangs, self.room = False, 1000
        self.calls: list[list[int]] = []
        self.before_completion: Callable[[], object] = lambda: None
        self._pending: list[Transfer] = []

    def submit(self, fd: int, start: int, batch: Sequence[Transfer]) -> int:
        self.calls.append([transfer.spans[0][0] for transfer in batch])
        if not (taken := batch[: self.room]):
            raise BlockingIOError(errno.EAGAIN, "the queue is full")
        self._pending += taken
        self.room -= len(taken)
        if not self.hangs:
            self.respond()
        return len(taken)

    def respond(self) -> None:
        os.eventfd_write(self.fd, 1)

    def completed(self) -> list[tuple[Transfer, int]]:
        if not self._pending:
            return []
        os.eventfd_read(self.fd)
        self.before_completion()
        ended, self._pending = self._pending, []
        for transfer in ended:
            for span in () if transfer.writes else transfer.spans:
                self.read_into(*span)
        return [(transfer, 0) for transfer in ended]


@pytest.fixture
def queue(monkeypatch: pytest.MonkeyPatch) -> Iterator[Queue]:
    found = Queue()
    monkeypatch.setattr(transfers, "Context", lambda: found)
    yield found
    os.close(found.fd)


class Mount:
    """Dispatcher on a socket, and its device, which has one byte at each offset: the offset plus `version`."""

    path, aio_descriptor, start = "disk", 0, 0
    io = SystemIO()

    def __init__(self, queue: Queue, kernel: socket.socket, fuse: socket.socket) -> None:
        self.queue, self.kernel, self.fuse = queue, kernel, fuse
        self.time, self.version, self.killed = 0.0, 0, set[int]()
        self.health, self.lease = Health(), Lease(lambda: self.time)
        self.lease.extend(1)
        self.transfers, queue.read_into = Transfers(self), self._fill
        self.handle: Callable[[int], Any] = self.read
        self.errors = RequestErrors(lambda *line: None)
        self.inflight = InflightRequests(lambda *line: None, is_killed=self.killed.__contains__)
        self.suspended = mock.Mock(wraps=self.inflight, parked=self.inflight.parked)
        parts = self._handlers, (1 << 63, b".c"), self.suspended, self.errors, None
        self.dispatcher = Dispatcher(fuse.fileno(), 1 << 16, *parts)
        self.dispatcher.turn = LONG_TURN
        self._replies: dict[int, bytes | int] = {}

    def reaches(self, end: int) -> bool:
        return True

    def read_into(self, offset: int, buffer: memoryview) -> None:
        assert self.lease.wait()
        self._fill(offset, buffer)

    def _fill(self, offset: int, buffer: memoryview) -> None:
        buffer[0] = offset + self.version

    def _handlers(self, name: str) -> tuple[Any, Any]:
        return lambda *arguments: self.handle(arguments[-1].unique), None

    async def read(self, offset: int) -> memoryview:
        buffer = memoryview(bytearray(1))
        await self.transfers.read([(offset, buffer)]).wait()
        return buffer

    def send(self, *numbers: int, opcode: int = op.READ) -> None:
        """Queue requests; the number of each is also its offset and its thread."""
        for number in numbers:
            self.kernel.send(struct.pack("=IIQQIII4x40x", 80, opcode, number, op.node_id(7), 0, 0, number))

    async def serve(self) -> None:
        """Pass one request on as the request loop does."""
        with trio.CancelScope() as scope:
            if (rest := self.dispatcher.dispatch(self.fuse.recv_into(self.dispatcher.buffer), scope)) is not True:
                await rest

    def replies(self) -> dict[int, bytes | int]:
        """Return data or error number of each reply so far."""
        while True:
            try:
                reply = self.kernel.recv(100)
            except BlockingIOError:
                return self._replies
            _, error, number = struct.unpack_from("=IiQ", reply)
            assert number not in self._replies
            self._replies[number] = -error or reply[16:]


@pytest.fixture
def mount(queue: Queue) -> Iterator[Mount]:
    kernel, fuse = socket.socketpair(type=socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with kernel, fuse:
        found = Mount(queue, kernel, fuse)
        yield found
        found.lease.end("the test is over")
    assert found.errors.text() == ""


def data(*numbers: int, version: int = 0) -> dict[int, bytes | int]:
    return {number: bytes([number + version]) for number in numbers}


async def serve(mount: Mount) -> None:
    """Pass one request on, and wait for all tasks that this starts."""
    with trio.fail_after(200):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(mount.serve)


async def test_reads_of_a_fast_device_need_no_task_and_few_submissions(mount: Mount) -> None:
    mount.send(*range(1, 13))
    with assert_no_checkpoints():
        await mount.serve()
    assert mount.replies() == data(*range(1, 13))
    assert mount.queue.calls == [[1], [*range(2, 10)], [10, 11, 12]]
    assert (mount.suspended.add.call_count, mount.dispatcher.count("read"), mount.health.pending) == (0, 12, {})


async def test_no_more_reads_are_accepted_than_there_are_buffers(mount: Mount) -> None:
    def handle(number: int) -> Any:
        mount.queue.hangs = number < AT_ONCE
        return mount.read(number)

    mount.handle = handle
    mount.send(*range(1, 2 * AT_ONCE))
    await mount.serve()
    assert mount.replies() == data(*range(1, AT_ONCE + 1))


async def test_reads_that_the_kernel_refuses_are_done_by_a_thread(mount: Mount) -> None:
    mount.queue.room = 3
    mount.send(1, 2, 3, 4, 5)
    await serve(mount)
    assert mount.queue.calls == [[1], [2, 3, 4, 5], [4, 5], [5]]
    assert (mount.replies(), mount.health.pending, mount.transfers._reads) == (data(1, 2, 3, 4, 5), {}, 0)


async def test_a_hung_device_does_not_block_other_requests(
    mount: Mount, nursery: trio.Nursery, autojump_clock: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    # In a container, there is no real thread 2.
    monkeypatch.setattr("scoutfs.mount.session.inflight.has_ended", lambda pid: False)

    def handle(number: int) -> Any:
        if number == 3:
            mount.dispatcher.turn = 0
            return b"target"
        return mount.read(number)

    mount.queue.hangs, mount.handle = True, handle
    mount.send(1, 2)
    mount.send(3, opcode=op.READLINK)
    nursery.start_soon(mount.inflight.watch)
    async with trio.open_nursery() as requests:
        requests.start_soon(mount.serve)
        await trio.sleep(1)
        assert mount.replies() == {3: b"target"}
        assert [line[-8:] for line in mount.inflight.text(trio.current_time()).splitlines()] == ["thread 1", "thread 2"]
        mount.killed.add(1)
        await trio.sleep(1)
        assert mount.replies() == {3: b"target", 1: errno.EINTR}
        mount.queue.respond()
    assert (mount.replies()[2], mount.inflight.pending()) == (bytes([2]), [])


async def test_a_read_is_in_flight_before_any_other_task_runs(mount: Mount) -> None:
    async def cancel_at_once() -> None:
        await mount.serve()
        (request,) = mount.inflight.pending()
        request.scope.cancel()

    mount.queue.hangs, mount.dispatcher.turn = True, 0
    mount.send(1)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(cancel_at_once)
    assert mount.replies() == {1: errno.EINTR}


@pytest.mark.parametrize("context", [trio.CancelScope, trio.open_nursery])
async def test_a_read_in_a_cancel_scope_of_its_own_keeps_its_task(mount: Mount, context: Any) -> None:
    async def handle(number: int) -> memoryview:
        async with AsyncExitStack() as stack:
            if number == 3 and context is trio.CancelScope:
                stack.enter_context(context())
            elif number == 3:
                await stack.enter_async_context(context())
            task, found = trio.lowlevel.current_task(), await mount.read(number)
            assert (trio.lowlevel.current_task() is task) == (number != 2)
            return found

    mount.handle = handle
    mount.send(1, 2, 3, 4)
    await serve(mount)
    assert mount.replies() == data(1, 2, 3)


async def test_a_concurrent_request_sees_parked_reads_as_in_flight(mount: Mount) -> None:
    """A lock request has to wait for them: the kernel sends the RELEASE of a closed file only after their replies."""
    seen: list[list[int]] = []

    def handle(number: int) -> Any:
        if number != 4:
            return mount.read(number)
        seen.append([request.unique for request in mount.inflight.pending()])
        return b""

    mount.handle = handle
    mount.send(1, 2, 3)
    mount.send(4, opcode=op.READLINK)
    await serve(mount)
    assert seen == [[2, 3]], "the first read is answered before further requests are taken"
    assert mount.inflight.pending() == []


async def test_a_parked_read_can_suspend_for_something_else(mount: Mount) -> None:
    async def handle(number: int) -> memoryview:
        await mount.read(0)
        if number == 3:
            with trio.move_on_after(0):
                await trio.sleep_forever()
        return await mount.read(number)

    mount.handle = handle
    mount.send(1, 2, 3, 4)
    await serve(mount)
    assert (mount.replies(), mount.inflight.pending()) == (data(1, 2, 3, 4), [])


@pytest.mark.parametrize("expires", ["before the submission", "before the completion"])
async def test_a_read_needs_the_lease(mount: Mount, expires: str) -> None:
    def expire() -> None:
        mount.time = 2

    def handle(number: int) -> Any:
        if number == 3 and expires == "before the submission":
            expire()  # while read 2 is held back
        elif number == 3:
            mount.queue.before_completion = expire
        return mount.read(number)

    mount.handle = handle
    mount.send(1, 2, 3)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mount.serve)
        await wait_all_tasks_blocked()
        assert mount.replies() == data(1)
        assert mount.queue.calls == ([[1]] if expires == "before the submission" else [[1], [2, 3]])
        mount.version = 100
        mount.lease.extend(3)
    assert mount.replies() == data(1) | data(2, 3, version=100)


@simulated
def test_a_lock_is_handed_over_only_after_a_parked_read_completes(world: World) -> None:
    host, other = world.start(1, 1)
    files = host.inside.files
    handlers = host.inside.node.operations
    ino = Operations(host).make(b"file", b"data")
    host.inside.call(files.sync)
    reader = host.shell()
    file = reader.call("open", "file", os.O_RDONLY | os.O_DIRECT)
    # The first read caches the extents, so that the second one suspends only for the device.
    assert reader.call("read", file) == b"data"

    host.linux.parking_rate = 1.0
    host.adapter.delay_next("read", DATA, 2.0, "mount.scoutfs")
    read_result = reader.start("read", file)
    world.wait_until(lambda: not host.adapter.has_delays, "the submission")
    assert 0 < handlers.raw_handler.parks_from < math.inf, "a turn has ended with the read still parked"

    async def take_lock() -> None:
        async with other.inside.files.locked(inode_request(ino // LOCK_GROUP, LockMode.WRITE)):
            assert handlers.inflight.pending() == []

    revocations = files._locking.revocations
    locking = other.inside.start(take_lock)
    world.sleep(1.0)
    assert files._locking.revocations > revocations
    assert not locking.has_ended
    locking.result()
    assert read_result() == b"data"


async def test_reads_are_not_parked_soon_after_a_slow_one_or_another_request(mount: Mount) -> None:
    async def handle(number: int) -> Any:
        return await (trio.lowlevel.checkpoint() if number == 1 else mount.read(number))

    mount.handle, mount.dispatcher.turn = handle, 0
    for number, opcode in (1, op.FSYNC), (2, op.READ):
        mount.dispatcher.parks_from, begun = 0, time.monotonic()
        mount.send(number, opcode=opcode)
        await serve(mount)
        assert mount.dispatcher.parks_from > begun
    mount.dispatcher.parks_from = math.inf
    mount.send(3)
    with assert_checkpoints():
        await mount.serve()
    assert mount.replies() == {1: b""} | data(2, 3)


async def sync(mount: Mount, number: int) -> None:
    await mount.transfers.start_durable_write([(number, [bytes(4096)])], lambda has_succeeded: None).wait()


async def test_a_sync_that_waits_for_a_durable_write_needs_no_task(mount: Mount) -> None:
    mount.handle = partial(sync, mount)
    mount.send(1, opcode=op.FSYNC)
    with assert_no_checkpoints():
        await mount.serve()
    assert (mount.replies(), mount.health.pending) == ({1: b""}, {})


async def test_a_sync_that_was_interrupted_while_parked_ends_if_its_caller_is_killed(
    mount: Mount, nursery: trio.Nursery, autojump_clock: Any
) -> None:
    def handle(number: int) -> Any:
        if number == 1:
            return sync(mount, number)
        mount.dispatcher.turn = 0
        mount.inflight.interrupt(1)
        return b""

    mount.queue.hangs = True
    mount.handle = handle
    mount.killed.add(1)
    mount.send(1, opcode=op.FSYNC)
    mount.send(2, opcode=op.READLINK)
    nursery.start_soon(mount.inflight.watch)
    await serve(mount)
    assert mount.replies() == {1: errno.EINTR, 2: b""}


async def test_a_read_promoted_to_a_task_can_wait_for_a_lock(mount: Mount) -> None:
    """It needs the mutex again if its blocks were freed meanwhile."""

    async def read_twice(number: int) -> memoryview:
        await mount.read(number)
        async with lock:
            return await mount.read(number)

    lock, mount.handle, mount.queue.hangs, mount.dispatcher.turn = trio.Lock(), read_twice, True, 0
    mount.send(1)
    async with trio.open_nursery() as nursery, lock:
        nursery.start_soon(mount.serve)
        await wait_all_tasks_blocked()
        mount.queue.hangs = False
        mount.queue.respond()
        await wait_all_tasks_blocked()
        assert lock.statistics().tasks_waiting == 1
    assert mount.replies() == data(1)


async def test_a_request_that_suspends_behind_a_deferred_write_and_a_parked_read_is_answered(mount: Mount) -> None:
    def more_requests(request: object) -> bool:
        mount.send(2)
        mount.send(3, opcode=op.FSYNC)
        return True

    backlog = mock.Mock(takes_write=more_requests, has_inode=lambda ino: False, is_congested=lambda: False)
    parts = mount._handlers, (1 << 63, b".c"), mount.inflight, mount.errors, None, backlog
    mount.dispatcher = Dispatcher(mount.fuse.fileno(), 1 << 16, *parts)
    handlers = {1: lambda: None, 2: lambda: mount.read(2), 3: trio.lowlevel.checkpoint}
    mount.handle = lambda number: handlers[number]()
    mount.kernel.send(struct.pack("=IIQQ16x20xI16x", 80, op.WRITE, 1, op.node_id(7), op.LOCKOWNER))
    while select.select([mount.fuse], [], [], 0)[0]:
        await serve(mount)
    assert mount.replies()[3] == b""
