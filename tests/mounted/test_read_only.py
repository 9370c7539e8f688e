"""A mount with `ro` beside a writable one: it has the guarantees of any other node."""

import fcntl
import mmap
import os
import signal
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.mount.host import syscalls
from scoutfs.mount.options import MountFlag
from tests.mounted.cluster import Cluster, Mount, at_once, wait_until

BLOCK = 4096
BLOCKED = "requests"
MAPPER = """
import mmap, signal, sys
signal.signal(signal.SIGUSR1, lambda *_: None)
with open(sys.argv[1], "rb") as file:
    mapping = mmap.mmap(file.fileno(), 0, mmap.MAP_SHARED, mmap.PROT_READ)
if sys.argv[2:]:
    signal.raise_signal(signal.SIGSTOP)
sys.exit(mapping[4096])
"""


@pytest.fixture
def mounts(cluster: Cluster) -> Iterator[tuple[Mount, Mount]]:
    volume = cluster.volume(1, loop=False)
    writer = cluster.mount(volume, 0, "wait=20")
    reader = cluster.mount(volume, None, "ro", "wait=20")
    yield writer, reader
    assert reader.read("errors") == ""


def commit(path: Path, contents: bytes, mode: str = "wb") -> None:
    with open(path, mode) as file:
        file.write(contents)
        file.flush()
        os.fsync(file.fileno())


def wchan(pid: int) -> str:
    return Path(f"/proc/{pid}/wchan").read_text()


def created(writer: Mount, reader: Mount, name: str, contents: bytes) -> Path:
    commit(writer.directory / name, contents)
    path = reader.directory / name
    assert path.stat().st_size == len(contents)
    return path


