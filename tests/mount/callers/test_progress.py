"""The scheduling state of real processes."""

import subprocess
import sys
from collections.abc import Callable

import trio
from trio.testing import MockClock

from scoutfs.mount.callers.progress import ThreadProgress

PROGRAM = "input(); print(flush=True)\nwhile True: pass"


async def until(condition: Callable[[], bool]) -> None:
    with trio.fail_after(60):
        while not condition():
            await trio.sleep(0.001)


async def test_a_thread_makes_progress_by_sleeping_running_or_ending():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin
        assert process.stdout
        try:
            await until(lambda: ThreadProgress(process.pid).has_run())
            process.stdin.write(b"\n")
            process.stdin.flush()
            process.stdout.readline()
            # it never sleeps again
            await until(lambda: not ThreadProgress(process.pid).has_run())
            progress = ThreadProgress(process.pid)
            assert not progress.has_returned(False)
            await until(lambda: progress.has_returned(True))
            assert progress.has_run()
        finally:
            process.kill()
    assert ThreadProgress(process.pid).has_returned(True)


async def test_a_thread_in_another_pid_namespace_is_assumed_to_return_after_a_delay(autojump_clock: MockClock):
    progress = ThreadProgress(0)
    assert not progress.has_run()
    assert not progress.has_returned(False)
    await trio.sleep(1)
    assert (progress.has_returned(True), progress.has_returned(False)) == (False, True)
