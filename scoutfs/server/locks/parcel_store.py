"""The server's record of the locks that have moved without a commit, and of their parcels (spec 07 §14).  Pure."""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

from scoutfs.format.parcels import UNCHANGED, parcel_seq
from scoutfs.format.payloads import LockMode


class _Parcel(NamedTuple):
    """Items that, laid over the committed trees, give the present state of a lock.

    is_for_writers: True if the sender has given up the lock entirely, which it does only if any writer may take them
    """

    sender: int
    data: bytes
    is_for_writers: bool


@dataclass(slots=True)
class _Uncommitted:
    """The changes under one lock that nodes have sent and not committed.

    senders: the seq of the transaction that has such changes, by rid
    parcel: the latest one; None if its sender is gone, or has got the lock for writing again
    writer: the node that has got the parcel with a grant for writing, and may have changed the items since
    """

    senders: dict[int, int] = field(default_factory=dict)
    parcel: _Parcel | None = None
    writer: int | None = None


class ParcelStore:
    """The parcels of all locks.  A lock is granted only with a valid parcel, or after its senders have committed.

    has_key: returns True if the volume has HAS_KEY, which keeps out the versions that know no parcels
    """

    def __init__(self, has_key: Callable[[], bool]) -> None:
        self._has_key = has_key
        self._locks: dict[bytes, _Uncommitted] = {}
        self._unable: set[int] = set()
        """The nodes that lack the extension."""
        self.asked: dict[int, int] = {}
        """By rid, the seq of each transaction for whose commit a grant is waiting."""

    @property
    def allows_parcels(self) -> bool:
        """True if all nodes have the extension, and so will the next server, which has to revoke doubtful readers."""
        return not self._unable and self._has_key()

    def greeted(self, rid: int, *, takes_parcels: bool) -> None:
        """Register a node."""
        if not takes_parcels:
            self._unable.add(rid)

    def released(self, key: bytes, rid: int, new_mode: LockMode, data: bytes) -> None:
        """Record the parcel with which a node has answered an invalidation, or b"".  Raises FormatError."""
        if data and data != UNCHANGED:
            seq = parcel_seq(data)
            found = self._locks.setdefault(key, _Uncommitted())
            found.senders[rid] = seq
            found.parcel = _Parcel(rid, data, new_mode == LockMode.NULL)
            found.writer = None
        elif key in self._locks and self._locks[key].writer == rid:
            if data:
                self._locks[key].writer = None
            else:
                del self._locks[key]  # the writer has adopted the parcel, and committed it

    def take(self, key: bytes, rid: int, mode: LockMode) -> bytes | None:
        """Return the parcel for a grant, or b"" if it needs none.  Return None if it has to wait for commits."""
        found = self._locks.get(key)
        if found is None or mode == LockMode.NULL:
            return b""
        parcel = found.parcel
        if parcel is None or found.writer is not None or rid in self._unable:
            return None
        if mode == LockMode.READ:
            return parcel.data
        if mode != LockMode.WRITE or not (parcel.is_for_writers or parcel.sender == rid):
            return None
        if not parcel.is_for_writers:
            found.parcel = None
            return b""  # its sender has kept the items
        found.writer = rid
        return parcel.data

    def ask(self, key: bytes) -> list[int]:
        """Return the nodes that have to be asked for a commit, after `take` has returned None."""
        senders = {rid: seq for rid, seq in self._locks[key].senders.items() if rid not in self.asked}
        self.asked |= senders
        return list(senders)

    def committed(self, rid: int, seq: int) -> list[bytes]:
        """Record that a node's transaction is committed; return the locks for which it had sent parcels."""
        if self.asked.get(rid, seq) <= seq:
            self.asked.pop(rid, None)
        keys = [key for key, found in self._locks.items() if found.senders.get(rid, seq + 1) <= seq]
        for key in keys:
            found = self._locks[key]
            del found.senders[rid]
            # A parcel includes the changes of all earlier senders.
            if not found.senders or (found.parcel is not None and found.parcel.sender == rid):
                del self._locks[key]
        return keys

    def leave(self, rid: int, kept: Collection[bytes] | None) -> dict[bytes, bool]:
        """Withdraw the parcels of a node that is gone, because its intent log may have lost their items.

        Returns the locks for which it had sent parcels, each with True if readers may be using its items.

        kept: locks that stay blocked until another call, or None for all; see `LockServer.leave`
        """
        self._unable.discard(rid)
        self.asked.pop(rid, None)
        affected = {}
        for key, found in list(self._locks.items()):
            if rid not in found.senders:
                continue
            is_latest = found.parcel is not None and found.parcel.sender == rid
            affected[key] = is_latest and found.writer is None
            if is_latest:
                found.parcel = None
            if kept is not None and key not in kept:
                del found.senders[rid]
            if not found.senders:
                del self._locks[key]
        return affected
