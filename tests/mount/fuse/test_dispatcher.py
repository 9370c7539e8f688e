"""Decoding of requests and encoding of replies.  All layouts and numbers are those of <linux/fuse.h>."""

import ctypes
import errno
import os
import struct
import time
from contextlib import suppress
from functools import partial
from typing import Any
from unittest import mock

import pytest
import trio
from hypothesis import example, given
from hypothesis import strategies as st

from scoutfs.errors import ScoutfsError
from scoutfs.files.attributes import NewAttributes
from scoutfs.mount.fuse.dispatcher import TABLE, Dispatcher
from scoutfs.mount.fuse.init_flags import init_reply
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, ino_of, node_of
from scoutfs.mount.session.dispatch import RequestErrors
from scoutfs.mount.session.inflight import InflightRequests
from tests.mount import requests as op
from tests.mount.requests import Connection, Failed, caller, node_id, refused

CONTROL = 1 << 63
USER = caller(1000, 100, pid=4711)
ENTRY = Entry(1.5, 9, 0o100644, 2, 1000, 100, 0x801, 12345, 24, -1, 2_000_000_003, 4)
ATTR = struct.pack("=QQQqqq10I", 9, 12345, 24, -1, 2, 0, 999_999_999, 3, 4, 0o100644, 2, 1000, 100, 0x801, 4096, 0)
ENTRY_OUT = struct.pack("=QQQQII", 9 << 32, 0, 1, 1, 500_000_000, 500_000_000) + ATTR


def fail() -> None:
    raise OSError(errno.EBADF, "recorded")


class Recorder(Connection):
    """Dispatcher whose handlers record their calls, and return or call `result`."""

    def __init__(self, result: Any = fail) -> None:
        self.result, self.calls, self.killed, self.polls = result, [], False, 0
        self.errors = RequestErrors(lambda *line: None)
        self.inflight = InflightRequests(lambda *line: None, is_killed=self._is_killed)
        self.direct = mock.Mock(read=lambda uid, read: read())
        parts = self._both, (CONTROL, b".c"), self.inflight, self.errors, self.direct
        super().__init__(lambda fd: Dispatcher(fd, 1 << 20, *parts))

    def _is_killed(self, pid: int) -> bool:
        self.polls += 1
        return self.killed

    def _both(self, name: str) -> tuple[Any, Any]:
        return partial(self._handle, name), partial(self._handle, f"control {name}")

    def _handle(self, name: str, *arguments: Any) -> Any:
        self.calls.append((name, *arguments[:-1]))
        self.request = arguments[-1]
        return self.result() if callable(self.result) else self.result

    async def decoded(self, opcode: int, body: bytes, node: int = 7) -> tuple[Any, ...]:
        with suppress(Failed):
            await self.send(opcode, node, body, USER)
        return self.calls.pop()


def write_in(data: bytes, write_flags: int = 0, flags: int = 0) -> bytes:
    return struct.pack("=QQIIQII", 3, 1 << 40, len(data), write_flags, 99, flags, 0) + data


def setattr_in(valid: int) -> bytes:
    return struct.pack("=IIQQQqqq8I", valid, 0, 3, 500, 99, -2, 8, 9, 1, 2, 3, 0o104755, 0, 11, 12, 0)


