"""Open file in the model of Linux, on which tests play chosen races."""

import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any
from unittest import mock

import trio

from scoutfs.files.caller import ROOT
from scoutfs.files.data.truncate import finish_truncate, set_size
from tests.mount.kernel_cache.linux_model import PAGE, Linux, Thread


class File:
    """File of 10,000 bytes that a thread has made, and has open for reading and for appending."""

    def __init__(self, linux: Linux) -> None:
        self.linux, self.thread, self.client = linux, Thread(linux), linux.mounted.client
        self.reader = self.appender = 0

    async def open(self, flags: int = os.O_RDONLY):
        return await self.thread.request("open", self.linux.ino, flags)

    async def append(self, data: bytes = b"log") -> None:
        await self.linux.write_directly(self.thread, self.appender, data)

    async def read(self) -> bytes:
        return await self.linux.read(self.thread, self.reader, 0, 10 * PAGE)

    def contents(self) -> bytes:
        return bytes(self.linux.mounted.world.contents(self.linux.ino))

    async def elsewhere(self, operation: Any, *arguments: Any) -> None:
        await self.client.lose(self.linux.ino)
        self.linux.mounted.other_mount(operation, self.linux.ino, *arguments, ROOT)
        self.linux.mounted.world.steps(finish_truncate, self.linux.ino)
        self.client.grant(self.linux.ino)

    async def resize_elsewhere(self, size: int) -> None:
        await self.elsewhere(set_size, size)

    async def extend_elsewhere(self, size: int) -> None:
        await self.resize_elsewhere(size)
        await self.linux.mounted.cache.files_grown({self.linux.ino: size})

    @contextmanager
    def writes_held_up(self) -> Iterator[None]:
        """Keep each WRITE that arrives waiting, without a cluster lock, until the end of the context."""
        has_room = trio.Event()
        with mock.patch.multiple(self.client, has_room=has_room.is_set, wait_for_room=has_room.wait):
            yield
        has_room.set()

    @asynccontextmanager
    async def during(
        self, stop: trio.Event, call: Callable[..., Awaitable[Any]], *arguments: Any
    ) -> AsyncIterator[None]:
        """Run the body once a concurrent call has led to a `Linux.stop`; then wait until all threads have ended."""
        with trio.fail_after(3):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(call, *arguments)
                await stop.wait()
                yield
        await trio.sleep(0.5)
