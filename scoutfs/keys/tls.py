"""Encrypted TCP connections: the client sends its key IDs, and then TLS 1.3 starts (spec 07 §7.3)."""

import contextlib
import socket
import ssl
import struct

import trio

from scoutfs.format.mark import KEYS_MAX
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.ring import SharedKey, ids_text

_OPENING = struct.Struct(f"<8s{KEYS_MAX}Q")
_MAGIC = b"scoutkey"
QUESTION = _OPENING.pack(_MAGIC, *[0] * KEYS_MAX)
"""An opening without a key, which asks the server for `CurrentKeys.notice`."""
_CHUNK = 65536
_RECORD_MAX = 16384


class Unauthenticated(trio.BrokenResourceError):
    """The peer does not have our key, or data was altered in transit.  The message says which."""


class KeyedStream(trio.abc.HalfCloseableStream):
    """An encrypted stream to a peer that holds one of our keys.  It breaks if that key is removed from `keys`.

    The first `receive_some` performs the handshake, and `send_all` waits for it.  Errors are raised as for any trio
    stream.

    key: on a client, the key to use; None on a server
    """

    def __init__(self, transport: trio.SocketStream, keys: CurrentKeys, key: SharedKey | None = None) -> None:
        self.socket = transport.socket
        self._transport = transport
        # Every lock message passes here.  Going around trio's stream saves about as much time as TLS takes.
        self._raw: socket.socket = transport.socket._sock  # type: ignore[attr-defined]
        self._keys = keys
        self._chosen = key
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._unsent = b""
        self._is_ready = trio.Event()
        self.key_id: int | None = None
        """ID of the key in use, once the handshake has completed."""
        self._has_rest = False
        """True if the last read may have left a part of its record."""
        self._tls: ssl.SSLObject

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next decrypted bytes from the peer, or b"" at the end of the stream."""
        try:
            if self.key_id is None:
                await self._shake_hands()
            tls = self._tls
            incoming = self._incoming
            while True:
                if self.key_id not in self._keys.ring.ids:
                    raise Unauthenticated(f"its {ids_text([self.key_id or 0])} was removed")
                if incoming.pending or self._has_rest:
                    size = min(max_bytes or _RECORD_MAX, _RECORD_MAX)
                    try:
                        data = tls.read(size)
                    except ssl.SSLWantReadError:
                        self._has_rest = False
                    else:
                        self._has_rest = len(data) == size
                        return data
                if self._raw.fileno() < 0:
                    raise trio.ClosedResourceError
                await trio.lowlevel.wait_readable(self._raw)
                try:
                    # Truncation is harmless, because the receiver ignores an incomplete message.
                    if not incoming.write(self._raw.recv(_CHUNK)):
                        return b""
                except BlockingIOError:
                    continue
        except OSError as error:
            raise _failure(error) from error

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt and send all of `data`, once the handshake has completed."""
        if self.key_id is None:
            await self._is_ready.wait()
        if not self.send_nowait(data):
            records, self._unsent = self._unsent, b""
            await self._transport.send_all(records)

    def send_nowait(self, data: bytes | bytearray | memoryview) -> bool:
        """Encrypt `data` and send as much as the socket takes.  If that is not all, return False, and keep the rest.

        The next call of `send_all` sends the rest, even without further data.  The handshake must have completed.
        """
        try:
            if data:
                self._tls.write(data)
            self._unsent += self._outgoing.read()
            self._unsent = self._unsent[self._raw.send(self._unsent) :]
        except BlockingIOError:
            pass
        except OSError as error:
            raise _failure(error) from error
        return not self._unsent

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the socket's send buffer has room."""
        await self._transport.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        """Shut down the sending side of the stream."""
        await self._transport.send_eof()

    async def aclose(self) -> None:
        """Close the socket."""
        self._keys.clients.pop(self, None)
        await self._transport.aclose()

    async def _shake_hands(self) -> None:
        key = self._chosen
        ids = self._keys.ring.ids
        if key is not None:
            others = [id for id in ids if id != key.id] + [0] * KEYS_MAX
            self._outgoing.write(_OPENING.pack(_MAGIC, key.id, *others[: KEYS_MAX - 1]))
            self._tls = key.client_context.wrap_bio(self._incoming, self._outgoing)
        else:
            key, ids = await self._read_opening()
            self._tls = key.server_context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        while True:
            try:
                self._tls.do_handshake()
                break
            except ssl.SSLWantReadError:
                await self._flush()
                await self._fill_or_fail()
        await self._flush()
        self.key_id = key.id
        if self._chosen is None and not self._keys.follows_volume:
            with contextlib.suppress(OSError):
                self._keys.clients[self] = self.socket.getpeername()[0], ids
        self._is_ready.set()

    async def _read_opening(self) -> tuple[SharedKey, tuple[int, ...]]:
        """Return the key that the client has chosen, and the IDs of all its keys."""
        while self._incoming.pending < _OPENING.size:
            await self._fill_or_fail()
        magic, *ids = _OPENING.unpack(self._incoming.read(_OPENING.size))
        if magic != _MAGIC:
            raise Unauthenticated("it uses no key")
        if not any(ids):
            await self._transport.send_all(self._keys.notice())
        key = self._keys.ring.first_of(ids[:1])
        if key is None:
            raise Unauthenticated(f"it uses the unknown {ids_text(ids[:1])}")
        return key, tuple(filter(None, ids))

    async def _fill_or_fail(self) -> None:
        if not self._incoming.write(await self._transport.receive_some(_CHUNK)):
            raise Unauthenticated("closed by the peer during the TLS handshake")

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._transport.send_all(self._outgoing.read())


def _failure(error: OSError) -> trio.BrokenResourceError:
    if not isinstance(error, ssl.SSLError):
        return trio.BrokenResourceError()
    return Unauthenticated(f"TLS: {(error.reason or 'failure').lower().replace('_', ' ')}")
