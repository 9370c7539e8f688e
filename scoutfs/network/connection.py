"""A TCP connection between a client and the server: socket options, connecting, reading and writing (spec 03 §1.5).

This module only moves bytes; `framing` decodes messages, and `session` queues and resends them.  A connection's memory
use is bounded by one chunk of input, one incomplete message and one batch of output.
"""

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
"""Seconds allowed for delivering the final messages on a connection that is closing."""

RESEND_INTERVAL = 1.0
"""Maximum seconds between TCP retransmissions, on kernels that support such a limit (Linux 6.15 and later).

By default the kernel doubles the interval after each attempt, so after a ten-second network outage locks could stay
blocked for up to twelve seconds more.
"""

_CHUNK = 65536
_TCP_RTO_MAX_MS = 44
"""A socket option from linux/tcp.h that the `socket` module does not define."""

_KEEPALIVE_PROBES = 3
_KEEPALIVE_INTERVAL = 1

OnFrame = Callable[[Frame], Awaitable[None] | None]
"""A message handler.  If it returns an awaitable, no further message is read until that completes."""


def configure(sock: trio.socket.SocketType, keepalive_ms: int) -> None:
    """Set a connected socket's options, so that it fails after `keepalive_ms` of silence.  Raises OSError."""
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
    """A connected stream with its local and peer addresses."""

    stream: trio.abc.HalfCloseableStream
    local: SlotAddress
    peer: SlotAddress


