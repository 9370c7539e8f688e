"""The server's lock manager, which tracks granted modes and queued requests (spec 05 §3).  Pure.

Requests for a lock are served in arrival order.  Compatible requests at the head of the queue are granted together. The
first incompatible request waits until the other holders release or downgrade the lock, and blocks all later requests.
All state is in memory: a new server recovers it from the clients, and grants nothing until they have all reported.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.format.block import FormatError
from scoutfs.format.keys import Key
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import NO_KEY, LockMessage, may_write
from scoutfs.network.session import SessionError
from scoutfs.server.locks.parcel_store import ParcelStore

_KEY_AFTER_ALL = Key.ONES.sort_bytes


class Grant(NamedTuple):
    """A message that grants a client's lock request `id`."""

    rid: int
    id: int
    lock: LockMessage
    parcel: bytes = b""


class Invalidate(NamedTuple):
    """A message that asks a client to downgrade `lock` from its old mode to its new mode."""

    rid: int
    lock: LockMessage
    allows_parcel: bool = False


class AskToCommit(NamedTuple):
    """A message that asks a client to commit its transaction."""

    rid: int


class Recover(NamedTuple):
    """A message that asks a client to report the locks it holds, starting at the lock name `key`."""

    rid: int
    key: bytes


Send = Grant | Invalidate | AskToCommit | Recover
"""A message for a client.  The caller sends messages in the order returned, and drops them if the client is gone."""


class LockEntry(NamedTuple):
    """One client's state for one lock.

    state: "granted", "requested" or "invalidated"
    id: the request id, or 0 for a recovered lock
    """

    key: bytes
    mode: LockMode
    state: str
    rid: int
    id: int

    def __str__(self) -> str:
        """Format the entry as a line of the kernel module's `server_locks` file (spec 05 §3.4)."""
        mode = self.mode.name.lower()
        return f"{Key.from_sort_bytes(self.key)} {mode} {self.state} rid {self.rid:016x} net_id {self.id}"


class _Held(NamedTuple):
    mode: LockMode
    id: int


class _Requested(NamedTuple):
    rid: int
    id: int
    mode: LockMode


class _Revoked(NamedTuple):
    """A held lock that its client was asked to downgrade to `new_mode`."""

    held: _Held
    new_mode: LockMode


@dataclass(slots=True)
class _Lock:
    granted: dict[int, _Held] = field(default_factory=dict)
    requested: list[_Requested] = field(default_factory=list)
    invalidated: dict[int, _Revoked] = field(default_factory=dict)

    @property
    def is_unused(self) -> bool:
        return not (self.granted or self.requested or self.invalidated)


