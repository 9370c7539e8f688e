"""Restore of a whole volume, and undelete of single files, as offline files from the catalog (spec 08 §6.2)."""

import errno
import os
import stat
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import takewhile
from typing import NamedTuple

from scoutfs.api import Rule, ScoutfsError, parse_rule
from scoutfs.archive.catalog.catalog import CatalogHead
from scoutfs.archive.catalog.history import (
    OTHER_OWNER,
    CatalogFile,
    CatalogTree,
    Cutoff,
    InodeId,
    Names,
    TreeEntry,
    catalog_tree,
)
from scoutfs.archive.catalog.past import CatalogPast
from scoutfs.archive.catalog.removals import Removal, last_removal
from scoutfs.archive.catalog.rows import CatalogHeader, CatalogRow, DamagedCatalog
from scoutfs.archive.catalog.scratch import scratch_database
from scoutfs.archive.catalog.search import CatalogSearch, with_first_missing
from scoutfs.archive.catalog.timeline import Moment, Timeline
from scoutfs.archive.files import quotas
from scoutfs.archive.files.lock_files import FOLDER, PACKS, RECORDS
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.files.volume import ArchivedVolume, open_storage, open_target
from scoutfs.archive.jobs import projects
from scoutfs.archive.restore import new_inodes
from scoutfs.archive.restore.builder import PackSizes, Report, TreeRestorer
from scoutfs.archive.restore.imported_trees import ImportedTrees
from scoutfs.archive.restore.listing import FileVersion, PastFile, compared
from scoutfs.archive.restore.preview import TreePreview
from scoutfs.archive.targets.cipher import ArchiveKey
from scoutfs.archive.targets.encrypted import check_key
from scoutfs.archive.targets.targets import MARKER, Target
from scoutfs.host.quoting import shown

INTERRUPTED = "it was interrupted"
NO_SUCH_FILE = "the catalog has no such file; if it was renamed, try --list and --at"
SAME_PLACE = "not restored: another of the given paths has the same name; undelete it with another --to"


Undone = Callable[[Names, Removal, int], None]
"""Callback that receives a directory's path, the removal that was undone, and the number of names left out."""


def restore(
    volume: ArchivedVolume,
    url: str,
    endpoint: str,
    at: Moment,
    report: Report,
    *,
    merge: bool = False,
    key: ArchiveKey | None = None,
) -> int:
    """Restore a new volume from the archive at `url`, or resume an interrupted restore.  Raises ScoutfsError.

    Return the number of directory entries created.  The volume's `restore` note marks the restore as incomplete until
    every file that has a copy has been created.

    merge: accept a volume that already has files, and add the missing files
    key: the recovery key of an encrypted archive, unless the volume has that key
    """
    target = _source(volume, url, endpoint, key)
    failures = _Failures(report)
    with volume.locked(PACKS), catalog_tree(target, failures.damaged) as tree, scratch_database() as database:
        timeline = Timeline(target, volume.clock.now())
        last = _last_object(volume, timeline, at, merge)
        header = _last_complete(timeline, last)
        if key:
            volume.set_key(key, is_tried=True)
        state = {"is_incomplete": True, "archive": target.archive, "at": str(at), "last": last}
        if _is_empty(volume):
            volume.root.chmod(new_inodes.UNFINISHED)
        volume.set_note("restore", **state, reason=INTERRUPTED)
        _attach(volume, header, url, endpoint)

        _load_state(tree, timeline, header, last)
        tree.keeps_rivals = True
        past = CatalogPast(database, timeline, header.number, tree)
        rules = list(_quota_rules(header, failures))
        trees = ImportedTrees(volume, rules, is_whole=True)
        builder = TreeRestorer(volume, database, past, trees, report, failures, is_undelete=False)
        builder.build(tree.newest(tree.roots()), tree.walk_all())
        quotas.add_missing(volume, (rule for rule in rules if projects.limited_project(rule) not in trees.taken))

        volume.sync()
        if failures.count:
            volume.set_note("restore", **state, reason=failures.summary())
        else:
            volume.set_note("restore")
        volume.sync()
    return builder.count


