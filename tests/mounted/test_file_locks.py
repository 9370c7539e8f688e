"""Locks of flock(2) and fcntl(2) on real mounts."""

import errno
import fcntl
import json
import os
import signal
import struct
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import product
from pathlib import Path

import pytest

from scoutfs.mount.host import fuseblk
from tests.budget import budget, only_soak, soak
from tests.mounted import lock_turns
from tests.mounted.cluster import Cluster, at_once, wait_until

FLOCK = struct.Struct("hhqqi4x")
WHOLE = FLOCK.pack(fcntl.F_WRLCK, 0, 0, 0, 0)
TAKE = {
    "flock": lambda file: fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB),
    "posix": lambda file: fcntl.fcntl(file, fcntl.F_SETLK, WHOLE),
    "ofd": lambda file: fcntl.fcntl(file, fcntl.F_OFD_SETLK, WHOLE),
}


def is_refused(kind: str, path: Path) -> bool:
    with path.open("ab") as file:
        try:
            TAKE[kind](file)
        except BlockingIOError:
            return True
    return False


@contextmanager
def program(path: Path, text: str) -> Iterator[subprocess.Popen[str]]:
    """Run Python with the descriptor `fd` of a file."""
    text = f"import os, signal, sys; from fcntl import *; fd = os.open(sys.argv[1], os.O_RDWR); {text}"
    words = [sys.executable, "-uISc", text, path]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.kill()


def locks_end_with_the_right_close(here: Path, there: Path) -> None:
    for kind, take in TAKE.items():
        for _ in range(30):
            with here.open("ab") as file:
                take(file)
                assert is_refused(kind, there)
                assert not is_refused("posix" if kind == "flock" else "flock", there)
                os.close(os.dup(file.fileno()))
                assert is_refused(kind, there) == (kind != "posix")
                take(file)
                here.open("rb").close()
                assert is_refused(kind, there) == (kind != "posix")
                take(file)
            assert not is_refused(kind, there)


def waits_end_by_signals_and_exits(cluster: Cluster, here: Path, there: Path) -> None:
    def listed() -> list[tuple[str, int]]:
        found = json.loads(cluster.run("scoutfs", "locks", "--json", str(here.parent)).stdout)
        assert all(lock["host"].startswith("127.") for lock in found["locks"])
        return sorted((lock["state"], lock["pid"]) for lock in found["locks"])

    def await_waiter() -> None:
        wait_until(lambda: "waiting" in (here.parent / ".scoutfs/locks").read_text(), "a waiter")

    waiting = """signal.signal(signal.SIGUSR1, lambda *_: 1 / 0); lockf(fd, LOCK_SH, 1, 20)
try: lockf(fd, LOCK_EX)
except ZeroDivisionError: print("interrupted"); input(); lockf(fd, LOCK_EX); print("granted"); input()"""
    with program(here, "lockf(fd, LOCK_EX, 10); print(); input(); lockf(fd, LOCK_EX, 1, 20)") as holder:
        holder.stdout.readline()
        with here.open("ab") as file:
            assert FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, WHOLE)) == (fcntl.F_WRLCK, 0, 0, 10, holder.pid)
        with there.open("ab") as file:
            *found, pid = FLOCK.unpack(fcntl.fcntl(file, fcntl.F_GETLK, WHOLE))
            assert found == [fcntl.F_WRLCK, 0, 0, 10]
            # a program that signals the holder must hit neither its own group nor a stranger
            wait_until(
                lambda: "State:\tZ" in Path(f"/proc/{pid}/status").read_text(), "a zombie in place of the holder"
            )
        with program(there, waiting) as waiter:
            await_waiter()
            assert listed() == [*sorted([("held", holder.pid), ("held", waiter.pid)]), ("waiting", waiter.pid)]
            assert f" {waiter.pid} " in cluster.run("scoutfs", "locks", str(there.parent)).stdout
            waiter.send_signal(signal.SIGUSR1)
            assert waiter.stdout.readline() == "interrupted\n"
            assert listed() == sorted([("held", holder.pid), ("held", waiter.pid)])
            print(file=waiter.stdin, flush=True)
            await_waiter()
            print(file=holder.stdin, flush=True)  # it ends with EDEADLK
            assert (holder.wait(30), waiter.stdout.readline()) == (1, "granted\n")
            with program(here, "lockf(fd, LOCK_EX)"):
                await_waiter()
    assert not is_refused("posix", here)