class LockServer:
    """The cluster locks of all clients.

    Methods return the messages to send.  They raise SessionError on a protocol violation, and the caller must then
    close that client's connection.

    next_seq: returns a sequence number greater than all earlier ones
    raise_seq: ensures that future sequence numbers exceed its argument
    recovering: rids of clients that may hold locks from the previous server
    has_key: see `ParcelStore`
    """

    def __init__(
        self,
        next_seq: Callable[[], int],
        raise_seq: Callable[[int], None],
        recovering: Iterable[int] = (),
        has_key: Callable[[], bool] = bool,
    ) -> None:
        self._next_seq = next_seq
        self._raise_seq = raise_seq
        self._recovering = dict.fromkeys(recovering, NO_KEY)  # by rid, the key at which its next report starts
        self._locks: dict[bytes, _Lock] = {}
        self.parcels = ParcelStore(has_key)
        self._doubtful: set[tuple[bytes, int]] = set()
        """(Lock name, rid) for each reader that may have items from a lost intent log.  Its lock is revoked."""

    @property
    def has_doubtful_readers(self) -> bool:
        """True while a node may be reading data blocks that only the parcel of a fenced node refers to."""
        return bool(self._recovering or self._doubtful)

    @property
    def recovering(self) -> frozenset[int]:
        """Clients that have not reported their locks yet.  Nothing is granted until they have, or are gone."""
        return frozenset(self._recovering)

    def entries(self) -> Iterator[LockEntry]:
        """Yield the state of all locks, sorted by name."""
        for key, lock in sorted(self._locks.items()):
            for rid, held in lock.granted.items():
                yield LockEntry(key, held.mode, "granted", rid, held.id)
            for request in lock.requested:
                yield LockEntry(key, request.mode, "requested", request.rid, request.id)
            for rid, revoked in lock.invalidated.items():
                yield LockEntry(key, revoked.held.mode, "invalidated", rid, revoked.held.id)

    def is_wanted(self, key: bytes, holder: int) -> bool:
        """Return True if a client other than `holder` is waiting for the lock, or for its release."""
        if (key, holder) in self._doubtful:
            return True
        lock = self._locks.get(key)
        return lock is not None and any(request.rid != holder for request in lock.requested)

    def request(self, rid: int, id: int, message: LockMessage) -> list[Send]:
        """Handle a request for a lock in `message.new_mode`, where NULL releases it.  `old_mode` is ignored."""
        lock = self._locks.setdefault(message.key, _Lock())
        if any(request.rid == rid for request in lock.requested):
            raise SessionError(f"node {rid:016x} repeated its request for lock {_name(message.key)}")
        lock.requested.append(_Requested(rid, id, message.new_mode))
        return self._process(message.key, lock)

    def invalidated(self, rid: int, message: LockMessage, parcel: bytes = b"") -> list[Send]:
        """Handle a client's response to an invalidation.  The response echoes the request."""
        lock = self._locks.get(message.key)
        revoked = lock.invalidated.get(rid) if lock is not None else None
        if lock is None or revoked is None or revoked.new_mode != message.new_mode:
            raise SessionError(f"node {rid:016x} was not asked to release lock {_name(message.key)}")
        self.parcels.released(message.key, rid, revoked.new_mode, parcel)
        del lock.invalidated[rid]
        self._doubtful.discard((message.key, rid))
        if revoked.new_mode != LockMode.NULL:
            lock.granted[rid] = _Held(revoked.new_mode, revoked.held.id)
        return self._process(message.key, lock)

    def committed(self, rid: int, seq: int) -> list[Send]:
        """Grant the locks that have waited for the commit of a client's transaction `seq`."""
        keys = self.parcels.committed(rid, seq)
        return [send for key in keys if key in self._locks for send in self._process(key, self._locks[key])]

    def greeted(self, rid: int, *, takes_parcels: bool = False) -> list[Send]:
        """Start lock recovery for a client after its first greeting, discarding any locks it reported earlier."""
        self.parcels.greeted(rid, takes_parcels=takes_parcels)
        if rid not in self._recovering:
            return []
        self._doubtful = {each for each in self._doubtful if each[1] != rid}
        for lock in self._locks.values():
            lock.granted.pop(rid, None)
        self._recovering[rid] = NO_KEY
        return [Recover(rid, NO_KEY)]

    def recovered(self, rid: int, locks: Sequence[LockMessage]) -> list[Send]:
        """Handle one batch of locks, sorted by name, from a recovering client.  An empty batch ends its recovery."""
        if rid not in self._recovering:
            raise SessionError(f"node {rid:016x} was not asked for its locks")
        if not locks:
            return self._recovery_ended(rid)
        for message in locks:
            if message.key < self._recovering[rid]:
                raise SessionError(f"node {rid:016x} reported lock {_name(message.key)} out of order")
            if message.key == _KEY_AFTER_ALL:
                raise SessionError(f"node {rid:016x} reported a lock with the greatest possible key")
            self._recovering[rid] = _after(message.key)
            lock = self._locks.setdefault(message.key, _Lock())
            lock.granted[rid] = _Held(message.new_mode, 0)
            if (message.old_mode, message.new_mode) == (LockMode.NULL, LockMode.READ):
                self._doubtful.add((message.key, rid))  # it has a parcel, whose sender this server does not know
            self._raise_seq(message.write_seq)
        return [Recover(rid, self._recovering[rid])]

    def leave(self, rid: int, kept: Collection[bytes] | None = ()) -> list[Send]:
        """Release the locks of a client that is gone, and drop its requests.

        kept: names of the WRITE locks that protect the client's intent log, which it keeps until another call.  If
            they are unknown (None), it keeps all locks that allow writing.  If it has not reported its locks, that can
            be any lock, so its recovery does not end.
        """
        if rid in self._recovering:
            for key in kept or ():
                self._locks.setdefault(key, _Lock()).granted[rid] = _Held(LockMode.WRITE, 0)
        sends: list[Send] = []
        sent = self.parcels.leave(rid, kept)
        self._doubtful = {each for each in self._doubtful if each[1] != rid}
        for key, lock in sorted(self._locks.items()):
            if sent.get(key):
                self._doubtful.update((key, other) for other in (*lock.granted, *lock.invalidated) if other != rid)
            before = len(lock.granted), len(lock.requested), len(lock.invalidated)
            held = lock.invalidated[rid].held if rid in lock.invalidated else lock.granted.get(rid)
            if held is not None and not (may_write(held.mode) if kept is None else key in kept):
                lock.granted.pop(rid, None)
                lock.invalidated.pop(rid, None)
            lock.requested = [request for request in lock.requested if request.rid != rid]
            if key in sent or before != (len(lock.granted), len(lock.requested), len(lock.invalidated)):
                sends += self._process(key, lock)
        if rid in self._recovering and kept is not None:
            sends += self._recovery_ended(rid)
        return sends

    def _recovery_ended(self, rid: int) -> list[Send]:
        del self._recovering[rid]
        if self._recovering:
            return []
        return [send for key, lock in sorted(self._locks.items()) for send in self._process(key, lock)]

    def _process(self, key: bytes, lock: _Lock) -> list[Send]:
        """Grant requests at the head of the queue, and revoke locks that conflict with the next one (spec 05 S3)."""
        sends: list[Send] = []
        if self._doubtful and not self._recovering:
            sends += [_revoke(key, lock, rid) for rid in list(lock.granted) if (key, rid) in self._doubtful]
        while lock.requested and not lock.invalidated and not self._recovering:
            request = lock.requested[0]
            for rid, held in list(lock.granted.items()):
                if not _is_compatible(rid, held.mode, request):
                    new_mode = LockMode.NULL
                    if held.mode == LockMode.WRITE and request.mode == LockMode.READ:
                        new_mode = LockMode.READ
                    allows_parcel = rid != request.rid and self.parcels.allows_parcels
                    sends.append(_revoke(key, lock, rid, new_mode, allows_parcel=allows_parcel))
            if lock.invalidated:
                break
            parcel = self.parcels.take(key, request.rid, request.mode)
            if parcel is None:
                sends += map(AskToCommit, self.parcels.ask(key))
                break
            del lock.requested[0]
            old = lock.granted.pop(request.rid, None)
            write_seq = self._next_seq() if may_write(request.mode) else 0
            old_mode = LockMode.NULL if old is None else old.mode
            sends.append(Grant(request.rid, request.id, LockMessage(key, old_mode, request.mode, write_seq), parcel))
            if request.mode != LockMode.NULL:
                lock.granted[request.rid] = _Held(request.mode, request.id)
        if lock.is_unused:
            self._locks.pop(key, None)
        return sends


def _revoke(
    key: bytes, lock: _Lock, rid: int, new_mode: LockMode = LockMode.NULL, *, allows_parcel: bool = False
) -> Invalidate:
    held = lock.granted.pop(rid)
    lock.invalidated[rid] = _Revoked(held, new_mode)
    return Invalidate(rid, LockMessage(key, held.mode, new_mode), allows_parcel)


def _is_compatible(rid: int, mode: LockMode, request: _Requested) -> bool:
    """Return True if the client `rid` may keep the lock in `mode` when the request is granted (spec 05 §2.1)."""
    if mode == request.mode and mode in (LockMode.READ, LockMode.WRITE_ONLY):
        return True
    if rid == request.rid:
        return mode == LockMode.READ and request.mode == LockMode.WRITE
    return LockMode.NULL in (mode, request.mode)


def _after(key: bytes) -> bytes:
    return Key.from_sort_bytes(key).increment().sort_bytes


def _name(key: bytes) -> str:
    try:
        return str(Key.from_sort_bytes(key))
    except FormatError:
        return key.hex()
