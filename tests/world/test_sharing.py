"""Hosts that work in separate directories, and the report of those that do not."""

from scoutfs.client.volume import locking
from scoutfs.mount.handlers.directory import LOCKS_MAX
from tests.world import steps
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated


def copy_applications(calls: SystemCalls, count: int) -> None:
    for path in ("d", "d/srv", "d/srv/apps"):
        calls.mkdir(path)
    for number in range(count):
        calls.mkdir(f"d/srv/apps/{number}")
        calls.write_file(f"d/srv/apps/{number}/db", b"")


def work(calls: SystemCalls, number: int) -> None:
    home = f"d/srv/apps/{number}"
    calls.write_file(f"{home}/journal", b"old")
    calls.write_file(f"{home}/db", b"new", syncs=True)
    calls.unlink(f"{home}/journal")


@simulated
def test_only_hosts_that_share_a_directory_contend(world: World) -> None:
    locking.CONTENTION_PERIOD = 15.0  # the scenario runs in a process of its own
    hosts = steps.start(world, 1, 1)
    hosts[0].run(copy_applications, 2)

    def revocations_after(rounds: int, *homes: int) -> int:
        for _ in range(rounds):
            for host, home in zip(hosts, homes):
                host.run(work, home)
        return sum(host.metrics["locks"]["revocations"] for host in hosts)

    assert revocations_after(2, 0, 1) == revocations_after(3, 0, 1)
    assert not hosts[0].metrics["locks"]["contended"]
    revocations_after(12, 0, 0)
    assert hosts[0].metrics["locks"]["contended"]
    world.sleep(locking.CONTENTION_PERIOD)
    assert not hosts[0].metrics["locks"]["contended"]


@simulated
def test_a_listing_of_many_homes_takes_few_of_their_locks(world: World) -> None:
    _, creator, reader = steps.start(world, 1, 2)
    creator.run(copy_applications, 100)
    steps.unmount(world, creator)
    assert len(reader.run(SystemCalls.listdir, "d/srv/apps")) == 100
    assert int(reader.control("counters/lock_grant_request")) < 25


@simulated
def test_a_listing_requests_its_locks_together(world: World) -> None:
    _, creator, reader = steps.start(world, 1, 2)
    creator.run(copy_applications, LOCKS_MAX)
    steps.unmount(world, creator)
    assert len(reader.run(SystemCalls.listdir, "d/srv/apps")) == LOCKS_MAX
    assert int(reader.control("counters/lock_grant_request")) > LOCKS_MAX
    assert int(reader.control("counters/lock_wait")) < LOCKS_MAX
