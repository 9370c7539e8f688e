"""A mount outlives a shortage of threads or descriptors on its host, and a stalled reader of its log."""

import contextlib
import os
import resource
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from scoutfs.host.waiting import within
from tests.mounted.cluster import DEADLINE, Cluster, Mount, at_once, wait_until

CGROUPS = next(path for path in (Path("/sys/fs/cgroup/pids"), Path("/sys/fs/cgroup"), Path("/")) if path.is_dir())


@contextlib.contextmanager
def no_threads(mounts: list[Mount]) -> Iterator[None]:
    """Keep the processes of the mounts from starting threads."""
    group = CGROUPS / f"scoutfs-test-{os.getpid()}"
    with contextlib.ExitStack() as stack:
        try:
            group.mkdir()
            stack.callback(group.rmdir)
            os.stat(group / "pids.max")
        except OSError as error:
            pytest.skip(f"needs a cgroup with the controller pids: {error}")
        (group / "pids.max").write_text("1")
        pids = [pid for mount in mounts for pid in mount.pids.values()]
        for pid in pids:
            (group / "cgroup.procs").write_text(str(pid))
        try:
            yield
        finally:
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    (CGROUPS / "cgroup.procs").write_text(str(pid))


@contextlib.contextmanager
def no_descriptors(mounts: list[Mount]) -> Iterator[None]:
    """Keep the processes of the mounts from opening anything."""
    # a process may have ended meanwhile
    with contextlib.suppress(ProcessLookupError), contextlib.ExitStack() as stack:
        for pid in (pid for mount in mounts for pid in mount.pids.values()):
            limits = resource.prlimit(pid, resource.RLIMIT_NOFILE)
            stack.callback(resource.prlimit, pid, resource.RLIMIT_NOFILE, limits)
            resource.prlimit(pid, resource.RLIMIT_NOFILE, (3, limits[1]))
        yield


def exchange(writer: Mount, reader: Mount, name: str) -> None:
    """Write and sync a file that needs several threads, and read it through another mount."""
    contents = os.urandom(5 << 20)
    with (writer.directory / name).open("wb") as file:
        file.write(contents)
        file.flush()
        os.fsync(file.fileno())
    assert (reader.directory / name).read_bytes() == contents


@pytest.mark.parametrize("shortage", [no_threads, no_descriptors])
def test_nodes_work_during_a_shortage(cluster: Cluster, shortage):
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")]
    with shortage(mounts):
        jobs = [partial(exchange, mounts[number % 2], mounts[1 - number % 2], f"f{number}") for number in range(6)]
        within(2 * DEADLINE, partial(at_once, *jobs))
    assert [mount.read("errors") for mount in mounts] == ["", ""]
    assert mounts[0].term == 1
    cluster.umount_all(mounts)
    cluster.assert_all_have_left(volume)


@pytest.mark.parametrize("shortage", [no_threads, no_descriptors])
def test_an_unmount_during_a_shortage_loses_nothing(cluster: Cluster, shortage):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    with shortage([mount]):
        (mount.directory / "file").write_text("contents")
        cluster.run("umount", "-i", str(mount.directory))
        wait_until(mount.processes_gone, "the end of the processes")
    assert cluster.run("scoutfs", "cat", volume.device, "/file").stdout == "contents"
    cluster.assert_all_have_left(volume)


def test_a_server_without_descriptors_accepts_a_client_afterwards(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    leader = cluster.mount(volume, 0, "wait=20")
    with no_descriptors([leader]):
        client = cluster.mount(volume)
        wait_until(lambda: "cannot accept connections" in leader.log(), "the failure of the server")
    cluster.await_usable([client])
    exchange(client, leader, "file")
    assert leader.term == 1


@pytest.mark.parametrize("option", ["foreground", "log={pipe}"])
def test_a_stalled_log_does_not_block_the_node(cluster: Cluster, option: str):
    volume = cluster.volume(1, loop=False)
    pipe, directory = cluster.directory / "pipe", cluster.directory / "m"
    os.mkfifo(pipe)
    directory.mkdir()
    with open(os.open(pipe, os.O_RDWR | os.O_NONBLOCK), "wb", buffering=0) as filler:
        while filler.write(b"."):
            pass
        options = volume.options(0, option.format(pipe=pipe))
        process = cluster.start("sh", "-c", f"exec mount.scoutfs -o {options} {volume.device} {directory} 2>{pipe}")
        leader = Mount(directory, cluster, subprocess.CompletedProcess([], 0))
        wait_until(leader.is_mounted, "the mount")
        client = cluster.mount(volume, None, "wait=20")
        within(DEADLINE, partial(exchange, client, leader, "file"))
        assert "server ready" in leader.log()
        cluster.umount_all([client, leader])
        assert process.wait(DEADLINE) == 0
