"""Mounts and servers of file locks, with messages in any order that their sessions allow, failovers and fences."""

import random
from collections import Counter, deque
from functools import partial

import pytest

from scoutfs.file_locks import node_side, server_side
from scoutfs.file_locks import table as tables
from scoutfs.file_locks.intervals import Intervals
from scoutfs.file_locks.node_side import NodeFileLocks
from scoutfs.file_locks.server_side import ServerLocks
from scoutfs.format.file_locks import EXCLUSIVE, SHARED, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result
from tests.budget import SEED, budget, soak

BYTES = 4


class World:
    """Three mounts whose programs have one thread each.

    believed: mode of each byte, by inode and owner, as the programs know it from their answers
    """

    def __init__(self) -> None:
        self.mounts = {rid: NodeFileLocks(rid) for rid in (1, 2, 3)}
        self.calls: dict[Owner, FileLockMessage] = {}
        self.believed: dict[tuple[int, Owner], dict[int, int]] = {}
        self.results: list[Result] = []
        self.sent = Counter[Op]()
        self.fail_over()

    def fail_over(self) -> None:
        self.server = ServerLocks(self.mounts)
        self.up: dict[int, deque[FileLockMessage]] = {}
        self.down: dict[int, deque[FileLockMessage]] = {}

    def fence(self, rid: int) -> None:
        """Replace a mount by a new one."""
        self.calls = {owner: call for owner, call in self.calls.items() if owner.rid != rid}
        self.believed = {key: modes for key, modes in self.believed.items() if key[1].rid != rid}
        new = max(self.mounts) + 1
        self.mounts[new] = NodeFileLocks(new)
        for each in (self.mounts, self.up, self.down):
            each.pop(rid, None)
        self.server.leave(rid)
        self.step(new, is_up=True)

    def call(self, op: Op, lock: Lock) -> None:
        modes = self.believed.get((lock.ino, lock.owner), {})
        if lock.owner.is_flock and lock.mode == EXCLUSIVE and SHARED in modes.values():
            modes.clear()  # a conversion is not atomic
        self.calls[lock.owner] = self.mounts[lock.owner.rid].request(op, lock)
        self.collect()

    def kill(self, owner: Owner) -> None:
        """End a call without its answer.  A downgrade may stay."""
        call = self.calls.pop(owner)
        modes = self.believed.setdefault((call.lock.ino, owner), {})
        for at in range(call.lock.start, min(call.lock.end + 1, BYTES)):
            if call.op is not Op.TEST and call.lock.mode == SHARED and modes.get(at) == EXCLUSIVE:
                modes[at] = SHARED
        self.mounts[owner.rid].end(call, None)
        self.collect()

    def step(self, rid: int, *, is_up: bool) -> None:
        """Connect a mount, or deliver one message in a new turn of its recipient."""
        mount = self.mounts[rid]
        (self.server if is_up else mount).resume()
        if rid not in self.up:
            self.up[rid], self.down[rid] = deque(), deque()
            self.server.greeted(rid, "::1")
            mount.server_changed(is_served=True)
        elif is_up and self.up[rid]:
            self.server.received(rid, self.up[rid].popleft())
        elif not is_up and self.down[rid]:
            message = self.down[rid].popleft()
            self.sent[message.op] += 1
            if message.op is Op.PING:
                mount.outgoing.append(message._replace(op=Op.PONG))
            else:
                mount.received(message)
        self.collect()

    def settle(self) -> None:
        while (
            len(self.up) < len(self.mounts)
            or any(self.up.values())
            or any(self.down.values())
            or any(side.table.effort for side in (self.server, *self.mounts.values()))
        ):
            for rid in self.mounts:
                self.step(rid, is_up=True)
                self.step(rid, is_up=False)

    def collect(self) -> None:
        for rid, message in self.server.outgoing:
            self.down[rid].append(message)
        self.server.outgoing.clear()
        for rid, mount in self.mounts.items():
            for answer in mount.answers:
                call = self.calls.get(answer.lock.owner)
                if call is not None and call.id == answer.id:
                    self._answered(self.calls.pop(answer.lock.owner), answer.result)
            self.up.get(rid, deque()).extend(mount.outgoing)
            mount.outgoing.clear()
            mount.answers.clear()

    def _answered(self, call: FileLockMessage, result: Result) -> None:
        self.results.append(result)
        lock = call.lock
        self.mounts[lock.owner.rid].end(call, result)
        if result is Result.OK and call.op is not Op.TEST:
            modes = dict.fromkeys(range(lock.start, min(lock.end + 1, BYTES)), lock.mode)
            self.believed.setdefault((lock.ino, lock.owner), {}).update(modes)

    def check_exclusion(self) -> None:
        holders: dict[tuple[int, bool, int], list[int]] = {}
        for (ino, owner), modes in self.believed.items():
            call = self.calls.get(owner)
            for at, mode in modes.items():
                is_asked = call and call.op is not Op.TEST and call.lock.ino == ino
                weakens = is_asked and call.lock.mode == SHARED and call.lock.start <= at <= call.lock.end
                if mode != UNLOCKED:
                    holders.setdefault((ino, owner.is_flock, at), []).append(SHARED if weakens else mode)
        assert all(len(modes) == 1 or EXCLUSIVE not in modes for modes in holders.values())


