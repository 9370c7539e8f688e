"""The server's request dispatcher: a table that maps each command to its handler (spec 03 §4, §8)."""

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.load import NetPage
from scoutfs.format.logs import LogMergeComplete, LogTrees
from scoutfs.format.members import NetMembers
from scoutfs.format.net import Command, NetError
from scoutfs.format.payloads import NetCommitLogs, NetCount, NetLend, NetLock, NetResizeDevices, NetRid, OpenInoMapArgs
from scoutfs.format.recalls import WantedBlock, build_recalls, parse_recalls
from scoutfs.format.srch import SrchCompact
from scoutfs.format.superblock import VolumeOptions
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.snapshot import ROOTS_SIZE
from scoutfs.network.session import PeerRequest, ServerSession, SessionError
from scoutfs.server.load_board import LoadBoard
from scoutfs.server.locks.lock_and_omap import LockAndOmapService
from scoutfs.server.locks.recall_board import RecallBoard
from scoutfs.server.requests import VolumeRequests
from scoutfs.server.space.service import SpaceService

Handler = Callable[[int, ServerSession, PeerRequest], None]
"""A request handler.  It takes the node's rid, its session and the request, and may respond now or later."""

WrongSize = Callable[[ServerSession, PeerRequest, str], None]
"""A handler for a payload of the wrong size.  Its last argument is a message with the actual and expected sizes."""

Spawn = Callable[..., None]
"""Function that starts an async function with its arguments as a task, like `trio.Nursery.start_soon`."""

_SENT_BY_SERVERS = frozenset(
    {Command.SYNC_LOG_TREES, Command.LOCK_RECOVER, Command.PROGRESS, Command.GRANT_SPACE, Command.REPORT_LOAD}
)

_ANY_SIZE = object()
"""Marker for a command whose handler checks the payload size itself."""


def _refuse(session: ServerSession, request: PeerRequest, text: str) -> None:
    session.respond(request, error=NetError.EINVAL)


def _disconnect(session: ServerSession, request: PeerRequest, text: str) -> None:
    raise SessionError(text)


def _send_roots(roots: Callable[[], bytes], rid: int, session: ServerSession, request: PeerRequest) -> None:
    session.respond(request, roots())


def _send_empty_roots(session: ServerSession, request: PeerRequest, text: str) -> None:
    session.respond(request, bytes(ROOTS_SIZE))  # the kernel module reports no error here either (spec 03 §4)


def _recalls(
    answer: Callable[[int, list[WantedBlock], float], list[WantedBlock]],
    rid: int,
    session: ServerSession,
    request: PeerRequest,
) -> None:
    entries = answer(rid, parse_recalls(request.payload), trio.current_time())
    session.respond(request, build_recalls(entries))


class _Route(NamedTuple):
    """A dispatch table entry: the handler, and the payload's struct (None if the payload must be empty)."""

    handler: Handler
    payload: Any = None
    wrong_size: WrongSize = _refuse


