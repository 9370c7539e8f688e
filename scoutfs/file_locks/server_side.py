"""Server side of file locks: shared files, delegations, and recovery after a failover (spec 07 §8).  Pure."""

import ipaddress
from collections.abc import Collection, Hashable, Iterable
from itertools import count, islice
from typing import NamedTuple

from scoutfs.file_locks.table import FEW_OWNERS, LockTable, answer
from scoutfs.format.block import FormatError
from scoutfs.format.file_locks import EXCLUSIVE, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

STREAK = 64
"""Number of consecutive requests from one node after which a previously shared file is delegated to that node."""
SHARED_MAX = 4096
"""Maximum number of files that are remembered as shared."""


class _PendingRefusal(NamedTuple):
    """Conflicting request whose refusal is on hold until the lock's holder answers a PING.

    asked: rids of the nodes pinged for this request; the last one has not answered yet
    """

    request: FileLockMessage
    asked: tuple[int, ...]


class ServerLocks:
    """State machine for the file locks of all nodes.  The caller drains `outgoing` after each call.

    recovering: nodes that may hold locks from a previous server; nothing is granted until each has reported or left
    outgoing: messages to send, as (rid of the recipient, message)
    """

    def __init__(self, recovering: Collection[int]) -> None:
        self.table = LockTable()
        self.outgoing: list[tuple[int, FileLockMessage]] = []
        self._recovering = set(recovering)
        self._hosts: dict[int, str] = {}
        """IP address of each node that supports file locks, by rid."""
        self._delegates: dict[int, int] = {}
        """Rid of the node that holds the delegation, for each delegated inode."""
        self._deferred: dict[int, list[FileLockMessage]] = {}
        """Requests that are waiting for recovery to finish or for a delegation to be returned, by inode."""
        self._streaks: dict[int, tuple[int, int]] = {}
        """For each shared inode, the rid of the last node to use it and the number of its consecutive requests."""
        self._refusals: dict[int, _PendingRefusal] = {}
        """Requests that are waiting for a PONG, by the ID of the PING."""
        self._contested: set[tuple[int, int]] = set()
        """(Rid, inode) of the locks that have blocked another node's request.

        The blocked node may poll rather than wait.
        """
        self._listings: dict[int, tuple[int, int]] = {}
        """(Rid, original ID) of each node's latest LIST request, by the ID under which it was forwarded."""
        self._ids = count(1)

    def greeted(self, rid: int, address: str | None) -> None:
        """Register a newly connected node.  `address` is its IP address, or None if it does not support file locks."""
        if address is None:
            self._recovered(rid)
        else:
            self._hosts[rid] = address

    def received(self, rid: int, message: FileLockMessage) -> None:
        """Handle a message from the node `rid`.  Raises FormatError if the node must not send it."""
        op = message.op
        lock = message.lock
        is_delegate = self._delegates.get(lock.ino) == rid
        if lock.owner.rid != rid:
            raise FormatError(f"FILE_LOCKS: {op.name} in the name of node {lock.owner.rid:016x}")
        if op in (Op.TRY, Op.WAIT, Op.TEST, Op.CANCEL):
            self._request(message)
        elif op is Op.HELD and (is_delegate or rid in self._recovering):
            self.table.put(lock)
        elif op is Op.WAITING and is_delegate:
            self.table.enqueue(message._replace(op=Op.WAIT))
        elif op is Op.RETURN and is_delegate:
            self._returned(lock.ino)
        elif op is Op.REPORTED:
            self._recovered(rid)
        elif op is Op.PONG:
            refusal = self._refusals.pop(message.id, None)
            if refusal is not None:
                self._execute(refusal.request, refusal.asked)
        elif op is Op.LIST:
            self._list(rid, message.id)
        elif op in (Op.LISTED_HELD, Op.LISTED_WAITING, Op.LISTED):
            if message.id in self._listings:
                requester, original_id = self._listings[message.id]
                self.outgoing.append((requester, message._replace(id=original_id)))
        else:
            raise FormatError(f"FILE_LOCKS: unexpected {op.name} for inode {lock.ino}")

    def take(self, rid: int, limit: int) -> list[FileLockMessage]:
        """Remove the first `limit` messages for the node `rid` from `outgoing`, and return them."""
        own = [each for each in self.outgoing if each[0] == rid]
        self.outgoing = [each for each in self.outgoing if each[0] != rid] + own[limit:]
        return [message for _, message in own[:limit]]

    def resume(self) -> None:
        """Continue to check the waiters in a new turn of the event loop; see `LockTable.effort`."""
        self._send(self.table.resume())

    def leave(self, rid: int) -> None:
        """Release the locks and delegations of a node that has left or was fenced, and drop its requests."""
        self._hosts.pop(rid, None)
        self._forget_listing(rid)
        for requests in self._deferred.values():
            requests[:] = [each for each in requests if each.lock.owner.rid != rid]
        self._refusals = {id: each for id, each in self._refusals.items() if each.request.lock.owner.rid != rid}
        self._send(self.table.remove(rid, list(self.table.held | self.table.waiting)))
        for id in [id for id, refusal in self._refusals.items() if refusal.asked[-1] == rid]:
            self._execute(*self._refusals.pop(id))
        for ino in [ino for ino, delegate in self._delegates.items() if delegate == rid]:
            self._returned(ino)
        self._recovered(rid)

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return (rid, reason) for every file lock or outstanding response with which a node is blocking others.

        A lock is listed from the time that it first blocks a request until its node holds no more locks on the file.
        """
        waiting = {ino: {rid for rid, _ in waiters} for ino, waiters in self.table.waiting.items()}
        self._contested = {
            (rid, ino)
            for ino in waiting.keys() | {ino for _, ino in self._contested}
            for rid in {owner.rid for owner in self.table.held.get(ino, ())}
            if (rid, ino) in self._contested or waiting.get(ino, set()) - {rid}
        }
        held = [(rid, (Op.WAIT, ino)) for rid, ino in self._contested]
        recalls = [(self._delegates[ino], (Op.RECALL, ino)) for ino in self._deferred if ino in self._delegates]
        pings = [(refusal.asked[-1], (Op.PING, id)) for id, refusal in self._refusals.items()]
        reports = [(rid, Op.REPORTED.name) for rid in self._recovering if self._deferred]
        return [*held, *recalls, *pings, *reports]

    def _request(self, request: FileLockMessage) -> None:
        ino = request.lock.ino
        rid = request.lock.owner.rid
        delegate = self._delegates.get(ino)
        if delegate == rid:
            return  # the request crossed our DELEGATE message, so the node will execute it itself
        if delegate is not None and ino not in self._deferred:
            self.outgoing.append((delegate, FileLockMessage(Op.RECALL, Lock(ino, Owner(delegate)))))
            self._remember(ino, 0, 0)
        if delegate is not None or self._recovering:
            self._deferred.setdefault(ino, []).append(request)
        elif request.op is Op.CANCEL:
            self._cancel(request)
        elif self._is_only_user(rid, ino):
            self._send(self.table.remove(rid, [ino]))
            self._streaks.pop(ino, None)
            self._delegates[ino] = rid
            self.outgoing.append((rid, FileLockMessage(Op.DELEGATE, Lock(ino, Owner(rid)))))
        else:
            self._execute(request, ())

    def _is_only_user(self, rid: int, ino: int) -> bool:
        """Count a request as one more in a row from the node `rid`.

        Return True if the file can now be delegated to that node.
        """
        last, streak = self._streaks.get(ino, (rid, STREAK))
        streak = streak + 1 if last == rid else 1
        # A full streak starts again, because the test below may pass all owners of the file.
        self._remember(ino, rid, streak if streak < STREAK else 0)
        return (
            streak >= STREAK
            and all(owner.rid == rid for owner in self.table.held.get(ino, ()))
            and all(waiter == rid for waiter, _ in self.table.waiting.get(ino, ()))
            and all(refusal.request.lock.ino != ino for refusal in self._refusals.values())
        )

    def _remember(self, ino: int, rid: int, streak: int) -> None:
        self._streaks.pop(ino, None)
        self._streaks[ino] = rid, streak
        if len(self._streaks) > SHARED_MAX:
            del self._streaks[next(iter(self._streaks))]

    def _execute(self, request: FileLockMessage, asked: tuple[int, ...]) -> None:
        """Execute a request.  Before refusing it, ping the conflicting holder, whose unlock may still be in flight."""
        rid = request.lock.owner.rid
        conflicts = () if self.table.postpones(request) else self.table.conflicts(request.lock)
        holders = [held.owner.rid for held in islice(conflicts, FEW_OWNERS)]
        self._contested.update((holder, request.lock.ino) for holder in holders if holder != rid)
        if holders and request.op is not Op.WAIT and {rid, *asked}.isdisjoint(holders):
            id = next(self._ids)
            self._refusals[id] = _PendingRefusal(request, (*asked, holders[0]))
            self.outgoing.append((holders[0], FileLockMessage(Op.PING, Lock(request.lock.ino, Owner(holders[0])), id)))
        else:
            self._send(self.table.execute(request))

    def _cancel(self, cancel: FileLockMessage) -> None:
        for id, (request, _) in list(self._refusals.items()):
            if (request.lock, request.id) == (cancel.lock, cancel.id):
                del self._refusals[id]
                self._send([answer(request, Result.EINTR)])
        self._send(self.table.execute(cancel))

    def _returned(self, ino: int) -> None:
        del self._delegates[ino]
        for request in self._deferred.pop(ino, ()):
            self._request(request)

    def _recovered(self, rid: int) -> None:
        if self._recovering != {rid}:
            self._recovering.discard(rid)
            return
        self._recovering.clear()
        deferred = self._deferred
        self._deferred = {}
        for ino, requests in deferred.items():
            # Reported locks can conflict: the previous server downgraded an exclusive lock and granted another, but
            # the answer to the downgrade was lost.  Run that owner's requests first, which resolves the conflict.
            owners = {request.lock.owner for request in requests}
            locks = [lock for lock in self.table.of_file(ino) if lock.owner in owners]
            first = {lock.owner for lock in locks if lock.mode == EXCLUSIVE and any(self.table.conflicts(lock))}
            for request in sorted(requests, key=lambda each: each.lock.owner not in first):
                is_due = request.lock.owner in first and not any(self.table.conflicts(request.lock))
                # A WAIT could be postponed.
                self._request(request._replace(op=Op.TRY) if is_due and request.op is Op.WAIT else request)

    def _list(self, rid: int, id: int) -> None:
        """Ask all nodes to list their locks for the node `rid`, and send `rid` the list of nodes that will answer."""
        self._forget_listing(rid)
        passed = next(self._ids)
        self._listings[passed] = rid, id
        for each, text in self._hosts.items():
            address = ipaddress.IPv6Address(text if ":" in text else f"::ffff:{text}")
            high, low = divmod(int(address), 1 << 64)
            self.outgoing.append((rid, FileLockMessage(Op.HOST, Lock(0, Owner(each), UNLOCKED, high, low), id)))
            self.outgoing.append((each, FileLockMessage(Op.LIST, Lock(0, Owner(each)), passed)))

    def _forget_listing(self, rid: int) -> None:
        self._listings = {id: listing for id, listing in self._listings.items() if listing[0] != rid}

    def _send(self, answers: Iterable[FileLockMessage]) -> None:
        self.outgoing += [(each.lock.owner.rid, each) for each in answers]


def only_confirm_unlocks(answers: Iterable[FileLockMessage], requests: Collection[FileLockMessage]) -> bool:
    """Return True if all `requests` are unlocks, and `answers` says just that.  No program waits for those."""
    return all(request.is_unlock for request in requests) and list(answers) == list(map(answer, requests))


def is_held_lock(wait: Hashable) -> bool:
    """Return True if a reason from `waits` is a lock that a program holds, which it may do for any time."""
    return isinstance(wait, tuple) and wait[0] is Op.WAIT
