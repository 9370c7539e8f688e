"""Prefetching of file data for sequential readers.

The kernel's readahead sends requests of at most 1 MiB, and each would have to wait for the device.  This module reads
the data for upcoming requests in advance, so that they can be answered immediately.  See
docs/internals/design.md#speed.
"""

from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

import trio

from scoutfs.files.data.extent_map import ExtentMap, Piece
from scoutfs.files.errors import OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.host.memory import scaled
from scoutfs.mount.fuse.buffers import LARGEST_KEPT, ReplyBuffers
from scoutfs.storage.device import DeviceError
from scoutfs.storage.transfers import Transfer

SMALLEST = (128 << 10) // BLOCK_SIZE
"""Size in blocks of the smallest request that is prefetched.  It equals the kernel's default readahead."""
LARGEST = LARGEST_KEPT // BLOCK_SIZE
"""Size in blocks of the largest request that is prefetched."""
WARM_UP = 8
"""Number of sequential requests after which prefetching starts."""
AHEAD = scaled(12)
"""Maximum number of requests to prefetch for one open file."""
STREAMS = 4
"""Maximum number of open files with prefetched data.  Together they use up to 48 MiB."""
IDLE = 1.0
"""Seconds without a request after which a file's prefetched data may be dropped to make room for another file."""

ReadPieces = Callable[[Sequence[Piece], memoryview], Transfer]


class FileView(NamedTuple):
    """State of a file at the time of a request.

    version: a token that is equal for two requests only if the file's data cannot have changed in between
    extents: an extent map that covers the request
    size: size of the file in bytes
    """

    version: object
    extents: ExtentMap
    size: int


class Prefetcher:
    """The prefetched data for a node's open files.  Use it from a single event loop.

    read: starts reading consecutive pieces of a file into a buffer, without taking any lock
    """

    def __init__(self, buffers: ReplyBuffers, read: ReadPieces) -> None:
        self._buffers, self._read = buffers, read
        self._streams: dict[object, _Stream] = {}
        self._admitted: list[_Stream] = []
        """The streams that are currently allowed to hold prefetched data."""

    async def take(self, file: object, view: FileView, first: int, pieces: Sequence[Piece]) -> memoryview | None:
        """Record a read request.  If its blocks were prefetched, return a `ReplyBuffers` buffer that begins with them.

        Returns None if the caller must read the blocks itself.  That includes a failed prefetch, so that the caller
        gets the error from its own read.  Suspends only if the prefetch is still in progress.

        file: identifies the open file
        first: the request's first block in the file
        pieces: the device locations of the request's blocks
        """
        count = sum(piece.length for piece in pieces)
        stream = self._streams.get(file)
        if stream is None or not stream.continues(view.version, first, pieces):
            self.forget(file)
            if not SMALLEST <= count <= LARGEST:
                return None
            stream = _Stream(view.version)
            self._streams[file] = stream
        chunk = stream.chunks.popleft() if stream.chunks else None
        stream.next_block = first + count
        stream.requests += 1
        stream.used_at = trio.current_time()
        if stream.requests >= WARM_UP and SMALLEST <= count <= LARGEST and self._admit(stream):
            self._fill(stream, view, count)
        if chunk is None:
            return None
        try:
            await chunk.transfer.wait()
        except DeviceError:
            # Each read of a failing disk is slow, so stop prefetching and read only what programs ask for.
            stream.has_failed = True
            return None
        return chunk.buffer

    def forget(self, file: object) -> None:
        """Drop a file's prefetched data, for example when the file is closed."""
        stream = self._streams.pop(file, None)
        if stream is not None:
            stream.drop()

    def _admit(self, stream: _Stream) -> bool:
        """Return True if a stream may hold prefetched data.  Idle streams are evicted to make room for it."""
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
        """Start prefetching a stream's upcoming requests of `count` blocks each, up to the limit `AHEAD`."""
        if stream.has_failed:
            return
        first = stream.chunks[-1].end if stream.chunks else stream.next_block
        for pieces, end in islice(_requests(view, first, count), AHEAD - len(stream.chunks)):
            buffer = self._buffers.take(count * BLOCK_SIZE)
            transfer = self._read(pieces, buffer[: (end - first) * BLOCK_SIZE])
            stream.chunks.append(_Chunk(pieces, end, buffer, transfer))
            first = end


class _Chunk(NamedTuple):
    """Prefetched data for one upcoming request.

    If a chunk is dropped, its buffer is not reused, because the device may still be writing to it.

    end: the first file block after the request
    """

    pieces: Sequence[Piece]
    end: int
    buffer: memoryview
    transfer: Transfer


@dataclass(slots=True, eq=False)
class _Stream:
    """A run of sequential requests for one version of a file.  `chunks` are contiguous and start at `next_block`."""

    version: object
    next_block: int = 0
    requests: int = 0
    used_at: float = 0.0
    has_failed: bool = False
    chunks: deque[_Chunk] = field(default_factory=deque)

    def continues(self, version: object, first: int, pieces: Sequence[Piece]) -> bool:
        """Return True if a request is the one that this stream expects next."""
        is_next = first == self.next_block and version == self.version
        return is_next and (not self.chunks or self.chunks[0].pieces == pieces)

    def drop(self) -> None:
        """Cancel and discard all prefetched chunks."""
        while self.chunks:
            self.chunks.pop().transfer.cancel()


def _requests(view: FileView, first: int, count: int) -> Iterator[tuple[list[Piece], int]]:
    """Yield (pieces, end block) for each upcoming request.  Stop at a hole, offline data, EOF or the end of the map."""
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
