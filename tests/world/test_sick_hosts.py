"""One host of three is sick, and holds a lock that another one needs."""

import errno
from collections.abc import Callable

import pytest

from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

FAULTS: dict[str, Callable[[Machine], None]] = {
    "read_only": lambda host: host.fail_writes(errno.EPERM),
    "hangs": Machine.hang_storage,
    "stopped": Machine.pause,
    "large_packets": Machine.drop_large_packets,
    "powered_off": Machine.power_off,
}


@pytest.mark.parametrize("role", ["follower", "leader"])
@pytest.mark.parametrize("fault", FAULTS)
@simulated
def test_healthy_hosts_continue(world: World, fault: str, role: str) -> None:
    leader, follower, healthy = hosts = steps.start(world, 3)
    sick = leader if role == "leader" else follower
    for host in hosts:
        steps.set_option(host, "evict_timeout_ms", 9000)
    steps.write(sick, "file", b"synced")
    sick.run(SystemCalls.mkdir, "unsynced")
    FAULTS[fault](sick)
    steps.write(healthy, "new", timeout=60.0)
    assert steps.read(healthy, "file", timeout=60.0) == b"synced"
    # After a commit just before the fault, a node without storage may still release its locks.
    may_stay = healthy.run(SystemCalls.exists, "unsynced")
    assert steps.fenced(world) in ([[sick], []] if may_stay else [[sick]])
    for advice in ("umount.scoutfs -f", "confirm-dead"):
        assert not steps.count_in_logs(advice, *hosts), "the cluster recovers without an administrator"


@pytest.mark.parametrize("starved", ["leader", "both"])
@simulated
def test_a_dead_host_is_fenced_although_the_others_keep_stalling(world: World, starved: str) -> None:
    """Each stall is too long for a healthy host, and they come more often than the dead host's timeout."""
    leader, follower, dead = steps.start(world, 3, options="quorum_heartbeat_timeout_ms=10000")
    stalling = [leader] if starved == "leader" else [leader, follower]
    steps.write(dead, "file", b"synced")
    dead.power_off()
    reading = follower.start(SystemCalls.read_file, "file")
    for _ in range(8):
        for host in stalling:
            host.freeze()
        world.sleep(4.0)
        for host in stalling:
            host.heal()
        world.sleep(5.0)
        if reading.has_ended:
            break
    assert reading.has_ended
    assert reading.result() == b"synced"
    assert steps.fenced(world) == [dead]
