"""Orphans that a lost node leaves behind in large numbers (spec 05 §6.6)."""

import os

import pytest

from tests.world import steps
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

BATCH = 20
ORPHANS = 3 * BATCH + 5
SCAN_DELAY = 5.0


@pytest.fixture(autouse=True)
def _small_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("scoutfs.client.background.deletion.ORPHANS_MAX", BATCH)


def counter(host: Machine, name: str) -> int:
    return int(host.control(f"counters/{name}"))


def leave_orphans(calls: SystemCalls) -> None:
    for number in range(ORPHANS):
        calls.open(str(number), os.O_CREAT | os.O_RDWR)
        calls.unlink(str(number))
    calls.syncfs()


@simulated
def test_orphans_of_a_lost_node_are_deleted_in_one_pass_and_then_left_alone(world: World) -> None:
    """The main tree keeps listing deleted orphans until the next merge, which on a quiet volume never comes."""
    leader, lost = steps.start(world, 1, 1, f"{steps.FAST},orphan_scan_delay_ms={1000 * SCAN_DELAY:.0f}")
    lost.run(leave_orphans)
    lost.power_off()
    world.wait_until(lambda: counter(leader, "inode_deleted"), "the first deletion")
    world.wait_until(lambda: counter(leader, "inode_deleted") == ORPHANS, "the last deletion", SCAN_DELAY / 2)
    assert leader.inside.background.deletions.slices < ORPHANS / 4

    leader.run(SystemCalls.syncfs)
    scans = counter(leader, "orphan_scan")
    world.wait_until(lambda: counter(leader, "orphan_scan") > scans + 1, "another complete scan")
    assert counter(leader, "orphan_scan_attempts") == ORPHANS
