"""Offline files from the catalog: a whole volume, or deleted files.

Users may own the directories in which this works.  So it follows no symbolic link, replaces nothing, and changes only
inodes that it has just made, through their descriptors.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby, takewhile
from typing import NamedTuple

from scoutfs.api import ScoutfsError, parse_rule
from scoutfs.archive import catalog, history, marks
from scoutfs.archive.catalog import CatalogHead
from scoutfs.archive.history import CatalogFile, Names
from scoutfs.archive.lock_files import FOLDER, PACKS
from scoutfs.archive.policy import Policy
from scoutfs.archive.rows import CatalogHeader, CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.targets import MARKER, Target
from scoutfs.archive.volume import ArchivedVolume, open_target

Report = Callable[[Names, str], None]
"""Callback for each path, with its problem or an empty text."""

_ACLS = b"system.posix_acl_access", b"system.posix_acl_default"
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


def restore(volume: ArchivedVolume, url: str, endpoint: str, at: float | None, report: Report) -> int:
    """Fill an empty volume from a target, as of its last catalog or of a time; return the number of names."""
    target = open_target(Policy("", url, endpoint))
    target.archive = target.marker()
    if not target.archive:
        raise ScoutfsError(f"{url} is not an archive: it has no {MARKER}", errno.ENOENT)
    with volume.locked(PACKS):
        if volume.stored_policy or os.listdir(volume.root) != [FOLDER]:
            text = f"{volume.name} has files or an archive: restore needs a new volume from mkfs.scoutfs"
            raise ScoutfsError(text, errno.ENOTEMPTY)
        header = _last_complete(target, at, report)
        volume.root.chmod(0o700)
        volume.set_note("restore", is_incomplete=True)
        volume.set_note("head", **CatalogHead(header.number)._asdict())
        volume.set_policy(Policy.parse(header.policy)._replace(target=url, endpoint_url=endpoint))
        files = history.tree(target, range(header.base, header.number + 1), lambda error: report((), str(error)))
        count = _Builder(volume, report, is_new_volume=True).build(files)
        for rule in header.quota_rules:
            with suppress(ScoutfsError):  # the service may have added the second rule of a limit
                volume.add_quota_rule(parse_rule(rule))
        volume.set_note("restore")
        volume.sync()
    return count


def undelete(volume: ArchivedVolume, places: dict[Names, Names], at: float | None, report: Report) -> int:
    """Bring back files and trees that do not exist; return the number of names.

    places: new path for each old one
    at: take them as they were at that time; by default each as it was last
    """
    target, unseen = volume.target, set(places)

    def chosen() -> Iterator[tuple[Names, CatalogFile]]:
        for names, file in history.tree(target, numbers, lambda error: report((), str(error)), with_deleted=not at):
            if tops := [names[:depth] for depth in range(len(names) + 1) if names[:depth] in places]:
                unseen.difference_update(tops)
                yield places[tops[0]] + names[len(tops[0]) :], file
            elif names in above and stat.S_ISDIR(file.row.mode):
                yield names, file

    above = {old[:depth] for old, new in places.items() if old == new for depth in range(len(old))}
    with volume.locked(PACKS):
        header = _last_complete(target, at, report)
        numbers = range(header.base, header.number + 1) if at else list(catalog.objects(target))
        count = _Builder(volume, report, is_new_volume=False).build(chosen())
        volume.sync()
    for names in unseen:
        report(names, "the catalog has no such file; if it was renamed, or has another link, use --at")
    return count


def _last_complete(target: Target, at: float | None, report: Report) -> CatalogHeader:
    for number, stored in reversed(catalog.objects(target).items()):
        try:
            if (at is None or stored.time <= at) and (header := catalog.read(target, number)[0]).base:
                return header
        except DamagedCatalog as error:
            report((), str(error))
    raise ScoutfsError(f"{target.url} has no complete catalog{' for that time' if at else ''}", errno.ENOENT)


class _Open(NamedTuple):
    """Directory on the present path; `row` has the attributes that it gets when it is left."""

    name: bytes
    fd: int
    row: CatalogRow | None
    rule: bytes


class _Builder:
    """Maker of files in the order of `history.tree`."""

    def __init__(self, volume: ArchivedVolume, report: Report, *, is_new_volume: bool) -> None:
        self._volume, self._report, self._is_new_volume = volume, report, is_new_volume
        self._path = [_Open(b"", os.open(volume.root, os.O_RDONLY), None, b"")]
        self._linked: dict[tuple[str, int], int] = {}
        self._retained: list[int] = []
        self._count = 0

    def build(self, files: Iterable[tuple[Names, CatalogFile]]) -> int:
        """Make the files, and return the number of new names."""
        for names, same in groupby(files, lambda each: each[0]):
            rivals = [file for _, file in same]
            if self._is_new_volume:  # the loser of a name may have been renamed, so it is kept under another one
                rivals.sort(key=lambda file: not stat.S_ISDIR(file.row.mode))
                for file in rivals[1:]:
                    if not (stat.S_ISDIR(file.row.mode) or file.row.lacks_copy):
                        self._try((*names[:-1], b"%s.~%d~" % (names[-1][:230], file.row.ino)), file)
            if any(file.row.lacks_copy and file.number >= rivals[0].number for file in rivals):
                rivals[0] = rivals[0]._replace(row=rivals[0].row._replace(is_current=False))
            self._try(names, rivals[0])
        self._leave(0)
        for ino in self._retained:  # last, because a retained file takes no further link
            self._volume.set_attributes(ino, retention=True)
        return self._count

    def _try(self, names: Names, file: CatalogFile) -> None:
        try:
            if names:
                self._make(names, file)
            elif self._is_new_volume:
                self._path[0] = self._path[0]._replace(row=file.row, rule=file.row.attributes().get(marks.RULE, b""))
        except (OSError, ScoutfsError) as error:
            self._volume.refresh()  # fails if the fault is not that of this file
            if error.errno != errno.EEXIST:
                self._report(names, getattr(error, "strerror", None) or str(error))

    def _make(self, names: Names, file: CatalogFile) -> None:
        row, name = file.row, names[-1]
        common = list(takewhile(lambda pair: pair[0] == pair[1].name, zip(names[:-1], self._path[1:])))
        self._leave(len(common) + 1)
        for missing in names[len(common) : -1]:
            self._enter(missing, None)
        parent, problem = self._path[-1], "only 1 MiB of its user attributes was archived" * row.lacks_xattrs
        if stat.S_ISDIR(row.mode):
            if self._enter(name, row):
                self._count += 1
                is_skipped = row.attributes().get(marks.RULE) == marks.SKIP
                self._report(
                    names, "it was skipped: only files that had a copy are restored" if is_skipped else problem
                )
            return
        if not self._is_new_volume and os.access(name, os.F_OK, dir_fd=parent.fd, follow_symlinks=False):
            return
        if stat.S_ISREG(row.mode) and row.size and not row.is_current:
            if row.attributes().get(marks.RULE, parent.rule) == marks.SKIP:
                return
            if row.copy is None or row.copy.archive != self._volume.policy.archive:
                raise ScoutfsError("not restored: it had no copy", errno.ENODATA)
            row, problem = row._replace(size=row.copy.size, mtime=row.copy.mtime), "restored from an earlier version"
        if ino := self._linked.get((file.volume, row.ino)):
            with _closed(self._volume.open(ino, os.O_PATH)) as fd:
                os.link(_path_of(fd), name, dst_dir_fd=parent.fd)
        else:
            ino = (self._regular if stat.S_ISREG(row.mode) else self._special)(parent.fd, name, row)
            if len(row.names) > 1:
                self._linked[file.volume, row.ino] = ino
            self._retained += [ino] * row.retention
        self._count += 1
        self._report(names, problem)

    def _regular(self, parent: int, name: bytes, row: CatalogRow) -> int:
        with _closed(os.open(".", os.O_WRONLY | os.O_TMPFILE, 0o600, dir_fd=parent)) as fd:
            ino = os.fstat(fd).st_ino
            if row.size and (record := row.copy):
                self._volume.set_attributes(ino, size=row.size, data_version=record.version, size_offline=True)
                new = self._volume.describe(ino)
                record = record.bound(self._volume.fsid, new.inode) if new else record
                self._volume.set_hidden(ino, {marks.RECORD: record.build()})
            self._apply(fd, row)
            os.link(_path_of(fd), name, dst_dir_fd=parent)
        return ino

    def _special(self, parent: int, name: bytes, row: CatalogRow) -> int:
        if stat.S_ISLNK(row.mode):
            os.symlink(to_bytes(row.target), name, dir_fd=parent)
        else:
            os.mknod(name, stat.S_IFMT(row.mode), row.rdev, dir_fd=parent)
        with _closed(os.open(name, os.O_PATH | os.O_NOFOLLOW, dir_fd=parent)) as fd:
            if not _is_new(fd, row):
                raise ScoutfsError("it was replaced concurrently", errno.ESTALE)
            return self._apply(fd, row)

    def _enter(self, name: bytes, row: CatalogRow | None) -> bool:
        """Open a directory below the present one; return True if it was made."""
        parent = self._path[-1]
        rule = row.attributes().get(marks.RULE, parent.rule) if row else parent.rule
        with suppress(FileExistsError):
            os.mkdir(name, 0 if row else 0o700, dir_fd=parent.fd)
        fd = os.open(name, _DIRECTORY, dir_fd=parent.fd)
        self._path.append(_Open(name, fd, row if row and _is_new(fd, row) else None, rule))
        return self._path[-1].row is not None

    def _leave(self, depth: int) -> None:
        while len(self._path) > depth:
            _, fd, row, _ = self._path.pop()
            with _closed(fd):
                if row:
                    self._apply(fd, row)

    def _apply(self, fd: int, row: CatalogRow) -> int:
        """Set the attributes of a new inode, and return its number."""
        path, ino = _path_of(fd), os.fstat(fd).st_ino
        if not (self._is_new_volume or stat.S_ISLNK(row.mode)):
            for inherited in set(map(os.fsencode, os.listxattr(path))).intersection(_ACLS):
                os.removexattr(path, inherited)
        os.chown(path, row.uid, row.gid)
        for name, value in row.attributes().items():
            os.setxattr(path, name, value)
        if not stat.S_ISLNK(row.mode):
            os.chmod(path, stat.S_IMODE(row.mode))
        os.utime(path, ns=(row.atime, row.mtime))
        self._volume.set_attributes(ino, crtime=row.crtime, project_id=row.project)
        return ino


def _is_new(fd: int, row: CatalogRow) -> bool:
    """Return True for an inode of root without permissions, as this run or an interrupted one has made it."""
    found, mode = os.fstat(fd), stat.S_IFMT(row.mode) | 0o777 * stat.S_ISLNK(row.mode)
    return (found.st_uid, found.st_mode & ~stat.S_ISGID) == (0, mode)


def _path_of(fd: int) -> str:
    return f"/proc/self/fd/{fd}"


@contextmanager
def _closed(fd: int) -> Iterator[int]:
    try:
        yield fd
    finally:
        os.close(fd)
