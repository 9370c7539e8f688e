"""Sockets, and the switch between the hosts.

Datagrams get lost on a broken link.  TCP retransmits, and fails after TCP_USER_TIMEOUT without a packet from the peer.
Send buffers have no limit.
"""

import errno
import itertools
import math
import os
import select
import socket
import struct
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any

import trio

from tests.world.descriptors import Descriptor, Descriptors, error

DELAY = 200e-6
"""Usual maximum of the seconds that a packet takes."""
RETRANSMISSION = 0.2
"""Seconds between two attempts to send a segment over a broken link."""
KEEPALIVE = 1.0
"""Seconds between two keepalive probes."""

_Address = tuple[str, int]
_FIN = b""


class Network:
    """Switch.  Hosts are known by their IP addresses."""

    def __init__(self, table: Descriptors) -> None:
        self.table = table
        self.scheduler = table.scheduler
        self.bound: dict[tuple[int, Any], Socket] = {}
        """Sockets by their type and address.  The address of a Unix socket is that of its host, and its file name."""
        self.cards_up: set[str] = set()
        self.broken: set[tuple[str, str]] = set()
        """Source and destination of the packets that are dropped."""
        self.size_limits: dict[str, int] = {}
        """By host, the number of bytes above which a TCP segment from it or to it is dropped."""
        self.loss_rate = 0.0
        """Fraction of the datagrams that get lost on links that work."""
        self.delay = DELAY
        self.ports = itertools.count(40_000)
        self.connected: list[StreamSocket] = []
        """The connecting end of each connection."""

    def reset_connections(self) -> None:
        """Reset both ends of every TCP connection, like `ss --kill`."""
        for each in self.connected:
            if each.family != socket.AF_UNIX:
                each._fail(errno.ECONNRESET)
                each.peer._fail(errno.ECONNRESET)

    def reaches(self, source: str, destination: str) -> bool:
        """Return True if a packet gets from one host to another."""
        if source == destination:
            return True
        return {source, destination} <= self.cards_up and (source, destination) not in self.broken

    def transit(self, arrive: Callable[[], object]) -> None:
        """Call a function after the time that a packet takes."""
        self.scheduler.after(self.scheduler.random.random() * self.delay, arrive)

    def socket(self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, protocol: int = 0) -> Socket:
        """Return a new socket of the calling process, as `socket.socket` does."""
        if family not in (socket.AF_INET, socket.AF_UNIX):
            raise error(errno.EAFNOSUPPORT)
        process = self.scheduler.current.process
        kind &= ~(socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        made = (StreamSocket if kind == socket.SOCK_STREAM else DatagramSocket)(self, family, process.machine)
        made.give_to(process)
        return made

    def socketpair(self) -> tuple[Socket, Socket]:
        """Return two connected Unix sockets, as `socket.socketpair` does."""
        first, second = self.socket(socket.AF_UNIX), self.socket(socket.AF_UNIX)
        first.peer = second
        second.peer = first
        return first, second


class Socket(Descriptor):
    """Part of `socket.socket` that the product and trio use."""

    type: int
    peer: Any = None

    def __init__(self, network: Network, family: int, machine: Any) -> None:
        super().__init__(network.table)
        self.network = network
        self.family = family
        self.machine = machine
        self.address: Any = None
        self.options: dict[tuple[int, int], int] = {}
        self.is_closed = False
        self._timeout: float | None = None

    def __enter__(self) -> Socket:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def setblocking(self, is_blocking: bool) -> None:
        self._timeout = None if is_blocking else 0.0

    def settimeout(self, seconds: float | None) -> None:
        self._timeout = seconds

    def gettimeout(self) -> float | None:
        return self._timeout

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self.options[level, option] = value

    def getsockopt(self, level: int, option: int, size: int = 0) -> Any:
        if (level, option) == (socket.SOL_SOCKET, socket.SO_PEERCRED):
            return struct.pack("3i", 0, 0, 0)
        return self.options.get((level, option), 0)

    def getsockname(self) -> _Address:
        return self.address

    def bind(self, address: Any) -> None:
        if self.family == socket.AF_UNIX:
            Path(address).touch()
            address = self.machine.address, os.path.basename(address)
        elif address[0] != self.machine.address:
            raise error(errno.EADDRNOTAVAIL)
        elif not address[1]:
            address = address[0], next(self.network.ports)
        if (self.type, address) in self.network.bound:
            raise error(errno.EADDRINUSE)
        self.address = address
        self.network.bound[self.type, address] = self

    def release(self) -> None:
        self.is_closed = True
        if self.network.bound.get((self.type, self.address)) is self:
            del self.network.bound[self.type, self.address]

    def _await(self, events: int) -> None:
        """Wait as the timeout of the socket permits.  Raises BlockingIOError or TimeoutError."""
        timeout = math.inf if self._timeout is None else self._timeout
        if not self.changed.wait_for(lambda: self.events() & events, timeout):
            raise TimeoutError("timed out") if timeout else error(errno.EAGAIN)


class DatagramSocket(Socket):
    """UDP socket, or a Unix socket for syslog."""

    type = socket.SOCK_DGRAM

    def __init__(self, network: Network, family: int, machine: Any) -> None:
        super().__init__(network, family, machine)
        self._received = deque[tuple[bytes, _Address]]()

    def events(self) -> int:
        return select.POLLOUT | (select.POLLIN if self._received else 0)

    def connect(self, address: Any) -> None:
        self.address = self.address or (self.machine.address, 0)

    def send(self, data: bytes, flags: int = 0) -> int:
        self.machine.syslog(data)
        return len(data)

    def sendto(self, data: bytes, destination: _Address) -> int:
        network = self.network

        def arrive() -> None:
            receiver = network.bound.get((self.type, destination))
            if isinstance(receiver, DatagramSocket) and network.reaches(self.machine.address, destination[0]):
                receiver._received.append((data, self.address))
                receiver.notify()

        if self.scheduler.random.random() >= network.loss_rate:
            network.transit(arrive)
        return len(data)

    def recvfrom(self, size: int) -> tuple[bytes, _Address]:
        if not self._received:
            raise error(errno.EAGAIN)
        return self._received.popleft()


class StreamSocket(Socket):
    """TCP socket, or a Unix stream socket."""

    type = socket.SOCK_STREAM

    def __init__(self, network: Network, family: int, machine: Any) -> None:
        super().__init__(network, family, machine)
        self.is_connecting = False
        self.failure = 0
        """Errno with which the connection has failed."""
        self.unsent = deque[bytes]()
        """Segments that have not reached the peer."""
        self._received = bytearray()
        self._has_eof = False
        self._accepted = deque[StreamSocket]()
        self._boot = machine and machine.boots
        self._heard_at = 0.0

    def events(self) -> int:
        is_readable = self._received or self._has_eof or self._accepted or self.failure
        return (select.POLLIN if is_readable else 0) | (0 if self.is_connecting else select.POLLOUT)

    def getpeername(self) -> _Address:
        if self.peer is None or self.failure:
            raise error(errno.ENOTCONN)
        return self.peer.address

    def listen(self, backlog: int) -> None:
        self.options[socket.SOL_SOCKET, socket.SO_ACCEPTCONN] = 1

    def accept(self) -> tuple[StreamSocket, _Address]:
        self._await(select.POLLIN)
        accepted = self._accepted.popleft()
        accepted.give_to(self.scheduler.current.process)
        return accepted, accepted.peer.address

    def connect(self, address: Any) -> None:
        """Connect a Unix socket, or start to connect a TCP socket."""
        if self.family == socket.AF_UNIX:
            self._establish((self.machine.address, os.path.basename(address)))
            if self.failure:
                raise error(self.failure)
            return
        self.address = self.address or (self.machine.address, next(self.network.ports))
        self.is_connecting = True
        self.network.transit(lambda: self._synchronize(address))

    def send(self, data: Any, flags: int = 0) -> int:
        if self.failure or (self.family == socket.AF_UNIX and self.peer.is_closed):
            raise error(self.failure or errno.EPIPE)
        self._queue(bytes(data))
        return len(data)

    sendall = send

    def shutdown(self, how: int) -> None:
        if self.peer is None or self.failure:
            raise error(errno.ENOTCONN)
        self._queue(_FIN)

    def recv(self, size: int, flags: int = 0) -> bytes:
        self._await(select.POLLIN)
        if self.failure and not self._received:
            raise error(self.failure)
        data = bytes(self._received[:size])
        del self._received[:size]
        return data

    def release(self) -> None:
        super().release()
        while self._accepted:
            self._accepted.pop().release()
        if self.peer is not None and not self.failure:
            self._queue(_FIN)

    @property
    def _has_vanished(self) -> bool:
        """True if its host has lost power, so that the peer gets no FIN."""
        return self.machine.boots != self._boot or not self.machine.is_on

    def _has_round_trip(self, to: str) -> bool:
        own = self.machine.address
        return self.network.reaches(own, to) and self.network.reaches(to, own)

    def _synchronize(self, address: _Address) -> None:
        if self.is_closed:
            return
        if not self._has_round_trip(address[0]):
            self.scheduler.after(KEEPALIVE, lambda: self._synchronize(address))
            return
        self._establish(address)
        if self.peer is not None:
            for end in (self, self.peer):
                end._heard_at = self.scheduler.now
                self.scheduler.after(KEEPALIVE, end._probe)

    def _establish(self, address: Any) -> None:
        listener = self.network.bound.get((self.type, address))
        self.is_connecting = False
        if isinstance(listener, StreamSocket) and listener.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN):
            self.peer = StreamSocket(self.network, self.family, listener.machine)
            self.peer.peer = self
            self.peer.address = address
            listener._accepted.append(self.peer)
            self.network.connected.append(self)
            listener.notify()
        else:
            self.failure = errno.ECONNREFUSED
        self.notify()

    def _queue(self, segment: bytes) -> None:
        if self.family == socket.AF_UNIX:
            self.peer._take(segment)
            return
        self.unsent.append(segment)
        if len(self.unsent) == 1:
            self.network.transit(self._transmit)

    def _transmit(self) -> None:
        peer = self.peer
        if self._has_vanished or self.failure:
            return
        if not self.network.reaches(self.machine.address, peer.machine.address):
            self.scheduler.after(RETRANSMISSION, self._transmit)
        elif peer._has_vanished or peer.is_closed or peer.failure:
            self.unsent.clear()
            if self._has_round_trip(peer.machine.address) and not self._has_eof:
                self._fail(errno.ECONNRESET)
        else:
            limit = min(self.network.size_limits.get(end.machine.address, math.inf) for end in (self, peer))
            while self.unsent and len(self.unsent[0]) <= limit:
                peer._take(self.unsent.popleft())
            if self.unsent:
                self.scheduler.after(RETRANSMISSION, self._transmit)

    def _take(self, segment: bytes) -> None:
        self._received += segment
        self._has_eof |= segment == _FIN
        self.notify()

    def _probe(self) -> None:
        if self.is_closed or self.failure or self._has_eof:
            return
        timeout = self.options.get((socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT), math.inf) / 1000
        if not self._has_round_trip(self.peer.machine.address):
            if self.scheduler.now - self._heard_at > timeout:
                self._fail(errno.ETIMEDOUT)
        elif self.peer._has_vanished or self.peer.failure:
            self._fail(errno.ECONNRESET)
        else:
            self._heard_at = self.scheduler.now
        self.scheduler.after(KEEPALIVE, self._probe)

    def _fail(self, number: int) -> None:
        self.failure = number
        self.notify()


