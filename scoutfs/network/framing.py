"""The decoder that splits a socket's byte stream into messages (spec 03 §1).  Pure: bytes in, messages out.

A header is validated as soon as its 32 bytes arrive, so the payload of an invalid header is never buffered.
"""

from enum import Enum
from typing import NamedTuple

from scoutfs.format.net import HEADER_SIZE, Command, Header, NetError, NetHeaderError


class Side(Enum):
    """Our end of the connection."""

    CLIENT = "client"
    SERVER = "server"


class Frame(NamedTuple):
    """One complete message."""

    header: Header
    payload: bytes

    def build(self) -> bytes:
        """Encode the message as a 32-byte header followed by the payload."""
        return self.header.build() + self.payload


class FrameDecoder:
    """A decoder for the bytes received on one socket.

    The first message, and only the first, must be a greeting: a request on the server, a response on the client (spec
    03 §1.4).  After an error, every later call raises the same error.
    """

    def __init__(self, side: Side) -> None:
        self._side = side
        self._buffer = bytearray()
        self._header: Header | None = None
        self._greeted = False
        self._error: NetHeaderError | None = None

    def feed(self, data: bytes) -> None:
        """Add received bytes; call `next_frame` until it returns None before adding more."""
        self._buffer += data

    def next_frame(self) -> Frame | None:
        """Return the next message, or None if it is incomplete.  On NetHeaderError, close the connection."""
        if self._error is not None:
            raise self._error
        if self._header is None:
            if len(self._buffer) < HEADER_SIZE:
                return None
            self._header = self._checked_header()
        header = self._header
        end = HEADER_SIZE + header.data_len
        if len(self._buffer) < end:
            return None
        payload = bytes(self._buffer[HEADER_SIZE:end])
        del self._buffer[:end]
        self._header = None
        return Frame(header, payload)

    @property
    def buffered(self) -> int:
        """The number of received bytes that have not yet been returned in a message."""
        return len(self._buffer)

    def _checked_header(self) -> Header:
        try:
            header = Header.parse(self._buffer[:HEADER_SIZE])
            self._check_greeting(header)
        except NetHeaderError as error:
            self._error = error
            self._buffer.clear()
            raise
        return header

    def _check_greeting(self, header: Header) -> None:
        if header.command is not Command.GREETING:
            if not self._greeted:
                raise NetHeaderError(f"{header.command.name} before a greeting")
            return
        if self._greeted:
            raise NetHeaderError("a second greeting")
        if header.response is not (self._side is Side.CLIENT):
            raise NetHeaderError(f"a greeting {'response' if header.response else 'request'} to the {self._side.value}")
        self._greeted = True


def greeting_response(greeting: Header, payload: bytes, error: NetError = NetError.NONE) -> bytes:
    """Encode the response to a greeting, which is always message 1 (spec 03 §3.3).  Errors carry no payload."""
    payload = b"" if error else payload
    return Frame(Header(1, 0, greeting.id, len(payload), Command.GREETING, True, error), payload).build()
