"""Mounts below the volume, as containers have them for secrets (docs/guarantees.md#mounts-below-the-volume)."""

import contextlib
import errno
import os
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.test_leases import programs_on
from tests.mounted.test_rejoining import FLOCK, QUICK, UNLOCK, await_holders, await_rejoin, fence


@contextlib.contextmanager
def mounted(directory: Path, *what: str | Path) -> Iterator[None]:
    if not directory.exists():
        directory.mkdir(parents=True)
    subprocess.run(["mount", *what, directory], check=True, timeout=30)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", directory], check=False, timeout=30)


def fails(path: Path) -> bool:
    try:
        path.stat()
    except OSError as error:
        return error.errno == errno.EIO
    return False


def test_a_mount_in_a_container_survives_a_fence(make_hosts: Callable[..., Hosts], tmp_path: Path) -> None:
    hosts = make_hosts("hosts", 1, 1)
    hosts.set_constants(QUICK)
    leader, nr = hosts.start()
    mount, data = hosts.mounts[nr], tmp_path / "data"
    top, other = mount.directory, hosts.mounts[leader].directory
    for name in ("claims/mine/config", "moved"):
        (top / name).mkdir(parents=True)
    (top / "lock").touch()
    hosts.clusters[nr].run("sync", str(top / "lock"))
    with (
        mounted(data, "--bind", top / "claims/mine"),
        mounted(data / "config", "-t", "tmpfs", "none"),
        programs_on(hosts) as start,
    ):
        (data / "config/secret").touch()
        # the lock keeps the node from rejoining
        locker = start(top / "lock", os.O_RDWR)
        assert locker(FLOCK) == "None"
        rid = fence(hosts, nr)
        (other / "moved").rename(other / "elsewhere")
        await_holders(mount, locker.process.pid)

        wait_until(lambda: fails(top / "claims/mine"), "the failure of a lookup on the host")
        assert fails(top / "moved")
        assert locker(UNLOCK) == "None"
        await_rejoin(mount, rid)

        assert os.listdir(data / "config") == ["secret"]
        with pytest.raises(FileNotFoundError):
            (top / "moved").stat()


@pytest.mark.parametrize("flags", [os.O_RDONLY, os.O_RDWR], ids=["reader", "writer"])
def test_a_mount_on_an_open_file_survives_a_fence(make_hosts: Callable[..., Hosts], tmp_path: Path, flags: int) -> None:
    hosts = make_hosts("hosts", 1, 1)
    hosts.set_constants(QUICK)
    _, nr = hosts.start()
    mount, data, secret = hosts.mounts[nr], tmp_path / "data", tmp_path / "secret"
    file = mount.directory / "claim/config"
    file.parent.mkdir()
    file.write_text("covered")
    secret.write_text("secret")
    hosts.clusters[nr].run("sync", str(file))
    with (
        programs_on(hosts) as start,
        mounted(data, "--bind", "--make-private", file.parent),
        mounted(data / "config", "--bind", secret),
    ):
        program = start(file, flags)
        rid = fence(hosts, nr)
        if flags == os.O_RDWR:
            wait_until(lambda: "close /claim/config of the volume" in mount.read("waiting"), "the reason", 60)
            assert program("os.close(fd)") == "None"
        await_rejoin(mount, rid)
        wait_until(lambda: not fails(file), "file access")
        if flags == os.O_RDONLY:
            assert program("os.pread(fd, 1, 0)") == "EIO"
        assert file.read_text() == "covered"
        assert (data / "config").read_text() == "secret"