class TrioSocket(trio.socket.SocketType):
    """Result of `trio.socket.from_stdlib_socket` for a simulated stream socket."""

    def __init__(self, sock: StreamSocket) -> None:
        self._sock = sock
        self._has_sent_eof = False
        for name in ("fileno", "getsockname", "getpeername", "getsockopt", "setsockopt"):
            setattr(self, name, getattr(sock, name))

    type = socket.SOCK_STREAM

    @property
    def did_shutdown_SHUT_WR(self) -> bool:
        return self._has_sent_eof

    def shutdown(self, how: int) -> None:
        self._sock.shutdown(how)
        self._has_sent_eof = True

    def close(self) -> None:
        if self.fileno() >= 0:
            trio.lowlevel.notify_closing(self._sock)
            self._sock.close()

    async def bind(self, address: _Address) -> None:
        await trio.lowlevel.checkpoint()
        self._sock.bind(address)

    async def connect(self, address: _Address) -> None:
        self._sock.connect(address)
        await self.wait_writable()
        if self._sock.failure:
            raise error(self._sock.failure)

    async def wait_writable(self) -> None:
        await trio.lowlevel.wait_writable(self._sock)

    async def accept(self) -> tuple[TrioSocket, _Address]:
        accepted, address = await self._when_ready(select.POLLIN, self._sock.accept)
        return TrioSocket(accepted), address

    async def recv(self, size: int) -> bytes:
        return await self._when_ready(select.POLLIN, lambda: self._sock.recv(size))

    async def send(self, data: Any) -> int:
        return await self._when_ready(select.POLLOUT, lambda: self._sock.send(data))

    async def _when_ready[Result](self, events: int, operation: Callable[[], Result]) -> Result:
        await trio.lowlevel.checkpoint_if_cancelled()
        has_waited = False
        while self.fileno() >= 0 and not self._sock.events() & events:
            await trio.lowlevel.wait_readable(self._sock)
            has_waited = True
        if self.fileno() < 0:
            raise error(errno.EBADF)
        result = operation()
        if not has_waited:
            await trio.lowlevel.cancel_shielded_checkpoint()
        return result
