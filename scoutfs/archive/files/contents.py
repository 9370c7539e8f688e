"""Readers for a file's contents, on the volume or in its copy.  Data from a copy is always checksummed before use."""

import errno
import hashlib
import os
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from tempfile import SpooledTemporaryFile
from typing import IO, Protocol

from scoutfs.api import Inode, MountedVolume, ScoutfsError
from scoutfs.archive.files.throttle import Pace, no_pace
from scoutfs.archive.files.volume import GONE, ArchivedVolume
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.cold import ColdObjects
from scoutfs.archive.targets.packs import BLOCK_SIZE, LINE_SIZE, PIECE_SIZE, Checksum, CopyRecord, Outline, Segment
from scoutfs.archive.targets.read_ahead import ReadAhead
from scoutfs.archive.targets.targets import (
    ATTEMPTS,
    ColdObject,
    DamagedObject,
    NoSuchObject,
    Target,
    TargetError,
    UnreadableObject,
)
from scoutfs.archive.targets.windows import ListWindows, PackWindows

NO_COPY = "it is offline, but has no copy in this archive"


class BadCopy(ScoutfsError):
    """Error for a missing or damaged copy (EIO).  A copy that is only temporarily unreadable raises TargetError."""

    def __init__(self, text: str) -> None:
        super().__init__(text, errno.EIO)


class FileChanged(ScoutfsError):
    """Error for a file that was changed or deleted while the archiver was working on it (ESTALE)."""

    def __init__(self) -> None:
        super().__init__("it changed during the operation: try again when it is idle", errno.ESTALE)


class FileContents(Protocol):
    """Source of the bytes of a file."""

    def segments(self) -> list[Segment]:
        """Return the byte ranges that contain data, in ascending order."""

    def read(self, start: int, end: int) -> bytes:
        """Return the bytes from `start` up to `end`, never fewer.  Raises ScoutfsError."""


class OnlineContents:
    """Reader of a file's online data.  The caller must check afterwards that the data version did not change."""

    def __init__(self, volume: MountedVolume, inode: Inode) -> None:
        self._volume = volume
        self._inode = inode

    def segments(self) -> list[Segment]:
        """Return the byte ranges that have been written.  Preallocated blocks count as holes."""
        inode = self._inode
        if inode.online_blocks * BLOCK_SIZE >= inode.size and not inode.offline_blocks:
            return [(0, inode.size)]
        written = ((it.start * BLOCK_SIZE, it.end * BLOCK_SIZE) for it in self._volume.extents(inode.ino) if it.written)
        return packs.joined((start, min(end, inode.size)) for start, end in written if start < inode.size)

    def read(self, start: int, end: int) -> bytes:
        """Return the bytes from `start` up to `end`, never fewer.  Raises ScoutfsError."""
        try:
            data = self._volume.read(self._inode.ino, start, end - start)
        except ScoutfsError as error:
            if error.errno in (*GONE, errno.ENODATA):  # it was deleted or released
                raise FileChanged from error
            raise ScoutfsError(f"it cannot be read: {os.strerror(error.errno)}", error.errno) from error
        if len(data) != end - start:
            raise FileChanged
        return data


def checksummed(contents: FileContents, segments: list[Segment]) -> Iterator[tuple[bytes, bytes]]:
    """Yield (data, line of the checksum list) for each piece of a file.  A piece is at most 1 MiB."""
    position = 0
    for start, end in packs.pieces(segments):
        data = contents.read(start, end)
        yield data, Checksum.of(start, position, data).build()
        position += len(data)