async def connect(
    address: SlotAddress, keepalive_ms: int, timeout: float = CONNECT_TIMEOUT, *, source: str = ""
) -> Connected:
    """Connect to a server within `timeout` seconds.  Raises OSError.

    source: the local address to connect from; ignored if this host no longer has it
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
            # This happens while the host's other addresses are still tentative.  A fence command could not identify the
            # host by its link-local address.
            raise OSError(errno.EADDRNOTAVAIL, "this host has only a link-local address")
        configure(sock, keepalive_ms)
        return Connected(trio.SocketStream(sock), *endpoints(sock))
    except BaseException:
        sock.close()
        raise


async def host_answers(address: SlotAddress) -> bool:
    """Return True if the host responds to a TCP connection attempt.  A refusal counts, since its kernel is up."""
    try:
        connected = await connect(address, KEEPALIVE_DEFAULT_MS)
    except OSError as error:
        # Any other error is either a refusal by that host or a fault on this one.
        return error.errno not in (errno.ETIMEDOUT, errno.EHOSTUNREACH, errno.EHOSTDOWN)
    await trio.aclose_forcefully(connected.stream)
    return True


def endpoints(sock: trio.socket.SocketType) -> tuple[SlotAddress, SlotAddress]:
    """Return (local address, peer address).  Raises OSError if the peer has already disconnected."""
    return SlotAddress(*sock.getsockname()[:2]), SlotAddress(*sock.getpeername()[:2])


class Connection:
    """One TCP connection.

    `run` passes every received message, including the greeting, to `on_frame`.  After `attach`, the connection also
    sends that session's messages.  `reason` describes why the connection was closed.
    """

    def __init__(
        self,
        stream: trio.abc.HalfCloseableStream,
        side: Side,
        counters: Counters,
        local: SlotAddress,
        peer: SlotAddress,
    ) -> None:
        self.local = local
        self.peer = peer
        self.session: Session | None = None
        self.reason = ""
        self._stream = stream
        self._decoder = FrameDecoder(side)
        self._counters = counters
        self._greeting = b""
        self._finishing = False
        self._work = trio.Event()
        self._is_idle = False
        """True while the writer is waiting for work, and has none."""
        self._is_reading = False
        """True while a chunk of input is being handled.  The responses to all of its messages are sent together."""
        self._has_rest = False
        """True if the stream still has a part of what `flush` gave it."""
        self._scope = trio.CancelScope()

    def __str__(self) -> str:
        return f"{self.local} -> {self.peer}"

    @property
    def closed(self) -> bool:
        """True once `close` has been called or the socket has shut down.  Any further messages are ignored."""
        return self._scope.cancel_called

    @property
    def is_unacknowledged(self) -> bool:
        """True if the socket holds sent data that the peer's host has not acknowledged."""
        if self.closed or not isinstance(self._stream, trio.SocketStream | KeyedStream):
            return False
        return fcntl.ioctl(self._stream.socket.fileno(), termios.TIOCOUTQ, bytes(4)) != bytes(4)

    async def run(self, on_frame: OnFrame, *, greeting_timeout: float = math.inf) -> None:
        """Read and write until the connection ends, then close the socket.

        greeting_timeout: seconds after which the connection is closed if no greeting has arrived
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
        """Cancel the greeting timeout, because the peer's greeting has arrived."""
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
        duplicates = session.duplicates
        unmatched = session.unmatched
        received = session.receive(frame)
        if session.duplicates > duplicates:
            self._counters.add("net_recv_dropped_duplicate")
        if session.unmatched > unmatched:
            self._counters.add("net_dropped_response")
        return received

    def wake(self) -> None:
        """Wake the writer if there is something to send."""
        if self._has_messages or self._greeting or self._finishing or self._has_rest:
            self._is_idle = False
            self._work.set()

    def flush(self) -> None:
        """Send from the calling task what is possible without waiting, which saves a turn of the event loop."""
        stream = self._stream
        if self._is_idle and self._has_messages and isinstance(stream, KeyedStream) and (batch := self._next()).data:
            try:
                self._has_rest = not stream.send_nowait(batch.data)
                self._count_sent(batch)
            except trio.BrokenResourceError as error:
                self._send_failed(error)
        self.wake()

    def close(self, reason: str) -> None:
        """Close the connection immediately, without sending queued messages."""
        self.reason = self.reason or reason
        self._scope.cancel()

    def finish(self, reason: str) -> None:
        """Send the queued messages and then close, taking at most `LINGER` seconds.  Further input is ignored."""
        if self._finishing or self.closed:
            return
        self.reason = self.reason or reason
        self._finishing = True
        self._scope.deadline = trio.current_time() + LINGER
        self.wake()

    @property
    def _has_messages(self) -> bool:
        return not self._is_reading and self.session is not None and self.session.has_unsent

    async def _read(self, on_frame: OnFrame) -> None:
        try:
            while data := await self._stream.receive_some(_CHUNK):
                self._counters.add("net_recv_bytes", len(data))
                if self._finishing:
                    continue
                self._decoder.feed(bytes(data))
                self._is_reading = True
                while not self.closed and not self._finishing and (frame := self._decoder.next_frame()) is not None:
                    self._counters.add("net_recv_messages")
                    handling = on_frame(frame)
                    if handling is not None:
                        self._is_reading = False
                        self.wake()
                        await handling
                self._is_reading = False
                self.flush()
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
                while (batch := self._next()).data or self._has_rest:
                    self._has_rest = False
                    await self._stream.send_all(batch.data)
                    self._count_sent(batch)
                if self._finishing:
                    await self._stream.send_eof()
                    return
                self._work = trio.Event()
                self._is_idle = True
                await self._work.wait()
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            self._send_failed(error)

    def _count_sent(self, batch: Transmission) -> None:
        self._counters.add("net_send_bytes", len(batch.data))
        self._counters.add("net_send_messages", batch.messages)

    def _send_failed(self, error: BaseException) -> None:
        self._counters.add("net_send_error")
        self.close(_reason(error))

    def _next(self) -> Transmission:
        """Return the next batch to send, starting with the greeting.

        A closed connection takes nothing from the session, which may already be attached to a new socket.
        """
        if self._greeting:
            greeting, self._greeting = self._greeting, b""
            return Transmission(greeting, 1)
        return Transmission(b"", 0) if self.session is None or self.closed else self.session.take()


def _reason(error: BaseException) -> str:
    if isinstance(error, Unauthenticated):
        return str(error)
    cause = error.__cause__
    return os.strerror(cause.errno) if isinstance(cause, OSError) and cause.errno else "connection lost"
