"""Messages between processes on one host, sent over Unix sockets as JSON lines of the form `[kind, payload]`."""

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
    """A decoded message: its kind, and a payload of any JSON type."""

    kind: str
    payload: Any


class LinkDecoder:
    """Incremental decoder that turns received bytes into messages.  Pure."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[LinkMessage]:
        """Add received bytes, and return any messages that are now complete.  Raises LinkError."""
        self._buffer += data
        *lines, rest = self._buffer.split(b"\n")
        self._buffer = bytearray(rest)
        if max(map(len, [*lines, rest])) >= LINE_MAX:
            raise LinkError(f"a line of the link is longer than {LINE_MAX} bytes")
        return [_decode(line) for line in lines]


def encode(kind: str, payload: Any = None) -> bytes:
    """Encode a message as one line."""
    return json.dumps([kind, payload], separators=(",", ":")).encode() + b"\n"


async def receive(stream: trio.SocketStream, decoder: LinkDecoder) -> list[LinkMessage]:
    """Wait for at least one message, and return all that arrived.  Raises LinkError on invalid data or EOF."""
    while True:
        try:
            data = await stream.receive_some(_CHUNK)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise LinkError("the link is broken") from error
        if not data:
            raise LinkError("the link was closed")
        entries = decoder.feed(bytes(data))
        if entries:
            return entries


async def send(stream: trio.SocketStream, data: bytes) -> None:
    """Send messages that were encoded with `encode`.  Raises LinkError."""
    try:
        await stream.send_all(data)
    except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
        raise LinkError("the link is broken") from error


def entries_of(sock: socket.socket) -> Iterator[LinkMessage]:
    """Yield messages from a blocking socket until EOF.  Raises LinkError or OSError, including TimeoutError."""
    decoder = LinkDecoder()
    while await_readable(sock.fileno(), sock.gettimeout()):
        data = sock.recv(_CHUNK)
        if not data:
            return
        yield from decoder.feed(data)
    raise TimeoutError("timed out")


def decode_pair(payload: Any, first: type, second: type) -> tuple[Any, Any]:
    """Check that a payload is a pair of values of the given types, and return them.  Raises LinkError."""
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
