"""umount.scoutfs in a cluster: its messages, its exit status, and the time at which it returns (spec 02 §8.3)."""

import signal
import sys
import time
from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.host.waiting import within
from scoutfs.server.clients import LAST_MEMBER_TIMEOUT
from tests.mounted.cluster import Cluster, Mount, Scenarios, answers, wait_until
from tests.mounted.hosts import Hosts

SLOW = "quorum_heartbeat_timeout_ms=60000"
"""Longer than any step of these tests: no mount waits for one that has left."""

LIMIT = 10.0
"""Seconds in which every unmount returns."""

WRITER = """
import itertools, os, sys
file, acknowledged = (os.open(path, os.O_WRONLY | os.O_CREAT) for path in sys.argv[1:])
for number in itertools.count():
    os.write(file, b"%d\\n" % number)
    os.write(acknowledged, b"%d\\n" % number)
"""
"""Writes lines to one file without a sync, and then to another one."""


class Umount:
    """A running umount.scoutfs."""

    def __init__(self, mount: Mount) -> None:
        self.mount = mount
        self.began = time.monotonic()
        self.process = mount.umount_started()

    def held_back(self) -> str:
        """Return the reason for waiting, once it is printed."""
        assert self.process.stderr is not None
        line = within(20.0, self.process.stderr.readline)
        start = f"umount.scoutfs: {self.mount.directory}: waits: "
        assert line.startswith(start)
        assert self.is_waiting()
        return line.removeprefix(start).removesuffix("\n")

    def is_waiting(self) -> bool:
        # detached immediately, so that no process can start to use it
        assert not self.mount.is_mounted()
        return self.process.poll() is None and not self.mount.processes_gone()

    def returns(self, status: int = 0) -> str:
        """Wait for its end; return the output since the last line that was read."""
        _, errors = self.process.communicate(timeout=30)
        assert self.process.returncode == status, errors
        return errors

    def leaves(self) -> None:
        self.returns()
        assert self.mount.processes_gone(), "it returned before the mount was gone"

    def leaves_in_time(self) -> None:
        self.leaves()
        assert time.monotonic() - self.began < LIMIT


MakeHosts = Callable[..., Hosts]


def started(
    make: MakeHosts, slots: int, clients: int = 0, option: str = SLOW, timeout: float = LAST_MEMBER_TIMEOUT
) -> tuple[Hosts, Mount, list[Mount], list[Mount]]:
    """Return new hosts without fence daemons, and their leader, followers and clients, all of them usable."""
    hosts = make(slots, clients, options=[option], fence_daemons=False)
    hosts.set_constants({"scoutfs.server.clients.LAST_MEMBER_TIMEOUT": timeout})
    leader, *others = (hosts.mounts[nr] for nr in hosts.start())
    return hosts, leader, others[: slots - 1], others[slots - 1 :]


def assert_nothing_is_left(hosts: Hosts) -> None:
    for cluster in hosts.clusters:
        assert (cluster.mounted(), cluster.records(), cluster.links()) == ([], [], [])
    hosts.clusters[0].assert_all_have_left(hosts.volume)


@pytest.mark.slow
def test_one_command_unmounts_all_nodes_together(make_hosts: MakeHosts):
    hosts, leader, followers, clients = started(partial(make_hosts, "hosts"), 3, 2, timeout=600)
    mounts = (*followers, *clients, leader)
    leader.cluster.run("umount.scoutfs", *(str(mount.directory) for mount in mounts))
    assert all(mount.processes_gone() for mount in mounts)
    assert_nothing_is_left(hosts)


@pytest.mark.slow
def test_nodes_that_have_to_wait_before_they_leave(make_hosts: MakeHosts, scenarios: Scenarios):
    cases = (
        a_client_with_changes_waits_for_a_member,
        an_interrupted_umount_goes_on_in_the_background,
        the_leader_is_dead,
        it_is_asked_again_and_forced,
    )
    scenarios({case.__name__: partial(case, partial(make_hosts, case.__name__)) for case in cases})


