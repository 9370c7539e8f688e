"""Programs that make requests in envelopes to a mount in memory."""

import contextlib
import errno
import os
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.format import ioctl as abi
from scoutfs.format.net import Command
from scoutfs.ioctl.client import ROOM, Reply
from scoutfs.metadata.free_space import Statfs
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.ioctl.call import IoctlNodeParts
from scoutfs.mount.ioctl.caller import CallingThread
from scoutfs.mount.ioctl.recalls import RecallRelay
from scoutfs.mount.ioctl.requests import handlers
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.options import parse_options
from tests.mount.fakes import UnreachableMount
from tests.mount.memory_client import BLOCK, MemoryClient

USER = Caller(1000, 1000, {1000}, Capability(0))
DATA_AT = 1 << 20
"""Address of the data that a program stages."""


class Server:
    """A fake server; `asked` records the requests."""

    def __init__(self, client: MemoryClient) -> None:
        self._client = client
        self.asked: list[tuple[Command, bytes]] = []

    async def statfs(self) -> Statfs:
        return Statfs(b"", 1, self._client.total_meta_blocks, 2, self._client.total_data_blocks, 3)

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        """Answer."""
        self.asked.append((command, payload))
        if command is Command.RESIZE_DEVICES and payload[-8:] == bytes([255] * 8):
            raise ScoutfsError("RESIZE_DEVICES: Invalid argument", errno.EINVAL)
        return (77).to_bytes(8, "little") if command is Command.GET_LAST_SEQ else b""


class Thread(CallingThread):
    """Thread with given credentials and memory; the number of each of its descriptors is that of the inode."""

    tid = 0

    def __init__(self, caller: Caller, data: bytes) -> None:
        self._proven, self._request, self._data = caller, Request(uid=caller.uid, gid=caller.gid), data

    def has(self, capability: Capability) -> bool:
        return capability in self.caller.capabilities

    async def read(self, address: int, size: int, refused_flags: int = 0) -> bytes:
        return self._data[address - DATA_AT :][:size]

    async def refuse_read_only_mount(self, file: object) -> None:
        pass

    async def inode_of(self, fd: int) -> int:
        return fd


class Served:
    """A mount in memory, and one program that runs as `caller`."""

    def __init__(self, options: str = "") -> None:
        self.client, self.caller, self._data = MemoryClient(), ROOT, b""
        self.world, self.server = self.client.world, Server(self.client)
        cache = KernelInodeCache(
            self.client,
            Notifications(None),
            OwnCalls(UnreachableMount()),
            lambda *lock: self.runner.backed.end_under(*lock),
        )
        self.runner = OperationRunner(self.client, cache, print)
        self.client.log_commits = SimpleNamespace(wait=mock.AsyncMock(return_value=True))
        data = SimpleNamespace(size=self.client.total_data_blocks * BLOCK)
        volume = SimpleNamespace(fsid=0x0123456789ABCDEF, fmt_vers=2, data=data)
        reader = SimpleNamespace(files=SimpleNamespace(volume=volume))
        relay = RecallRelay(self.runner.staging.waiters, self.server, list, print)
        parts = IoctlNodeParts(
            self.runner, self.server, reader, 7, True, lambda: False, parse_options(options), relay, self.server.statfs
        )
        self._serve = handlers(parts, self)[abi.ENVELOPE]

    @contextlib.asynccontextmanager
    async def calling(self, request: Request) -> AsyncIterator[Thread]:
        yield Thread(self.caller, self._data)

    async def call(self, ioctl: abi.Ioctl, on: int = 1, /, **fields: Any) -> Reply:
        """Make a request through a descriptor of an inode for reading and writing; the result may be -errno."""
        argument = ioctl.build({"rows": abi.BUFFER_AT, "room": ROOM} | fields)
        envelope = (ioctl.number.to_bytes(8, "little") + argument).ljust(abi.ENVELOPE_SIZE, b"\0")
        _, output = await self._serve(SimpleNamespace(flags=os.O_RDWR), 0, envelope, SimpleNamespace(ino=on))
        return Reply(abi.EnvelopeHead.parse(output).result, ioctl.argument.parse(output[8:]), output[abi.BUFFER_AT :])

    async def result(self, ioctl: abi.Ioctl, on: int = 1, /, **fields: Any) -> int:
        return (await self.call(ioctl, on, **fields)).result

    async def stage(self, ino: int, data: bytes, **fields: Any) -> int:
        self._data = data
        return await self.result(abi.STAGE, ino, **fields | {"data": DATA_AT, "length": len(data)})
