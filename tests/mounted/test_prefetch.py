"""Prefetching on real mounts: it reads each block once, and a reader sees changes of the prefetched data.

In the tests of changes, direct I/O keeps the kernel's own readahead out of the way.
"""

import mmap
import os
import random
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from scoutfs.mount.fuse.prefetch import AHEAD, WARM_UP
from tests.mounted.cluster import Cluster, Mount, wait_until

PIECE = 128 << 10
PIECES = WARM_UP + 2 * AHEAD
OLD = random.Random(1).randbytes(PIECES * PIECE)
STOP = WARM_UP + 1
"""Number of pieces after which the reader pauses.  The reads of the next ones have begun long before."""
CHANGED = (STOP + 2) * PIECE


def read(fd: int, pieces: int) -> bytes:
    with mmap.mmap(-1, PIECE) as buffer:
        return b"".join(buffer[: os.readv(fd, [buffer])] for _ in range(pieces))


@contextmanager
def paused_reader(path: Path) -> Iterator[int]:
    fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
    try:
        assert read(fd, STOP) == OLD[: STOP * PIECE]
        yield fd
    finally:
        os.close(fd)


def write(path: Path, offset: int, data: bytes) -> None:
    fd = os.open(path, os.O_WRONLY | os.O_CREAT)
    try:
        assert os.pwrite(fd, data, offset) == len(data)
        os.fsync(fd)
    finally:
        os.close(fd)


def bytes_read(mount: Mount) -> int:
    """Return the bytes that the processes of a mount have read with system calls."""
    counters = (Path(f"/proc/{pid}/io").read_text().split() for pid in mount.pids.values())
    return sum(int(words[words.index("rchar:") + 1]) for words in counters)


def test_a_buffered_sequential_reader_costs_one_read_of_each_block(cluster: Cluster) -> None:
    size = 128 << 20
    volume = cluster.volume(1, loop=False)
    writer = cluster.mount(volume, 0, "wait=20")
    write(writer.directory / "file", 0, bytes(size))
    reader = cluster.mount(volume, None, "wait=20")
    before = bytes_read(reader)
    with (reader.directory / "file").open("rb", buffering=0) as file:
        while file.read(1 << 20):
            pass
    assert size <= bytes_read(reader) - before < 1.25 * size
    cluster.umount_all([reader, writer])


def test_changes_by_the_same_node_and_by_another(cluster: Cluster) -> None:
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")]
    for number, writer in enumerate(mounts):
        changed, path = (mount.directory / f"file{number}" for mount in (writer, mounts[0]))
        write(changed, 0, OLD)
        with paused_reader(path) as fd:
            write(changed, CHANGED, b"new")
            assert read(fd, PIECES) == OLD[STOP * PIECE : CHANGED] + b"new" + OLD[CHANGED + 3 :]
        write(changed, 0, OLD)
        with paused_reader(path) as fd:
            os.truncate(changed, CHANGED + 3)
            os.truncate(changed, len(OLD))
            assert read(fd, PIECES) == OLD[STOP * PIECE : CHANGED + 3] + bytes(len(OLD) - CHANGED - 3)
    cluster.umount_all(mounts)


def test_a_read_only_mount_sees_data_together_with_its_commit(cluster: Cluster) -> None:
    volume = cluster.volume(1, loop=False)
    writer = cluster.mount(volume, 0, "wait=20")
    write(writer.directory / "file", 0, OLD)
    reader = cluster.mount(volume, None, "ro", "wait=20")
    with paused_reader(reader.directory / "file") as fd:
        write(writer.directory / "file", CHANGED, b"new")
        changed_at = (writer.directory / "file").stat().st_mtime_ns
        wait_until(lambda: os.fstat(fd).st_mtime_ns == changed_at, "the new time of the file")
        assert read(fd, PIECES) == OLD[STOP * PIECE : CHANGED] + b"new" + OLD[CHANGED + 3 :]
    cluster.umount_all([reader, writer])
