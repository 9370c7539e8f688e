"""The table of file locks: the same results as the kernel, and the order of waiters."""

import fcntl
import random
import struct
from contextlib import ExitStack

import pytest

from scoutfs.file_locks import node_side
from scoutfs.file_locks import table as tables
from scoutfs.file_locks.node_side import NodeFileLocks
from scoutfs.file_locks.table import LockTable
from scoutfs.format.block import FormatError
from scoutfs.format.file_locks import (
    EXCLUSIVE,
    OFFSET_MAX,
    SHARED,
    UNLOCKED,
    FileLockMessage,
    Lock,
    Op,
    Owner,
    Result,
    build_messages,
    parse_messages,
)
from scoutfs.host import linux
from tests.budget import SEED, budget, soak

FLOCK = struct.Struct("hhqqi4x")
FLOCK_MODES = {SHARED: fcntl.LOCK_SH, EXCLUSIVE: fcntl.LOCK_EX, UNLOCKED: fcntl.LOCK_UN}


def delegate(*inos: int) -> NodeFileLocks:
    mount = NodeFileLocks(1)
    mount.server_changed(is_served=True)
    for ino in inos:
        mount.received(FileLockMessage(Op.DELEGATE, Lock(ino, Owner(1))))
    return mount


def ask(mount: NodeFileLocks, op: Op, lock: Lock) -> FileLockMessage:
    mount.request(op, lock)
    return mount.answers[-1]


def kernel_locks(fd: int) -> list[tuple[bool, int, int, int]]:
    """Return the locks that were taken through a descriptor."""
    with open(f"/proc/self/fdinfo/{fd}") as info:
        rows = [line.split() for line in info if line.startswith("lock:")]
    ends = [OFFSET_MAX if row[-1] == "EOF" else int(row[-1]) for row in rows]
    return sorted((row[2] == "FLOCK", int(row[4] == "WRITE"), int(row[-2]), end) for row, end in zip(rows, ends))


@soak
@pytest.mark.parametrize("seed", range(SEED, SEED + budget(4, 400)))
def test_random_calls_match_linux_on_tmpfs(seed: int):
    """Owner 0 is this process, with POSIX locks; the others are open files, with OFD locks."""
    chance, mount = random.Random(seed), delegate(7)
    with ExitStack() as stack:
        first = stack.enter_context(open(linux.memfd_create("locks"), "r+b")).fileno()
        fds = [first, *(stack.enter_context(open(f"/proc/self/fd/{first}", "r+b")).fileno() for _ in range(3))]
        for _ in range(1000):
            nr, mode, is_flock = chance.randrange(4), chance.randrange(3), chance.random() < 0.2
            start, length = (0, 0) if is_flock else (chance.randrange(30), chance.randrange(8))
            lock = Lock(7, Owner(1, nr, is_flock), mode, start, start + length - 1 if length else OFFSET_MAX)
            packed = FLOCK.pack(mode, 0, start, length, 0)
            if not is_flock and mode != UNLOCKED:
                found = FLOCK.unpack(fcntl.fcntl(fds[nr], fcntl.F_OFD_GETLK if nr else fcntl.F_GETLK, packed))
                ours = ask(mount, Op.TEST, lock).lock
                assert (ours.mode, ours.start, (ours.end + 1 - ours.start) * (ours.end < OFFSET_MAX)) == (
                    found[0],
                    *found[2:4],
                )
            expected = Result.OK
            try:
                if is_flock:
                    fcntl.flock(fds[nr], FLOCK_MODES[mode] | fcntl.LOCK_NB)
                else:
                    fcntl.fcntl(fds[nr], fcntl.F_OFD_SETLK if nr else fcntl.F_SETLK, packed)
            except BlockingIOError:
                expected = Result.EAGAIN
            assert ask(mount, Op.TRY, lock).result is expected
            held = mount.table.of_file(7)
            assert sorted((it.owner.is_flock, *it[2:5]) for it in held if it.owner.id == nr) == kernel_locks(fds[nr])
            assert mount.table.usage.total() == len(held)


def run(table: LockTable, op: Op, id: int, owner: int, mode: int, start=0, end=9, ino=7) -> dict[int, Result]:
    answers = table.execute(FileLockMessage(op, Lock(ino, Owner(1, owner), mode, start, end), id))
    return {each.id: each.result for each in answers}


