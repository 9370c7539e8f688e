"""The storage or the network fails for all hosts for a while: all go on by themselves, and none is fenced."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import pytest

from scoutfs.tools.cluster.storage import StorageFault
from tests.mounted.cluster import Scenarios, wait_until
from tests.mounted.hosts import Hosts


@pytest.mark.slow
def test_the_cluster_recovers_from_faults_that_affect_all_hosts(make_hosts: Callable[..., Hosts], scenarios: Scenarios):
    scenarios({case.__name__: partial(case, make_hosts(case.__name__)) for case in (storage_fails, switch_reboots)})


def storage_fails(hosts: Hosts) -> None:
    leader, *_ = numbers = hosts.start()
    for nr in numbers:
        hosts[nr].storage.set_fault(StorageFault.FAILS)
    wait_until(lambda: "neither leads nor votes" in hosts.log_file(leader).read_text(), "a failed STOP")
    for nr in numbers:
        hosts[nr].storage.set_fault(None)
    assert_all_write(hosts)
    hosts.await_leader(*numbers)


def switch_reboots(hosts: Hosts) -> None:
    # far shorter than the outage
    hosts.set_constants({"scoutfs.server.fencing.client_recovery.RECONNECT_TIMEOUT": 8})
    leader, follower, _ = numbers = hosts.start()
    for nr in numbers:
        hosts[nr].cut()
    wait_until(lambda: hosts.log_file(leader).read_text().count("server closing") >= 2, "lost connections")
    # two writes a second
    end = hosts.volume.quorum_blocks()[follower].write_nr + 20
    wait_until(lambda: hosts.volume.quorum_blocks()[follower].write_nr >= end, "signs of life", 60)
    for nr in numbers:
        hosts[nr].connect()
    assert_all_write(hosts)


def assert_all_write(hosts: Hosts) -> None:
    for nr, mount in hosts.mounts.items():
        hosts.clusters[nr].run("sh", "-c", f"echo x >{mount.directory}/{nr} && sync {mount.directory}/{nr}", timeout=60)
    assert hosts.fenced() == []