def undelete(
    volume: ArchivedVolume,
    places: dict[Names, Names],
    at: Moment,
    report: Report,
    *,
    all_deleted: bool = False,
    dry_run: bool = False,
    undone: Undone = lambda *_: None,
) -> int:
    """Recreate deleted files and trees, and return the number of directory entries created.  Raises ScoutfsError.

    No lock is needed.  A pack is kept for at least a day after its last reference expires, and by then the recreated
    files are in the catalog.

    places: {old path: new path}
    at: restore the state at this moment; None gives a file's last version, and undoes a tree's last removal
    all_deleted: without `at`, restore the last version of every file that a tree has ever had
    dry_run: report and count the entries, but create none
    """
    volume.refresh()
    timeline = Timeline(volume.target, volume.clock.now())
    with catalog_tree(volume.target, _Failures(report).damaged) as tree, scratch_database() as database:
        past = CatalogPast(database, timeline, _last_at(timeline, at))
        is_aside = any(old != new for old, new in places.items())
        trees = ImportedTrees(volume, () if is_aside or dry_run else quotas.own_rules(volume), is_aside=is_aside)
        kind = TreePreview if dry_run else TreeRestorer
        builder = kind(volume, database, past, trees, report, report, is_undelete=True)
        paths = _Paths(volume, tree, timeline, at, report)
        builder.build(None, paths.entries(places, undone, all_deleted=all_deleted), set(places.values()))
    volume.sync()
    return builder.count


def listing(volume: ArchivedVolume, path: Names, at: Moment, report: Report) -> Iterator[PastFile]:
    """Yield a directory and all that it held at the moment `at`, or ever.  Yield nothing for any other path.

    Raises ScoutfsError and OSError.
    """
    timeline = Timeline(volume.target, volume.clock.now())
    with catalog_tree(volume.target, _Failures(report).damaged) as tree, scratch_database() as database:
        paths = _Paths(volume, tree, timeline, at, report)
        if (found := paths.find(path, len(path))) and found.is_directory:
            cutoff = paths.removal(found).cutoff
            entries = paths.walk(found, Cutoff(), refills=False)
            packs = PackSizes(database, volume.target)
            yield from compared(bytes(volume.root), path[:-1], entries, cutoff, timeline, packs, report)


def versions(volume: ArchivedVolume, path: Names, at: Moment, report: Report) -> list[FileVersion]:
    """Return all versions of a path, each with the first object that lists it, up to `at`.  Raises ScoutfsError."""
    timeline = Timeline(volume.target, volume.clock.now())
    damaged = _Failures(report).damaged
    with catalog_tree(volume.target, damaged) as tree, scratch_database() as database:
        search = CatalogSearch(tree, timeline, _last_at(timeline, at))
        rows = search.rows_named(set(search.parents(path)[-1]), path[-1], damaged) if path else ()
        found = _versions_in(rows, timeline, PackSizes(database, volume.target))
    if not found:
        report(path, "the catalog has no such file; if a directory above it was renamed, use its new name")
    return found


class _Failures:
    """Callback that reports and counts the problems that leave a result incomplete."""

    def __init__(self, report: Report) -> None:
        self.count = 0
        self._report = report
        self._first = ""
        self._damage: set[str] = set()

    def __call__(self, names: Names, problem: str) -> None:
        if not self.count:
            self._first = f"{shown(b'/'.join(names))[:200]}: {problem}" if names else problem
        self.count += 1
        self._report(names, problem)

    def damaged(self, error: DamagedCatalog) -> None:
        """Report a damaged catalog object, unless it was already reported."""
        if str(error) not in self._damage:
            self._damage.add(str(error))
            self((), str(error))

    def summary(self) -> str:
        more = f" (and {self.count - 1} more)" if self.count > 1 else ""
        return self._first[:400] + more


# -- restore -----------------------------------------------------------------------------------------------------------


