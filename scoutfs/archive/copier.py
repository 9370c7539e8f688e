"""Copies of files: written to a pack, read back, put into the catalog, and only then recorded."""

from __future__ import annotations

import errno
import hashlib
import json
import secrets
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, suppress
from itertools import count
from tempfile import SpooledTemporaryFile
from typing import IO

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import catalog, marks, packs
from scoutfs.archive.contents import FileChanged, FileContents, OnlineContents, PackReader, checksummed
from scoutfs.archive.lock_files import PACKS, RECORDS
from scoutfs.archive.marks import ArchiveState
from scoutfs.archive.packs import BLOCK_SIZE, LINE_SIZE, PIECE_SIZE, CopyRecord
from scoutfs.archive.rows import CatalogRow, to_text
from scoutfs.archive.scanner import FileMarker, skipping_damage
from scoutfs.archive.targets import ObjectExists, Target, TargetError
from scoutfs.archive.volume import GONE, ArchivedVolume

PACK_SIZE, FILES_MAX = 256 << 20, 5000
"""Bytes and files after which a pack is closed.  A larger file has a pack of its own."""

Outcome = tuple[int, ScoutfsError | None]
"""Inode number of a file, and the reason if the work on it has failed."""
Progress = Callable[[int], object]
"""Callback with a number of bytes that are done."""


def copy(
    volume: ArchivedVolume, inos: Iterable[int], progress: Progress = int, *, repack: bool = False
) -> Iterator[list[Outcome]]:
    """Copy those of the files that need it; yield the outcomes of each pack.  Raises TargetError.

    repack: move the present copies to new packs instead
    """
    for batch in catalog.batches(inos, FILES_MAX):
        rest = list(dict.fromkeys(batch))[::-1]
        while rest:
            with volume.locked(PACKS), SpooledTemporaryFile(PIECE_SIZE) as lists:
                with volume.locked(RECORDS):
                    if not catalog.owned_head(volume).base:
                        raise TargetError(
                            "the first catalog is not complete yet: is scoutfs-archive running?", errno.EAGAIN
                        )
                pack = _Pack(volume, lists, progress, repack)
                with suppress(_Abandoned), closing(pack.stream(rest)) as stream:
                    _upload(volume.target, pack.name, stream)
                    pack.record()
                volume.sync()
            yield list(pack.outcomes.items())


class _Abandoned(Exception):
    """The only file of a pack has failed."""


