"""The bound on a node's memory (docs/performance.md#memory)."""

import contextlib
import mmap
import os
import re
import signal
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.mounted.cluster import Cluster, Mount, wait_until
from tests.mounted.hosts import Hosts

MIB = 1 << 20
COUNT = 160


@pytest.fixture
def cgroup() -> Iterator[Path]:
    """A memory cgroup of 256 MiB.  Request it before `cluster`, so that it is removed after the mounts."""
    top = Path("/sys/fs/cgroup")
    is_version_1 = (top / "memory/memory.limit_in_bytes").exists()
    group = (top / "memory" if is_version_1 else top) / f"scoutfs-test-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            with open(group / ("memory.limit_in_bytes" if is_version_1 else "memory.max"), "r+") as limit:
                limit.write(str(256 * MIB))
        except OSError:
            pytest.skip("needs a memory cgroup")
        yield group
        wait_until(lambda: not (group / "cgroup.procs").read_text(), "the end of the node")


def peak(mount: Mount) -> int:
    """Return the highest memory use of the mount process so far, in MiB."""
    return int(re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{mount.pids['mount']}/status").read_text())[0]) >> 10


def piece(number: int) -> bytes:
    return bytes([number + 1]) * MIB


def pieces() -> memoryview:
    memory = mmap.mmap(-1, COUNT * MIB, flags=mmap.MAP_PRIVATE)
    for number in range(COUNT):
        memory.write(piece(number))
    return memoryview(memory)


def test_a_leader_in_256_mib_with_many_threads_that_wait_for_a_remote_lock(cgroup: Path, cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    cluster.prefix = ["sh", "-c", f'echo $$ >{cgroup}/cgroup.procs && exec "$@"', "sh"]
    leader = cluster.mount(volume, 0, "wait=30")
    cluster.prefix = []
    other = cluster.mount(volume, None, "wait=30")
    data = pieces()
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context(open(leader.directory / str(number), "wb", 0)) for number in range(COUNT)]
        threads = stack.enter_context(ThreadPoolExecutor(COUNT))
        for number in range(COUNT):
            (other.directory / str(number)).stat()
        before = peak(leader)
        other.kill(signal.SIGSTOP, "mount")
        try:
            results = [threads.submit(file.write, data[at * MIB :][:MIB]) for at, file in enumerate(files)]
            wait_until(lambda: leader.read("requests").count(" write(") == COUNT, "the blocked writes")
        finally:
            other.kill(signal.SIGCONT, "mount")
        assert [result.result() for result in results] == [MIB] * COUNT
    assert peak(leader) - before < 90
    assert [at for at in range(COUNT) if (leader.directory / str(at)).read_bytes() != piece(at)] == []


@pytest.mark.skipif(not can_hang(), reason="needs the throttle of block devices")
def test_queued_direct_writes_on_hung_storage_and_then_a_revocation(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1, 1)
    hosts.set_constants({"scoutfs.mount.fuse.spool.BUDGET": 4 * MIB})
    hosts.start()
    other, mount = hosts.mounts[0], hosts.mounts[1]
    data = pieces()
    (mount.directory / "mapped").write_bytes(bytes(MIB))
    with (
        open(mount.directory / "mapped", "r+b") as mapped,
        mmap.mmap(mapped.fileno(), MIB) as mapping,
        open(os.open(mount.directory / "file", os.O_RDWR | os.O_CREAT | os.O_DIRECT), "r+b", 0) as file,
        ThreadPoolExecutor() as threads,
    ):
        file.write(data[:MIB])
        mapping[:] = piece(0)
        before = peak(mount)
        hosts[1].storage.set_fault(StorageFault.HANGS)
        try:
            written = threads.submit(os.pwrite, file.fileno(), data, 0)  # Linux sends all its requests at once
            wait_until(lambda: f", {(COUNT - 1) * MIB}, " in mount.read("requests"), "the last write")
            grown = peak(mount) - before
            seen = threads.submit((other.directory / "mapped").read_bytes)
        finally:
            hosts[1].storage.set_fault(None)
        assert (written.result(), seen.result() == piece(0)) == (len(data), True)
    assert grown < 80
    with open(other.directory / "file", "rb") as file:
        assert [at for at in range(COUNT) if file.read(MIB) != piece(at)] == []
