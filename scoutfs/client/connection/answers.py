"""Responses that a node without locks or transactions gives to the server's requests (spec 03 §4).  Pure.

Such a node has no locks, log trees or open inodes, so every response is empty.
"""

from __future__ import annotations

from collections.abc import Callable

from scoutfs.format import uses
from scoutfs.format.block import FormatError
from scoutfs.format.keys import KEY_SIZE
from scoutfs.format.net import Command
from scoutfs.format.payloads import InoMap, OpenInoMapArgs, build_lock_recover, parse_payload
from scoutfs.network.session import PeerRequest, SessionError


def answer(request: PeerRequest) -> bytes:
    """Return the payload of the response to a request from the server.

    Raises SessionError if servers never send this command to clients, or if the payload is invalid.
    """
    handler = _HANDLERS.get(request.command)
    if handler is None:
        raise SessionError(f"{request.command.name} is not a request to a client")
    try:
        return handler(request.payload)
    except FormatError as error:
        raise SessionError(str(error)) from error


def _sync_log_trees(payload: bytes) -> bytes:
    _expect(payload, 0, "SYNC_LOG_TREES")
    return b""


def _lock_recover(payload: bytes) -> bytes:
    _expect(payload, KEY_SIZE, "LOCK_RECOVER")
    return build_lock_recover([])


def _open_ino_map(payload: bytes) -> bytes:
    args = parse_payload(OpenInoMapArgs, payload, "OPEN_INO_MAP")
    return InoMap(args.group_nr, args.req_id, 0).build()


def _growth(payload: bytes) -> bytes:
    return InoMap.parse_growth(payload)._replace(bits=0, sizes=()).build()


def _uses(payload: bytes) -> bytes:
    req_id, inos = uses.parse_request(payload)
    return uses.build_response(req_id, [uses.FileUse()] * len(inos))


def _expect(payload: bytes, size: int, what: str) -> None:
    if len(payload) != size:
        raise FormatError(f"{what}: payload of {len(payload)} bytes, expected {size}")


_HANDLERS: dict[Command, Callable[[bytes], bytes]] = {
    Command.SYNC_LOG_TREES: _sync_log_trees,
    Command.LOCK_RECOVER: _lock_recover,
    Command.OPEN_INO_MAP: _open_ino_map,
    Command.GROWTH: _growth,
    Command.USES: _uses,
}