def the_next_holder_sees_all_changes(here: Path, there: Path) -> None:
    """One counter is changed through a mapping, the other by read(2) and write(2)."""
    here.write_bytes(bytes(8192))
    text = """import mmap; mapped = mmap.mmap(fd, 4096); print(); input()
for _ in range(10):
    flock(fd, LOCK_EX)
    mapped[0] += 1
    os.pwrite(fd, bytes([os.pread(fd, 1, 4096)[0] + 1]), 4096)
    flock(fd, LOCK_UN)"""
    with program(here, text) as first, program(there, text) as second:
        assert first.stdout.readline() == second.stdout.readline() == "\n"
        for each in (first, second):
            print(file=each.stdin, flush=True)
        assert (first.wait(60), second.wait(60)) == (0, 0)
    assert there.read_bytes()[::4096] == bytes([20, 20])


CLOSES_WHILE_IT_WAITS = """import threading
waiter = threading.Thread(target=lambda: lockf(fd, LOCK_EX)); threading.excepthook = lambda error: None; waiter.start()
input(); os.close(fd); print(); waiter.join()"""


def a_lock_for_a_closed_descriptor_ends(here: Path, there: Path) -> None:
    with here.open("ab") as file:
        TAKE["posix"](file)
        with program(there, CLOSES_WHILE_IT_WAITS) as process:
            wait_until(lambda: "waiting" in (here.parent / ".scoutfs/locks").read_text(), "a waiter")
            print(file=process.stdin, flush=True)
            process.stdout.readline()
            file.close()
            assert process.wait(30) == 0
    wait_until(lambda: not is_refused("posix", here), "the end of the lock", 10)


def ofd_locks_never_deadlock(here: Path, there: Path) -> None:
    """Another thread may release them, so Linux reports no cycle that has one."""
    cycle = """import struct
lock = lambda command, at: fcntl(fd, command, struct.pack("hhqqi4x", F_WRLCK, 0, at, 1, 0))
lock({0}, {1}); print(); input(); lock({0}, 1 - {1})"""
    ofd, posix = "F_OFD_SETLKW", "F_SETLKW"
    for commands, other in product([(ofd, posix), (posix, ofd)], (here, there)):
        with program(here, cycle.format(commands[0], 0)) as first, program(other, cycle.format(commands[1], 1)) as last:
            assert first.stdout.readline() == last.stdout.readline() == "\n"
            for count, each in enumerate((first, last), 1):
                print(file=each.stdin, flush=True)
                wait_until(partial(has_waiters, here, count), "a waiter", 10)
            first.kill()
            assert last.wait(30) == 0


def has_waiters(path: Path, count: int) -> bool:
    return (path.parent / ".scoutfs/locks").read_text().count("waiting") == count


def ranges_count_from_the_present_eof(here: Path, there: Path) -> None:
    with here.open("ab") as locker, there.open("ab", buffering=0) as writer:
        for size, start, length, expected in (
            (1000, 0, 0, (1000, 0)),
            (50_000, 5, -10, (49_995, 10)),
            (9, -2, 1, (7, 1)),
        ):
            writer.truncate(size)
            fcntl.fcntl(locker, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_WRLCK, os.SEEK_END, start, length, 0))
            assert FLOCK.unpack(fcntl.fcntl(writer, fcntl.F_OFD_GETLK, WHOLE))[2:4] == expected
            fcntl.fcntl(locker, fcntl.F_OFD_SETLK, FLOCK.pack(fcntl.F_UNLCK, 0, 0, 0, 0))
            os.fstat(locker.fileno())


