"""Directory trees as projects, for `scoutfs quota set --directory` (spec 08 §5).

The owner of a tree may change it meanwhile.  So the walk goes by inode numbers, and never resolves a path.  It gives
a directory the project, which has its limit already, and then lists it.  From then on `check_project` lets no inode of
another project get a name there, not even by a rename within the directory.  So one listing finds all of them.

That order fails for a directory that has the project from an earlier walk: it can move, with contents that lack the
project, into a directory that has been listed.  A later walk therefore also checks that no directory has changed.
"""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from scoutfs.api import Description, MountedVolume, QuotaSource, ScoutfsError, limited_owner
from scoutfs.archive.lock_files import begin_lock_group
from scoutfs.archive.new_inodes import closing_fd
from scoutfs.archive.quotas import own_rules
from scoutfs.archive.scanner import Ancestry
from scoutfs.archive.volume import GONE

TOP = b"scoutfs.hide.quota.project"
"""Attribute of the top directory of a tree, with its project.  A directory that was moved out has only the project."""
MIXED = b"scoutfs.hide.quota.mixed"
"""Attribute of a top directory below which a directory of the project may contain inodes of another."""
ALTERNATIVE = 1 << 48
"""Step to the next project number if one is taken: a restore keeps the projects, but not the inode numbers."""
ROUNDS_MAX = 10
"""Number of times that a repeated walk returns to directories that have changed."""

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


def find_directory(root: Path, names: Sequence[bytes], *, create: bool) -> tuple[int, int]:
    """Return the inode numbers of a directory below the root and of its parent.  No symbolic link is followed.

    create: make the directory if it is missing, in a lock group of its own

    Raises OSError, and ScoutfsError if another filesystem is mounted on the way.
    """
    with _opened(root, names[:-1]) as parent:
        if create and not os.access(names[-1], os.F_OK, dir_fd=parent, follow_symlinks=False):
            begin_lock_group(root)
            with suppress(FileExistsError):
                os.mkdir(names[-1], dir_fd=parent)
            begin_lock_group(root)
        with closing_fd(os.open(names[-1], _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as fd:
            found, above = os.fstat(fd), os.fstat(parent)
    if {found.st_dev, above.st_dev} != {root.stat().st_dev}:
        raise ScoutfsError(f"{os.fsdecode(names[-1])} is on another filesystem", errno.EXDEV)
    return found.st_ino, above.st_ino


def described(volume: MountedVolume, ino: int) -> Description:
    """Return an inode with its metadata.  Raises ScoutfsError, with ENOENT if it was deleted."""
    found = volume.describe(ino)
    if found is None:
        raise ScoutfsError(f"inode {ino} was deleted", errno.ENOENT)
    return found


def own_project(directory: Description) -> int:
    """Return the project of which a directory is the top; 0 if there is none."""
    value = directory.xattrs.get(TOP, b"")
    return int(value) if value.isdigit() else 0


def limited_projects(volume: MountedVolume) -> set[int]:
    """Return the projects that have a limit."""
    owners = map(limited_owner, own_rules(volume))
    return {owner.id for owner in owners if owner is not None and owner.kind == QuotaSource.PROJ}


def new_project(volume: MountedVolume, ino: int) -> int:
    """Return a project without a limit for a directory: normally its inode number."""
    project, taken = ino, limited_projects(volume)
    while project in taken:
        project += ALTERNATIVE
    return project


def path_of(volume: MountedVolume, project: int) -> bytes | None:
    """Return the path, relative to the root, of the top directory of a project; None if it is not known."""
    found = volume.describe(project % ALTERNATIVE, committed=True)
    if found is None or not found.names or own_project(found) != project:
        return None
    return Ancestry(volume).path(found)


class Walk:
    """Change of the project of a tree.  Limited trees inside it are left out.  Methods raise ScoutfsError and OSError.

    replaced: the only project to replace; None for all
    advance: called for each inode
    """

    def __init__(self, volume: MountedVolume, project: int, replaced: int | None, advance: Callable[[], None]) -> None:
        self._volume, self._project, self._replaced, self._advance = volume, project, replaced, advance
        self._limited = limited_projects(volume)
        self._versions: dict[int, int] = {}
        """Version of each directory before its last listing."""
        self.counts = Counter[str]()
        """Numbers of inodes that were "changed", that belong to an "other" project, and that are "retained"."""
        self._left_out = set[int]()

    def run(self, top: int) -> None:
        """Give the project to a directory and its contents."""
        self._volume.set_attributes(top, project_id=self._project)
        self._descend([top])

    def settle(self) -> bool:
        """List the changed directories again until there are none; return False if they keep changing."""
        for _ in range(ROUNDS_MAX):
            changed = [ino for ino, version in self._versions.items() if self._version(ino) != version]
            if not changed:
                return True
            self._descend(changed)
        return False

    def _descend(self, directories: list[int]) -> None:
        while directories:
            directory = directories.pop()
            self._versions[directory] = self._version(directory)
            for ino in _entries(self._volume, directory):
                with _unless_gone():
                    if self._join(described(self._volume, ino)) and ino not in self._versions:
                        directories.append(ino)
                self._advance()

    def _join(self, found: Description) -> bool:
        """Give the project to an inode; return True if it is a directory of the project now."""
        inode = found.inode
        if inode.proj == self._project:
            return inode.is_directory
        is_nested = inode.proj in self._limited and inode.proj in (own_project(found), inode.ino)
        is_other = is_nested or self._replaced not in (None, inode.proj)
        if is_other or inode.retention:
            self.counts["other" if is_other else "retained"] += inode.ino not in self._left_out
            self._left_out.add(inode.ino)
            return False
        self._volume.set_attributes(inode.ino, project_id=self._project)
        self.counts["changed"] += 1
        return inode.is_directory

    def _version(self, directory: int) -> int:
        """Return the number of changes of a directory; 0 if it was deleted."""
        found = self._volume.describe(directory)
        return 0 if found is None else found.inode.version


def _entries(volume: MountedVolume, directory: int) -> set[int]:
    """Return the inode numbers in a directory; none if it was removed."""
    found = set[int]()
    with _unless_gone(), closing_fd(volume.open(directory, _DIRECTORY)) as fd, os.scandir(fd) as entries:
        found.update(entry.inode() for entry in entries)
    return found


@contextmanager
def _opened(root: Path, names: Sequence[bytes]) -> Iterator[int]:
    fd = os.open(root, _DIRECTORY)
    try:
        for name in names:
            above, fd = fd, os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=fd)
            os.close(above)
        yield fd
    finally:
        os.close(fd)


@contextmanager
def _unless_gone() -> Iterator[None]:
    try:
        yield
    except (ScoutfsError, OSError) as error:
        if error.errno not in GONE:
            raise
