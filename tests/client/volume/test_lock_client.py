"""Locks of a mount: tasks, grants and invalidations in every possible order (spec 05 §2)."""

import errno

import pytest

from scoutfs.client.volume.lock_client import (
    RELEASES_MAX,
    Answer,
    Ask,
    Deadlock,
    Downgrade,
    Holder,
    LockClient,
    Ready,
)
from scoutfs.files.store import ORPHAN_LOCK, RENAME_LOCK, LockRequest, inode_request
from scoutfs.format.keys import Key
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import NO_KEY, LockMessage
from scoutfs.network.session import UNANSWERED_MAX, PeerRequest, SessionError

NULL, READ, WRITE, WRITE_ONLY = LockMode
LOCK = inode_request(5)
KEY, END = LOCK.start, LOCK.end


class Mount:
    """Lock client of a mount; the test sends the messages of the server, and numbers the requests."""

    def __init__(self, idle_count: int = 1000) -> None:
        self.locks = LockClient(idle_count)
        self.requests = 0

    def take(self, mode: LockMode, lock=LOCK, holder: Holder | None = None):
        """Request a lock for a task; return the holder and the actions."""
        holder = holder or Holder()
        return holder, self.locks.take(holder, lock._replace(mode=mode))

    def grant(self, old: LockMode, new: LockMode, write_seq: int = 0, key: bytes = KEY):
        return self.locks.granted(LockMessage(key, old, new, write_seq))

    def invalidate(self, old: LockMode, new: LockMode, key: bytes = KEY, epoch: int = 1):
        self.requests += 1
        request = PeerRequest(Command.LOCK, self.requests, b"", epoch)
        return self.locks.invalidate(request, LockMessage(key, old, new))

    def answer(self, number: int, old: LockMode, new: LockMode, epoch: int = 1) -> Answer:
        return Answer(PeerRequest(Command.LOCK, number, b"", epoch), LockMessage(KEY, old, new))

    def has(self, mode: LockMode, lock=LOCK) -> None:
        """Take and release a lock, so that the mount keeps it."""
        holder, _ = self.take(mode, lock)
        self.grant(NULL, mode, 7 if mode != READ else 0, lock.start)
        self.locks.release(holder)

    def mode(self, key: bytes = KEY) -> LockMode | None:
        return next((lock.mode for lock in self.locks.infos() if lock.start == key), None)


def ask(old: LockMode, new: LockMode, key: bytes = KEY) -> Ask:
    return Ask(LockMessage(key, old, new))


def is_free(mount: Mount, request: LockRequest, known_gen: int) -> bool:
    """Return True if a lock can be used without blocking, with the items known that are as old as `known_gen`."""
    return mount.locks.use_briefly(request, known_gen)


def test_a_lock_is_requested_once_and_kept() -> None:
    mount = Mount()
    first, actions = mount.take(READ)
    assert actions == [ask(NULL, READ)]
    second, actions = mount.take(READ)
    assert actions == []
    assert mount.grant(NULL, READ) == [Ready(first), Ready(second)]
    assert first.holds(LOCK._replace(mode=READ))
    assert not first.holds(LOCK)
    assert mount.locks.release(first) == mount.locks.release(second) == []
    third, actions = mount.take(READ)
    assert actions == []
    assert third.waiting is None


@pytest.mark.parametrize(
    ("held", "wanted", "served"),
    [(WRITE, READ, True), (READ, WRITE, False), (WRITE, WRITE_ONLY, False), (WRITE_ONLY, READ, False)],
)
def test_modes_that_include_others(held: LockMode, wanted: LockMode, served: bool) -> None:
    mount = Mount()
    mount.has(held)
    holder, actions = mount.take(wanted)
    assert (holder.waiting is None) == served
    assert actions == ([] if served else [ask(held, wanted)])


def test_a_lock_upgraded_last_time_is_requested_directly_in_write_mode() -> None:
    mount = Mount()
    mount.has(READ)
    writer, _ = mount.take(WRITE)
    mount.grant(READ, WRITE, 5)
    mount.locks.release(writer)
    mount.invalidate(WRITE, NULL)
    mount.locks.downgraded(KEY)
    reader, actions = mount.take(READ)
    assert actions == [ask(NULL, WRITE)]
    assert mount.grant(NULL, WRITE, 6) == [Ready(reader)]
    mount.locks.release(reader)
    mount.invalidate(WRITE, NULL)
    mount.locks.downgraded(KEY)
    assert mount.take(READ)[1] == [ask(NULL, READ)], "nothing was written the last time"


