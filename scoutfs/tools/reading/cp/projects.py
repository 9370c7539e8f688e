"""Copying of projects, and of the limits of directory trees, to a target that is a mounted ScoutFS volume."""

import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.files.quotas import tree_project
from scoutfs.archive.restore.imported_trees import ImportedTrees
from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.quota_rules import Rule
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.reading.cp.report import CopyReport
from scoutfs.tools.reading.mounts import on_mount


class ProjectCopier:
    """Copier of the projects of inodes from `files` to `volume`.  Methods raise ScoutfsError and OSError."""

    def __init__(self, files: Filesystem, volume: MountedVolume, rules: list[Rule]) -> None:
        self.trees = ImportedTrees(volume, rules)
        self._files = files
        self._volume = volume
        self._device = os.fstat(volume.fileno()).st_dev

    def enter(self, inode: Inode, target: bytes) -> None:
        """Prepare the copy of a directory for its contents."""
        if inode.proj and (ino := self.ino_of(target)):
            xattrs = dict(self._files.xattrs(inode.ino))
            if ino == ROOT_INO and tree_project(xattrs):
                raise ScoutfsError("the root of a volume cannot have a limit: copy the tree to a directory below it")
            self.trees.enter(ino, xattrs)

    def apply(self, inode: Inode, ino: int) -> None:
        """Give the copy `ino` the project of `inode`."""
        found = self._volume.describe(ino)
        if found and (project := self.trees.project_for(inode.proj, found.inode.proj)):
            self._volume.set_attributes(ino, project_id=project)

    def ino_of(self, target: bytes) -> int:
        """Return the inode number of a copy, or 0 if it is on another filesystem that is mounted below the target."""
        found = os.stat(target)
        return found.st_ino if found.st_dev == self._device else 0


@contextmanager
def project_copier(
    files: Filesystem, source: bytes, directory: bytes, report: CopyReport
) -> Iterator[ProjectCopier | None]:
    """Provide a copier for the target `directory`, and set the limits at the end.

    It is None unless the target is on a mount that lets the caller set projects.
    """
    with ExitStack() as stack:
        copier = None
        if on_mount(os.fsdecode(directory)):
            # Without a copier, each project is reported as lost.
            with suppress(ScoutfsError):
                volume = stack.enter_context(MountedVolume(os.fsdecode(directory)))
                copier = ProjectCopier(files, volume, _rules(files, source, report))
        yield copier
        try:
            if copier:
                copier.trees.finish()
        except (ScoutfsError, OSError) as error:
            report.add(source, "limits", error)


def _rules(files: Filesystem, source: bytes, report: CopyReport) -> list[Rule]:
    try:
        return list(files.quota_rules())
    except ScoutfsError as error:
        report.add(source, "limits", error)
        return []
