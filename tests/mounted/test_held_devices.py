"""Tools of other filesystems are refused on the devices of a live mount, as on those of a kernel filesystem."""

import errno
import hashlib
import os
import signal
from pathlib import Path

import pytest

from tests.mounted.cluster import Cluster, Mount, wait_until

TOOLS = (
    ("wipefs", "-a"),
    ("blkdiscard", "-o", "0", "-l", "1048576"),
    ("mkfs.ext4", "-q", "-F"),
    ("mkswap",),
)
"""Commands that destroy the volume on the device that is their last argument.

mkfs.xfs and pvcreate are refused in the same way.  But mkfs.xfs waits for every mount of the host, dead ones too.
"""


def beginning(device: str) -> str:
    with open(device, "rb") as file:
        return hashlib.sha256(file.read(1 << 16)).hexdigest()


def assert_protected(cluster: Cluster, *devices: str) -> None:
    """Run all tools on the devices: each must fail and change nothing."""
    for device in devices:
        before = beginning(device)
        for command in TOOLS:
            done = cluster.run(*command, device, check=False)
            assert done.returncode != 0, f"{command[0]} has changed {device}: {done.stdout}"
            assert beginning(device) == before, command


def is_free(device: str) -> bool:
    """Return True if a program can have exclusive access to the device."""
    try:
        os.close(os.open(device, os.O_RDONLY | os.O_EXCL))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        return False
    return True


def assert_usable(mount: Mount) -> None:
    mount.cluster.await_usable([mount])
    path = mount.directory / "file"
    path.write_bytes(b"contents")
    assert path.read_bytes() == b"contents"


def test_tools_are_refused_while_a_volume_is_mounted(cluster: Cluster):
    volume = cluster.volume(1, devices=2)
    assert volume.metadev is not None
    mount = cluster.mount(volume, 0, "wait=20")
    assert_protected(cluster, volume.device, volume.metadev)
    # commands that only read continue to work
    cluster.run("scoutfs", "quorum", volume.metadev)
    cluster.run("blkid", "-p", volume.device, check=False)
    assert_usable(mount)
    mount.umount()
    for device in (volume.device, volume.metadev):
        cluster.run("wipefs", "-a", device)
        cluster.run("blkdiscard", device)
        cluster.run("mkfs.ext4", "-q", "-F", device)


@pytest.mark.parametrize("leaves", ["unmounted", "killed"])
def test_devices_are_held_until_the_last_node_has_left(cluster: Cluster, leaves: str):
    volume = cluster.volume(2)
    first, second = cluster.mount(volume, 0), cluster.mount(volume)
    cluster.await_usable([first, second])
    if leaves == "killed":
        second.kill(signal.SIGKILL)
        wait_until(second.processes_gone, "the end of the mount")
    else:
        second.umount()
    # the other one may not have it for a moment
    assert not is_free(volume.device)
    third = cluster.mount(volume)
    assert not is_free(volume.device)
    third.umount()
    first.umount()
    assert is_free(volume.device)


def test_the_first_node_is_killed(cluster: Cluster):
    volume = cluster.volume(2)
    first, _ = cluster.mount(volume), cluster.mount(volume, 0)
    first.kill(signal.SIGKILL)
    wait_until(first.processes_gone, "the end of the mount")
    assert_protected(cluster, volume.device)


def test_a_node_that_cannot_share_the_device_claim_takes_it_over(cluster: Cluster, tmp_path: Path):
    """Without the registration of the first mount, the second one does not find its processes."""
    volume = cluster.volume(2)
    first = cluster.mount(volume, 0, name="first")
    cluster.environment["SCOUTFS_STATE_DIR"] = str(tmp_path / "elsewhere")
    second = cluster.mount(volume, 1, name="second")
    try:
        first.kill(signal.SIGKILL)
        wait_until(first.processes_gone, "the end of the mount")
        wait_until(lambda: not is_free(volume.device), "the takeover")
    finally:
        second.umount("-f")


def test_a_read_only_mount_without_a_cluster(cluster: Cluster):
    volume = cluster.volume(1)
    # it must not matter if the device is in use
    with open(os.open(volume.device, os.O_RDONLY | os.O_EXCL)):
        mount = cluster.mount(volume, None, "ro,norecovery")
        assert (mount.directory / ".scoutfs").is_dir()
    wait_until(lambda: not is_free(volume.device), "the takeover")
    assert_protected(cluster, volume.device)
    beside = cluster.mount(volume, 0, "wait=20")
    assert_usable(beside)
    beside.umount()
    assert not is_free(volume.device)
    mount.umount()
    assert is_free(volume.device)


def test_a_device_that_another_program_holds(cluster: Cluster):
    volume = cluster.volume(1)
    with open(os.open(volume.device, os.O_RDONLY | os.O_EXCL)):
        done = cluster.try_mount(volume.device, volume.options(0))
    assert done.returncode == 32
    assert f"{volume.device}: is in use by the kernel" in done.stderr
    assert "or opened exclusively by a program" in done.stderr


def test_our_own_tools_refuse_a_mounted_volume(cluster: Cluster):
    volume = cluster.volume(1)
    mount = cluster.mount(volume, 0, "wait=20")
    address = volume.slots[0]
    for command in (
        ("mkfs.scoutfs", "-f", "-Q", f"0,{address}", volume.device),
        ("scoutfs", "change-quorum-config", "--offline", "-Q", f"0,{address}", volume.device),
    ):
        done = cluster.run(*command, check=False)
        assert done.returncode == 1
        assert "is in use by a live mount or another tool on this host" in done.stderr
    assert_usable(mount)