@pytest.mark.parametrize("is_free", [False, True])
def test_any_write_keeps_the_lock_being_requested_in_write_mode(is_free: bool) -> None:
    mount = Mount()
    mount.has(READ)
    writer, _ = mount.take(WRITE)
    mount.grant(READ, WRITE, 5)
    mount.locks.release(writer)
    for seq in (6, 7):
        mount.invalidate(WRITE, NULL)
        mount.locks.downgraded(KEY)
        reader, actions = mount.take(READ)
        assert actions == [ask(NULL, WRITE)]
        mount.grant(NULL, WRITE, seq)
        mount.locks.release(reader)
        if is_free:
            assert mount.locks.use_briefly(LOCK, 99)
        else:
            mount.locks.release(mount.take(WRITE)[0])


def test_the_generation_changes_if_other_nodes_may_have_written() -> None:
    """Spec 05 §2.6, T6."""
    mount = Mount()
    mount.has(READ)
    assert mount.locks.refresh_gen(KEY) == 1
    holder, _ = mount.take(WRITE)
    mount.grant(READ, WRITE, 5)
    assert (mount.locks.refresh_gen(KEY), mount.locks.write_seq(KEY)) == (1, 5)
    mount.locks.release(holder)
    mount.invalidate(WRITE, READ)
    mount.locks.downgraded(KEY)
    assert mount.locks.refresh_gen(KEY) == 1
    mount.has(WRITE_ONLY, ORPHAN_LOCK)
    assert mount.locks.refresh_gen(ORPHAN_LOCK.start) == 0
    mount.invalidate(READ, NULL)
    assert mount.locks.refresh_gen(KEY) == 0
    mount.locks.downgraded(KEY)
    mount.has(READ)
    assert mount.locks.refresh_gen(KEY) == 2


def test_r1_a_lock_is_released_during_a_request_for_a_higher_mode() -> None:
    mount = Mount()
    mount.has(READ)
    holder, _ = mount.take(WRITE)
    assert mount.invalidate(READ, NULL) == [Downgrade(KEY, END, READ, NULL)]
    assert mount.locks.downgraded(KEY) == [mount.answer(1, READ, NULL)]
    assert mount.grant(NULL, WRITE, 9) == [Ready(holder)]
    assert mount.locks.refresh_gen(KEY) == 2


def test_r2_an_invalidation_after_a_grant_finds_the_lock_in_use() -> None:
    mount = Mount()
    holder, _ = mount.take(WRITE)
    mount.grant(NULL, WRITE, 9)
    assert mount.invalidate(WRITE, READ) == []
    assert mount.mode() == WRITE
    assert mount.locks.release(holder) == [Downgrade(KEY, END, WRITE, READ)]
    assert mount.mode() == READ, "lowered before anything is done"


def test_r3_a_lock_can_be_used_until_its_release_is_confirmed() -> None:
    mount = Mount()
    mount.has(READ)
    assert mount.locks._return_lock(KEY) == [ask(READ, NULL)]
    reader, actions = mount.take(READ)
    assert (reader.waiting, actions) == (None, [])
    writer, actions = mount.take(WRITE)
    assert actions == [], "one request at a time"
    assert mount.invalidate(READ, NULL) == []
    assert mount.locks.release(reader) == [Downgrade(KEY, END, READ, NULL)]
    assert mount.locks.downgraded(KEY) == [mount.answer(1, READ, NULL)]
    assert mount.grant(NULL, NULL) == [ask(NULL, WRITE)]
    assert mount.grant(NULL, WRITE, 3) == [Ready(writer)]


def test_r4_an_invalidation_of_a_lock_that_is_being_released() -> None:
    mount = Mount()
    mount.has(READ)
    mount.locks._return_lock(KEY)
    mount.invalidate(READ, NULL)
    mount.locks.downgraded(KEY)
    assert mount.grant(NULL, NULL) == []
    assert len(mount.locks) == 0