@pytest.mark.long
@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(4, 2000)))
@pytest.mark.parametrize("turn_steps", [tables.TURN_STEPS, 1])
def test_locks_are_mutually_exclusive_and_none_is_leaked(seed: int, turn_steps: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(tables, "TURN_STEPS", turn_steps)
    monkeypatch.setattr(node_side, "DELEGATIONS_MAX", 2)
    monkeypatch.setattr(server_side, "STREAK", 2)
    monkeypatch.setattr(server_side, "SHARED_MAX", 2)
    chance, world = random.Random(seed), World()
    world.settle()
    for _ in range(4000):
        rid, number, ino = chance.choice(list(world.mounts)), chance.random(), chance.randrange(1 + seed % 4)
        owner = Owner(rid, chance.randrange(2), chance.random() < 0.2)
        if number < 0.01:
            world.fail_over()
        elif number < 0.012:
            world.fence(rid)
        elif number > 0.3:
            world.step(rid, is_up=chance.random() < 0.5)
        elif owner in world.calls and number < 0.05:
            world.kill(owner)
            if number < 0.02:
                world.settle()  # or the queues grow so long that no delegation lasts until its recall
        elif owner in world.calls:
            world.mounts[rid].cancel(world.calls[owner])
            world.collect()
        elif number < 0.15:
            world.call(Op.TRY, Lock(ino, owner))
        else:
            bounds = () if owner.is_flock else sorted(chance.choices(range(BYTES), k=2))
            world.call(chance.choice((Op.TRY, Op.WAIT, Op.TEST)), Lock(ino, owner, chance.randrange(3), *bounds))
        world.check_exclusion()
    assert all((world.sent[Op.RECALL], world.sent[Op.PING], Result.EINTR in world.results))
    for _ in range(len(world.calls) + 1):
        for ino, owner in list(world.believed):
            world.mounts[owner.rid].request(Op.TRY, Lock(ino, owner))
        world.collect()
        world.settle()
    assert not world.calls
    for ino, owner in world.believed:
        world.call(Op.TRY, Lock(ino, owner))
    world.settle()
    for table in (world.server.table, *(mount.table for mount in world.mounts.values())):
        assert (table.held, table.waiting, table.usage) == ({}, {}, {})
    assert not world.server.waits()


@pytest.mark.parametrize("is_killed_first", [False, True])
@pytest.mark.parametrize(("end", "left"), [(5, [(SHARED, 3, 5)]), (9, [])], ids=["granted", "refused"])
def test_undoing_a_killed_call_preserves_another_call_of_the_same_owner(is_killed_first: bool, end: int, left: list):
    world = World()
    world.settle()
    world.call(Op.TRY, Lock(7, Owner(2), EXCLUSIVE, 9, 9))
    world.settle()
    mount, other = world.mounts[1], partial(world.call, Op.TRY, Lock(7, Owner(1), SHARED, 3, end))
    if not is_killed_first:
        other()
    killed = mount.request(Op.TRY, Lock(7, Owner(1), EXCLUSIVE, 0, 4))
    if is_killed_first:
        other()
    mount.end(killed, None)
    world.collect()
    world.settle()
    for table in (mount.table, world.server.table):
        assert [(it.mode, it.start, it.end) for it in table.of_owner(killed.lock)] == left


def test_a_file_is_delegated_again_to_its_only_user():
    world = World()
    world.settle()
    for rid in (1, 2, *[1] * server_side.STREAK):
        world.call(Op.TRY, Lock(7, Owner(rid), EXCLUSIVE))
        world.settle()
        world.call(Op.TRY, Lock(7, Owner(rid)))
        world.settle()
    assert (world.sent[Op.DELEGATE], world.sent[Op.RECALL]) == (2, 1)
    world.call(Op.TRY, Lock(7, Owner(1), EXCLUSIVE))
    assert (world.calls, list(world.up[1])) == ({}, [])


@pytest.mark.parametrize("op", [Op.WAIT, Op.TRY, Op.TEST])
def test_a_holder_is_waited_for_until_it_unlocks(op: Op):
    world = World()
    world.settle()
    for rid, request in ((1, Op.TRY), (2, op)):
        assert not world.server.waits()
        world.call(request, Lock(7, Owner(rid), EXCLUSIVE))
        world.settle()
    assert [rid for rid, _ in world.server.waits()] == [1]
    assert world.server.waits() == world.server.waits(), "the eviction measures the age of a wait"
    world.call(Op.TRY, Lock(7, Owner(1)))
    world.settle()
    assert not world.server.waits()


def test_the_next_holder_is_waited_for_in_turn():
    world = World()
    world.settle()
    for rid, mode in ((1, EXCLUSIVE), (2, EXCLUSIVE), (3, EXCLUSIVE), (1, UNLOCKED)):
        world.call(Op.WAIT, Lock(7, Owner(rid), mode))
        world.settle()
    assert [rid for rid, _ in world.server.waits()] == [2]


def test_a_release_in_flight_is_taken_into_account():
    world = World()
    world.settle()
    for rid in (2, 1):
        world.call(Op.TRY, Lock(7, Owner(rid), SHARED))
        world.settle()
    world.call(Op.TRY, Lock(7, Owner(1)))
    world.call(Op.TRY, Lock(7, Owner(2), EXCLUSIVE))
    world.step(2, is_up=True)
    world.settle()
    assert world.results == [Result.OK] * 4


@pytest.mark.parametrize("downgrade", [Op.TRY, Op.WAIT])
def test_a_downgrade_whose_response_was_lost_is_applied_first_after_a_failover(downgrade: Op):
    world = World()
    world.settle()
    for op, rid, mode in ((Op.TRY, 1, EXCLUSIVE), (Op.WAIT, 2, SHARED)):
        world.call(op, Lock(7, Owner(rid), mode, 0, 0))
        world.settle()
    world.call(downgrade, Lock(7, Owner(1), SHARED, 0, 1))
    world.step(1, is_up=True)
    world.step(2, is_up=False)
    world.fail_over()
    world.call(Op.TRY, Lock(7, Owner(3), EXCLUSIVE, 1, 1))
    for _ in range(3):
        world.step(3, is_up=True)
    world.server.resume = lambda: setattr(world.server.table, "effort", tables.TURN_STEPS)  # every turn is busy
    for rid in [1, 2] * 5:
        world.step(rid, is_up=True)
    del world.server.resume
    world.settle()
    world.check_exclusion()
    assert world.results[-2:] == [Result.OK, Result.EAGAIN]


def with_unchecked_waiters(monkeypatch: pytest.MonkeyPatch, holder: int) -> World:
    """Return a world in which mount 1 has three waiters on a file that has just lost its last lock."""
    world = World()
    world.settle()
    for owner in (Owner(holder), Owner(1, 1), Owner(1, 2), Owner(1, 3)):
        world.call(Op.WAIT, Lock(7, owner, SHARED if owner.id else EXCLUSIVE))
        world.settle()
    with monkeypatch.context() as patch:
        patch.setattr(tables, "TURN_STEPS", 0)
        world.call(Op.TRY, Lock(7, Owner(holder)))
        world.step(holder, is_up=True)
    assert len(world.calls) == 3
    return world


def test_unchecked_waiters_are_granted_after_the_return_of_a_delegation(monkeypatch: pytest.MonkeyPatch):
    world = with_unchecked_waiters(monkeypatch, holder=1)
    world.call(Op.TRY, Lock(7, Owner(2), SHARED))
    world.step(2, is_up=True)
    world.mounts[1].received(world.down[1].popleft())
    world.collect()
    world.settle()
    assert world.results == [Result.OK] * 6


def test_unchecked_waiters_of_a_fenced_node_are_not_granted(monkeypatch: pytest.MonkeyPatch):
    world = with_unchecked_waiters(monkeypatch, holder=2)
    world.server.leave(1)
    world.server.resume()
    assert (world.server.table.held, world.server.table.waiting) == ({}, {})


def test_the_server_does_not_pass_all_owners_for_each_request(monkeypatch: pytest.MonkeyPatch):
    world, passes = World(), list[None]()
    world.settle()
    world.call(Op.TRY, Lock(7, Owner(2), SHARED))
    world.settle()
    monkeypatch.setattr(server_side, "all", lambda tests: passes.append(None) or all(tests), raising=False)
    for owner in range(3 * server_side.STREAK):
        world.call(Op.TRY, Lock(7, Owner(1, owner), SHARED))
    world.settle()
    assert len(passes) == 3


def test_killed_waiters_pass_the_locks_of_their_owner_only_once(monkeypatch: pytest.MonkeyPatch):
    world, owner, changes = World(), Owner(1), list[Lock]()
    world.settle()
    held = [Lock(7, owner, SHARED)._replace(start=at, end=at) for at in range(0, 200, 2)]
    for lock in (Lock(7, Owner(2), SHARED), *held):
        world.call(Op.TRY, lock)
        world.settle()
    node, put = world.mounts[1], tables.LockTable.put
    waiters = [node.request(Op.WAIT, Lock(7, owner, EXCLUSIVE)) for _ in held]
    monkeypatch.setattr(tables.LockTable, "put", lambda table, lock: changes.append(lock) or put(table, lock))
    for request in waiters:
        node.end(request, None)
    assert len(changes) < 10 * len(held)
    world.collect()
    world.settle()
    assert world.server.table.of_owner(held[0]) == held


def with_many_locks(count: int, waiters: int) -> tuple[World, list[FileLockMessage]]:
    """Return a world in which one owner has locks and waiters, and many owners of another mount have a lock each."""
    world = World()
    world.settle()
    others = [Lock(7, Owner(2, nr), SHARED, 1000 + nr, 1000 + nr) for nr in range(2 * tables.FEW_OWNERS)]
    for lock in *others, *(Lock(7, Owner(1), SHARED, 2 * nr, 2 * nr) for nr in range(count)):
        world.call(Op.TRY, lock)
        world.settle()
    requests = [world.mounts[1].request(Op.WAIT, Lock(7, Owner(1), EXCLUSIVE)) for _ in range(waiters)]
    world.collect()
    world.settle()
    return world, requests


def test_the_waiters_that_a_failover_repeats_are_checked_in_several_turns(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(tables, "TURN_STEPS", 1000)
    world, requests = with_many_locks(100, 100)
    world.fail_over()
    searches = []
    rivals = Intervals.rivals
    monkeypatch.setattr(Intervals, "rivals", lambda index, lock: searches.append(lock) or rivals(index, lock))
    while not world.server.table.waiting:
        for rid in world.mounts:
            world.step(rid, is_up=True)
    assert len(searches) < len(requests) / 2
    world.settle()
    assert all(map(world.server.table.is_checked, requests))


def test_a_killed_call_that_was_still_waiting_costs_one_message():
    world, requests = with_many_locks(100, 3)
    before = world.sent.total()
    for request in requests:
        world.mounts[1].end(request, None)
    world.collect()
    world.settle()
    assert world.sent.total() - before == len(requests)
    assert len(world.server.table.of_owner(requests[0].lock)) == 100


def test_the_grant_of_a_killed_call_does_not_refuse_a_later_call_on_its_host():
    world = World()
    world.settle()
    for rid in (2, 3):
        world.call(Op.TRY, Lock(7, Owner(rid), SHARED, 3, 3))
        world.settle()
    world.call(Op.WAIT, Lock(7, Owner(1, 1), EXCLUSIVE, 0, 0))
    world.kill(Owner(1, 1))
    world.call(Op.TRY, Lock(7, Owner(1, 2), EXCLUSIVE, 0, 0))
    world.settle()
    assert world.results[-1] is Result.OK