def test_waiters_are_served_in_order_and_before_later_requests():
    table = LockTable()
    for id, mode in enumerate((EXCLUSIVE, EXCLUSIVE, SHARED, EXCLUSIVE, SHARED)):
        run(table, Op.WAIT, id, id, mode)
    assert list(run(table, Op.TRY, 10, 0, UNLOCKED)) == [10, 1]
    assert run(table, Op.TRY, 11, 0, SHARED) == {11: Result.EAGAIN}
    assert list(run(table, Op.TRY, 12, 1, SHARED)) == [12, 2, 4]
    assert run(table, Op.CANCEL, 3, 3, EXCLUSIVE) == {3: Result.EINTR}
    assert not run(table, Op.CANCEL, 4, 4, SHARED)
    assert not table.waiting


def test_a_change_does_not_compare_each_waiter_with_each_owner(monkeypatch: pytest.MonkeyPatch):
    table, searches = LockTable(), list[Lock]()
    for owner in range(1, 101):
        run(table, Op.TRY, owner, owner, SHARED, 2 * owner, 2 * owner)
    run(table, Op.TRY, 0, 0, EXCLUSIVE, 1000, 1999)
    for owner in range(200, 250):
        run(table, Op.WAIT, owner, owner, SHARED, 0, 1999)
    run(table, Op.TRY, 0, 0, UNLOCKED, 1000, 1000)
    first_within = tables._first_within
    monkeypatch.setattr(tables, "_first_within", lambda locks, lock: searches.append(lock) or first_within(locks, lock))
    assert list(run(table, Op.TRY, 0, 0, UNLOCKED, 1001, 1001)) == [0]
    assert len(searches) == 50
    # another owner takes over as the blocker of all waiters
    run(table, Op.TRY, 0, 999, EXCLUSIVE, 1000, 1000)
    searches.clear()
    assert list(run(table, Op.TRY, 0, 0, UNLOCKED, 0, 1999)) == [0]
    assert len(searches) < 200


def test_the_search_for_a_deadlock_is_bounded(monkeypatch: pytest.MonkeyPatch):
    """A ring of owners, each of which waits for the byte of the next one."""
    table, searches = LockTable(), list[Lock]()
    for owner in range(400):
        table.put(Lock(7, Owner(1, owner), EXCLUSIVE, owner, owner))
    ring = [FileLockMessage(Op.WAIT, Lock(7, Owner(1, it), EXCLUSIVE, it + 1, it + 1), it) for it in range(399)]
    assert table.deadlocks(Lock(7, Owner(1, 399), EXCLUSIVE, 380, 380), ring)
    first_within = tables._first_within
    monkeypatch.setattr(tables, "_first_within", lambda locks, lock: searches.append(lock) or first_within(locks, lock))
    assert not table.deadlocks(Lock(7, Owner(1, 399), EXCLUSIVE, 0, 0), ring)
    assert len(searches) < 25_000


@pytest.mark.parametrize("is_ring", [False, True], ids=["downgrades", "deadlock"])
def test_a_chain_of_waiters_is_checked_in_short_turns(monkeypatch: pytest.MonkeyPatch, is_ring: bool):
    """Each owner has one byte, and waits to share it and that of the previous owner."""
    monkeypatch.setattr(tables, "TURN_STEPS", 100)
    monkeypatch.setattr(tables, "DEADLOCK_STEPS", 200)
    table, searches, answers = LockTable(), list[Lock](), dict[int, Result]()
    for owner in range(101):
        table.put(Lock(7, Owner(1, owner), EXCLUSIVE, owner, owner))
    first_within = tables._first_within
    monkeypatch.setattr(tables, "_first_within", lambda locks, lock: searches.append(lock) or first_within(locks, lock))
    for owner in range(100, 0, -1):
        assert not run(table, Op.WAIT, owner, owner, SHARED, owner - 1, owner)
    answers |= run(table, Op.WAIT, 0, 0, SHARED, 1, 1) if is_ring else run(table, Op.TRY, 0, 0, UNLOCKED)
    while table.effort:
        assert len(searches) < 500
        searches.clear()
        answers |= {each.id: each.result for each in table.resume()}
    assert answers == ({0: Result.EDEADLK} if is_ring else dict.fromkeys(range(101), Result.OK))


def test_conflicts_among_many_owners_match_a_comparison_with_every_lock():
    chance, table = random.Random(SEED), LockTable()
    for _ in range(1500):
        start = chance.randrange(300)
        end = chance.choice([start, start + chance.randrange(8), start + chance.randrange(100), OFFSET_MAX])
        lock = Lock(7, Owner(1, chance.randrange(50), chance.random() < 0.2), chance.randrange(3), start, end)
        expected = {
            held.owner
            for held in table.of_file(7)
            if held.owner != lock.owner and held.owner.is_flock == lock.owner.is_flock
            if held.start <= end and start <= held.end and lock.mode != UNLOCKED and EXCLUSIVE in (held.mode, lock.mode)
        }
        assert sorted(held.owner for held in table.conflicts(lock)) == sorted(expected)
        table.put(lock)