def test_r5_invalidations_are_answered_one_by_one() -> None:
    mount = Mount()
    mount.has(WRITE)
    assert mount.invalidate(WRITE, READ) == [Downgrade(KEY, END, WRITE, READ)]
    assert mount.invalidate(WRITE, NULL) == []
    assert mount.locks.downgraded(KEY) == [mount.answer(1, WRITE, READ), Downgrade(KEY, END, READ, NULL)]
    assert mount.invalidate(WRITE, NULL) == []
    assert mount.locks.downgraded(KEY) == [mount.answer(2, WRITE, NULL), mount.answer(3, WRITE, NULL)]
    assert len(mount.locks) == 0


def test_r6_an_invalidation_of_an_unknown_lock_is_answered_immediately() -> None:
    mount = Mount()
    assert mount.invalidate(WRITE, NULL) == [mount.answer(1, WRITE, NULL)]


def test_r7_a_new_server_receives_the_old_mode_during_a_downgrade() -> None:
    mount = Mount()
    mount.has(WRITE)
    mount.invalidate(WRITE, NULL)
    assert mount.locks.held_from(NO_KEY) == [LockMessage(KEY, WRITE, WRITE, 7)]
    mount.locks.downgraded(KEY)
    assert mount.locks.held_from(NO_KEY) == []


def test_r8_a_new_server_grants_a_lock_during_a_downgrade_for_the_old_one() -> None:
    mount = Mount()
    mount.has(READ)
    assert mount.invalidate(READ, NULL, epoch=1) == [Downgrade(KEY, END, READ, NULL)]
    holder, actions = mount.take(WRITE)
    assert actions == [ask(NULL, WRITE)]
    assert mount.locks.server_changed() == []
    assert mount.locks.held_from(NO_KEY)[0].new_mode == READ
    assert mount.grant(READ, WRITE, 8) == [], "what is known must be forgotten first"
    assert mount.locks.held_from(NO_KEY)[0].new_mode == WRITE, "should the server change once more"
    # the answer has the epoch of the old server: the session does not send it
    assert mount.locks.downgraded(KEY) == [mount.answer(1, READ, NULL, epoch=1), Ready(holder)]
    assert mount.locks.refresh_gen(KEY) == 2


def test_r8_invalidations_of_the_old_server_are_dropped() -> None:
    mount = Mount()
    reader, _ = mount.take(READ)
    mount.grant(NULL, READ)
    assert mount.invalidate(READ, NULL) == []
    late, actions = mount.take(READ)
    assert late.waiting is not None
    assert actions == [], "it waits until the lock is gone, and then asks"
    assert mount.locks.server_changed() == [Ready(late)]
    assert mount.locks.release(reader) == []
    assert mount.mode() == READ


def test_r8_a_server_that_assumes_a_higher_mode() -> None:
    mount = Mount()
    mount.has(READ)
    assert mount.invalidate(WRITE, READ) == [mount.answer(1, WRITE, READ)]
    assert mount.mode() == READ
    mount.has(WRITE_ONLY, ORPHAN_LOCK)
    (lower,) = mount.invalidate(WRITE, READ, ORPHAN_LOCK.start)
    assert lower == Downgrade(ORPHAN_LOCK.start, ORPHAN_LOCK.end, WRITE_ONLY, NULL)


def test_r9_a_downgrade_to_null_during_a_request() -> None:
    mount = Mount()
    holder, _ = mount.take(WRITE)
    assert mount.invalidate(NULL, NULL) == [mount.answer(1, NULL, NULL)]
    assert mount.grant(NULL, WRITE, 4) == [Ready(holder)]


def test_r10_the_write_seq_of_the_second_grant_is_used() -> None:
    mount = Mount()
    mount.take(WRITE)
    mount.locks.server_changed()
    mount.grant(NULL, WRITE, 31)
    assert mount.locks.write_seq(KEY) == 31


def test_readers_are_admitted_during_a_downgrade_to_read() -> None:
    mount = Mount()
    mount.has(WRITE)
    reader, _ = mount.take(READ)
    assert mount.invalidate(WRITE, READ) == [Downgrade(KEY, END, WRITE, READ)], "a reader is not in the way"
    another, _ = mount.take(READ)
    assert another.waiting is None
    assert mount.locks.release(reader) == []
    writer, actions = mount.take(WRITE)
    assert actions == [ask(READ, WRITE)]
    assert mount.locks.downgraded(KEY) == [mount.answer(1, WRITE, READ)]
    assert writer.waiting is not None


