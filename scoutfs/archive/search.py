"""Search of the catalog for paths, which loads only the objects that the indexes name."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice, pairwise

from scoutfs.archive import catalog, index
from scoutfs.archive.history import CatalogTree, InodeId, Names
from scoutfs.archive.index import CatalogIndex, IndexHit
from scoutfs.archive.lock_files import ROOT_INO
from scoutfs.archive.rows import CatalogRow, DamagedCatalog, to_text
from scoutfs.archive.timeline import Timeline

PAGES_PER_OBJECT = 50
"""Number of index pages that take about as long to read as one catalog object takes to load."""
KEYS_MAX = 20_000
"""Number of keys whose occurrences are kept in memory."""


class CatalogSearch:
    """Loader of those objects up to number `last` that decide what a tree has at certain paths.  Raises TargetError.

    It loads all objects once that is cheaper than further lookups, as it is for a large tree.
    """

    def __init__(self, tree: CatalogTree, timeline: Timeline, last: int) -> None:
        self._tree = tree
        self._target = timeline.target
        self._numbers = [number for number in timeline.numbers if number <= last]
        self._index = CatalogIndex(self._target)
        self._uncovered: list[range] = []
        self._has_all = False
        self._load_uncovered()

    def parents(self, path: Names) -> list[list[InodeId]]:
        """Load what has the name of each step of a path; return the directories in which each of its names may be."""
        # The roots are known only once objects of their volumes are loaded.
        self._load_holders([ROOT_INO], path[0])
        found = [self._tree.roots()]
        self._load_inodes(chain.from_iterable(self._tree.ever_in(root, path[0]) for root in found[0]))
        for above, name in pairwise(path):
            found.append([it for parent in found[-1] for it in self._tree.subdirectories(parent, above)])
            self.load_name(found[-1], name)
        return found

    def load_name(self, parents: list[InodeId], name: bytes) -> None:
        """Load the inodes that have had a name in any of the `parents`."""
        self._load_holders([ino for _, ino in parents], name)
        self._load_inodes(chain.from_iterable(self._tree.ever_in(each, name) for each in parents))

    def load_below(self, directories: list[InodeId]) -> None:
        """Load the trees below directories."""
        seen: set[InodeId] = set()
        while directories and not self._has_all:
            seen.update(directories)
            for hits in self._find({index.directory_key(ino) for _, ino in directories}).values():
                self._load(hit.number for hit in hits)
            self._load_inodes(chain.from_iterable(map(self._tree.ever_in, directories)))
            if not self._has_all:
                directories = [it for each in directories for it in self._tree.subdirectories(each) if it not in seen]

    def load_all(self) -> None:
        """Load every object."""
        if not self._has_all:
            self._has_all = True
            self._load(self._numbers)

    def rows_named(
        self, parents: Collection[InodeId], name: bytes, damaged: Callable[[DamagedCatalog], None]
    ) -> Iterator[tuple[int, CatalogRow]]:
        """Yield every row that has a name in any of the `parents`, with the number of its object, oldest first."""
        found = self._find({index.name_key(ino, name) for _, ino in parents})
        numbers = {hit.number for hits in found.values() for hit in hits}
        text = to_text(name)
        for number in sorted(numbers.union(self._tree.loaded)):
            try:
                header, rows = catalog.read(self._target, number)
                for row in rows:
                    if any(it == text and (header.volume, parent) in parents for parent, it in row.names):
                        yield number, row
            except DamagedCatalog as error:
                damaged(error)

    def _load_holders(self, parents: Iterable[int], name: bytes) -> None:
        """Load a row of each inode that has had a name.  The name of a busy directory is in most objects."""
        for hits in self._find({index.name_key(ino, name) for ino in parents}).values():
            known = set()
            for hit in sorted(hits, reverse=True):
                if hit.inode not in known and self._tree.load(hit.number):
                    known.add(hit.inode)

    def _load_inodes(self, inodes: Iterable[InodeId]) -> None:
        """Load the last row and the last copy of each inode."""
        if self._has_all:
            return
        by_key = {index.inode_key(*inode): inode for inode in islice(inodes, KEYS_MAX + 1)}
        for key, hits in self._find(by_key).items():
            for hit in sorted(hits, reverse=True):
                if not self._tree.needs(by_key[key], hit.number):
                    break
                self._tree.load(hit.number)

    def _find(self, keys: Collection[bytes]) -> dict[bytes, list[IndexHit]]:
        """Return where the keys occur in objects that may not have been loaded."""
        if len(keys) >= KEYS_MAX or self._index.pages_read >= PAGES_PER_OBJECT * len(self._numbers):
            self.load_all()
        if self._has_all or not keys:
            return {}
        found = self._index.find(keys)
        self._load_uncovered()
        first, last = self._numbers[0], self._numbers[-1]
        return {key: [hit for hit in hits if first <= hit.number <= last] for key, hits in found.items()}

    def _load_uncovered(self) -> None:
        uncovered = self._index.uncovered(self._numbers[0], self._numbers[-1])
        if uncovered != self._uncovered:
            self._uncovered = uncovered
            for run in uncovered:
                self._load(with_first_missing(self._numbers, run))

    def _load(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            self._tree.load(number)


def with_first_missing(listed: list[int], run: range) -> Iterator[int]:
    """Yield the listed numbers of a run, and the first of each gap, so that a load reports the gap once."""
    expected = run.start
    for number in listed[bisect_left(listed, run.start) : bisect_left(listed, run.stop)]:
        if number != expected:
            yield expected
        yield number
        expected = number + 1
    if expected < run.stop:
        yield expected
