"""File locks of real clients and servers: failover, leases, interrupted calls, and peers without the extension."""

import errno
from collections.abc import Iterable

import pytest
import trio

from scoutfs.client.connection import client, renewals
from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.file_locks import table
from scoutfs.file_locks.stream import WINDOW, Stream
from scoutfs.format.file_locks import EXCLUSIVE, SHARED, UNLOCKED, FileLockMessage, Lock, Op, Owner
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.network.connection import Connection
from scoutfs.network.session import Transmission
from scoutfs.server import service
from tests.world import steps
from tests.world.machine import Machine
from tests.world.world import World, simulated

SETTLING = 0.05
"""Seconds in which all messages that can be answered have been answered."""


def locks_of(host: Machine) -> FileLocks:
    return host.inside.client.file_locks


async def request(
    locks: FileLocks, ino: int, mode: int = EXCLUSIVE, op: Op = Op.TRY, at: int = 0, **more: trio.CancelScope
) -> int:
    """Request one byte of a file; return the errno, or 0."""
    try:
        await locks.request(op, Lock(ino, Owner(locks.rid), mode, at, at), **more)
    except OSError as error:
        return error.errno
    return 0


def result(host: Machine, ino: int, mode: int = EXCLUSIVE, op: Op = Op.TRY, at: int = 0) -> int:
    """Run `request` on a host."""
    return host.inside.call(request, locks_of(host), ino, mode, op, at)


def start(world: World, clients: int) -> list[Machine]:
    """Start a leader and some clients, and return them once all have a lease."""
    hosts = steps.start(world, 1, clients)
    for host in hosts:
        host.inside.call(host.inside.client.renewals.wait_valid)
    return hosts


def stop_server(world: World, leader: Machine) -> None:
    """Kill the server, and prevent its restart until `Machine.heal`."""
    leader.kill("scoutfs-member")
    leader.pause()
    world.sleep(SETTLING)
    assert not any(host.inside.client.connected for host in world.hosts if host is not leader)


def fail_over(world: World, leader: Machine) -> None:
    """Replace the server, and wait until all nodes are connected to the new one."""
    stop_server(world, leader)
    leader.heal()
    world.wait_until(lambda: all(host.inside.client.connected for host in world.hosts), "the next server")


@simulated
def test_locks_and_waiters_survive_a_failover_and_end_with_the_farewell(world: World) -> None:
    leader, one, two = start(world, 2)
    world.add_host().mount("local_lock")  # a node without the extension

    async def lock_more_than_the_window() -> None:
        for at in range(0, 1400, 2):
            assert await request(locks_of(one), 7, at=at) == 0

    one.inside.call(lock_more_than_the_window)
    assert result(one, 8) == 0
    waiter = two.inside.start(request, locks_of(two), 8, EXCLUSIVE, Op.WAIT)
    world.sleep(SETTLING)
    fail_over(world, leader)
    assert result(two, 7, at=1398) == errno.EAGAIN
    listed = two.inside.call(locks_of(two).listing)
    assert (len(listed["locks"]), listed["missing"]) == (702, [])
    steps.unmount(world, one)
    assert waiter.result(steps.DEADLINE) == 0
    assert locks_of(two).state.table.of_file(8)


@simulated
def test_a_delegation_needs_a_lease_but_no_server(world: World) -> None:
    leader, host = start(world, 1)
    assert result(host, 7) == 0
    stop_server(world, leader)
    assert result(host, 7, at=2) == 0
    world.wait_until(lambda: not host.inside.client.lease.is_valid(), "the end of the lease")
    waiter = host.inside.start(request, locks_of(host), 7, EXCLUSIVE, Op.TRY, 4)
    world.sleep(SETTLING)
    assert not waiter.has_ended
    assert result(host, 7, UNLOCKED) == 0
    assert [lock.start for lock in locks_of(host).state.table.of_file(7)] == [2]


