"""Files without links are deleted as soon as no mount uses them, and at the latest by a sync (spec 05 §6)."""

import contextlib
import ctypes
import mmap
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.files.filesystem import Filesystem
from scoutfs.mount.host import fuseblk
from tests.mounted.cluster import Cluster, Volume, wait_until

pytestmark = pytest.mark.skipif(not fuseblk.sends_syncfs(), reason="needs PRUNE of Linux 6.18")

TOTAL = "scoutfs.totl.files.77.0.0"


def syncfs(directory: Path) -> None:
    fd = os.open(directory, os.O_RDONLY)
    try:
        assert ctypes.CDLL(None).syncfs(fd) == 0
    finally:
        os.close(fd)


def sync_command(directory: Path) -> None:
    assert cli.main(["sync", str(directory)]) == 0


def counted(volume: Volume) -> int:
    """Return the number of committed inodes with the attribute `TOTAL`."""
    with Filesystem.open(volume.device) as files:
        return sum(total.count for total in files.totals())


def make(path: Path, *, directory: bool = False, size: int = 100) -> Path:
    if directory:
        path.mkdir()
    else:
        path.write_bytes(bytes(size))
    os.setxattr(path, TOTAL, b"1")
    return path


def two_mounts(cluster: Cluster) -> tuple[Volume, Path, Path]:
    """Return a volume and its mounts, which do not scan for orphans during the test."""
    volume, options = cluster.volume(1, loop=False), "wait=20,orphan_scan_delay_ms=60000"
    return volume, *(cluster.mount(volume, slot, options, name=f"m{slot}").directory for slot in (0, None))


def unlinked(here: Path, there: Path) -> None:
    make(here / "file").unlink()


def closed_later(here: Path, there: Path) -> None:
    with make(here / "file").open("rb"):
        (here / "file").unlink()


def replaced(here: Path, there: Path) -> None:
    (here / "new").touch()
    (here / "new").rename(make(here / "old"))


def removed_directory(here: Path, there: Path) -> None:
    make(here / "directory", directory=True).rmdir()


def many(here: Path, there: Path) -> None:
    for path in [make(here / str(number)) for number in range(150)]:
        path.unlink()


def cached_there(here: Path, there: Path) -> None:
    make(there / "file").read_bytes()
    (here / "file").unlink()


def closed_there(here: Path, there: Path) -> None:
    with make(there / "file").open("rb"):
        (here / "file").unlink()
        syncfs(here)


def other_name_removed_there(here: Path, there: Path) -> None:
    with make(here / "file").open("rb"):
        os.link(here / "file", here / "link")
        (there / "file").unlink()
        (here / "link").unlink()


def test_totals_exclude_a_removed_inode_after_a_sync(cluster: Cluster):
    volume, here, there = two_mounts(cluster)
    removals = [unlinked, closed_later, replaced, removed_directory, many]
    removals += [cached_there, closed_there, other_name_removed_there]
    for sync in (syncfs, sync_command):
        for remove in removals:
            remove(here, there)
            sync(here)
            assert counted(volume) == 0, f"{remove.__name__}, {sync.__name__}"
            (here / "old").unlink(missing_ok=True)


def test_a_directory_is_deleted_even_if_another_node_has_negative_dentries_in_it(cluster: Cluster):
    volume, here, there = two_mounts(cluster)
    (make(there / "directory", directory=True) / "file").touch()
    (there / "directory/file").unlink()
    assert not (there / "directory/missing").exists()
    (here / "directory").rmdir()
    wait_until(lambda: (syncfs(here), counted(volume))[1] == 0, "the deletion")


@contextlib.contextmanager
def opened(path: Path, flags: int = os.O_RDONLY) -> Iterator[int]:
    fd = os.open(path, flags)
    try:
        yield fd
    finally:
        os.close(fd)


@contextlib.contextmanager
def examined(path: Path) -> Iterator[None]:
    with opened(path) as fd:
        yield
        assert (os.fstat(fd).st_nlink, os.read(fd, 3)) == (0, bytes(3))


def mapped(path: Path) -> mmap.mmap:
    with opened(path) as fd:
        return mmap.mmap(fd, 100, access=mmap.ACCESS_READ)


def test_blocks_are_free_soon_after_the_last_use_on_another_node(cluster: Cluster):
    volume, here, there = two_mounts(cluster)
    uses: list[Callable[[Path], AbstractContextManager[object]]]
    uses = [opened, examined, mapped, lambda path: opened(path, os.O_PATH)]
    free = os.statvfs(here).f_bavail
    with contextlib.ExitStack() as stack:
        for number, use in enumerate(uses):
            make(here / str(number), size=1 << 20)
            stack.enter_context(use(there / str(number)))
            (here / str(number)).unlink()
        syncfs(here)
        assert counted(volume) == len(uses)
    wait_until(lambda: os.statvfs(here).f_bavail == free, "the blocks of the files")
