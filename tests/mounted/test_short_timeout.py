"""The shortest heartbeat timeout gets no healthy host fenced: not by slow storage, and not by an overload.

With `SCOUTFS_OVERLOAD=memory` the test leaves the cores to other programs of the machine.
"""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.budget import budget, only_soak
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts, hosts_in

SECONDS = budget(60, 600)
FILLS_CORES = os.environ.get("SCOUTFS_OVERLOAD") != "memory"
MEMORY = 256 << 20
PAUSED = "the lease has expired"

WRITER = 'while echo x >>"$0/shared" && sync "$0/shared"; do echo x >>"$1"; sleep 1; done'
"""Takes the lock of one file from the other hosts, so that they always wait for each other; counts its rounds."""

HOG = """
import os, sys, time
fd = os.open(sys.argv[1], os.O_RDONLY)
while True:
    for offset in range(0, os.fstat(fd).st_size, 1 << 20):
        os.pread(fd, 1 << 20, offset)
        time.sleep(float(sys.argv[2]))
"""
"""Fills the page cache with the holes of a file, and without pauses also a core."""


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path, options=("quorum_heartbeat_timeout_ms=2000",)) as made:
        yield made


@only_soak
@pytest.mark.skipif(not can_hang(), reason="needs I/O limits of control groups")
@pytest.mark.parametrize("role", [0, 1], ids=["leader", "follower"])
def test_a_path_failover_only_pauses(hosts: Hosts, role: int) -> None:
    order = hosts.start()
    writers = Writers(hosts)
    term = hosts.mounts[order[0]].status["term"]
    hosts[order[role]].storage.set_fault(StorageFault.HANGS)
    writers.watch(7.0)
    hosts[order[role]].storage.set_fault(None)
    writers.await_progress()
    assert (hosts.await_leader(*order), hosts.mounts[order[0]].status["term"]) == (order[0], term)


@only_soak
@pytest.mark.timeout(SECONDS + 300)
def test_no_host_is_fenced_under_cpu_and_memory_pressure(hosts: Hosts) -> None:
    hosts.start()
    writers = Writers(hosts)
    with overload(hosts):
        writers.watch(SECONDS)
    writers.await_progress()
    logs = "".join(hosts.log_file(nr).read_text() for nr in hosts.mounts)
    print(f"{SECONDS:g} s: {logs.count('server ready')} servers, {logs.count(PAUSED)} pauses, {writers.rounds} writes")


class Writers:
    """A program on each host that writes to the same file."""

    def __init__(self, hosts: Hosts) -> None:
        self._hosts = hosts
        self._counts = [hosts.directory / f"{nr}.rounds" for nr in hosts.mounts]
        self._processes = []
        for (nr, mount), count in zip(hosts.mounts.items(), self._counts, strict=True):
            count.touch()
            self._processes.append(hosts.clusters[nr].start("sh", "-c", WRITER, str(mount.directory), str(count)))
        self.await_progress()

    @property
    def rounds(self) -> list[int]:
        return [count.stat().st_size // 2 for count in self._counts]

    def watch(self, seconds: float) -> None:
        """Fail as soon as a host is fenced or a program gets an error."""
        end = time.monotonic() + seconds
        wait_until(lambda: self._is_well() and time.monotonic() >= end, "the end", seconds + 60)

    def await_progress(self) -> None:
        before = self.rounds
        wait_until(lambda: self._is_well() and all(map(int.__gt__, self.rounds, before)), "writes of all hosts", 60)

    def _is_well(self) -> bool:
        assert self._hosts.fenced() == []
        assert [process.poll() for process in self._processes] == [None] * len(self._processes)
        return True


@contextlib.contextmanager
def overload(hosts: Hosts) -> Iterator[None]:
    """Run two programs for each core, in a control group with the hosts, whose memory they keep at its limit."""
    root = next(path for path in (Path("/sys/fs/cgroup/memory"), Path("/sys/fs/cgroup")) if path.exists())
    group, holes = root / f"scoutfs-overload-{os.getpid()}", hosts.directory / "holes"
    with holes.open("wb") as file:
        file.truncate(4 * MEMORY)
    with contextlib.ExitStack() as stack:
        group.mkdir()
        stack.callback(dissolve, group)
        (group / ("memory.limit_in_bytes" if root.name == "memory" else "memory.max")).write_text(str(MEMORY))
        for pid in (process.pid for host in hosts for process in host.processes()):
            with contextlib.suppress(ProcessLookupError):
                (group / "cgroup.procs").write_text(str(pid))
        hogs = []
        for pause in ["0"] * 2 * len(os.sched_getaffinity(0)) if FILLS_CORES else ["0.1"]:
            hogs.append(stack.enter_context(subprocess.Popen([sys.executable, "-IS", "-c", HOG, holes, pause])))
            stack.callback(hogs[-1].kill)
            (group / "cgroup.procs").write_text(str(hogs[-1].pid))
        yield
        assert [hog.poll() for hog in hogs] == [None] * len(hogs)


def dissolve(group: Path) -> None:
    def is_removed() -> bool:
        for pid in (group / "cgroup.procs").read_text().split():
            (group.parent / "cgroup.procs").write_text(pid)
        group.rmdir()
        return True

    wait_until(is_removed, "the removal of the control group")
