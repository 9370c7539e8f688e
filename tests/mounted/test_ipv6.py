"""Clusters of separate hosts that have only IPv6 addresses (spec 07 §6)."""

import json
import sys
from collections.abc import Callable

import pytest

from scoutfs.host.waiting import within
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts


@pytest.mark.slow
def test_a_failover_with_fences(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 3, 1, ipv6=True)
    hosts.set_constants(
        {"scoutfs.server.fencing.client_recovery.RECOVERY_TIME": 8, "scoutfs.server.clients.RECOVERY_TIME": 8}
    )
    leader, follower, _, client = hosts.start()
    meta = str(hosts.images[0])
    (hosts.mounts[client].directory / "file").write_text("hello")
    assert (hosts.mounts[follower].directory / "file").read_text() == "hello"

    printed = hosts.scoutfs(follower, "print", meta).stdout
    assert "quorum slot  1: [fd77:7::2]:23450" in printed
    assert f"rid {hosts.mounts[client].rid} ipv6_addr fd77:7::4 flags" in printed
    status = json.loads(hosts.scoutfs(follower, "status", "--json").stdout)
    assert (status["leader"]["address"], status["leader"]["port"]) == (hosts[leader].address, 23450)
    assert f"[{hosts[leader].address}]:23450" in hosts.scoutfs(follower, "quorum", meta).stdout
    assert "scoutfs_quorum_slots" in hosts.scoutfs(follower, "metrics").stdout

    # the address of the leader comes from its slot, that of the client from its record
    hosts[client].power_off()
    hosts[leader].freeze()
    within(90, (hosts.mounts[follower].directory / "later").touch)
    wait_until(lambda: sorted(hosts.fenced()) == [leader, client], "both fences")
    for nr in leader, client:
        hosts[nr].reboot()
        assert (hosts.mount(nr, "wait=30").directory / "later").exists()

    # a host that has rebooted proves the death of its mount, which needs the address in its registration
    server, rid = hosts.mounts[hosts.await_leader(0, 1, 2)], hosts.mounts[client].rid
    hosts[client].reboot()
    hosts.mount(client, "wait=30")
    wait_until(lambda: f"reclaimed resources for fenced rid {rid}" in server.log(), "the end of the earlier mount")
    for nr in client, *range(3):
        hosts.mounts[nr].umount()
    assert sorted(hosts.fenced()) == [leader, client]
    assert hosts.clusters[0].run("fsck.scoutfs", *map(str, hosts.images)).returncode == 0


_CONNECT = """
import socket, sys, trio
from scoutfs.format.quorum import SlotAddress
from scoutfs.network.connection import connect
print(socket.create_connection((sys.argv[1], 7)).getsockname()[0])
try:
    print(trio.run(connect, SlotAddress(sys.argv[1], 7), 10000, 20).local.address)
except OSError as error:
    print(error.strerror)
"""
_LISTEN = "import socket, signal; s = socket.create_server(('::', 7), family=10); print(flush=True); signal.pause()"


def test_a_client_connects_only_from_a_permanent_address(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 2, fence_daemons=False, ipv6=True)
    listener = hosts.clusters[0].start(sys.executable, "-Sc", _LISTEN)
    assert listener.stdout
    listener.stdout.readline()
    run = hosts.clusters[1].run

    def sources(*commands: str) -> list[str]:
        run("sh", "-ec", ";".join(commands))
        wait_until(lambda: not run("ip", "-6", "address", "show", "tentative").stdout, "usable addresses")
        return run(sys.executable, "-c", _CONNECT, hosts[0].address).stdout.splitlines()

    usual, ours = sources(
        "echo 2 >/proc/sys/net/ipv6/conf/eth0/use_tempaddr", "ip address change fd77:7::2/64 dev eth0 mngtmpaddr nodad"
    )
    assert usual != ours == "fd77:7::2"
    usual, ours = sources("ip address del fd77:7::2/64 dev eth0", "ip route replace fd77:7::/64 dev eth0")
    assert (usual[:5], ours) == ("fe80:", "this host has only a link-local address")
