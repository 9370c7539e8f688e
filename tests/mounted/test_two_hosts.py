"""Two hosts, between which the disk breaks the tie (spec 07 §5)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from tests.budget import budget, soak
from tests.mounted.cluster import at_once, wait_until
from tests.mounted.hosts import Hosts
from tests.mounted.members import writing

pytestmark = [pytest.mark.slow, soak]

TRIES = budget(1, 50)
UNLED_WRITES = 6
"""Writes of a follower without heartbeats; they take twice its heartbeat timeout."""


def test_a_follower_that_loses_its_network_does_not_fence_the_leader(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2)
    leader, follower = hosts.start()
    term = hosts.mounts[leader].term

    def writes() -> int:
        return hosts.volume.quorum_blocks()[follower].write_nr

    for nr in range(TRIES):
        hosts[follower].cut()
        goal, storage = writes() + UNLED_WRITES, hosts[follower].storage
        wait_until(lambda: "is alive, but unreachable" in hosts.mounts[follower].read("waiting"), "a waiting follower")
        if nr == 0:
            assert "is still writing its quorum block" in hosts.scoutfs(follower, "member", "take-over").stderr
        wait_until(lambda: writes() >= goal or storage.is_fenced, "the timeout of the follower")  # noqa: B023
        hosts[follower].connect()
        wait_until(lambda: hosts.mounts[follower].usable or storage.is_fenced, "the return of the follower")  # noqa: B023
        if storage.is_fenced:
            hosts[follower].reboot()
            hosts.mount(follower, "wait=30")
        assert (hosts.await_leader(0, 1), hosts.mounts[leader].term) == (leader, term), f"try {nr}"
        assert leader not in hosts.fenced(), f"try {nr}"
    print(f"{TRIES} tries: the follower was fenced {len(hosts.fenced())} times")


def test_neither_of_two_members_starting_together_is_fenced(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2)
    for nr in range(TRIES):
        # without a network only the disk shows the other one
        if nr % 2 == 0:
            hosts[0].cut()
        at_once(partial(hosts.mount, 0), partial(hosts.mount, 1))
        wait_until(lambda: any(mount.usable for mount in hosts.mounts.values()), "a server")
        hosts[0].connect()
        hosts.clusters[0].await_usable(list(hosts.mounts.values()))
        hosts.await_leader(0, 1)
        assert hosts.fenced() == [], f"try {nr}"
        if nr % 3 == 2:
            at_once(hosts[0].reboot, hosts[1].reboot)
        else:
            hosts.clusters[0].umount_all(list(hosts.mounts.values()))
    ties = sum(hosts.log_file(nr).read_text().count("was elected in term") for nr in (0, 1))
    print(f"{TRIES} tries: {ties} servers gave way to a rival of their term")


def test_either_member_continues_when_the_other_dies(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("hosts", 2)
    hosts.start()
    for nr in range(TRIES):
        leader = hosts.await_leader(0, 1)
        lost = leader if nr % 2 == 0 else 1 - leader
        fences = len(hosts.fenced())
        with writing(hosts, 0, 1, doomed=[lost]):
            hosts[lost].power_off()
        assert set(hosts.fenced()[fences:]) <= {lost}, f"try {nr}"
        hosts[lost].boot()
        hosts.mount(lost, "wait=30")