def _source(volume: ArchivedVolume, url: str, endpoint: str, key: ArchiveKey | None) -> Target:
    """Open the archive at `url`.  If the caller or the volume expects encryption, the target cannot deny it."""
    policy = Policy("", url, endpoint)
    marker = open_storage(policy).marker()
    if not marker:
        raise ScoutfsError(f"{url} is not an archive: it has no {MARKER}", errno.ENOENT)
    name = marker.partition(" ")[0]
    key = key or volume.key(name)
    check_key(url, marker, key)
    own = volume.stored_policy
    is_encrypted = bool(key or (own and own.is_encrypted and own.archive == name))
    return open_target(policy._replace(archive=name, is_encrypted=is_encrypted), key)


def _is_empty(volume: ArchivedVolume) -> bool:
    return volume.stored_policy is None and os.listdir(volume.root) == [FOLDER]


def _last_object(volume: ArchivedVolume, timeline: Timeline, at: Moment, merge: bool) -> int:
    """Return the last catalog object to restore from.  Raises ScoutfsError if the volume is unsuitable."""
    archive = timeline.target.archive
    earlier = volume.note("restore")
    if volume.stored_policy and volume.stored_policy.archive != archive:
        text = f"{volume.name} has the archive {volume.policy.target}: restore needs a new volume from mkfs.scoutfs"
        raise ScoutfsError(text, errno.ENOTEMPTY)
    if merge or _is_empty(volume):
        return _last_at(timeline, at)
    if earlier.get("archive") != archive:
        text = f"{volume.name} has files or an archive: restore needs a new volume from mkfs.scoutfs"
        raise ScoutfsError(f"{text}, or --merge to add the files that are missing", errno.ENOTEMPTY)
    if earlier["at"] != str(at):
        text = f"the restore of {volume.name} was begun for another time: give --at as you did then"
        raise ScoutfsError(f"{text}, or --merge to add the files that are missing", errno.EINVAL)
    # Resume from the same object even if the catalog has grown.  Mixing two states would, say, duplicate renamed files.
    return earlier["last"]


def _last_at(timeline: Timeline, at: Moment) -> int:
    last = timeline.last_at(at)
    if not last:
        raise _no_catalog(timeline.target, at is not None)
    return last


def _last_complete(timeline: Timeline, last: int) -> CatalogHeader:
    header = _complete_until(timeline, last)
    if header is None:
        raise _no_catalog(timeline.target, last != timeline.last_at(None))
    return header


def _complete_until(timeline: Timeline, last: int) -> CatalogHeader | None:
    """Return the newest header up to object `last` that belongs to a complete catalog, or None."""
    return next((header for header in timeline.headers_back(last) if 0 < header.base <= header.number), None)


def _no_catalog(target: Target, has_time: bool) -> ScoutfsError:
    return ScoutfsError(f"{target.url} has no complete catalog{' for that time' if has_time else ''}", errno.ENOENT)


def _attach(volume: ArchivedVolume, header: CatalogHeader, url: str, endpoint: str) -> None:
    """Give a volume read-only access to the archive, unless it already owns the archive."""
    with volume.locked(RECORDS):
        if volume.stored_policy and CatalogHead(**volume.note("head")).volume:
            volume.sync()
            return
        policy = volume.stored_policy or Policy.parse(header.policy)
        volume.set_note("head", **CatalogHead(header.number)._asdict())
        volume.set_policy(policy._replace(target=url, endpoint_url=endpoint))


def _quota_rules(header: CatalogHeader, failed: Report) -> Iterator[Rule]:
    for text in header.quota_rules:
        try:
            yield parse_rule(text)
        except ScoutfsError as error:
            failed((), f"a quota rule is not restored: {error}")


def _load_state(tree: CatalogTree, timeline: Timeline, header: CatalogHeader, last: int) -> None:
    """Load the catalog objects from `header.base` to `header.number` into `tree`.

    If that full catalog is damaged, earlier catalogs are loaded as well.  The objects after `header.number`, up to
    `last`, belong to an unfinished full catalog (as during an adoption).  They are only checked for damage.
    """
    for number in with_first_missing(timeline.numbers, range(header.number + 1, last + 1)):
        if timeline.header(number) is None:
            tree.load(number)
    run = range(header.base, header.number + 1)
    while not _load_chain(tree, timeline, run):
        earlier = _complete_until(timeline, run.start - 1)
        # Without an earlier full catalog, the oldest objects are still better than nothing.
        run = range(max(earlier.base if earlier else 0, timeline.numbers[0]), run.start)
        if not run:
            return


