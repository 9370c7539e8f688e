"""syncfs(2) through the dirty page of the loop device, as before Linux 6.18."""

import contextlib
import errno
import json
import mmap
import os
import signal
import threading
from functools import partial
from pathlib import Path

import pytest

from scoutfs.host import linux
from scoutfs.host.waiting import within
from tests.mounted.cluster import Cluster, Mount, Volume, at_once, wait_until
from tests.mounted.test_rejoining import NO_COMMITS

TIMEOUT = "scoutfs.mount.session.syncing.TIMEOUT"


@pytest.fixture
def volume(cluster: Cluster) -> Volume:
    cluster.mount_command = "older_kernel_mount"
    cluster.constants |= NO_COMMITS
    return cluster.volume(1, loop=False)


def syncfs(fd: int) -> int:
    """Return 0, or the errno of syncfs(2)."""
    try:
        within(60, lambda: str(linux.syncfs(fd)))
    except OSError as error:
        return error.errno or -1
    return 0


@contextlib.contextmanager
def opened(path: Path | str, flags: int = os.O_RDONLY):
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


def loop_of(mount: Mount) -> str:
    return f"/dev/loop{os.minor(mount.directory.stat().st_dev)}"


def write_back(loop: str) -> None:
    """Write the page as the periodic write-back does, which consumes no error, and wait for the end of that."""
    statistics = Path("/sys/block", Path(loop).name, "stat")
    before = statistics.read_text().split()[4]
    with opened(loop) as fd:
        linux.write_back(fd, 0, 0, wait=False)
    wait_until(lambda: statistics.read_text().split()[4] != before, "the end of the write")


def crashed_and_mounted(cluster: Cluster, volume: Volume, mount: Mount) -> Path:
    mount.kill()
    wait_until(mount.processes_gone, "the end of the processes")
    mount.umount("-f")
    return cluster.mount(volume, 0, "wait=60").directory


def test_no_other_user_of_the_device_leaves_the_page_clean(cluster: Cluster, volume: Volume) -> None:
    mount = cluster.mount(volume, 0, "wait=60")
    loop = loop_of(mount)

    def evict() -> None:
        with opened(loop) as fd:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)

    disturbances = {
        "probe": partial(cluster.run, "blkid", "--probe", loop, check=False),
        "direct-read": partial(cluster.run, "dd", f"if={loop}", "of=/dev/null", "bs=4096", "iflag=direct"),
        "flush": partial(cluster.run, "blockdev", "--flushbufs", loop),
        "open-for-writing": lambda: os.close(os.open(loop, os.O_RDWR)),
        "write-back": partial(write_back, loop),
        "eviction": evict,
        "detach": partial(cluster.run, "losetup", "--detach", loop),
        "remount": partial(cluster.run, "mount", "-i", "-o", "remount", str(mount.directory)),
    }
    with opened(mount.directory) as root:
        for name, disturb in disturbances.items():
            disturb()
            (mount.directory / name).write_text(name)
            assert syncfs(root) == 0
            assert '"dirty_items_bytes": 0,' in mount.read("metrics"), name
    directory = crashed_and_mounted(cluster, volume, mount)
    assert all((directory / name).read_text() == name for name in disturbances)


def test_concurrent_syncs_each_wait_for_their_own_changes(cluster: Cluster, volume: Volume) -> None:
    """The node is killed amid the syncs.  Every change whose sync had returned by then must be there."""
    mount = cluster.mount(volume, 0, "wait=60")
    synced: list[str] = []
    enough = threading.Event()
    at_kill: list[str] = []

    def work(worker: int) -> None:
        with contextlib.suppress(OSError), opened(mount.directory) as root:
            for number in range(10_000):
                name = f"{worker}-{number}"
                (mount.directory / name).write_text(name)
                linux.syncfs(root)
                synced.append(name)
                if len(synced) >= 40:
                    enough.set()

    def kill() -> None:
        enough.wait(60)
        at_kill.extend(synced)
        mount.kill()

    at_once(kill, *(partial(work, worker) for worker in range(4)))
    directory = crashed_and_mounted(cluster, volume, mount)
    assert len(at_kill) >= 40
    assert all((directory / name).read_text() == name for name in at_kill)


def test_stores_to_a_mapping_that_is_still_open_are_synced(cluster: Cluster, volume: Volume) -> None:

    mount = cluster.mount(volume, 0, "wait=60")
    data = os.urandom(4 << 20)
    (mount.directory / "file").write_bytes(bytes(len(data)))
    with opened(mount.directory / "file", os.O_RDWR) as fd:
        memory = mmap.mmap(fd, 0, trackfd=False)
        memory[:] = data
        assert syncfs(fd) == 0
        mount.kill()
        memory.close()
        with contextlib.suppress(OSError):
            os.dup2(0, fd)
    assert (crashed_and_mounted(cluster, volume, mount) / "file").read_bytes() == data


def test_syncfs_fails_without_a_leader_and_only_then(cluster: Cluster, volume: Volume) -> None:
    leader = cluster.mount(volume, 0, "wait=60")
    cluster.constants[TIMEOUT] = 3
    mount = cluster.mount(volume, None, "wait=60")
    loop = loop_of(mount)
    with opened(mount.directory) as root:
        (mount.directory / "file").write_text("contents")
        leader.kill(signal.SIGSTOP, "member")
        assert [syncfs(root), syncfs(root)] == [errno.EIO, errno.EIO]
        assert mount.log().count("changes were not committed") == 1
        # This leaves an error behind that no program has asked for.
        write_back(loop)
        leader.kill(signal.SIGCONT, "member")
        cluster.run("scoutfs", "sync", str(mount.directory))
        assert syncfs(root) == 0


@pytest.mark.parametrize("roles", [("mount",), ()], ids=["mount", "all"])
def test_a_kill_ends_a_waiting_sync_and_leaves_nothing(cluster: Cluster, volume: Volume, roles: tuple[str]) -> None:
    leader = cluster.mount(volume, 0, "wait=60")
    cluster.constants[TIMEOUT] = 600
    mount = cluster.mount(volume, None, "wait=60")
    device = Path("/sys/block", Path(loop_of(mount)).name)
    results = []

    def kill() -> None:
        wait_until(lambda: (device / "inflight").read_text().split()[1] != "0", "the write of the page")
        mount.kill(signal.SIGKILL, *roles)

    with opened(mount.directory) as root:
        # A newer kernel sends one SYNCFS, after it has started to write the page.  The kill would abort that request.
        assert syncfs(root) == 0
        (mount.directory / "file").write_text("contents")
        leader.kill(signal.SIGSTOP, "member")
        at_once(kill, lambda: results.append(syncfs(root)))
    assert results == [errno.EIO]
    wait_until(mount.processes_gone, "the end of the processes")
    cluster.run("umount", "-i", "-l", str(mount.directory))
    wait_until(lambda: not (device / "loop").exists(), "the end of the loop device")


@pytest.mark.parametrize("options", ["rw", "ro"])
def test_the_write_back_of_an_idle_mount_commits_nothing(cluster: Cluster, volume: Volume, options: str) -> None:
    cluster.mount(volume, 0, "wait=60")
    mount = cluster.mount(volume, None, "wait=60", options)
    loop = loop_of(mount)
    write_back(loop)
    before = json.loads(mount.read("metrics"))["commits"]["count"]
    for _ in range(3):
        write_back(loop)
    with opened(loop) as fd:
        os.fsync(fd)
    assert json.loads(mount.read("metrics"))["commits"]["count"] == before
    mount.umount()
    wait_until(lambda: not Path("/sys/block", Path(loop).name, "loop").exists(), "the end of the loop device")
