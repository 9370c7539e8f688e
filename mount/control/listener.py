"""Control socket of a node, for root and the mount's owner.  Unlike an ioctl, it still works after the unmount.

A command sends one message (`scoutfs.host.lines`):

| kind | the node's answer |
|---|---|
| `order` | `say` with each reason for a delay, then `done`, or `refused` with an errno and a text |
| `follow` | `say` with each reason why it cannot leave, and possibly a final `warn`; EOF when the process exits |
| `abandon` | none; the node stops without further writes |

A command that has sent `follow` is called a follower.
"""

import contextlib
import errno
import os
import socket
import struct
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import FormatError
from scoutfs.host.lines import LinkDecoder, LinkError, encode, receive, send
from scoutfs.member.orders import Obey, Order

_PEER = struct.Struct("3i")
"""PID, UID and GID, as returned by SO_PEERCRED."""


class ControlListener:
    """Server for the connections of commands.

    obey: carries out an order
    ending: set when the node begins to leave, which cancels all orders
    abandon: called when a command sends `abandon`
    followed: runs as a task for each follower, and is cancelled when the follower disconnects
    """

    def __init__(
        self,
        obey: Obey,
        ending: trio.Event,
        abandon: Callable[[], None],
        followed: Callable[[], Awaitable[None]],
    ) -> None:
        self._obey = obey
        self._ending = ending
        self._abandon = abandon
        self._followed = followed
        self._followers: set[trio.MemorySendChannel[str]] = set()
        self._follower_pids: dict[trio.SocketStream, int] = {}
        self._last = ""
        """Latest text of `say`, which new followers receive first."""
        self.has_followers = trio.Event()
        """Set while a follower is connected.  A new event replaces it when the last follower disconnects."""

    def say(self, text: str) -> None:
        """Send a text to all followers, including those that connect before the next call."""
        self._last = text
        for follower in self._followers:
            # A follower that does not read misses lines, rather than blocking the node.
            with contextlib.suppress(trio.WouldBlock):
                follower.send_nowait(text)

    def warn(self, text: str, is_concerned: Callable[[int], bool]) -> None:
        """Send a final warning to each follower for whose PID `is_concerned` returns True.  Does not block."""
        for stream, pid in self._follower_pids.items():
            if is_concerned(pid):
                with contextlib.suppress(OSError):
                    os.write(stream.socket.fileno(), encode("warn", text))

    async def serve(self, sock: socket.socket) -> None:
        """Accept connections on a listening socket until cancelled."""
        await trio.serve_listeners(self._accepted, [trio.SocketListener(trio.socket.from_stdlib_socket(sock))])

    async def _accepted(self, stream: trio.SocketStream) -> None:
        async with stream, trio.open_nursery() as nursery:
            pid, uid, _ = _PEER.unpack(stream.socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _PEER.size))
            if uid not in (0, os.geteuid()):
                return
            with contextlib.suppress(LinkError):
                (kind, payload), *_ = await receive(stream, LinkDecoder())
                if kind == "abandon":
                    self._abandon()
                elif kind == "follow":
                    nursery.start_soon(self._followed)
                    nursery.start_soon(self._serve_follower, stream, pid)
                    await receive(stream, LinkDecoder())  # raises LinkError when the command disconnects
                elif kind == "order" and not self._ending.is_set():
                    nursery.start_soon(self._cancel_at_end, nursery.cancel_scope)
                    result = await self._result(payload, partial(_say, stream))
                    await send(stream, result)
            nursery.cancel_scope.cancel()

    async def _result(self, payload: Any, say: Callable[[str], Awaitable[None]]) -> bytes:
        """Carry out an order; return the final message for the command."""
        try:
            await self._obey(Order.parse(payload), say)
        except (ScoutfsError, FormatError) as error:
            return encode("refused", [getattr(error, "errno", errno.EINVAL), str(error)])
        return encode("done")

    async def _cancel_at_end(self, scope: trio.CancelScope) -> None:
        await self._ending.wait()
        scope.cancel()

    async def _serve_follower(self, stream: trio.SocketStream, pid: int) -> None:
        follower, texts = trio.open_memory_channel[str](100)
        if self._last:
            follower.send_nowait(self._last)
        self._followers.add(follower)
        self._follower_pids[stream] = pid
        self.has_followers.set()
        try:
            with contextlib.suppress(LinkError):
                async for text in texts:
                    await _say(stream, text)
        finally:
            self._followers.remove(follower)
            del self._follower_pids[stream]
            if not self._followers:
                self.has_followers = trio.Event()


async def _say(stream: trio.SocketStream, text: str) -> None:
    await send(stream, encode("say", text))
