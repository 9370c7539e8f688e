"""Table of file locks and their waiters, with the rules of Linux.  Pure.

As in Linux, only held locks stand in the way of a request.  Waiters get a lock in the order of their arrival, and
before any later request.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from operator import attrgetter

from scoutfs.format.file_locks import EXCLUSIVE, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

DEADLOCK_STEPS = 20_000
"""Number of comparisons after which the search for a deadlock gives up, as that of Linux does after ten owners."""

_START, _END = attrgetter("start"), attrgetter("end")


class LockTable:
    """Locks of any number of files.  The methods that change them return the answers to requests that have ended.

    held: by inode and owner, the locks in the order of their bytes
    waiting: by inode, and by rid and id, the requests that wait; the oldest first
    usage: number of held locks by user
    """

    def __init__(self) -> None:
        self.held: dict[int, dict[Owner, list[Lock]]] = {}
        self.waiting: dict[int, dict[tuple[int, int], FileLockMessage]] = {}
        self.usage = Counter[int]()
        self._exclusive: dict[tuple[int, Owner], list[Lock]] = {}
        """By inode and owner, the exclusive ones among `held`, unless they have changed since they were needed."""
        self._blockers: dict[tuple[int, int], Owner] = {}
        """By rid and id of a waiter, the owner that excluded it last."""

    def execute(self, request: FileLockMessage) -> list[FileLockMessage]:
        """Handle TRY, WAIT, TEST or CANCEL."""
        op, lock = request.op, request.lock
        if op is Op.CANCEL:
            return [answer(request, Result.EINTR)] if self._dequeue(request) else []
        if op is Op.TEST:
            return [answer(request._replace(lock=self._test(lock)))]
        if not any(self.conflicts(lock)):
            self.put(lock)
            return [answer(request), *self._grant(lock.ino)]
        if op is Op.TRY:
            return [answer(request, Result.EAGAIN)]
        if self.deadlocks(lock, (each for file in self.waiting.values() for each in file.values())):
            return [answer(request, Result.EDEADLK)]
        self.enqueue(request)
        return []

    def of_file(self, ino: int) -> list[Lock]:
        """Return the locks of a file."""
        return [lock for locks in self.held.get(ino, {}).values() for lock in locks]

    def of_owner(self, lock: Lock) -> list[Lock]:
        """Return the locks with the file and the owner of `lock`."""
        return self.held.get(lock.ino, {}).get(lock.owner, [])

    def conflicts(self, lock: Lock) -> Iterator[Lock]:
        """Yield the first lock of each other owner that excludes `lock`."""
        if lock.mode == UNLOCKED:
            return
        for owner in self.held.get(lock.ino, ()):
            if (held := self._conflict(lock, owner)) is not None:
                yield held

    def overlaps(self, lock: Lock) -> bool:
        """Return True if the owner of `lock` holds any of its bytes."""
        return _first_within(self.of_owner(lock), lock) is not None

    def deadlocks(self, lock: Lock, requests: Iterable[FileLockMessage]) -> bool:
        """Return True if the owner of `lock` would wait for itself, given other requests.

        As in Linux only the waits for POSIX locks count: any thread may release the lock of an open file.
        """
        if lock.owner.is_flock or lock.is_ofd or not any(self.conflicts(lock)):
            return False
        wanted: dict[Owner, list[Lock]] = {}
        for request in requests:
            if request.op is Op.WAIT and not request.lock.is_ofd:
                wanted.setdefault(request.lock.owner, []).append(request.lock)
        reached, steps = [lock], 0
        while reached and steps < DEADLOCK_STEPS:
            if self._conflict(each := reached.pop(), lock.owner):
                return True
            steps += len(wanted) + 1
            for holder in [owner for owner in wanted if self._conflict(each, owner)]:
                reached += wanted.pop(holder)
        return False

    def put(self, lock: Lock) -> None:
        """Give a range its mode, without a check: split the other locks of the owner, and merge those of that mode."""
        owners = self.held.setdefault(lock.ino, {})
        locks = owners.setdefault(lock.owner, [])
        self._exclusive.pop((lock.ino, lock.owner), None)
        touched = slice(bisect_left(locks, lock.start - 1, key=_END), bisect_right(locks, lock.end + 1, key=_START))
        before, after, start, end = [], [], lock.start, lock.end
        for old in locks[touched]:
            if old.mode == lock.mode:
                start, end = min(start, old.start), max(end, old.end)
                self.count(old.uid, -1)
            else:
                if old.start < lock.start:
                    before.append(old._replace(end=min(old.end, lock.start - 1)))
                if old.end > lock.end:
                    after.append(old._replace(start=max(old.start, lock.end + 1)))
                self.count(old.uid, (old.start < lock.start) + (old.end > lock.end) - 1)
        if lock.mode != UNLOCKED:
            before.append(lock if (start, end) == (lock.start, lock.end) else lock._replace(start=start, end=end))
            self.count(lock.uid, 1)
        locks[touched] = before + after
        if not locks:
            del owners[lock.owner]
        if not owners:
            del self.held[lock.ino]

    def enqueue(self, request: FileLockMessage) -> None:
        """Add a waiter, without a check."""
        self.waiting.setdefault(request.lock.ino, {})[request.lock.owner.rid, request.id] = request

    def take_waiters(self, ino: int) -> list[FileLockMessage]:
        """Remove the waiters of a file without an answer, and return them."""
        waiters = list(self.waiting.get(ino, {}).values())
        for request in waiters:
            self._dequeue(request)
        return waiters

    def remove(self, rid: int, inos: Iterable[int]) -> list[FileLockMessage]:
        """Remove the locks and waiters that a mount has on some files."""
        answers = []
        for ino in inos:
            for request in [each for key, each in self.waiting.get(ino, {}).items() if key[0] == rid]:
                self._dequeue(request)
            for owner in [owner for owner in self.held.get(ino, ()) if owner.rid == rid]:
                self.put(Lock(ino, owner))
            answers += self._grant(ino)
        return answers

    def count(self, uid: int, change: int) -> None:
        """Change the usage of a user."""
        self.usage[uid] += change
        if not self.usage[uid]:
            self.usage.pop(uid)

    def _test(self, lock: Lock) -> Lock:
        """Return the result of F_GETLK; for the mode UNLOCKED, F_OFD_GETLK looks for a lock of the caller."""
        found = _first_within(self.of_owner(lock), lock) if lock.mode == UNLOCKED else next(self.conflicts(lock), None)
        found = found or lock._replace(mode=UNLOCKED)
        # a process of another host has no number here
        return found._replace(owner=lock.owner, pid=found.pid if found.owner.rid == lock.owner.rid else 0)

    def _conflict(self, lock: Lock, owner: Owner) -> Lock | None:
        """Return the first lock of an owner that excludes `lock`."""
        locks = self.held.get(lock.ino, {}).get(owner)
        if not locks or owner == lock.owner or owner.is_flock != lock.owner.is_flock:
            return None
        if lock.mode != EXCLUSIVE:
            if (lock.ino, owner) not in self._exclusive:
                self._exclusive[lock.ino, owner] = [held for held in locks if held.mode == EXCLUSIVE]
            locks = self._exclusive[lock.ino, owner]
        return _first_within(locks, lock)

    def _is_blocked(self, key: tuple[int, int], lock: Lock, likely: set[Owner]) -> bool:
        """Return True if a waiter has to go on waiting.  Each change of a file asks this for all its waiters.

        likely: owners that have become the blockers of other waiters; they are tried first, and a new one is added
        """
        if key in self._blockers and self._conflict(lock, self._blockers[key]):
            return True
        for owner in chain(likely, self.held.get(lock.ino, ())):
            if self._conflict(lock, owner):
                self._blockers[key] = owner
                likely.add(owner)
                return True
        return False

    def _grant(self, ino: int) -> list[FileLockMessage]:
        answers, again, likely = [], ino in self.waiting, set[Owner]()
        while again:
            again = False
            for key, request in list(self.waiting.get(ino, {}).items()):
                if not self._is_blocked(key, request.lock, likely):
                    # a lock that becomes shared may admit an earlier waiter
                    again |= bool(self.of_owner(request.lock))
                    self._dequeue(request)
                    self.put(request.lock)
                    answers.append(answer(request))
        return answers

    def _dequeue(self, request: FileLockMessage) -> bool:
        waiters = self.waiting.get(request.lock.ino, {})
        self._blockers.pop((request.lock.owner.rid, request.id), None)
        found = waiters.pop((request.lock.owner.rid, request.id), None)
        if not waiters:
            self.waiting.pop(request.lock.ino, None)
        return found is not None


def answer(request: FileLockMessage, result: Result = Result.OK) -> FileLockMessage:
    """Return the answer to a request."""
    return FileLockMessage(Op.ANSWER, request.lock, request.id, result)


def _first_within(locks: list[Lock], wanted: Lock) -> Lock | None:
    """Return the first of the sorted locks of one owner that has bytes of `wanted`."""
    at = bisect_left(locks, wanted.start, key=_END)
    return locks[at] if at < len(locks) and locks[at].start <= wanted.end else None
