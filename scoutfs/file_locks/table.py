"""Table of file locks and their waiters, with the rules of Linux.  Pure.

As in Linux, only held locks stand in the way of a request.  Waiters get a lock in the order of their arrival, and
before any later request.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator

from scoutfs.format.file_locks import EXCLUSIVE, UNLOCKED, Lock, Message, Op, Owner, Result


class LockTable:
    """Locks of any number of files.  The methods that change them return the answers to requests that have ended.

    held: by inode and owner, the locks in the order of their bytes
    waiting: by inode, and by rid and id, the requests that wait; the oldest first
    usage: number of held locks by user
    """

    def __init__(self) -> None:
        self.held: dict[int, dict[Owner, list[Lock]]] = {}
        self.waiting: dict[int, dict[tuple[int, int], Message]] = {}
        self.usage = Counter[int]()

    def execute(self, request: Message) -> list[Message]:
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
        for owner, locks in self.held.get(lock.ino, {}).items():
            if owner != lock.owner and owner.is_flock == lock.owner.is_flock:
                for held in locks:
                    if held.start <= lock.end and lock.start <= held.end and EXCLUSIVE in (held.mode, lock.mode):
                        yield held
                        break

    def deadlocks(self, lock: Lock, requests: Iterable[Message]) -> bool:
        """Return True if the owner of `lock` would wait for itself, given other requests; never for flock(2)."""
        holders = [] if lock.owner.is_flock else [held.owner for held in self.conflicts(lock)]
        wanted: dict[Owner, list[Lock]] = {}
        for request in requests if holders else ():
            if request.op is Op.WAIT:
                wanted.setdefault(request.lock.owner, []).append(request.lock)
        while holders:
            if (holder := holders.pop()) == lock.owner:
                return True
            holders += [held.owner for each in wanted.pop(holder, ()) for held in self.conflicts(each)]
        return False

    def put(self, lock: Lock) -> None:
        """Give a range its mode, without a check: split the other locks of the owner, and merge those of that mode."""
        owners = self.held.setdefault(lock.ino, {})
        before, after, start, end = [], [], lock.start, lock.end
        for old in owners.get(lock.owner, ()):
            if old.end < lock.start - 1:
                before.append(old)
            elif old.start > lock.end + 1:
                after.append(old)
            elif old.mode == lock.mode:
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
        owners[lock.owner] = before + after
        if not owners[lock.owner]:
            del owners[lock.owner]
        if not owners:
            del self.held[lock.ino]

    def enqueue(self, request: Message) -> None:
        """Add a waiter, without a check."""
        self.waiting.setdefault(request.lock.ino, {})[request.lock.owner.rid, request.id] = request

    def remove(self, rid: int, inos: Iterable[int]) -> list[Message]:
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
        own = (held for held in self.of_owner(lock) if held.start <= lock.end and lock.start <= held.end)
        found = next(own if lock.mode == UNLOCKED else self.conflicts(lock), lock._replace(mode=UNLOCKED))
        # a process of another host has no number here
        return found._replace(owner=lock.owner, pid=found.pid if found.owner.rid == lock.owner.rid else 0)

    def _grant(self, ino: int) -> list[Message]:
        answers, again = [], ino in self.waiting
        while again:
            again = False
            for request in list(self.waiting.get(ino, {}).values()):
                if not any(self.conflicts(request.lock)):
                    # a lock that becomes shared may admit an earlier waiter
                    again |= bool(self.of_owner(request.lock))
                    self._dequeue(request)
                    self.put(request.lock)
                    answers.append(answer(request))
        return answers

    def _dequeue(self, request: Message) -> bool:
        waiters = self.waiting.get(request.lock.ino, {})
        found = waiters.pop((request.lock.owner.rid, request.id), None)
        if not waiters:
            self.waiting.pop(request.lock.ino, None)
        return found is not None


def answer(request: Message, result: Result = Result.OK) -> Message:
    """Return the answer to a request."""
    return Message(Op.ANSWER, request.lock, request.id, result)
