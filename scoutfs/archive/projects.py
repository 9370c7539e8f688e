"""Directory trees as projects, for `scoutfs quota set --directory` (spec 08 §5).

The owner of a tree may change it meanwhile.  So the walk goes by inode numbers, and never resolves a path.
"""

from __future__ import annotations

import errno
import os
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from scoutfs.api import Inode, MountedVolume, ScoutfsError
from scoutfs.archive.lock_files import begin_lock_group
from scoutfs.archive.new_inodes import closing_fd
from scoutfs.archive.scanner import Ancestry
from scoutfs.archive.volume import GONE

LISTINGS_MAX = 3
"""Number of times that a directory is listed while it changes: a listing misses a file that is renamed meanwhile."""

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


def inode_of(volume: MountedVolume, ino: int) -> Inode:
    """Return an inode.  Raises ScoutfsError, with ENOENT if it was deleted."""
    found = volume.describe(ino)
    if found is None:
        raise ScoutfsError(f"inode {ino} was deleted", errno.ENOENT)
    return found.inode


def path_of(volume: MountedVolume, project: int) -> bytes | None:
    """Return the path, relative to the root, of the directory whose inode number is its project; None without one."""
    found = volume.describe(project, committed=True)
    if found is None or not (found.inode.is_directory and found.names) or found.inode.proj != project:
        return None
    return Ancestry(volume).path(found)


def assign(
    volume: MountedVolume, top: int, project: int, replaced: Collection[int], advance: Callable[[], None]
) -> Counter[str]:
    """Give a project to the contents of the directory `top`; a second run completes an interrupted one.

    replaced: projects that it replaces.  Inodes of any other project keep it, and so do their contents.
    advance: called for each inode

    Returns the numbers of inodes that were "changed", that belong to an "other" project, and that are "retained".
    Raises ScoutfsError and OSError.
    """
    counts = Counter[str]()
    directories = [top]
    while directories:
        for ino in _entries(volume, directories.pop()):
            with _unless_gone():
                inode = inode_of(volume, ino)
                if inode.proj != project and inode.proj not in replaced:
                    counts["other"] += 1
                    continue
                if inode.proj != project and inode.retention:
                    counts["retained"] += 1
                elif inode.proj != project:
                    volume.set_attributes(ino, project_id=project)
                    counts["changed"] += 1
                # It is listed after it has the project, so each of its files is either listed or inherits that.
                if inode.is_directory:
                    directories.append(ino)
                advance()
    return counts


def _entries(volume: MountedVolume, directory: int) -> set[int]:
    """Return the inode numbers in a directory; none if it was removed."""
    found = set[int]()
    with _unless_gone():
        for _ in range(LISTINGS_MAX):
            end = inode_of(volume, directory).next_readdir_pos
            with closing_fd(volume.open(directory, _DIRECTORY)) as fd, os.scandir(fd) as entries:
                found.update(entry.inode() for entry in entries)
            if inode_of(volume, directory).next_readdir_pos == end:
                break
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
