"""The directory tree that the catalog describes, reconstructed in a temporary database.

Rows were written at different times, so they can contradict each other: several inodes may claim the same name, and a
directory may be missing or be its own ancestor.  The walk resolves this without dropping any file that has a copy.
"""

import marshal
import sqlite3
import stat
import zlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import chain
from typing import NamedTuple

from scoutfs.archive.catalog import catalog
from scoutfs.archive.catalog.rows import CatalogRow, DamagedCatalog, to_bytes
from scoutfs.archive.catalog.scratch import scratch_database
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.targets.targets import Target

Names = tuple[bytes, ...]
"""Path as a tuple of components, starting below the root."""
InodeId = tuple[str, int]
"""Identity of an inode in the catalog: (volume name, inode number)."""

LOST_AND_FOUND = b"lost+found"
OTHER_OWNER = "an earlier directory of this name had another owner: give a path inside it, or use --at with --to"
CHANGED_LINK = "not restored: it was a hard link to a file that has changed since; use --list and --at"
LATEST = 1 << 62
"""Number that is higher than that of any catalog object."""
_COMPRESS_ABOVE = 1024

_TABLES = (
    # For each inode, the last row in which it had a name.  Its names and its record are in the tables below.
    """rows (volume, ino, number, parent, is_directory, has_contents, has_links, is_compressed, data,
        PRIMARY KEY (volume, ino))""",
    # For each inode, the last row in which it had no name.
    "deletions (volume, ino, number, PRIMARY KEY (volume, ino)) WITHOUT ROWID",
    # The last record that was current, or else the last record.  Data versions cannot order them: a repair can lower
    # them.
    "records (volume, ino, is_current, number, record, label, PRIMARY KEY (volume, ino))",
    # Each name, with the last object that lists it.  The name still exists if that object has the inode's last row.
    # `links` is the inode's number of names in this directory if it had several hard links then, and otherwise 0.
    "names (volume, parent, name, ino, number, links, stamp, PRIMARY KEY (volume, parent, name, ino)) WITHOUT ROWID",
    # State of the walk: the names still to visit at each depth, and the directories already entered.
    "pending (depth, name, volume, ino, parent, number, stamp, PRIMARY KEY (depth, name, volume, ino)) WITHOUT ROWID",
    "entered (volume, ino, PRIMARY KEY (volume, ino)) WITHOUT ROWID",
)
# A name missing from the last row counts as unlinked rather than renamed if the inode had several hard links and now
# has fewer in that directory.
_ADD_PENDING = """
    INSERT INTO pending SELECT :depth, name, volume, ino, :parent, names.number,
        CASE WHEN names.number < rows.number THEN stamp END
    FROM names CROSS JOIN rows USING (volume, ino)
    WHERE volume = :volume AND names.parent = :parent {} AND (
        names.number = rows.number OR :with_deleted AND links > CASE WHEN has_links THEN (
            SELECT count(*) FROM names AS last INDEXED BY linked WHERE last.links > 0
            AND (last.volume, last.ino, last.parent, last.number) = (rows.volume, rows.ino, names.parent, rows.number)
        ) ELSE rows.parent = names.parent END
    )
    ON CONFLICT (depth, name, volume, ino) DO UPDATE
    SET parent = excluded.parent, number = excluded.number, stamp = excluded.stamp
    WHERE excluded.number > number
"""
_CLAIMS = """
    SELECT volume, ino, pending.parent, pending.number, stamp, is_directory, has_contents,
        records.number IS NOT NULL AS has_copy, coalesce(deletions.number, 0) > rows.number OR rows.number < :base,
        CASE WHEN pending.number < rows.number THEN rows.number
            WHEN deletions.number > rows.number THEN deletions.number ELSE 0 END
    FROM pending CROSS JOIN rows USING (volume, ino)
        LEFT JOIN records USING (volume, ino) LEFT JOIN deletions USING (volume, ino)
    WHERE depth = :depth AND name = :name ORDER BY pending.number DESC, rows.number, ino DESC
"""
_HOLDERS = """
    SELECT name, volume, ino, rows.number, CASE WHEN deletions.number > rows.number THEN deletions.number ELSE 0 END
    FROM names CROSS JOIN rows USING (volume, ino, number) LEFT JOIN deletions USING (volume, ino)
    WHERE volume = :volume AND names.parent = :parent {} ORDER BY name, rows.number DESC, ino DESC
"""