def test_completed_writes_are_visible_at_once(mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    for number in range(20):
        (writer.directory / "f").write_text(f"version {number}")
        assert (reader.directory / "f").read_text() == f"version {number}"


def test_file_locks_exclude_other_nodes(mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    with created(writer, reader, "f", b"").open() as reading, (writer.directory / "f").open("r+") as writing:
        fcntl.flock(writing, fcntl.LOCK_EX)
        with pytest.raises(BlockingIOError):
            fcntl.flock(reading, fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.lockf(reading, fcntl.LOCK_SH)
        with pytest.raises(BlockingIOError):
            fcntl.lockf(writing, fcntl.LOCK_EX | fcntl.LOCK_NB)


def test_an_open_file_outlives_its_name(cluster: Cluster, mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    contents = os.urandom(100_000)
    with created(writer, reader, "f", contents).open("rb") as file:
        (writer.directory / "f").unlink()
        cluster.run("scoutfs", "sync", str(writer.directory))
        assert file.read() == contents


def test_ioctls_follow_each_remount(mounts: tuple[Mount, Mount]) -> None:
    """These requests name their file by number, and the mount of their descriptor is checked only until it passes."""
    writer, reader = mounts
    ino = created(writer, reader, "f", b"data").stat().st_ino
    with MountedVolume(str(reader.directory / "f")) as volume:
        for _ in range(2):
            with pytest.raises(ScoutfsError, match="mounted read-only"):
                volume.set_hidden(ino, {b"scoutfs.hide.note": b"refused"})
            volume.sync()
            syscalls.remount(str(reader.directory), MountFlag.NONE)
            volume.set_hidden(ino, {b"scoutfs.hide.note": b"accepted"})
            syscalls.remount(str(reader.directory), MountFlag.RDONLY)
    assert os.getxattr(writer.directory / "f", "scoutfs.hide.note") == b"accepted"


def test_a_writable_view_of_a_read_only_mount_point_sees_a_truncate(
    cluster: Cluster, mounts: tuple[Mount, Mount]
) -> None:
    """Beside a writer, the node needs the inode lock to lower the size, and takes it through its own mount point."""
    other, mount = mounts
    created(other, mount, "f", b"a" * 5000)
    view = cluster.directory / "view"
    view.mkdir()
    cluster.run("mount", "-i", "--bind", str(mount.directory), str(view))
    try:
        syscalls.remount(str(view), MountFlag.NONE)
        with (view / "f").open("r+b") as file:
            assert os.pread(file.fileno(), 8192, 0) == b"a" * 5000
            os.truncate(other.directory / "f", 100)
            assert cluster.run("timeout", "20", "cat", str(view / "f")).stdout == "a" * 100
        assert os.statvfs(mount.directory).f_flag & os.ST_RDONLY
    finally:
        syscalls.detach(str(view), lazy=True)


def test_freed_blocks_are_not_returned(mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    public = os.urandom(BLOCK)
    fd = os.open(created(writer, reader, "public", public), os.O_RDONLY | os.O_DIRECT)
    try:
        buffer = mmap.mmap(-1, BLOCK)
        assert (os.preadv(fd, [buffer], 0), buffer[:]) == (BLOCK, public)
        commit(writer.directory / "public", b"")
        # the block is free now, so any file may get it
        assert os.preadv(fd, [buffer], 0) == 0
    finally:
        os.close(fd)


def test_pages_are_consistent_with_the_file_size(mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    with created(writer, reader, "f", b"a" * 10).open("rb", buffering=0) as file:
        commit(writer.directory / "f", b"b" * 20)
        assert file.read(BLOCK) + file.read(BLOCK) == b"b" * 20
        commit(writer.directory / "f", b"c" * 10, "ab")
        assert os.pread(file.fileno(), BLOCK, 0) == b"b" * 20 + b"c" * 10
        commit(writer.directory / "f", b"d" * 5)
        assert os.pread(file.fileno(), BLOCK, 0) == b"d" * 5


def test_a_listing_of_a_grown_file_shows_no_padding(cluster: Cluster, mounts: tuple[Mount, Mount]) -> None:
    """A page fault that is waiting for offline data must not keep the old last page in the cache."""
    writer, reader = mounts
    original = writer.directory / "f"
    path = created(writer, reader, "f", b"a" * (64 * BLOCK + 10))
    version = cluster.run("scoutfs", "stat", "-s", "data_version", str(original)).stdout
    with path.open("rb", buffering=0) as file:
        mapper = cluster.start(sys.executable, "-c", MAPPER, str(path), "stop")
        os.waitpid(mapper.pid, os.WUNTRACED)
        assert os.pread(file.fileno(), BLOCK, 64 * BLOCK) == b"a" * 10
        commit(original, b"b" * 10, "ab")
        cluster.run("scoutfs", "release", "-V", str(int(version) + 1), "-o", "0", "-l", str(2 * BLOCK), str(original))
        created(writer, reader, "later", b"x")
        mapper.send_signal(signal.SIGCONT)
        wait_until(lambda: "read" in reader.read(BLOCKED), "the page fault")
        cluster.run("ls", "-l", str(reader.directory))
        assert os.pread(file.fileno(), BLOCK, 64 * BLOCK) == b"a" * 10 + b"b" * 10
        mapper.kill()
        mapper.wait(20)


def test_no_padding_while_a_file_changes(mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    path, done, wrong = created(writer, reader, "f", b"a" * 10), threading.Event(), []

    def write() -> None:
        try:
            for number in range(60):
                commit(writer.directory / "f", b"x" * (1 + number * 2711 % 9000), "ab" if number % 3 else "wb")
        finally:
            done.set()

    def read(*, reopens: bool) -> None:
        with path.open("rb", buffering=0) as old:
            while not done.is_set():
                # a listing gives the kernel attributes at any time
                os.listdir(path.parent)
                data = path.read_bytes() if reopens else os.pread(old.fileno(), 1 << 16, 0)
                if 0 in data:
                    wrong.append((len(data), data.index(0)))

    at_once(write, *(lambda reopens=reopens: read(reopens=reopens) for reopens in (False, False, True)))
    assert wrong == []


@pytest.mark.real_kernel
def test_programs_that_map_an_offline_file(cluster: Cluster, mounts: tuple[Mount, Mount]) -> None:
    writer, reader = mounts
    contents, archive, original = b"\x07" * 4 * BLOCK, cluster.directory / "archive", writer.directory / "f"
    archive.write_bytes(contents)
    commit(original, contents)
    cluster.run("scoutfs", "release", "-V", "1", str(original))
    path = created(writer, reader, "later", b"x").with_name("f")
    first = cluster.start(sys.executable, "-c", MAPPER, str(path))
    wait_until(lambda: first.poll() is not None or "read" in reader.read(BLOCKED), "the page fault")
    assert first.poll() is None
    first.send_signal(signal.SIGUSR1)
    second = cluster.start(sys.executable, "-c", MAPPER, str(path))
    wait_until(lambda: "folio" in wchan(second.pid), "the second page fault")
    second.kill()
    assert second.wait(20) == -signal.SIGKILL
    wait_until(lambda: float(reader.read(BLOCKED).partition(" ")[0] or 9) > 2, "a wait that signals could end")
    cluster.run("scoutfs", "stage", "-V", "1", str(archive), str(original))
    commit(writer.directory / "later", b"")
    assert first.wait(20) == 7
