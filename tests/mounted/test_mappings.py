"""Shared writable mappings: their write-back in bulk, and stores to holes of a full volume (kernel-caches §8)."""

import contextlib
import errno
import json
import mmap
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import count
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume
from scoutfs.ioctl.client import MountedPath
from tests.mounted.cluster import DEADLINE, Cluster, Mount, Volume, cluster_in, wait_until

MIB, PAGE = 1 << 20, mmap.PAGESIZE
SIZE = 8 * MIB
STORE = "import mmap; mapping = mmap.mmap(0, 0); mapping[:] = b'x' * len(mapping); mapping.flush()"
POPULATE = {
    "MAP_POPULATE": "mmap.mmap(fd, 0, flags=mmap.MAP_SHARED | mmap.MAP_POPULATE)",
    "mlock": "it = mmap.mmap(fd, 0); assert libc.mlock((ctypes.c_char * len(it)).from_buffer(it), len(it)) == 0",
}
"""Programs that fault in all pages of the file `fd`, without a store."""


def small_volume(cluster: Cluster, size: str) -> Volume:
    images, slots = [str(cluster.image(name, 64 << 30)) for name in ("meta", "data")], cluster.slot_addresses(1)
    cluster.run("mkfs.scoutfs", "-A", "-d", size, "-Q", f"0,{slots[0]}", *images)
    return Volume(images[1], slots, images[0])


@pytest.fixture(scope="module")
def mounts(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Mount]]:
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("mappings")) as cluster:
        volume = small_volume(cluster, "8G")
        made = [cluster.mount(volume, slot, "wait=60") for slot in (0, None)]
        yield made
        assert [mount.read("errors") for mount in made] == ["", ""]


def answered(mount: Mount, kind: str) -> int:
    # in this process: a child would close the descriptors of the test, which writes back their pages
    kinds = json.loads(mount.control("metrics").read_text())["requests"]["kinds"]
    return sum(kinds[kind]["counts"]) if kind in kinds else 0


@contextlib.contextmanager
def sparse(path: Path, size: int = SIZE) -> Iterator[int]:
    with path.open("w+b", buffering=0) as file:
        file.truncate(size)
        yield file.fileno()


def store(fd: int) -> int:
    """Fill a file through a mapping in another process; return its exit status."""
    return subprocess.run([sys.executable, "-ISc", STORE], stdin=fd, timeout=120, check=False).returncode


def fill(directory: Path) -> None:
    with (directory / "filler").open("wb", buffering=0) as file:
        for size in MIB, PAGE:
            with pytest.raises(OSError, match="No space"):  # noqa: PT012
                for _ in count():
                    file.write(bytes(size))


@pytest.mark.parametrize("cause", ["stat", "touch", "unlinked", "seek"])
def test_dirty_pages_are_written_back_in_large_requests(mounts: list[Mount], cause: str):
    here, there = (mount.directory / cause for mount in mounts)
    with sparse(here) as fd, there.open("rb") as remote, mmap.mmap(fd, 0) as mapping:
        if cause == "unlinked":
            here.unlink()
        mapping[:] = data = os.urandom(SIZE)
        before = answered(mounts[0], "write")
        if cause == "seek":
            assert os.lseek(fd, 0, os.SEEK_HOLE) == SIZE
        else:
            (os.utime if cause == "touch" else os.stat)(remote.fileno())
        assert answered(mounts[0], "write") - before < SIZE // PAGE // 4
        assert remote.read() == data


def test_a_bulk_write_back_failure_is_reported_to_the_program(mounts: list[Mount]):
    here, there = (mount.directory / "retained" for mount in mounts)
    here.write_bytes(bytes(SIZE))
    fd = os.open(here, os.O_RDWR)
    with MountedPath(here) as asked, mmap.mmap(fd, 0) as mapping:
        asked.set_attributes(retention=True)
        mapping[:] = b"x" * SIZE
        opens = answered(mounts[0], "open")
        there.stat()
        assert answered(mounts[0], "open") > opens
        with pytest.raises(OSError, match=os.strerror(errno.EIO)):
            os.close(fd)
        assert here.read_bytes() == mapping[:] == bytes(SIZE)


