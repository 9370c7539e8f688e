"""Open regular files on a `norecovery` mount."""

import errno
import os
from typing import NamedTuple

from scoutfs.files.data.extent_map import ExtentMap, KnownExtents, Piece, read_map
from scoutfs.files.errors import NotFound
from scoutfs.files.inode import BLOCK_SIZE, read_inode
from scoutfs.files.items import Items
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.buffers import ZEROS, ReplyBuffers
from scoutfs.mount.fuse.prefetch import FileView, Prefetcher
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.mount.volume_reader import VolumeReader


class _Version(NamedTuple):
    """Size and known extents of a file, as of the reader's `generation` or later.  See `VolumeReader.generation`."""

    generation: int
    size: int
    extents: KnownExtents


class OpenFile:
    """Handle of an open regular file, which caches its size and the extents read so far."""

    def __init__(self, reader: VolumeReader, buffers: ReplyBuffers, prefetcher: Prefetcher, ino: int) -> None:
        self._reader = reader
        self._buffers = buffers
        self._prefetcher = prefetcher
        self.ino = ino
        self._version = _Version(-1, 0, KnownExtents())

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Return `size` bytes at `offset`, or fewer at EOF.  Holes read as zeros.

        The result is valid only until the next read of any file.  Raises OfflineError for offline data, because
        nothing can stage it without a cluster.
        """
        first, skipped = divmod(offset, BLOCK_SIZE)
        version, known, pieces, length = await self._locate(await self._reader.fresh(), offset, size)
        is_hole = not any(piece.blkno for piece in pieces)
        if known is None or (is_hole and length <= len(ZEROS)):
            return ZEROS[:length]
        view = FileView(version.generation, known, version.size)
        buffer = await self._prefetcher.take(self, view, first, pieces)
        if not buffer:
            buffer = await self._read_pieces(pieces)
        self._buffers.hand_out(buffer)
        return buffer[skipped : skipped + length]

    async def write(self, offset: int, data: Buffer | Spooled, request: Request) -> int:
        """Raise OSError (EBADF), since the file is open only for reading."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def close(self) -> None:
        """Close the handle, and drop its prefetched data."""
        self._prefetcher.forget(self)

    async def _locate(
        self, generation: int, offset: int, size: int
    ) -> tuple[_Version, ExtentMap | None, list[Piece], int]:
        """Map a byte range to disk: return the file's version, the extent map, the pieces, and the length up to EOF.

        The map is None for a range past EOF.  Raises OfflineError.
        """
        reader = self._reader
        version = self._version
        if version.generation < generation:
            try:
                inode = await reader.ask(reader.files.inode, self.ino)
            except NotFound as error:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE)) from error
            version = _Version(generation, inode.size, KnownExtents())
            self._version = version
        stop = min(offset + size, version.size)
        if stop <= offset:
            return version, None, [], 0
        first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
        known = version.extents.find(first, last)
        if known is None:
            current, known = await reader.ask(self._read_map, first, last, version.extents.ahead(first))
            if current != version.size:
                # The map comes from newer roots than the size.  Blocks that a truncate has freed would read as a hole.
                self._version = _Version(generation, current, KnownExtents())
                self._version.extents.add(known)
                return await self._locate(generation, offset, size)
            version.extents.add(known)
        return version, known, known.pieces(first, last), stop - offset

    def _read_map(self, first: int, last: int, ahead: int) -> tuple[int, ExtentMap]:
        """Return the size of the file and the extent map of blocks `first` to `last`, both from the same roots."""
        files = self._reader.files
        blocks = files.volume.data.size // BLOCK_SIZE

        def read(items: Items) -> tuple[int, ExtentMap]:
            inode = read_inode(items, self.ino, files.volume.fmt_vers)
            if inode is None:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
            return inode.size, read_map(items, self.ino, blocks, first, last, ahead)

        return files.forest.run(read)

    async def _read_pieces(self, pieces: list[Piece]) -> memoryview:
        """Read the blocks of the pieces from the device, and return a buffer that starts with them."""
        length = sum(piece.length for piece in pieces) * BLOCK_SIZE
        async with self._buffers.few:
            buffer = self._buffers.take(length)
            await self._reader.read(pieces, buffer[:length]).wait()
        return buffer