def test_a_request_is_not_compared_with_the_owners_of_other_bytes(monkeypatch: pytest.MonkeyPatch):
    table, searches = LockTable(), list[Lock]()
    for owner in range(500):
        run(table, Op.TRY, owner, owner, EXCLUSIVE, owner, owner)
    first_within = tables._first_within
    monkeypatch.setattr(tables, "_first_within", lambda locks, lock: searches.append(lock) or first_within(locks, lock))
    assert run(table, Op.TRY, 0, 0, EXCLUSIVE, 400, 400) == {0: Result.EAGAIN}
    assert len(searches) == 1


def test_undoing_a_killed_call_is_linear_in_the_locks_of_its_owner(monkeypatch: pytest.MonkeyPatch):
    mount, comparisons = delegate(7), list[object]()
    locks = [Lock(7, Owner(1, 1), SHARED, at, at) for at in range(0, 400, 2)]
    for lock in locks:
        mount.end(mount.request(Op.TRY, lock), Result.OK)
    monkeypatch.setattr(node_side, "max", lambda *starts: comparisons.append(starts) or max(starts), raising=False)
    mount.end(mount.request(Op.WAIT, Lock(7, Owner(1, 1), EXCLUSIVE)), None)
    assert mount.table.of_file(7) == locks
    assert len(comparisons) == len(locks)


def test_a_granted_downgrade_admits_an_earlier_waiter():
    table = LockTable()
    run(table, Op.TRY, 1, 1, EXCLUSIVE, 0, 4)
    run(table, Op.TRY, 2, 2, EXCLUSIVE, 5, 9)
    assert not run(table, Op.WAIT, 3, 3, SHARED, 0, 4) | run(table, Op.WAIT, 4, 1, SHARED)
    assert list(run(table, Op.TRY, 5, 2, UNLOCKED)) == [5, 4, 3]


def test_a_cycle_over_three_files_is_a_deadlock():
    table = LockTable()
    for nr in range(3):
        run(table, Op.TRY, nr, nr, EXCLUSIVE, ino=nr)
    assert not run(table, Op.WAIT, 3, 0, SHARED, ino=1) | run(table, Op.WAIT, 4, 1, SHARED, ino=2)
    assert not run(table, Op.WAIT, 5, 9, SHARED, ino=0)
    assert run(table, Op.WAIT, 6, 2, SHARED, ino=0) == {6: Result.EDEADLK}


def test_a_cycle_over_a_delegated_and_a_shared_file_is_a_deadlock():
    mount = delegate(1)
    mount.request(Op.TRY, Lock(1, Owner(1, 1), EXCLUSIVE))
    mount.received(mount.request(Op.TRY, Lock(2, Owner(1, 2), EXCLUSIVE))._replace(op=Op.ANSWER))
    mount.request(Op.WAIT, Lock(2, Owner(1, 1), EXCLUSIVE))
    assert ask(mount, Op.WAIT, Lock(1, Owner(1, 2), EXCLUSIVE)).result is Result.EDEADLK


def test_a_user_at_the_limit_can_only_release(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(node_side, "USER_MAX", 3)
    monkeypatch.setattr(node_side, "NODE_MAX", 4)
    mount = delegate(7)

    def works(uid: int, mode: int, start: int, end: int) -> bool:
        return ask(mount, Op.TRY, Lock(7, Owner(1, uid), mode, start, end, uid=uid)).result is Result.OK

    assert [works(5, SHARED, at, at + 5) for at in (0, 10, 20, 30)] == [True, True, True, False]
    assert not works(5, UNLOCKED, 2, 2)
    assert [works(uid, SHARED, 0, 0) for uid in (6, 7, 0)] == [True, False, True]
    assert works(5, UNLOCKED, 0, 15)
    assert works(5, SHARED, 30, 35)
    assert works(6, UNLOCKED, 0, 0)
    mount.request(Op.WAIT, Lock(7, Owner(1, 6), EXCLUSIVE, uid=6))
    assert not works(6, SHARED, 0, 0)


def test_message_bytes_match_the_specification():
    message = FileLockMessage(Op.ANSWER, Lock(2, Owner(3, 4, True), EXCLUSIVE, 5, 6, 7, 8), 1, Result.EDEADLK)
    payload = struct.pack("<4B4x6Q2I", 4, 3, 1, 1, *range(1, 9))
    assert (build_messages([message]), parse_messages(payload * 2)) == (payload, [message] * 2)
    for wrong in (payload[1:], b"\x63" + payload[1:], payload[:40] + b"\x07" + payload[41:]):
        with pytest.raises(FormatError):
            parse_messages(wrong)