class CatalogFile(NamedTuple):
    """An inode in the catalog.

    row: its last row, with `names` left empty
    has_links: True if it ever had more than one hard link
    parents, number: directories in which it was as `row` describes it, and the last object for which that is known
    is_unlinked: True if it was found under a name that it had lost before its last row
    candidates: its states, of which any may be the last one in which it had the contents of its copy
    """

    volume: str
    row: CatalogRow
    has_links: bool = False
    parents: tuple[int, ...] = ()
    number: int = LATEST
    is_unlinked: bool = False
    candidates: tuple[CatalogFile, ...] = ()

    @property
    def inode(self) -> InodeId:
        return self.volume, self.row.ino


class TreeEntry(NamedTuple):
    """Directory entry yielded by a walk.  Its parent is the last directory yielded at `depth - 1`; the root is at 0.

    file: None for a directory that is not in the catalog
    is_chosen: True for a directory that may have any owner, such as a destination given by the administrator
    problem: if not empty, nothing is created for this entry, and this is the reason
    claim: the claim by which `file` has got this name, if the walk has chosen it
    """

    depth: int
    name: bytes
    file: CatalogFile | None
    is_chosen: bool = False
    problem: str = ""
    claim: NameClaim | None = None


class NameClaim(NamedTuple):
    """An inode that had a particular name at some time, and so is a candidate for that name in the restored tree.

    number: last catalog object in which the inode had the name
    stamp: the inode's `_stamp` at that time if the name was later unlinked, otherwise None
    lost_in: a catalog object in which it no longer has the name, or 0 if there is none
    """

    volume: str
    ino: int
    parent: int
    number: int
    stamp: str | None
    is_directory: bool
    has_contents: bool
    has_copy: bool
    is_deleted: bool
    lost_in: int

    @property
    def inode(self) -> InodeId:
        return self.volume, self.ino

    @property
    def lacks_copy(self) -> bool:
        return self.has_contents and not self.has_copy


class NameHolder(NamedTuple):
    """An inode that has `name` in its last row, which is in the object `number`.  `deleted_in` is an object, or 0."""

    name: bytes
    volume: str
    ino: int
    number: int
    deleted_in: int

    @property
    def inode(self) -> InodeId:
        return self.volume, self.ino


class Cutoff(NamedTuple):
    """Selection of the names that were lost up to the object `last`, or that the full catalog from `base` lacks."""

    last: int = 0
    base: int = 0

    def excludes(self, claim: NameClaim) -> bool:
        """Return True if the claim is among them."""
        return 0 < claim.lost_in <= self.last or claim.number < self.base


def may_hold_files_of(old: CatalogRow, uid: int, crtime: int) -> bool:
    """Return True if files from the directory `old` may be restored into a directory with this owner and crtime.

    It must be the same directory or have the same owner.  A directory's mode may be all that protects its files, and
    any user can reuse a name that has become free.
    """
    return uid == old.uid or crtime == old.crtime


@contextmanager
def catalog_tree(target: Target, damaged: Callable[[DamagedCatalog], None]) -> Iterator[CatalogTree]:
    """Provide an empty `CatalogTree` that calls `damaged` for each object it cannot load.  Raises ScoutfsError."""
    with scratch_database() as database:
        yield CatalogTree(database, target, damaged)


