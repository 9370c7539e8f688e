"""Floods of direct I/O: how much of them is in progress, and what gets past them (kernel-caches §7)."""

import os
import socket
import struct
from collections.abc import AsyncIterator, Awaitable
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from scoutfs.mount.fuse.backlog import LONG, Backlog
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.dispatcher import Dispatcher
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.shares import SHARE, WEIGHT_MIN
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.mount.session.inflight import InflightRequests
from tests.mount import requests as op

BLOCKED, USER, FLOOD = 7, 1000, 800


class Mount:
    """Dispatcher with a backlog.  Requests for the file `BLOCKED` wait for `unblocked`."""

    def __init__(self, fuse: socket.socket, nursery: trio.Nursery) -> None:
        self._nursery, self._unique = nursery, 0
        self.arrived, self.started, self.unblocked = list[int](), list[int](), trio.Event()
        self.is_offline = False
        self.inflight = InflightRequests(lambda *line: None)
        self.backlog = Backlog(ReplyBuffers(), lambda uid: len(self.started) if self.is_offline else 0)
        direct = SimpleNamespace(read=lambda owner, read: read(), send=lambda *reply: None)
        errors = RequestErrors(lambda *line: None)
        parts = lambda name: (self._handle, None), (1 << 63, b".c"), self.inflight, errors, direct, self.backlog
        self._dispatcher = Dispatcher(fuse.fileno(), 1 << 16, *parts)

    def _handle(self, *arguments: Any) -> Awaitable[object]:
        self.arrived.append(arguments[-1].unique)
        return self._run(arguments[-1])

    async def _run(self, request: Request) -> object:
        self.started.append(request.unique)
        if request.ino == BLOCKED:
            await self.unblocked.wait()
        return 1 if request.name == "write" else b""

    async def send(self, opcode: int, count: int = 1, *, ino=BLOCKED, uid=USER, flags=op.LOCKOWNER) -> int:
        """Pass on requests of one thread, and return how many requests start within a minute."""

        async def dispatch() -> None:
            self._unique += 2
            message = struct.pack("=IIQQIII4x", 81, opcode, self._unique, op.node_id(ino), uid, 0, 0)
            message += struct.pack("=QQII8xI4xx", 1, 0, 1, flags, os.O_DIRECT)
            memoryview(self._dispatcher.buffer)[: len(message)] = message
            with trio.CancelScope() as scope:
                if (rest := self._dispatcher.dispatch(len(message), scope)) is not True:
                    await rest

        before = len(self.started)
        for _ in range(count):
            self._nursery.start_soon(dispatch)
        await trio.sleep(60)
        return len(self.started) - before


@pytest.fixture
async def mount(nursery: trio.Nursery) -> AsyncIterator[Mount]:
    kernel, fuse = socket.socketpair()
    fuse.setblocking(False)
    with kernel, fuse:
        yield Mount(fuse, nursery)


async def finish(mount: Mount) -> None:
    mount.unblocked.set()
    await trio.sleep(60)
    assert mount.inflight.pending() == []


@pytest.mark.parametrize("opcode", [op.READ, op.WRITE])
async def test_a_blocked_flood_has_few_tasks_and_starts_in_order(mount: Mount, opcode: int, autojump_clock):
    started = await mount.send(opcode, FLOOD)
    with trio.fail_after(1):
        await mount.backlog.wait_started(BLOCKED)
    await finish(mount)
    assert started == LONG + SHARE // WEIGHT_MIN
    assert mount.started == list(range(2, 2 * FLOOD + 1, 2))


async def test_a_blocked_flood_holds_up_no_other_user_or_file_and_no_pages(mount: Mount, autojump_clock):
    await mount.send(op.WRITE, FLOOD)
    started = [
        await mount.send(op.WRITE, 10, uid=USER + 1),
        await mount.send(op.WRITE, 10, ino=BLOCKED + 1),
        await mount.send(op.WRITE, 10, flags=op.WRITE_CACHE),
        await mount.send(op.WRITE, 10, flags=0),
        await mount.send(op.READ, 10, flags=0),
    ]
    await finish(mount)
    assert started == [10] * 5


async def test_the_handler_sees_each_write_when_it_arrives(mount: Mount, autojump_clock):
    await mount.send(op.WRITE, FLOOD)
    arrived = len(mount.arrived)
    await finish(mount)
    assert arrived == FLOOD


async def test_reads_of_offline_data_are_not_held(mount: Mount, autojump_clock):
    mount.is_offline = True
    started = await mount.send(op.READ, FLOOD)
    await finish(mount)
    assert started == FLOOD
