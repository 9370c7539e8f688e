"""TCP connections of mounts with keys: the key IDs of the client, then TLS 1.3 (spec 07 §7.3)."""

from __future__ import annotations

import contextlib
import ssl
import struct

import trio

from scoutfs.format.quorum import KEYS_MAX
from scoutfs.keys.current import CurrentKeys
from scoutfs.keys.ring import SharedKey, ids_text

_OPENING = struct.Struct(f"<8s{KEYS_MAX}Q")
_MAGIC = b"scoutkey"
_CHUNK, _RECORD_MAX = 65536, 16384


class Unauthenticated(trio.BrokenResourceError):
    """The peer does not have our key, or data was changed on the way; the text says which."""


class KeyedStream(trio.abc.HalfCloseableStream):
    """Encrypted stream to a holder of one of our keys.  It breaks when that key is removed from `keys`.

    The first `receive_some` does the handshake, and `send_all` waits for it.  Errors are those of trio's streams.

    key: the key that a client has chosen; None for a server
    """

    def __init__(self, transport: trio.SocketStream, keys: CurrentKeys, key: SharedKey | None = None) -> None:
        self.socket = transport.socket
        self._transport, self._keys, self._chosen = transport, keys, key
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._is_ready = trio.Event()
        self._key_id = 0
        self._tls: ssl.SSLObject

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return the next bytes that the peer has sent, none at the end of the stream."""
        try:
            if not self._is_ready.is_set():
                await self._shake_hands()
            while True:
                if self._key_id not in self._keys.ring.ids:
                    raise Unauthenticated(f"its {ids_text([self._key_id])} was removed")
                if self._incoming.pending or self._tls.pending():
                    with contextlib.suppress(ssl.SSLWantReadError):
                        return self._tls.read(min(max_bytes or _RECORD_MAX, _RECORD_MAX))
                # The stream may end anywhere: the receiver ignores an incomplete message.
                if not await self._fill():
                    return b""
        except ssl.SSLError as error:
            raise _failure(error) from error

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        if not self._is_ready.is_set():
            await self._is_ready.wait()
        try:
            self._tls.write(data)
        except ssl.SSLError as error:
            raise _failure(error) from error
        await self._flush()

    async def wait_send_all_might_not_block(self) -> None:
        """Wait until the socket has room."""
        await self._transport.wait_send_all_might_not_block()

    async def send_eof(self) -> None:
        """End our direction of the stream."""
        await self._transport.send_eof()

    async def aclose(self) -> None:
        """Close the socket."""
        self._keys.clients.pop(self, None)
        await self._transport.aclose()

    async def _shake_hands(self) -> None:
        key, ids = self._chosen, self._keys.ring.ids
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
        self._key_id = key.id
        if self._chosen is None:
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
        if (key := self._keys.ring.first_of(ids[:1])) is None:
            raise Unauthenticated(f"it uses the unknown {ids_text(ids[:1])}")
        return key, tuple(filter(None, ids))

    async def _fill(self) -> int:
        return self._incoming.write(await self._transport.receive_some(_CHUNK))

    async def _fill_or_fail(self) -> None:
        if not await self._fill():
            raise Unauthenticated("closed by the peer during the TLS handshake")

    async def _flush(self) -> None:
        if self._outgoing.pending:
            await self._transport.send_all(self._outgoing.read())


def _failure(error: ssl.SSLError) -> Unauthenticated:
    return Unauthenticated(f"TLS: {(error.reason or 'failure').lower().replace('_', ' ')}")