def a_client_with_changes_waits_for_a_member(make: MakeHosts) -> None:
    hosts, leader, _, (client,) = started(make, 1, 1, timeout=2)
    with hosts.clusters[1].read_only(hosts.volumes[1].device):
        (client.directory / "file").write_text("contents")
        Umount(leader).leaves()
    held = Umount(client)
    held.held_back()
    again = hosts.mount(0, "wait=20")
    held.leaves()
    assert (again.directory / "file").read_text() == "contents"
    again.umount()
    assert_nothing_is_left(hosts)


def an_interrupted_umount_goes_on_in_the_background(make: MakeHosts) -> None:
    hosts, leader, _, (client,) = started(make, 1, 1, timeout=600)
    held = Umount(leader)
    assert "node without a quorum slot" in held.held_back()
    held.process.send_signal(signal.SIGINT)
    assert "interrupted; if the directory is already detached, the unmount continues in the background" in held.returns(
        8
    )
    assert not leader.processes_gone()
    assert answers(client)
    Umount(client).leaves()
    wait_until(leader.processes_gone, "the end of the mount that was left to itself")
    assert_nothing_is_left(hosts)


def the_leader_is_dead(make: MakeHosts) -> None:
    hosts, leader, (first, second), _ = started(make, 3, option="quorum_heartbeat_timeout_ms=2000")
    slot = int(leader.status["quorum_slot_nr"])
    Umount(first).leaves()
    leader.kill()
    held = Umount(second)
    held.held_back()
    # it needs only a vote
    again = hosts.mount(slot, "wait=20")
    held.leaves()
    wait_until(lambda: answers(again), "a server for the last member")
    again.umount()
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def it_is_asked_again_and_forced(make: MakeHosts) -> None:
    _, leader, _, _ = started(make, 1, 1, timeout=600)
    held = Umount(leader)
    why = held.held_back()
    again = Umount(leader)
    assert again.held_back() == why
    held.process.send_signal(signal.SIGINT)
    held.returns(8)
    # another mount at the same directory is a different one
    assert leader.cluster.run("umount.scoutfs", "-l", str(leader.directory), check=False).returncode == 32
    leader.umount("-f")
    assert leader.processes_gone()
    again.leaves()


@pytest.mark.slow
def test_a_writing_client_outlives_the_last_member(make_hosts: MakeHosts):
    hosts, leader, _, (client, stuck) = started(partial(make_hosts, "hosts"), 1, 2)
    acknowledged = hosts.directory / "acknowledged"
    writer = client.cluster.start(sys.executable, "-c", WRITER, str(client.directory / "file"), str(acknowledged))
    wait_until(lambda: acknowledged.stat().st_size, "the first write")
    hosts[2].pause()
    Umount(leader).leaves_in_time()
    assert writer.poll() is None
    writer.kill()
    writer.wait(LIMIT)
    Umount(client).leaves_in_time()
    hosts[2].resume()
    Umount(stuck).leaves_in_time()
    again = hosts.mount(0, "wait=20")
    assert (again.directory / "file").read_bytes().startswith(acknowledged.read_bytes())
    again.umount()
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def test_a_node_that_cannot_commit_reports_the_reason(cluster: Cluster):
    volume = cluster.volume(1, devices=2)
    mount = cluster.mount(volume, 0, "wait=20")
    with cluster.read_only(volume.device):
        (mount.directory / "f").write_text("changed")
        failed = f"commit failed, retrying every 2 s: {volume.device}: writing "
        wait_until(lambda: mount.read("waiting").startswith(failed), "a commit that fails")
        assert mount.read("waiting").count("\n") == 1
        held = Umount(mount)
        why = held.held_back()
        assert why.startswith(failed)
        assert "; only if the cause cannot be repaired, use 'umount.scoutfs -f', which discards unsynced" in why
    assert held.returns() == ""
    mount = cluster.mount(volume, 0, "wait=20")
    assert (mount.directory / "f").read_text() == "changed"