def _load_chain(tree: CatalogTree, timeline: Timeline, run: range) -> bool:
    """Load a range of catalog objects.  Return True if it starts with an intact full catalog."""
    damaged = [number for number in with_first_missing(timeline.numbers, run) if not tree.load(number)]
    intact_until = damaged[0] - 1 if damaged else run[-1]
    header = _complete_until(timeline, intact_until)
    return header is not None and header.base == run.start


# -- undelete ----------------------------------------------------------------------------------------------------------


class _Way(NamedTuple):
    """Group of directories that had the same path at different times, with the same owner at each level.

    parents: the directories at the end of the path
    steps: the newest directory for each component of the path
    """

    parents: list[InodeId]
    steps: list[CatalogFile]


def _ways(tree: CatalogTree, levels: list[list[InodeId]]) -> list[_Way]:
    """Group the directories that `CatalogSearch.parents` found by their owners.

    This keeps a file from being restored into another user's directory.
    """
    ways = [_Way(levels[0], [])]
    for level in levels[1:]:
        above = {parent: number for number, way in enumerate(ways) for parent in way.parents}
        owners: dict[int, int] = {}
        members = defaultdict[tuple[int, int], list[InodeId]](list)
        for each in tree.newest_first(level):
            # A restored directory keeps its crtime, so it counts as the same directory even if its owner changed later.
            owner = owners.setdefault(each.row.crtime, each.row.uid)
            parent = tree.parent(each.inode)
            if parent in above:
                members[above[parent], owner].append(each.inode)
        ways = [_Way(group, [*ways[number].steps, tree.file(group[0])]) for (number, _), group in members.items()]
    return ways


class _Found(NamedTuple):
    """A path in the catalog: its directories, its last component (None for the root), and the depth of its walk."""

    way: _Way
    name: bytes | None
    depth: int
    is_directory: bool


