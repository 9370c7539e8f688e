"""Mounting through mount(8), umount(8) and fstab, and as an unprivileged user."""

import os
import shutil
import stat
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs.host.mount_table import FUSE_TYPES, mount_table
from tests.mounted.cluster import BIN, Cluster, cluster_in, in_mount_namespace, wait_until

HELPERS = [f"{command}.{kind}" for command in ("mount", "umount") for kind in ("scoutfs", *FUSE_TYPES)]


@pytest.fixture
def installed(cluster: Cluster) -> list[str]:
    """Command prefix for a separate mount namespace, in which mount(8) and umount(8) find the helpers."""
    sbin = cluster.directory / "sbin"
    sbin.mkdir()
    for path in Path("/usr/sbin").iterdir():
        (sbin / path.name).symlink_to(cluster.directory / "real-sbin" / path.name)
    for name in HELPERS:
        (sbin / name).unlink(missing_ok=True)
        (sbin / name).symlink_to(BIN / f"{name.partition('.')[0]}.scoutfs")
    (cluster.directory / "real-sbin").mkdir()
    prepare = (
        f"mount --bind /usr/sbin {cluster.directory}/real-sbin && mount --bind {sbin} /usr/sbin && "
        # mounts of the test must be visible outside, where they are removed
        'exec "$@"'
    )
    return [*in_mount_namespace(cluster.directory, prepare), "sh"]


@pytest.mark.slow
def test_through_mount_and_fstab(cluster: Cluster, installed: list[str]):
    volume = cluster.volume(1)
    directory = cluster.directory / "m"
    directory.mkdir()
    fstab = cluster.directory / "fstab"
    fstab.write_text(f"{volume.device} {directory} scoutfs _netdev,noauto,nosuid,{volume.options(0)} 0 0\n")
    script = f"""
        set -ex
        mount -t scoutfs -o {volume.options(0, "x-hello=1")} {volume.device} {directory}
        cat {directory}/.scoutfs/quorum/is_leader; echo
        mount | grep {directory}
        findmnt --noheadings --mtab -o SOURCE,FSTYPE,OPTIONS {directory}
        umount {directory}
        test -z "$(ls -A {cluster.directory}/state/mounts)"
        mount -T {fstab} {directory}
        cat {directory}/.scoutfs/quorum/is_leader; echo
        findmnt --noheadings --mtab -o OPTIONS {directory}
        echo 512 > {directory}/.scoutfs/mount_options/data_prealloc_blocks
        mount -o remount,noexec {directory}
        findmnt --noheadings -o OPTIONS {directory}
        umount -f {directory}
        ! findmnt {directory}
        mount -t fuse.scoutfs -o {volume.options(0, "wait=20")} {volume.device} {directory}
        umount -l {directory}
    """
    done = cluster.run(*installed, "sh", "-c", script)
    lines = done.stdout.splitlines()
    assert lines[0] == "1", done.stdout
    kind = lines[2].split()[1]
    assert kind in FUSE_TYPES
    assert f"{volume.device} on {directory} type {kind} (rw," in lines[1]
    assert "quorum_slot_nr=0" in lines[1]
    assert lines[2].split()[0] == volume.device
    assert lines[3] == "1"
    assert "nosuid" in lines[4]
    assert "_netdev" in lines[4]
    assert "noexec" in lines[5]
    assert not any(entry.target == str(directory) for entry in mount_table())


def test_mount_reports_the_refusal(cluster: Cluster, installed: list[str]):
    volume = cluster.volume(1)
    directory = cluster.directory / "m"
    directory.mkdir()
    command = ["mount", "-t", "scoutfs", "-o", volume.options(7), volume.device, str(directory)]
    done = cluster.run(*installed, *command, check=False)
    assert done.returncode == 32
    assert "usable slots: 0" in done.stderr


def test_without_standard_streams(cluster: Cluster):
    volume = cluster.volume(1)
    directory = cluster.directory / "m"
    directory.mkdir()
    script = f"""
        {BIN}/mount.scoutfs -o {volume.options(0, "wait=20")} {volume.device} {directory} <&- >&- 2>&- || exit
        for pid in $(cut -d" " -f2 {directory}/.scoutfs/pids); do readlink /proc/$pid/fd/[012]; done
        {BIN}/umount.scoutfs {directory} <&- >&- 2>&-
    """
    assert set(cluster.run("sh", "-c", script).stdout.split()) == {"/dev/null"}
    assert not cluster.mounted()


NOBODY = 65534


