"""Prefetch of file data for the READ requests that a sequential reader is about to cause.

The kernel's readahead sends requests of at most 1 MiB, and each of them would suspend until the device has answered.
Here the data of future requests is read in advance, so they are answered at once.  See docs/design.md#speed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

import trio

from scoutfs.files.data.extent_map import ExtentMap, Piece
from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.mount.fuse.buffers import LARGEST_KEPT, ReplyBuffers
from scoutfs.storage.device import DeviceError
from scoutfs.storage.transfers import Transfer

SMALLEST, LARGEST = (128 << 10) // BLOCK_SIZE, LARGEST_KEPT // BLOCK_SIZE
"""Sizes in blocks of the requests that are prefetched; the first is the default readahead of the kernel."""
WARM_UP = 8
"""Number of consecutive requests after which prefetch begins."""
AHEAD = 12
"""Maximum number of prefetched requests of one open file."""
STREAMS = 4
"""Maximum number of open files with prefetched data, which takes up to 48 MiB then."""
IDLE = 1.0
"""Seconds without a request after which an open file loses its prefetch to another one."""

ReadPieces = Callable[[Sequence[Piece], memoryview], Transfer]


class FileView(NamedTuple):
    """State of a file at the time of a request.

    version: equal for two requests only if the data of the file cannot have changed between them
    extents: map that covers the request
    size: size of the file in bytes
    """

    version: object
    extents: ExtentMap
    size: int


class Prefetcher:
    """Prefetched data of the open files of a mount.  To be used in one event loop.

    read: starts to fill a buffer with consecutive pieces of a file, without any lock
    """

    def __init__(self, buffers: ReplyBuffers, read: ReadPieces) -> None:
        self._buffers, self._read = buffers, read
        self._streams: dict[object, _Stream] = {}
        self._admitted: list[_Stream] = []
        """Streams that may have chunks."""

    async def take(self, file: object, view: FileView, first: int, pieces: Sequence[Piece]) -> memoryview | None:
        """Record a request, and return a buffer of `ReplyBuffers` that begins with its blocks.

        Returns None if the caller has to read them, also after an error of the device: the caller then gets its own.
        Does not suspend unless the blocks are being read.

        file: identifies the open file
        first, pieces: first block of the request in the file, and the device locations of all its blocks
        """
        count = sum(piece.length for piece in pieces)
        stream = self._streams.get(file)
        if stream is None or not stream.continues(view.version, first, pieces):
            self.forget(file)
            if not SMALLEST <= count <= LARGEST:
                return None
            stream = self._streams[file] = _Stream(view.version)
        chunk = stream.chunks.popleft() if stream.chunks else None
        stream.next_block, stream.requests, stream.used_at = first + count, stream.requests + 1, trio.current_time()
        if stream.requests >= WARM_UP and SMALLEST <= count <= LARGEST and self._admit(stream):
            self._fill(stream, view, count)
        if chunk is None:
            return None
        try:
            await chunk.transfer.wait()
        except DeviceError:
            # a failing disk takes long for each attempt, so it only gets the requests of programs from now on
            stream.has_failed = True
            return None
        return chunk.buffer

    def forget(self, file: object) -> None:
        """Drop the data of a file that is closed."""
        if (stream := self._streams.pop(file, None)) is not None:
            stream.drop()

    def _admit(self, stream: _Stream) -> bool:
        """Return True if a stream may have prefetched data; idle streams lose theirs to make room."""
        if stream not in self._admitted:
            for other in self._admitted:
                if stream.used_at - other.used_at >= IDLE:
                    other.drop()
            self._admitted = [other for other in self._admitted if other.chunks]
            if len(self._admitted) == STREAMS:
                return False
            self._admitted.append(stream)
        return True

    def _fill(self, stream: _Stream, view: FileView, count: int) -> None:
        """Begin to read the next requests of `count` blocks each, as far as the limits allow."""
        if stream.has_failed:
            return
        first = stream.chunks[-1].end if stream.chunks else stream.next_block
        for pieces, end in islice(_requests(view, first, count), AHEAD - len(stream.chunks)):
            buffer = self._buffers.take(count * BLOCK_SIZE)
            stream.chunks.append(_Chunk(pieces, end, buffer, self._read(pieces, buffer[: (end - first) * BLOCK_SIZE])))
            first = end


class _Chunk(NamedTuple):
    """Data of one future request.  The buffer of a dropped chunk is not reused: the device may still write into it.

    end: first block of the file behind the request
    """

    pieces: Sequence[Piece]
    end: int
    buffer: memoryview
    transfer: Transfer


@dataclass(slots=True, eq=False)
class _Stream:
    """Consecutive requests for one version of a file; `chunks` follow each other from `next_block` on."""

    version: object
    next_block: int = 0
    requests: int = 0
    used_at: float = 0.0
    has_failed: bool = False
    chunks: deque[_Chunk] = field(default_factory=deque)

    def continues(self, version: object, first: int, pieces: Sequence[Piece]) -> bool:
        """Return True for the request that is expected next."""
        is_next = first == self.next_block and version == self.version
        return is_next and (not self.chunks or self.chunks[0].pieces == pieces)

    def drop(self) -> None:
        """Drop all chunks."""
        while self.chunks:
            self.chunks.pop().transfer.cancel()


def _requests(view: FileView, first: int, count: int) -> Iterator[tuple[list[Piece], int]]:
    """Yield pieces and end of consecutive requests, up to a hole, offline data, or the end of the file or the map."""
    blocks = -(-view.size // BLOCK_SIZE)
    while (end := min(first + count, blocks)) > first and view.extents.covers(first, end - 1):
        try:
            pieces = view.extents.pieces(first, end - 1)
        except OfflineError:
            return
        if not any(piece.blkno for piece in pieces):
            return
        yield pieces, end
        first = end
