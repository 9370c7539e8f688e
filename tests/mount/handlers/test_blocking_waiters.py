"""Choice of the waiters that give way."""

from scoutfs.mount.callers.threads import Sleep, SystemCall
from scoutfs.mount.handlers.blocking_waiters import HostThreads, StuckThreads, obstacles
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waiter, Waits

FILE, TARGET = frozenset({7}), frozenset({8})
WRITER = Waiter(7, 0, Waits.WRITE, KernelLocks(1, inode=True))
READER, FAULT, COPIER = (Waiter(7, 0, Waits.READ, KernelLocks(pid, (0, 4096))) for pid in (2, 3, 4))
RENAME, PAGE_WRITE = Sleep(10, b"", b"vfs_rename", False), Sleep(11, b"", b"folio_wait_bit_common", False)
CALLS = {
    2: SystemCall(b"0", FILE),
    3: SystemCall(b"-1"),
    4: SystemCall(b"1", TARGET, TARGET),
    10: SystemCall(b"82"),
    11: SystemCall(b"1", FILE, FILE),
}


def test_a_waiter_yields_to_a_thread_that_looked_up_its_file_in_the_same_call():
    def found(waiters: list[Waiter], blocked: list[Sleep], looked_up_in: bytes) -> list[Waiter]:
        return [it.waiter for it in obstacles(waiters, HostThreads(blocked, CALLS, {7: {10: looked_up_in}}))]

    assert found([WRITER, READER], [RENAME, PAGE_WRITE], b"82") == [WRITER]
    assert found([WRITER], [RENAME], b"4") == []
    assert found([READER, FAULT], [RENAME], b"82") == []
    assert found([READER, FAULT], [RENAME, PAGE_WRITE], b"82") == [READER]


def test_each_suspect_of_a_frozen_directory_yields_in_turn_with_backoff():
    frozen = StuckThreads()

    def found(now: float, *waiters: Waiter, blocked: tuple[Sleep, ...] = (RENAME,)) -> list[Waiter]:
        return [it.waiter for it in frozen.obstacles(waiters, HostThreads(blocked, CALLS, {}), now)]

    assert found(0, COPIER) == found(1.9, COPIER) == []
    assert found(2, READER, FAULT, COPIER) == [COPIER]
    assert found(2.5, COPIER, WRITER) == [WRITER]
    assert found(3, COPIER, WRITER) == []
    assert found(5.9, FAULT, blocked=(RENAME, PAGE_WRITE)) == []
    assert found(6, FAULT, blocked=(RENAME, PAGE_WRITE)) == [FAULT]
    assert found(7, READER, blocked=(PAGE_WRITE,)) == found(99, READER, blocked=(PAGE_WRITE,)) == []


def test_a_thread_that_is_closing_fails_only_the_writers_of_files_that_are_flushed():
    stuck = StuckThreads()
    unrelated = Waiter(9, 0, Waits.WRITE, KernelLocks(5, inode=True))
    # The system call of a killed thread is still the one that the signal interrupted.
    closing = Sleep(12, b"", b"fuse_flush", False)
    host = HostThreads([closing], {**CALLS, 12: SystemCall(b"1")}, {}, flushed=FILE | TARGET)

    def found(now: float) -> list[Waiter]:
        return [it.waiter for it in stuck.obstacles([WRITER, READER, COPIER, unrelated], host, now)]

    assert found(0) == found(1.9) == []
    assert found(2) == [WRITER, COPIER]
