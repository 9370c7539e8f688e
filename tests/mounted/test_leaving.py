"""Order of leaving a cluster, and the messages to mounts that have to wait (spec 02 §8.3)."""

from __future__ import annotations

import signal
from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.host.waiting import within
from tests.mounted.cluster import Cluster, Mount, answers, at_once, wait_until
from tests.mounted.hosts import Hosts

SLOW = "quorum_heartbeat_timeout_ms=60000"
"""Longer than any step of these tests: no mount waits for one that has left."""


class Umount:
    """A running umount.scoutfs."""

    def __init__(self, mount: Mount) -> None:
        self.mount = mount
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


MakeHosts = Callable[..., Hosts]


def started(
    make: MakeHosts, slots: int, clients: int = 0, option: str = SLOW
) -> tuple[Hosts, Mount, list[Mount], list[Mount]]:
    """Return new hosts without fence daemons, and their leader, followers and clients, all of them usable."""
    hosts = make(slots, clients, options=[option], fence_daemons=False)
    leader, *others = (hosts.mounts[nr] for nr in hosts.start())
    return hosts, leader, others[: slots - 1], others[slots - 1 :]


def assert_nothing_is_left(hosts: Hosts) -> None:
    for cluster in hosts.clusters:
        assert (cluster.mounted(), cluster.records(), cluster.links()) == ([], [], [])
    hosts.clusters[0].assert_all_have_left(hosts.volume)


@pytest.mark.slow
def test_orders_of_leaving(make_hosts: MakeHosts):
    orders = (leader_first, followers_first, two_slots, all_together)
    at_once(*(partial(order, partial(make_hosts, order.__name__)) for order in orders))


def leader_first(make: MakeHosts) -> None:
    hosts, leader, followers, _ = started(make, 3)
    term = leader.term
    Umount(leader).leaves()
    # the others receive its resignation and read its STOP: no heartbeat timeout, no fencing
    successor = leader.cluster.await_leader(followers)
    leader.cluster.await_usable(followers)
    assert successor.term > term
    assert "fencing previous leader" not in successor.log()
    assert all(answers(mount) for mount in followers)
    last = [Umount(mount) for mount in followers]
    for umount in last:
        umount.leaves()
    assert_nothing_is_left(hosts)


def followers_first(make: MakeHosts) -> None:
    hosts, leader, (first, second), _ = started(make, 3)
    term = leader.term
    Umount(first).leaves()
    held = Umount(second)
    why = held.held_back()
    assert "the last 2 quorum members leave together" in why
    # the message names the slot that is still mounted, and no other
    assert f"unmount slot {leader.status['quorum_slot_nr']} at 10.77.7." in why
    assert why.count("slot") == 2
    assert (leader.is_leader, leader.term, answers(leader)) == (True, term, True)
    assert held.is_waiting()
    Umount(leader).leaves()
    held.leaves()
    assert_nothing_is_left(hosts)


def two_slots(make: MakeHosts) -> None:
    hosts, leader, (follower,), (client,) = started(make, 2, 1)
    Umount(leader).leaves()
    wait_until(lambda: follower.is_leader, "another leader")
    wait_until(lambda: client.usable, "a server for the client")
    # one vote is enough, so only the client needs the last member
    held = Umount(follower)
    assert "mount without a quorum slot" in held.held_back()
    assert answers(client)
    Umount(client).leaves()
    held.leaves()
    assert_nothing_is_left(hosts)


def all_together(make: MakeHosts) -> None:
    hosts, leader, followers, clients = started(make, 3, 2)
    mounts = (*followers, *clients, leader)
    leader.cluster.run("umount.scoutfs", *(str(mount.directory) for mount in mounts))
    assert all(mount.processes_gone() for mount in mounts)
    assert_nothing_is_left(hosts)


@pytest.mark.slow
def test_mounts_that_have_to_wait_before_they_leave(make_hosts: MakeHosts):
    cases = (
        a_majority_of_five_stays_for_a_client,
        an_interrupted_umount_goes_on_in_the_background,
        the_leader_dies_meanwhile,
        it_is_asked_again_and_forced,
    )
    at_once(*(partial(case, partial(make_hosts, case.__name__)) for case in cases))


def a_majority_of_five_stays_for_a_client(make: MakeHosts) -> None:
    hosts, leader, followers, (client,) = started(make, 5, 1)
    for mount in followers[:2]:
        Umount(mount).leaves()
    last = [Umount(mount) for mount in (*followers[2:], leader)]
    for umount in last:
        assert "mount without a quorum slot" in umount.held_back()
    # all three are leaving, and still serve
    assert answers(client)
    assert all(umount.is_waiting() for umount in last)
    Umount(client).leaves()
    for umount in last:
        umount.leaves()
    assert_nothing_is_left(hosts)


def an_interrupted_umount_goes_on_in_the_background(make: MakeHosts) -> None:
    hosts, leader, (first, second), _ = started(make, 3)
    Umount(first).leaves()
    held = Umount(second)
    held.held_back()
    held.process.send_signal(signal.SIGINT)
    assert "interrupted; if it is detached, the mount continues to leave in the background" in held.returns(8)
    assert not second.processes_gone()
    assert leader.is_leader
    Umount(leader).leaves()
    wait_until(second.processes_gone, "the end of the mount that was left to itself")
    assert_nothing_is_left(hosts)


def the_leader_dies_meanwhile(make: MakeHosts) -> None:
    hosts, leader, (first, second), _ = started(make, 3, option="quorum_heartbeat_timeout_ms=2000")
    dead, slot = leader.rid, int(leader.status["quorum_slot_nr"])
    Umount(first).leaves()
    held = Umount(second)
    assert "leave together" in held.held_back()
    leader.kill()
    assert "no server can be told that this mount leaves" in held.held_back()
    # it needs only a vote
    again = hosts.mount(slot, "wait=20")
    assert answers(again)
    assert held.is_waiting()
    again.umount()
    held.leaves()
    assert [f"{record.rid:016x}" for cluster in hosts.clusters for record in cluster.records()] == [dead]
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def it_is_asked_again_and_forced(make: MakeHosts) -> None:
    _, leader, (first, second), _ = started(make, 3)
    Umount(first).leaves()
    held, again = Umount(second), None
    why = held.held_back()
    again = Umount(second)
    assert again.held_back() == why
    held.process.send_signal(signal.SIGINT)
    held.returns(8)
    # another mount at the same directory is a different one
    assert second.cluster.run("umount.scoutfs", "-l", str(second.directory), check=False).returncode == 32
    second.umount("-f")
    assert second.processes_gone()
    again.leaves()
    assert leader.is_leader


def test_a_mount_that_cannot_commit_reports_the_reason(cluster: Cluster):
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
        assert why.endswith("; 'umount -f' discards unwritten changes")
    assert held.returns() == ""
    mount = cluster.mount(volume, 0, "wait=20")
    assert (mount.directory / "f").read_text() == "changed"
