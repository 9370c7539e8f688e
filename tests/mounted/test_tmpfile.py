"""O_TMPFILE and linkat(2) on real mounts: such a file is an orphan until it has a name (spec 05 §6)."""

import contextlib
import ctypes
import errno
import os
from pathlib import Path

from scoutfs.files.filesystem import Filesystem
from tests.budget import only_soak
from tests.mounted.cluster import Cluster, Volume, wait_until

AT_FDCWD, AT_SYMLINK_FOLLOW = -100, 0x400


def link(fd: int, path: Path) -> int:
    """Give an open file a name; return 0 or the error number."""
    libc = ctypes.CDLL(None, use_errno=True)
    failed = libc.linkat(AT_FDCWD, b"/proc/self/fd/%d" % fd, AT_FDCWD, bytes(path), AT_SYMLINK_FOLLOW)
    return ctypes.get_errno() if failed else 0


def written(directory: Path, flags: int = 0) -> tuple[int, int]:
    """Return descriptor and inode number of a committed file without a name."""
    fd = os.open(directory, os.O_TMPFILE | os.O_RDWR | flags, 0o600)
    os.write(fd, b"unnamed" * 1000)
    os.fsync(fd)
    return fd, os.fstat(fd).st_ino


def exists(volume: Volume, ino: int) -> bool:
    with Filesystem.open(volume.device) as files:
        return ino in files.inodes([ino])


def await_deletion(cluster: Cluster, volume: Volume, directory: Path, ino: int) -> None:
    def is_deleted() -> bool:
        cluster.run("scoutfs", "sync", str(directory))
        return not exists(volume, ino)

    wait_until(is_deleted, f"the deletion of inode {ino}", 120)


def test_a_tmpfile_is_linked_or_deleted(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30").directory for slot in (0, None))
    (named, _), (never, ino) = written(here), written(here, os.O_EXCL)
    try:
        assert (os.fstat(named).st_nlink, os.listdir(there), exists(volume, ino)) == (0, [], True)
        assert (link(named, here / "name"), link(never, here / "never")) == (0, errno.ENOENT)
        assert (os.fstat(named).st_nlink, (there / "name").read_bytes()) == (1, b"unnamed" * 1000)
        (there / "name").unlink()
        assert link(named, here / "again") == errno.ENOENT
    finally:
        os.close(named)
        os.close(never)
    await_deletion(cluster, volume, here, ino)


@only_soak
def test_another_node_deletes_a_tmpfile_only_after_its_node_is_killed(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    survivor = cluster.mount(volume, 0, "wait=30,orphan_scan_delay_ms=100")
    victim = cluster.mount(volume, None, "wait=30")
    (named, _), (lost, ino) = written(victim.directory), written(victim.directory)
    try:
        # a mount that leaves has its log trees merged; then scans find the orphans
        def scanned() -> bool:
            cluster.mount(volume, None, "wait=30", name="visitor").umount()
            return int(survivor.read("counters/orphan_scan_omap_set")) > 2

        wait_until(scanned, "scans that find the orphans in use", 120)
        assert os.pread(lost, 7, 0) == b"unnamed"
        assert link(named, victim.directory / "name") == 0
        os.fsync(named)
        victim.kill()
    finally:
        for fd in (named, lost):
            with contextlib.suppress(OSError):
                os.close(fd)
    await_deletion(cluster, volume, survivor.directory, ino)
    assert (survivor.directory / "name").read_bytes() == b"unnamed" * 1000
    survivor.umount()
    cluster.run("fsck.scoutfs", volume.device)
