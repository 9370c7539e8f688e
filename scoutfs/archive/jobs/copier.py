"""The copier, which writes files to a pack, adds them to the catalog, and only then stores their copy records.

An upload can take hours, so no other job has to wait for it.  If two copiers pick the same file, the first to finish
wins.
"""

import hashlib
import json
import secrets
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import AbstractContextManager, closing, nullcontext, suppress
from functools import partial
from itertools import count
from tempfile import SpooledTemporaryFile
from typing import IO

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.catalog import catalog, rows
from scoutfs.archive.catalog.catalog import Tenure
from scoutfs.archive.catalog.rows import CatalogRow, to_text
from scoutfs.archive.files import decisions, marks
from scoutfs.archive.files.comparison import DataConflict, mark_finding
from scoutfs.archive.files.contents import BadCopy, FileChanged, FileContents, OnlineContents, PackReader, checksummed
from scoutfs.archive.files.decisions import CopyPurpose
from scoutfs.archive.files.inode_set import InodeSet
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import ArchiveState
from scoutfs.archive.files.scanner import FileMarker, skipping_damage
from scoutfs.archive.files.throttle import Pace, paced
from scoutfs.archive.files.volume import GONE, ArchivedVolume
from scoutfs.archive.jobs import holdings
from scoutfs.archive.targets import packs, retries
from scoutfs.archive.targets.packs import BLOCK_SIZE, LINE_SIZE, PIECE_SIZE, CopyRecord
from scoutfs.archive.targets.targets import LostUpload, ObjectExists, Target, TargetError

PACK_SIZE = 256 << 20
"""Size in bytes at which a pack is closed.  A larger file gets a pack of its own."""
FILES_MAX = 5000
"""Maximum number of files in a pack."""
FEW_DIRECTORIES = 8
"""Number of directory rows that share an object of the catalog with a pack's files.

Users control their number and size, so more of them are written first, in turns, to keep the lock for the files short.
"""
PIECES_PER_CHECK = 64
"""Number of pieces to upload between checks that the file is still unchanged."""

Outcome = tuple[int, ScoutfsError | None]
"""Result of an operation on one file: (inode number, error), where the error is None on success."""
Progress = Callable[[int], object]
"""Callback that receives the number of bytes just processed."""


def no_progress(size: int) -> None:
    """Do nothing.  This is the default `Progress` callback."""


def copy(
    volume: ArchivedVolume,
    inos: Iterable[int],
    progress: Progress = no_progress,
    *,
    purpose: CopyPurpose = CopyPurpose.MISSING,
    claim: Callable[[int], bool] = lambda ino: True,
    tenure_age: float = 0.0,
    pace: Pace | None = None,
) -> Iterator[list[Outcome]]:
    """Copy the files that need a copy, and yield a list of outcomes after each pack.  Raises TargetError.

    claim: called just before each file is read; returns False to leave it out
    tenure_age: see `catalog.proven_tenure`
    pace: by default the volume's throttle
    """
    take = pace or volume.throttle.take

    def write_pack(inos: list[int]) -> list[Outcome]:
        tenure, target = catalog.proven_tenure(volume, tenure_age)
        with SpooledTemporaryFile(PIECE_SIZE) as lists:
            pack = _Pack(volume, lists, progress, purpose, take)
            with volume.uploading(pack.name), suppress(_Abandoned), closing(pack.stream(inos, claim)) as stream:
                pack.stored_size = _upload(target, pack.name, paced(stream, take))
                if purpose is CopyPurpose.REPACK:
                    pack.read_back()
                target.persist(partial(pack.record, tenure), retries.UPLOAD_PATIENCE)
        volume.sync()
        return list(pack.outcomes.items())

    for batch in catalog.batches(inos, FILES_MAX):
        rest = list(dict.fromkeys(batch))[::-1]
        while rest:
            before = rest.copy()
            try:
                outcomes = write_pack(rest)
            except LostUpload:
                rest = before
                outcomes = write_pack(rest)
            yield outcomes


class _Abandoned(Exception):
    """Signal to abort the upload of a pack, because its first and only file failed."""