class CatalogTree:
    """The directory tree described by the catalog objects loaded so far.  Objects can be loaded in any order.

    base: first object of a full catalog; an inode whose last row is older than this counts as deleted
    with_deleted: make the walk include deleted inodes and links, except those that `cutoff` excludes
    refills: use the last copy of a file that was emptied
    left_out: number of names that walks have omitted because all their files count as deleted
    keeps_rivals: if several files claim one name, keep the losers as NAME.~INO~, since they may only have been renamed
    is_intact: False once a damaged object has been found
    """

    def __init__(self, database: sqlite3.Connection, target: Target, damaged: Callable[[DamagedCatalog], None]) -> None:
        self.base = 0
        self.with_deleted = False
        self.cutoff = Cutoff()
        self.refills = False
        self.left_out = 0
        self.keeps_rivals = False
        self.is_intact = True
        self._execute = database.execute
        self._target = target
        self._damaged = damaged
        self._outcomes: dict[int, bool] = {}
        self._volumes: set[str] = set()
        for table in _TABLES:
            self._execute(f"CREATE TABLE {table}")
        self._execute("CREATE INDEX linked ON names (volume, ino, parent, number) WHERE links > 0")

    # -- loading -------------------------------------------------------------------------------------------------------

    def load(self, number: int) -> bool:
        """Load a catalog object unless it is already loaded.  Return False if it is damaged.  Raises TargetError."""
        if number not in self._outcomes:
            self._outcomes[number] = False
            try:
                header, found = catalog.read(self._target, number)
                self._volumes.add(header.volume)
                for row in found:
                    self._add(header.volume, number, row)
                self._outcomes[number] = True
            except (DamagedCatalog, OverflowError) as error:  # SQLite rejects integers of more than 63 bits
                self.is_intact = False
                self._damaged(error if isinstance(error, DamagedCatalog) else DamagedCatalog(number, error))
        return self._outcomes[number]

    @property
    def loaded(self) -> Iterable[int]:
        """Numbers of the intact objects that were loaded."""
        return [number for number, is_intact in self._outcomes.items() if is_intact]

    def _add(self, volume: str, number: int, row: CatalogRow) -> None:
        inode = volume, row.ino
        if not (row.names or row.ino == ROOT_INO):
            self._execute(
                "INSERT INTO deletions VALUES (?, ?, ?)"
                " ON CONFLICT (volume, ino) DO UPDATE SET number = max(number, excluded.number)",
                (*inode, number),
            )
            return
        data = marshal.dumps(tuple(row._replace(names=[])))
        is_compressed = len(data) > _COMPRESS_ABOVE
        self._execute(
            "REPLACE INTO rows SELECT ?, ?, ?, ?, ?, ?, ?, ?, ?"
            " WHERE NOT EXISTS (SELECT 1 FROM rows WHERE volume = ? AND ino = ? AND number > ?)",
            (
                *inode,
                number,
                row.names[0][0] if row.names else 0,
                stat.S_ISDIR(row.mode),
                row.has_contents,
                len(row.names) > 1,
                is_compressed,
                zlib.compress(data, 1) if is_compressed else data,
                *inode,
                number,
            ),
        )
        if row.record:
            self._execute(
                "INSERT INTO records VALUES (?, ?, ?, ?, ?, ?) ON CONFLICT (volume, ino) DO UPDATE"
                " SET record = excluded.record, label = excluded.label,"
                " is_current = excluded.is_current, number = excluded.number"
                " WHERE (excluded.is_current, excluded.number) >= (is_current, number)",
                (*inode, row.is_current, number, row.record, row.label),
            )
        links = Counter(parent for parent, _ in row.names if len(row.names) > 1)
        stamp = _stamp(row)
        for parent, name in row.names:
            self._execute(
                "INSERT INTO names VALUES (?, ?, ?, ?, ?, ?, ?) ON CONFLICT (volume, parent, name, ino) DO UPDATE"
                " SET number = excluded.number, links = excluded.links, stamp = excluded.stamp"
                " WHERE excluded.number >= number",
                (volume, parent, to_bytes(name), row.ino, number, links[parent], stamp),
            )

    # -- lookups -------------------------------------------------------------------------------------------------------

    def roots(self) -> list[InodeId]:
        """Return the root directory of each volume."""
        return [(volume, ROOT_INO) for volume in sorted(self._volumes)]

    def ever_in(self, directory: InodeId, name: bytes | None = None) -> Iterator[InodeId]:
        """Yield the inodes that were ever linked in a directory, optionally only under `name`."""
        query = "SELECT volume, ino FROM names WHERE volume = ? AND parent = ?"
        if name is None:
            return self._execute(query, directory)
        return self._execute(f"{query} AND name = ?", (*directory, name))

    def subdirectories(self, directory: InodeId, name: bytes | None = None) -> list[InodeId]:
        """Return the subdirectories of a directory, including deleted ones, optionally only those called `name`."""
        query = (
            "SELECT volume, ino FROM names CROSS JOIN rows USING (volume, ino, number)"
            " WHERE volume = ? AND names.parent = ? AND is_directory"
        )
        if name is None:
            return self._execute(query, directory).fetchall()
        return self._execute(f"{query} AND name = ?", (*directory, name)).fetchall()

    def holders(self, directory: InodeId, name: bytes | None = None) -> Iterator[NameHolder]:
        """Yield the inodes whose last row is in a directory, optionally only under `name`; by name, latest first."""
        values = {"volume": directory[0], "parent": directory[1], "name": name}
        return map(NameHolder._make, self._execute(_HOLDERS.format("" if name is None else "AND name = :name"), values))

    def needs(self, inode: InodeId, number: int) -> bool:
        """Return True if an inode's row in catalog object `number` is not superseded by the rows already loaded."""
        superseded = self._execute(
            "SELECT 1 FROM rows LEFT JOIN records USING (volume, ino) WHERE volume = ? AND ino = ?"
            " AND rows.number > ? AND (is_directory OR is_current AND records.number > ?)",
            (*inode, number, number),
        )
        return superseded.fetchone() is None

    def newest(self, directories: Iterable[InodeId]) -> CatalogFile | None:
        """Return the directory with the most recent row, or None if none of them has a row."""
        return next(self.newest_first(directories), None)

    def newest_first(self, directories: Iterable[InodeId]) -> Iterator[CatalogFile]:
        """Yield the directories that have a row, starting with the most recently cataloged."""
        query = "SELECT number, volume, ino FROM rows WHERE volume = ? AND ino = ?"
        for found in sorted(chain.from_iterable(self._execute(query, each) for each in directories), reverse=True):
            yield self.file(found[1:])

    def parent(self, directory: InodeId) -> InodeId:
        """Return the parent of a directory, which must have a row."""
        return self._execute("SELECT volume, parent FROM rows WHERE volume = ? AND ino = ?", directory).fetchone()

    def is_unchanged_since(self, directory: InodeId, number: int) -> bool:
        """Return True if a directory has a row, and none after the object `number`."""
        query = "SELECT 1 FROM rows WHERE volume = ? AND ino = ? AND is_directory AND number <= ?"
        return bool(self._execute(query, (*directory, number)).fetchone())

    def last_use(self, directory: InodeId, name: bytes) -> int:
        """Return the number of the last object that lists `name` in a directory, or 0 if none does."""
        query = "SELECT coalesce(max(number), 0) FROM names WHERE volume = ? AND parent = ? AND name = ?"
        return self._execute(query, (*directory, name)).fetchone()[0]

    def file(self, inode: InodeId) -> CatalogFile:
        """Return an inode's last row combined with its best copy record.

        The last row may lack that record, if it was written before the record was committed on the volume.
        """
        has_links, is_compressed, data, record, label = self._execute(
            "SELECT EXISTS (SELECT 1 FROM names INDEXED BY linked WHERE volume = rows.volume AND ino = rows.ino"
            " AND links > 0), is_compressed, data, coalesce(record, ''), coalesce(label, '')"
            " FROM rows LEFT JOIN records USING (volume, ino) WHERE volume = ? AND ino = ?",
            inode,
        ).fetchone()
        row = CatalogRow._make(marshal.loads(zlib.decompress(data) if is_compressed else data))
        if record != row.record:
            row = row._replace(record=record, label=label, is_current=False)
        if self.refills and not row.size and (copy := row.copy):
            row = row._replace(size=copy.size, is_current=False)
        return CatalogFile(inode[0], row, bool(has_links))

    # -- walks ---------------------------------------------------------------------------------------------------------

    def walk_all(self) -> Iterator[TreeEntry]:
        """Yield the whole tree, followed by everything unreachable from the root under lost+found/#INO."""
        self._execute("DELETE FROM entered")
        for root in self.roots():
            self._enter(root, 1)
        yield from self._walk(1, [])
        above = [TreeEntry(1, LOST_AND_FOUND, None, is_chosen=True)]
        for directory in self._execute("SELECT DISTINCT volume, parent FROM names"):
            if not self._is_entered(directory):
                top = self._top_of(directory)
                self._enter(top, 3)
                above.append(TreeEntry(2, b"#%d" % top[1], None))
                yield from self._walk(3, above)

    def walk(self, parents: Iterable[InodeId], name: bytes, depth: int) -> Iterator[TreeEntry]:
        """Yield the entry `name` of `parents` at `depth`, and everything below it.  This invalidates any other walk."""
        self._execute("DELETE FROM entered")
        self._execute("DELETE FROM pending")
        for parent in parents:
            self._add_pending(parent, depth, name)
        return self._walk(depth, [])

    def _walk(self, top: int, withheld: list[TreeEntry]) -> Iterator[TreeEntry]:
        """Yield the pending names from the depth `top` down, each directory before its contents.

        withheld: ancestors that are not in the catalog; they are yielded only if they turn out to contain something
        """
        depth = top
        while depth >= top:
            (name,) = self._execute("SELECT min(name) FROM pending WHERE depth = ?", (depth,)).fetchone()
            if name is None:
                depth -= 1
                if withheld and withheld[-1].depth == depth:
                    withheld.pop()
                continue
            winner, is_outdated = self._winner(depth, name)
            file = self._claimant(winner) if winner else None
            is_directory = winner is None or winner.is_directory
            if winner and file:
                yield from withheld
                withheld.clear()
                yield from self._rivals(depth, name, winner)
            if is_directory:
                yield from self._merge(depth, name, file)
            if winner and file:
                if is_outdated:
                    file = file._replace(row=file.row._replace(is_current=False))
                # Do not bring back a removed link if the file changed later: the new contents may not be meant for
                # the users who can read that directory.
                is_changed = not _stamp(file.row).startswith(winner.stamp or "")
                yield TreeEntry(depth, name, file, problem=CHANGED_LINK if is_changed else "", claim=winner)
            else:
                self.left_out += 1
                withheld.append(TreeEntry(depth, name, None))
            self._execute("DELETE FROM pending WHERE depth = ? AND name = ?", (depth, name))
            if is_directory:
                depth += 1

    def _merge(self, depth: int, name: bytes, winner: CatalogFile | None) -> Iterator[TreeEntry]:
        """Enter all directories that ever had this name, merging their contents.

        Directories of other owners are left out.  If that omits files, yield an entry that reports the problem.
        """
        is_incomplete = False
        for claim in self._claims(depth, name):
            if not claim.is_directory:
                continue
            if winner is None or claim.inode == winner.inode or self._may_join(claim.inode, winner.row):
                self._enter(claim.inode, depth + 1)
            elif not self._is_out(claim) and any(self.ever_in(claim.inode)):
                is_incomplete = True
        if is_incomplete and not self.keeps_rivals:  # a restore puts them in lost+found
            yield TreeEntry(depth, name, None, problem=OTHER_OWNER)

    def _is_out(self, claim: NameClaim) -> bool:
        return self.cutoff.excludes(claim) if self.with_deleted else claim.is_deleted

    def _may_join(self, directory: InodeId, winner: CatalogRow) -> bool:
        return may_hold_files_of(self.file(directory).row, winner.uid, winner.crtime)

    def _claims(self, depth: int, name: bytes) -> Iterator[NameClaim]:
        """Yield the inodes that claim a pending name, starting with its most recent holder."""
        for claim in map(NameClaim._make, self._execute(_CLAIMS, {"depth": depth, "name": name, "base": self.base})):
            if not (claim.is_directory and self._is_entered(claim.inode)):
                yield claim

    def _claimant(self, claim: NameClaim) -> CatalogFile:
        """Return the inode of a claim, with the place and the time at which it was last known to have that name."""
        # The catalog notices a deletion late, so a file that is to be undeleted may be gone since its last row.
        number = claim.number if claim.is_deleted or self.with_deleted else LATEST
        return self.file(claim.inode)._replace(parents=(claim.parent,), number=number, is_unlinked=bool(claim.stamp))

    def _winner(self, depth: int, name: bytes) -> tuple[NameClaim | None, bool]:
        """Choose which of the inodes that claim a name is restored under that name.

        Return (winner, is_outdated).  `winner` is None if no inode qualifies.  `is_outdated` is True if a file that has
        no copy held the name at least as recently as the winner.
        """
        usable: NameClaim | None = None  # the best claim that can be restored
        uncopied: NameClaim | None = None  # the newest file that has data but no copy
        predecessor: NameClaim | None = None  # the newest deleted file that has a copy
        for claim in self._claims(depth, name):
            if self._is_out(claim):
                if claim.has_copy:
                    predecessor = predecessor or claim
            elif claim.lacks_copy:
                uncopied = uncopied or claim
            elif usable is None or (self.keeps_rivals and claim.is_directory and not usable.is_directory):
                usable = claim
        if uncopied is None:
            return usable, False
        # Editors save by renaming a new file over the old.  If the new one has no copy, the old is better than nothing.
        winner = usable or predecessor or uncopied
        return winner, uncopied.number >= winner.number

    def _rivals(self, depth: int, name: bytes, winner: NameClaim) -> Iterator[TreeEntry]:
        """Yield entries called NAME.~INO~ for the other files that claim the name given to `winner`.

        Files from other volumes are just older versions of the winner, and are skipped unless the winner is a
        directory.
        """
        if not self.keeps_rivals:
            return
        for claim in self._claims(depth, name):
            if claim == winner or claim.is_deleted or claim.is_directory or claim.lacks_copy:
                continue
            if claim.volume == winner.volume or winner.is_directory:
                yield TreeEntry(depth, b"%s.~%d~" % (name[:230], claim.ino), self._claimant(claim))

    def _enter(self, directory: InodeId, depth: int) -> None:
        """Mark a directory as entered, and queue its entries at `depth`."""
        self._execute("INSERT INTO entered VALUES (?, ?)", directory)
        self._add_pending(directory, depth)

    def _add_pending(self, directory: InodeId, depth: int, name: bytes | None = None) -> None:
        volume, parent = directory
        values = {"volume": volume, "parent": parent, "depth": depth, "name": name, "with_deleted": self.with_deleted}
        self._execute(_ADD_PENDING.format("" if name is None else "AND name = :name"), values)

    def _is_entered(self, directory: InodeId) -> bool:
        return bool(self._execute("SELECT 1 FROM entered WHERE volume = ? AND ino = ?", directory).fetchone())

    def _top_of(self, directory: InodeId) -> InodeId:
        """Return a directory's highest ancestor that the walk has not entered.  In a cycle, return any member."""
        query = "SELECT volume, parent FROM rows WHERE volume = ? AND ino = ? AND is_directory"
        # Brent's algorithm: the mark moves up after 1, 2, 4, ... steps, so a cycle leads back to it.
        mark = directory
        steps = 0
        while (parent := self._execute(query, directory).fetchone()) and not self._is_entered(parent):
            directory = parent
            if directory == mark:
                break
            steps += 1
            if steps.bit_count() == 1:
                mark = directory
        return directory


def _stamp(row: CatalogRow) -> str:
    """Return a string that identifies a file's contents: mtime and size, followed by the digest once it has a copy."""
    digest = row.record.split()[2:3] if row.is_current else []
    return " ".join([str(row.mtime), str(row.size), *digest]) + " "
