"""The server's handling of messages that do not touch the volume: locks, open inodes and requests to commit.

This is a thin shell around the pure `LockServer`, `ServerLocks` and `OpenInoMaps`.  It routes their outgoing messages
to the right sessions.
"""

from collections.abc import Callable, Collection, Hashable, Iterable
from functools import partial

import trio

from scoutfs.file_locks.server_side import ServerLocks, only_confirm_unlocks
from scoutfs.file_locks.stream import Stream
from scoutfs.format.file_locks import MESSAGES_MAX, FileLockMessage, build_messages, parse_messages
from scoutfs.format.keys import Key
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.parcels import ALLOWS_PARCEL
from scoutfs.locks.messages import LOCK_SIZE, LockMessage, may_read, parse_recovered
from scoutfs.metadata.shared_trees.volume import SequenceNumbers
from scoutfs.network.session import PeerRequest, Response, ServerSession, SessionError
from scoutfs.server.locks import lock_server
from scoutfs.server.locks import open_ino_map as omap
from scoutfs.server.locks.lock_server import LockServer
from scoutfs.server.locks.open_ino_map import OpenInoMaps

REVOKE_WARNING = 10.0
"""Seconds that a node may hold on to a revoked lock before the server logs a warning."""


class LockAndOmapService:
    """The locks and open-inode queries of one server's clients.

    Any call may queue messages for any node, so the caller must wake all connections afterward.

    seqs: the server's sequence counter
    recovering: nodes that may hold locks from the previous server and have not sent a greeting yet.  This is a live
        collection, checked again for every open-inode query.
    session: returns a node's session, or None if it no longer has one
    roots: returns the committed roots, as in the response to GET_ROOTS
    has_key: returns True if the committed superblock has HAS_KEY
    """

    def __init__(
        self,
        seqs: SequenceNumbers,
        recovering: Collection[int],
        session: Callable[[int], ServerSession | None],
        roots: Callable[[], bytes],
        has_key: Callable[[], bool],
    ) -> None:
        self.locks = LockServer(seqs.next, seqs.raise_to, recovering, has_key)
        self.file_locks = ServerLocks(recovering)
        self._resume_due = trio.Event()
        self._streams: dict[int, Stream] = {}
        self._answered_in_responses: set[int] = set()  # the nodes with the extension LOCK_ANSWERS
        self._given_roots: set[int] = set()  # the nodes with the extension GRANT_ROOTS
        self._roots = roots
        self._readers_gone = trio.Event()
        self._recovering = recovering
        self._lost: set[int] = set()  # those of `recovering` that will send no greeting
        self._maps = {command: OpenInoMaps(command) for command in omap.NEEDED_FLAGS}
        self._session = session
        self._requests: dict[tuple[int, Command, int], tuple[ServerSession, PeerRequest]] = {}
        self._revocations: dict[tuple[int, int], LockMessage] = {}
        """Outstanding revocations, by (rid, request id)."""
        self._revoked_since: dict[tuple[int, int], float] = {}  # when `newly_late` first saw each revocation
        self._late: set[int] = set()  # nodes that `newly_late` has already reported

    @property
    def awaits_greetings(self) -> bool:
        """True while a node of the previous server may still reconnect, and may have inodes open."""
        return not self._lost.issuperset(self._recovering)

    def greeted(self, rid: int, address: str | None = None, shared: GreetingFlag = GreetingFlag.NONE) -> None:
        """Register a node after its first greeting to this server.

        address: the node's IP address if it supports FILE_LOCKS, else None
        shared: the extensions that it shares with this server
        """
        if address is not None and (session := self._session(rid)) is not None:
            self._streams[rid] = Stream(partial(session.request, Command.FILE_LOCKS))
            if GreetingFlag.LOCK_ANSWERS in shared:
                self._answered_in_responses.add(rid)
        if GreetingFlag.GRANT_ROOTS in shared:
            self._given_roots.add(rid)
        self.file_locks.greeted(rid, address)
        self._send_file_locks()
        self._send_locks(
            self.locks.greeted(rid, takes_parcels=GreetingFlag.PARCELS | GreetingFlag.GRANT_ROOTS in shared)
        )
        for command, maps in self._maps.items():
            if omap.NEEDED_FLAGS[command] in shared:
                self._send_maps(command, maps.greeted(rid))

    def lock(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle a LOCK request.  On FormatError, the caller must close the connection."""
        if self._keep(rid, session, request):
            self._send_locks(self.locks.request(rid, request.id, LockMessage.parse(request.payload)))

    def file_lock_messages(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle FILE_LOCKS, unless the node has left.  On FormatError, the caller must close the connection."""
        messages: list[FileLockMessage] = []
        answers: list[FileLockMessage] = []
        try:
            if rid in self._streams:
                messages = parse_messages(request.payload)
                for message in messages:
                    self.file_locks.received(rid, message)
                if rid in self._answered_in_responses and not self._streams[rid].has_backlog:
                    answers = self.file_locks.take(rid, MESSAGES_MAX)
        finally:
            session.respond(request, build_messages(answers), may_wait=only_confirm_unlocks(answers, messages))
        self._send_file_locks()

    async def resume_file_locks(self, wake: Callable[[], None]) -> None:
        """Check more waiters for file locks in each turn of the event loop.  `wake` wakes all connections."""
        while True:
            await self._resume_due.wait()
            self._resume_due = trio.Event()
            self.file_locks.resume()
            self._send_file_locks()
            wake()

    def open_ino_map(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle a request that is relayed.  On FormatError, the caller must close the connection."""
        if self._keep(rid, session, request):
            sends = self._maps[request.command].request(rid, request.id, request.payload, defer=self.awaits_greetings)
            self._send_maps(request.command, sends)

    def _keep(self, rid: int, session: ServerSession, request: PeerRequest) -> bool:
        """Remember a request so that it can be answered later.  Return False, ignoring it, if the node is leaving.

        Processes may still be using files on a node that is leaving, but the node could not release a lock granted now.
        """
        if self._session(rid) is None:
            return False
        self._requests[rid, request.command, request.id] = session, request
        return True

    def all_greeted(self) -> None:
        """Start the queries that were deferred until every recorded node had reconnected or been removed."""
        for command, maps in self._maps.items():
            self._send_maps(command, maps.all_greeted())

    def answered(self, rid: int, response: Response) -> None:
        """Handle a node's response, unless it has left.  On FormatError, the caller must close the connection."""
        if response.command in (Command.SYNC_LOG_TREES, Command.GRANT_SPACE) or self._session(rid) is None:
            return
        if response.error:
            raise SessionError(f"{response.command.name} was answered with {response.error.name}")
        if response.command is Command.LOCK:
            self._released(
                rid, response.id, LockMessage.parse(response.payload[:LOCK_SIZE]), response.payload[LOCK_SIZE:]
            )
        elif response.command is Command.FILE_LOCKS:
            if rid in self._streams:
                self._streams[rid].acknowledged(response.id)
        elif response.command is Command.LOCK_RECOVER:
            self._send_locks(self.locks.recovered(rid, parse_recovered(response.payload)))
        else:
            self._send_maps(response.command, self._maps[response.command].answered(rid, response.payload))

    def ask_to_commit(self, rid: int) -> None:
        """Ask a node to commit its transaction; ignored if the node has no session."""
        self._ask(rid, Command.SYNC_LOG_TREES, b"")

    def committed(self, rid: int, seq: int) -> None:
        """Record that a node's transaction `seq` is committed, so that its parcels are no longer needed."""
        self._send_locks(self.locks.committed(rid, seq))

    async def wait_for_doubtful_readers(self) -> None:
        """Wait until no node can be reading data blocks through the parcel of a node that has left."""
        while self.locks.has_doubtful_readers:
            if self._readers_gone.is_set():
                self._readers_gone = trio.Event()
            await self._readers_gone.wait()

    def leave(self, rid: int, kept: Collection[bytes] | None = ()) -> None:
        """Drop the locks and requests of a node that can no longer send messages; see `LockServer.leave`."""
        if rid in self._recovering:
            self._lost.add(rid)
        self._send_locks(self.locks.leave(rid, kept))
        self._streams.pop(rid, None)
        self._answered_in_responses.discard(rid)
        self._given_roots.discard(rid)
        self.file_locks.leave(rid)
        self._send_file_locks()
        for command, maps in self._maps.items():
            self._send_maps(command, maps.leave(rid))
        for key in [key for key in self._requests if key[0] == rid]:
            del self._requests[key]
        for revoked in [revoked for revoked in self._revocations if revoked[0] == rid]:
            del self._revocations[revoked]

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return (rid, awaited response) for each response from a node that other nodes are waiting for."""
        wanted = [(rid, id) for (rid, id), lock in self._revocations.items() if self.locks.is_wanted(lock.key, rid)]
        maps = [(rid, (command, id)) for command, each in self._maps.items() for rid, id in each.waits()]
        commits = [(rid, ("commit", seq)) for rid, seq in self.locks.parcels.asked.items()]
        return [*wanted, *commits, *maps, *self.file_locks.waits()]

    def newly_late(self, now: float) -> set[int]:
        """Return the nodes that have held a revoked lock for `REVOKE_WARNING` seconds and were not reported before.

        Call this regularly: a revocation is timed from the first call that sees it.
        """
        self._revoked_since = {key: self._revoked_since.get(key, now) for key in self._revocations}
        before = self._late
        self._late = {rid for (rid, _), since in self._revoked_since.items() if now - since >= REVOKE_WARNING}
        return self._late - before

    def _released(self, rid: int, id: int, lock: LockMessage, parcel: bytes) -> None:
        """Handle a node's response to a lock invalidation.

        The kernel module may answer a request from the previous server whose id this server has reused (spec 05 §2.10
        R8).  In that case the invalidation is sent again.
        """
        revoked = self._revocations.pop((rid, id), None)
        if revoked is not None and (revoked.key, revoked.new_mode) != (lock.key, lock.new_mode):
            self._revoke(rid, revoked)
        else:
            self._send_locks(self.locks.invalidated(rid, lock, parcel))

    def _revoke(self, rid: int, lock: LockMessage, *, allows_parcel: bool = False) -> None:
        id = self._ask(rid, Command.LOCK, lock.build() + (ALLOWS_PARCEL if allows_parcel else b""))
        if id is not None:
            self._revocations[rid, id] = lock

    def _send_locks(self, sends: Iterable[lock_server.Send]) -> None:
        for send in sends:
            if isinstance(send, lock_server.Grant):
                has_roots = send.rid in self._given_roots and may_read(send.lock.new_mode)
                extras = self._roots() + send.parcel if has_roots else b""
                self._answer(send.rid, Command.LOCK, send.id, send.lock.build() + extras)
            elif isinstance(send, lock_server.Invalidate):
                self._revoke(send.rid, send.lock, allows_parcel=send.allows_parcel)
            elif isinstance(send, lock_server.AskToCommit):
                self.ask_to_commit(send.rid)
            else:
                self._ask(send.rid, Command.LOCK_RECOVER, Key.from_sort_bytes(send.key).build())
        if not self.locks.has_doubtful_readers:
            self._readers_gone.set()

    def _send_file_locks(self) -> None:
        batches: dict[int, list[FileLockMessage]] = {}
        for rid, message in self.file_locks.outgoing:
            batches.setdefault(rid, []).append(message)
        self.file_locks.outgoing.clear()
        for rid in batches.keys() & self._streams.keys():
            self._streams[rid].send(batches[rid])
        if self.file_locks.table.effort:
            self._resume_due.set()

    def _send_maps(self, command: Command, sends: Iterable[omap.Send]) -> None:
        for send in sends:
            if isinstance(send, omap.AnswerMap):
                self._answer(send.rid, command, send.id, send.payload)
            else:
                self._ask(send.rid, command, send.payload)

    def _ask(self, rid: int, command: Command, payload: bytes) -> int | None:
        """Send a request and return its id; None if the node has no session."""
        session = self._session(rid)
        return None if session is None else session.request(command, payload)

    def _answer(self, rid: int, command: Command, id: int, payload: bytes) -> None:
        found = self._requests.pop((rid, command, id), None)
        if found is not None:
            session, request = found
            session.respond(request, payload)
