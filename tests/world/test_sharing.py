"""Hosts that work in separate directories, and the report of those that do not."""

import pytest

from scoutfs.client.volume import locking
from scoutfs.client.volume.walks import AHEAD_MAX
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.server import service
from tests.world import steps
from tests.world.machine import Machine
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
    creator.run(copy_applications, AHEAD_MAX)
    steps.unmount(world, creator)
    assert len(reader.run(SystemCalls.listdir, "d/srv/apps")) == AHEAD_MAX
    assert int(reader.control("counters/lock_grant_request")) > AHEAD_MAX
    assert int(reader.control("counters/lock_wait")) <= 5


def counter(host: Machine, name: str) -> int:
    return int(host.control(f"counters/{name}"))


def make_homes(calls: SystemCalls, count: int) -> None:
    calls.mkdir("homes")
    for number in range(count):
        calls.mkdir(f"homes/{number}")


def visit(calls: SystemCalls, numbers: range, *, removes: bool = False) -> None:
    calls.listdir("homes")
    for number in numbers:
        calls.owner(f"homes/{number}")
        if removes:
            calls.rmdir(f"homes/{number}")


@pytest.mark.parametrize("removes", [False, True], ids=["ls", "rm"])
@simulated
def test_a_walk_through_many_directories_seldom_waits(world: World, removes: bool) -> None:
    _, creator, walker = steps.start(world, 1, 2)
    creator.run(make_homes, 200)
    walker.run(lambda calls: visit(calls, range(200), removes=removes))
    assert counter(walker, "lock_wait") < 60
    assert counter(walker, "lock_grant_request") < 240


@pytest.mark.parametrize("numbers", [range(0, 100, 2), range(99, 0, -1), range(40, 43)], ids=str)
@simulated
def test_visits_of_single_directories_leave_the_others_alone(world: World, numbers: range) -> None:
    _, creator, walker = steps.start(world, 1, 2)
    creator.run(make_homes, 100)
    walker.run(SystemCalls.listdir, "homes")
    before = counter(walker, "lock_grant_request")
    walker.run(visit, numbers)
    assert counter(walker, "lock_grant_request") - before <= len(numbers)


@pytest.mark.parametrize("has_extension", [True, False])
@simulated
def test_a_grant_saves_the_request_for_the_roots(world: World, has_extension: bool) -> None:
    if not has_extension:
        service.EXTENSIONS = EXTENSIONS ^ GreetingFlag.GRANT_ROOTS
    _, writer, reader = steps.start(world, 1, 2)
    refresher = reader.inside.files._roots
    fetches = []
    fetch = refresher._fetch
    refresher._fetch = lambda: fetches.append(1) or fetch()
    for number in range(5):
        steps.write(writer, "file", b"%d" % number)
        assert steps.read(reader, "file") == b"%d" % number
    assert bool(fetches) != has_extension
