"""The server's listening socket (spec 03 §1.5).

If the node has shared keys, only peers that hold one can send a greeting.  Otherwise any remote host can, and so can
local processes whose user may write the volume's devices.  A connection that sends no greeting is dropped after a few
seconds.  If too many are open, those from unknown hosts are dropped first, so that they cannot lock clients out.
"""

import errno
import logging
import socket as _socket
from collections import Counter
from collections.abc import Awaitable, Callable, Collection

import trio

from scoutfs.counters import Counters
from scoutfs.format.quorum import SlotAddress
from scoutfs.host.addresses import socket_for
from scoutfs.host.linux import SHORTAGES
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.tls import KeyedStream
from scoutfs.log import Log
from scoutfs.network.connection import Connection, configure, endpoints
from scoutfs.network.framing import Side
from scoutfs.network.socket_owners import PeerCheck

BACKLOG = 255

GREETING_TIMEOUT = 5.0
"""Seconds that an accepted connection has to send its greeting.  A real client sends it immediately."""

UNGREETED_MAX = 64
"""Maximum number of open connections without a greeting."""

_PEER_GONE = frozenset(
    {errno.ECONNABORTED, errno.EPROTO, errno.ENETDOWN, errno.EHOSTDOWN, errno.EHOSTUNREACH, errno.ENETUNREACH}
)
_PAUSE = 0.1

Handle = Callable[[Connection], Awaitable[None]]


def listen(address: SlotAddress) -> trio.socket.SocketType:
    """Bind and listen.  Clients can then connect, and queue until they are accepted.  Raises OSError."""
    sock = socket_for(address.address, _socket.SOCK_STREAM)
    try:
        sock.setsockopt(_socket.SOL_SOCKET, _socket.SO_REUSEADDR, 1)
        sock.bind((address.address, address.port))
        sock.listen(BACKLOG)
        return trio.socket.from_stdlib_socket(sock)
    except OSError:
        sock.close()
        raise


class Listener:
    """A listener that runs each accepted connection in its own task.

    keepalive_ms: returns the keepalive option; called for each socket, since the option can change
    peers: checks local processes that connect without a key
    known_hosts: returns the IP addresses of the nodes that the server knows
    """

    def __init__(
        self,
        sock: trio.socket.SocketType,
        counters: Counters,
        log: Log,
        keepalive_ms: Callable[[], int],
        peers: PeerCheck,
        keys: CurrentKeys | None = None,
        known_hosts: Callable[[], Collection[str]] = tuple,
    ) -> None:
        self._sock = sock
        self._counters = counters
        self._log = log
        self._keepalive_ms = keepalive_ms
        self._peers = peers
        self._keys = keys or CurrentKeys()
        self._known_hosts = known_hosts
        self._ungreeted: dict[Connection, None] = {}
        self._streams: dict[Connection, KeyedStream | None] = {}  # all connections; None stands for plaintext
        self._logged_levels: set[int] = set()

    async def serve(self, handle: Handle) -> None:
        """Accept connections until `close`, then wait for them all to finish.  Raises OSError if the socket fails.

        handle: runs one connection; it must call `greeted` once the greeting is accepted
        """
        async with trio.open_nursery() as nursery:
            failure = await self._accept_all(nursery, handle)
            if failure is not None:
                nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    def close(self) -> None:
        """Stop listening and drop the connections that have not sent a greeting.  Clients stay connected."""
        self._sock.close()
        for connection in self._ungreeted:
            connection.close("the server is stopping")

    def greeted(self, connection: Connection) -> None:
        """Record that a connection's greeting was accepted, which exempts it from `UNGREETED_MAX`."""
        self._ungreeted.pop(connection, None)

    def key_ids(self) -> set[int]:
        """Return the IDs of the keys with which nodes are connected, and 0 if one of them uses plaintext."""
        greeted = (stream for connection, stream in self._streams.items() if connection not in self._ungreeted)
        return {(stream and stream.key_id) or 0 for stream in greeted}

    def drop_outdated(self) -> None:
        """Close the connections whose key, or lack of one, is no longer admitted."""
        for connection, stream in self._streams.items():
            key_id = 0 if stream is None else stream.key_id
            if key_id is not None and not self._keys.admits(key_id):
                connection.close("it does not use the volume's current key")

    async def _accept_all(self, nursery: trio.Nursery, handle: Handle) -> OSError | None:
        while True:
            try:
                connection = await self._accept()
            except trio.ClosedResourceError:
                return None
            except OSError as error:
                return None if self._sock.fileno() < 0 else error
            if connection is not None:
                self._ungreeted[connection] = None
                self._limit_ungreeted()
                nursery.start_soon(self._run, handle, connection)

    async def _run(self, handle: Handle, connection: Connection) -> None:
        try:
            # Skip the owner check if we have keys.  A key is stronger proof, and the check would let an unauthenticated
            # peer tie up a worker thread.
            if self._streams[connection] is None:
                refusal = await self._peers.refusal_of_client(connection.peer, connection.local)
                if refusal:
                    connection.close(refusal)
            await handle(connection)
        finally:
            del self._streams[connection]
            if connection in self._ungreeted:
                self._ungreeted.pop(connection)
                self._log_once(logging.INFO, f"dropped a connection from {connection.peer}: {connection.reason}")

    async def _accept(self) -> Connection | None:
        try:
            sock, _ = await self._sock.accept()
        except OSError as error:
            if error.errno in _PEER_GONE:
                return None
            if error.errno not in SHORTAGES:
                raise
            self._log_once(logging.WARNING, f"cannot accept connections: {error.strerror}")
            await trio.sleep(_PAUSE)
            return None
        try:
            configure(sock, self._keepalive_ms())
            plain = trio.SocketStream(sock)
            keyed = KeyedStream(plain, self._keys) if self._keys.ring.keys else None
            connection = Connection(keyed or plain, Side.SERVER, self._counters, *endpoints(sock))
        except OSError:
            sock.close()
            return None
        self._streams[connection] = keyed
        return connection

    def _limit_ungreeted(self) -> None:
        """Drop one connection if too many have not yet sent a greeting.

        The victim is the oldest connection from the host with the most such connections.  Hosts that run a known node
        are chosen last.
        """
        # A closed connection stays listed until its task exits.
        still_open = [connection for connection in self._ungreeted if not connection.closed]
        if len(still_open) > UNGREETED_MAX:
            counts = Counter(connection.peer.address for connection in still_open)
            known = self._known_hosts()
            host = max(counts, key=lambda address: (address not in known, counts[address]))
            oldest = next(connection for connection in still_open if connection.peer.address == host)
            oldest.close("too many connections without a greeting")

    def _log_once(self, level: int, text: str) -> None:
        """Log only the first message at each level, because a peer can open any number of invalid connections."""
        if level not in self._logged_levels:
            self._logged_levels.add(level)
            self._log(level, f"{text} (further ones are not logged)")
