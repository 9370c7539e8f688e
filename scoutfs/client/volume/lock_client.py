# cython: annotation_typing=False, auto_pickle=False
"""State machine for a node's cluster locks: holders, waiters, grants and invalidations (spec 05 §2).  Pure.

Each task is represented by a `Holder`, and takes its locks one at a time, in lock order.  Waiters become users as soon
as a grant arrives, so an invalidation that immediately follows the grant finds the lock in use.  Once an invalidation
has arrived, the lock admits no new users in the mode that is being revoked; otherwise a stream of short uses could
block the server forever.  A task must therefore never take a lock that it already holds, or it could wait for itself.
"""

from __future__ import annotations

import errno
from collections import OrderedDict, deque
from collections.abc import Iterator
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.format.keys import Key
from scoutfs.format.payloads import LOCK_RECOVER_MAX, LockMode
from scoutfs.locks.messages import LockMessage, may_read, serves
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.network.session import PeerRequest, SessionError

IDLE_COUNT_DEFAULT = 10_000
"""Default number of cached locks above which a node returns unused locks to the server."""

_GROUP = LOCK_GROUP  # a C variable if compiled
_READ, _WRITE = LockMode.READ, LockMode.WRITE

RELEASES_MAX = 256
"""Maximum number of lock releases in flight.  Servers limit how many unanswered requests a node may have."""

WRITTEN_NEXT_MAX = 1024
"""Maximum number of locks that are remembered as typically being written right after they are read."""


class Ask(NamedTuple):
    """Action: send a lock request to the server, and pass the response to `LockClient.granted`."""

    lock: LockMessage


class Answer(NamedTuple):
    """Action: respond to an invalidation, unless another server has taken over since it was sent."""

    request: PeerRequest
    lock: LockMessage


class Downgrade(NamedTuple):
    """Action: prepare to downgrade a lock, and then call `LockClient.downgraded` (spec 05 §4.1).

    If the old mode allows writes, the changes that the lock covers must be committed.  If the new mode does not allow
    reads, all cached items from key `start` to key `end` must be dropped.
    """

    start: bytes
    end: bytes
    old_mode: LockMode
    new_mode: LockMode


class Ready(NamedTuple):
    """Action: wake up a task, because it now holds the lock that it was waiting for."""

    holder: Holder


Action = Ask | Answer | Downgrade | Ready


class LockInfo(NamedTuple):
    """State of a lock as shown in status files.  `waiters` and `users` are counts for READ, WRITE and WRITE_ONLY."""

    start: bytes
    end: bytes
    refresh_gen: int
    mode: LockMode
    waiters: tuple[int, int, int]
    users: tuple[int, int, int]

    def __str__(self) -> str:
        """Format the lock as a line of the kernel module's `client_locks` file (spec 05 §3.4)."""
        start, end = Key.from_sort_bytes(self.start), Key.from_sort_bytes(self.end)
        waiters, users = ("rd {} wr {} wo {}".format(*counts) for counts in (self.waiters, self.users))
        place = f"start {start} end {end} refresh_gen {self.refresh_gen} mode {int(self.mode)}"
        return f"{place} waiters: {waiters} users: {users}"


