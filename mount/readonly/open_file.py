"""Open files of a read-only volume."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from typing import NamedTuple

import trio

from scoutfs.files.data.extent_map import ExtentMap, KnownExtents, Piece, read_map
from scoutfs.files.errors import NotFound, OfflineError
from scoutfs.files.inode import BLOCK_SIZE, read_inode
from scoutfs.files.items import Items
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.buffers import ZEROS, ReplyBuffers
from scoutfs.mount.fuse.prefetch import FileView, Prefetcher
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.readonly.file_size import KernelFileSize
from scoutfs.mount.readonly.volume_reader import LOOK_INTERVAL, VolumeReader
from scoutfs.mount.readwrite.staging_waiters import DataWaiters, KernelLocks, Waits

FIRST_PAUSE = 0.02
"""Seconds after which a reader of offline data looks again for the first time."""


class _Version(NamedTuple):
    """State of a file in the roots of `generation`, or in later ones."""

    generation: int
    size: int
    extents: KnownExtents


class OpenFile:
    """An open regular file with its size and known extents in memory.

    kernel_size: None if no mount is expected to change the file
    """

    def __init__(
        self,
        reader: VolumeReader,
        buffers: ReplyBuffers,
        prefetcher: Prefetcher,
        ino: int,
        kernel_size: KernelFileSize | None,
        waiters: DataWaiters,
    ) -> None:
        self._reader, self._buffers, self._waiters = reader, buffers, waiters
        self.ino, self._prefetcher, self._kernel_size = ino, prefetcher, kernel_size
        self._version = _Version(-1, 0, KnownExtents())

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Return up to `size` bytes from `offset` on, fewer only at the end of the file; holes are zeros.

        The data is valid until the next call of this method for any file.  `pages`: it is for the page cache.

        Offline data blocks the read as in the original (spec 06 §5.8), until another mount has staged it.  Raises
        OfflineError for readahead, and if no mount can stage it; OSError (EAGAIN) as `KernelFileSize` does.
        """
        reader, kernel_size = self._reader, self._kernel_size if pages else None
        in_flight = kernel_size.in_flight if kernel_size else 0
        first, skipped = divmod(offset, BLOCK_SIZE)
        while True:
            generation = await reader.fresh()
            try:
                version, known, pieces, length = await self._locate(generation, offset, size)
                buffer = None
                if known is not None and (length > len(ZEROS) or any(piece.blkno for piece in pieces)):
                    view = FileView(version.generation, known, version.size)
                    buffer = await self._prefetcher.take(self, view, first, pieces) or await self._read_pieces(pieces)
                    if not reader.unchanging:
                        # no lock keeps the blocks, but they are reused only after the commit that frees them
                        version, _, *now = await self._locate(await reader.latest(), offset, size)
                        if now != [pieces, length]:
                            continue
            except OfflineError as error:
                # after failed readahead, the kernel requests the pages that a caller needs, one by one
                if reader.unchanging or (pages and size > BLOCK_SIZE):
                    raise
                await self._wait_for_staging(error, KernelLocks(pid, reader=uid))
                continue
            if kernel_size is not None:
                if length < size and version.generation != reader.generation:
                    # the kernel may have received a later size
                    continue
                kernel_size.before_pages(version.size, offset, size, in_flight)
            if buffer is None:
                return ZEROS[:length]
            self._buffers.hand_out(buffer)
            return buffer[skipped : skipped + length]

    async def write(self, offset: int, data: Buffer, request: Request) -> int:
        """Raise OSError (EBADF): the file is open for reading."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def close(self) -> None:
        """Drop prefetched data."""
        self._prefetcher.forget(self)

    async def _wait_for_staging(self, error: OfflineError, locks: KernelLocks) -> None:
        """Wait until a block is not offline.  Raises the OSError that an archiver has reported."""
        waiter, pause = self._waiters.add(error, Waits.READ, locks), FIRST_PAUSE
        try:
            while True:
                await trio.sleep(pause)
                pause = min(1.2 * pause, LOOK_INTERVAL)
                with suppress(OfflineError):
                    await self._locate(await self._reader.latest(), error.offset, 1)
                    return
                waiter.check()
        finally:
            self._waiters.remove(waiter)

    async def _locate(
        self, generation: int, offset: int, size: int
    ) -> tuple[_Version, ExtentMap | None, list[Piece], int]:
        """Return the version of the file, and the map, pieces and length of a byte range.  Raises OfflineError."""
        reader, version = self._reader, self._version
        if version.generation < generation:
            try:
                inode = await reader.ask(reader.files.inode, self.ino)
            except NotFound as error:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE)) from error
            self._version = version = _Version(generation, inode.size, KnownExtents())
        stop = min(offset + size, version.size)
        if stop <= offset:
            return version, None, [], 0
        first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
        known = version.extents.find(first, last)
        if known is None:
            current, known = await reader.ask(self._read_map, first, last, version.extents.ahead(first))
            if current != version.size:
                # the map is from later roots: blocks that a truncation has freed would look like a hole
                self._version = _Version(generation, current, KnownExtents())
                self._version.extents.add(known)
                return await self._locate(generation, offset, size)
            version.extents.add(known)
        return version, known, known.pieces(first, last), stop - offset

    def _read_map(self, first: int, last: int, ahead: int) -> tuple[int, ExtentMap]:
        """Return the size of the file and a map, both from the same roots."""
        files = self._reader.files
        blocks = files.volume.data.size // BLOCK_SIZE

        def read(items: Items) -> tuple[int, ExtentMap]:
            inode = read_inode(items, self.ino, files.volume.fmt_vers)
            if inode is None:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
            return inode.size, read_map(items, self.ino, blocks, first, last, ahead)

        return files.forest.run(read)

    async def _read_pieces(self, pieces: list[Piece]) -> memoryview:
        """Return a buffer that begins with the blocks of the pieces."""
        length = sum(piece.length for piece in pieces) * BLOCK_SIZE
        async with self._buffers.few:
            buffer = self._buffers.take(length)
            await self._reader.read(pieces, buffer[:length]).wait()
        return buffer
