"""What the agent can run on a host.  The jobs that measure return operations per second, by the host's own clock."""

import contextlib
import fcntl
import os
import socket
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import syncing
import transfers
from comparison import creator, expect_number, repeat, write_number

HERE, THERE = 2, 3
"""Numbers of the two hosts that work."""

_PARTNER = f"10.0.0.{HERE}", 26002
_PARTNER_TIMEOUT = 30.0

_Step = Callable[[int], object]


def shell(script: str) -> str:
    """Run a script, and return its output.  It may leave daemons behind."""
    with tempfile.TemporaryFile("w+", errors="replace") as output:
        status = subprocess.call(["bash", "-ec", script], stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        output.seek(0)
        if status:
            raise RuntimeError(f"status {status} from: {script}\n{output.read()[-2000:]}")
        return output.read()


def program(command: str, count: int) -> float:
    """Run a command of `everyday` that handles `count` files."""
    begun = time.perf_counter()
    subprocess.run(["sh", "-ec", command], check=True, stdout=subprocess.PIPE, env=os.environ | {"SOURCE": "/srv"})
    return count / (time.perf_counter() - begun)


def synced(name: str, seconds: float) -> float:
    """Run a workload of `syncing`."""
    with getattr(syncing, name)(Path.cwd()) as timed:
        return timed(seconds)


def fio(options: str) -> float:
    # The cycle counter of a guest does not run at the speed that fio would find.
    return transfers.fio(Path.cwd(), f"{options} --clocksource=clock_gettime --thread")


# -- jobs that run on both hosts at once; the result is that of `HERE` -------------------------------------------------


def pass_data(seconds: float) -> float:
    """Overwrite a file here, and read it there.  Each turn opens the file, as NFS requires."""
    path = Path("one-way")
    return _in_turns(seconds, lambda nr: write_number(path, nr), lambda nr: expect_number(path, nr))


def pass_files(seconds: float) -> float:
    """Create a file here, and read it there."""
    return _in_turns(seconds, lambda nr: write_number(Path(f"{nr}"), nr), lambda nr: expect_number(Path(f"{nr}"), nr))


def pass_back_and_forth(seconds: float) -> float:
    """Let each host read what the other has written, and overwrite it."""

    def answer(number: int) -> None:
        if number:
            expect_number(Path("both-ways"), number - 1)
        write_number(Path("both-ways"), number)

    return 2 * _in_turns(seconds, lambda nr: answer(2 * nr), lambda nr: answer(2 * nr + 1))


def pass_lock(seconds: float) -> float:
    """Let each host lock and unlock a file.  The first turns check that the lock keeps the other host out."""
    fd = os.open("lock", os.O_RDWR)

    def hold(number: int) -> None:
        fcntl.flock(fd, fcntl.LOCK_EX)
        if number:
            fcntl.flock(fd, fcntl.LOCK_UN)

    def contend(number: int) -> None:
        if number:
            hold(number)
            return
        with contextlib.suppress(BlockingIOError):
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            raise RuntimeError("flock holds only within one host")

    return 2 * _in_turns(seconds, hold, contend)


def create_together(count: int) -> float:
    """Let each host create `count` files in one directory."""
    create = creator(Path.cwd(), os.environ["NR"])
    with _partner() as link:
        _exchange(link)
        begun = time.perf_counter()
        for number in range(count):
            create(number)
        _exchange(link)
        return 2 * count / (time.perf_counter() - begun)


def _in_turns(seconds: float, here: _Step, there: _Step) -> float:
    """Call `here` and then `there`, each on its host, with 0, 1 and so on; return the pairs per second.

    The first pair does not count.  The time includes a message after each call.
    """
    with _partner() as link:
        if os.environ["NR"] == str(THERE):
            number = 0
            while link.recv(1):
                there(number)
                link.send(b".")
                number += 1
            return 0.0

        def pair(number: int) -> None:
            here(number)
            _exchange(link)

        pair(0)
        return repeat(lambda number: pair(number + 1), seconds)


@contextlib.contextmanager
def _partner() -> Iterator[socket.socket]:
    """Yield a connection to the job on the other host."""
    if os.environ["NR"] == str(HERE):
        with socket.create_server(_PARTNER) as server:
            server.settimeout(_PARTNER_TIMEOUT)
            link, _ = server.accept()
    else:
        deadline = time.monotonic() + _PARTNER_TIMEOUT
        while (link := socket.socket()).connect_ex(_PARTNER):
            link.close()
            if time.monotonic() > deadline:
                raise TimeoutError("the job on the other host has not started")
            time.sleep(0.01)
    with link:
        link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        yield link


def _exchange(link: socket.socket) -> None:
    """Send a byte to the partner, and wait for one from it."""
    link.send(b".")
    if not link.recv(1):
        raise EOFError("the job on the other host has ended")
