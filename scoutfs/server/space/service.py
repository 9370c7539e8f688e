"""The server's handling of the extension SPACE: a thin shell around `SpaceQueue`."""

from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import batched

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format import space
from scoutfs.format.net import Command
from scoutfs.format.space import SpaceGrant, SpaceState
from scoutfs.metadata.free_space import Statfs
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server.space.queue import SpaceQueue

CHECK_INTERVAL = 0.5
"""Seconds between checks for changes other than a node's commit: a volume that has grown, a silent releaser."""
COUNT_PAUSE = 0.05
"""Seconds between two counts of the free blocks, unless a request is waiting for one."""


class SpaceService:
    """Keeper of the queue, which tells the nodes its answers and its state.

    sessions: returns the sessions of the nodes that have the extension, by rid
    count: counts the free blocks that are committed
    version: returns an object that each commit of the server replaces
    ask_to_commit: asks a node to commit its transaction
    wake: called after messages have been queued
    """

    def __init__(
        self,
        sessions: Callable[[], dict[int, ServerSession]],
        count: Callable[[], Awaitable[Statfs]],
        version: Callable[[], object],
        ask_to_commit: Callable[[int], None],
        wake: Callable[[], None],
    ) -> None:
        self._sessions = sessions
        self._count = count
        self._version = version
        self._ask_to_commit = ask_to_commit
        self._wake = wake
        self._queue = SpaceQueue()
        self._told: dict[int, SpaceState] = {}
        self._committed: dict[int, int] = {}
        """See `SpaceQueue.counted`."""
        self._asked: dict[int, int] = {}
        """The value of `SpaceQueue.granted` when each node was last asked to commit."""
        self._changed = trio.Event()

    def want_space(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle WANT_SPACE, unless the node has left.  On FormatError, the caller must close the connection."""
        session.respond(request)
        if rid in self._sessions():
            self._queue.post(rid, space.parse_requests(request.payload), trio.current_time())
            self._settle()
            self._changed.set()

    def serve_space(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Handle SERVE_SPACE.  On FormatError, the caller must close the connection."""
        plan = space.parse_plan(request.payload)
        self._queue.offer(rid, plan, trio.current_time())
        self._settle()
        session.respond(request, space.build_report(self._queue.report(rid, plan, trio.current_time())))
        self._changed.set()

    async def watch_commit(self, commit: Callable[[int, bytes], Awaitable[bytes]], rid: int, payload: bytes) -> bytes:
        """Run the handler of COMMIT_LOG_TREES.  Afterwards the count shows what the node has made of its grants."""
        granted = self._queue.granted[rid]
        response = await commit(rid, payload)
        if self._queue.is_in_use(trio.current_time()):
            self._changed.set()
        if rid in self._queue.granted:
            self._committed[rid] = granted
        return response

    def leave(self, rid: int) -> None:
        """Drop the requests of a node that can no longer send messages."""
        self._queue.leave(rid)
        for by_node in self._told, self._committed, self._asked:
            by_node.pop(rid, None)
        self._changed.set()

    async def run(self) -> None:
        """Keep the queue's count current, and grant what becomes due, until cancelled."""
        queue = self._queue
        counted = None
        while True:
            self._changed = trio.Event()
            current = self._version(), dict(self._committed)
            if not queue.is_in_use(trio.current_time()):
                counted = None
                queue.counted(None, 0, {})
            elif counted is None or counted[0] is not current[0] or counted[1] != current[1]:
                with suppress(ScoutfsError):  # a commit reads the same blocks, and reports the error
                    found = await self._count()
                    queue.counted(found.free_data_blocks, found.total_data_blocks, current[1])
                    counted = current
            self._settle()
            self._wake()
            if not queue.is_in_use(trio.current_time()) and counted is None and not queue.state:
                await self._changed.wait()
                continue
            if SpaceState.RATIONED not in queue.state and SpaceState.BLOCKED not in queue.state:
                await trio.sleep(COUNT_PAUSE)
            with trio.move_on_at(min(queue.due, trio.current_time() + CHECK_INTERVAL)):
                await self._changed.wait()

    def _settle(self) -> None:
        queue = self._queue
        answers = queue.settle(trio.current_time())
        for rid, session in self._sessions().items():
            if rid in answers or self._told.get(rid, SpaceState.NONE) != queue.state:
                self._tell(rid, session, answers.get(rid, []))
        if SpaceState.BLOCKED in queue.state:
            # A grant may have gone unused.
            for rid in queue.debtors():
                if self._asked.get(rid) != queue.granted[rid]:
                    self._asked[rid] = queue.granted[rid]
                    self._ask_to_commit(rid)

    def _tell(self, rid: int, session: ServerSession, grants: Iterable[SpaceGrant]) -> None:
        self._told[rid] = self._queue.state
        for batch in list(batched(grants, space.REQUESTS_MAX, strict=False)) or [()]:
            session.request(Command.GRANT_SPACE, space.build_grants(self._queue.state, batch))
