"""Comparison of a directory in the catalog with what the volume has at its path now."""

import errno
import os
import stat
from collections.abc import Iterable, Iterator
from enum import StrEnum
from functools import cache
from typing import NamedTuple

from scoutfs.archive.catalog.history import Cutoff, Names, TreeEntry
from scoutfs.archive.catalog.rows import CatalogRow
from scoutfs.archive.catalog.timeline import Timeline
from scoutfs.archive.restore.builder import PATH_MAX, PackSizes, Report


class FileFate(StrEnum):
    """Fate of a file.  EARLIER: it was deleted before the last removal, so `undelete` leaves it out."""

    SAME = "same"
    CHANGED = "changed"
    DELETED = "deleted"
    EARLIER = "deleted-earlier"


class FileVersion(NamedTuple):
    """One version of a file.  `number` is a catalog object that lists it, and `time` is that object's time."""

    number: int
    time: int
    size: int
    has_copy: bool


class PastFile(NamedTuple):
    """Entry of a directory's listing, with the last catalog object in which it had this path."""

    names: Names
    version: FileVersion
    fate: FileFate


def compared(
    root: bytes,
    above: Names,
    entries: Iterable[TreeEntry],
    cutoff: Cutoff,
    timeline: Timeline,
    packs: PackSizes,
    report: Report,
) -> Iterator[PastFile]:
    """Compare a walk of entries of the directory `above` with the volume at `root`.  Raises OSError and TargetError."""
    time_of = cache(timeline.time_of)
    names = list(above)
    present = 0  # the number of leading `names` that are directories on the volume, and not symbolic links to any
    while present < len(above) and stat.S_ISDIR(_mode(_found(os.path.join(root, *above[: present + 1])))):
        present += 1
    for entry in entries:
        if entry.depth > len(names) + 1:  # below a path that is too long
            continue
        if entry.problem and entry.file is None:
            report((*names[: entry.depth - 1], entry.name), entry.problem)
            continue
        names[entry.depth - 1 :] = [entry.name]
        path = os.path.join(root, *names)
        if len(path) >= PATH_MAX:
            report(tuple(names), os.strerror(errno.ENAMETOOLONG))
            names.pop()
            continue
        found = _found(path) if present >= entry.depth - 1 else None
        present = entry.depth if stat.S_ISDIR(_mode(found)) else min(present, entry.depth - 1)
        if entry.file and entry.claim:
            row, number = entry.file.row, entry.claim.number
            has_copy = not row.has_contents or bool(
                row.is_current and (record := row.copy) and not packs.problem(record)
            )
            fate = _fate(row, found, is_earlier=cutoff.excludes(entry.claim))
            yield PastFile(tuple(names), FileVersion(number, time_of(number), row.size, has_copy), fate)


def _fate(row: CatalogRow, found: os.stat_result | None, *, is_earlier: bool) -> FileFate:
    if found is None:
        return FileFate.EARLIER if is_earlier else FileFate.DELETED
    if stat.S_IFMT(row.mode) != stat.S_IFMT(found.st_mode):
        return FileFate.CHANGED
    has_same_size = not stat.S_ISREG(row.mode) or row.size == found.st_size
    is_same = stat.S_ISDIR(row.mode) or (has_same_size and row.mtime == found.st_mtime_ns)
    return FileFate.SAME if is_same else FileFate.CHANGED


def _found(path: bytes) -> os.stat_result | None:
    try:
        return os.lstat(path)
    except FileNotFoundError:
        return None


def _mode(found: os.stat_result | None) -> int:
    return found.st_mode if found else 0
