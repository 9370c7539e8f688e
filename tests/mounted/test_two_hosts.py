"""Two hosts with fence daemons, between which the disk breaks the tie (spec 07 §5)."""

from collections.abc import Callable

import pytest

from tests.budget import budget, soak
from tests.mounted.hosts import Hosts
from tests.mounted.members import writing

pytestmark = [pytest.mark.slow, soak]

TRIES = budget(1, 50)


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
