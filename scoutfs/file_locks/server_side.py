"""File locks in the server: shared files, delegations, and the recovery after a failover (spec 07 §8).  Pure."""

from __future__ import annotations

import ipaddress
from collections.abc import Collection, Hashable, Iterable
from itertools import count
from typing import NamedTuple

from scoutfs.file_locks.table import LockTable, answer
from scoutfs.format.block import FormatError
from scoutfs.format.file_locks import EXCLUSIVE, UNLOCKED, FileLockMessage, Lock, Op, Owner, Result

STREAK = 64
"""Number of requests in a row after which a file that was shared is delegated again."""
SHARED_MAX = 4096
"""Maximum number of files that are remembered as shared."""


class _Doubt(NamedTuple):
    """Request that is about to be refused; `asked` has the mounts that were pinged for it, the one in turn last."""

    request: FileLockMessage
    asked: tuple[int, ...]


class ServerLocks:
    """File locks of all mounts.  The caller empties `outgoing` after each call.

    recovering: mounts that may hold locks of an earlier server; nothing is granted until all have reported or are gone
    outgoing: messages, each with the rid of its receiver
    """

    def __init__(self, recovering: Collection[int]) -> None:
        self.table = LockTable()
        self.outgoing: list[tuple[int, FileLockMessage]] = []
        self._recovering = set(recovering)
        self._hosts: dict[int, str] = {}
        self._delegates: dict[int, int] = {}
        self._deferred: dict[int, list[FileLockMessage]] = {}
        """Requests that wait for the end of the recovery or of a recall, by inode."""
        self._streaks: dict[int, tuple[int, int]] = {}
        """Last mount that has used a shared file, and the number of its requests in a row."""
        self._doubts: dict[int, _Doubt] = {}
        self._contested: set[tuple[int, int]] = set()
        """Mounts and inodes of locks that have excluded another mount.  That may poll, so it need not have a waiter."""
        self._listings: dict[int, tuple[int, int]] = {}
        """Mount and id of the last LIST of each mount, by the id under which it was passed on."""
        self._ids = count(1)

    def greeted(self, rid: int, address: str | None) -> None:
        """Take note of a new mount and its IP address; None for a mount without the extension."""
        if address is None:
            self._recovered(rid)
        else:
            self._hosts[rid] = address

    def received(self, rid: int, message: FileLockMessage) -> None:
        """Handle a message of a mount.  Raises FormatError."""
        op, lock = message.op, message.lock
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
            if (doubt := self._doubts.pop(message.id, None)) is not None:
                self._execute(*doubt)
        elif op is Op.LIST:
            self._list(rid, message.id)
        elif op in (Op.LISTED_HELD, Op.LISTED_WAITING, Op.LISTED):
            if (listing := self._listings.get(message.id)) is not None:
                self.outgoing.append((listing[0], message._replace(id=listing[1])))
        else:
            raise FormatError(f"FILE_LOCKS: unexpected {op.name} for inode {lock.ino}")

    def leave(self, rid: int) -> None:
        """Release the locks and delegations of a mount that has left or is fenced, and drop its requests."""
        self._hosts.pop(rid, None)
        self._forget_listing(rid)
        for requests in self._deferred.values():
            requests[:] = [each for each in requests if each.lock.owner.rid != rid]
        self._doubts = {id: each for id, each in self._doubts.items() if each.request.lock.owner.rid != rid}
        self._send(self.table.remove(rid, list(self.table.held)))
        for id in [id for id, doubt in self._doubts.items() if doubt.asked[-1] == rid]:
            self._execute(*self._doubts.pop(id))
        for ino in [ino for ino, delegate in self._delegates.items() if delegate == rid]:
            self._returned(ino)
        self._recovered(rid)

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return the file locks and messages that other mounts wait for, each with the rid of its mount.

        A lock counts from the first request that it excludes until its mount holds no lock on that file.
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
        pings = [(doubt.asked[-1], (Op.PING, id)) for id, doubt in self._doubts.items()]
        return [*held, *recalls, *pings, *((rid, Op.REPORTED.name) for rid in self._recovering if self._deferred)]

    def _request(self, request: FileLockMessage) -> None:
        ino, rid = request.lock.ino, request.lock.owner.rid
        delegate = self._delegates.get(ino)
        if delegate == rid:
            return  # it has crossed DELEGATE, so the mount executes it
        if delegate is not None and ino not in self._deferred:
            self.outgoing.append((delegate, FileLockMessage(Op.RECALL, Lock(ino, Owner(delegate)))))
            self._remember(ino, 0, 0)
        if delegate is not None or self._recovering:
            self._deferred.setdefault(ino, []).append(request)
        elif request.op is Op.CANCEL:
            self._cancel(request)
        elif self._is_only_user(rid, ino):
            self.table.remove(rid, [ino])
            self._streaks.pop(ino, None)
            self._delegates[ino] = rid
            self.outgoing.append((rid, FileLockMessage(Op.DELEGATE, Lock(ino, Owner(rid)))))
        else:
            self._execute(request, ())

    def _is_only_user(self, rid: int, ino: int) -> bool:
        """Count a request; return True if the file can be delegated to its mount."""
        last, streak = self._streaks.get(ino, (rid, STREAK))
        streak = streak + 1 if last == rid else 1
        self._remember(ino, rid, streak)
        return (
            streak >= STREAK
            and all(owner.rid == rid for owner in self.table.held.get(ino, ()))
            and all(waiter == rid for waiter, _ in self.table.waiting.get(ino, ()))
            and all(doubt.request.lock.ino != ino for doubt in self._doubts.values())
        )

    def _remember(self, ino: int, rid: int, streak: int) -> None:
        self._streaks.pop(ino, None)
        self._streaks[ino] = rid, streak
        if len(self._streaks) > SHARED_MAX:
            del self._streaks[next(iter(self._streaks))]

    def _execute(self, request: FileLockMessage, asked: tuple[int, ...]) -> None:
        """Execute a request.  Ping the mount of a lock that refuses it: the release of that lock may be on its way."""
        rid = request.lock.owner.rid
        holders = [held.owner.rid for held in self.table.conflicts(request.lock)]
        self._contested.update((holder, request.lock.ino) for holder in holders if holder != rid)
        if holders and request.op is not Op.WAIT and {rid, *asked}.isdisjoint(holders):
            id = next(self._ids)
            self._doubts[id] = _Doubt(request, (*asked, holders[0]))
            self.outgoing.append((holders[0], FileLockMessage(Op.PING, Lock(request.lock.ino, Owner(holders[0])), id)))
        else:
            self._send(self.table.execute(request))

    def _cancel(self, cancel: FileLockMessage) -> None:
        for id, (request, _) in list(self._doubts.items()):
            if (request.lock, request.id) == (cancel.lock, cancel.id):
                del self._doubts[id]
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
        deferred, self._deferred = self._deferred, {}
        for ino, requests in deferred.items():
            # The earlier server has weakened these locks, and its answer was lost.  So those requests come first.
            locks = self.table.of_file(ino)
            first = {lock.owner for lock in locks if lock.mode == EXCLUSIVE and any(self.table.conflicts(lock))}
            for request in sorted(requests, key=lambda each: each.lock.owner not in first):
                self._request(request)

    def _list(self, rid: int, id: int) -> None:
        """Ask all mounts for their locks, and tell the mount `rid` which ones it has to expect."""
        self._forget_listing(rid)
        passed = next(self._ids)
        self._listings[passed] = rid, id
        for each, text in self._hosts.items():
            high, low = divmod(int(ipaddress.IPv6Address(text if ":" in text else f"::ffff:{text}")), 1 << 64)
            self.outgoing.append((rid, FileLockMessage(Op.HOST, Lock(0, Owner(each), UNLOCKED, high, low), id)))
            self.outgoing.append((each, FileLockMessage(Op.LIST, Lock(0, Owner(each)), passed)))

    def _forget_listing(self, rid: int) -> None:
        self._listings = {id: listing for id, listing in self._listings.items() if listing[0] != rid}

    def _send(self, answers: Iterable[FileLockMessage]) -> None:
        self.outgoing += [(each.lock.owner.rid, each) for each in answers]