class Deadlock(ScoutfsError):
    """Error for a task that requests locks out of order, which could cause a deadlock (EDEADLK)."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EDEADLK)


class Holder:
    """Cluster locks that one task holds or is waiting for.

    held: the held locks, in the order in which they were taken
    waiting: the request that the task is blocked on, if any
    in_transaction: True while the task holds the transaction open.  It must not take locks then, because the lock may
        be waiting for a commit, and the commit is waiting for the task.
    """

    def __init__(self) -> None:
        self.held: list[LockRequest] = []
        self.waiting: LockRequest | None = None
        self.in_transaction = False

    def holds(self, request: LockRequest) -> bool:
        """Return True if the lock is held in a mode that includes the requested one."""
        return any(held.start == request.start and serves(held.mode, request.mode) for held in self.held)

    def check_order(self, request: LockRequest) -> None:
        """Raise Deadlock unless the lock comes after all held locks in lock order."""
        if self.in_transaction:
            raise Deadlock("a lock was requested within a transaction")
        if self.waiting is not None:
            raise Deadlock("a lock was requested while another request is pending")
        if self.held and (request.kind, request.start) <= (self.held[-1].kind, self.held[-1].start):
            raise Deadlock(f"lock {request.start.hex()} was requested after {self.held[-1].start.hex()}")


class _Invalidation(NamedTuple):
    request: PeerRequest
    lock: LockMessage


class _Lock:
    """Local state of one cluster lock, which covers the keys from `start` to `end`.

    mode: the mode that the server has granted; during a downgrade, the new mode
    invalidating_mode: the old mode during a downgrade, otherwise NULL
    request_pending: True while a request to the server is unanswered; there is at most one at a time
    users: number of tasks that hold the lock, by mode
    waiters: tasks that are waiting for the lock, in order of arrival
    invalidations: unanswered invalidations, oldest first; a downgrade in progress belongs to the first one
    refresh_gen: generation of the grant that last made the lock readable
    write_seq: sequence number that the server assigned to the current grant
    uses: number of times that the lock has been used
    """

    def __init__(self, start: bytes, end: bytes) -> None:
        self.start, self.end = start, end
        self.mode = self.invalidating_mode = LockMode.NULL
        self.request_pending = False
        self.users: dict[LockMode, int] = {}
        # These are lists because an empty deque takes 760 bytes, and a node holds thousands of locks.
        self.waiters: list[Holder] = []
        self.invalidations: list[_Invalidation] = []
        self.refresh_gen = self.write_seq = self.uses = 0
        self.is_written = False
        """True if the lock was used for writing since its last grant."""
        self.late_grant: LockMessage | None = None
        """Grant from a new server that arrived while a downgrade for the previous server was still in progress."""

    @property
    def is_idle(self) -> bool:
        return not (self.request_pending or self.invalidations or self.waiters or self.users)

    @property
    def is_downgrading(self) -> bool:
        """True while a downgrade is in progress, during which `mode` is already the new mode."""
        return self.invalidating_mode != LockMode.NULL

    @property
    def recovery_mode(self) -> LockMode:
        """Mode to report to a new server during recovery."""
        if self.late_grant is not None:
            return self.late_grant.new_mode
        return self.invalidating_mode if self.is_downgrading else self.mode

    def admits(self, wanted: LockMode) -> bool:
        """Return True if the lock's mode and pending invalidations allow another task to take it in mode `wanted`."""
        if self.mode is not wanted and not serves(self.mode, wanted):
            return False
        return not self.invalidations or serves(self.invalidations[0].lock.new_mode, wanted)


