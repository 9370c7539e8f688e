"""The lane in the dispatcher, on a scripted device: shares, floods, slow reads, and who writes the replies."""

import errno
import os
import socket
import struct
from collections.abc import AsyncIterator, Sequence
from contextlib import suppress
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.files.data.extent_map import spans_of
from scoutfs.mount.fuse import dispatcher, lane
from scoutfs.mount.fuse.dispatcher import Dispatcher
from scoutfs.mount.fuse.extent_table import ExtentTable
from scoutfs.mount.session.dispatch import RequestErrors, UnansweredRequests
from scoutfs.mount.session.inflight import InflightRequests
from scoutfs.storage.health import Health
from scoutfs.storage.lease import Lease
from tests.mount import requests as op

BUFFERS = 16
INO = 7


class Queue:
    """Stand-in for `aio.Context`, whose device has "x" everywhere.  It completes reads only in `respond`."""

    def __init__(self) -> None:
        self.fd = os.eventfd(0, os.EFD_NONBLOCK)
        self.submitted: list[Any] = []
        self.refusal = 0
        self._ended: list[tuple[Any, int]] = []

    def submit(self, fd: int, start: int, reads: Sequence[Any]) -> int:
        if self.refusal:
            raise OSError(self.refusal, "refused")
        self.submitted += reads
        return len(reads)

    async def respond(self, error: int = 0) -> None:
        for read in self.submitted:
            for _, buffer in read.spans:
                buffer[:] = b"x" * len(buffer)
            self._ended.append((read, error))
        self.submitted = []
        os.eventfd_write(self.fd, 1)
        await wait_all_tasks_blocked()

    def completed(self) -> list[tuple[Any, int]]:
        with suppress(BlockingIOError):
            os.eventfd_read(self.fd)
        ended, self._ended = self._ended, []
        return ended


class Mount:
    """Dispatcher on a socket, with a lane that has a table for one file.  The backlog only records what it gets."""

    def __init__(self, queue: Queue, kernel: socket.socket, fuse: socket.socket, nursery: trio.Nursery) -> None:
        self.queue, self.kernel, self.nursery = queue, kernel, nursery
        self.device = SimpleNamespace(aio_descriptor=0, start=0, health=Health(), lease=Lease(lambda: 0))
        self.device.lease.extend(1)
        table = ExtentTable(mock.Mock(size=1 << 20), 1)
        table.put(0, 256, 1000)
        tables = mock.Mock(published={INO: table}, generation=lambda ino: 1)
        self.lane = lane.Lane(self.device, tables, lambda pieces, buffer: (spans_of(pieces, buffer), None))
        self.direct = mock.Mock(pending=list)
        self.backlog = mock.Mock(has_inode=lambda ino: True)
        inflight = InflightRequests(lambda *line: None)
        self.unanswered = UnansweredRequests(-1, inflight, self.lane)
        parts = lambda name: (None, None), (1 << 63, b".c"), inflight, RequestErrors(lambda *line: None)
        self.dispatcher = Dispatcher(fuse.fileno(), 1 << 16, *parts, self.direct, self.backlog, None, self.lane)
        self.dispatcher.handles[1] = object()

    async def read(self, *numbers: int, uid: int = 0) -> None:
        """Send direct reads of 3 bytes, with these unique IDs, and let the dispatcher read all of them."""
        for number in numbers:
            header = struct.pack("=IIQQIII4x", 80, op.READ, number, op.node_id(INO), uid, 0, 1)
            self.kernel.send(header + struct.pack("=QQII16x", 1, 5, 3, op.LOCKOWNER))

        async def serve() -> None:
            for _ in numbers:
                assert self.dispatcher.read_requests(trio.CancelScope()) is True

        self.nursery.start_soon(serve)
        await wait_all_tasks_blocked()

    def replies(self) -> dict[int, bytes]:
        """Return the data that the dispatcher itself has written since the last call."""
        found = {}
        with suppress(BlockingIOError):
            while reply := self.kernel.recv(100, socket.MSG_DONTWAIT):
                found[int.from_bytes(reply[8:16], "little")] = reply[16:]
        return found

    def deferred(self) -> list[int]:
        return [call.args[0].request.unique for call in self.backlog.add.call_args_list]


