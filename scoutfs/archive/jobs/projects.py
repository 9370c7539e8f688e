"""Assignment of a project ID to a directory tree, for `scoutfs quota set --directory` (spec 08 §5).

Users may change the tree during the walk, so it works with inode numbers and never resolves a path.  The project's
limit is set beforehand.  The walk assigns the project to each directory and only then lists it.  From that moment,
`check_project` rejects new names there for inodes of other projects, even through a rename within the directory.  A
single listing therefore finds every inode that needs to change.

This does not hold for a directory that got the project in an earlier, interrupted walk.  It can be moved, with contents
that still lack the project, into a directory that was already listed.  A repeated walk therefore also checks that no
directory changed after it was listed.
"""

import errno
import os
import secrets
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from scoutfs.api import TREE_XATTR, Description, MountedVolume, QuotaSource, Rule, ScoutfsError, limited_owner
from scoutfs.archive.files import marks
from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.files.lock_files import begin_lock_group
from scoutfs.archive.files.quotas import own_rules, tree_project
from scoutfs.archive.files.volume import GONE

MIXED = b"scoutfs.hide.quota.mixed"
"""Xattr on a top directory whose tree may still contain inodes of other projects."""
NEW_IDS = range(1 << 32, 1 << 53)
"""Project IDs of new trees.  Administrators choose smaller ones, and some JSON parsers round larger ones."""
ROUNDS_MAX = 10
"""Maximum number of times that a repeated walk revisits directories that have changed."""

_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY


def find_directory(root: Path, names: Sequence[bytes], *, create: bool) -> tuple[int, int]:
    """Return the inode numbers of a directory below the root and of its parent.  No symbolic link is followed.

    create: create the directory if it is missing, under a cluster lock of its own

    Raises OSError, and ScoutfsError if another filesystem is mounted on the way.
    """
    with _opened(root, names[:-1]) as parent:
        if create and not os.access(names[-1], os.F_OK, dir_fd=parent, follow_symlinks=False):
            begin_lock_group(root)
            with suppress(FileExistsError):
                os.mkdir(names[-1], dir_fd=parent)
            begin_lock_group(root)
        with closing_fd(os.open(names[-1], _DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)) as fd:
            found = os.fstat(fd)
            above = os.fstat(parent)
    if {found.st_dev, above.st_dev} != {root.stat().st_dev}:
        raise ScoutfsError(f"{os.fsdecode(names[-1])} is on another filesystem", errno.EXDEV)
    return found.st_ino, above.st_ino


def described(volume: MountedVolume, ino: int) -> Description:
    """Return an inode with its metadata.  Raises ScoutfsError, with ENOENT if it was deleted."""
    found = volume.describe(ino)
    if found is None:
        raise ScoutfsError(f"inode {ino} was deleted", errno.ENOENT)
    return found


def limited_projects(volume: MountedVolume) -> set[int]:
    """Return the projects that have a limit."""
    return set(filter(None, map(limited_project, own_rules(volume))))


def limited_project(rule: Rule) -> int:
    """Return the project that a rule of `scoutfs quota` limits; 0 for any other rule."""
    owner = limited_owner(rule)
    return owner.id if owner and owner.kind == QuotaSource.PROJ else 0


def new_project() -> int:
    """Return a project ID for a new tree.

    It is random, because it must also differ from the IDs of trees that a restore or a copy brings here later.
    """
    return NEW_IDS[secrets.randbelow(len(NEW_IDS))]


def top_xattrs(project: int) -> dict[bytes, bytes]:
    """Return the xattrs of a project's top directory.  The scanner would add the mark too, but only later."""
    return {TREE_XATTR: b"%d" % project, marks.tree_mark(project): b""}


def tops(volume: MountedVolume) -> dict[int, Description]:
    """Return {project ID: top directory} for the trees of a volume, as of the last commit."""
    volume.changes(1 << 63)  # an empty query, which brings the committed view up to date
    found: dict[int, Description] = {}
    # Version 0.3.0 used the inode number as the project ID, and its trees enter the index only with the next scan.
    unindexed = [(project, project) for project in limited_projects(volume) if project < NEW_IDS.start]
    for project, ino in [*volume.indexed(marks.TREES), *unindexed]:
        top = volume.describe(ino, committed=True)
        if top and top.names and tree_project(top.xattrs) == project:
            found.setdefault(project, top)
    return found


class Walk:
    """Walk that assigns a project ID to a tree, skipping nested trees that have their own limit.

    Methods raise ScoutfsError and OSError.

    replaced: change only the inodes that have this project ID; None changes all
    advance: called for each inode
    """

    def __init__(self, volume: MountedVolume, project: int, replaced: int | None, advance: Callable[[], None]) -> None:
        self._volume = volume
        self._project = project
        self._replaced = replaced
        self._advance = advance
        self._limited = limited_projects(volume)
        self._versions: dict[int, int] = {}
        """Version of each directory before its last listing."""
        self.counts = Counter[str]()
        """Inode counts: "changed", skipped as part of an "other" project, and skipped because they are "retained"."""
        self._left_out = set[int]()

    def run(self, top: int) -> None:
        """Assign the project ID to the directory `top` and everything below it."""
        self._volume.set_attributes(top, project_id=self._project)
        self._descend([top])

    def settle(self) -> bool:
        """Revisit directories that changed since they were listed.  Return False if they keep changing."""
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
        """Assign the project ID to an inode, unless the inode is retained or must stay in another project.

        Return True if the inode is a directory that now belongs to the project, so that the walk should enter it.
        """
        inode = found.inode
        if inode.proj == self._project:
            return inode.is_directory
        is_nested = inode.proj in self._limited and inode.proj == tree_project(found.xattrs)
        is_other = is_nested or self._replaced not in (None, inode.proj)
        if is_other or inode.retention:
            if inode.ino not in self._left_out:
                self._left_out.add(inode.ino)
                self.counts["other" if is_other else "retained"] += 1
            return False
        self._volume.set_attributes(inode.ino, project_id=self._project)
        self.counts["changed"] += 1
        return inode.is_directory

    def _version(self, directory: int) -> int:
        """Return a directory's change counter, or 0 if it was deleted."""
        found = self._volume.describe(directory)
        return 0 if found is None else found.inode.version


def _entries(volume: MountedVolume, directory: int) -> set[int]:
    """Return the inode numbers of a directory's entries, or an empty set if it was removed."""
    found = set[int]()
    with _unless_gone(), closing_fd(volume.open(directory, _DIRECTORY)) as fd, os.scandir(fd) as entries:
        found.update(entry.inode() for entry in entries)
    return found


@contextmanager
def _opened(root: Path, names: Sequence[bytes]) -> Iterator[int]:
    fd = os.open(root, _DIRECTORY)
    try:
        for name in names:
            above = fd
            fd = os.open(name, _DIRECTORY | os.O_NOFOLLOW, dir_fd=above)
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
