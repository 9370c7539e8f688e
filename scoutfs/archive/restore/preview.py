"""The dry run of an undelete, which takes the same decisions and creates nothing."""

from scoutfs.archive.catalog import access
from scoutfs.archive.catalog.access import ROOT_ONLY, InodeAccess
from scoutfs.archive.catalog.history import CatalogFile, TreeEntry
from scoutfs.archive.catalog.rows import CatalogRow
from scoutfs.archive.restore.builder import PathLevel, TreeRestorer, rule_of


class TreePreview(TreeRestorer):
    """Builder that only reports.  A directory that it would create is on its path with the inode number 0."""

    def _enter(self, entry: TreeEntry) -> None:
        if self._exists(entry.name):
            self._descend(entry)
            return
        self._count_directory(entry)
        parent = self._path[-1]
        barriers = access.with_directory(
            parent.barriers, InodeAccess.of_row(entry.file.row) if entry.file else ROOT_ONLY
        )
        path_size = parent.path_size + len(entry.name) + 1
        self._path.append(PathLevel(entry.name, 0, path_size, rule_of(entry.file, parent.rule), barriers, 0, False))

    def _leave(self, depth: int) -> None:
        while len(self._path) > depth and not self._path[-1].ino:
            self._path.pop()
        super()._leave(depth)

    def _finish(self, fd: int, level: PathLevel, depth: int) -> None:
        """Leave a directory as it is, even if an interrupted run has not finished it."""

    def _exists(self, name: bytes) -> bool:
        return bool(self._path[-1].ino) and super()._exists(name)

    def _may_queue(self) -> bool:
        return False

    def _create(self, name: bytes, file: CatalogFile, row: CatalogRow, new: CatalogRow) -> None:
        """Create nothing."""
