"""Path lookup in the catalog, which uses the indexes to load only the relevant objects."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import cached_property
from itertools import chain, islice, pairwise

from scoutfs.archive.catalog import catalog, index
from scoutfs.archive.catalog.history import CatalogTree, InodeId, Names
from scoutfs.archive.catalog.index import CatalogIndex, IndexHit
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, to_text
from scoutfs.archive.catalog.timeline import Timeline
from scoutfs.archive.files.lock_files import ROOT_INO

PAGES_PER_OBJECT = 50
"""Cost of loading one catalog object, measured in index page reads."""
KEYS_MAX = 20_000
"""Number of keys in one lookup at which the search loads the whole catalog instead, to bound its memory."""


class IndexedLoader:
    """Finder of the catalog objects, up to `last`, in which keys occur.  Raises TargetError.

    It switches to loading all objects once that is cheaper than more index lookups, as for a large tree.

    load: called for each object that must be read whatever the keys are
    """

    def __init__(self, load: Callable[[int], object], timeline: Timeline, last: int) -> None:
        self.has_all = False
        self._load = load
        self._target = timeline.target
        self._numbers = [number for number in timeline.numbers if number <= last]
        self._uncovered: list[range] = []

    @cached_property
    def _index(self) -> CatalogIndex:
        return CatalogIndex(self._target)

    def find(self, keys: Collection[bytes]) -> dict[bytes, list[IndexHit]]:
        """Return the index hits for each key, or {} if all objects are loaded anyway."""
        if len(keys) >= KEYS_MAX or self._index.pages_read >= PAGES_PER_OBJECT * len(self._numbers):
            self.load_all()
        if self.has_all or not keys:
            return {}
        found = self._index.find(keys)
        self.load_uncovered()
        first = self._numbers[0]
        last = self._numbers[-1]
        return {key: [hit for hit in hits if first <= hit.number <= last] for key, hits in found.items()}

    def load_all(self) -> None:
        """Load all catalog objects up to `last`."""
        if not self.has_all:
            self.has_all = True
            for number in self._numbers:
                self._load(number)

    def load_uncovered(self) -> None:
        """Load the objects that no usable index covers."""
        uncovered = self._index.uncovered(self._numbers[0], self._numbers[-1])
        if uncovered != self._uncovered:
            self._uncovered = uncovered
            for run in uncovered:
                for number in with_first_missing(self._numbers, run):
                    self._load(number)


class CatalogSearch(IndexedLoader):
    """Loader that fills a `CatalogTree` with the objects, up to `last`, needed to resolve given paths."""

    def __init__(self, tree: CatalogTree, timeline: Timeline, last: int) -> None:
        super().__init__(tree.load, timeline, last)
        self._tree = tree
        self.load_uncovered()

    def parents(self, path: Names) -> list[list[InodeId]]:
        """Load the inodes along a path.  Return, for each component, the directories that may contain it."""
        # The roots are known only once objects of their volumes are loaded.
        self._load_holders([ROOT_INO], path[0])
        found = [self._tree.roots()]
        self._load_inodes(chain.from_iterable(self._tree.ever_in(root, path[0]) for root in found[0]))
        for above, name in pairwise(path):
            found.append([it for parent in found[-1] for it in self._tree.subdirectories(parent, above)])
            self.load_name(found[-1], name)
        return found

    def load_name(self, parents: list[InodeId], name: bytes) -> None:
        """Load the inodes that were ever called `name` in any of the `parents`."""
        self._load_holders([ino for _, ino in parents], name)
        self._load_inodes(chain.from_iterable(self._tree.ever_in(each, name) for each in parents))

    def load_below(self, directories: list[InodeId]) -> None:
        """Load everything below the given directories."""
        seen: set[InodeId] = set()
        while directories and not self.has_all:
            seen.update(directories)
            for hits in self.find({index.directory_key(ino) for _, ino in directories}).values():
                for hit in hits:
                    self._tree.load(hit.number)
            self._load_inodes(chain.from_iterable(map(self._tree.ever_in, directories)))
            if not self.has_all:
                directories = [it for each in directories for it in self._tree.subdirectories(each) if it not in seen]

    def rows_named(
        self, parents: Collection[InodeId], name: bytes, damaged: Callable[[DamagedCatalog], None]
    ) -> Iterator[tuple[int, CatalogRow]]:
        """Yield (object number, row) for every row that has `name` in any of the `parents`, oldest first."""
        found = self.find({index.name_key(ino, name) for _, ino in parents})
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
        """Load one row for each inode that ever had `name` in any of the `parents`.

        Loading all rows would be slow, because a busy directory has a row in most catalog objects.
        """
        for hits in self.find({index.name_key(ino, name) for ino in parents}).values():
            known = set()
            for hit in sorted(hits, reverse=True):
                if hit.inode not in known and self._tree.load(hit.number):
                    known.add(hit.inode)

    def _load_inodes(self, inodes: Iterable[InodeId]) -> None:
        """Load the last row and the last copy of each inode."""
        if self.has_all:
            return
        by_key = {index.inode_key(*inode): inode for inode in islice(inodes, KEYS_MAX + 1)}
        for key, hits in self.find(by_key).items():
            for hit in sorted(hits, reverse=True):
                if not self._tree.needs(by_key[key], hit.number):
                    break
                self._tree.load(hit.number)


def with_first_missing(listed: list[int], run: range) -> Iterator[int]:
    """Yield the object numbers in `run` that are in `listed`, and the first number of each missing range.

    The caller then reports each range of missing objects only once.
    """
    expected = run.start
    for number in listed[bisect_left(listed, run.start) : bisect_left(listed, run.stop)]:
        if number != expected:
            yield expected
        yield number
        expected = number + 1
    if expected < run.stop:
        yield expected
