"""Open files of a read-only volume."""

from __future__ import annotations

import errno
import logging
import os
from collections.abc import Callable

import trio

from scoutfs.files.data.extent_map import ExtentMap, KnownExtents, Piece, read_map, read_pieces
from scoutfs.files.errors import NotFound, OfflineError
from scoutfs.files.inode import BLOCK_SIZE, Inode
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.buffers import ZEROS, ReplyBuffers
from scoutfs.mount.fuse.prefetch import FileView, Prefetcher
from scoutfs.mount.readonly.volume_reader import VolumeReader


class OpenFile:
    """An open regular file with its inode and known extents in memory: most reads access only the data device.

    `pid` is the thread that opened it, because pyfuse3 does not pass on the caller of a read.
    """

    def __init__(
        self,
        reader: VolumeReader,
        buffers: ReplyBuffers,
        prefetcher: Prefetcher,
        inode: Inode,
        pid: int,
        log: Callable[[int, str], None],
    ) -> None:
        self._reader, self._buffers, self._inode, self.pid, self._log = reader, buffers, inode, pid, log
        self.ino, self._prefetcher = inode.ino, prefetcher
        self._generation = reader.generation
        self._extents = KnownExtents()

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0) -> Buffer:
        """Return up to `size` bytes from `offset` on, fewer only at the end of the file; holes are zeros.

        The data is valid until the next call of this method for any file.

        Offline data blocks the read as in the original (spec 06 §5.8), until another mount has staged it or the thread
        that opened the file is interrupted.  Raises OfflineError if no mount can stage it.
        """
        while True:
            generation = await self._reader.fresh(self.pid)
            if generation != self._generation:
                await self._reload(generation)
            stop = min(offset + size, self._inode.size)
            if stop <= offset:
                return b""
            first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
            extents = self._extents
            known = extents.find(first, last)
            if known is None:
                known = await self._reader.ask(self.pid, self._read_map, first, last, extents.ahead(first))
                extents.add(known)
            try:
                pieces = known.pieces(first, last)
            except OfflineError as error:
                await self._wait_for_staging(error, generation)
                continue
            skipped, length = offset - first * BLOCK_SIZE, stop - offset
            if len(pieces) == 1 and not pieces[0].blkno and length <= len(ZEROS):
                return ZEROS[:length]
            view = FileView(generation, known, self._inode.size)
            buffer = await self._prefetcher.take(self, view, first, pieces) or await self._read_pieces(pieces)
            self._buffers.hand_out(buffer)
            return buffer[skipped : skipped + length]

    async def write(
        self, offset: int, data: Buffer, *, pages: bool = False, flags: int | None = None, pid: int = 0
    ) -> int:
        """Raise OSError (EBADF): the file is open for reading."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def close(self) -> None:
        """Drop prefetched data."""
        self._prefetcher.forget(self)

    def _read_map(self, first: int, last: int, ahead: int) -> ExtentMap:
        files = self._reader.files
        blocks = files.volume.data.size // BLOCK_SIZE
        return files.forest.run(lambda items: read_map(items, self._inode.ino, blocks, first, last, ahead))

    async def _read_pieces(self, pieces: list[Piece]) -> memoryview:
        """Return a buffer that begins with the blocks of the pieces."""
        length = sum(piece.length for piece in pieces) * BLOCK_SIZE
        device = self._reader.files.volume.data
        async with self._buffers.few:
            buffer = self._buffers.take(length)
            contents = buffer[:length]
            # an abandoned thread continues to write into the buffer, which is not reused then
            await trio.to_thread.run_sync(
                read_pieces, device, pieces, contents, limiter=self._reader.data_threads, abandon_on_cancel=True
            )
        return buffer

    async def _reload(self, generation: int) -> None:
        try:
            self._inode = await self._reader.ask(self.pid, self._reader.files.inode, self._inode.ino)
        except NotFound as error:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE)) from error
        self._generation, self._extents = generation, KnownExtents()

    async def _wait_for_staging(self, error: OfflineError, generation: int) -> None:
        if self._reader.unchanging:
            raise error
        self._log(logging.WARNING, f"{error}; read blocked until another mount stages them")
        await self._reader.wait_for_change(self.pid, generation)
