"""Contents of a file, on the volume and in its copy.  No byte of a copy is returned before its checksum is verified."""

from __future__ import annotations

import errno
import hashlib
import os
from bisect import bisect_right
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, Protocol, TypeVar

from scoutfs.api import Inode, MountedVolume, ScoutfsError
from scoutfs.archive import packs
from scoutfs.archive.packs import BLOCK_SIZE, LINE_SIZE, PIECE_SIZE, Checksum, CopyRecord, Segment
from scoutfs.archive.targets import ColdObject, NoSuchObject, Target, TargetError, UnreadableObject
from scoutfs.archive.volume import ArchivedVolume

READAHEAD_MAX = 4 << 20
ATTEMPTS = 3
"""Reads with wrong bytes after which the object counts as damaged, and not the way to it."""
NO_COPY = "it is offline, but has no copy in this archive"

_Result = TypeVar("_Result")


class BadCopy(ScoutfsError):
    """A file has no copy, or a damaged one (EIO)."""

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
        self._fd = volume.open(inode.ino, os.O_RDONLY | os.O_DIRECT | os.O_NOATIME | os.O_NONBLOCK)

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
    """Reader of packs for one thread.  It reads ahead, so that neighbours in a pack share a request."""

    def __init__(self, volume: ArchivedVolume) -> None:
        self._volume = volume
        self._name, self._start, self._data = "", 0, b""

    @property
    def target(self) -> Target:
        """Present target of the volume."""
        return self._volume.target

    @contextmanager
    def open(self, record: CopyRecord) -> Iterator[StoredCopy]:
        """Yield a copy.  Raises BadCopy and TargetError."""
        with SpooledTemporaryFile(PIECE_SIZE) as lines:
            yield StoredCopy(self, record, lines)

    def read(self, pack: str, offset: int, length: int) -> bytes:
        """Return unchecked bytes.  Raises BadCopy and TargetError."""
        number, start = divmod(offset, packs.OBJECT_SIZE)
        name, count = packs.object_name(pack, number), min(length, packs.OBJECT_SIZE - start)
        skipped = start - self._start if name == self._name else -1
        if not 0 <= skipped <= len(self._data) - count:
            ahead = min(2 * len(self._data), READAHEAD_MAX) if 0 <= skipped <= 2 * len(self._data) + BLOCK_SIZE else 0
            self.forget()
            self._name, self._start, self._data, skipped = name, start, self._get(name, start, max(count, ahead)), 0
        data = self._data[skipped : skipped + count]
        return data + self.read(pack, offset + count, length - count) if count < length else data

    def forget(self) -> None:
        """Drop the bytes that were read ahead."""
        self._name, self._data = "", b""

    def cold_objects(self, record: CopyRecord) -> Iterator[str]:
        """Yield the objects of a copy that must be thawed.  Raises BadCopy if one is missing, and TargetError."""
        for name in record.objects():
            try:
                self._get(name, 0, 1)
            except ColdObject:
                yield name

    def _get(self, name: str, offset: int, length: int) -> bytes:
        for _ in range(2):
            try:
                return b"".join(self.target.get(name, offset, length))
            except ColdObject:
                raise
            except TargetError as error:
                self.target.check()
                failure = error
        if isinstance(failure, NoSuchObject):
            raise BadCopy(f"its copy is missing: {self.target.url} has no {name}") from failure
        raise UnreadableObject(f"its copy in {name} cannot be read: {failure}", errno.EIO) from failure


class StoredCopy:
    """Copy of a file; implements `FileContents`.  The constructor and all methods raise BadCopy and TargetError."""

    def __init__(self, reader: PackReader, record: CopyRecord, lines: IO[bytes]) -> None:
        self._reader, self._record, self._lines = reader, record, lines
        self._checked(self._fetch_list)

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
        """Read all pieces; return True if the list of checksums is intact too."""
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
        data = self._reader.read(self._record.pack, self._record.offset + piece.position, piece.length)
        return data if Checksum.of(piece.offset, piece.position, data) == piece else None

    def _fetch_list(self) -> bool:
        record, digest = self._record, hashlib.sha256()
        self._lines.seek(0)
        for start, end in packs.pieces([(0, record.pieces * LINE_SIZE)]):
            if record.stored == record.size <= PIECE_SIZE:  # its only line follows from the data, which saves a request
                lines = Checksum.of(0, 0, self._reader.read(record.pack, record.offset, record.size)).build()
            else:
                lines = self._reader.read(record.pack, record.list_offset + start, end - start)
            digest.update(lines)
            self._lines.write(lines)
        return digest.hexdigest() == record.digest

    def _checked(self, fetch: Callable[[], _Result | None]) -> _Result:
        for _ in range(ATTEMPTS):
            if found := fetch():
                return found
            self._reader.forget()
        self._reader.target.check()
        raise BadCopy(f"its copy is damaged: {self._reader.target.url}/{self._record.objects()[0]} is corrupt")
