"""Contents of a file, on the volume and in its copy.  No byte of a copy is returned before its checksum is verified."""

from __future__ import annotations

import errno
import hashlib
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, Protocol, TypeVar

from scoutfs.api import Inode, MountedVolume, ScoutfsError
from scoutfs.archive import packs
from scoutfs.archive.packs import BLOCK_SIZE, LINE_SIZE, PIECE_SIZE, Checksum, CopyRecord, Segment
from scoutfs.archive.read_ahead import ReadAhead
from scoutfs.archive.targets import ColdObject, NoSuchObject, Target, TargetError, UnreadableObject
from scoutfs.archive.volume import ArchivedVolume
from scoutfs.archive.windows import PackWindows

ATTEMPTS = 3
"""Reads with wrong bytes after which the object counts as damaged, and not the way to it."""
NO_COPY = "it is offline, but has no copy in this archive"

_Result = TypeVar("_Result")


class BadCopy(ScoutfsError):
    """A file has no copy, or a damaged one (EIO).  A copy that only cannot be read now gives a TargetError instead."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class FileChanged(ScoutfsError):
    """A file was changed or deleted during the work on it (ESTALE)."""

    def __init__(self) -> None:
        super().__init__("it changed during the operation: try again when it is idle", errno.ESTALE)


class FileContents(Protocol):
    """Source of the bytes of a file."""

    def segments(self) -> list[Segment]:
        """Return the parts that have data."""

    def read(self, start: int, end: int) -> bytes:
        """Return exactly these bytes.  Raises ScoutfsError."""


class OnlineContents:
    """Online bytes of a file, which are those of `inode` if the file still has its version afterwards."""

    def __init__(self, volume: MountedVolume, inode: Inode) -> None:
        self._volume, self._inode = volume, inode
        try:
            self._fd = volume.open(inode.ino, os.O_RDONLY | os.O_DIRECT | os.O_NOATIME | os.O_NONBLOCK)
        except ScoutfsError as error:
            if error.errno == errno.EAGAIN:  # a program has a write lease, which Linux now begins to break
                raise FileChanged from error
            raise

    def close(self) -> None:
        """Close the file."""
        os.close(self._fd)

    def segments(self) -> list[Segment]:
        """Return the written parts; preallocated blocks are holes."""
        inode = self._inode
        if inode.online_blocks * BLOCK_SIZE >= inode.size and not inode.offline_blocks:
            return [(0, inode.size)]
        written = ((it.start * BLOCK_SIZE, it.end * BLOCK_SIZE) for it in self._volume.extents(inode.ino) if it.written)
        return packs.joined((start, min(end, inode.size)) for start, end in written if start < inode.size)

    def read(self, start: int, end: int) -> bytes:
        """Return exactly these bytes.  Raises ScoutfsError."""
        try:
            data = os.pread(self._fd, end - start, start)
        except OSError as error:
            raise ScoutfsError(f"it cannot be read: {error.strerror}", error.errno or errno.EIO) from error
        if len(data) != end - start:
            raise FileChanged
        return data


def checksummed(contents: FileContents, segments: list[Segment]) -> Iterator[tuple[bytes, bytes]]:
    """Yield each piece of a file with its line for the list."""
    position = 0
    for start, end in packs.pieces(segments):
        data = contents.read(start, end)
        yield data, Checksum.of(start, position, data).build()
        position += len(data)


class PackReader:
    """Reader of packs.  It reads ahead, so that neighbours in a pack share a request.  Threads may share it.

    windows: its cache, by default an empty one.  A check of copies needs a new reader, so that it sees the target.
    """

    def __init__(self, volume: ArchivedVolume, windows: PackWindows | None = None) -> None:
        self._volume = volume
        self._windows = windows or PackWindows()

    @property
    def target(self) -> Target:
        """Present target of the volume."""
        return self._volume.target

    @contextmanager
    def open(self, record: CopyRecord) -> Iterator[StoredCopy]:
        """Yield a copy, for one thread.  Raises BadCopy and TargetError."""

        def fetch(start: int, end: int) -> bytes:
            return self.read(record.pack, record.offset + start, end - start, keep=record.stored <= PIECE_SIZE)

        data = ReadAhead(fetch, record.stored, self.target.read_ahead_slots)
        with closing(data), SpooledTemporaryFile(PIECE_SIZE) as lines:
            yield StoredCopy(self, record, data, lines)

    def read(self, pack: str, offset: int, length: int, *, keep: bool = True) -> bytes:
        """Return unchecked bytes, as far as they exist.  Raises BadCopy and TargetError.

        keep: the bytes around them may be needed soon
        """
        number, start = divmod(offset, packs.OBJECT_SIZE)
        count = min(length, packs.OBJECT_SIZE - start)
        data = self._windows.read(packs.object_name(pack, number), start, start + count, self._get, keep=keep)
        return data + self.read(pack, offset + count, length - count, keep=keep) if count < length else data

    def forget(self, pack: str = "") -> None:
        """Drop the bytes that were read ahead from a pack, or from all."""
        self._windows.forget(pack and packs.object_name(pack, 0))

    def cold_objects(self, record: CopyRecord) -> Iterator[str]:
        """Yield the objects of a copy that must be thawed.  Raises BadCopy if data is missing, and TargetError."""
        for number, name in enumerate(record.objects(), record.offset // packs.OBJECT_SIZE):
            try:
                self._get(name, 0, 1)
            except ColdObject:
                yield name
            except BadCopy:
                if number * packs.OBJECT_SIZE < record.offset + record.stored:  # otherwise it had only the list
                    raise

    def _get(self, name: str, start: int, end: int) -> bytes:
        failures: list[TargetError] = []
        for _ in range(2):
            try:
                return b"".join(self.target.get(name, start, end - start))
            except ColdObject:
                raise
            except TargetError as error:
                self.target.check()
                failures.append(error)
        # one answer is not enough: a share may have been away for just that request
        if other := next((it for it in failures if not isinstance(it, NoSuchObject)), None):
            raise UnreadableObject(f"its copy in {name} cannot be read: {other}", errno.EIO) from other
        raise BadCopy(f"its copy is missing: {self.target.url} has no {name}") from failures[-1]


class StoredCopy:
    """Copy of a file; implements `FileContents`.  The constructor and all methods raise BadCopy and TargetError.

    lines: empty file that takes the list of checksums
    """

    def __init__(self, reader: PackReader, record: CopyRecord, data: ReadAhead, lines: IO[bytes]) -> None:
        self._reader, self._record, self._data, self._lines = reader, record, data, lines
        # the only line of a small file follows from its data, which saves a request
        needs_list = not record.stored == record.size <= PIECE_SIZE
        self._is_list_damaged = needs_list and not self._load_list()
        if self._is_list_damaged or not needs_list:
            self._checked(lambda: self._accept(self._rebuilt_list()))

    def segments(self) -> list[Segment]:
        """Return the parts that have data."""
        return packs.joined((it.offset, it.offset + it.length) for it in self._between(0, self._record.size))

    def holes(self, start: int, end: int) -> Iterator[Segment]:
        """Yield the parts of a range of whole blocks that have no data."""
        for piece in self._between(start, end):
            if start < piece.offset:
                yield start, piece.offset
            start = packs.whole_blocks(piece.offset + piece.length)
        if start < end:
            yield start, end

    def read(self, start: int, end: int) -> bytes:
        """Return bytes of the file; holes, and those past its end, are zeros."""
        parts, at = [], start
        for piece in self._between(start, end):
            data = self._checked(partial(self._fetch, piece))
            parts += [bytes(max(piece.offset - at, 0)), data[max(at - piece.offset, 0) : end - piece.offset]]
            at = min(piece.offset + piece.length, end)
        return b"".join(filter(None, [*parts, bytes(end - at)]))

    def verify(self) -> bool:
        """Read all pieces.  Return False if they are intact, but their list is not, and had to be rebuilt."""
        if self._is_list_damaged:
            return False  # the rebuilding has read and checked them all
        for piece in self._between(0, self._record.size):
            self._checked(partial(self._fetch, piece))
        return True

    def _between(self, start: int, end: int) -> Iterator[Checksum]:
        numbers = range(self._record.pieces)
        first = bisect_right(numbers, start, key=lambda number: sum(self._line(number)[:2]))
        for piece in map(self._line, numbers[first:]):
            if piece.offset >= end:
                return
            yield piece

    def _line(self, number: int) -> Checksum:
        self._lines.seek(number * LINE_SIZE)
        return Checksum.parse(self._lines.read(LINE_SIZE))

    def _fetch(self, piece: Checksum) -> bytes | None:
        data = self._data.read(piece.position, piece.position + piece.length)
        return data if Checksum.of(piece.offset, piece.position, data) == piece else None

    def _load_list(self) -> bool:
        """Load the list from the pack; return False if it is damaged, cut off or missing."""
        with suppress(BadCopy):
            return self._checked(lambda: self._accept(self._stored_list()))
        return False

    def _stored_list(self) -> Iterator[bytes]:
        record = self._record
        for start, end in packs.pieces([(0, record.pieces * LINE_SIZE)]):
            yield self._reader.read(record.pack, record.list_offset + start, end - start)

    def _rebuilt_list(self) -> Iterator[bytes]:
        record, position = self._record, 0
        segments = [(0, record.size)] if record.stored == record.size else self._sparse_map()
        for start, end in packs.pieces(segments):
            data = self._data.read(position, position + end - start)
            if len(data) != end - start:
                return
            yield Checksum.of(start, position, data).build()
            position += len(data)

    def _sparse_map(self) -> list[Segment]:
        """Return the segments that tar's map before the data names, none if that is damaged."""
        record, parts = self._record, list[bytes]()
        for end in range(record.offset, 0, -PIECE_SIZE):
            start = max(end - PIECE_SIZE, 0)
            data = self._reader.read(record.pack, start, end - start, keep=False)
            parts.append(packs.sparse_map_tail(data))
            if len(parts[-1]) != end - start:
                break
        return packs.parse_sparse_map(b"".join(reversed(parts)))

    def _accept(self, lines: Iterable[bytes]) -> bool:
        """Store a list, and return True if it is that of the record."""
        digest = hashlib.sha256()
        self._lines.seek(0)
        for some in lines:
            digest.update(some)
            self._lines.write(some)
        return digest.hexdigest() == self._record.digest

    def _checked(self, fetch: Callable[[], _Result | None]) -> _Result:
        for _ in range(ATTEMPTS):
            if found := fetch():
                return found
            self._data.forget()
            self._reader.forget(self._record.pack)
        self._reader.target.check()
        raise BadCopy(f"its copy is damaged: {self._reader.target.url}/{self._record.objects()[0]} is corrupt")
