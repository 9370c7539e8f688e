"""Pending signals of threads."""

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from scoutfs.mount.callers.signals import is_killed


@pytest.mark.parametrize("pid", [0, -1, 2**22 + 1])
def test_an_invisible_pid_has_no_signal(pid):
    assert not is_killed(pid)


def stopped_process_with(number: int | None, blocked: bool = False) -> bool:
    """Return True if a stopped child has signal `number` pending; it stays pending because of SIGSTOP."""
    child = subprocess.Popen(
        ["sleep", "60"],
        preexec_fn=(lambda: signal.pthread_sigmask(signal.SIG_BLOCK, [number])) if blocked else None,
    )
    try:
        os.kill(child.pid, signal.SIGSTOP)
        deadline = time.monotonic() + 5
        while Path(f"/proc/{child.pid}/stat").read_text().split()[2] != "T":
            assert time.monotonic() < deadline
        if number is not None:
            os.kill(child.pid, number)
        return is_killed(child.pid)
    finally:
        child.kill()
        child.wait()


def test_a_pending_signal_is_found():
    assert stopped_process_with(signal.SIGTERM)


def test_without_a_signal_none_is_found():
    assert not stopped_process_with(None)


def test_a_blocked_signal_does_not_count():
    assert not stopped_process_with(signal.SIGTERM, blocked=True)


def test_a_stop_signal_does_not_count():
    assert not stopped_process_with(signal.SIGTSTP)


def test_a_zombie_has_no_pending_signal():
    """Until it is reaped, /proc shows the fatal signal as pending, while other processes still use its open files."""
    with subprocess.Popen(["sleep", "infinity"]) as child:
        child.kill()
        os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
        assert not is_killed(child.pid)
