"""Functions in child processes: results, errors and hangs."""

import errno
import os
import signal
import subprocess
import sys
import threading
import time

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.host.isolated import Isolated, NoAnswer


def soon() -> float:
    return time.monotonic() + 30


def test_a_result_of_any_size() -> None:
    assert Isolated("x", bytes, 1 << 20).result(soon()) == bytes(1 << 20)


def test_a_parent_that_ignores_sigchld() -> None:
    before = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        assert Isolated("x", os.getppid).result(soon()) == os.getpid()
        # an exception in the thread that waits for the child would be a warning
        for thread in set(threading.enumerate()) - {threading.current_thread()}:
            if thread.name.endswith("(_wait)"):
                thread.join(30)
    finally:
        signal.signal(signal.SIGCHLD, before)


def fail(error: Exception) -> None:
    raise error


@pytest.mark.parametrize(
    ("error", "text", "number"),
    [
        (ScoutfsError("no volume", errno.ENODEV), "no volume", errno.ENODEV),
        (FormatError("too short"), "too short", 0),
        (OSError(errno.EACCES, os.strerror(errno.EACCES), "/dev/x"), "/dev/x: Permission denied", errno.EACCES),
    ],
)
def test_an_error_has_its_text_and_number(error: Exception, text: str, number: int) -> None:
    with pytest.raises(ScoutfsError) as raised:
        Isolated("x", fail, error).result(soon())
    assert (str(raised.value), raised.value.errno) == (text, number)


def test_a_child_that_dies() -> None:
    with pytest.raises(ScoutfsError, match=r"^x: the reader process has exited$"):
        Isolated("x", os.abort).result(soon())


def test_a_hung_function_does_not_keep_the_pipes_of_the_command_open() -> None:
    """The command ends, and so do its pipes, although the child is still there."""
    script = """
import os, sys, time
from scoutfs.host import isolated
isolated.os.kill = lambda *arguments: None  # as for a child that no signal reaches
try:
    isolated.Isolated("x", time.sleep, 60).result(time.monotonic() + 0.1)
except isolated.NoAnswer as error:
    sys.exit(str(error))
"""
    begun = time.monotonic()
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=50, check=False)
    assert time.monotonic() - begun < 50
    assert done.stderr.startswith("x: no response for 0.")


def test_a_deadline_in_the_past_raises_no_answer() -> None:
    with pytest.raises(NoAnswer):
        Isolated("x", time.sleep, 60).result(time.monotonic() - 1)