@soak
@pytest.mark.slow
def test_locks_are_released_on_close_or_exit_despite_pending_io(cluster: Cluster, subtests: pytest.Subtests):
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30").directory / "file" for slot in (0, None))
    every = list(product(("flock", "ofd"), lock_turns.TRANSFERS, ("close", "exit")))
    some = [("flock", "readahead", "close"), ("ofd", "readahead", "close"), ("flock", "mapping", "close")]
    here.write_bytes(os.urandom(lock_turns.SIZE) + b"%8d" % 0)
    for way in budget([*some, ("ofd", "aio", "close"), ("ofd", "write-back", "exit")], every):
        witness = str(cluster.directory / "-".join(way))
        command = partial(cluster.run, sys.executable, "-IS", lock_turns.__file__, *way, witness)
        with subtests.test(" ".join(way)):
            before = int(here.read_bytes()[-8:])
            command("try", str(here), str(here), str(there))
            at_once(partial(command, "wait", str(here)), partial(command, "wait", str(there)))
            assert int(here.read_bytes()[-8:]) == before + 3 * lock_turns.TURNS


@pytest.mark.skipif(not fuseblk.sends_syncfs(), reason="older kernels would block in the close")
def test_closing_an_offline_file_releases_posix_locks(cluster: Cluster):
    path = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory / "file"
    path.write_bytes(b"archived")
    cluster.run("scoutfs", "release", "-V", "1", str(path))
    with path.open("r+b") as file:
        TAKE["posix"](file)
        path.open("rb").close()
        with program(path, "lockf(fd, LOCK_EX | LOCK_NB)") as other:
            assert other.wait(30) == 0


@pytest.mark.real_kernel
def test_locks_hold_between_nodes(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30").directory / "file" for slot in (0, None))
    local = cluster.mount(volume, None, "wait=30", "local_lock", name="local").directory / "file"
    locks_end_with_the_right_close(here, there)
    waits_end_by_signals_and_exits(cluster, here, there)
    a_lock_for_a_closed_descriptor_ends(here, there)
    the_next_holder_sees_all_changes(here, there)
    ofd_locks_never_deadlock(here, there)
    ranges_count_from_the_present_eof(here, there)

    with local.open("ab") as file:
        TAKE["flock"](file)
        assert (is_refused("flock", local), is_refused("flock", here)) == (True, False)
    assert "are local" in cluster.run("scoutfs", "locks", str(local.parent), check=False).stderr
    with (here.parent / ".scoutfs/rid").open() as file, pytest.raises(OSError, match=os.strerror(errno.ENOLCK)):
        TAKE["flock"](file)


@only_soak
@pytest.mark.parametrize("end", ["killed", "forced", "terminated"])
def test_a_waiter_does_not_outlive_its_process_or_its_mount(cluster: Cluster, end: str):
    volume = cluster.volume(1, loop=False)
    leader, client = (cluster.mount(volume, slot, "wait=30") for slot in (0, None))
    with (leader.directory / "file").open("ab") as file:
        TAKE["flock"](file)
        with program(client.directory / "file", "flock(fd, LOCK_EX)") as waiter:
            wait_until(lambda: "waiting" in leader.read("locks"), "a waiter")
            if end == "terminated":
                client.kill(signal.SIGTERM, "mount")
                assert waiter.wait(30) == 1
            else:
                leader.kill(signal.SIGSTOP, "member")
                try:
                    waiter.kill() if end == "killed" else client.umount("-f")
                    assert waiter.wait(30)
                finally:
                    leader.kill(signal.SIGCONT, "member")
    assert not is_refused("flock", leader.directory / "file")
    wait_until(lambda: end == "killed" or client.processes_gone(), "the end of the mount")