@pytest.fixture
def users_cluster() -> Iterator[Cluster]:
    """A cluster of a user without write access to the run directory and the registrations."""
    if not shutil.which("fusermount3"):
        pytest.skip("needs fusermount3")
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-user."))
    directory.chmod(0o755)
    # without udev only root may be able to open /dev/fuse, so the test has its own, open to all
    fuse = directory / "fuse"
    os.mknod(fuse, 0o666 | stat.S_IFCHR, os.stat("/dev/fuse").st_rdev)
    fuse.chmod(0o666)
    script = f"mount --bind {fuse} /dev/fuse && echo ready && exec sleep 600"
    holder = subprocess.Popen(in_mount_namespace(directory, script), stdout=subprocess.PIPE, text=True)
    try:
        assert holder.stdout.readline() == "ready\n"
        for cluster in cluster_in(directory):
            runtime = directory / "runtime"
            runtime.mkdir()
            for path in (directory, runtime):
                os.chown(path, NOBODY, NOBODY)
            for name in ("run", "state"):
                (directory / name).mkdir(mode=0o755)
            cluster.environment["XDG_RUNTIME_DIR"] = str(runtime)
            cluster.owner = NOBODY
            cluster.namespace_of = str(holder.pid)
            user = ["setpriv", f"--reuid={NOBODY}", f"--regid={NOBODY}", "--clear-groups"]
            cluster.prefix = ["nsenter", f"--mount=/proc/{holder.pid}/ns/mnt", *user]
            probe = cluster.run(str(BIN / "python"), "-c", "import scoutfs.mount.session.setup", check=False)
            if probe.returncode != 0:
                pytest.skip("the project is not readable for other users here")
            yield cluster
    finally:
        holder.kill()
        holder.communicate(timeout=10)
        shutil.rmtree(directory, ignore_errors=True)


SEEK_IN_DIRTY_MAPPING = """
import json, mmap, os, sys
os.chdir(sys.argv[1])
os.ftruncate(fd := os.open("mapped", os.O_RDWR | os.O_CREAT), 2048 * 4096)
mapping = mmap.mmap(fd, 0)
mapping[:] = b"x" * len(mapping)
assert os.lseek(fd, 0, os.SEEK_HOLE) == len(mapping)
print(sum(json.load(open(".scoutfs/metrics"))["requests"]["kinds"]["write"]["counts"]))
"""


@pytest.mark.slow
def test_a_user_mounts_an_image_and_writes_to_it(users_cluster: Cluster):
    volume = users_cluster.volume(1, loop=False)
    slot = f"0,{volume.slots[0]}"
    users_cluster.run("mkfs.scoutfs", "-f", "-Q", slot, "--root-owner", f"{NOBODY}:{NOBODY}", volume.device)
    mount = users_cluster.mount(volume, 0, "wait=20")
    users_cluster.run("mkdir", str(mount.directory / "new"))
    writes = users_cluster.run(str(BIN / "python"), "-ISc", SEEK_IN_DIRTY_MAPPING, str(mount.directory)).stdout
    assert int(writes) < 512, "dirty pages are written back in bulk"
    [entry] = [entry for entry in users_cluster.mount_table() if entry.target == str(mount.directory)]
    assert (entry.source, entry.type) == (volume.device, "fuse.scoutfs")
    # only the mounting user has access, not even root: so ask as that user
    assert users_cluster.run("cat", str(mount.control("quorum/is_leader"))).stdout == "1"
    assert users_cluster.run("stat", "-c", "%u %a", str(mount.control(""))).stdout == f"{NOBODY} 755\n"
    users_cluster.run("stat", "-f", str(mount.directory))
    script = f"echo 3000 > {mount.control('mount_options/quorum_heartbeat_timeout_ms')}"
    users_cluster.run("sh", "-c", script)
    assert "cannot register the node" in users_cluster.run("cat", str(mount.control("log"))).stdout
    mount.umount()
    assert not mount.is_mounted()
    assert mount.processes_gone()


@pytest.mark.slow
def test_a_user_mounts_again_after_a_crash(users_cluster: Cluster):
    del users_cluster.environment["SCOUTFS_STATE_DIR"]
    users_cluster.environment["XDG_STATE_HOME"] = str(users_cluster.directory / "runtime" / "state")
    volume = users_cluster.volume(1, loop=False)
    mount = users_cluster.mount(volume, 0, "wait=20")
    pids = users_cluster.run("cat", str(mount.control("pids"))).stdout.split()[1::2]
    # the last ones may have ended with the first
    users_cluster.run("kill", "-9", *pids, check=False)
    wait_until(mount.processes_gone, "the end of the processes")
    users_cluster.mount(volume, 0, "wait=20").umount()


@pytest.mark.slow
def test_a_user_gets_the_reason_for_a_refusal(users_cluster: Cluster):
    volume = users_cluster.volume(1, loop=False)
    directory = users_cluster.directory / "m"
    directory.mkdir()
    done = users_cluster.try_mount(volume.device, volume.options(0))
    assert done.returncode == 1
    assert "fusermount3" in done.stderr
    assert users_cluster.mounted() == []
    wait_until(lambda: not users_cluster.live_pids(), "the end of the processes")
    os.chown(directory, NOBODY, NOBODY)
    if "user_allow_other" not in Path("/etc/fuse.conf").read_text().split("\n"):
        done = users_cluster.try_mount(volume.device, volume.options(0, "allow_other"))
        assert done.returncode == 1
        assert "allow_other" in done.stderr
