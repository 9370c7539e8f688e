"""Real mounts that are ended while they join or leave: the next one writes, and no host is fenced.

`tests/client/test_interruptions.py` has every message and commit.
"""

import signal
from collections.abc import Callable

import pytest

from scoutfs.host.mount_table import mounted_at
from tests.budget import budget, soak
from tests.mounted import breakpoints
from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.hosts import Hosts

pytestmark = [pytest.mark.slow, soak]

JOINING = ("before BEGIN", "before ELECT", "before start of server", "before record")
LEAVING = ("before reclaim", "before STOP", "before END")
SIGNALS = ("SIGTERM", "SIGINT", "SIGHUP", "SIGKILL")
ALL = [(step, way) for step in (*JOINING, *LEAVING) for way in SIGNALS] + [(step, "umount") for step in JOINING[1:]]


@pytest.mark.parametrize(("step", "way"), budget([("before record", "SIGTERM"), ("before record", "umount")], ALL))
def test_the_only_member_is_interrupted_at_each_step(cluster: Cluster, step: str, way: str) -> None:
    volume, directory = cluster.volume(1), cluster.directory / "m0"
    directory.mkdir()
    cluster.environment[breakpoints.VARIABLE] = str(cluster.directory)
    (cluster.directory / step).touch()
    reached = cluster.directory / breakpoints.REACHED
    process = cluster.fork("breakpoints", "-o", volume.options(0, "foreground,wait=60"), volume.device, str(directory))
    if step != "before BEGIN":
        wait_until(lambda: cluster.links() and (directory / ".scoutfs/pids").read_text(), "the start of the mount")
    if step in LEAVING:
        cluster.run("touch", str(directory / "first"))
        cluster.fork("umount.scoutfs", str(directory))
    wait_until(reached.exists, step)
    if way == "umount":
        cluster.fork("umount.scoutfs", str(directory))
    else:
        process.send_signal(signal.Signals[way])
    wait_until(lambda: process.poll() is not None or not mounted_at(str(directory)), "the reaction of the mount")
    reached.unlink()
    process.wait(30)
    wait_until(lambda: not cluster.live_pids(), "the end of the mount")

    mount = cluster.mount(volume, 0, "wait=30")
    cluster.run("touch", str(directory / "next"), timeout=25)
    assert step not in LEAVING or (directory / "first").exists()
    mount.umount()
    cluster.assert_all_have_left(volume)


@pytest.mark.parametrize("way", budget(["timeout"], ["timeout", "SIGINT", "SIGKILL"]))
def test_a_client_of_a_stopped_leader_is_interrupted(make_hosts: Callable[..., Hosts], way: str) -> None:
    hosts = make_hosts("h", 1, 1)
    leader = hosts.mount(0, "wait=30")
    hosts[0].pause()
    volume, directory = hosts.volumes[1], hosts[1].directory / "m"
    directory.mkdir()
    options = volume.options(None, "foreground", "wait=2" if way == "timeout" else "wait")
    process = hosts.clusters[1].fork("mount.scoutfs", "-o", options, volume.device, str(directory))
    if way != "timeout":
        wait_until(lambda: "has not answered the greeting" in (directory / ".scoutfs/waiting").read_text(), "the wait")
        process.send_signal(signal.Signals[way])
    assert process.wait(30) != 0
    hosts[0].resume()
    hosts.clusters[0].run("touch", str(leader.directory / "file"))
    leader.umount()
    hosts.clusters[0].run("fsck.scoutfs", "-n", *map(str, hosts.images))
    hosts.clusters[0].run("touch", str(hosts.mount(0, "wait=30").directory / "next"), timeout=25)
    assert hosts.fenced() == []
