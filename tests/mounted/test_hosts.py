"""Members on several hosts with network partitions: local fencing knows nothing of mounts on other hosts."""

import contextlib
from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.format.quorum import Event
from tests.mounted.cluster import Mount, Scenarios, answers, await_heartbeats, wait_until
from tests.mounted.hosts import Hosts


def started(hosts: Hosts, *more: str) -> tuple[list[Mount], Mount]:
    """Mount a member on each host; return them, usable, and their leader."""
    leader = hosts.start(*more)[0]
    return [hosts.mounts[host.nr] for host in hosts], hosts.mounts[leader]


def await_followers(leader: Mount, members: list[Mount]) -> None:
    """Wait until all others follow the leader; a member after a partition may keep a higher term nevertheless."""
    others = [mount for mount in members if mount is not leader]
    wait_until(lambda: all(mount.term and mount.role == "follower" for mount in others), "the return of all members")
    await_heartbeats(leader, "send", 10)
    assert leader.is_leader
    assert [mount.role for mount in others] == ["follower"] * len(others)


@pytest.mark.slow
def test_hosts_in_a_network_partition(make_hosts: Callable[..., Hosts], scenarios: Scenarios):
    cases = (a_leader_is_fenced_by_an_agent, a_leader_steps_down, a_follower_comes_back, a_deaf_leader_resigns)
    without_daemons = (a_leader_steps_down, a_follower_comes_back)
    scenarios(
        {
            case.__name__: partial(case, make_hosts(case.__name__, fence_daemons=case not in without_daemons))
            for case in cases
        }
    )


def a_leader_is_fenced_by_an_agent(hosts: Hosts) -> None:
    members, leader = started(hosts)
    slot, rid = members.index(leader), leader.rid
    hosts[slot].cut()
    others = [mount for mount in members if mount is not leader]
    successor = hosts.clusters[0].await_leader(others)
    wait_until(lambda: f"reclaimed resources for fenced rid {rid}" in successor.log(), "the fence", 60)
    assert all(answers(mount) for mount in others)
    assert f"rid {rid} at {hosts[slot].address} is left to the fence daemon: this host has no record of it" in (
        successor.log()
    )
    # Nothing else was fenced.  The old leader is fenced twice if it records its stop during the first command.
    fences = {(fence.by, fence.host, fence.rid) for fence in hosts.separate.fences()}
    assert fences == {(members.index(successor), slot, rid)}
    hosts[slot].heal()
    hosts[slot].reboot()
    members[slot] = hosts.mount(slot, "wait=20")
    await_followers(successor, members)
    assert all(answers(mount) for mount in members)
    hosts.clusters[0].umount_all(members)
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def a_leader_steps_down(hosts: Hosts) -> None:
    members, leader = started(hosts)
    slot, rid, term = members.index(leader), leader.rid, leader.term
    hosts[slot].cut()
    others = [mount for mount in members if mount is not leader]
    successor = hosts.clusters[0].await_leader(others)

    def is_reclaimed() -> bool:
        # A false confirmation of the fence.  The first request is withdrawn if the old leader stops in time.
        with contextlib.suppress(OSError):
            (successor.control("fence") / rid / "fenced").write_text("1\n")
        return f"reclaimed resources for fenced rid {rid}" in successor.log()

    wait_until(is_reclaimed, "the fence", 60)
    for mount in others:
        assert answers(mount)
    # the old leader sees on the disk that it was replaced, and records the end of its server
    wait_until(lambda: not leader.is_leader, "the end of the old leadership")
    wait_until(lambda: hosts.volume.quorum_blocks()[slot].event(Event.STOP).term == term, "the record of that")
    hosts[slot].heal()
    wait_until(lambda: leader.has_rejoined(rid) and "member" in leader.read("pids"), "its next life", 60)
    await_followers(successor, members)
    assert all(answers(mount) for mount in members)


def a_follower_comes_back(hosts: Hosts) -> None:
    members, leader = started(hosts, "tcp_keepalive_timeout_ms=60000")
    term = leader.term
    follower = next(mount for mount in members if mount is not leader)
    hosts[members.index(follower)].cut()
    wait_until(lambda: follower.role == "candidate", "the end of its heartbeat timeout")
    await_heartbeats(leader, "send", 30)
    others = [mount for mount in members if mount is not follower]
    assert all(answers(mount) for mount in others)
    hosts[members.index(follower)].heal()
    await_followers(leader, members)
    # the returning member has not deposed the leader, and does not try to
    assert leader.term == term
    assert all(answers(mount) for mount in members)
    assert leader.fences == []
    hosts.clusters[0].umount_all(members)
    hosts.clusters[0].assert_all_have_left(hosts.volume)


def a_deaf_leader_resigns(hosts: Hosts) -> None:
    """Its heartbeats still arrive, but the connections break, so it would fence all other mounts."""
    members, leader = started(hosts)
    hosts[members.index(leader)].deafen()
    others = [mount for mount in members if mount is not leader]
    hosts.clusters[0].await_leader(others)
    assert all(answers(mount) for mount in others)
    assert "are alive but cannot connect to this server" in leader.log()
    assert hosts.volume.quorum_blocks()[members.index(leader)].event(Event.STOP).term > 0
    assert {fence.rid for fence in hosts.separate.fences()} <= {leader.rid}
