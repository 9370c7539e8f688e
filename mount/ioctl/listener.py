"""Server for the socket of a mount: accepts connections and runs their requests concurrently (spec 06 §11.3)."""

from __future__ import annotations

import errno
import os
import select
import socket
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, Protocol

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.errors import FileError
from scoutfs.format.block import FormatError
from scoutfs.ioctl.framing import REQUEST_HEADER_MAX, BadMessage, Decoder, Message, build
from scoutfs.mount.host.credentials import peer_of
from scoutfs.mount.ioctl.call import Answer, Call, Cluster
from scoutfs.mount.ioctl.limits import UNLIMITED, Permits, Share, UserLimits
from scoutfs.mount.readwrite.runner import OperationRunner

REQUESTS_MAX = 64
"""Maximum number of pending requests of one connection."""
TEXT_MAX = 10_000
"""Maximum length of an error text in characters."""

LARGE = 1 << 13
"""Size in bytes from which a message needs a permit for its memory."""
ARRIVAL_TIMEOUT = 10.0
"""Seconds in which a large message must arrive once it has the permit."""

_RECEIVED_AT_ONCE = 1 << 18

_END_INTERVAL = 0.5
"""Seconds between two checks for the end of a connection that may be blocked by the limits of its user."""

Handler = Callable[[Call], Awaitable[Answer]]


class Reports(Protocol):
    """Log for failures that the caller has not caused: bugs and damage of the volume."""

    def unexpected(self, request: str, error: Exception) -> None: ...
    def damaged(self, request: str, error: ScoutfsError) -> None: ...


class InflightRequests(Protocol):
    """List of pending requests, see `scoutfs.mount.session.inflight`."""

    def request(self, name: str, arguments: tuple[Any, ...], pid: int) -> AbstractContextManager[None]: ...


class IoctlListener:
    """Server that runs `handlers`, which are given by the names of requests."""

    def __init__(
        self,
        runner: OperationRunner,
        cluster: Cluster,
        handlers: Mapping[str, Handler],
        reports: Reports,
        in_progress: InflightRequests,
    ) -> None:
        self._runner, self._cluster, self._handlers = runner, cluster, handlers
        self._reports, self._in_progress = reports, in_progress
        self._limits = UserLimits()

    async def serve(self, sock: socket.socket) -> None:
        """Accept on a listening socket until cancelled."""
        listener = trio.SocketListener(trio.socket.from_stdlib_socket(sock))
        await trio.serve_listeners(self._accepted, [listener])

    async def _accepted(self, stream: trio.SocketStream) -> None:
        async with stream:
            try:
                caller, pid = peer_of(stream.socket)
            except OSError:
                return
            connection = _Connection(self, stream, caller, pid)
            if caller.capabilities & Capability.SYS_ADMIN:
                await connection.run(UNLIMITED)
            elif (slot := self._limits.enter(caller.uid, connection.close)) is not None:
                with slot:
                    await connection.run(slot.share)

    async def answer(
        self, message: Message, caller: Caller, pid: int, more: Callable[[Answer], Awaitable[None]]
    ) -> bytes:
        """Return the reply to a request; an error has its number in `errno` and its reason in `text`."""
        id, name = message.fields.get("id"), message.fields.get("op")
        handler = self._handlers.get(name) if isinstance(name, str) else None
        if handler is None:
            return _failed(id, errno.ENOTTY, "unknown request: the mount process runs another version of this software")
        call = Call(self._runner, self._cluster, lambda: caller, message.fields, message.payload, more)
        try:
            with self._in_progress.request(f"ioctl {name}", (message.fields.get("ino"),), pid):
                return build({"id": id, "errno": 0, **await handler(call)})
        except (ScoutfsError, FormatError) as error:
            number = getattr(error, "errno", errno.EINVAL)
            if isinstance(error, ScoutfsError) and number == errno.EIO and not isinstance(error, FileError):
                self._reports.damaged(f"ioctl {name}", error)
            return _failed(id, number, str(error))
        except OSError as error:
            return _failed(id, error.errno, error.strerror or os.strerror(errno.EIO))
        except Exception as error:  # noqa: BLE001 (would end the mount; it is logged)
            self._reports.unexpected(f"ioctl {name}", error)
            return _failed(id, errno.EIO, "internal error, see .scoutfs/errors of the mount")


