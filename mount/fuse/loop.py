"""The loop that reads requests from the FUSE connection.

One task reads at a time, and answers requests for as long as none of them has to wait.  When one does, that task stays
with the request, and another takes over reading.  So most requests cost no task switch
(docs/internals/design.md#speed).
"""

import types
from collections.abc import Awaitable, Coroutine, Generator
from typing import Any, Protocol

import trio

IDLE_TASKS = 32
"""Maximum number of tasks that are kept ready to read.  Waking one costs less than starting one."""


class Reader(Protocol):
    """Source of requests, see `scoutfs.mount.fuse.dispatcher.Dispatcher`."""

    def read_requests(self, scope: trio.CancelScope, /) -> bool | Awaitable[None]: ...


@types.coroutine
def resume(coroutine: Coroutine[Any, Any, Any], trap: Any) -> Generator[Any, Any, Any]:
    """Await a coroutine that was started by hand, and has yielded `trap` for the event loop."""
    try:
        while True:
            trap = coroutine.send((yield trap))  # trio passes exceptions as values too
    except StopIteration as end:
        return end.value


class RequestLoop:
    """The tasks that read requests from the descriptor `fuse`.

    Their number has no limit, because at a limit even FUSE_INTERRUPT requests would go unread.
    """

    def __init__(self, fuse: int, reader: Reader) -> None:
        self._fuse = fuse
        self._reader = reader
        self._idle = trio.lowlevel.ParkingLot()
        self._has_ended = False

    async def run(self) -> None:
        """Handle requests until the connection ends or `stop` is called, and all handlers have returned."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._work, nursery)

    def stop(self) -> None:
        """Stop reading requests.  Unread ones stay in the kernel's queue."""
        self._has_ended = True
        self._idle.unpark_all()
        trio.lowlevel.notify_closing(self._fuse)

    async def _work(self, nursery: trio.Nursery) -> None:
        """Read requests until one has to wait, finish that request, and then wait for the next turn to read."""
        while not self._has_ended:
            # An interrupt cancels the scope of a request, so no later request may share it.
            with trio.CancelScope() as scope:
                while (result := self._reader.read_requests(scope)) is True:
                    try:
                        await trio.lowlevel.wait_readable(self._fuse)
                    except trio.ClosedResourceError:
                        return
                    if self._has_ended:
                        return
                if result is False:
                    self.stop()
                    return
                if not self._idle.unpark():
                    nursery.start_soon(self._work, nursery)
                await result
            if self._has_ended or len(self._idle) >= IDLE_TASKS:
                return
            await self._idle.park()
