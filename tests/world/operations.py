"""File operations by inode number, which run directly on a node's `VolumeClient`, below FUSE."""

import mmap
import stat
from collections.abc import Callable
from typing import Any

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.caller import ROOT
from scoutfs.files.data import writing
from scoutfs.files.data.extent_map import read_map
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.directory import find_entry, list_directory
from scoutfs.files.namespace.linking import unlink
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from tests.world.machine import Machine

ROOT_INO = 1


class AsyncOperations:
    """Operations for code that runs in the node's event loop."""

    def __init__(self, files: VolumeClient, fmt_vers: int) -> None:
        self.files = files
        self._fmt_vers = fmt_vers

    async def make(self, name: bytes, contents: bytes = b"", at: int = ROOT_INO, mode: int = 0) -> int:
        """Create a file, or another type by `mode`, and write its contents; return its inode number."""
        mode = mode or stat.S_IFREG | 0o644
        ino = await self.files.new_ino(directory=stat.S_ISDIR(mode))
        await self.files.run(create, at, name, ino, mode, ROOT)
        await self.write(ino, 0, contents)
        return ino

    async def write(self, ino: int, offset: int | None, contents: bytes) -> None:
        """Write all of `contents`, at the end of the file if `offset` is None."""
        while contents:
            written = await self.files.run(writing.write, ino, offset, contents, ROOT)
            contents = contents[written.length :]
            offset = written.offset + written.length

    async def remove(self, name: bytes, at: int = ROOT_INO) -> Inode:
        """Unlink a file, and delete it if no node uses it."""
        inode = await self.files.run(unlink, at, name)
        if not inode.nlink and inode.ino not in self.files.open_inodes:
            self.files.drop_inode(inode.ino, unlinked=True)
        return inode

    async def ask(self, ino: int, question: Callable[..., Any], *arguments: Any) -> Any:
        """Run a query on an inode under its lock."""
        async with self.files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
            return await held.ask(question, *arguments)

    async def lookup(self, name: bytes, at: int = ROOT_INO) -> int | None:
        """Return the inode number of a name, or None if the name does not exist."""
        entry = await self.ask(at, find_entry, at, name)
        return None if entry is None else entry.ino

    async def inode(self, ino: int) -> Inode | None:
        return await self.ask(ino, read_inode, ino, self._fmt_vers)

    async def names(self, at: int = ROOT_INO) -> list[bytes]:
        """Return the names in a directory in the order of their creation."""
        entries = await self.ask(at, lambda items: list(list_directory(items, at, 2)))
        return [entry.name for entry in entries]

    async def contents(self, ino: int) -> bytes:
        async with self.files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
            inode = await held.ask(read_inode, ino, self._fmt_vers)
            assert inode is not None
            last = (inode.size - 1) // BLOCK_SIZE
            found = await held.ask(read_map, ino, self.files.total_data_blocks, 0, last)
            buffer = mmap.mmap(-1, (last + 1) * BLOCK_SIZE or 1)
            if inode.size:
                await held.read_blocks(found.pieces(0, last), memoryview(buffer))
            return buffer[: inode.size]


class Operations:
    """Blocking form of the methods of `AsyncOperations`, for a scenario.  It is bound to the host's current node."""

    def __init__(self, host: Machine) -> None:
        self.host = host
        self.inside = host.inside
        self.files = self.inside.files
        self.asynchronous = AsyncOperations(self.files, self.inside.node.resources.prepared.volume.fmt_vers)

    def run(self, operation: Callable[..., Any], *arguments: Any, **keywords: Any) -> Any:
        """Run an operation of `scoutfs.files`."""
        return self.inside.call(lambda: self.files.run(operation, *arguments, **keywords))

    def __getattr__(self, name: str) -> Callable[..., Any]:
        method = getattr(self.asynchronous, name)
        return lambda *arguments, **keywords: self.inside.call(lambda: method(*arguments, **keywords))