@simulated
def test_a_server_without_the_extension_grants_nothing_and_held_locks_stay(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, one, two = start(world, 2)
    assert [result(one, 7), result(one, 8)] == [0, 0]
    sent: list[tuple] = []
    with monkeypatch.context() as patch:
        patch.setattr(service, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.FILE_LOCKS)
        patch.setattr(service.LockAndOmapService, "file_lock_messages", lambda *message: sent.append(message))
        fail_over(world, leader)
        assert [result(host, 7) for host in (one, two, two)] == [errno.ENOLCK] * 3
        assert result(one, 8, UNLOCKED) == 0
        world.sleep(SETTLING)
        assert not sent
    assert steps.count_in_logs("local_lock", two) == 1
    fail_over(world, leader)
    assert [result(two, 7), result(two, 8)] == [errno.EAGAIN, 0]


@simulated
def test_a_call_interrupted_while_its_grant_is_in_flight_succeeds(world: World) -> None:
    leader, one, two = start(world, 2)
    assert result(one, 7) == 0
    for is_released in (False, True):
        scope = trio.CancelScope()
        waiter = two.inside.start(lambda scope=scope: request(locks_of(two), 7, op=Op.WAIT, interruptible=scope))
        world.sleep(SETTLING)
        world.network.broken.add((leader.address, two.address))
        if is_released:
            assert result(one, 7, UNLOCKED) == 0
            world.sleep(SETTLING)
        assert not waiter.has_ended
        two.inside.call(scope.cancel)
        world.network.broken.clear()
        assert waiter.result() == (0 if is_released else errno.EINTR)
        assert bool(locks_of(two).state.table.held) == is_released


@pytest.mark.parametrize("op", [Op.TRY, Op.WAIT])
@pytest.mark.parametrize("mode", [SHARED, EXCLUSIVE])
@pytest.mark.parametrize("has_server", [False, True])
@simulated
def test_a_killed_call_leaves_the_locks_as_they_were(world: World, op: Op, mode: int, has_server: bool) -> None:
    leader, one, two = start(world, 2)
    locks = locks_of(one)
    assert [result(one, 7, SHARED, at=1), result(one, 7, at=3), result(two, 7, at=9)] == [0] * 3
    before = locks.state.table.of_file(7)

    async def request_and_die() -> None:
        with trio.move_on_after(0) as killed:
            await locks.request(op, Lock(7, Owner(locks.rid), mode, 0, 5))
        assert killed.cancelled_caught

    if not has_server:
        stop_server(world, leader)
    one.inside.call(request_and_die)
    leader.heal()
    assert result(one, 7, op=Op.TEST) == 0
    assert locks.state.table.of_file(7) == before
    assert [at for at in range(6) if result(two, 7, SHARED, at=at)] == [3]


@simulated
def test_a_call_killed_while_waiting_for_the_lease_does_not_keep_its_grant(world: World) -> None:
    leader, host = start(world, 1)
    locks = locks_of(host)
    holder = Owner(locks.rid, 1)
    host.inside.call(locks.request, Op.TRY, Lock(7, holder, EXCLUSIVE))
    stop_server(world, leader)
    assert host.inside.client.lease.is_valid()
    waiter = host.inside.start(request, locks, 7, EXCLUSIVE, Op.WAIT)
    world.wait_until(lambda: not host.inside.client.lease.is_valid(), "the end of the lease")
    host.inside.call(locks.release, 7, holder)
    world.sleep(SETTLING)
    assert not waiter.has_ended
    waiter.cancel()
    world.sleep(SETTLING)
    assert not locks.state.uses(7)


@simulated
def test_unlocks_do_not_pile_up_for_a_silent_server(world: World) -> None:
    leader, host, other = start(world, 2)
    locks = locks_of(host)
    host.inside.call(locks.request, Op.TRY, Lock(7, Owner(locks.rid), EXCLUSIVE, 0, 999))
    assert result(other, 7) == errno.EAGAIN
    stop_server(world, leader)

    async def unlock() -> None:
        with trio.move_on_after(0) as waited:
            for _ in range(10 * WINDOW):
                await request(locks, 7, UNLOCKED, at=5000)
        assert not waited.cancelled_caught, "bytes that are not locked need no message"
        with trio.move_on_after(0):
            for at in range(1000):
                await request(locks, 7, UNLOCKED, at=at)

    host.inside.call(unlock)
    assert 0 < locks.state.table.of_file(7)[0].start <= WINDOW


@pytest.mark.parametrize("is_delegated", [False, True])
@simulated
def test_waiters_that_exceed_one_turn_are_granted_in_the_next_ones(
    world: World, monkeypatch: pytest.MonkeyPatch, is_delegated: bool
) -> None:
    monkeypatch.setattr(table, "TURN_STEPS", 1)
    leader, host = start(world, 1)
    holder, locks = host if is_delegated else leader, locks_of(host)
    assert result(holder, 7) == 0
    waiters = [host.inside.start(locks.request, Op.WAIT, Lock(7, Owner(locks.rid, nr), SHARED)) for nr in range(1, 9)]
    world.sleep(SETTLING)
    assert result(holder, 7, UNLOCKED) == 0
    world.sleep(SETTLING)
    assert all(waiter.has_ended for waiter in waiters)
    assert len(locks.state.table.of_file(7)) == len(waiters)


@pytest.mark.parametrize(("older", "packets", "messages"), [("", 3, 4), ("server", 4, 8), ("client", 4, 8)])
@simulated
def test_a_lock_that_alternates_takes_few_messages(
    world: World, monkeypatch: pytest.MonkeyPatch, older: str, packets: int, messages: int
) -> None:
    if older:
        module = service if older == "server" else client
        monkeypatch.setattr(module, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.LOCK_ANSWERS)
    _, *hosts = start(world, 2)
    sent: list[Transmission] = []
    turns = WINDOW

    def take_turns(count: int) -> None:
        for turn in range(count):
            assert [result(hosts[turn % 2], 7, mode, Op.WAIT) for mode in (EXCLUSIVE, UNLOCKED)] == [0, 0]
            world.sleep(SETTLING / 10)

    take_turns(2)
    monkeypatch.setattr(Connection, "_count_sent", lambda connection, batch: sent.append(batch))
    take_turns(turns)
    assert (round(len(sent) / turns), round(sum(batch.messages for batch in sent) / turns)) == (packets, messages)
    world.sleep(2 * renewals.INTERVAL)
    assert not any(locks_of(host).state.uses(7) for host in hosts), "the renewal of the lease brings the last answer"


@simulated
def test_an_answer_does_not_overtake_those_that_wait_for_the_window(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    leader, host = start(world, 1)
    locks = locks_of(host)
    assert result(leader, 7) == 0
    waiter = host.inside.start(request, locks, 7, EXCLUSIVE, Op.WAIT)
    world.sleep(SETTLING)
    send = Stream.send

    def send_unless_to_a_node(self: Stream, messages: Iterable[FileLockMessage] = ()) -> None:
        """Act as if the server's windows were full."""
        if self in (locks._stream, locks_of(leader)._stream):
            send(self, messages)
        else:
            self._queued += messages

    with monkeypatch.context() as patch:
        patch.setattr(Stream, "send", send_unless_to_a_node)
        assert result(leader, 7, UNLOCKED) == 0
        world.sleep(SETTLING)
        later = host.inside.start(request, locks, 7, SHARED)
        world.sleep(SETTLING)
    assert result(host, 7, op=Op.TEST) == 0
    assert [waiter.result(), later.result()] == [0, 0]
    assert [lock.mode for lock in locks.state.table.of_file(7)] == [SHARED]