REQUESTS = [
    (op.LOOKUP, b"name\0", ("lookup", 7, b"name")),
    (op.FORGET, struct.pack("=Q", 5), ("forget", [(7, 5)])),
    (op.BATCH_FORGET, struct.pack("=IIQQQQ", 2, 0, 8 << 32, 1, 9 << 32, 2), ("forget", [(8, 1), (9, 2)])),
    (
        op.SETATTR,
        setattr_in(1 | 2 | 16 | 32),
        ("setattr", 7, (0o4755, 11, None, -1_999_999_999, 8_000_000_002, False), None),
    ),
    (op.SETATTR, setattr_in(4 | 8 | 32), ("setattr", 7, NewAttributes(gid=12), 500)),
    (op.SYMLINK, b"name\0target\0", ("symlink", 7, b"name", b"target")),
    (op.MKNOD, struct.pack("=4I", 0o20600, 0x801, 0o22, 0) + b"n\0", ("mknod", 7, b"n", 0o20600, 0x801)),
    (op.MKDIR, struct.pack("=II", 0o755, 0o22) + b"n\0", ("mkdir", 7, b"n", 0o755)),
    (op.RENAME, struct.pack("=Q", 8 << 32) + b"a\0b\0", ("rename", (7, b"a", 8, b"b"), 0)),
    (op.RENAME2, struct.pack("=QII", 8 << 32, 1, 0) + b"a\0b\0", ("rename", (7, b"a", 8, b"b"), 1)),
    (op.LINK, struct.pack("=Q", 8 << 32) + b"n\0", ("link", 8, 7, b"n")),
    (op.CREATE, struct.pack("=4I", 0o102, 0o100644, 0o22, 0) + b"n\0", ("create", 7, b"n", 0o100644, 0o102)),
    (op.OPEN, struct.pack("=II", 2, 0), ("open", 7, 2)),
    (op.READ, struct.pack("=QQIIQII", 3, 1 << 40, 100, 0, 0, 0, 0), ("read", 3, 1 << 40, 100)),
    (op.READDIRPLUS, struct.pack("=QQIIQII", 3, 40, 4096, 0, 0, 0, 0), ("readdir", 7, 3, 40, 4096)),
    (op.WRITE, write_in(b"a\0b"), ("write", 3, 1 << 40, b"a\0b")),
    (op.FALLOCATE, struct.pack("=QQQII", 3, 10, 20, 1, 0), ("fallocate", 7, 1, 10, 20)),
    (op.LSEEK, struct.pack("=QqII", 3, -5, 4, 0), ("lseek", 7, -5, 4)),
    (op.SETXATTR, struct.pack("=II", 3, 2) + b"user.a\0x\0y", ("setxattr", 7, b"user.a", b"x\0y", 2)),
    (op.GETXATTR, struct.pack("=II", 9, 0) + b"user.a\0", ("getxattr", 7, b"user.a")),
    (op.INTERRUPT, struct.pack("=Q", 1 << 40), ("interrupt", 1 << 40)),
    (op.INIT, struct.pack("=4I", 7, 37, 1 << 17, 0xFFFF), ("init", 7, 37, 1 << 17, 0xFFFF)),
    (op.INIT, struct.pack("=5I", 7, 39, 1 << 17, 1 << 30, 16), ("init", 7, 39, 1 << 17, 1 << 30 | 1 << 36)),
]


@pytest.mark.parametrize(("opcode", "body", "call"), REQUESTS, ids=[call[0] for *_, call in REQUESTS])
async def test_a_request_is_decoded_only_if_it_is_complete(opcode, body, call):
    recorder = Recorder()
    assert await recorder.decoded(opcode, body) == call
    request = recorder.request
    assert (request.unique, request.ino, request.uid, request.gid, request.pid) == (2, 7, 1000, 100, 4711)
    assert request.umask == (0o22 if opcode in (op.MKNOD, op.MKDIR, op.CREATE) else 0)
    for size in range(len(body)):
        if call[0] in ("forget", "interrupt"):
            assert await recorder.send(opcode, 7, body[:size]) is None
        else:
            await refused(errno.EIO, recorder.send(opcode, 7, body[:size]))
    assert (recorder.calls, recorder.errors.unexpected_count) == ([], len(body))


async def test_statx_is_a_getattr_with_a_longer_reply():
    recorder = Recorder(ENTRY)
    basic = struct.pack("=II8xIIIH2xQQQ8x", 0x7FF, 4096, 2, 1000, 100, 0o100644, 9, 12345, 24)
    times = struct.pack("=" + "qI4x" * 4, -1, 999_999_999, 0, 0, 0, 4, 2, 3)
    expected = struct.pack("=QI20x", 1, 500_000_000) + basic + times + struct.pack("=II120x", 8, 1)
    for ino in (7, CONTROL):
        assert await recorder.send(op.STATX, ino, bytes(24)) == expected
    assert recorder.calls == [("getattr", 7), ("control getattr", CONTROL)]


@given(st.integers(0, 2**64 - 1))
@example(1)
@example(2**32)
@example(2**64 - 1)
def test_each_inode_has_its_own_fuse_node_id(number):
    assert ino_of(node_of(number)) == node_of(ino_of(number)) == number
    assert node_of(number) == node_id(number) or number in (2**32, 2**64 - 1)
    # the handle that a program builds for the root must not open another file
    assert ino_of(2**32) >= CONTROL


@given(st.sampled_from(sorted(TABLE)), st.binary(max_size=120))
def test_arbitrary_bytes_are_decoded_or_refused(opcode, body):
    recorder = Recorder()
    with suppress(Failed):
        trio.run(recorder.send, opcode, 7, body)
    assert len(recorder.calls) + recorder.errors.unexpected_count == 1


