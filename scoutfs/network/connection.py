"""TCP connection between a client and a server: socket options, connecting, reading and writing (spec 03 §1.5).

This module only moves bytes: `framing` decodes messages, `session` queues and resends them.  The memory of a connection
is bounded: a chunk of input, one incomplete message, one batch of output.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import math
import os
import socket as _socket
import termios
from collections.abc import Awaitable, Callable
from typing import NamedTuple

import trio

from scoutfs.counters import Counters
from scoutfs.format.block import FormatError
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.addresses import socket_for
from scoutfs.keys.tls import KeyedStream, Unauthenticated
from scoutfs.network.framing import Frame, FrameDecoder, Side
from scoutfs.network.session import PeerRequest, Response, Session, SessionError, Transmission

CONNECT_TIMEOUT = 1.0
"""Seconds that a client waits for a TCP connection."""

KEEPALIVE_DEFAULT_MS = 24_000

_IP_BIND_ADDRESS_NO_PORT = 24

LINGER = 1.0
"""Seconds to deliver the last messages of a connection that is being closed."""

RESEND_INTERVAL = 1.0
"""Maximum seconds between two TCP retransmissions, where the kernel can limit it (Linux 6.15).

By default the kernel doubles the interval after each attempt.  After a network outage of ten seconds, locks would be
blocked for up to twelve more.
"""

_CHUNK = 65536
_TCP_RTO_MAX_MS = 44
"""Option from linux/tcp.h; the module `socket` does not define it."""

_KEEPALIVE_PROBES = 3
_KEEPALIVE_INTERVAL = 1

OnFrame = Callable[[Frame], Awaitable[None] | None]
"""Handler of a message.  If it returns an awaitable, no further message is read until that has completed."""


def configure(sock: trio.socket.SocketType, keepalive_ms: int) -> None:
    """Set the options of a connected socket: it fails when the peer is silent for `keepalive_ms`.  Raises OSError."""
    idle = max(1, keepalive_ms // 1000 - _KEEPALIVE_PROBES * _KEEPALIVE_INTERVAL)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPCNT, _KEEPALIVE_PROBES)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPIDLE, idle)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_KEEPINTVL, _KEEPALIVE_INTERVAL)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_USER_TIMEOUT, keepalive_ms)
    sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_KEEPALIVE, 1)
    sock.setsockopt(_socket.IPPROTO_TCP, _socket.TCP_NODELAY, 1)
    with contextlib.suppress(OSError):
        sock.setsockopt(_socket.IPPROTO_TCP, _TCP_RTO_MAX_MS, int(RESEND_INTERVAL * 1000))


class Connected(NamedTuple):
    """Connected socket with its own address and that of the peer."""

    stream: trio.abc.HalfCloseableStream
    local: SlotAddress
    peer: SlotAddress


async def connect(
    address: SlotAddress, keepalive_ms: int, timeout: float = CONNECT_TIMEOUT, *, source: str = ""
) -> Connected:
    """Connect to a server within `timeout` seconds.  Raises OSError.

    source: address of this host that the server shall see, if the host still has it
    """
    sock = trio.socket.from_stdlib_socket(socket_for(address.address, _socket.SOCK_STREAM))
    try:
        if source:
            sock.setsockopt(_socket.IPPROTO_IP, _IP_BIND_ADDRESS_NO_PORT, 1)
            with contextlib.suppress(OSError):
                await sock.bind((source, 0))
        with trio.move_on_after(timeout) as scope:
            await sock.connect((address.address, address.port))
        if scope.cancelled_caught:
            raise TimeoutError(errno.ETIMEDOUT, os.strerror(errno.ETIMEDOUT))
        if sock.getsockname()[0].startswith("fe80:"):
            # while the other addresses are tentative; a fence command would not know the host by this one
            raise OSError(errno.EADDRNOTAVAIL, "this host has only a link-local address")
        configure(sock, keepalive_ms)
        return Connected(trio.SocketStream(sock), *endpoints(sock))
    except BaseException:
        sock.close()
        raise


async def host_answers(address: SlotAddress) -> bool:
    """Return False if a host does not react to a TCP connection.  Its kernel does, also if no program listens."""
    try:
        connected = await connect(address, KEEPALIVE_DEFAULT_MS)
    except OSError as error:
        # other errors are the host's refusal, or a fault of this host
        return error.errno not in (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.EHOSTDOWN)
    await trio.aclose_forcefully(connected.stream)
    return True


def endpoints(sock: trio.socket.SocketType) -> tuple[SlotAddress, SlotAddress]:
    """Return our address and that of the peer.  Raises OSError if the peer has already disconnected."""
    return SlotAddress(*sock.getsockname()[:2]), SlotAddress(*sock.getpeername()[:2])


class Connection:
    """One connected socket.

    `run` passes every received message to `on_frame`, including the greeting.  `attach` connects a session, whose
    messages are sent from then on.  `reason` is the cause of the end.
    """

    def __init__(
        self,
        stream: trio.abc.HalfCloseableStream,
        side: Side,
        counters: Counters,
        local: SlotAddress,
        peer: SlotAddress,
    ) -> None:
        self.local, self.peer = local, peer
        self.session: Session | None = None
        self.reason = ""
        self._stream = stream
        self._decoder = FrameDecoder(side)
        self._counters = counters
        self._greeting = b""
        self._finishing = False
        self._work = trio.Event()
        self._scope = trio.CancelScope()

    def __str__(self) -> str:
        return f"{self.local} -> {self.peer}"

    @property
    def closed(self) -> bool:
        """True after `close` or the end of the socket; messages received after that are ignored."""
        return self._scope.cancel_called

    @property
    def is_unacknowledged(self) -> bool:
        """True if the host of the peer has not acknowledged all bytes that the socket has taken."""
        if self.closed or not isinstance(self._stream, trio.SocketStream | KeyedStream):
            return False
        return fcntl.ioctl(self._stream.socket.fileno(), termios.TIOCOUTQ, bytes(4)) != bytes(4)

    async def run(self, on_frame: OnFrame, *, greeting_timeout: float = math.inf) -> None:
        """Read and write until the connection ends; the socket is closed on return.

        greeting_timeout: seconds after which a connection without a greeting is closed
        """
        self._scope.deadline = trio.current_time() + greeting_timeout
        try:
            with self._scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._write)
                    await self._read(on_frame)
                    self._scope.cancel()
            self.reason = self.reason or "no greeting in time"
        finally:
            self._scope.cancel()
            await trio.aclose_forcefully(self._stream)

    def greet(self, data: bytes) -> None:
        """Send the greeting or its response, ahead of all other messages."""
        self._greeting += data
        self.wake()

    def greeted(self) -> None:
        """Disable the greeting timeout: the peer has sent its greeting."""
        self._scope.deadline = math.inf

    def attach(self, session: Session) -> None:
        """Send the messages of `session` from now on."""
        self.session = session
        self.greeted()
        self.wake()

    def receive(self, frame: Frame) -> PeerRequest | Response | None:
        """Pass a message other than a greeting to the session; see `Session.receive`.  Raises SessionError."""
        session = self.session
        if session is None:
            raise SessionError(f"{frame.header.command.name} before the greeting was accepted")
        duplicates, unmatched = session.duplicates, session.unmatched
        received = session.receive(frame)
        if session.duplicates > duplicates:
            self._counters.add("net_recv_dropped_duplicate")
        if session.unmatched > unmatched:
            self._counters.add("net_dropped_response")
        return received

    def wake(self) -> None:
        """Wake the writer if there is something to send."""
        if self._greeting or self._finishing or (self.session is not None and self.session.has_unsent):
            self._work.set()

    def close(self, reason: str) -> None:
        """End the connection immediately."""
        self.reason = self.reason or reason
        self._scope.cancel()

    def finish(self, reason: str) -> None:
        """Send the queued messages, then end the connection, within `LINGER` seconds.  Further input is ignored."""
        if self._finishing or self.closed:
            return
        self.reason = self.reason or reason
        self._finishing = True
        self._scope.deadline = trio.current_time() + LINGER
        self.wake()

    async def _read(self, on_frame: OnFrame) -> None:
        try:
            while data := await self._stream.receive_some(_CHUNK):
                self._counters.add("net_recv_bytes", len(data))
                if self._finishing:
                    continue
                self._decoder.feed(bytes(data))
                while not self.closed and not self._finishing and (frame := self._decoder.next_frame()) is not None:
                    self._counters.add("net_recv_messages")
                    if (handling := on_frame(frame)) is not None:
                        await handling
            self.reason = self.reason or "closed by the peer"
        except FormatError as error:
            self._counters.add("net_recv_invalid_message")
            self.reason = f"invalid message: {error}"
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._counters.add("net_recv_error")
            self.reason = self.reason or _reason(error)

    async def _write(self) -> None:
        try:
            while True:
                while (batch := self._next()).data:
                    await self._stream.send_all(batch.data)
                    self._counters.add("net_send_bytes", len(batch.data))
                    self._counters.add("net_send_messages", batch.messages)
                if self._finishing:
                    await self._stream.send_eof()
                    return
                self._work = trio.Event()
                await self._work.wait()
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._counters.add("net_send_error")
            self.close(_reason(error))

    def _next(self) -> Transmission:
        """Return the next batch to send, the greeting first; empty once closed: the session may have a new socket."""
        if self._greeting:
            greeting, self._greeting = self._greeting, b""
            return Transmission(greeting, 1)
        return Transmission(b"", 0) if self.session is None or self.closed else self.session.take()


def _reason(error: BaseException) -> str:
    if isinstance(error, Unauthenticated):
        return str(error)
    cause = error.__cause__
    return os.strerror(cause.errno) if isinstance(cause, OSError) and cause.errno else "connection lost"