class _Pack:
    """A pack being written.  `lists` is a temporary file that collects the checksum lists for its last tar member."""

    def __init__(
        self, volume: ArchivedVolume, lists: IO[bytes], progress: Progress, purpose: CopyPurpose, pace: Pace
    ) -> None:
        self.name = secrets.token_hex(16)
        self.stored_size = 0
        """Bytes that it takes on the target, until they have been added to the `holdings`."""
        self._pace = pace
        self.outcomes: dict[int, ScoutfsError | None] = {}
        self._volume = volume
        self._lists = lists
        self._progress = progress
        self._purpose = purpose
        self._marker = FileMarker(volume)
        self._old_packs = PackReader(volume, pace=pace)
        self._records: dict[int, CopyRecord] = {}
        """Records of the files written so far.  Until the pack ends, their `list_offset` is relative to `lists`."""
        self._size = 0
        self._parents = set[int]()
        self._directories = InodeSet()
        """Ancestor directories that `_uncataloged` has already examined."""
        self._row_bytes = 0
        """Total size of the files' names and xattrs.  It is limited because their rows are written under a lock."""

    def stream(self, inos: list[int], claim: Callable[[int], bool]) -> Generator[bytes]:
        """Yield the bytes of the pack, popping files off `inos` until it is full.  An empty pack yields nothing."""
        while inos and self._size < PACK_SIZE and self._row_bytes < rows.BODY_MAX:
            ino = inos.pop()
            if not claim(ino):
                continue
            file = None
            try:
                file = self._volume.describe(ino, lasting=True)
                if file is None or not file.inode.nlink:
                    raise FileChanged
                size = (file.inode.online_blocks + file.inode.offline_blocks) * BLOCK_SIZE
                if self._size and size > PACK_SIZE:
                    inos.append(ino)  # it gets a pack of its own
                    break
                self.outcomes[ino] = None
                if self._is_wanted(file):
                    with self._source(file) as contents:
                        yield from self._member(file, contents)
                else:
                    self._pass_over(file)
            except TargetError:
                raise
            except ScoutfsError as error:
                self.outcomes[ino] = error
                if file:
                    self._mark_failure(file, error)
                if self._size and not self._records:
                    raise _Abandoned from error
        if self._size:
            yield from self._last_member()

    def read_back(self) -> None:
        """Verify the new copies, and drop the bad ones.  The copies that they replace may be the only other ones."""
        reader = PackReader(self._volume, pace=self._pace)
        for ino, record in list(self._records.items()):
            try:
                with reader.open(record) as contents:
                    contents.verify()
            except BadCopy as error:
                self.outcomes[ino] = error
                del self._records[ino]

    def record(self, tenure: Tenure) -> None:
        """Add the files that are still unchanged to the catalog, then store their copy records on the volume."""
        if not self._records:
            return
        volume = self._volume
        self._directories = InodeSet()  # an earlier attempt may have failed before it wrote their rows
        directories = self._uncataloged(self._parents)
        if len(directories) > FEW_DIRECTORIES:
            catalog.append_in_turns(volume, directories)
        else:
            self._directories = InodeSet()
        with volume.locked(RECORDS):
            catalog.check_tenure(volume, tenure)
            if self.stored_size:
                holdings.add_pack(volume, self.stored_size, sum(it.stored for it in self._records.values()))
                self.stored_size = 0
            accepted: list[tuple[Description, CopyRecord]] = []
            catalog.append(volume, self._rows(accepted.append))
            for file, record in accepted:
                if self._marker.mark(file, {**marks.recorded(record), marks.FAILURE: None, marks.CONFLICT: None}):
                    self.outcomes[file.inode.ino] = None
            volume.sync()

    def _rows(self, accept: Callable[[tuple[Description, CopyRecord]], None]) -> Iterator[CatalogRow]:
        """Yield catalog rows for the uploaded files that are unchanged and still need a copy, and for their ancestors.

        accept: called with (file, record) for each such file
        """
        volume = self._volume
        parents = set[int]()
        for ino, record in self._records.items():
            self.outcomes[ino] = FileChanged()
            with skipping_damage(volume, ino):
                file = volume.describe(ino)
                if file is None or file.inode.data_version != record.version:
                    continue
                if not self._is_wanted(file) or not self._may_replace(file, record.digest):
                    if self._marker.state(file) in (ArchiveState.COPIED, ArchiveState.OFFLINE):
                        self.outcomes[ino] = None  # another copier was faster
                    continue
                yield CatalogRow.of(file._replace(xattrs=file.xattrs | marks.recorded(record)), volume.policy)
                own = {name: value for name, value in file.xattrs.items() if marks.is_own(name)}
                accept((file._replace(xattrs=own), record))
                parents.update(parent for parent, _ in file.names)
        for ino in self._uncataloged(parents):
            if directory := volume.describe(ino, committed=True) or volume.describe(ino):
                yield CatalogRow.of(directory, volume.policy)

    def _uncataloged(self, parents: Iterable[int]) -> list[int]:
        """Return the directories among `parents` and their ancestors that may not be in the catalog yet.

        Directories that an earlier call examined are left out.
        """
        cataloged = catalog.cataloged_seq(self._volume)
        found = []
        for parent in parents:
            for ino, directory in self._marker.above(parent):
                if ino in self._directories:
                    break
                self._directories.add(ino)
                if directory.meta_seq > cataloged:
                    found.append(ino)
        return found

    def _is_wanted(self, file: Description) -> bool:
        return decisions.wants_copy(file, self._volume.policy, self._marker.rule(file), self._purpose)

    def _may_replace(self, file: Description, digest: str) -> bool:
        return decisions.may_replace_record(file, self._volume.policy, digest)

    def _pass_over(self, file: Description) -> None:
        self._marker.mark(file)
        if self._marker.state(file) is ArchiveState.CONFLICT:
            self.outcomes[file.inode.ino] = DataConflict(marks.conflict(file))

    def _mark_failure(self, file: Description, error: ScoutfsError) -> None:
        if isinstance(error, BadCopy | DataConflict):
            with suppress(FileChanged), self._volume.locked(RECORDS):
                mark_finding(self._volume, file, error)
        elif error.errno not in GONE and self._marker.state(file) in (ArchiveState.NEW, ArchiveState.FAILED):
            self._marker.mark(file, marks.failed(file, error))

    def _source(self, file: Description) -> AbstractContextManager[FileContents]:
        record = marks.current_record(file, self._volume.policy)
        if record and self._purpose is CopyPurpose.REPACK:
            return self._old_packs.open(record)
        return nullcontext(OnlineContents(self._volume, file.inode))

    def _member(self, file: Description, contents: FileContents) -> Iterator[bytes]:
        inode = file.inode
        path = self._marker.path(file)
        segments = contents.segments()
        header = packs.file_header(path, inode, segments)
        yield header
        offset = self._size + len(header)
        stored = sum(end - start for start, end in segments)
        self._size = offset + stored + len(packs.padding(stored))
        old = marks.current_record(file, self._volume.policy)
        copy_id = old.identity if old else secrets.token_hex(8)
        self._lists.write(f"# {json.dumps(to_text(path))} {copy_id}\n".encode())
        list_offset = self._lists.tell()
        digest = hashlib.sha256()
        done = 0
        try:
            for number, (data, line) in enumerate(checksummed(contents, segments), 1):
                yield data
                done += len(data)
                digest.update(line)
                self._lists.write(line)
                self._progress(len(data))
                if not number % PIECES_PER_CHECK:
                    self._check_version(file)
            if not self._may_replace(file, digest.hexdigest()):
                raise DataConflict
        except ScoutfsError:
            if self._records:  # save the earlier files: pad this member to the size that its header announced
                self._lists.write(b"# incomplete\n")
                yield from (bytes(end - start) for start, end in packs.pieces([(offset + done, self._size)]))
            raise
        yield packs.padding(stored)
        self._row_bytes += sum(len(name) + len(value) for name, value in file.xattrs.items())
        self._row_bytes += sum(len(name) for _, name in file.names)
        self._parents.update(parent for parent, _ in file.names)
        self._records[inode.ino] = CopyRecord(
            archive=self._volume.policy.archive,
            pack=self.name,
            digest=digest.hexdigest(),
            offset=offset,
            stored=stored,
            list_offset=list_offset,
            pieces=(self._lists.tell() - list_offset) // LINE_SIZE,
            size=inode.size,
            version=inode.data_version,
            data_seq=inode.data_seq,
            mtime=inode.mtime,
            fsid=self._volume.fsid,
            ino=inode.ino,
            copy_id=copy_id,
        )

    def _check_version(self, file: Description) -> None:
        now = self._volume.describe(file.inode.ino)
        if now is None or now.inode.data_version != file.inode.data_version:
            raise FileChanged

    def _last_member(self) -> Iterator[bytes]:
        size = self._lists.tell()
        header = packs.lists_header(self.name, size)
        yield header
        self._size += len(header)
        for ino, record in self._records.items():
            self._records[ino] = record._replace(list_offset=self._size + record.list_offset)
        self._lists.seek(0)
        yield from iter(lambda: self._lists.read(PIECE_SIZE), b"")
        yield packs.padding(size) + packs.END


def _upload(target: Target, pack: str, stream: Iterator[bytes]) -> int:
    """Upload a pack in objects of `OBJECT_SIZE`, and return the bytes that they take.  Raises TargetError.

    The target verifies each write.
    """
    stored = 0
    chunks = filter(None, stream)
    chunk = next(chunks, b"")

    def one_object() -> Iterator[bytes]:
        nonlocal chunk, stored
        room = packs.OBJECT_SIZE
        while chunk and room:
            data = chunk[:room]
            yield data
            chunk = chunk[room:]
            if not chunk:
                chunk = next(chunks, b"")
            room -= len(data)
        stored += target.stored_size(packs.OBJECT_SIZE - room)

    for number in count():
        if not chunk:
            break
        with suppress(ObjectExists):  # a retried request finds the object from its first attempt
            target.put(packs.object_name(pack, number), one_object(), retries.UPLOAD_PATIENCE)
    return stored