@pytest.mark.parametrize(
    ("opcode", "body", "expected"),
    [
        (op.WRITE, write_in(b"x", 0, os.O_APPEND | os.O_DIRECT), (4711, os.O_APPEND, False, False)),
        (op.WRITE, write_in(b"x", 2 | 4, os.O_DIRECT), (4711, os.O_DIRECT, False, True)),
        (op.WRITE, write_in(b"x", 1, os.O_APPEND | os.O_DSYNC), (0, 0, True, False)),
        (op.READ, struct.pack("=20xI16x", 0), (4711, 0, True, False)),
        (op.READ, struct.pack("=20xI16x", 2), (4711, 0, False, False)),
        (op.OPEN, struct.pack("=II", os.O_TRUNC, 1), (4711, 0, False, True)),
        (op.SETATTR, setattr_in(8 | 1 << 11), (4711, 0, False, True)),
        (op.SETATTR, setattr_in(8), (4711, 0, False, False)),
    ],
)
async def test_flags_of_requests(opcode, body, expected):
    recorder = Recorder()
    await recorder.decoded(opcode, body)
    request = recorder.request
    assert (request.pid, request.flags, request.pages, request.kills_set_ids) == expected


async def test_the_data_of_large_writes_is_aligned_and_outlives_the_request():
    recorder, written = Recorder(), [os.urandom(size) for size in (1 << 16, 1 << 20, 700_001, 70_001)]
    kept = [(await recorder.decoded(op.WRITE, write_in(data)))[3] for data in written]
    assert kept == written
    for data in kept:
        view = (ctypes.c_void_p * 10)()  # a Py_buffer, which begins with the address
        assert ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(data), view, 0) == 0
        assert view[0] % 4096 == 0
        ctypes.pythonapi.PyBuffer_Release(view)


@pytest.mark.parametrize(
    ("opcode", "node", "body", "is_control"),
    [
        (op.GETATTR, CONTROL, bytes(16), True),
        (op.LOOKUP, 1, b".c\0", True),
        (op.LOOKUP, 2, b".c\0", False),
        (op.REMOVEXATTR, 1, b".c\0", False),
        (op.LINK, 2, struct.pack("=Q", node_id(CONTROL)) + b"n\0", True),
        (op.RENAME, 2, struct.pack("=Q", 1) + b"a\0.c\0", True),
        (op.RENAME, 2, struct.pack("=Q", node_id(CONTROL)) + b"a\0b\0", True),
    ],
)
async def test_control_files_have_handlers_of_their_own(opcode, node, body, is_control):
    assert (await Recorder().decoded(opcode, body, node))[0].startswith("control") == is_control


@pytest.mark.parametrize(
    ("opcode", "body", "result", "reply"),
    [
        (op.LOOKUP, b"n\0", ENTRY, ENTRY_OUT),
        (op.GETATTR, bytes(16), ENTRY, struct.pack("=QII", 1, 500_000_000, 0) + ATTR),
        (op.OPEN, bytes(8), ("file", OpenReply(keep_cache=True)), struct.pack("=QII", 1, 2, 0)),
        (op.CREATE, bytes(17), ("file", OpenReply(True, False, True), ENTRY), ENTRY_OUT + struct.pack("=QQ", 1, 33)),
        (op.READ, bytes(40), memoryview(b"data")[1:], b"ata"),
        (op.WRITE, write_in(b"abc"), 2, struct.pack("=II", 2, 0)),
        (op.LSEEK, bytes(24), 1 << 40, struct.pack("=Q", 1 << 40)),
        (op.UNLINK, b"n\0", None, b""),
        (op.LISTXATTR, struct.pack("=II", 0, 0), b"ab\0", struct.pack("=II", 3, 0)),
        (op.LISTXATTR, struct.pack("=II", 3, 0), b"ab\0", b"ab\0"),
    ],
)
@pytest.mark.parametrize("suspends", [False, True])
async def test_replies(opcode, body, result, reply, suspends):
    async def handler():
        if suspends:
            await trio.lowlevel.checkpoint()
        assert len(recorder.inflight.pending()) == suspends
        return result

    recorder = Recorder(handler)
    assert await recorder.send(opcode, 7, body) == reply
    assert (len(recorder.calls), recorder.inflight.pending()) == (1, [])
    assert recorder.dispatcher.handles == ({1: "file"} if opcode in (op.OPEN, op.CREATE) else {})


async def test_a_value_that_does_not_fit_and_unknown_requests():
    await refused(errno.ERANGE, Recorder(b"abc").send(op.GETXATTR, 7, struct.pack("=II", 2, 0) + b"n\0"))
    for opcode in (53, 4096):
        await refused(errno.ENOSYS, Recorder().send(opcode, 7))


@pytest.mark.parametrize(
    ("error", "number", "counts"),
    [
        (OSError(errno.ENOENT, ""), errno.ENOENT, (0, 0)),
        (OSError(), errno.EIO, (0, 0)),
        (OSError(512, "the kernel would reject it"), errno.EIO, (0, 0)),
        (ScoutfsError("full", errno.ENOSPC), errno.ENOSPC, (0, 0)),
        (ScoutfsError("damaged", errno.EIO), errno.EIO, (1, 0)),
        (KeyError(), errno.EIO, (0, 1)),
    ],
)
@pytest.mark.parametrize("suspends", [False, True])
async def test_errors(error, number, counts, suspends):
    async def handler():
        if suspends:
            await trio.lowlevel.checkpoint()
        raise error

    recorder = Recorder(handler)
    await refused(number, recorder.send(op.READLINK, 7))
    assert (recorder.errors.damage_count, recorder.errors.unexpected_count) == counts


