"""Messages between the processes of a host, on Unix sockets: lines of JSON, each `[kind, payload]`."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from typing import Any, NamedTuple

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.host.waiting import await_readable

LINE_MAX = 1 << 20
"""Maximum length of a line in bytes, including the newline."""

_CHUNK = 65536


class LinkError(ScoutfsError):
    """The peer sent an invalid line, or the link is broken."""


class LinkMessage(NamedTuple):
    """One message."""

    kind: str
    payload: Any


class LinkDecoder:
    """Decoder of received bytes.  Pure."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[LinkMessage]:
        """Return the entries that `data` completes; raises LinkError."""
        self._buffer += data
        *lines, rest = self._buffer.split(b"\n")
        self._buffer = bytearray(rest)
        if max(map(len, [*lines, rest])) >= LINE_MAX:
            raise LinkError(f"a line of the link is longer than {LINE_MAX} bytes")
        return [_decode(line) for line in lines]


def encode(kind: str, payload: Any = None) -> bytes:
    """Return the line for an entry."""
    return json.dumps([kind, payload], separators=(",", ":")).encode() + b"\n"


async def receive(stream: trio.SocketStream, decoder: LinkDecoder) -> list[LinkMessage]:
    """Return the next entries, at least one; raises LinkError for invalid data and at the end of the stream."""
    while True:
        try:
            data = await stream.receive_some(_CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkError("the link is broken") from error
        if not data:
            raise LinkError("the link was closed")
        if entries := decoder.feed(bytes(data)):
            return entries


async def send(stream: trio.SocketStream, data: bytes) -> None:
    """Send encoded entries; raises LinkError."""
    try:
        await stream.send_all(data)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise LinkError("the link is broken") from error


def entries_of(sock: socket.socket) -> Iterator[LinkMessage]:
    """Yield the entries of a blocking socket until its end.  Raises LinkError, and OSError, also after its timeout."""
    decoder = LinkDecoder()
    while await_readable(sock.fileno(), sock.gettimeout()):
        if not (data := sock.recv(_CHUNK)):
            return
        yield from decoder.feed(data)
    raise TimeoutError("timed out")


def decode_pair(payload: Any, first: type, second: type) -> tuple[Any, Any]:
    """Return a payload of two values of the given types; raises LinkError."""
    if not isinstance(payload, list) or len(payload) != 2:
        raise LinkError(f"{payload!r} is not a pair")
    if not isinstance(payload[0], first) or not isinstance(payload[1], second):
        raise LinkError(f"{payload!r} is not a pair of {first.__name__} and {second.__name__}")
    return payload[0], payload[1]


def _decode(line: bytearray) -> LinkMessage:
    try:
        entry = json.loads(line)
    except (ValueError, RecursionError) as error:
        raise LinkError(f"bad line: {error}") from error
    if not isinstance(entry, list) or len(entry) != 2 or not isinstance(entry[0], str):
        raise LinkError("a line is not a pair of kind and payload")
    return LinkMessage(*entry)