class LockClient:
    """State of all of a node's cluster locks.  Methods return the actions that the caller must perform, in order.

    idle_count: number of locks above which unused locks are returned to the server; may be changed at any time
    """

    def __init__(self, idle_count: int = IDLE_COUNT_DEFAULT) -> None:
        self.idle_count = idle_count
        self._locks: dict[bytes, _Lock] = {}
        """All known locks, by name.  A lock's name is the first key that it covers."""
        self._idle: OrderedDict[bytes, None] = OrderedDict()
        """Names of the granted locks that are not in use, least recently used first."""
        self._releasing: set[bytes] = set()
        """Names of the idle locks that are being returned to the server."""
        self._unreported: deque[bytes] = deque()
        """Sorted names of the locks that have yet to be reported to a recovering server."""
        self._unreported_from: bytes | None = None
        """Key at which the server's next recovery request is expected to start."""
        self._last_gen = 0
        self._written_next: OrderedDict[bytes, None] = OrderedDict()
        """Locks that had to be upgraded from READ to WRITE.  The next reader requests WRITE right away."""

    def __len__(self) -> int:
        return len(self._locks)

    # -- tasks ---------------------------------------------------------------------------------------------------

    def take(self, holder: Holder, request: LockRequest) -> list[Action]:
        """Take a lock for a task.  Raises Deadlock if the request violates the lock order.

        If `holder.waiting` is set afterwards, the task must wait for a `Ready` action.
        """
        holder.check_order(request)
        lock = self._locks.get(request.start)
        if lock is None:
            lock = self._locks[request.start] = _Lock(request.start, request.end)
        else:
            self._idle.pop(request.start, None)
        actions: list[Action] = []
        releasing = len(self._releasing)
        if self._idle and len(self._locks) - releasing > self.idle_count and releasing < RELEASES_MAX:
            actions = self._return_lock(next(iter(self._idle)))
        if not lock.waiters and lock.admits(request.mode):
            self._use(lock, holder, request)
            return actions
        holder.waiting = request
        lock.waiters.append(holder)
        return actions + self._serve(lock)

    def ask_ahead(self, request: LockRequest) -> list[Action]:
        """Request a lock for no task, unless the node already holds it in that mode, awaits it or is losing it."""
        lock = self._locks.get(request.start)
        if lock is not None and (serves(lock.mode, request.mode) or not lock.is_idle):
            return []
        holder = Holder()
        return self.take(holder, request) + self.release(holder)

    def give_back(self, start: bytes) -> list[Action]:
        """Return a lock to the server, unless it is in use or too many are being returned."""
        return self._return_lock(start) if start in self._idle and len(self._releasing) < RELEASES_MAX else []

    def expect_no_write(self, start: bytes) -> None:
        """Note that the last upgrade of a lock was an exception, so that its next reader requests only READ."""
        self._written_next.pop(start, None)

    def try_take(self, holder: Holder, request: LockRequest) -> bool:
        """Take a lock and return True if that is possible without waiting or contacting the server."""
        lock = self._locks.get(request.start)
        if lock is None or lock.waiters or not lock.admits(request.mode):
            return False
        holder.check_order(request)
        self._idle.pop(request.start, None)
        self._use(lock, holder, request)
        return True

    def release(self, holder: Holder) -> list[Action]:
        """Release all locks of a task, and cancel its pending request."""
        actions: list[Action] = []
        if holder.waiting is not None:
            lock = self._locks[holder.waiting.start]
            lock.waiters.remove(holder)
            holder.waiting = None
            actions += self._serve(lock)
            self._park(lock)
        for request in reversed(holder.held):
            lock = self._locks[request.start]
            lock.users[request.mode] -= 1
            if not lock.users[request.mode]:
                del lock.users[request.mode]
            actions += self._next_invalidation(lock)
            self._park(lock)
        holder.held.clear()
        return actions

    def release_last(self, holder: Holder) -> list[Action]:
        """Release the lock that a task took last."""
        only = Holder()
        only.held = [holder.held.pop()]
        return self.release(only)

    def uses(self, start: bytes) -> int:
        """Return how many times the lock named `start` has been used, or 0 if it is unknown."""
        lock = self._locks.get(start)
        return 0 if lock is None else lock.uses

    def in_use(self, start: bytes) -> bool:
        """Return True if a task holds the lock."""
        lock = self._locks.get(start)
        return lock is not None and bool(lock.users)

    def is_returning(self, start: bytes) -> bool:
        """Return True if this node is returning the lock of its own accord."""
        return start in self._releasing

    def write_seq(self, start: bytes) -> int:
        """Return the sequence number of the current grant of a lock that is held for writing."""
        lock = self._locks[start]
        return lock.write_seq

    def refresh_gen(self, start: bytes) -> int:
        """Return the generation of the grant that made a lock readable, or 0 if it is not readable now.

        Items that were cached under the same generation are still valid.
        """
        lock = self._locks.get(start)
        return lock.refresh_gen if lock is not None and may_read(lock.mode) else 0

    def granted_gen(self, start: bytes) -> int:
        """Return the generation of the last read grant of a lock, even if the lock has been revoked since."""
        lock = self._locks.get(start)
        return 0 if lock is None else lock.refresh_gen

    @property
    def last_gen(self) -> int:
        """Generation of the most recent grant that made a lock readable.  Each such grant increments it."""
        return self._last_gen

    def is_free(self, request: LockRequest) -> bool:
        """Return True if the lock can be taken without waiting."""
        lock = self._locks.get(request.start)
        return lock is not None and not lock.waiters and lock.admits(request.mode)

    def inode_gen(self, ino: int) -> int:
        """Return the generation of an inode's lock.  Cached data about the inode is valid while this stays the same.

        Returns 0 if the lock is not readable, or if the server has started to revoke it.
        """
        lock = self._locks.get(inode_request(ino // _GROUP).start)
        if lock is None or lock.invalidations or lock.mode not in (_READ, _WRITE):
            return 0
        return lock.refresh_gen

    def use_briefly(self, request: LockRequest, known_gen: int) -> bool:
        """Try to use a lock without registering as its holder; return False if the caller has to wait instead.

        The caller must finish with the lock before any other task runs.

        known_gen: the newest lock generation for which the item cache has current roots
        """
        lock, mode = self._locks.get(request.start), request.mode
        if lock is None or lock.waiters or not lock.admits(mode):
            return False
        if lock.start in self._idle:
            self._idle.move_to_end(lock.start)
        lock.uses += 1
        if mode is _WRITE:
            lock.is_written = True
        return lock.refresh_gen <= known_gen

    def infos(self) -> Iterator[LockInfo]:
        """Yield the state of each lock, sorted by name."""
        for start in sorted(self._locks):
            lock = self._locks[start]
            wanted = [holder.waiting.mode for holder in lock.waiters if holder.waiting is not None]
            modes = (LockMode.READ, LockMode.WRITE, LockMode.WRITE_ONLY)
            read, write, only = (wanted.count(mode) for mode in modes)
            users = (lock.users.get(modes[0], 0), lock.users.get(modes[1], 0), lock.users.get(modes[2], 0))
            yield LockInfo(start, lock.end, lock.refresh_gen, lock.mode, (read, write, only), users)

    # -- the server ----------------------------------------------------------------------------------------------

    def granted(self, message: LockMessage) -> list[Action]:
        """Process a grant from the server.  Raises SessionError if it was not requested."""
        lock = self._locks.get(message.key)
        if lock is None or not lock.request_pending:
            raise SessionError(f"a grant of lock {message.key.hex()} that was not requested")
        lock.request_pending = False
        self._releasing.discard(message.key)
        if lock.is_downgrading:
            lock.late_grant = message
            return []
        self._grant(lock, message)
        actions = self._serve(lock)
        self._park(lock)
        return actions

    def invalidate(self, request: PeerRequest, message: LockMessage) -> list[Action]:
        """Process an invalidation, in which the server asks this node to downgrade or release a lock."""
        lock = self._locks.get(message.key)
        if lock is None:
            return [Answer(request, message)]
        self._idle.pop(message.key, None)
        lock.invalidations.append(_Invalidation(request, message))
        return self._next_invalidation(lock)

    def invalidation(self, start: bytes) -> PeerRequest:
        """Return the server's request that has caused the downgrade in progress."""
        lock = self._locks[start]
        return lock.invalidations[0].request

    def downgraded(self, start: bytes) -> list[Action]:
        """Complete a downgrade once the caller has carried out the `Downgrade` action.  The first action answers it."""
        lock = self._locks[start]
        lock.invalidating_mode = LockMode.NULL
        request, message = lock.invalidations.pop(0)
        actions: list[Action] = [Answer(request, message)]
        if lock.late_grant is not None:
            self._grant(lock, lock.late_grant)
            lock.late_grant = None
        actions += self._next_invalidation(lock)
        actions += self._serve(lock)
        self._park(lock)
        return actions

    def server_changed(self) -> list[Action]:
        """Discard the previous server's invalidations after a failover.  Downgrades in progress continue."""
        actions: list[Action] = []
        for lock in list(self._locks.values()):
            if lock.invalidations:
                current = lock.invalidations.pop(0) if lock.is_downgrading else None
                lock.invalidations.clear()
                if current is not None:
                    lock.invalidations.append(current)
                actions += self._serve(lock)
                self._park(lock)
        return actions

    def held_from(self, key: bytes) -> list[LockMessage]:
        """Return up to 22 locks, starting at `key`, to report to a recovering server.  Includes locks being revoked.

        A server grants nothing during recovery, so the names are sorted only once and reused for later batches.
        """
        if key != self._unreported_from:
            self._unreported = deque(sorted(start for start in self._locks if start >= key))
        held: list[LockMessage] = []
        while self._unreported and len(held) < LOCK_RECOVER_MAX:
            lock = self._locks.get(self._unreported.popleft())
            if lock is not None and (mode := lock.recovery_mode) != LockMode.NULL:
                write_seq = lock.write_seq if lock.late_grant is None else lock.late_grant.write_seq
                held.append(LockMessage(lock.start, mode, mode, write_seq))
        self._unreported_from = Key.from_sort_bytes(held[-1].key).increment().sort_bytes if held else None
        return held

    # -- one lock ------------------------------------------------------------------------------------------------

    def _grant(self, lock: _Lock, message: LockMessage) -> None:
        if may_read(message.new_mode) and not (may_read(message.old_mode) and may_read(lock.mode)):
            self._last_gen += 1
            lock.refresh_gen = self._last_gen
        lock.mode, lock.write_seq, lock.is_written = message.new_mode, message.write_seq, False

    def _use(self, lock: _Lock, holder: Holder, request: LockRequest) -> None:
        lock.uses += 1
        lock.is_written |= request.mode == LockMode.WRITE
        lock.users[request.mode] = lock.users.get(request.mode, 0) + 1
        holder.held.append(request)

    def _serve(self, lock: _Lock) -> list[Action]:
        """Admit the waiters that the current mode satisfies, and request the mode that the next waiter needs."""
        actions: list[Action] = []
        for holder in list(lock.waiters):
            wanted = holder.waiting
            assert wanted is not None
            if lock.admits(wanted.mode):
                lock.waiters.remove(holder)
                holder.waiting = None
                self._use(lock, holder, wanted)
                actions.append(Ready(holder))
        for holder in lock.waiters:
            assert holder.waiting is not None
            if not lock.request_pending and not serves(lock.mode, holder.waiting.mode):
                lock.request_pending = True
                mode = self._mode_to_request(lock, holder.waiting.mode)
                actions.append(Ask(LockMessage(lock.start, lock.mode, mode)))
        return actions

    def _mode_to_request(self, lock: _Lock, wanted: LockMode) -> LockMode:
        """Return the mode to request from the server: `wanted`, or WRITE if a write is likely to follow a read."""
        if wanted == LockMode.WRITE and lock.mode == LockMode.READ:
            self._written_next[lock.start] = None
            self._written_next.move_to_end(lock.start)
            if len(self._written_next) > WRITTEN_NEXT_MAX:
                self._written_next.popitem(last=False)
        elif wanted == LockMode.READ and lock.start in self._written_next:
            return LockMode.WRITE
        return wanted

    def _next_invalidation(self, lock: _Lock) -> list[Action]:
        """Start processing the oldest invalidation, unless a task still holds the lock in a conflicting mode."""
        if not lock.invalidations or lock.is_downgrading:
            return []
        request, message = lock.invalidations[0]
        left = message.new_mode if serves(lock.mode, message.new_mode) else LockMode.NULL
        if any(not serves(left, used) for used in lock.users):
            return []
        if lock.mode == left:
            # Nothing to downgrade: the server assumed a higher mode than we have, for example after a failover.
            lock.invalidations.pop(0)
            actions: list[Action] = [Answer(request, message)]
            return actions + self._next_invalidation(lock) + self._serve(lock)
        if lock.mode == LockMode.WRITE and not lock.is_written:
            self._written_next.pop(lock.start, None)
        lock.invalidating_mode, lock.mode = lock.mode, left
        return [Downgrade(lock.start, lock.end, lock.invalidating_mode, left)]

    def _park(self, lock: _Lock) -> None:
        """Move an idle lock to the end of the LRU list, or forget it if its mode is NULL."""
        if not lock.is_idle:
            return
        if lock.mode == LockMode.NULL:
            self._locks.pop(lock.start, None)
            self._idle.pop(lock.start, None)
        else:
            self._idle[lock.start] = None
            self._idle.move_to_end(lock.start)

    def _return_lock(self, start: bytes) -> list[Action]:
        del self._idle[start]
        lock = self._locks[start]
        lock.request_pending = True
        self._releasing.add(start)
        return [Ask(LockMessage(start, lock.mode, LockMode.NULL))]
