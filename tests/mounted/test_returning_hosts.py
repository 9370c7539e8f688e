"""A host that comes back is not fenced for its earlier mounts (docs/internals/design.md#proof-of-death).

Servers would wait ten minutes for a lost mount here, so only a proof lets the others go on.
"""

from collections.abc import Callable
from functools import partial

import pytest

from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import Hosts

PATIENT = ("quorum_heartbeat_timeout_ms=60000",)


def append(hosts: Hosts, nr: int) -> None:
    """Add a synced line to the file of all hosts; the mount keeps the lock."""
    path = hosts.mounts[nr].directory / "f"
    hosts.clusters[nr].run("sh", "-c", f"echo {nr} >>{path} && sync {path}")


@pytest.mark.slow
def test_hosts_that_come_back_are_not_fenced(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 3, 1, options=PATIENT)
    leader, follower, other, client = hosts.start()
    for nr in (follower, client, leader):
        append(hosts, nr)
        if nr == client:
            hosts.mounts[nr].umount("-f")
        else:
            hosts[nr].freeze()  # its connections seem to go on
            hosts[nr].reboot()
        hosts.mount(nr)
        append(hosts, other)
    for host in hosts:
        host.power_off()
    for host in hosts:
        host.boot()
    at_once(*(partial(hosts.mount, host.nr) for host in hosts))
    append(hosts, client)
    written = [follower, other, client, other, leader, other, client]
    assert (hosts.mounts[leader].directory / "f").read_text().split() == list(map(str, written))
    assert hosts.fenced() == []
    assert not any("left to the fence daemon" in hosts.log_file(host.nr).read_text() for host in hosts)
    for host in hosts:
        records = host.state_directory / "mounts"
        wait_until(lambda records=records: len(list(records.iterdir())) == 1, "the removal of the records")


@pytest.mark.slow
def test_the_volume_continues_without_a_fence_daemon(make_hosts: Callable[..., Hosts]):
    """The host of a dead leader comes back as a client.  Then a leader is lost, and that client confirms it."""
    hosts = make_hosts("h", 5, fence_daemons=False)
    first, *members = hosts.start()
    append(hosts, first)
    hosts[first].reboot()
    hosts.mounts[first] = hosts.clusters[first].mount(hosts.volumes[first], None, name="m")
    append(hosts, members[0])
    second = hosts.await_leader(*members)
    append(hosts, second)
    rid = hosts.mounts[second].rid
    hosts[second].power_off()
    waiting = hosts.mounts[first].control("waiting")
    wait_until(lambda: f"scoutfs confirm-dead {rid}" in waiting.read_text(), "the advice", 60)
    done = hosts.clusters[first].run("scoutfs", "confirm-dead", hosts[second].address)
    assert f"node {rid} at {hosts[second].address} is confirmed dead" in done.stdout
    append(hosts, first)
    written = [first, members[0], second, first]
    assert (hosts.mounts[first].directory / "f").read_text().split() == list(map(str, written))


@pytest.mark.slow
def test_confirm_dead_stops_a_live_node_and_a_read_only_leader_can_fence(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1, clients=3)
    hosts.mount(0, "ro", "wait=60")
    for nr in (1, 2, 3):
        hosts.mount(nr, "wait=60")
    # otherwise the confirmation would stand in for the fence at a later fault
    hosts.clusters[1].run("scoutfs", "confirm-dead", hosts[3].address)
    wait_until(lambda: "confirmed dead: all requests fail" in hosts.log_file(3).read_text(), "the end of the mount", 60)
    append(hosts, 2)
    hosts[2].power_off()
    append(hosts, 1)
    assert set(hosts.fenced()) == {2}
    assert (hosts.mounts[1].directory / "f").read_text().split() == ["2", "1"]


@pytest.mark.slow
def test_a_leaving_leader_first_fences_a_follower_that_was_just_lost(hosts: Hosts):
    leader, lost, survivor = hosts.start()
    append(hosts, lost)
    hosts[lost].power_off()
    hosts.mounts[leader].umount()
    append(hosts, survivor)
    assert set(hosts.fenced()) == {lost}
    assert (hosts.mounts[survivor].directory / "f").read_text().split() == [str(lost), str(survivor)]