class RequestDispatcher:
    """Dispatcher for all client requests except greetings.

    volume: handles the commands that read or change the volume
    locks: handles the commands that involve other nodes rather than the volume
    space: handles the requests for free data blocks
    load: handles the requests for the load of the nodes
    commit_logs: returns the response to COMMIT_LOGS
    statfs: counts the free space
    roots: returns the response to GET_ROOTS
    farewell, prove_dead, health, faults, renew: handle FAREWELL, PROVE_DEAD, GET_HEALTH, GET_FAULTS and RENEW
    members: returns the response to MEMBERS
    spawn: starts the tasks that answer requests
    wake: called after a task has queued responses
    """

    def __init__(
        self,
        volume: VolumeRequests,
        locks: LockAndOmapService,
        space: SpaceService,
        load: LoadBoard,
        commit_logs: Callable[[int, bytes], Awaitable[bytes]],
        statfs: Callable[[], Awaitable[Statfs]],
        roots: Callable[[], bytes],
        farewell: Handler,
        prove_dead: Handler,
        health: Handler,
        faults: Handler,
        renew: Handler,
        members: Callable[[int, bytes], Awaitable[bytes]],
        spawn: Spawn,
        wake: Callable[[], None],
        log: Log,
        counters: Counters,
    ) -> None:
        self._volume = volume
        self._locks = locks
        self._spawn = spawn
        self._wake = wake
        self._log = log
        self._counters = counters
        self._failures = RepeatFilter(log)
        task = self._in_task
        board = RecallBoard()
        self._routes = {
            Command.ALLOC_INODES: _Route(task(volume.alloc_inodes), NetCount),
            Command.GET_LOG_TREES: _Route(task(volume.get_log_trees)),
            Command.COMMIT_LOG_TREES: _Route(task(partial(space.watch_commit, self._commit)), LogTrees),
            Command.GET_ROOTS: _Route(partial(_send_roots, roots), wrong_size=_send_empty_roots),
            Command.GET_LAST_SEQ: _Route(task(volume.get_last_seq)),
            Command.LOCK: _Route(locks.lock, NetLock, _disconnect),
            Command.SRCH_GET_COMPACT: _Route(task(volume.srch_get_compact)),
            Command.SRCH_COMMIT_COMPACT: _Route(task(volume.srch_commit_compact), SrchCompact),
            Command.GET_LOG_MERGE: _Route(task(volume.get_log_merge), None, _disconnect),
            Command.COMMIT_LOG_MERGE: _Route(task(volume.commit_log_merge), LogMergeComplete, _disconnect),
            Command.OPEN_INO_MAP: _Route(locks.open_ino_map, OpenInoMapArgs),
            Command.GET_VOLOPT: _Route(task(volume.get_volopt)),
            Command.SET_VOLOPT: _Route(task(volume.set_volopt), VolumeOptions),
            Command.CLEAR_VOLOPT: _Route(task(volume.clear_volopt), VolumeOptions),
            Command.RESIZE_DEVICES: _Route(task(volume.resize_devices), NetResizeDevices),
            Command.STATFS: _Route(_SharedStatfs(statfs, spawn, wake, log).request),
            Command.FAREWELL: _Route(farewell, None, _disconnect),
            Command.PROVE_DEAD: _Route(prove_dead, NetRid),
            Command.GET_HEALTH: _Route(health),
            Command.GET_FAULTS: _Route(faults),
            Command.RENEW: _Route(renew, _ANY_SIZE),
            Command.MEMBERS: _Route(task(members), NetMembers),
            Command.FILE_LOCKS: _Route(locks.file_lock_messages, _ANY_SIZE),
            Command.GROWTH: _Route(locks.open_ino_map, _ANY_SIZE),
            Command.USES: _Route(locks.open_ino_map, _ANY_SIZE),
            Command.NOTICE: _Route(locks.open_ino_map, _ANY_SIZE),
            Command.LEND: _Route(task(volume.lend), NetLend),
            Command.SYNCED: _Route(task(volume.synced)),
            Command.COMMIT_LOGS: _Route(task(commit_logs), NetCommitLogs),
            Command.WANT_SPACE: _Route(space.want_space, _ANY_SIZE),
            Command.SERVE_SPACE: _Route(space.serve_space, _ANY_SIZE),
            Command.POLL_LOAD: _Route(load.poll),
            Command.GET_LOAD: _Route(load.get, NetPage),
            Command.POST_NAMED_RECALLS: _Route(partial(_recalls, board.post), _ANY_SIZE),
            Command.TAKE_NAMED_RECALLS: _Route(partial(_recalls, board.take), _ANY_SIZE),
        }

    def dispatch(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Pass a request from node `rid` to its handler.

        Raises FormatError for a request that violates the protocol; the caller must close the connection.
        """
        command = request.command
        size = len(request.payload)
        if command is Command.SYNC_LOG_TREES and self._volume.announce_log_trees(rid, session, request):
            return
        if command in _SENT_BY_SERVERS:
            self._counters.add("net_unknown_request")
            raise SessionError(f"{command.name} is not a valid request for a server")
        route = self._routes.get(command)
        if route is None:
            session.respond(request, error=NetError.EINVAL)
            return
        if route.payload is _ANY_SIZE:
            expected = size
        elif route.payload is None:
            expected = 0
        else:
            expected = route.payload.sizeof()
        if size == expected:
            route.handler(rid, session, request)
        else:
            text = f"{command.name} with {size} bytes of payload, expected {expected}"
            route.wrong_size(session, request, text)

    async def _commit(self, rid: int, payload: bytes) -> bytes:
        response = await self._volume.commit_log_trees(rid, payload)
        self._locks.committed(rid, LogTrees.parse(payload).get_trans_seq)
        return response

    def _in_task(self, answer: Callable[[int, bytes], Awaitable[bytes]]) -> Handler:
        """Return a handler that runs `answer(rid, payload)` in a task and responds with the payload it returns."""
        return partial(self._spawn, self._answer, answer)

    async def _answer(
        self, answer: Callable[[int, bytes], Awaitable[bytes]], rid: int, session: ServerSession, request: PeerRequest
    ) -> None:
        """Run `answer` and queue its result on the session, which may have a new connection by then."""
        payload = b""
        error = NetError.NONE
        subject = (rid, request.command)
        try:
            payload = await answer(rid, request.payload)
            self._failures.clear(subject)
        except Declined as failure:
            error = NetError.from_errno(failure.errno)
        except ScoutfsError as failure:
            # Nodes retry a failed request every few seconds, so log the error only when it changes.
            text = f"{request.command.name} of node {rid:016x} failed: {failure}"
            self._failures.changed(subject, logging.ERROR, text)
            error = NetError.from_errno(failure.errno)
        session.respond(request, payload, error)
        self._wake()


class _SharedStatfs:
    """A batched count of the free space: each count answers all the requests that arrived before it started."""

    def __init__(self, read: Callable[[], Awaitable[Statfs]], spawn: Spawn, wake: Callable[[], None], log: Log) -> None:
        self._read = read
        self._spawn = spawn
        self._wake = wake
        self._log = log
        self._requests: list[tuple[ServerSession, PeerRequest]] = []
        self._is_running = False

    def request(self, rid: int, session: ServerSession, request: PeerRequest) -> None:
        """Queue a request, to be answered with the result of the next read."""
        self._requests.append((session, request))
        if not self._is_running:
            self._is_running = True
            self._spawn(self._run)

    async def _run(self) -> None:
        while self._requests:
            requests, self._requests = self._requests, []
            payload = b""
            error = NetError.NONE
            try:
                payload = (await self._read()).build()
            except ScoutfsError as failure:
                self._log(logging.ERROR, f"statfs failed: {failure}")
                error = NetError.from_errno(failure.errno)
            for session, request in requests:
                session.respond(request, payload, error)
            self._wake()
        self._is_running = False
