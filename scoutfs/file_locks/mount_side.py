"""File locks of one mount: requests, delegated files, and the report to a new server (spec 07 §8).  Pure."""

from __future__ import annotations

from collections.abc import Iterator

from scoutfs.file_locks.table import LockTable, answer
from scoutfs.format.block import FormatError
from scoutfs.format.file_locks import EXCLUSIVE, SHARED, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

USER_MAX = 16_384
"""Maximum number of locks and pending requests of one user on one mount."""
WAITER_WEIGHT = 16
"""Number of locks that a waiter counts for: each change of a file compares its waiters with its locks."""
MOUNT_MAX = 8 * USER_MAX
"""Number of those of all users, from which on only root gets more."""
DELEGATIONS_MAX = 4096
"""Maximum number of delegated files; the oldest one is returned first."""


class MountLocks:
    """Locks and requests of the mount `rid`.  The caller empties `outgoing` and `answers` after each call.

    table: the locks of this mount.  It decides for delegated files, and follows the answers of the server for others.
    outgoing: messages for the server
    answers: answers to requests
    is_served: False while the server lacks the extension, and before the first server
    """

    def __init__(self, rid: int) -> None:
        self.table = LockTable()
        self.outgoing: list[FileLockMessage] = []
        self.answers: list[FileLockMessage] = []
        self.is_served = False
        self._mount = Owner(rid)
        self._delegated: dict[int, None] = {}
        self._pending: dict[int, dict[int, FileLockMessage]] = {}
        """Requests without an answer, by inode and id."""
        self._cancelled: set[int] = set()
        self._last_id = 0
        self._told = LockTable()
        """Locks as the programs know them from the calls that have returned."""
        self._calls: dict[tuple[int, Owner], dict[int, Lock]] = {}
        """Calls that take a lock and have not ended, by inode and owner, and by id."""
        self._unsettled: set[int] = set()
        """Calls on whose bytes a killed call of their owner may have left a lock."""

    def request(self, op: Op, lock: Lock) -> FileLockMessage:
        """Start TRY, WAIT or TEST, and return the request.  `end` has to follow unless it is an unlock."""
        table = self.table
        if lock.owner.is_flock and lock.mode == EXCLUSIVE and any(it.mode == SHARED for it in table.of_owner(lock)):
            # as in Linux the shared lock goes first, so that two such conversions do not wait for each other
            self.request(Op.TRY, lock._replace(mode=UNLOCKED))
        self._last_id += 1
        request = FileLockMessage(op, lock, self._last_id)
        unlocks = lock.mode == UNLOCKED and op is not Op.TEST
        if (not self.is_served and not unlocks) or self._exceeds_limit(request):
            self.answers.append(answer(request, Result.ENOLCK))
            return request
        if unlocks:
            self._told.put(lock)
        elif op is not Op.TEST:
            self._calls.setdefault((lock.ino, lock.owner), {})[request.id] = lock
        if unlocks and lock.ino not in self._delegated:
            # The caller does not wait: before the server refuses a request of another mount, it pings this one.
            if self.is_served and self.involves(lock):
                self._start(request)
            table.put(lock)
            self.answers.append(answer(request))
        elif op is Op.WAIT and table.deadlocks(lock, self._requests()):
            self.answers.append(answer(request, Result.EDEADLK))
        else:
            self._start(request)
        return request

    def end(self, request: FileLockMessage, result: Result | None) -> None:
        """End a call with the result that its program gets; None if that is killed, which undoes the request."""
        lock = request.lock
        others = self._calls.get((lock.ino, lock.owner), {})
        if others.pop(request.id, None) is None:
            return
        if not others:
            del self._calls[lock.ino, lock.owner]
        if result is Result.OK:
            self._told.put(lock)
        if result is None or request.id in self._unsettled:
            self._unsettled.discard(request.id)
            self.cancel(request)
            self._restore(lock, others)

    def granted(self) -> list[Lock]:
        """Return the locks that programs have been granted and have not released, even if the node has lost them."""
        return [lock for ino in self._told.held for lock in self._told.of_file(ino)]

    def uses(self, ino: int) -> bool:
        """Return True if the mount has a lock on a file, or a pending request."""
        return ino in self.table.held or ino in self._pending

    def may_wait(self, lock: Lock) -> bool:
        """Return False if a request for `lock` is certain to be granted at once."""
        return lock.mode != UNLOCKED and (lock.ino not in self._delegated or any(self.table.conflicts(lock)))

    def involves(self, lock: Lock) -> bool:
        """Return True if the owner of `lock` holds some of its bytes, or may get a lock that it has given up on."""
        pending = self._pending.get(lock.ino, {}).values() if self._cancelled else ()
        has_given_up = any(each.lock.owner == lock.owner and each.id in self._cancelled for each in pending)
        return has_given_up or self.table.overlaps(lock) or self._told.overlaps(lock)

    def cancel(self, request: FileLockMessage) -> None:
        """End a request early.  Its answer tells whether it was granted before."""
        if request.id in self._pending.get(request.lock.ino, ()):
            self._cancelled.add(request.id)
            self._submit(request._replace(op=Op.CANCEL))

    def server_changed(self, *, is_served: bool) -> None:
        """Give up all delegations, and report to a new server.  Under one without the extension, held locks stay."""
        self.is_served = is_served
        self._delegated.clear()
        for ino in list(self.table.waiting):
            self.table.take_waiters(ino)
        self.outgoing.clear()
        if not is_served:
            for request in list(self._requests()):
                is_unlock = request.lock.mode == UNLOCKED and request.op is not Op.TEST
                self._answered(answer(request, Result.OK if is_unlock else Result.ENOLCK))
            return
        self.outgoing += [FileLockMessage(Op.HELD, lock) for ino in self.table.held for lock in self.table.of_file(ino)]
        for ino in self._pending:
            self._submit_again(ino)
        self.outgoing.append(FileLockMessage(Op.REPORTED, Lock(0, self._mount)))

    def received(self, message: FileLockMessage) -> None:
        """Handle ANSWER, DELEGATE, RECALL or LIST.  Raises FormatError for another message."""
        ino = message.lock.ino
        if message.op is Op.ANSWER:
            self._answered(message)
        elif message.op is Op.DELEGATE:
            self._delegated[ino] = None
            self._submit_again(ino)
            if len(self._delegated) > DELEGATIONS_MAX:
                self._return(next(iter(self._delegated)))
        elif message.op is Op.RECALL:
            if ino in self._delegated:  # otherwise its RETURN is on the way
                self._return(ino)
        elif message.op is Op.LIST:
            listed = [(Op.LISTED_HELD, lock) for ino in self.table.held for lock in self.table.of_file(ino)]
            listed += [(Op.LISTED_WAITING, each.lock) for each in self._requests() if each.op is Op.WAIT]
            listed.append((Op.LISTED, Lock(0, self._mount)))
            self.outgoing += [FileLockMessage(op, lock, message.id) for op, lock in listed]
        else:
            raise FormatError(f"FILE_LOCKS: {message.op.name} is not a valid message for a node")

    def _restore(self, lock: Lock, others: dict[int, Lock]) -> None:
        """Give the bytes of `lock` the modes that their owner knows; those of its `others` calls when these end."""
        rest = LockTable()
        rest.put(lock)
        for id, other in others.items():
            if other.start <= lock.end and lock.start <= other.end:
                self._unsettled.add(id)
                rest.put(other._replace(mode=UNLOCKED))
        for held in self._told.of_owner(lock):
            for part in rest.of_owner(lock):
                start, end = max(held.start, part.start), min(held.end, part.end)
                if start <= end and self.is_served:
                    self._last_id += 1
                    self._start(request := FileLockMessage(Op.TRY, held._replace(start=start, end=end), self._last_id))
                    self.cancel(request)  # after a PING the server would execute it behind later requests
            rest.put(held._replace(mode=UNLOCKED))
        for part in rest.of_file(lock.ino):
            self.request(Op.TRY, part._replace(mode=UNLOCKED))

    def _exceeds_limit(self, request: FileLockMessage) -> bool:
        lock, usage = request.lock, self.table.usage
        if usage.get(lock.uid, 0) < USER_MAX and (not lock.uid or usage.total() < MOUNT_MAX):
            return False
        if lock.mode != UNLOCKED or request.op is Op.TEST:
            return True
        splits = (it.start < lock.start and lock.end < it.end for it in self.table.of_owner(lock))
        return any(splits)

    def _requests(self) -> Iterator[FileLockMessage]:
        return (request for file in self._pending.values() for request in file.values())

    def _start(self, request: FileLockMessage) -> None:
        self._pending.setdefault(request.lock.ino, {})[request.id] = request
        self.table.count(request.lock.uid, _weight(request))
        self._submit(request)

    def _submit(self, request: FileLockMessage) -> None:
        if request.lock.ino in self._delegated:
            for each in self.table.execute(request):
                self._answered(each)
        else:
            self.outgoing.append(request)

    def _submit_again(self, ino: int) -> None:
        for request in list(self._pending.get(ino, {}).values()):
            self._submit(request)
            if request.id in self._cancelled:
                self._submit(request._replace(op=Op.CANCEL))

    def _answered(self, message: FileLockMessage) -> None:
        ino = message.lock.ino
        request = self._pending.get(ino, {}).pop(message.id, None)
        if request is None:
            raise FormatError(f"FILE_LOCKS: answer to the unknown request {message.id}")
        if not self._pending[ino]:
            del self._pending[ino]
        self._cancelled.discard(message.id)
        self.table.count(request.lock.uid, -_weight(request))
        if ino not in self._delegated and request.op is not Op.TEST and message.result is Result.OK:
            self.table.put(request.lock)
        self.answers.append(message)

    def _return(self, ino: int) -> None:
        del self._delegated[ino]
        self.outgoing += [FileLockMessage(Op.HELD, lock) for lock in self.table.of_file(ino)]
        self.outgoing += [each._replace(op=Op.WAITING) for each in self.table.take_waiters(ino)]
        self.outgoing.append(FileLockMessage(Op.RETURN, Lock(ino, self._mount)))


def _weight(request: FileLockMessage) -> int:
    return WAITER_WEIGHT if request.op is Op.WAIT else 1