@pytest.fixture
async def mount(monkeypatch: pytest.MonkeyPatch, nursery: trio.Nursery, mock_clock: Any) -> AsyncIterator[Mount]:
    queue = Queue()
    monkeypatch.setattr(lane, "Context", lambda: queue)
    monkeypatch.setattr(lane, "READS_MAX", BUFFERS)
    kernel, fuse = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, fuse:
        fuse.setblocking(False)
        yield Mount(queue, kernel, fuse, nursery)
    os.close(queue.fd)


async def test_a_read_needs_no_handler_and_is_known_until_its_reply(mount: Mount) -> None:
    await mount.read(1, 2)
    assert [read.spans[0][0] for read in mount.queue.submitted] == [1000 * 4096] * 2
    assert [request.unique for request in mount.unanswered.pending()] == [1, 2]
    assert len(mount.device.health.pending) == 2
    await mount.queue.respond()
    assert mount.replies() == {1: b"xxx", 2: b"xxx"}
    assert (mount.unanswered.pending(), mount.device.health.pending, mount.deferred()) == ([], {}, [])
    assert mount.dispatcher.count("read") == 2


@pytest.mark.parametrize("fault", ["error", "refusal", "lease"])
async def test_a_read_that_fails_is_repeated_by_its_handler(mount: Mount, fault: str) -> None:
    if fault == "lease":
        mount.device.lease.end("fenced")
    mount.queue.refusal = errno.EAGAIN if fault == "refusal" else 0
    await mount.read(1)
    await mount.queue.respond(errno.EIO if fault == "error" else 0)
    assert (mount.replies(), mount.deferred()) == ({}, [1])


async def test_a_slow_read_gets_a_task_and_keeps_its_buffer(mount: Mount, mock_clock: Any) -> None:
    await mount.read(*range(1, 13))
    for expected in [], [*range(1, 13)]:
        mock_clock.jump(dispatcher.OVERDUE)
        await wait_all_tasks_blocked()
        assert mount.deferred() == expected
    assert not mount.lane.has_room(0)
    await mount.queue.respond()
    assert mount.lane.has_room(0)
    assert (mount.replies(), len(mount.deferred()), mount.device.health.pending) == ({}, 12, {})


async def test_a_user_leaves_buffers_to_others(mount: Mount) -> None:
    await mount.read(*range(1, 21), uid=1000)
    assert mount.deferred() == [*range(13, 21)]
    await mount.read(21, 22, 23, 24, uid=1001)
    await mount.read(25)
    assert [*mount.lane.unanswered] == [*range(1, 13), 21, 22, 23, 25]


async def test_a_flood_goes_to_the_backlog_even_if_the_device_keeps_up(mount: Mount) -> None:
    def respond_at_once(fd: int, start: int, reads: Sequence[Any]) -> int:
        mount.queue._ended += [(read, 0) for read in reads]
        os.eventfd_write(mount.queue.fd, 1)
        return len(reads)

    def collect(deferred: object, nursery: object) -> None:
        mount.lane.collect()  # as its task does after each turn

    mount.queue.submit, mount.backlog.add.side_effect = respond_at_once, collect
    await mount.read(*range(1, 41))
    assert mount.deferred() == [*range(13, 41)]
    await mount.read(41)
    assert [*mount.replies()] == [*range(1, 13), 41]


@pytest.mark.parametrize(("uid", "mapped"), [(1000, False), (0, True)])
async def test_a_reply_that_could_block_goes_to_the_writer_of_its_user(mount: Mount, uid: int, mapped: bool) -> None:
    mount.dispatcher.mapped = mapped
    await mount.read(1, 2, uid=uid)
    await mount.queue.respond()
    assert mount.replies() == {}
    assert [call[0] for call in mount.direct.method_calls[-3:]] == ["queue", "queue", "flush"]
    assert mount.direct.queue.call_args.args[0] == (uid, False)
    mount.direct.has_room.return_value = False
    await mount.read(3, uid=uid)
    assert mount.deferred() == [3]
