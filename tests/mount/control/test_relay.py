"""Requests for `.scoutfs` on their way through the real pyfuse3: many at once, large ones, and interrupted ones."""

import errno
import os
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

import outcome
import pytest
import trio
import trio.testing

from scoutfs.files.attributes import NewAttributes
from scoutfs.mount.control.relay import REPLY_MAX
from scoutfs.mount.control.tree import FIRST_INO, WRITE_MAX, ControlTree, Directory, File
from scoutfs.mount.fuse.protocol import Request
from tests.mount.mounted_in_memory import Mounted
from tests.mount.requests import ROOT, STATX, Requests, caller, node_id, refused

LARGE = bytes(range(251)) * 5000


class Served:
    """A control directory with one file of each kind.  `slow` waits for `answer`."""

    def __init__(self) -> None:
        self.answer, self.waiting, self.written = trio.Event(), 0, []
        files = {
            "small": File(lambda: b"small\n", self.written.append),
            "large": File(lambda: LARGE),
            "slow": File(lambda: LARGE, refresh=self._refresh),
            "broken": File(lambda: b"", lambda data: 1 // 0),
        }
        self.operations: Requests = Mounted().operations
        self.handlers = self.operations.control
        self.tree: ControlTree = self.handlers._tree
        self.tree.root = Directory(lambda: files)

    async def _refresh(self) -> None:
        self.waiting += 1
        await self.answer.wait()

    async def ino(self, name: bytes) -> int:
        return (await self.operations.lookup(FIRST_INO, name, ROOT)).st_ino

    async def open(self, name: bytes, flags: int = os.O_RDONLY) -> int:
        return (await self.operations.open(await self.ino(name), flags, ROOT)).fh


@asynccontextmanager
async def served() -> AsyncIterator[Served]:
    """Run one session of pyfuse3 for all requests, as a mount does."""
    mount = Served()
    del mount.handlers.relay.ask
    with trio.fail_after(60):
        async with trio.open_nursery() as nursery:
            await nursery.start(mount.handlers.relay.run, mount.handlers.filesystem)
            yield mount
            nursery.cancel_scope.cancel()


async def test_a_read_returns_all_that_it_asks_for():
    async with served() as mount:
        fh = await mount.open(b"large")
        for offset, size in (0, 1 << 20), (0, REPLY_MAX), (7, REPLY_MAX + 1), (len(LARGE) - REPLY_MAX, 1 << 20):
            assert await mount.operations.read(fh, offset, size) == LARGE[offset : offset + size]


async def test_the_largest_write_arrives_whole_and_a_larger_one_is_refused():
    async with served() as mount:
        fh = await mount.open(b"small", os.O_WRONLY)
        assert await mount.operations.write(fh, 0, LARGE[:WRITE_MAX]) == WRITE_MAX
        await refused(errno.EINVAL, mount.operations.write(fh, 0, LARGE[: 1 << 20]))
        assert mount.written == [LARGE[:WRITE_MAX]]


async def test_reads_that_wait_hold_up_no_others_and_may_all_end_at_once(monkeypatch):
    # A full socket then loses replies, and does not block the test forever.
    monkeypatch.setattr(socket, "SOCK_SEQPACKET", socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    async with served() as mount:
        slow = mount.operations.raw_handler.handles[await mount.open(b"slow")]
        replies = []

        async def read() -> None:
            replies.append(await slow.read(0, REPLY_MAX))

        async with trio.open_nursery() as nursery:
            for _ in range(300):
                nursery.start_soon(read)
            while mount.waiting < 300:
                await trio.lowlevel.checkpoint()
            assert await mount.operations.read(await mount.open(b"small"), 0, 100) == b"small\n"
            mount.answer.set()
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert replies == [LARGE[:REPLY_MAX]] * 300


@pytest.mark.parametrize(("uid", "files"), [(1000, 1000), (0, 1)], ids=["another user", "another file"])
async def test_many_requests_do_not_queue_ahead_of_another_user_or_file(uid: int, files: int):
    async with served() as mount:
        wanted, answered = await mount.ino(b"small"), []

        async def ask(uid: int, ino: int) -> None:
            with suppress(FileNotFoundError):
                await mount.handlers.setattr(ino, NewAttributes(), None, Request(uid=uid))
            answered.append(ino)

        async with trio.open_nursery() as nursery:
            for number in range(1000):
                nursery.start_soon(ask, uid, wanted + 1 + number % files)
            await trio.lowlevel.checkpoint()
            await trio.lowlevel.checkpoint()
            nursery.start_soon(ask, 0, wanted)
        assert answered.index(wanted) < 50


async def test_a_cancelled_read_ends_at_once_and_its_late_reply_goes_to_nobody():
    async with served() as mount:
        slow, small = await mount.open(b"slow"), await mount.open(b"small")
        async with trio.open_nursery() as nursery:
            nursery.start_soon(refused, errno.EINTR, mount.operations.read(slow, 0, 100))
            while not mount.waiting:
                await trio.lowlevel.checkpoint()
            [request] = mount.operations.inflight.pending()
            request.scope.cancel()
        mount.answer.set()
        assert await mount.operations.read(small, 0, 100) == b"small\n"
        assert not mount.handlers.relay._replies


async def test_a_cancelled_open_still_gets_its_handle_so_that_linux_releases_it():
    async with served() as mount:
        ino = await mount.ino(b"small")
        with trio.CancelScope() as scope:
            scope.cancel()
            file, _ = await mount.handlers.open(ino, os.O_RDONLY, Request())
        assert not scope.cancelled_caught
        await file.close()
        assert not mount.handlers.filesystem._open


async def test_a_request_fails_if_pyfuse3_ends_before_its_reply():
    async with trio.open_nursery() as nursery:
        async with served() as mount:
            slow = mount.operations.raw_handler.handles[await mount.open(b"slow")]
            nursery.start_soon(_fails_with, errno.ENOTCONN, slow.read, 0, 100)
            while not mount.waiting:
                await trio.lowlevel.checkpoint()


async def _fails_with(number: int, function, *arguments) -> None:
    assert (await outcome.acapture(function, *arguments)).error.errno == number


async def test_a_bug_in_a_control_file_fails_only_its_request():
    async with served() as mount:
        await refused(errno.EIO, mount.operations.write(await mount.open(b"broken", os.O_WRONLY), 0, b"1"))
        assert mount.operations.errors.text().startswith("write ZeroDivisionError at test_relay.py")
        assert await mount.operations.read(await mount.open(b"small"), 0, 100) == b"small\n"


async def test_statx_is_answered():
    """After one ENOSYS, which is libfuse's answer, Linux would show no birth time of any file."""
    async with served() as mount:
        ino = await mount.ino(b"small")
        reply = await mount.operations.send(STATX, ino, bytes(24))
        assert struct.unpack_from("=QQ", reply, 32 + 32) == (ino, len(b"small\n"))


async def test_a_listing_has_the_node_ids_and_attributes_of_a_lookup():
    async with served() as mount:
        listed = (await mount.operations.readdir(FIRST_INO, 0))[2:]
        assert [entry.name for entry in listed] == [b"broken", b"large", b"slow", b"small"]
        for entry in listed:
            looked_up = vars(await mount.operations.lookup(FIRST_INO, entry.name, caller(1000)))
            assert looked_up.items() <= vars(entry).items()
            assert entry.node == node_id(entry.ino) != entry.ino > FIRST_INO


async def test_the_directory_itself_is_found_without_pyfuse3():
    """The node's own probes pass through it."""
    mount = Served()
    mount.handlers.relay.ask = None
    assert (await mount.operations.lookup(1, b".scoutfs", ROOT)).st_ino == FIRST_INO
    assert (await mount.operations.getattr(FIRST_INO, ROOT)).st_nlink == 2
    small, _ = mount.tree.lookup(FIRST_INO, b"small")
    assert (await mount.operations.getattr(small, ROOT)).st_size == len(b"small\n")
