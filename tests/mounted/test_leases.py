"""Leases on separate hosts: a mount without one pauses, and a fenced one ends (docs/internals/design.md#leases)."""

import contextlib
import os
import select
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted.cluster import Mount, Scenarios, at_once, wait_until, waits_for_answer
from tests.mounted.hosts import Hosts

PAUSED = "the lease has expired"
RENEWED = "the lease was renewed"
FENCED = "error: this node was fenced: all requests fail"
STAY = "on_fence=stay"
SIZE = 1 << 20
PATIENT = {"scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 600}

_PROGRAM = """
import errno, mmap, os, sys
path = sys.argv[1]
fd = os.open(path, int(sys.argv[2]))
for line in sys.stdin:
    try:
        exec("result = " + line)
    except OSError as error:
        result = errno.errorcode[error.errno]
    print(result, flush=True)
"""


class Program:
    """Process with an open file `fd` at `path`, which evaluates expressions."""

    def __init__(self, path: Path, flags: int) -> None:
        command = [sys.executable, "-IS", "-c", _PROGRAM, str(path), str(flags)]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def begin(self, expression: str) -> None:
        assert self.process.stdin is not None
        print(expression, file=self.process.stdin, flush=True)

    def result(self) -> str:
        assert self.process.stdout is not None
        wait_until(self.has_result, "the result of a program", 60)
        return self.process.stdout.readline().strip()

    def __call__(self, expression: str) -> str:
        self.begin(expression)
        return self.result()

    def blocks_in(self, expression: str) -> None:
        """Evaluate an expression again and again until it waits for the mount; `result` returns its value later."""

        def is_blocked() -> bool:
            self.begin(expression)
            wait_until(lambda: self.has_result() or self._waits(), expression)
            return not (self.has_result() and self.result())

        wait_until(is_blocked, f"the wait of {expression}")

    def has_result(self) -> bool:
        return bool(select.select([self.process.stdout], [], [], 0)[0])

    def _waits(self) -> bool:
        """Return True if the process waits for a reply, or for a page that a request keeps locked."""
        pid = self.process.pid
        return waits_for_answer(pid) or "wait_bit" in Path(f"/proc/{pid}/wchan").read_text()


@contextlib.contextmanager
def programs_on(hosts: Hosts) -> Iterator[Callable[..., Program]]:
    """Yield a function that starts a program; all are ended afterwards."""
    started: list[Program] = []

    def start(path: Path, flags: int = os.O_RDONLY) -> Program:
        started.append(Program(path, flags))
        assert started[-1]("1") == "1"
        return started[-1]

    try:
        yield start
    except BaseException:
        for host in hosts:
            host.power_off()  # a program with dirty pages cannot end without a lease
        raise
    finally:
        for program in started:
            program.process.kill()
            program.process.communicate(timeout=30)


def pause(hosts: Hosts, nr: int) -> None:
    """Cut a host off, and wait until its lease has run out."""

    def is_paused() -> bool:
        log = hosts.log_file(nr).read_text()
        return log.rfind(PAUSED) > log.rfind(RENEWED)

    # A lease counts from when it was requested, so the first one after a pause can expire at once.
    wait_until(lambda: not is_paused(), "the renewal of the lease")
    hosts[nr].cut()
    wait_until(is_paused, "the end of the lease")


def io_counts(hosts: Hosts, nr: int) -> list[str]:
    """Return the sectors that a host has written to both devices, and read from the data device."""
    meta, data = (Path("/sys/block", Path(path).name, "stat").read_text().split() for path in hosts[nr].storage.devices)
    return [meta[6], data[6], data[2]]


def errors_of(mount: Mount) -> list[str]:
    return [line for line in mount.log().splitlines() if "error:" in line]


def a_pause_loses_nothing(hosts: Hosts) -> None:
    hosts.set_constants(PATIENT)
    leader, nr = hosts.start()
    mount = hosts.mounts[nr]
    path = mount.directory / "directory" / "file"
    path.parent.mkdir()
    path.write_bytes(b"a" * SIZE)
    with programs_on(hosts) as start:
        reader, last, status, lister = (start(path) for _ in range(4))
        killed = start(path, os.O_PATH)  # any other close waits for the write-back of the mapping
        writer = start(path, os.O_RDWR)
        assert reader(f"len(os.pread(fd, {SIZE}, 0))") == str(SIZE)
        assert lister("os.listdir(os.path.dirname(path))") == "['file']"
        assert writer("os.pwrite(fd, b'b', 0)") == "1"
        assert writer("globals().update(mapped=mmap.mmap(fd, 0)) or mapped.__setitem__(8192, ord('c'))") == "None"
        pause(hosts, nr)
        # all of this was in the kernel's caches
        reader.blocks_in("os.pread(fd, 2, 0)")
        last.blocks_in(f"os.pread(fd, 1, {SIZE - 1})")
        status.blocks_in("os.fstat(fd).st_size")
        lister.blocks_in("os.listdir(os.path.dirname(path))")
        killed.blocks_in("os.stat(path)")
        killed.process.kill()
        killed.process.wait(20)
        assert "waiting for a server" in mount.read("waiting")
        assert not any(program.has_result() for program in (reader, last, status, lister))
        hosts[nr].connect()
        results = [program.result() for program in (reader, last, status, lister)]
        assert results == ["b'ba'", "b'a'", str(SIZE), "['file']"]
        assert writer("mapped.flush()") == "None"
        seen = (hosts.mounts[leader].directory / "directory" / "file").read_bytes()
        assert seen == b"b" + b"a" * 8191 + b"c" + b"a" * (SIZE - 8193)
        assert (errors_of(mount), hosts.fenced()) == ([], [])

        pause(hosts, nr)
        reader.blocks_in("os.pread(fd, 2, 0)")
        mount.umount("-f")
        assert reader.result() in ("EIO", "ENOTCONN", "ECONNABORTED")
        assert mount.processes_gone()


def a_fenced_mount_ends(hosts: Hosts, *options: str) -> None:
    hosts.set_constants({"scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 1})
    last = len(hosts.clusters) - 1
    at_once(
        *(lambda nr=nr: hosts.mount(nr, "wait=60", STAY, *(options if nr == last else ())) for nr in range(last + 1))
    )
    leader = hosts.await_leader(*hosts.volume.slots)
    nr = last if leader != last else 0
    mount, other = hosts.mounts[nr], hosts.mounts[leader]
    (other.directory / "public").write_bytes(b"a" * SIZE)
    hosts.clusters[leader].run("sync", str(other.directory / "public"))
    wait_until((mount.directory / "public").exists, "the new file")
    with programs_on(hosts) as start:
        reader = start(mount.directory / "public")
        assert reader(f"len(os.pread(fd, {SIZE}, 0))") == str(SIZE)
        if not options:
            writer = start(mount.directory / "unwritten", os.O_WRONLY | os.O_CREAT)
            hosts[nr].storage.set_fault(StorageFault.READ_ONLY)
            writer.begin("os.write(fd, b'b' * 8192), os.fsync(fd)")
            wait_until(lambda: "commit failed" in mount.log(), "the failure of a commit")
        pause(hosts, nr)
        hosts[nr].storage.set_fault(None)
        before = io_counts(hosts, nr)[1:]
        reader.blocks_in("os.pread(fd, 1, 0)")
        assert reader.result() == "EIO"
        assert options or writer.result() == "EIO"
        assert hosts.fenced() == [nr]
        (other.directory / "public").unlink()
        assert io_counts(hosts, nr)[1:] == before
        wait_until(lambda: "member" not in mount.read("pids"), "the end of the member")

        # as after a restart of a target that forgets its reservations
        before = io_counts(hosts, nr)
        hosts[nr].storage.unfence()
        hosts[nr].connect()
        for expression in ("os.pread(fd, 1, 0)", "os.stat(path)", "os.listdir(os.path.dirname(path))"):
            assert reader(expression) == "EIO"
    assert "was fenced" in mount.read("waiting")
    # The member process logs its own finding, before or after the mount process.
    errors = [line for line in errors_of(mount) if "the quorum blocks show that this node was fenced" not in line]
    assert FENCED in errors[-1]
    assert mount.log().count(FENCED) == 1
    assert mount.read("errors") == ""
    mount.umount()
    assert not mount.is_mounted()
    assert mount.processes_gone()
    assert io_counts(hosts, nr) == before


@pytest.mark.real_kernel
def test_nodes_without_a_lease(make_hosts: Callable[..., Hosts], scenarios: Scenarios) -> None:
    """The scenarios mostly wait, so they run concurrently."""
    paused, member, read_only = make_hosts("paused", 1, 1), make_hosts("member"), make_hosts("ro", 1, 1)
    scenarios(
        {
            "a_pause_loses_nothing": lambda: a_pause_loses_nothing(paused),
            "a_fenced_member_ends": lambda: a_fenced_mount_ends(member),
            "a_fenced_read_only_mount_ends": lambda: a_fenced_mount_ends(read_only, "ro"),
        }
    )