@pytest.mark.real_kernel
def test_stores_to_holes_of_a_full_volume_fail_and_reads_only_beside_them(cluster: Cluster):
    mount = cluster.mount(volume := small_volume(cluster, "32M"), 0, "wait=60")
    with sparse(mount.directory / "early", MIB) as early, sparse(mount.directory / "late", SIZE + 1) as late:
        # the loans for these pages give way to the filler
        assert os.pread(early, MIB, 0) == bytes(MIB)
        fill(mount.directory)
        assert store(early) == store(late) == -signal.SIGBUS
        with mmap.mmap(late, 0), pytest.raises(OSError, match=r"No space|Input/output"):
            os.pread(late, PAGE, MIB)  # the mapping could store to that page
        with mmap.mmap(late, 0, prot=mmap.PROT_READ):
            assert os.pread(late, 16 * PAGE, MIB) == bytes(16 * PAGE)
            with open(os.devnull, "wb") as sink:
                assert os.sendfile(sink.fileno(), late, 2 * MIB, 16 * PAGE) == 16 * PAGE
        assert os.pread(late, 2 * SIZE, 0) == bytes(SIZE + 1)
        assert store(late) == -signal.SIGBUS
        (mount.directory / "filler").unlink()
        assert store(late) == 0
    mount.umount()
    cluster.run("fsck.scoutfs", "-n", str(volume.metadev), volume.device)


@pytest.mark.parametrize("call", POPULATE)
@pytest.mark.real_kernel
def test_populating_a_mapping_on_a_full_volume_kills_the_process(cluster: Cluster, call: str):
    def populate(fd: int) -> int:
        program = f"import ctypes, mmap; libc = ctypes.CDLL(None); fd = {fd}; {POPULATE[call]}"
        return subprocess.run([sys.executable, "-c", program], pass_fds=[fd], timeout=DEADLINE, check=False).returncode

    mount = cluster.mount(small_volume(cluster, "32M"), 0, "wait=60")
    with sparse(mount.directory / "file", 16 * PAGE) as fd, sparse(mount.directory / "other", 16 * PAGE) as other:
        fill(mount.directory)
        assert populate(fd) == -signal.SIGKILL
        assert "cannot populate its writable mapping" in mount.log()
        # room for one file, which the loans of the other one have to give up
        os.truncate(filler := mount.directory / "filler", filler.stat().st_size - 24 * PAGE)
        with mmap.mmap(other, 0, flags=mmap.MAP_SHARED) as mapping:
            assert mapping[:] == bytes(16 * PAGE)
            assert populate(fd) == 0


def test_holes_that_were_read_are_holes_again(cluster: Cluster):
    mount = cluster.mount(volume := small_volume(cluster, "1G"), 0, "wait=60")

    def has_blocks(name: str) -> bool:
        with MountedVolume(mount.directory) as asked:
            return bool(list(asked.extents((mount.directory / name).stat().st_ino)))

    with sparse(mount.directory / "closed") as fd, mmap.mmap(fd, 0), sparse(mount.directory / "open") as unmapped:
        os.pread(fd, SIZE, 0)
        os.pread(unmapped, SIZE, 0)
        wait_until(lambda: not has_blocks("open"), "the end of a reader's loans")
        assert has_blocks("closed")
    wait_until(lambda: not has_blocks("closed"), "the end of the loans")
    with sparse(mount.directory / "unmounted", 64 * SIZE) as fd:
        os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_RANDOM)
        for offset in range(0, 64 * SIZE, MIB):
            os.pread(fd, 1, offset)
    mount.umount()
    mount = cluster.mount(volume, 0, "wait=60")
    assert not has_blocks("unmounted")