class PackReader:
    """Thread-safe reader of packs.  It reads ahead, so that adjacent files in a pack share one request.

    windows: cache to use, by default a new one.  Verification needs a fresh cache, so that it really reads the target.
    pace: called before each download
    """

    def __init__(self, volume: ArchivedVolume, windows: PackWindows | None = None, pace: Pace = no_pace) -> None:
        self._pace = pace
        self._volume = volume
        self._windows = windows or PackWindows()
        self._lists = ListWindows()
        self._cold = ColdObjects()

    @property
    def target(self) -> Target:
        """The volume's current target."""
        return self._volume.target

    @contextmanager
    def open(self, record: CopyRecord, outline: bytes = b"") -> Iterator[StoredCopy]:
        """Open the copy that `record` points to, for use by a single thread.  Raises BadCopy and TargetError.

        outline: an earlier result of `StoredCopy.outline`; with it, only the needed parts of the list are fetched
        """

        def fetch(start: int, end: int) -> bytes:
            return self.read(record.pack, record.offset + start, end - start, keep=record.stored <= PIECE_SIZE)

        slots = (self.target if self._pace is no_pace else self._volume.throttle).read_ahead_slots
        data = ReadAhead(fetch, record.stored, slots)
        with closing(data), SpooledTemporaryFile(PIECE_SIZE) as lines:
            if outline:
                lines.rollover()  # in memory, the sections that are not loaded would take space too
            yield StoredCopy(self, record, data, lines, Outline.parse(outline, record))

    def read(self, pack: str, offset: int, length: int, *, keep: bool = True, is_list: bool = False) -> bytes:
        """Return a range of a pack without verifying it; the result may be short.  Raises BadCopy and TargetError.

        keep: read ahead and cache, because nearby bytes may be needed soon
        is_list: the range belongs to a checksum list
        """
        number, start = divmod(offset, packs.OBJECT_SIZE)
        count = min(length, packs.OBJECT_SIZE - start)
        windows = self._lists if is_list else self._windows
        try:
            data = windows.read(packs.object_name(pack, number), start, start + count, self._get, keep=keep)
        except DamagedObject as error:
            raise BadCopy(f"its copy is damaged: {error}") from error
        if count < length:  # the range continues in the next object
            data += self.read(pack, offset + count, length - count, keep=keep, is_list=is_list)
        return data

    def forget(self, pack: str = "") -> None:
        """Drop the cached data of one pack, or of all packs by default."""
        for windows in self._windows, self._lists:
            windows.forget(pack and packs.object_name(pack, 0))

    def cold_objects(self, record: CopyRecord) -> Iterator[str]:
        """Yield the objects of a copy that must be thawed.  Raises BadCopy if data is missing, and TargetError."""
        for number, name in enumerate(record.objects(), record.offset // packs.OBJECT_SIZE):
            try:
                with suppress(DamagedObject):  # the copy may be elsewhere in the object
                    self._get(name, 0, 1)
            except ColdObject:
                yield name
            except BadCopy:
                # An object that holds only the checksum list is dispensable: the list can be rebuilt.
                if number * packs.OBJECT_SIZE < record.offset + record.stored:
                    raise

    def thaw(self, record: CopyRecord) -> None:
        """Start thawing the cold objects of a copy.  Raises BadCopy if data is missing, and TargetError."""
        for name in self.cold_objects(record):
            self._cold.thaw(self.target, name)

    def _get(self, name: str, start: int, end: int) -> bytes:
        self._cold.check(name)
        self._pace(end - start)
        failures: list[TargetError] = []
        for _ in range(2):
            try:
                return b"".join(self.target.get(name, start, end - start))
            except ColdObject as error:
                self._cold.add(name, error)
                raise
            except DamagedObject:
                raise
            except TargetError as error:
                self.target.check()
                failures.append(error)
        # Declare the copy missing only if both attempts say so.  A share may have been unmounted for just one request.
        if other := next((it for it in failures if not isinstance(it, NoSuchObject)), None):
            raise UnreadableObject(f"its copy in {name} cannot be read: {other}", errno.EIO) from other
        raise BadCopy(f"its copy is missing: {self.target.url} has no {name}") from failures[-1]


class StoredCopy:
    """Verified view of a file's copy; implements `FileContents`.

    The constructor and all methods can raise BadCopy and TargetError.

    lines: empty temporary file in which to keep the checksum list
    outline: if given, each section of the list is loaded when it is first needed
    """

    def __init__(
        self, reader: PackReader, record: CopyRecord, data: ReadAhead, lines: IO[bytes], outline: Outline | None
    ) -> None:
        self._reader = reader
        self._record = record
        self.stored = record.stored
        self._data = data
        self._lines = lines
        self._outline = outline
        """None once the whole list has been loaded."""
        self._sections = record.sections()
        self._loaded = set[int]()
        self.is_list_damaged = False
        if outline is None:
            self._load_all()

    def outline(self) -> bytes:
        """Return the encoded outline of the checksum list, or b"" if the list is too short to need one."""
        if len(self._sections) < 2:
            return b""
        if self._outline:
            return self._outline.build(self._record)
        ends = [self._end_of(section[-1]) for section in self._sections]
        self._lines.seek(0)
        digests = [hashlib.sha256(self._lines.read(len(section) * LINE_SIZE)).digest() for section in self._sections]
        return Outline(ends, digests).build(self._record)

    def read_ahead_to(self, end: int) -> None:
        """Announce that the next reads are sequential, and stop at the file offset `end`."""
        piece = next(self._between(end - 1, self._record.size), None)
        if piece is None:
            self._data.limit_to(self._record.stored)
        else:
            self._data.limit_to(piece.position + (piece.length if piece.offset < end else 0))

    def segments(self) -> list[Segment]:
        """Return the byte ranges that contain data, in ascending order."""
        return packs.joined((it.offset, it.offset + it.length) for it in self._between(0, self._record.size))

    def holes(self, start: int, end: int) -> Iterator[Segment]:
        """Yield the holes within a block-aligned byte range."""
        for piece in self._between(start, end):
            if start < piece.offset:
                yield start, piece.offset
            start = packs.whole_blocks(piece.offset + piece.length)
        if start < end:
            yield start, end

    def read(self, start: int, end: int) -> bytes:
        """Return a byte range of the file.  Holes and bytes past EOF read as zeros."""
        parts = []
        at = start
        for piece in self._between(start, end):
            data = self._checked(partial(self._fetch, piece))
            hole_size = max(piece.offset - at, 0)
            skipped = max(at - piece.offset, 0)
            parts.append(bytes(hole_size))
            parts.append(data[skipped : end - piece.offset])
            at = min(piece.offset + piece.length, end)
        return b"".join(filter(None, [*parts, bytes(end - at)]))

    def verify(self) -> None:
        """Read and check all data."""
        if self.is_list_damaged:
            return  # rebuilding the list already read and checked all data
        for piece in self._between(0, self._record.size):
            self._checked(partial(self._fetch, piece))

    def _between(self, start: int, end: int) -> Iterator[Checksum]:
        numbers = range(self._record.pieces)
        searched = numbers
        if self._outline:
            searched = self._sections[min(bisect_right(self._outline.ends, start), len(self._sections) - 1)]
        first = searched.start + bisect_right(searched, start, key=self._end_of)
        for piece in map(self._line, numbers[first:]):
            if piece.offset >= end:
                return
            yield piece

    def _end_of(self, number: int) -> int:
        piece = self._line(number)
        return piece.offset + piece.length

    def _line(self, number: int) -> Checksum:
        if self._outline and not self._load_section(self._outline, number // len(self._sections[0])):
            self._load_all()
        self._lines.seek(number * LINE_SIZE)
        return Checksum.parse(self._lines.read(LINE_SIZE))

    def _fetch(self, piece: Checksum) -> bytes | None:
        data = self._data.read(piece.position, piece.position + piece.length)
        return data if Checksum.of(piece.offset, piece.position, data) == piece else None

    def _load_section(self, outline: Outline, index: int) -> bool:
        """Load a section of the checksum list if necessary.  Return False if it is damaged, truncated or missing."""
        if index not in self._loaded:
            section = self._sections[index]
            with suppress(BadCopy):
                lines = b"".join(self._stored_lines(section))
                if hashlib.sha256(lines).digest() == outline.digests[index]:
                    self._lines.seek(section.start * LINE_SIZE)
                    self._lines.write(lines)
                    self._loaded.add(index)
        return index in self._loaded

    def _load_all(self) -> None:
        record = self._record
        self._loaded.clear()  # if this fails, it leaves unverified lines behind
        # A small file without holes has a one-line checksum list.  Computing it from the data saves a request.
        is_single_piece = record.stored == record.size and record.size <= PIECE_SIZE
        if not is_single_piece:
            self.is_list_damaged = not self._load_list()
        if self.is_list_damaged or is_single_piece:
            self._data.limit_to(record.stored)
            self._checked(lambda: self._accept(self._rebuilt_list()))
        self._outline = None

    def _load_list(self) -> bool:
        """Load the checksum list from the pack.  Return False if it is damaged, truncated or missing."""
        with suppress(BadCopy):
            return self._checked(lambda: self._accept(self._stored_lines(range(self._record.pieces))))
        return False

    def _stored_lines(self, numbers: range) -> Iterator[bytes]:
        record = self._record
        for start, end in packs.pieces([(numbers.start * LINE_SIZE, numbers.stop * LINE_SIZE)]):
            yield self._reader.read(record.pack, record.list_offset + start, end - start, is_list=True)

    def _rebuilt_list(self) -> Iterator[bytes]:
        record = self._record
        position = 0
        segments = [(0, record.size)] if record.stored == record.size else self._sparse_map()
        # The copy may be the first part of a later one, which was made after the file had been extended.
        for start, end in packs.pieces((start, min(end, record.size)) for start, end in segments):
            data = self._data.read(position, position + end - start)
            if len(data) != end - start:
                return
            yield Checksum.of(start, position, data).build()
            position += len(data)

    def _sparse_map(self) -> list[Segment]:
        """Return the data ranges from the tar sparse map that precedes the data, or [] if the map is damaged."""
        record = self._record
        parts = list[bytes]()
        for end in range(record.offset, 0, -PIECE_SIZE):
            start = max(end - PIECE_SIZE, 0)
            data = self._reader.read(record.pack, start, end - start, keep=False)
            parts.append(packs.sparse_map_tail(data))
            if len(parts[-1]) != end - start:
                break
        return packs.parse_sparse_map(b"".join(reversed(parts)))

    def _accept(self, lines: Iterable[bytes]) -> bool:
        """Save a checksum list in the temporary file, and return True if it matches the record's digest."""
        digest = hashlib.sha256()
        self._lines.seek(0)
        for some in lines:
            digest.update(some)
            self._lines.write(some)
        return digest.hexdigest() == self._record.digest

    def _checked[Result](self, fetch: Callable[[], Result | None]) -> Result:
        """Call `fetch` until it succeeds, dropping cached data after each failure.  Raises BadCopy after `ATTEMPTS`."""
        for _ in range(ATTEMPTS):
            if found := fetch():
                return found
            self._data.forget()
            self._reader.forget(self._record.pack)
        self._reader.target.check()
        raise BadCopy(f"its copy is damaged: {self._reader.target.url}/{self._record.objects()[0]} is corrupt")