def test_a_stream_of_short_uses_does_not_block_a_revocation() -> None:
    mount = Mount()
    first, _ = mount.take(WRITE)
    mount.grant(NULL, WRITE, 4)
    mount.invalidate(WRITE, NULL)
    second, _ = mount.take(WRITE)
    assert second.waiting is not None
    assert mount.locks.release(first) == [Downgrade(KEY, END, WRITE, NULL)]
    assert mount.locks.downgraded(KEY) == [mount.answer(1, WRITE, NULL), ask(NULL, WRITE)]


def test_a_lock_is_available_without_waiting_until_it_is_revoked() -> None:
    mount = Mount()
    assert not is_free(mount, LOCK, 1)
    mount.has(READ)
    read = LOCK._replace(mode=READ)
    assert is_free(mount, read, mount.locks.refresh_gen(KEY))
    assert not is_free(mount, read, 0), "the items under it are not known"
    assert not is_free(mount, LOCK, 1), "it is held for reading only"
    writer, _ = mount.take(WRITE)
    assert not is_free(mount, read, 1), "another task is waiting"
    mount.grant(READ, WRITE, 4)
    assert is_free(mount, read, 1)
    assert mount.locks.inode_gen(5 * 1024) == 1
    mount.invalidate(WRITE, NULL)
    assert not is_free(mount, read, 1), "the server wants it back"
    assert mount.locks.inode_gen(5 * 1024) == 0
    mount.locks.release(writer)
    assert not is_free(mount, read, 1)


def test_the_most_recently_used_locks_are_released_last() -> None:
    mount = Mount(idle_count=2)
    first, second, third = (inode_request(group) for group in range(3))
    mount.has(WRITE, first)
    mount.has(WRITE, second)
    assert is_free(mount, first, 2)
    _, actions = mount.take(WRITE, third)
    assert actions == [ask(WRITE, NULL, second.start), ask(NULL, WRITE, third.start)]


def test_a_cancelled_request_is_not_served() -> None:
    mount = Mount()
    holder, _ = mount.take(WRITE)
    mount.locks.release(holder)
    assert mount.grant(NULL, WRITE, 4) == []
    assert mount.invalidate(WRITE, NULL) == [Downgrade(KEY, END, WRITE, NULL)]


@pytest.mark.parametrize("count", [0, 21, 22, 23, 45])
def test_a_new_server_receives_all_locks_in_batches(count: int) -> None:
    mount = Mount()
    locks = [inode_request(group, READ) for group in range(count)]
    for lock in reversed(locks):
        mount.has(READ, lock)
    mount.take(READ, RENAME_LOCK)  # waits, so that there is nothing to tell
    key, told, parts = NO_KEY, [], []
    while part := mount.locks.held_from(key):
        parts.append(len(part))
        told += part
        key = Key.from_sort_bytes(part[-1].key).increment().sort_bytes
    assert [lock.key for lock in told] == [lock.start for lock in locks]
    assert all(size == 22 for size in parts[:-1])
    assert all(size <= 22 for size in parts)


def test_the_least_recently_used_lock_is_released_when_there_are_too_many() -> None:
    mount = Mount(idle_count=3)
    for group in range(3):
        mount.has(READ, inode_request(group, READ))
    mount.locks.idle_count = 2
    _, actions = mount.take(READ, inode_request(1, READ))
    first = inode_request(0).start
    assert actions == [ask(READ, NULL, first)]
    mount.invalidate(READ, NULL, first)
    mount.locks.downgraded(first)
    mount.grant(NULL, NULL, key=first)
    assert len(mount.locks) == 2


def test_only_excess_locks_are_released_while_no_server_responds() -> None:
    """In the past, each use of a lock released one more lock, and a new server rejected so many requests."""
    mount = Mount(idle_count=10)
    locks = [inode_request(group, READ) for group in range(11)]
    for lock in locks[:10]:
        mount.has(READ, lock)
    asked = []
    for _ in range(20):
        holder, actions = mount.take(READ, locks[10])
        asked += [action for action in actions if action != ask(NULL, READ, locks[10].start)]
        mount.locks.release(holder)
    assert asked == [ask(READ, NULL, locks[0].start)]
    mount.grant(READ, NULL, key=locks[0].start)
    mount.grant(NULL, READ, key=locks[10].start)
    assert mount.take(READ, inode_request(11))[1] == [
        ask(READ, NULL, locks[1].start),
        ask(NULL, READ, inode_request(11).start),
    ]


