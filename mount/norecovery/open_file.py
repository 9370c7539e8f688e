"""Open regular files on a `norecovery` mount."""

import errno
import os
from typing import NamedTuple

from scoutfs.files.data.extent_map import ExtentMap, KnownExtents, Piece, read_map
from scoutfs.files.inode import BLOCK_SIZE, Inode, read_inode
from scoutfs.files.items import Items
from scoutfs.files.unlocked_reads import ATTEMPTS, ChangedWhileRead, DataLocation, has_same_contents
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.buffers import ZEROS, ReplyBuffers
from scoutfs.mount.fuse.prefetch import FileView, Prefetcher
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.mount.volume_reader import VolumeReader


class _Version(NamedTuple):
    """Inode and known extents of a file, as of the reader's `generation` or later.  See `VolumeReader.generation`."""

    generation: int
    inode: Inode
    extents: KnownExtents


class _Range(NamedTuple):
    """The place of a byte range of a file.

    extents: a map that covers the range; None past EOF
    length: bytes up to EOF
    """

    generation: int
    location: DataLocation
    extents: ExtentMap | None
    length: int


class OpenFile:
    """Handle of an open regular file, which caches its inode and the extents read so far.

    inode: the file's state at the open, to which all pages that Linux caches for this handle must belong
    """

    def __init__(self, reader: VolumeReader, buffers: ReplyBuffers, prefetcher: Prefetcher, inode: Inode) -> None:
        self._reader = reader
        self._buffers = buffers
        self._prefetcher = prefetcher
        self.ino = inode.ino
        self._opened = inode
        self._version = _Version(-1, inode, KnownExtents())

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Return `size` bytes at `offset`, or fewer at EOF.  Holes read as zeros.

        The result is valid only until the next read of any file.  Raises OfflineError for offline data, because
        nothing can stage it without a cluster, and ChangedWhileRead; see `unlocked_reads`.
        """
        first, skipped = divmod(offset, BLOCK_SIZE)
        found = await self._locate(await self._reader.fresh(), offset, size)
        for _ in range(ATTEMPTS):
            generation, (inode, pieces), known, length = used = found
            if pages and not has_same_contents(self._opened, inode):
                raise ChangedWhileRead
            is_hole = not any(piece.blkno for piece in pieces)
            if known is None or (is_hole and length <= len(ZEROS)):
                return ZEROS[:length]
            async with self._buffers.few:
                view = FileView((generation, inode), known, inode.size)
                buffer = await self._prefetcher.take(self, view, first, pieces) or await self._read_pieces(pieces)
                if (latest := await self._reader.latest()) != generation:
                    found = await self._locate(latest, offset, size)
            if found.location == used.location:
                self._buffers.hand_out(buffer)
                return buffer[skipped : skipped + length]
        raise ChangedWhileRead

    async def write(self, offset: int, data: Buffer | Spooled, request: Request) -> int:
        """Raise OSError (EBADF), since the file is open only for reading."""
        raise OSError(errno.EBADF, os.strerror(errno.EBADF))

    def close(self) -> None:
        """Close the handle, and drop its prefetched data."""
        self._prefetcher.forget(self)

    async def _locate(self, generation: int, offset: int, size: int) -> _Range:
        """Map a byte range to disk, as of `generation` or later.  Raises OfflineError."""
        reader = self._reader
        version = self._version
        if version.generation < generation:
            version = _Version(generation, await reader.ask(reader.files.forest.run, self._inode), KnownExtents())
            self._version = version
        while (stop := min(offset + size, version.inode.size)) > offset:
            first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
            if (known := version.extents.find(first, last)) is not None:
                location = DataLocation(version.inode, known.pieces(first, last))
                return _Range(version.generation, location, known, stop - offset)
            inode, known = await reader.ask(self._read_map, first, last, version.extents.ahead(first))
            if inode != version.inode:
                # The map comes from newer roots than the size.  Blocks that a truncate has freed would read as a hole.
                version = self._version = _Version(version.generation, inode, KnownExtents())
            version.extents.add(known)
        return _Range(version.generation, DataLocation(version.inode, []), None, 0)

    def _inode(self, items: Items) -> Inode:
        inode = read_inode(items, self.ino, self._reader.files.volume.fmt_vers)
        # A running node may have begun to free the blocks of an unlinked file, which would read as zeros.
        if inode is None or not (inode.nlink or self._reader.unchanging):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return inode

    def _read_map(self, first: int, last: int, ahead: int) -> tuple[Inode, ExtentMap]:
        """Return the inode and the extent map of blocks `first` to `last`, both from the same roots."""
        files = self._reader.files
        blocks = files.volume.data.size // BLOCK_SIZE
        return files.forest.run(
            lambda items: (self._inode(items), read_map(items, self.ino, blocks, first, last, ahead))
        )

    async def _read_pieces(self, pieces: list[Piece]) -> memoryview:
        """Read the blocks of the pieces from the device, and return a buffer that starts with them."""
        length = sum(piece.length for piece in pieces) * BLOCK_SIZE
        buffer = self._buffers.take(length)
        await self._reader.read(pieces, buffer[:length]).wait()
        return buffer
