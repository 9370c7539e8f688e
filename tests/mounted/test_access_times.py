"""Uses and access times of files, with the real kernel (docs/internals/design.md#access-times)."""

import mmap
import os
import shutil
import subprocess
import time
from collections.abc import Callable

import pytest

from scoutfs.api import FileUse, MountedVolume
from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.hosts import Hosts


def test_the_uses_of_all_nodes_are_merged(cluster: Cluster):
    volume = cluster.volume(1)
    first = cluster.mount(volume, 0)
    second = cluster.mount(volume, None, "ro")
    path = first.directory / "file"
    path.write_bytes(b"data")
    earlier = int(time.time()) + 3  # after the ctime, as if a read had left it
    os.utime(path, (earlier, 1000))
    wait_until(lambda: time.time() > earlier + 1.1, "a later second")
    ino = path.stat().st_ino
    with MountedVolume(first.directory) as mounted:
        start = int(time.time()) - 1
        with open(second.directory / "file", "rb") as file, mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ):
            others = range(1 << 20, 1 << 30, 1 << 20)
            found = mounted.uses([*others, ino])
            use = found.pop(ino)
            assert found == dict.fromkeys(others, FileUse())
            assert (use.is_open, use.previous) == (True, earlier)
            assert start <= use.began <= time.time()
            assert mounted.uses([ino], local=True) == {ino: FileUse()}
        wait_until(lambda: not mounted.uses([ino])[ino].is_open, "the close")


def test_only_readers_begin_a_use(cluster: Cluster):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0)
    path = mount.directory / "file"
    with MountedVolume(mount.directory) as mounted:
        for flags in (os.O_RDWR | os.O_CREAT, os.O_WRONLY, os.O_RDWR | os.O_TRUNC, os.O_NOATIME):
            with open(os.open(path, flags), "rb"):
                ino = path.stat().st_ino
                assert mounted.uses([ino])[ino] == FileUse(is_open=True), flags
        os.close(mounted.open(ino))
        for command in ("stat", "get-attr-x", "get-fiemap", "list-hidden-xattrs"):
            cluster.run("scoutfs", command, str(path))
        for option in ("noatime", "relatime"):
            cluster.run("mount.scoutfs", volume.device, str(mount.directory), "-o", f"remount,{option}")
            path.read_bytes()
            assert bool(mounted.uses([ino])[ino].began) == (option == "relatime")
        os.utime(path)
        assert not mounted.uses([ino])[ino].began


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
def test_tmpfiles_keeps_what_another_host_has_read(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 2)
    hosts.start()
    here, there = (hosts.mounts[nr].directory / "cache" for nr in (0, 1))
    (here / "below").mkdir(parents=True)
    for name in ("below/read", "unread", "preserved"):
        (here / name).write_bytes(b"data")
        os.utime(here / name, (2000, 1000))
    os.utime(here / "below", (2000, 1000))
    (there / "below/read").read_bytes()
    (there / "preserved").read_bytes()
    os.utime(there / "preserved", (2000, 1000))
    assert (there / "below/read").stat().st_atime == 2000
    hosts.scoutfs(1, "sync", str(there))
    assert (there / "below/read").stat().st_atime == (here / "below/read").stat().st_atime > 2000
    rule = f"e {here} - - - amAM:10d"
    subprocess.run(["systemd-tmpfiles", "--clean", "-"], input=rule, text=True, check=True, timeout=60)
    assert sorted(there.rglob("*")) == [there / "below", there / "below/read"]


@pytest.mark.usefixtures("each_type")
def test_an_unmount_stores_access_times(cluster: Cluster):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0)
    for name in ("read", "preserved"):
        (mount.directory / name).touch()
        os.utime(mount.directory / name, (2000, 1000))
        (mount.directory / name).read_bytes()
    os.utime(mount.directory / "preserved", (2000, 1000))
    mount.umount()
    directory = cluster.mount(volume, 0).directory
    assert (directory / "read").stat().st_atime > (directory / "preserved").stat().st_atime == 2000


@pytest.mark.parametrize("is_cached", [False, True])
def test_mail_is_new_until_it_has_been_read(cluster: Cluster, is_cached: bool):
    mount = cluster.mount(cluster.volume(1), 0)
    path = mount.directory / "mbox"
    path.touch()

    def is_new(*, is_stored: bool = False) -> bool:
        if is_stored:
            cluster.run("scoutfs", "sync", str(mount.directory))
        return path.stat().st_atime_ns <= path.stat().st_mtime_ns

    for offset in 0, -1:
        with open(path, "r+b" if is_cached else "ab") as file:
            file.seek(0, os.SEEK_END)
            file.write(bytes(3 * mmap.PAGESIZE))
        later = path.stat().st_mtime + 0.05
        wait_until(lambda later=later: time.time() > later, "a later tick")
        for flags in os.O_RDONLY, os.O_RDWR:
            os.close(os.open(path, flags))
        assert is_new(is_stored=True)
        with open(os.open(path, os.O_NOATIME), "rb") as file:
            assert is_cached is False or file.read()
        assert is_new(is_stored=True)
        with open(path, "rb", buffering=0) as file:
            os.pread(file.fileno(), 1, offset % path.stat().st_size)
        assert not is_new()
        assert not is_new(is_stored=True)


def test_directories_and_symbolic_links_get_access_times(cluster: Cluster):
    top = cluster.mount(cluster.volume(1), 0).directory
    for name in "listed", "scanned":
        (top / name).mkdir()
    for name in "followed", "unused":
        (top / name).symlink_to("listed")
    names = "listed", "scanned", "followed", "unused"
    for name in names:
        os.utime(top / name, (2000, 1000), follow_symlinks=False)
    os.listdir(top / "followed")
    os.listdir(scanned := os.open(top / "scanned", os.O_NOATIME))
    os.close(scanned)
    cluster.run("scoutfs", "sync", str(top))
    assert [name for name in names if (top / name).lstat().st_atime > 2000] == ["listed", "followed"]