def test_many_locks_are_released_gradually() -> None:
    mount = Mount(idle_count=2 * UNANSWERED_MAX)
    locks = [inode_request(group, READ) for group in range(2 * UNANSWERED_MAX)]
    for lock in locks:
        mount.has(READ, lock)
    mount.locks.idle_count = 32
    asked = []
    for _ in locks:
        holder, actions = mount.take(READ, locks[-1])
        asked += actions
        mount.locks.release(holder)
    assert len(asked) == RELEASES_MAX < UNANSWERED_MAX
    mount.grant(READ, NULL, key=locks[0].start)
    assert mount.take(READ, locks[-1])[1] == [ask(READ, NULL, locks[RELEASES_MAX].start)]


class Looked(dict):
    """Dictionary that counts how often it is iterated."""

    looks = 0

    def __iter__(self):
        self.looks += 1
        return super().__iter__()

    def items(self):
        self.looks += 1
        return super().items()


def test_a_new_server_receives_many_locks_in_time() -> None:
    """Recovery takes at most 30 s, or the mount is fenced: 100,000 locks need 4546 messages."""
    mount = Mount()
    locks = [inode_request(group, READ) for group in range(100)]
    for lock in locks:
        mount.has(READ, lock)
    known = mount.locks._locks = Looked(mount.locks._locks)
    for lost in (50, 80):  # before the first server has one of the locks, and before the second one has the other
        told, key = [], NO_KEY
        while part := mount.locks.held_from(key):
            if not told:
                mount.invalidate(READ, NULL, inode_request(lost).start)
                mount.locks.downgraded(inode_request(lost).start)
                locks.remove(inode_request(lost, READ))
            told += part
            key = Key.from_sort_bytes(part[-1].key).increment().sort_bytes
        assert [lock.key for lock in told] == [lock.start for lock in locks]
    assert known.looks == 2


def test_locks_out_of_order_are_refused() -> None:
    """Spec 05 §1.2."""
    mount = Mount()
    mount.has(WRITE)
    mount.has(WRITE_ONLY, ORPHAN_LOCK)
    holder, _ = mount.take(WRITE_ONLY, ORPHAN_LOCK)
    with pytest.raises(Deadlock) as refused:
        mount.take(WRITE, LOCK, holder)
    assert refused.value.errno == errno.EDEADLK
    holder, _ = mount.take(WRITE)
    with pytest.raises(Deadlock, match="was requested after"):
        mount.take(READ, LOCK, holder)
    holder.in_transaction = True
    with pytest.raises(Deadlock, match="in a transaction"):
        mount.take(WRITE_ONLY, ORPHAN_LOCK, holder)


def test_a_rename_locks_one_ancestor_at_a_time() -> None:
    mount = Mount()
    mount.has(WRITE, RENAME_LOCK)
    holder, _ = mount.take(WRITE, RENAME_LOCK)
    for group in (7, 3, 9):
        mount.has(READ, inode_request(group, READ))
        mount.take(READ, inode_request(group), holder)
        mount.locks.release_last(holder)
    assert [held.start for held in holder.held] == [RENAME_LOCK.start]


def test_taking_a_lock_without_a_request_to_the_server() -> None:
    mount = Mount()
    assert not mount.locks.try_take(Holder(), LOCK)
    mount.has(READ)
    assert mount.locks.try_take(Holder(), LOCK._replace(mode=READ))
    assert not mount.locks.try_take(Holder(), LOCK)


def test_lock_status_line_format() -> None:
    """Spec 05 §3.4."""
    mount = Mount()
    mount.take(READ)
    mount.grant(NULL, READ)
    mount.take(WRITE)
    (lock,) = mount.locks.infos()
    ones = 2**64 - 1
    assert str(lock) == (
        f"start 16.5120.0.0.0.0 end 16.6143.255.{ones}.{ones}.255 refresh_gen 1 mode 1 "
        "waiters: rd 0 wr 1 wo 0 users: rd 1 wr 0 wo 0"
    )


def test_an_unrequested_grant_closes_the_connection() -> None:
    with pytest.raises(SessionError):
        Mount().grant(NULL, READ)