class _Connection:
    """One connection.  Its end cancels its pending requests."""

    def __init__(self, listener: IoctlListener, stream: trio.SocketStream, caller: Caller, pid: int) -> None:
        self._listener, self._stream, self._caller, self._pid = listener, stream, caller, pid
        self._sending = trio.Lock()
        self._running = 0
        self._share = UNLIMITED
        self._life = trio.CancelScope()

    async def run(self, share: Share) -> None:
        """Process requests within the limits of `share`."""
        self._share = share
        with self._life:
            async with trio.open_nursery() as nursery:
                if share is not UNLIMITED:
                    nursery.start_soon(self._watch_end)
                await self._receive(nursery)
                nursery.cancel_scope.cancel()

    def close(self) -> None:
        """End the connection."""
        self._life.cancel()

    async def _watch_end(self) -> None:
        """End the connection if the peer has: while `_receive` waits for a permit, it does not notice that."""
        poll = select.poll()
        poll.register(self._stream.socket, select.POLLRDHUP)
        while not poll.poll(0):
            await trio.sleep(_END_INTERVAL)
        self.close()

    async def _receive(self, nursery: trio.Nursery) -> None:
        decoder = Decoder(REQUEST_HEADER_MAX)
        try:
            while True:
                while (message := decoder.next_message()) is not None:
                    await self._begin(nursery, message)
                if decoder.missing > LARGE:
                    await self._receive_large(nursery, decoder)
                elif not await self._receive_some(decoder):
                    return
        except BadMessage as error:
            # the decoder cannot resynchronize
            await self._send(_failed(None, error.errno, str(error)))

    async def _receive_some(self, decoder: Decoder) -> bool:
        """Receive no more than one message needs; returns False at the end of the connection."""
        try:
            data = await self._stream.receive_some(min(max(decoder.missing, LARGE), _RECEIVED_AT_ONCE))
        except trio.BrokenResourceError:
            return False
        decoder.feed(bytes(data))
        return bool(data)

    async def _receive_large(self, nursery: trio.Nursery, decoder: Decoder) -> None:
        """Receive the rest of a large message and begin its request, which then has the permit for the memory."""
        permits = self._share.payloads
        await permits.acquire()
        try:
            message = None
            with trio.move_on_after(ARRIVAL_TIMEOUT):
                while (message := decoder.next_message()) is None:
                    if not await self._receive_some(decoder):
                        break
            if message is None:
                raise BadMessage("a message ends too early")
            begun = await self._begin(nursery, message, permits)
        except BaseException:
            permits.release()
            raise
        if not begun:
            permits.release()

    async def _begin(self, nursery: trio.Nursery, message: Message, *permits: Permits) -> bool:
        """Begin a request; returns False if it is refused.  Its end releases `permits`."""
        id = message.fields.get("id")
        if not isinstance(id, int):
            raise BadMessage("request without 'id': it cannot be answered")
        if self._running >= REQUESTS_MAX:
            text = f"too many pending requests: a connection can have {REQUESTS_MAX}"
            await self._send(_failed(id, errno.EAGAIN, text))
            return False
        await self._share.requests.acquire()
        self._running += 1
        nursery.start_soon(self._answer, id, message, (self._share.requests, *permits))
        return True

    async def _answer(self, id: int, message: Message, permits: tuple[Permits, ...]) -> None:
        async def more(answer: Answer) -> None:
            await self._send(build({"id": id, "errno": 0, **answer, "more": True}))

        try:
            await self._send(await self._listener.answer(message, self._caller, self._pid, more))
        finally:
            self._running -= 1
            for each in permits:
                each.release()

    async def _send(self, data: bytes) -> None:
        async with self._sending:
            try:
                await self._stream.send_all(data)
            except trio.BrokenResourceError:
                self._life.cancel()
            except trio.Cancelled:
                # a part may have been sent, so nothing else can follow
                self._life.cancel()
                raise


def _failed(id: int | None, number: int | None, text: str) -> bytes:
    return build({"id": id, "errno": number or errno.EIO, "text": text[:TEXT_MAX]})
