"""Socket through which umount.scoutfs waits for a leaving mount, and can have it abandoned.

Messages are lines of JSON.  The mount sends `{"pids": [...]}` to a new connection, then `{"say": text}` for each
message to the user.  The command can send `{"do": "abandon"}`.  The connection ends with the mount process.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import struct
from collections.abc import Awaitable, Callable, Iterable

import trio

_REQUEST_MAX = 4096


class Watchers:
    """Connections of umount commands.

    pids: returns the processes of the mount
    abandon: called when a command requests it
    followed: runs for each connection until it ends
    """

    def __init__(
        self,
        pids: Callable[[], Iterable[int]],
        abandon: Callable[[], None],
        followed: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint,
    ) -> None:
        self._pids, self._abandon, self._followed = pids, abandon, followed
        self._streams: dict[trio.SocketStream, trio.MemorySendChannel[str]] = {}
        self._last = ""
        self.connected = trio.Event()
        """Set while a command is connected; replaced when the last one has left."""

    def say(self, text: str) -> None:
        """Send a text to all connections, and to new ones until there is another text."""
        self._last = text
        for channel in self._streams.values():
            # a peer that does not read misses lines, but blocks nothing
            with contextlib.suppress(trio.WouldBlock):
                channel.send_nowait(text)

    async def serve(self, sock: socket.socket) -> None:
        """Accept on a listening socket until cancelled."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(sock))
        await trio.serve_listeners(self._follow, [listener])

    async def _follow(self, stream: trio.SocketStream) -> None:
        async with stream:
            if not may_ask(stream):
                return
            send, receive = trio.open_memory_channel[str](100)
            self._streams[stream] = send
            self.connected.set()
            try:
                if self._last:
                    send.send_nowait(self._last)
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(self._send, stream, receive)
                    nursery.start_soon(self._followed)
                    await self._receive(stream)
                    nursery.cancel_scope.cancel()
            finally:
                del self._streams[stream]
                if not self._streams:
                    self.connected = trio.Event()

    async def _send(self, stream: trio.SocketStream, lines: trio.MemoryReceiveChannel[str]) -> None:
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            await stream.send_all(_line({"pids": list(self._pids())}))
            async for text in lines:
                await stream.send_all(_line({"say": text}))

    async def _receive(self, stream: trio.SocketStream) -> None:
        received = b""
        with contextlib.suppress(trio.BrokenResourceError, trio.ClosedResourceError):
            while len(received) < _REQUEST_MAX and (data := await stream.receive_some(_REQUEST_MAX)):
                *lines, received = (received + bytes(data)).split(b"\n")
                for line in lines:
                    if _wants_abandon(line):
                        self._abandon()


def may_ask(stream: trio.SocketStream) -> bool:
    """Return True if the peer runs as root or as the owner of this process."""
    credentials = stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("3i"))
    _, uid, _ = struct.unpack("3i", credentials)
    return uid in (0, os.geteuid())


def _wants_abandon(line: bytes) -> bool:
    with contextlib.suppress(ValueError, RecursionError):
        request = json.loads(line)
        return isinstance(request, dict) and request.get("do") == "abandon"
    return False


def _line(message: dict[str, object]) -> bytes:
    return json.dumps(message).encode() + b"\n"
