"""The scheduling state of real processes."""

from __future__ import annotations

import subprocess
import sys

import trio

from scoutfs.mount.host.scheduling import is_asleep, wait_for_progress

PROGRAM = "input(); print(flush=True)\nwhile True: pass"


async def test_a_thread_is_asleep_while_it_is_blocked_and_after_its_end():
    with subprocess.Popen([sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdin
        assert process.stdout
        try:
            with trio.fail_after(60):
                while not is_asleep(process.pid):
                    await trio.sleep(0.01)
                process.stdin.write(b"\n")
                process.stdin.flush()
                process.stdout.readline()
                # it never blocks again
                await wait_for_progress([0, process.pid])
                assert not is_asleep(process.pid)
        finally:
            process.kill()
    assert is_asleep(process.pid)


async def test_a_thread_in_another_pid_namespace_is_not_known_to_sleep_and_not_waited_for():
    assert not is_asleep(0)
    await wait_for_progress([0])
