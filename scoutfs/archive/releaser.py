"""Release of files, and checks of their copies.

No version is trusted: a kernel mount that loses power, and STAGE, change bytes without it.  Nor is a copy that was good
when it was made: until the release, a bad one can still be replaced.
"""

from __future__ import annotations

import errno
import hashlib
import logging
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import NoReturn

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive import catalog, marks, packs
from scoutfs.archive.contents import NO_COPY, BadCopy, FileChanged, OnlineContents, PackReader, checksummed
from scoutfs.archive.copier import Outcome, Progress
from scoutfs.archive.lock_files import RECORDS
from scoutfs.archive.marks import PIN
from scoutfs.archive.packs import BLOCK_SIZE, CopyRecord
from scoutfs.archive.scanner import FileMarker, skipping_damage
from scoutfs.archive.targets import ColdObject, TargetError, UnreadableObject
from scoutfs.archive.volume import ArchivedVolume
from scoutfs.host.quoting import shell_quoted, shown

TURN = 1.0
"""Seconds after which the freed blocks are committed, and others get the lock."""
SORTED_MAX = 5000

_log = logging.getLogger(__name__)


def release(volume: ArchivedVolume, inos: Iterable[int], progress: Progress = int) -> Iterator[Outcome]:
    """Take files offline whose copies are right; one with a bad copy is queued for a new one.  Raises TargetError."""
    reader = PackReader(volume)
    for batch in catalog.batches(inos, SORTED_MAX):
        rest = in_pack_order(volume, batch)[::-1]
        while rest:
            outcomes: list[Outcome] = []
            with volume.locked(RECORDS):
                catalog.owned_head(volume)
                marker, end = FileMarker(volume), time.monotonic() + TURN
                while rest and time.monotonic() < end:
                    outcomes.append(
                        outcome_of(ino := rest.pop(), partial(_release, volume, marker, reader, ino, progress))
                    )
                volume.sync()
            yield from outcomes


def verify(volume: ArchivedVolume, inos: Iterable[int], progress: Progress = int) -> Iterator[Outcome]:
    """Read the copies of files, and compare them with the online data.  Raises TargetError."""
    reader = PackReader(volume)
    for batch in catalog.batches(inos, SORTED_MAX):
        marker = FileMarker(volume)
        for ino in in_pack_order(volume, batch):
            yield outcome_of(ino, partial(_verify, volume, marker, reader, ino, progress))


def outcome_of(ino: int, work: Callable[[], object]) -> Outcome:
    """Return the outcome of the work on a file.  Raises a TargetError that concerns all files."""
    try:
        work()
    except ScoutfsError as error:
        if isinstance(error, TargetError) and not isinstance(error, ColdObject | UnreadableObject):
            raise
        return ino, error
    return ino, None


def in_pack_order(volume: ArchivedVolume, inos: Iterable[int]) -> list[int]:
    """Return files in the order of their copies."""

    def place(ino: int) -> tuple[str, int]:
        with skipping_damage(volume, ino):
            if (file := volume.describe(ino)) and (record := marks.current_record(file, volume.policy)):
                return record.pack, record.offset
        return "", 0

    return sorted(dict.fromkeys(inos), key=place)


def _release(volume: ArchivedVolume, marker: FileMarker, reader: PackReader, ino: int, progress: Progress) -> None:
    if (file := volume.describe(ino, lasting=True)) is None:
        raise FileChanged
    try:
        if rule := marker.rule(file):
            holder = shell_quoted(os.fsencode(volume.name) + b"/" + marker.rule_holder(file)).decode()
            advice = f"to undo that, run scoutfs archive {rule.decode()} --remove {holder}"
            raise ScoutfsError(f"it is {'pinned' if rule == PIN else 'skipped'}: {advice}", errno.EPERM)
        if not file.inode.size or (file.inode.offline_blocks and not file.inode.online_blocks):
            return
        if (record := marks.current_record(file, volume.policy)) is None:
            raise FileChanged
        try:
            _compare(volume, reader, file, record)
        except ColdObject:
            if file.inode.offline_blocks:
                raise
            list(reader.cold_objects(record))  # it was read back when it was made, and still exists
        volume.release(ino, 0, packs.whole_blocks(file.inode.size), file.inode.data_version)
        progress(file.inode.online_blocks * BLOCK_SIZE)
    except BadCopy as error:
        _reject(volume, marker, file, error)
    finally:
        marker.mark(volume.describe(ino) or file)


def _verify(volume: ArchivedVolume, marker: FileMarker, reader: PackReader, ino: int, progress: Progress) -> None:
    if (file := volume.describe(ino, lasting=True)) is None:
        return
    try:
        if record := marks.current_record(file, volume.policy):
            _compare(volume, reader, file, record)
            marker.mark(file, {marks.FAILURE: None})
            progress(record.stored)
        elif file.inode.offline_blocks:
            raise BadCopy(NO_COPY)
    except BadCopy as error:
        with volume.locked(RECORDS):
            _reject(volume, marker, file, error)


def _compare(volume: ArchivedVolume, reader: PackReader, file: Description, record: CopyRecord) -> None:
    """Raise BadCopy unless the copy is intact and has the online bytes.

    Raises ColdObject for an online file only if that has the checksums of its record.
    """
    differs, is_online = (
        BadCopy("its copy has the same data version but different contents"),
        not file.inode.offline_blocks,
    )
    with closing(OnlineContents(volume, file.inode)) as online:
        segments, digest = online.segments(), hashlib.sha256()
        for _, line in checksummed(online, segments) if is_online else ():
            digest.update(line)
        is_same = is_online and digest.hexdigest() == record.digest
        try:
            with reader.open(record) as copy:
                copy.verify()
                # the checksums differ too if zeros have taken the place of a hole
                doubtful = [] if is_same else packs.joined(sorted(segments + (copy.segments() if is_online else [])))
                if any(online.read(*piece) != copy.read(*piece) for piece in packs.pieces(doubtful)):
                    raise differs
        except UnreadableObject as error:
            raise BadCopy(str(error)) from error
        except ColdObject as error:
            if is_online and not is_same:
                raise differs from error
            raise


def _reject(volume: ArchivedVolume, marker: FileMarker, file: Description, error: BadCopy) -> NoReturn:
    """Drop the record of an online file, or mark an offline one as lost; the caller holds `RECORDS`."""
    now = volume.describe(file.inode.ino)
    if not now or len({(it.inode.data_version, it.xattrs.get(marks.RECORD)) for it in (now, file)}) > 1:
        raise FileChanged from error
    if now.inode.offline_blocks:
        marker.mark(now, marks.failed(now, error))
        raise error
    marker.mark(now, {marks.RECORD: None})
    _log.warning("%s/%s: %s; it will be copied again", volume.name, shown(marker.path(now)), error)
    raise BadCopy(f"{error}; the file is online, and will be copied again") from error