def test_a_listing_has_whole_entries():
    name_only = struct.pack("=QQII", 5, 6, 1, 4) + b"d" + bytes(7)
    reply = DirectoryReply(168 + 160 + 159)
    assert reply.add(b"nine byte", ENTRY, 3)
    assert reply.add_names([b"", name_only, name_only], 1, 3) == 2
    assert not reply.add(b"x", ENTRY, 4)
    first = ENTRY_OUT + struct.pack("=QQII", 9, 3, 9, 8) + b"nine byte" + bytes(7)
    assert reply.contents() == first + bytes(128) + name_only


async def test_latencies_are_counted_in_buckets():
    recorder = Recorder(partial(time.sleep, 0.003))
    for _ in range(2):
        await recorder.send(op.UNLINK, 7, b"n\0")
    latencies = recorder.dispatcher.latencies()
    [(name, seen)] = latencies["kinds"].items()
    assert (name, sum(seen["counts"]), len(seen["counts"])) == ("unlink", 2, len(latencies["bounds_secs"]) + 1)
    assert not any(seen["counts"][: latencies["bounds_secs"].index(5e-3)])
    assert seen["total_secs"] >= 0.006


async def in_a_nursery() -> None:
    async with trio.open_nursery() as nursery:
        nursery.start_soon(trio.sleep_forever)
        await trio.sleep_forever()


@pytest.mark.parametrize("handler", [trio.sleep_forever, in_a_nursery])
async def test_signals_are_checked_only_after_an_interrupt(handler, nursery, autojump_clock):
    recorder = Recorder(handler)
    nursery.start_soon(recorder.inflight.watch)
    async with trio.open_nursery() as requests:
        requests.start_soon(refused, errno.EINTR, recorder.send(op.UNLINK, 7, b"n\0", USER))
        await trio.sleep(1)
        recorder.inflight.interrupt(recorder.unique + 2)
        await trio.sleep(1)
        assert recorder.polls == 0
        # the only interrupt is for a signal that does not count, such as SIGTSTP
        recorder.inflight.interrupt(recorder.unique)
        await trio.sleep(10)
        assert recorder.inflight.pending() == [recorder.request]
        recorder.killed = True


def test_the_reply_to_init():
    # ASYNC_READ, EXPORT_SUPPORT, BIG_WRITES, DONT_MASK, DO_READDIRPLUS, ASYNC_DIO, PARALLEL_DIROPS,
    # MAX_PAGES, CACHE_SYMLINKS, HANDLE_KILLPRIV_V2, INIT_EXT
    always = sum(1 << bit for bit in (0, 4, 5, 6, 13, 15, 18, 22, 23, 28, 30))

    def reply(flags: int, more: int = 0) -> bytes:
        pages = (1 << 20) // os.sysconf("SC_PAGESIZE")
        return struct.pack("=IIIIHHIIHH8I", 7, 31, 1 << 17, flags, 65535, 65535, 1 << 20, 1, pages, 0, more, *[0] * 7)

    assert init_reply(7, 1 << 17, 2**64 - 1, acl=True, keeps_pages=True) == reply(always | 1 << 20, 1 << 4)
    assert init_reply(7, 1 << 17, 2**32 - 1, acl=False, keeps_pages=False) == reply(always | 1 << 12)
    assert init_reply(7, 1 << 17, 1 << 13, acl=True, keeps_pages=True) == reply(1 << 13)
    with pytest.raises(OSError, match="unknown version"):
        init_reply(8, 0, 2**32 - 1, acl=True, keeps_pages=True)


@pytest.mark.parametrize("ino", [7, CONTROL])
@pytest.mark.parametrize("result", [b"data", fail])
async def test_replies_that_may_lock_pages_of_the_caller_are_not_written_in_the_event_loop(ino: int, result: Any):
    recorder = Recorder(result)
    for uid, flags, mapped, is_direct in ((1000, 2, (), 1), (1000, 0, {7}, 0), (0, 2, (), 0), (0, 2, {7}, 1)):
        recorder.direct.reset_mock()
        recorder.dispatcher.mapped, reply = mapped, b""
        with suppress(Failed):
            reply = await recorder.send(op.READ, ino, struct.pack("=QQII16x", 1, 0, 4, flags), caller(uid))
        assert (reply is None, recorder.direct.send.call_count) == (is_direct, is_direct)
