"""The devices in memory as one host sees them: with sizes of its own, and with faults."""

from __future__ import annotations

import errno
import os
import stat
import threading
from collections.abc import Callable

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.caller import ROOT
from scoutfs.files.data.extent_map import read_map
from scoutfs.files.data.writing import write
from scoutfs.files.inode import BLOCK_SIZE, read_inode
from scoutfs.files.namespace.create import create
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from tests.memory import Image, MemoryIO


class HostIO(MemoryIO):
    """System calls of one host.

    failing: pairs of device and "read", "write" or "flush" that fail; a failed flush loses the writes before it
    flowing: cleared while all I/O hangs
    failures: number of operations that have failed
    """

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.failing: set[tuple[str, str]] = set()
        self.flowing = threading.Event()
        self.flowing.set()
        self.failures = 0
        self._unflushed: dict[str, list[tuple[int, int]]] = {name: [] for name in images}
        self.rescan()

    def rescan(self) -> None:
        """See the present sizes of the devices."""
        self._sizes = {name: image.size for name, image in self.images.items()}

    def size(self, fd):
        return self._sizes[self._opened[fd]]

    def pread(self, fd, buffer, offset):
        self._check(fd, "read")
        return super().pread(fd, buffer, offset)

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self._check(fd, "write")
        if durable:
            self._check(fd, "flush")
        else:
            self._unflushed[self._opened[fd]].append((offset, len(buffer)))
        return super().pwrite(fd, buffer, offset, durable=durable)

    def flush(self, fd):
        name = self._opened[fd]
        written, self._unflushed[name] = self._unflushed[name], []
        if (name, "flush") in self.failing:
            for offset, length in written:
                self.images[name].write(offset, b"\xee" * length)
        self._check(fd, "flush")

    def _check(self, fd: int, operation: str) -> None:
        self.flowing.wait()
        if (self._opened[fd], operation) in self.failing:
            self.failures += 1
            raise OSError(errno.EIO, os.strerror(errno.EIO))


async def make(files: VolumeClient, name: bytes, contents: bytes) -> int:
    """Create a file in the root directory, and return its inode number."""
    ino = await files.new_ino(directory=False)
    await files.run(create, 1, name, ino, stat.S_IFREG | 0o644, ROOT)
    while contents:
        contents = contents[(await files.run(write, ino, None, contents, ROOT)).length :]
    return ino


async def contents_of(files: VolumeClient, ino: int) -> bytes:
    """Return the contents of a file that is not empty."""
    async with files.locked(inode_request(ino >> 10, LockMode.READ)) as held:
        inode = await held.ask(read_inode, ino, files.fmt_vers)
        assert inode is not None
        last = (inode.size - 1) // BLOCK_SIZE
        found = await held.ask(read_map, ino, files.total_data_blocks, 0, last)
        buffer = bytearray((last + 1) * BLOCK_SIZE)
        await held.read_blocks(found.pieces(0, last), memoryview(buffer))
        return bytes(buffer[: inode.size])


async def until(condition: Callable[[], object]) -> None:
    """Wait until a condition is true; the cluster has a deadline."""
    while not condition():
        await trio.sleep(0.005)
