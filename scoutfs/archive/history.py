"""Tree of files that catalog objects describe.  Only the directories are kept in memory."""

from __future__ import annotations

import stat
from collections.abc import Callable, Iterable, Iterator
from itertools import chain, groupby
from typing import NamedTuple

from scoutfs.archive import catalog
from scoutfs.archive.lock_files import ROOT_INO
from scoutfs.archive.rows import CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.targets import Target
from scoutfs.host.sorter import sorted_values

Names = tuple[bytes, ...]
"""Path, as the names from the root on."""


class CatalogFile(NamedTuple):
    """Last row of an inode of a volume, and the number of its object."""

    volume: str
    number: int
    row: CatalogRow
    is_deleted: bool = False


def tree(
    target: Target, numbers: Iterable[int], damaged: Callable[[DamagedCatalog], None], *, with_deleted: bool = False
) -> Iterator[tuple[Names, CatalogFile]]:
    """Yield each path with its inode: directories before their contents, and of equal paths the newest first.

    Rows are from different times, so a directory may be missing, or below itself.  Its files are in lost+found.

    damaged: called for each object that is left out
    with_deleted: include deleted inodes, with their last names; otherwise only a file whose successor has no copy
    """
    parents: dict[tuple[str, int], tuple[int, str]] = {}

    def by_inode() -> Iterator[tuple[bytes, CatalogFile]]:
        for number in numbers:
            try:
                header, found = catalog.read(target, number)
                for row in found:
                    if stat.S_ISDIR(row.mode) and row.names:
                        parents[header.volume, row.ino] = tuple(row.names[0])
                    key = f"{header.volume} {row.ino:020} {number:012}"
                    yield key.encode(), CatalogFile(header.volume, number, row)
            except DamagedCatalog as error:
                damaged(error)

    def path(volume: str, ino: int, name: str) -> Names:
        names, seen = [name], set()
        while ino != ROOT_INO:
            if ino in seen or (volume, ino) not in parents:
                names += [f"#{ino}", "lost+found"]
                break
            seen.add(ino)
            ino, name = parents[volume, ino]
            names.append(name)
        return tuple(map(to_bytes, reversed(names)))

    def by_path() -> Iterator[tuple[bytes, tuple[Names, CatalogFile]]]:
        for _, versions in groupby(sorted_values(by_inode()), lambda file: (file.volume, file.row.ino)):
            file = _latest(versions)
            paths = [()] if file.row.ino == ROOT_INO else [path(file.volume, *name) for name in file.row.names]
            for names in paths:
                # A file without a copy is no reason to leave out the one that it has replaced.
                rank = b"\0\0%d%012d" % (file.row.lacks_copy, 10**12 - file.number)
                yield b"\0".join(names) + rank, (names, file._replace(row=file.row._replace(names=file.row.names[:2])))

    for _, same in groupby(sorted_values(by_path()), lambda each: each[0]):
        rivals = list(same)
        live = [each for each in rivals if with_deleted or not each[1].is_deleted]
        if live and all(file.row.lacks_copy for _, file in live):  # as after a save by rename
            yield from [each for each in rivals if each[1].row.copy and each not in live][:1]
        yield from live


def _latest(versions: Iterator[CatalogFile]) -> CatalogFile:
    """Return the last row with a name, and the newest record: a row may have been read before that was committed."""
    best, file = None, next(versions)
    for later in chain([file], versions):
        file = later if later.row.names or later.row.ino == ROOT_INO else file._replace(is_deleted=True)
        if (record := file.row.copy) and (best is None or record.version >= best.version):
            best = record
    if best and best != file.row.copy:
        return file._replace(row=file.row._replace(record=best.build().decode(), is_current=False))
    return file
