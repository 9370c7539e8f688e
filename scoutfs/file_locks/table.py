"""Table of file locks and their waiters, following the semantics of Linux.  Pure.

As in Linux, only held locks can block a request; waiting requests cannot.  Waiters are granted their locks in order of
arrival, and before any later request is considered.

That order ends where the waiters cost more than `TURN_STEPS` in one turn of the event loop.  The rest, and new
waiters, are checked in later turns.  So a request can overtake them, as it can overtake a waiter that Linux has woken.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from operator import attrgetter

from scoutfs.file_locks.intervals import Intervals
from scoutfs.format.file_locks import EXCLUSIVE, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

DEADLOCK_STEPS = 20_000
"""Number of comparisons after which deadlock detection gives up.  Linux similarly gives up after ten owners."""
TURN_STEPS = 40_000
"""Number of comparisons after which no more waiters are checked until `LockTable.resume`."""
FEW_OWNERS = 32
"""Number of owners of a file up to which all are searched, in the same order as in Linux.  With more, it is indexed."""

_LOCKS_PER_OWNER = 16
"""Number of locks that the index passes in the time that the search of one owner takes."""

_START = attrgetter("start")
_END = attrgetter("end")


class LockTable:
    """Locks on any number of files.  Methods that change the table return the answers to all requests that complete.

    held: held locks by inode and owner, sorted by offset
    waiting: waiting requests by inode and (rid, request ID), oldest first
    usage: number of held locks by user ID
    effort: estimate of the comparisons made for waiters.  Unless it is 0, call `resume` in the event loop's next turn.
    """

    def __init__(self) -> None:
        self.held: dict[int, dict[Owner, list[Lock]]] = {}
        self.waiting: dict[int, dict[tuple[int, int], FileLockMessage]] = {}
        self.usage = Counter[int]()
        self.effort = 0
        self._woken: dict[tuple[int, int], FileLockMessage] = {}
        """Waiters that may no longer be blocked, by (rid, request ID)."""
        self._unsearched: dict[tuple[int, int], FileLockMessage] = {}
        """Waiters whose search for a deadlock has yet to run, by (rid, request ID)."""
        self._exclusive: dict[tuple[int, Owner], list[Lock]] = {}
        """Cache of the exclusive locks in `held`, by (inode, owner).  An entry is dropped when those locks change."""
        self._blockers: dict[tuple[int, int], Owner] = {}
        """Owner that most recently blocked each waiter, by the waiter's (rid, request ID)."""
        self._indexes: dict[int, Intervals] = {}
        """Index of each file that has had more than `FEW_OWNERS` since it was last free of locks."""

    def execute(self, request: FileLockMessage) -> list[FileLockMessage]:
        """Execute a TRY, WAIT, TEST or CANCEL request.

        Returns the answer to the request, followed by the answers to any waiters that it has unblocked.  A request
        that has to wait gets no answer yet, and a CANCEL gets one only if it finds its request still waiting.
        """
        op = request.op
        lock = request.lock
        if op is Op.CANCEL:
            return [answer(request, Result.EINTR)] if self._dequeue(request) else []
        if op is Op.TEST:
            return [answer(request._replace(lock=self._test(lock)))]
        if self.postpones(request):
            self._woken[_key(request)] = request
        elif not any(self.conflicts(lock)):
            if lock.ino in self.waiting and any(held.mode != lock.mode for held in self.within(lock)):
                self._wake(lock.ino)
            self.put(lock)
            return [answer(request), *self._check_waiters()]
        if op is Op.TRY:
            return [answer(request, Result.EAGAIN)]
        self.enqueue(request)
        self._unsearched[_key(request)] = request
        return self._check_waiters()

    def postpones(self, request: FileLockMessage) -> bool:
        """Return True if a request would become a waiter without a check, because this turn has cost enough."""
        return self.effort >= TURN_STEPS and request.op is Op.WAIT and not request.is_unlock

    def resume(self) -> list[FileLockMessage]:
        """Begin a new turn, and continue to check the waiters."""
        self.effort = 0
        return self._check_waiters()

    def is_checked(self, request: FileLockMessage) -> bool:
        """Return True if a waiter is known to be blocked, and has been searched for a deadlock."""
        return _key(request) not in self._woken and _key(request) not in self._unsearched

    def of_file(self, ino: int) -> list[Lock]:
        """Return all locks that are held on a file."""
        return [lock for locks in self.held.get(ino, {}).values() for lock in locks]

    def of_owner(self, lock: Lock) -> list[Lock]:
        """Return the locks that the owner of `lock` holds on the same file."""
        return self.held.get(lock.ino, {}).get(lock.owner, [])

    def conflicts(self, lock: Lock) -> Iterator[Lock]:
        """Yield the locks that block `lock`, but only the first conflicting lock of each owner."""
        if lock.mode == UNLOCKED:
            return
        owners = self.held.get(lock.ino, {})
        rivals: Iterable[Owner] = owners
        if len(owners) > FEW_OWNERS:
            own = len(self.of_owner(lock))  # the index passes these too
            self.effort += own
            if len(owners) * _LOCKS_PER_OWNER > own:
                if lock.ino not in self._indexes:
                    self._indexes[lock.ino] = Intervals(self.of_file(lock.ino))
                rivals = self._indexes[lock.ino].rivals(lock)
        for owner in rivals:
            if (held := self._conflict(lock, owner)) is not None:
                yield held

    def overlaps(self, lock: Lock) -> bool:
        """Return True if the owner of `lock` already holds a lock on any part of its range."""
        return _first_within(self.of_owner(lock), lock) is not None

    def within(self, lock: Lock) -> list[Lock]:
        """Return the locks of the owner of `lock` that overlap its range."""
        locks = self.of_owner(lock)
        return locks[bisect_left(locks, lock.start, key=_END) : bisect_right(locks, lock.end, key=_START)]

    def deadlocks(self, lock: Lock, requests: Iterable[FileLockMessage]) -> bool:
        """Return True if waiting for `lock` would deadlock, given the other pending `requests`.

        As in Linux, only waits for POSIX locks count, because any thread can release a flock or OFD lock.
        """
        if lock.owner.is_flock or lock.is_ofd or self._find_blocker(lock) is None:
            return False
        wanted: dict[Owner, list[Lock]] = {}
        for request in requests:
            self.effort += 1
            if request.op is Op.WAIT and not request.lock.is_ofd:
                wanted.setdefault(request.lock.owner, []).append(request.lock)
        reached = [lock]
        steps = 0
        while reached and steps < DEADLOCK_STEPS:
            each = reached.pop()
            if self._conflict(each, lock.owner):
                return True
            steps += len(wanted) + 1
            self.effort += len(wanted) + 1
            for holder in [owner for owner in wanted if self._conflict(each, owner)]:
                reached += wanted.pop(holder)
        return False

    def put(self, lock: Lock) -> None:
        """Lock or unlock a range without checking for conflicts, splitting or merging the owner's existing locks."""
        owners = self.held.setdefault(lock.ino, {})
        locks = owners.setdefault(lock.owner, [])
        self._exclusive.pop((lock.ino, lock.owner), None)
        # The owner's locks that overlap the range or are adjacent to it.
        touched = slice(bisect_left(locks, lock.start - 1, key=_END), bisect_right(locks, lock.end + 1, key=_START))
        before: list[Lock] = []
        after: list[Lock] = []
        start = lock.start
        end = lock.end
        for old in locks[touched]:
            if old.mode == lock.mode:
                start = min(start, old.start)
                end = max(end, old.end)
                self.count(old.uid, -1)
            else:
                if old.start < lock.start:
                    before.append(old._replace(end=min(old.end, lock.start - 1)))
                if old.end > lock.end:
                    after.append(old._replace(start=max(old.start, lock.end + 1)))
                remaining_parts = (old.start < lock.start) + (old.end > lock.end)
                self.count(old.uid, remaining_parts - 1)
        if lock.mode != UNLOCKED:
            before.append(lock if (start, end) == (lock.start, lock.end) else lock._replace(start=start, end=end))
            self.count(lock.uid, 1)
        if lock.ino in self._indexes:
            self._indexes[lock.ino].replace(locks[touched], before + after)
        locks[touched] = before + after
        if not locks:
            del owners[lock.owner]
        if not owners:
            del self.held[lock.ino]
            self._indexes.pop(lock.ino, None)

    def enqueue(self, request: FileLockMessage) -> None:
        """Add a waiter without checking for conflicts or deadlocks."""
        self.waiting.setdefault(request.lock.ino, {})[_key(request)] = request

    def drop_waiters(self, ino: int) -> None:
        """Remove all waiters on a file, without answering them."""
        for request in list(self.waiting.get(ino, {}).values()):
            self._dequeue(request)

    def remove(self, rid: int, inos: Iterable[int]) -> list[FileLockMessage]:
        """Remove a node's locks and waiters on the given files, and return the answers to the unblocked waiters."""
        for ino in inos:
            for request in [each for key, each in self.waiting.get(ino, {}).items() if key[0] == rid]:
                self._dequeue(request)
            for owner in [owner for owner in self.held.get(ino, ()) if owner.rid == rid]:
                self.put(Lock(ino, owner))
            self._wake(ino)
        return self._check_waiters()

    def count(self, uid: int, change: int) -> None:
        """Adjust the number of locks that are charged to a user."""
        self.usage[uid] += change
        if not self.usage[uid]:
            self.usage.pop(uid)

    def _test(self, lock: Lock) -> Lock:
        """Return the result of F_GETLK.  With mode UNLOCKED, F_OFD_GETLK looks for the caller's own lock instead."""
        found = _first_within(self.of_owner(lock), lock) if lock.mode == UNLOCKED else next(self.conflicts(lock), None)
        if found is None:
            found = lock._replace(mode=UNLOCKED)
        # A PID from another node would be meaningless to the caller.
        return found._replace(owner=lock.owner, pid=found.pid if found.owner.rid == lock.owner.rid else 0)

    def _conflict(self, lock: Lock, owner: Owner) -> Lock | None:
        """Return the first lock of `owner` that conflicts with `lock`, or None if there is none."""
        locks = self.held.get(lock.ino, {}).get(owner)
        if not locks or owner == lock.owner or owner.is_flock != lock.owner.is_flock:
            return None
        if lock.mode != EXCLUSIVE:
            if (lock.ino, owner) not in self._exclusive:
                self._exclusive[lock.ino, owner] = [held for held in locks if held.mode == EXCLUSIVE]
            locks = self._exclusive[lock.ino, owner]
        return _first_within(locks, lock)

    def _is_blocked(self, key: tuple[int, int], lock: Lock) -> bool:
        """Return True if a waiter is still blocked.  This runs for all waiters of a file whenever its locks change."""
        self.effort += 1
        if key in self._blockers and self._conflict(lock, self._blockers[key]):
            return True
        blocker = self._find_blocker(lock)
        if blocker is not None:
            self._blockers[key] = blocker.owner
        return blocker is not None

    def _find_blocker(self, lock: Lock) -> Lock | None:
        self.effort += FEW_OWNERS
        return next(self.conflicts(lock), None)

    def _wake(self, ino: int) -> None:
        self._woken.update(self.waiting.get(ino, {}))

    def _check_waiters(self) -> list[FileLockMessage]:
        """Answer the waiters that are no longer blocked or would deadlock, as far as this turn allows."""
        answers = []
        while self._woken and self.effort < TURN_STEPS:
            key = next(iter(self._woken))
            request = self._woken.pop(key)
            if not self._is_blocked(key, request.lock):
                self._dequeue(request)
                # This grant may downgrade one of the owner's locks, which could unblock an earlier waiter.
                if self.of_owner(request.lock):
                    self._wake(request.lock.ino)
                self.put(request.lock)
                answers.append(answer(request))
        while self._unsearched and self.effort < TURN_STEPS:
            _, request = self._unsearched.popitem()  # the newest request of a cycle is the one that closed it
            others = (each for file in self.waiting.values() for each in file.values() if each is not request)
            if self.deadlocks(request.lock, others):
                self._dequeue(request)
                answers.append(answer(request, Result.EDEADLK))
        return answers

    def _dequeue(self, request: FileLockMessage) -> bool:
        key = _key(request)
        waiters = self.waiting.get(request.lock.ino, {})
        self._blockers.pop(key, None)
        self._woken.pop(key, None)
        self._unsearched.pop(key, None)
        found = waiters.pop(key, None)
        if not waiters:
            self.waiting.pop(request.lock.ino, None)
        return found is not None


def answer(request: FileLockMessage, result: Result = Result.OK) -> FileLockMessage:
    """Build the ANSWER message for a request."""
    return FileLockMessage(Op.ANSWER, request.lock, request.id, result)


def _key(request: FileLockMessage) -> tuple[int, int]:
    return request.lock.owner.rid, request.id


def _first_within(locks: list[Lock], wanted: Lock) -> Lock | None:
    """Return the first lock in one owner's sorted list that overlaps `wanted`, or None if there is none."""
    at = bisect_left(locks, wanted.start, key=_END)
    return locks[at] if at < len(locks) and locks[at].start <= wanted.end else None
