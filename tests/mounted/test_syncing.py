"""Changes that sync(2), syncfs(2) and umount(2) have committed survive the death of the mount process."""

import mmap
import os
import signal
import subprocess
from functools import partial
from pathlib import Path

import pytest

from scoutfs.mount.host import fuseblk, loop_devices
from scoutfs.mount.session.writable import COMMIT_INTERVAL
from tests.mounted.cluster import Cluster, Mount, Scenarios, in_mount_namespace, no_copies_of_mounts, wait_until

COMMANDS = ("sync -f", "umount -i", "fusermount3 -u")


def change(directory: Path) -> None:
    """Make changes of several kinds, without fsync."""
    (directory / "new").mkdir()
    for number in range(20):
        (directory / "new" / str(number)).write_text(f"contents {number}")
    (directory / "mapped").write_bytes(bytes(8192))
    with (directory / "mapped").open("r+b") as file, mmap.mmap(file.fileno(), 8192) as memory:
        memory[4000:4005] = b"hello"


def assert_changed(directory: Path) -> None:
    for number in range(20):
        assert (directory / "new" / str(number)).read_text() == f"contents {number}"
    assert (directory / "mapped").read_bytes()[4000:4005] == b"hello"


def assert_nothing_is_lost_after(command: str, cluster: Cluster) -> None:
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    change(mount.directory)
    with no_copies_of_mounts():
        subprocess.run([*command.split(), *([] if command == "sync" else [mount.directory])], check=True, timeout=60)
    mount.kill(signal.SIGKILL)
    wait_until(mount.processes_gone, "the end of the processes")
    if mount.is_mounted():
        mount.umount("-f")
    assert_changed(cluster.mount(volume, 0, "wait=60").directory)


def test_a_node_killed_after_a_sync_has_lost_nothing(clusters, scenarios: Scenarios, each_sync: str):
    def check(command: str, cluster: Cluster) -> None:
        cluster.mount_command = each_sync
        assert_nothing_is_lost_after(command, cluster)

    scenarios({each: partial(check, each, clusters(each.replace(" ", ""))) for each in COMMANDS})


def test_a_norecovery_mount_shows_what_is_only_in_an_intent_log(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    with (mount.directory / "file").open("wb", buffering=0) as file:
        file.write(b"synced")
        os.fsync(file.fileno())
    mount.kill(signal.SIGKILL)
    wait_until(mount.processes_gone, "the end of the processes")
    if mount.is_mounted():
        mount.umount("-f")
    assert (cluster.mount(volume, None, "ro,norecovery").directory / "file").read_bytes() == b"synced"


def shown(cluster: Cluster, mount: Mount) -> tuple[str, str, Path]:
    """Return the source and the type of a mount, and the file that tells the backing file of its device."""
    [entry] = [entry for entry in cluster.mount_table() if entry.target == str(mount.directory)]
    return entry.source, entry.type, Path(f"/sys/dev/block/{entry.device}/loop/backing_file")


def test_the_loop_device_ends_with_the_mount(cluster: Cluster, each_sync: str):
    cluster.mount_command = each_sync
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    source, kind, backing = shown(cluster, mount)
    assert (source, kind) == (volume.device, fuseblk.FILESYSTEM_TYPE)
    number = backing.stat().st_ino
    mount.kill(signal.SIGKILL)
    mount.umount("-f")
    # another mount may get the same device
    wait_until(lambda: not backing.exists() or backing.stat().st_ino != number, "the end of the loop device")


def test_a_volume_has_the_same_device_number_at_every_mount(cluster: Cluster, each_sync: str):
    cluster.mount_command = each_sync
    volume = cluster.volume(1, loop=False)
    first = cluster.mount(volume, 0, "wait=20")
    number = first.directory.stat().st_dev
    second = cluster.mount(volume, None, "wait=20")
    further = second.directory.stat().st_dev
    assert further != number
    cluster.umount_all([first, second])
    cluster.loop(cluster.image("takes the lowest free number", 4096))
    again = [cluster.mount(volume, None, "ro,norecovery", name=name) for name in ("elsewhere", second.directory.name)]
    assert [mount.directory.stat().st_dev for mount in again] == [number, further]
    cluster.umount_all(again)
    wait_until(
        lambda: loop_devices.remove_unused() or not Path(f"/sys/dev/block/7:{os.minor(number)}").exists(), "the removal"
    )


@pytest.mark.parametrize("which", ["bind mount", "own directory"])
def test_an_unmount_with_mnt_force_drops_no_changes(cluster: Cluster, which: str):
    volume = cluster.volume(1, loop=False)
    mount = cluster.mount(volume, 0, "wait=20")
    target = mount.directory
    if which == "bind mount":
        target = cluster.directory / "bound"
        target.mkdir()
        cluster.run("mount", "--bind", str(mount.directory), str(target))
    (mount.directory / "file").write_text("contents")
    cluster.run("umount", "-i", "-f", str(target))
    wait_until(mount.processes_gone, "the end of the processes")
    cluster.assert_all_have_left(volume)
    assert cluster.records() == []
    assert (cluster.mount(volume, 0, "wait=20").directory / "file").read_text() == "contents"


def test_a_member_that_others_need_outlives_the_abort_of_its_connection(cluster: Cluster):
    cluster.constants["scoutfs.mount.session.leaving.ABORT_TIMEOUT"] = 0.1
    cluster.constants["scoutfs.server.clients.LAST_MEMBER_TIMEOUT"] = 600
    volume = cluster.volume(1, loop=False)
    leader, client = cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")
    bound = cluster.directory / "bound"
    bound.mkdir()
    cluster.run("mount", "--bind", str(leader.directory), str(bound))
    (leader.directory / "file").write_text("contents")
    cluster.run("umount", "-i", "-f", str(bound))
    assert (client.directory / "file").read_text() == "contents"
    leaving = leader.umount_started()
    assert "waits: " in leaving.stderr.readline()
    client.umount()
    assert leaving.wait(30) == 0
    cluster.assert_all_have_left(volume)


def test_without_loop_devices_commits_are_frequent(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    directory = cluster.directory / "m"
    directory.mkdir()
    script = f"""
        set -e
        mount --bind /dev/null /dev/loop-control
        mount.scoutfs -o {volume.options(0, "wait=20")} {volume.device} {directory}
        findmnt --noheadings -o FSTYPE {directory}
        grep -c "sync(1) does not reach this mount" {directory}/.scoutfs/log
        echo contents >{directory}/file
        # A commit every ten seconds would be too late.  On a busy machine, starting Python can take as long.
        timeout {2 * COMMIT_INTERVAL + 2:.0f} sh -c '
            until grep -q "dirty_items_bytes.: 0," {directory}/.scoutfs/metrics; do sleep 0.3; done'
        scoutfs cat {volume.device} /file
        umount.scoutfs {directory}
    """
    done = cluster.run(*in_mount_namespace(cluster.directory, script))
    assert done.stdout.split() == ["fuse.scoutfs", "1", "contents"]