class _Pack:
    """Pack that is being written; `lists` takes the contents of its last member."""

    def __init__(self, volume: ArchivedVolume, lists: IO[bytes], progress: Progress, repack: bool) -> None:
        self.name = secrets.token_hex(16)
        self.outcomes: dict[int, ScoutfsError | None] = {}
        self._volume, self._lists, self._progress, self._marker = volume, lists, progress, FileMarker(volume)
        self._old_packs = PackReader(volume) if repack else None
        self._records: dict[int, CopyRecord] = {}
        self._size = 0

    def stream(self, inos: list[int]) -> Generator[bytes]:
        """Yield the bytes of the pack, none if it stays empty; its files are taken from the end of `inos`."""
        while inos and self._size < PACK_SIZE:
            ino, file = inos.pop(), None
            try:
                if (file := self._volume.describe(ino, lasting=True)) is None or not file.inode.nlink:
                    raise FileChanged
                if self._size and (file.inode.online_blocks + file.inode.offline_blocks) * BLOCK_SIZE > PACK_SIZE:
                    inos.append(ino)
                    break
                self.outcomes[ino] = None
                if source := self._source(file):
                    with source as contents:
                        yield from self._member(file, contents)
                else:
                    self._marker.mark(file)
            except TargetError:
                raise
            except ScoutfsError as error:
                self.outcomes[ino] = error
                if file and error.errno not in GONE:
                    self._marker.mark(file, marks.failed(file, error))
                if self._size and not self._records:
                    raise _Abandoned from error
        if self._size:
            yield (header := packs.lists_header(self.name, size := self._lists.tell()))
            self._size += len(header)
            self._lists.seek(0)
            yield from iter(lambda: self._lists.read(PIECE_SIZE), b"")
            yield packs.padding(size) + packs.END

    def record(self) -> None:
        """Give the files that are unchanged their rows, and then their records."""
        volume, unchanged = self._volume, list[tuple[Description, dict[bytes, bytes | None]]]()

        def new_rows() -> Iterator[CatalogRow]:
            parents = set[int]()
            for ino, record in self._records.items():
                self.outcomes[ino] = FileChanged()
                with skipping_damage(volume, ino):
                    file = volume.describe(ino)
                    if file and file.inode.data_version == record.version and self._is_wanted(file):
                        value = record._replace(list_offset=self._size + record.list_offset).build()
                        yield CatalogRow.of(file._replace(xattrs=file.xattrs | {marks.RECORD: value}), volume.policy)
                        own = {name: value for name, value in file.xattrs.items() if marks.is_own(name)}
                        unchanged.append((file._replace(xattrs=own), {marks.RECORD: value, marks.FAILURE: None}))
                        parents |= {parent for parent, _ in file.names}
            above = {ino for parent in parents for ino, _ in self._marker.above(parent)}
            for ino in above:
                if directory := volume.describe(ino, committed=True) or volume.describe(ino):
                    yield CatalogRow.of(directory, volume.policy)

        if self._records:
            with volume.locked(RECORDS):
                catalog.append(volume, new_rows())
                self.outcomes |= {file.inode.ino: None for file, new in unchanged if self._marker.mark(file, new)}
                volume.sync()

    def _is_wanted(self, file: Description) -> bool:
        if self._old_packs:
            record = marks.current_record(file, self._volume.policy)
            return record is not None and record.size == file.inode.size
        return self._marker.state(file) in (ArchiveState.NEW, ArchiveState.FAILED)

    def _source(self, file: Description) -> AbstractContextManager[FileContents] | None:
        if not self._is_wanted(file):
            return None
        if self._old_packs and (record := marks.current_record(file, self._volume.policy)):
            return self._old_packs.open(record)
        return closing(OnlineContents(self._volume, file.inode))

    def _member(self, file: Description, contents: FileContents) -> Iterator[bytes]:
        inode, path, segments, digest = file.inode, self._marker.path(file), contents.segments(), hashlib.sha256()
        yield (header := packs.file_header(path, inode, segments))
        offset, stored, done = self._size + len(header), sum(end - start for start, end in segments), 0
        self._size = offset + stored + len(packs.padding(stored))
        self._lists.write(f"# {json.dumps(to_text(path))}\n".encode())
        first = self._lists.tell()
        try:
            for number, (data, line) in enumerate(checksummed(contents, segments), 1):
                yield data
                done += len(data)
                digest.update(line)
                self._lists.write(line)
                self._progress(len(data))
                if (
                    not number % 64
                    and (self._volume.describe(inode.ino) or file).inode.data_version != inode.data_version
                ):
                    raise FileChanged
        except ScoutfsError:
            if self._records:  # the header has promised these bytes
                self._lists.write(b"# incomplete\n")
                yield from (bytes(end - start) for start, end in packs.pieces([(offset + done, self._size)]))
            raise
        yield packs.padding(stored)
        place = offset, stored, first, (self._lists.tell() - first) // LINE_SIZE
        identity = inode.size, inode.data_version, inode.data_seq, inode.mtime
        self._records[inode.ino] = CopyRecord(
            self._volume.target.archive, self.name, digest.hexdigest(), *place, *identity
        ).bound(self._volume.fsid, inode)


def _upload(target: Target, pack: str, stream: Iterator[bytes]) -> None:
    """Put a pack, and read each of its objects back.  Raises TargetError."""
    chunks = filter(None, stream)
    chunk = next(chunks, b"")

    def one_object(update: Callable[[bytes], None]) -> Iterator[bytes]:
        nonlocal chunk
        room = packs.OBJECT_SIZE
        while chunk and room:
            update(data := chunk[:room])
            yield data
            chunk, room = chunk[room:] or next(chunks, b""), room - len(data)

    for name in (packs.object_name(pack, number) for number in count()):
        if not chunk:
            return
        written, stored = hashlib.sha256(), hashlib.sha256()
        with suppress(ObjectExists):  # a request was repeated
            target.put(name, one_object(written.update))
        for data in target.get(name):
            stored.update(data)
        if stored.digest() != written.digest():
            with suppress(TargetError):
                target.delete(name)
            raise TargetError(f"{target.url} returned different data than was written", errno.EIO)
