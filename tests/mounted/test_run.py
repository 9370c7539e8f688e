"""`scoutfs run`.  Its namespaces have copies of the mounts of concurrent tests, so the programs are short."""

import os
import signal
import subprocess

import pytest

from tests.budget import only_soak
from tests.mounted.cluster import BIN, Cluster, in_mount_namespace

RUN = (str(BIN / "scoutfs"), "run")
"""The path keeps `Cluster.run` from using a fork of a warm process."""
NO_ADMIN = ("setpriv", "--bounding-set=-sys_admin")


def test_the_program_sees_the_mounts_and_the_rest_of_sysfs(cluster: Cluster):
    mount = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30")
    others = "stat -c '%n %d %i' /sys/fs/* /sys/fs/fuse/* | grep -v ^/sys/fs/scoutfs"
    before, table = cluster.run("sh", "-c", others).stdout, [each.target for each in cluster.mount_table()]
    done = cluster.run(*RUN, "--", "sh", "-c", f"ls /sys/fs/scoutfs; cat /sys/fs/scoutfs/*/rid; {others}")
    assert done.stdout == f"f.{mount.read('fsid')[:6]}.r.{mount.rid[:6]}\n{mount.rid}\n{before}"
    assert [each.target for each in cluster.mount_table()].count("/sys/fs") == table.count("/sys/fs")


def test_the_program_has_the_process_the_signals_and_the_environment(cluster: Cluster):
    script = "echo $$ $LC_CTYPE $1; kill -PIPE $$"
    environment = {"PATH": os.environ["PATH"], "SCOUTFS_RUN_DIR": cluster.environment["SCOUTFS_RUN_DIR"]}
    with subprocess.Popen([*RUN, "sh", "-c", script, "--", "--help"], env=environment, stdout=subprocess.PIPE) as run:
        assert run.communicate(timeout=60)[0] == b"%d --help\n" % run.pid
    assert run.returncode == -signal.SIGPIPE


@pytest.mark.parametrize(
    ("command", "status", "text"),
    [
        ((*NO_ADMIN, *RUN, "true"), 125, "CAP_SYS_ADMIN"),
        ((*NO_ADMIN, *RUN, "--if-possible", "--", "sh", "-c", "exit 7"), 7, ""),
        (("scoutfs", "run", "/etc/passwd"), 126, "/etc/passwd: Permission denied"),
        (("scoutfs", "run", "no-such-program"), 127, "no-such-program: No such file"),
        (("scoutfs", "run", "--"), 64, "give the program"),
    ],
)
def test_exit_statuses(cluster: Cluster, command, status, text):
    done = cluster.run(*command, check=False)
    assert (done.returncode, text in done.stderr, bool(done.stderr)) == (status, True, bool(text)), done.stderr


@only_soak
def test_shared_mounts_pass_both_ways_as_in_a_container(cluster: Cluster):
    volume, point = cluster.volume(1, loop=False), cluster.directory / "inside"
    point.mkdir()
    script = f"""set -e
        mount --make-rshared /
        scoutfs run -- sh -ec '
            mount.scoutfs -o {volume.options(0, "wait=30")} {volume.device} {point}
            cat /sys/fs/scoutfs/*/rid
            scoutfs run -- sh -c "cat /sys/fs/scoutfs/*/rid"'
        trap 'umount.scoutfs {point}' EXIT
        cat {point}/.scoutfs/rid
        test ! -e /sys/fs/scoutfs"""
    rids = cluster.run(*in_mount_namespace(cluster.directory, script)).stdout.split()
    assert rids == rids[:1] * 3
    assert cluster.links() == []


@only_soak
@pytest.mark.parametrize(
    ("setup", "text"),
    [
        ("mount -t tmpfs none /sys/fs; mkdir -p /sys/fs/scoutfs/f.1.r.2", "kernel module"),
        ("mount -t tmpfs none /sys", "mount sysfs"),
    ],
)
def test_refusals(cluster: Cluster, setup, text):
    done = cluster.run(*in_mount_namespace(cluster.directory, f"{setup}; scoutfs run true"), check=False)
    assert (done.returncode, text in done.stderr) == (125, True), done.stderr
