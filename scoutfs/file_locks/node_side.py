"""Node side of file locks: requests, delegated files, and reporting locks to a new server (spec 07 §8).  Pure."""

from collections.abc import Iterator

from scoutfs.file_locks.table import LockTable, answer
from scoutfs.format.block import FormatError
from scoutfs.format.file_locks import EXCLUSIVE, SHARED, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

USER_MAX = 16_384
"""Maximum number of locks and pending requests that one user may have on one node."""
WAITER_WEIGHT = 16
"""Weight of a waiting request in the lock limits.  Waiters are costly, because every lock change rechecks them."""
NODE_MAX = 8 * USER_MAX
"""Limit on the locks and pending requests of all users on one node.  Only root may exceed it."""
DELEGATIONS_MAX = 4096
"""Maximum number of files that are delegated to one node.  The oldest delegation is returned first."""


class NodeFileLocks:
    """State machine for the file locks of the node `rid`.  The caller drains `outgoing` and `answers` after each call.

    table: this node's locks.  It is authoritative for delegated files, and mirrors the server's answers for the rest.
    outgoing: messages to send to the server
    answers: answers to deliver to the callers of `request`
    is_served: False until the first server is reached, and whenever the server does not support file locks
    """

    def __init__(self, rid: int) -> None:
        self.table = LockTable()
        self.outgoing: list[FileLockMessage] = []
        self.answers: list[FileLockMessage] = []
        self.is_served = False
        self._node = Owner(rid)
        """Owner that stands for this node in messages that concern no particular lock."""
        self._delegated: dict[int, None] = {}
        """Inodes whose locks this node manages by itself, oldest delegation first."""
        self._pending: dict[int, dict[int, FileLockMessage]] = {}
        """Unanswered requests, by inode and request ID."""
        self._cancelled: set[int] = set()
        """IDs of the pending requests that have been cancelled."""
        self._last_id = 0
        self._acknowledged = LockTable()
        """Locks that programs believe they hold, based on the system calls that have returned."""
        self._calls: dict[tuple[int, Owner], dict[int, Lock]] = {}
        """System calls in progress that take a lock, by (inode, owner) and request ID."""
        self._needs_restore: set[int] = set()
        """IDs of the system calls that overlap a killed call by the same owner.

        When such a call ends, the locks in its range are restored.
        """
        self._killed: dict[int, FileLockMessage] = {}
        """Killed calls by ID, until the server's answer shows whether there is anything to undo."""

    def request(self, op: Op, lock: Lock) -> FileLockMessage:
        """Start a TRY, WAIT or TEST request and return it.  Unless it is an unlock, the caller must call `end`."""
        table = self.table
        if op is not Op.WAIT and (lock.mode != UNLOCKED or op is Op.TEST):
            # The server pings no node for that node's own request, so it must not see the lock of a killed call.
            self._undo_killed(lock.ino)
        if lock.owner.is_flock and lock.mode == EXCLUSIVE and any(it.mode == SHARED for it in table.of_owner(lock)):
            # Like Linux, drop the shared lock first, so that two owners that both upgrade do not wait for each other.
            self.request(Op.TRY, lock._replace(mode=UNLOCKED))
        self._last_id += 1
        request = FileLockMessage(op, lock, self._last_id)
        unlocks = request.is_unlock
        if (not self.is_served and not unlocks) or self._exceeds_limit(request):
            self.answers.append(answer(request, Result.ENOLCK))
            return request
        if unlocks:
            self._acknowledged.put(lock)
        elif op is not Op.TEST:
            self._calls.setdefault((lock.ino, lock.owner), {})[request.id] = lock
        if unlocks and lock.ino not in self._delegated:
            # An unlock need not wait for the server, which pings this node before it refuses another node's request.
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
        """Record the result that a locking system call returned to its program.

        A `result` of None means that the program was killed during the call, so the request is undone.
        """
        lock = request.lock
        if result is None and lock.ino not in self._delegated and request.id in self._pending.get(lock.ino, ()):
            self._killed[request.id] = request
            self.cancel(request)
        else:
            self._end(request, result)

    def granted(self) -> list[Lock]:
        """Return the locks that programs were granted and have not released, even if the node has lost them."""
        locks = self._acknowledged
        return [lock for ino in locks.held for lock in locks.of_file(ino) if lock.owner.is_program]

    def uses(self, ino: int) -> bool:
        """Return True if this node has a lock or a pending request on a file."""
        return ino in self.table.held or ino in self._pending

    def may_wait(self, lock: Lock) -> bool:
        """Return True unless a request for `lock` is certain to be granted immediately."""
        return lock.mode != UNLOCKED and (lock.ino not in self._delegated or any(self.table.conflicts(lock)))

    def involves(self, lock: Lock) -> bool:
        """Return True if the owner of `lock` holds part of its range, or has a cancelled request that may succeed."""
        pending = self._pending.get(lock.ino, {}).values() if self._cancelled else ()
        has_given_up = any(each.lock.owner == lock.owner and each.id in self._cancelled for each in pending)
        return has_given_up or self.table.overlaps(lock) or self._acknowledged.overlaps(lock)

    def cancel(self, request: FileLockMessage) -> None:
        """Cancel a pending request.  The request still gets an answer, which shows whether it was already granted."""
        if request.id in self._pending.get(request.lock.ino, ()) and request.id not in self._cancelled:
            self._cancelled.add(request.id)
            self._submit(request._replace(op=Op.CANCEL))

    def resume(self) -> None:
        """Continue to check the waiters in a new turn of the event loop; see `LockTable.effort`."""
        for each in self.table.resume():
            self._answered(each)

    def server_changed(self, *, is_served: bool) -> None:
        """Handle a failover: give up all delegations, and report locks and pending requests to the new server.

        If that server does not support file locks, held locks are kept and pending requests fail with ENOLCK.
        """
        for ino in {request.lock.ino for request in self._killed.values()}:
            self._undo_killed(ino)
        self.is_served = is_served
        self._delegated.clear()
        for ino in list(self.table.waiting):
            self.table.drop_waiters(ino)
        self.outgoing.clear()
        if not is_served:
            for request in list(self._requests()):
                self._answered(answer(request, Result.OK if request.is_unlock else Result.ENOLCK))
            return
        self.outgoing += [FileLockMessage(Op.HELD, lock) for ino in self.table.held for lock in self.table.of_file(ino)]
        for ino in self._pending:
            self._submit_again(ino)
        self.outgoing.append(FileLockMessage(Op.REPORTED, Lock(0, self._node)))

    def received(self, message: FileLockMessage) -> None:
        """Handle an ANSWER, DELEGATE, RECALL or LIST message from the server.  Raises FormatError for any other."""
        ino = message.lock.ino
        if message.op is Op.ANSWER:
            self._answered(message)
            if (killed := self._killed.pop(message.id, None)) is not None:
                self._end(killed, None if message.result is Result.OK else message.result)
        elif message.op is Op.DELEGATE:
            self._undo_killed(ino)
            self._delegated[ino] = None
            self._submit_again(ino)
            if len(self._delegated) > DELEGATIONS_MAX:
                self._return(next(iter(self._delegated)))
        elif message.op is Op.RECALL:
            if ino in self._delegated:  # otherwise our RETURN is already in flight
                self._return(ino)
        elif message.op is Op.LIST:
            listed = [(Op.LISTED_HELD, lock) for ino in self.table.held for lock in self.table.of_file(ino)]
            listed += [(Op.LISTED_WAITING, each.lock) for each in self._requests() if each.op is Op.WAIT]
            listed = [(op, lock) for op, lock in listed if lock.owner.is_program]
            listed.append((Op.LISTED, Lock(0, self._node)))
            self.outgoing += [FileLockMessage(op, lock, message.id) for op, lock in listed]
        else:
            raise FormatError(f"FILE_LOCKS: {message.op.name} is not a valid message for a node")

    def _undo_killed(self, ino: int) -> None:
        for request in [each for each in self._killed.values() if each.lock.ino == ino]:
            self._end(self._killed.pop(request.id), None)

    def _end(self, request: FileLockMessage, result: Result | None) -> None:
        lock = request.lock
        others = self._calls.get((lock.ino, lock.owner), {})
        if others.pop(request.id, None) is None:
            return
        if not others:
            del self._calls[lock.ino, lock.owner]
        if result is Result.OK:
            self._acknowledged.put(lock)
        if result is None or request.id in self._needs_restore:
            self._needs_restore.discard(request.id)
            self.cancel(request)
            self._restore(lock, others)

    def _restore(self, lock: Lock, others: dict[int, Lock]) -> None:
        """Undo a killed call, by resetting the range of `lock` to the locks that its owner believes it holds.

        others: the owner's other calls in progress; ranges that overlap them are restored when those calls end
        """
        if lock.ino in self._delegated and self.table.within(lock) == self._acknowledged.within(lock):
            return
        rest = LockTable()
        rest.put(lock)
        for id, other in others.items():
            if other.start <= lock.end and lock.start <= other.end:
                self._needs_restore.add(id)
                if rest.held:
                    rest.put(other._replace(mode=UNLOCKED))
        # Only the rest is searched: a thousand threads can be killed in calls that cover thousands of locks.
        for part in rest.of_file(lock.ino):
            for held in self._acknowledged.within(part):
                start = max(held.start, part.start)
                end = min(held.end, part.end)
                if self.is_served:
                    self._last_id += 1
                    request = FileLockMessage(Op.TRY, held._replace(start=start, end=end), self._last_id)
                    self._start(request)
                    # If the request conflicts, the server pings the holder and retries it later, after the owner's
                    # newer requests, which it could then overwrite.  Cancelling it prevents that retry.
                    self.cancel(request)
                rest.put(held._replace(mode=UNLOCKED))
        for part in rest.of_file(lock.ino):
            self.request(Op.TRY, part._replace(mode=UNLOCKED))

    def _exceeds_limit(self, request: FileLockMessage) -> bool:
        """Return True if a request would exceed the limit on locks.  An unlock only counts if it splits a lock."""
        lock = request.lock
        usage = self.table.usage
        if usage.get(lock.uid, 0) < USER_MAX and (not lock.uid or usage.total() < NODE_MAX):
            return False
        if not request.is_unlock:
            return True
        splits = (it.start < lock.start and lock.end < it.end for it in self.table.within(lock))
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
        # The server does not check a WAITING message, so the unchecked waiters go to it as new requests.
        waiters = self.table.waiting.get(ino, {}).values()
        self.outgoing += [each._replace(op=Op.WAITING) for each in waiters if self.table.is_checked(each)]
        self.outgoing.append(FileLockMessage(Op.RETURN, Lock(ino, self._node)))
        self.outgoing += [each for each in waiters if not self.table.is_checked(each)]
        self.table.drop_waiters(ino)


def _weight(request: FileLockMessage) -> int:
    return WAITER_WEIGHT if request.op is Op.WAIT else 1
