"""The counters of requests and bytes, as the dispatcher fills them."""

import os
import struct
import subprocess
from collections.abc import Iterator
from contextlib import suppress

import pytest

from scoutfs.mount.fuse.load import OTHER, THREADS_MAX
from tests.mount import requests as op
from tests.mount.fuse.test_dispatcher import Recorder, fail, write_in
from tests.mount.requests import Failed, caller

NO_THREAD = 1 << 23
"""The first of the thread IDs that Linux never gives out."""
READ_100 = struct.pack("=QQIIQII", 3, 0, 100, 0, 0, 0, 0)


@pytest.fixture
def wake() -> Iterator[int]:
    fd = os.eventfd(0, os.EFD_NONBLOCK)
    yield fd
    os.close(fd)


async def unlink(recorder: Recorder, uid: int, tid: int) -> None:
    await recorder.send(op.UNLINK, 7, b"n\0", caller(uid, 0, pid=tid))


async def test_only_the_bytes_that_were_transferred_count():
    recorder = Recorder()
    for result, opcode, body in (
        (b"short", op.READ, READ_100),
        (fail, op.READ, READ_100),
        (3, op.WRITE, write_in(b"partly")),
        (fail, op.WRITE, write_in(b"not at all")),
        (b"a target", op.READLINK, b""),
    ):
        recorder.result = result
        with suppress(Failed):
            await recorder.send(opcode, 7, body, caller(0, 0, pid=1))
    requests, read, written, nanoseconds = recorder.dispatcher.load.totals()
    assert (requests, read, written) == (5, 5, 3)
    assert nanoseconds > 0


async def test_control_files_are_no_load():
    recorder = Recorder(None)
    await recorder.send(op.UNLINK, 1, b".c\0")
    assert recorder.dispatcher.load.totals() == (0, 0, 0, 0)


async def test_callers_are_counted_only_while_somebody_watches(wake):
    recorder = Recorder(None)
    load = recorder.dispatcher.load
    await unlink(recorder, 1000, NO_THREAD)
    assert load.take() == []
    load.watch(wake)
    for uid in (1000, 1001, 1000):
        await unlink(recorder, uid, NO_THREAD)
    assert [(uid, *names, sums[0]) for uid, _, *names, sums in load.take()] == [
        (1000, b"", b"", 2),
        (1001, b"", b"", 1),
    ]
    load.watch(-1)
    await unlink(recorder, 1000, NO_THREAD)
    assert (load.take(), load.totals()[0]) == ([], 5)


@pytest.mark.parametrize("shell", ["sh -c", "bash -m -c"], ids=["its group", "own group"])
async def test_a_caller_and_its_parent_are_named_after_their_exit(wake, shell):
    recorder = Recorder(None)
    recorder.dispatcher.load.watch(wake)
    command = [*shell.split(), "cat /proc/self/stat -; exit"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as parent:
        assert parent.stdout
        await unlink(recorder, 0, pid := int(parent.stdout.readline().split()[0]))
    assert [row[1:4] for row in recorder.dispatcher.load.take()] == [(pid, b"cat", command[0].encode())]


async def test_new_callers_wake_the_event_loop_only_when_the_table_is_half_full(wake):
    recorder = Recorder(None)
    recorder.dispatcher.load.watch(wake)
    for number in range(THREADS_MAX):
        await unlink(recorder, 7, NO_THREAD + number)
    assert os.eventfd_read(wake) == 1


async def test_a_full_table_loses_no_request(wake):
    recorder = Recorder(None)
    recorder.dispatcher.load.watch(wake)
    for number in range(THREADS_MAX + 3):
        await unlink(recorder, 7, NO_THREAD + number)
    for uid in range(1000, 1300):
        await unlink(recorder, uid, NO_THREAD)
    counts = {(uid, tid): sums[0] for uid, tid, _, _, sums in recorder.dispatcher.load.take()}
    assert (len(counts), sum(counts.values())) == (THREADS_MAX + 257, THREADS_MAX + 303)
    assert (counts[7, OTHER], counts[1000, OTHER], counts[OTHER, OTHER]) == (3, 1, 45)
