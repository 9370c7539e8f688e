"""Locks of flock(2) on directories, which Linux grants without asking the node (spec 07 §8.5)."""

import errno
import json
import os
from fcntl import LOCK_EX, LOCK_NB, LOCK_SH, LOCK_UN

import pytest

from scoutfs.mount.file_locks.directories import AFTER_OPEN, ROOT_TIMEOUT, TURN
from tests.mount.requests import Failed
from tests.world import steps
from tests.world.descriptor_calls import DescriptorCalls
from tests.world.machine import Machine
from tests.world.system_calls import File, SystemCalls
from tests.world.test_names import mount_of
from tests.world.test_rejoining import assert_waits, fence
from tests.world.world import World, simulated


def descriptors(calls: SystemCalls) -> DescriptorCalls:
    return DescriptorCalls(calls.mount, calls.files, is_clone=False)


class Opened:
    """Directory that a program keeps open."""

    def __init__(self, host: Machine, path: str = "d") -> None:
        self.host = host
        self.calls: DescriptorCalls = host.run(descriptors)
        self.file: File = host.run(lambda _: self.calls.open(path, os.O_RDONLY))

    def locks(self, mode: int = LOCK_EX) -> bool:
        try:
            self.host.run(lambda _: self.calls.flock_directory(self.file, mode | LOCK_NB))
        except Failed as failed:
            if failed.errno != errno.EAGAIN:
                raise
            return False
        return True

    def waits(self):
        return self.host.start(lambda _: self.calls.flock_directory(self.file, LOCK_EX))

    def close(self) -> None:
        self.host.run(lambda _: self.calls.close(self.file))


def is_free(host: Machine, path: str = "d") -> bool:
    """Return the result of `flock -n PATH true`."""
    opened = Opened(host, path)
    try:
        return opened.locks()
    finally:
        opened.close()


def start(world: World, members: int = 1, clients: int = 2) -> list[Machine]:
    hosts = world.start(members, clients)
    hosts[0].run(SystemCalls.mkdir, "d")
    return hosts


@pytest.mark.parametrize("mode", [LOCK_EX, LOCK_SH], ids=["exclusive", "shared"])
@pytest.mark.parametrize("path", ["d", ""], ids=["below", "root"])
@simulated
def test_a_lock_excludes_other_hosts_until_it_is_released(world: World, path: str, mode: int) -> None:
    hosts = start(world)
    holder = Opened(hosts[1], path)
    assert holder.locks(mode)
    begun = world.now
    assert not any(is_free(host, path) for host in hosts)
    assert world.now - begun < 2 * AFTER_OPEN, "no open waits for the lock"
    assert json.loads(hosts[0].control("locks"))["locks"] == []
    assert holder.locks(LOCK_UN)
    assert all(is_free(host, path) for host in hosts)
    holder.close()
    world.sleep(2 * TURN)
    assert [mount_of(host).open_files for host in hosts] == [0, 0, 0], "no guard is left"


@simulated
def test_an_open_directory_keeps_no_lock_out(world: World) -> None:
    hosts = start(world)
    idle = [Opened(host) for host in hosts]
    for number in range(30):
        world.sleep(number / 100)
        assert is_free(hosts[number % 3])
    idle[1].close()
    idle[2].close()
    world.sleep(0.05)
    assert idle[0].locks(), "the token has returned to the only user"


@simulated
def test_an_open_leaves_an_earlier_opener_time_to_lock(world: World) -> None:
    _, first, second = start(world)
    opened = Opened(first)
    later = second.start(lambda calls: descriptors(calls).open("d", os.O_RDONLY))
    world.sleep(AFTER_OPEN / 2)
    assert opened.locks()
    later.result(steps.DEADLINE)


@simulated
def test_blocked_programs_take_turns_without_reopening(world: World) -> None:
    opened = [Opened(host) for host in start(world)]
    for _ in range(3):
        world.sleep(3 * TURN)
        waiting = {each: each.waits() for each in opened}
        while waiting:
            world.sleep(2 * TURN)
            [holder] = [each for each, call in waiting.items() if call.has_ended]
            del waiting[holder]
            holder.locks(LOCK_UN)


@simulated
def test_many_idle_open_directories_cause_few_turns(world: World) -> None:
    hosts = start(world, 1, 1)

    def messages_within(seconds: float) -> int:
        before = int(hosts[1].control("counters/net_send_messages"))
        world.sleep(seconds)
        return int(hosts[1].control("counters/net_send_messages")) - before

    rates = []
    for numbers in range(4), range(4, 24):
        for number in numbers:
            hosts[0].run(SystemCalls.mkdir, f"d/{number}")
            for host in hosts:
                Opened(host, f"d/{number}")
        world.sleep(5 * TURN)
        rates.append(messages_within(12 * TURN))
    assert rates[1] < 2 * rates[0]


@simulated
def test_a_busy_host_does_not_starve_another(world: World) -> None:
    _, busy, other = start(world)
    holder = Opened(busy)
    assert holder.locks()
    waiter = Opened(other).waits()
    for _ in range(40):
        successor = Opened(busy)
        call = successor.waits()
        world.sleep(0.3)
        holder.close()
        world.sleep(0.05)
        if waiter.has_ended:
            return
        assert call.has_ended
        holder = successor
    raise AssertionError("the other host has not had its turn")


@simulated
def test_a_lock_survives_a_failover(world: World) -> None:
    leader, here, there = steps.start(world, 3)
    here.run(SystemCalls.mkdir, "d")
    holder = Opened(here)
    assert holder.locks()
    waiter = Opened(there).waits()
    leader.power_off()
    steps.write(there, "after")
    assert not is_free(there)
    assert not waiter.has_ended
    holder.close()
    waiter.result(steps.DEADLINE)


@pytest.mark.parametrize("path", ["d", ""], ids=["below", "root"])
@simulated
def test_a_fenced_node_waits_for_a_holder_and_keeps_guarding(world: World, path: str) -> None:
    healthy, victim = start(world, 1, 1)
    lost = Opened(victim, path)
    assert lost.locks()
    rid = fence(world, victim)
    world.await_log(healthy, "successfully reclaimed")
    holder = Opened(healthy, path)
    assert holder.locks()
    assert_waits(world, victim, rid, "lost file locks")
    lost.locks(LOCK_UN)
    world.await_rejoin(victim, rid)
    assert victim.run(SystemCalls.exists, "d")
    assert not lost.locks()
    holder.close()
    lost.waits().result(steps.DEADLINE)
    assert not is_free(healthy, path)
    lost.close()
    assert is_free(healthy, path)


@simulated
def test_a_node_that_cannot_guard_keeps_the_token_or_refuses_the_open(world: World) -> None:
    _, covered, other = start(world)
    mount_of(covered).is_covered = True
    idle = Opened(covered)
    assert not is_free(other)
    idle.close()
    assert Opened(other).locks()
    with pytest.raises(Failed) as failure:
        Opened(covered)
    assert failure.value.errno == errno.ENOLCK


@simulated
def test_the_root_can_be_opened_while_the_holder_hangs(world: World) -> None:
    leader, hung = start(world, 1, 1)
    assert Opened(hung, "").locks()
    leader.run(SystemCalls.exists, "d")
    hung.freeze()
    begun = world.now
    assert not is_free(leader, "")
    assert world.now - begun < 2 * ROOT_TIMEOUT
