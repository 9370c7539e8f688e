"""Processes that write the replies to direct reads; a socket stands in for the kernel."""

import errno
import os
import signal
import socket
import struct
import weakref
from collections.abc import Iterator

import pytest
import trio
import trio.testing

from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host import direct_replies
from scoutfs.mount.host.direct_replies import DirectReplies
from scoutfs.mount.host.programs import spawn
from scoutfs.mount.host.reply_writer import SLOTS
from tests.deadlines import until


def reply(unique: int, size: int = 100) -> bytes:
    return struct.pack("=IiQ", 16 + size, 0, unique) + os.urandom(size)


class Kernel:
    """Receiver of replies, whose writers block while it does not read."""

    def __init__(self, own: socket.socket, fuse: socket.socket) -> None:
        self._socket, self.replies, self.pids = own, DirectReplies(fuse.fileno()), list[int]()

    def spawn(self, *arguments) -> int:
        self.pids.append(spawn(*arguments))
        return self.pids[-1]

    async def receive(self, size: int) -> bytes:
        data = bytearray()
        with trio.fail_after(20):
            while len(data) < size:
                await trio.lowlevel.wait_readable(self._socket)
                data += self._socket.recv(size - len(data))
        return bytes(data)

    async def passes(self, uid: int, *replies: bytes) -> bool:
        for one in replies:
            self.replies.send((uid, False), Request(), one[:16], one[16:])
        return await self.receive(sum(map(len, replies))) == b"".join(replies)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[Kernel]:
    own, fuse = socket.socketpair()
    with own, fuse:
        found = Kernel(own, fuse)
        monkeypatch.setattr(direct_replies, "spawn", found.spawn)
        yield found


async def test_one_process_writes_the_replies_of_a_user_and_exits_when_idle(kernel: Kernel, monkeypatch):
    monkeypatch.setattr(direct_replies, "IDLE_TIMEOUT", 0.05)
    monkeypatch.setattr(direct_replies, "CHECK_INTERVAL", 0.05)
    assert await kernel.passes(1000, *(reply(n, (0, 4096, 1 << 20)[n % 3] if n < 9 else 9) for n in range(900)))
    (pid,) = kernel.pids
    with trio.fail_after(20):
        while os.path.exists(f"/proc/{pid}"):
            await trio.sleep(0.01)
    assert await kernel.passes(1000, reply(1))


async def test_additional_users_share_a_process_but_root_does_not(kernel: Kernel, monkeypatch):
    monkeypatch.setattr(direct_replies, "WRITERS_MAX", 1)
    for uid, count in ((1, 1), (2, 2), (3, 2), (1, 2), (0, 3)):
        assert await kernel.passes(uid, reply(uid))
        assert len(kernel.pids) == count


async def test_replies_are_written_if_no_process_starts(kernel: Kernel, monkeypatch):
    def refuse(*arguments: object) -> int:
        raise OSError(errno.EAGAIN, "no process")

    monkeypatch.setattr(direct_replies, "spawn", refuse)
    assert await kernel.passes(1000, reply(1), reply(2))


async def test_a_killed_process_loses_no_reply(kernel: Kernel):
    sent = reply(1)
    kernel.replies.send((1000, False), Request(), b"", sent)
    await until(lambda: kernel.pids, 0)
    os.kill(kernel.pids[0], signal.SIGKILL)
    assert await kernel.receive(len(sent)) == sent


async def test_only_the_reads_of_a_blocked_user_wait_and_their_data_is_not_kept(kernel: Kernel, monkeypatch):
    monkeypatch.setattr(direct_replies, "BACKLOG_MAX", 1 << 20)
    reads, done, staged, large = list[int](), list[int](), trio.Event(), reply(1, 1 << 20)

    async def request(uid: int) -> None:
        async def read() -> bytes:
            reads.append(uid)
            await staged.wait()
            return b""

        await kernel.replies.read((uid, False), read)
        done.append(uid)

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request, 1000)
            await trio.testing.wait_all_tasks_blocked()
            for _ in range(SLOTS + 1):
                kernel.replies.send((1000, False), Request(), b"", large)
            staged.set()
            nursery.start_soon(request, 1000)
            await request(1001)
            await trio.testing.wait_all_tasks_blocked()
            assert (reads, done) == ([1000, 1001], [1001])
            await kernel.receive(len(large) * (SLOTS + 1))
    assert (reads, done) == ([1000, 1001, 1000, 1000], [1001, 1000, 1000])


async def test_reads_waiting_for_backlog_space_are_not_all_retried_together(kernel: Kernel, monkeypatch):
    monkeypatch.setattr(direct_replies, "BACKLOG_MAX", 1 << 20)
    reads, count, large = list[int](), 150, reply(1, 1 << 20)

    async def read() -> bytes:
        reads.append(1)
        await trio.lowlevel.checkpoint()
        return large

    async def request() -> None:
        kernel.replies.send((1000, False), Request(), b"", await kernel.replies.read((1000, False), read))

    for _ in range(SLOTS + 1):
        kernel.replies.send((1000, False), Request(), b"", large)
    async with trio.open_nursery() as nursery:
        for _ in range(count):
            nursery.start_soon(request)
        for _ in range(SLOTS + 1 + count):
            await kernel.receive(len(large))
    assert len(reads) < 3 * count


async def test_a_read_that_waits_for_backlog_space_keeps_no_buffer(kernel: Kernel, monkeypatch):
    monkeypatch.setattr(direct_replies, "BACKLOG_MAX", 1 << 20)
    buffers, large = list[weakref.ref[memoryview]](), reply(1, 1 << 20)

    async def read() -> memoryview:
        for _ in range(SLOTS + 1):
            kernel.replies.send((1000, False), Request(), b"", large)
        buffers.append(weakref.ref(buffer := memoryview(large)))
        return buffer

    async with trio.open_nursery() as nursery:
        nursery.start_soon(kernel.replies.read, (1000, False), read)
        await trio.testing.wait_all_tasks_blocked()
        is_freed = [buffer() is None for buffer in buffers]
        nursery.cancel_scope.cancel()
    for _ in range(SLOTS + 1):
        await kernel.receive(len(large))
    assert is_freed == [True]
