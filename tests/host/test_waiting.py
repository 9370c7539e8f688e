"""Interruptible waits, and functions in threads."""

import os
import subprocess
import sys
import threading
import time

import pytest
import trio

from scoutfs.host.waiting import await_readable
from scoutfs.host.workers import run_in_thread

# interrupt_main reports a signal without interrupting a system call, like a signal right before the call.
INTERRUPTED = """
import _thread, os, threading
from scoutfs.host.waiting import await_readable
threading.Timer(0.2, _thread.interrupt_main).start()
try:
    await_readable(os.pipe()[0])
except KeyboardInterrupt:
    print("interrupted")
"""


def test_an_interrupt_just_before_a_system_call_ends_the_wait() -> None:
    done = subprocess.run([sys.executable, "-c", INTERRUPTED], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout == "interrupted\n"


def test_the_wait_ends_with_data_or_a_timeout() -> None:
    reading, writing = os.pipe()
    try:
        begun = time.monotonic()
        assert not await_readable(reading, 0.05)
        assert time.monotonic() - begun >= 0.05
        os.write(writing, b"x")
        assert await_readable(reading, 0.0)
        assert await_readable(reading)
    finally:
        os.close(reading)
        os.close(writing)


async def test_a_thread_starts_before_other_tasks_run() -> None:
    events: list[str] = []

    async def other() -> None:
        started.wait(10)
        events.append("other task")

    def function(number: int) -> int:
        events.append("thread")
        started.set()
        return number + 1

    started = threading.Event()
    async with trio.open_nursery() as nursery:
        nursery.start_soon(other)
        assert await run_in_thread(function, 1) == 2
    assert events == ["thread", "other task"]


async def test_a_thread_runs_to_completion_and_reports_its_error() -> None:
    released, ended = threading.Event(), threading.Event()

    def function() -> None:
        released.wait(10)
        ended.set()
        raise KeyError("reason")

    with trio.CancelScope() as scope:
        trio.lowlevel.current_trio_token().run_sync_soon(scope.cancel)
        trio.lowlevel.current_trio_token().run_sync_soon(released.set)
        with pytest.raises(KeyError, match="reason"):
            await run_in_thread(function)
        assert ended.is_set()
    with trio.CancelScope() as scope:
        scope.cancel()
        await run_in_thread(ended.clear)
    assert ended.is_set(), "a cancelled task starts no thread"