class _Paths:
    """Resolver of paths in the catalog as it was at a given moment."""

    def __init__(
        self, volume: ArchivedVolume, tree: CatalogTree, timeline: Timeline, at: Moment, report: Report
    ) -> None:
        self._volume = volume
        self._own_name = volume.note("head").get("volume")
        self._tree = tree
        self._timeline = timeline
        self._at = at
        self._report = report
        last = _last_at(timeline, at)
        tree.with_deleted = at is None
        self._base = 0 if at is None else next(timeline.headers_back(last), CatalogHeader()).base
        self._search = CatalogSearch(tree, timeline, last)

    def entries(self, places: dict[Names, Names], undone: Undone, *, all_deleted: bool) -> Iterator[TreeEntry]:
        """Yield the entries to create: for each old path, the ancestors of its new path and then its tree."""
        entered: list[TreeEntry] = []
        taken = None
        for old, new in sorted(places.items(), key=lambda place: place[1]):
            if any(old[:depth] in places for depth in range(len(old))):
                continue
            if new == taken:
                self._report(old, SAME_PLACE)
                continue
            found = self.find(old, len(new))
            if found is None:
                self._report(old, NO_SUCH_FILE)
                continue
            taken = new
            above = [
                TreeEntry(depth + 1, name, found.way.steps[depth] if old == new else None, is_chosen=old != new)
                for depth, name in enumerate(new[:-1] if old else new)
            ]
            yield from above[_common_length(entered, above) :]
            entered = above
            is_whole = all_deleted or not found.is_directory
            removal = Removal() if is_whole else self.removal(found)
            for entry in self.walk(found, removal.cutoff, refills=is_whole and self._at is None):
                yield entry._replace(name=new[-1]) if entry.depth == len(new) else entry
            if removal.end:
                undone(old, removal, self._tree.left_out)

    def removal(self, found: _Found) -> Removal:
        """Return the last removal in a tree.  If a moment is given, none counts."""
        if self._at is not None:
            return Removal()
        return last_removal(self._tree, self._timeline, found.way.parents, found.name, self._is_gone)

    def walk(self, found: _Found, cutoff: Cutoff, *, refills: bool) -> Iterator[TreeEntry]:
        """Return a walk of the tree at a path, with these settings of the `CatalogTree`."""
        tree = self._tree
        tree.cutoff, tree.refills, tree.left_out = cutoff, refills, 0
        if found.name is None:
            return (entry._replace(depth=entry.depth + found.depth) for entry in tree.walk_all())
        return tree.walk(found.way.parents, found.name, found.depth)

    def find(self, old: Names, depth: int) -> _Found | None:
        """Load the tree at the path `old`, which is to be walked at `depth`.  Return None if there is none."""
        self._tree.cutoff = Cutoff()
        if not old:
            self._search.load_all()
            self._apply_base()
            return _Found(_Way(self._tree.roots(), []), None, depth, True)
        name = old[-1]
        ways = _ways(self._tree, self._search.parents(old))
        if self._at is not None and not any(self._last_use(way, name) for way in ways):
            ways = self._latest_ways(old)
            self._search.load_name([each for way in ways for each in way.parents], name)
        parents = [each for way in ways for each in way.parents]
        self._search.load_below([it for each in parents for it in self._tree.subdirectories(each, name)])
        self._apply_base()
        ways = [way for way in ways if any(self._tree.walk(way.parents, name, depth))]
        if not ways:
            return None
        way, *others = sorted(ways, key=lambda way: self._last_use(way, name), reverse=True)
        if any(self._tree.subdirectories(each, name) for other in others for each in other.parents):
            self._report(old, OTHER_OWNER)
        top = next(self._tree.walk(way.parents, name, depth))
        return _Found(way, name, depth, top.file is None or stat.S_ISDIR(top.file.row.mode))

    def _is_gone(self, inode: InodeId) -> bool:
        """Return True if the inode is one of this volume's, and no longer exists."""
        if inode[0] != self._own_name:
            return False
        with suppress(ScoutfsError):  # a damaged inode is lost as well
            file = self._volume.describe(inode[1])
            return file is None or not file.inode.nlink
        return True

    def _last_use(self, way: _Way, name: bytes) -> int:
        return max((self._tree.last_use(each, name) for each in way.parents), default=0)

    def _latest_ways(self, path: Names) -> list[_Way]:
        """Return the directories that may contain `path` according to the latest catalog, grouped by owner.

        `versions` resolves paths in the same way, so that an undelete finds the files that `versions` lists.
        """
        with catalog_tree(self._timeline.target, lambda error: None) as latest:
            return _ways(latest, CatalogSearch(latest, self._timeline, self._timeline.last_at(None)).parents(path))

    def _apply_base(self) -> None:
        """Treat files missing from the full catalog as deleted, unless a damaged object could explain their absence."""
        self._tree.base = self._base if self._tree.is_intact else 0


def _versions_in(rows: Iterable[tuple[int, CatalogRow]], timeline: Timeline, packs: PackSizes) -> list[FileVersion]:
    """Return the versions found in the rows of one path: each copy, and each state that was never copied.

    Files are identified by crtime, because a restore preserves the crtime but not the inode number.
    """
    copies: dict[tuple[int, int, str], FileVersion] = {}
    states: dict[tuple[int, ...], FileVersion] = {}
    copied_states = set()
    for number, row in rows:
        record = row.copy if row.has_contents else None
        if record:
            key = row.crtime, record.version, record.digest
            has_copy = not packs.problem(record)
            # If a version's pack is missing, a later row may have a new copy of it.
            if key not in copies or (has_copy and not copies[key].has_copy):
                copies[key] = FileVersion(number, timeline.time_of(number), record.size, has_copy)
        state = (row.crtime,) if stat.S_ISDIR(row.mode) else (row.crtime, row.mtime, row.size)
        if record and row.is_current:
            copied_states.add(state)
        elif state not in states:
            states[state] = FileVersion(number, timeline.time_of(number), row.size, not row.has_contents)
    return sorted([*copies.values(), *(version for state, version in states.items() if state not in copied_states)])


def _common_length(one: list[TreeEntry], other: list[TreeEntry]) -> int:
    return sum(1 for _ in takewhile(lambda pair: pair[0] == pair[1], zip(one, other)))
