"""Creation of directories and offline files from a walk of the catalog.  An interrupted run can be repeated."""

import errno
import marshal
import os
import sqlite3
import stat
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import cached_property
from itertools import islice
from typing import NamedTuple

from scoutfs.api import Description, ScoutfsError
from scoutfs.archive.catalog import access
from scoutfs.archive.catalog.access import ACCESS_ACL, Barriers, InodeAccess
from scoutfs.archive.catalog.history import CatalogFile, Names, TreeEntry, may_hold_files_of
from scoutfs.archive.catalog.past import CatalogPast
from scoutfs.archive.catalog.rows import CatalogRow
from scoutfs.archive.files import marks
from scoutfs.archive.files.descriptors import closing_fd
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.volume import ArchivedVolume
from scoutfs.archive.jobs.audit import stored_packs
from scoutfs.archive.jobs.relocation import CopyCondition, PlaceSearch
from scoutfs.archive.restore import conflicts, new_inodes
from scoutfs.archive.restore.conflicts import OTHER_CONTENTS
from scoutfs.archive.restore.imported_trees import ImportedTrees
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import Target, TargetError

Report = Callable[[Names, str], None]
"""Callback that receives each path and its problem ("" if none).  Paths over PATH_MAX are shortened with `...`."""

EARLIER_VERSION = "restored from an earlier version"
NO_ATTRIBUTES = (
    "restored from an earlier version, whose owner and mode the catalog cannot tell: it belongs to root;"
    " check its contents, then use chown and chmod"
)
OWNER_ONLY = (
    "only its owner has access, because more users can reach it than could when it had these contents;"
    " check them, then use chmod"
)
RAISE_THE_LIMIT = "raise the limit, see 'scoutfs quota --help', and run this command again"
NO_COPY = "not restored: it had no copy"
EXISTS = "not restored: a file has this name; move that away, or use --to"
FOREIGN_DIRECTORY = (
    "nothing is restored into it: it is not the archived directory, and has another owner;"
    " move it away, or use undelete --at with --to"
)

THREADS = 3
"""Number of files that are created at once, so that this process and the node do not wait for each other."""
THREADS_AFTER = 100
"""Number of entries that are created one by one.  Threads do not pay for fewer."""
PATH_MAX = 4096

_QUEUED_MAX = 16
_SHOWN_NAMES = 4
"""Number of components kept at each end of a shortened path."""
_LISTED_AT_ONCE = 1000
_DIRECTORY = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class PackSizes:
    """Cache of the sizes of pack objects, filled on demand one listing page at a time.  Raises TargetError."""

    def __init__(self, database: sqlite3.Connection, target: Target) -> None:
        self._database = database
        self._target = target
        database.execute("CREATE TABLE sizes (name PRIMARY KEY, size) WITHOUT ROWID")

    def problem(self, record: CopyRecord) -> str:
        """Return a message if an object that the copy needs is missing or too short, otherwise ""."""
        for name, least in record.min_object_sizes().items():
            size = self._size(name)
            if size is None:
                return f"its copy is missing: the archive has no {name}"
            if size < least:
                return f"its copy is missing: {name} of the archive is too short"
        return ""

    def _size(self, name: str) -> int | None:
        query = "SELECT size FROM sizes WHERE name = ?"
        if found := self._database.execute(query, (name,)).fetchone():
            return found[0]
        page = islice(self._target.list("packs", name[:-1]), _LISTED_AT_ONCE)
        sizes = {name: None} | {each.name: each.size for each in page}
        if sizes[name] is None:
            self._target.check()  # an unmounted share would look empty
        self._database.executemany("REPLACE INTO sizes VALUES (?, ?)", sizes.items())
        return sizes[name]


class PathLevel(NamedTuple):
    """One directory on the path from the root to the directory being restored.

    path_size: length of its path in bytes
    rule: pin or skip rule in effect there
    barriers: those of its path, once the restore has ended
    project: the project that its new entries inherit
    is_unfinished: True if its archived attributes must be applied when the walk leaves it
    """

    name: bytes
    ino: int
    path_size: int
    rule: bytes
    barriers: Barriers
    project: int
    is_unfinished: bool


class TreeRestorer:
    """Builder that creates the entries of a catalog walk on the volume, with one open directory at any depth.

    failed: called instead of `report` for problems that leave the result incomplete
    is_undelete: skip files whose copies are missing, and do not check existing files against the catalog
    count: number of directory entries created so far
    """

    def __init__(
        self,
        volume: ArchivedVolume,
        database: sqlite3.Connection,
        past: CatalogPast,
        trees: ImportedTrees,
        report: Report,
        failed: Report,
        *,
        is_undelete: bool,
    ) -> None:
        self.count = 0
        self._volume = volume
        self._database = database
        self._past = past
        self._trees = trees
        self._report = report
        self._failed = failed
        self._is_undelete = is_undelete
        self._packs = PackSizes(database, volume.target)
        self._path: list[PathLevel] = []
        self._fd = -1
        self._named: Collection[Names] = ()
        self._pool = ThreadPoolExecutor(THREADS)
        self._queued: dict[bytes, Future[int]] = {}
        """Files that threads are creating in the current directory, by name."""
        # Rows of the unfinished directories on the current path.  Together they may be too large for memory.
        database.execute("CREATE TABLE unfinished (depth INTEGER PRIMARY KEY, data)")
        # Newly created inodes that have several hard links or need the retention flag.  Names that must have
        # different `access` cannot share an inode.
        columns = "volume, ino, access, new_ino, retention, PRIMARY KEY (volume, ino, access)"
        database.execute(f"CREATE TABLE made ({columns}) WITHOUT ROWID")

    def build(self, root: CatalogFile | None, entries: Iterable[TreeEntry], named: Collection[Names] = ()) -> None:
        """Create the entries, then apply the attributes of `root` if the root directory is still unfinished.

        Raises ScoutfsError and OSError.

        named: paths that the user asked to undelete; it is an error if one of them already exists
        """
        self._named = named
        self._fd = os.open(self._volume.root, os.O_RDONLY)
        try:
            self._push(b"", os.fstat(self._fd), root, 0, b"", Barriers())
            for entry in entries:
                if entry.depth <= len(self._path):  # otherwise one of its ancestors failed
                    self._leave(entry.depth)
                    self._await_files(0 if entry.name in self._queued else _QUEUED_MAX)
                    with self._reporting(entry.name):
                        self._make(entry)
            self._await_files()
            self._leave(1)
            self._retain()
            self._finish(self._fd, self._path[0], 0)
            self._trees.finish()
        finally:
            self._pool.shutdown(cancel_futures=True)
            os.close(self._fd)

    @contextmanager
    def _reporting(self, name: bytes) -> Iterator[None]:
        """Catch and report an error on one entry of the current directory, so that the restore can continue."""
        try:
            yield
        except TargetError:
            raise
        except (OSError, ScoutfsError) as error:
            self._volume.refresh()  # raises if the whole volume has failed, not just this file
            text = getattr(error, "strerror", None) or str(error)
            self._failed(self._names(name), f"{text}: {RAISE_THE_LIMIT}" if error.errno == errno.EDQUOT else text)

    def _names(self, name: bytes) -> Names:
        """Return the path of an entry in the current directory, shortened if it exceeds PATH_MAX."""
        if not name:
            return ()
        if self._path[-1].path_size + len(name) < PATH_MAX:
            return (*(level.name for level in self._path[1:]), name)
        first = (level.name for level in self._path[1 : 1 + _SHOWN_NAMES])
        last = (level.name for level in self._path[1 - _SHOWN_NAMES :])
        return (*first, b"...", *last, name)

    def _make(self, entry: TreeEntry) -> None:
        if entry.file is None or stat.S_ISDIR(entry.file.row.mode):
            if entry.problem:
                self._failed(self._names(entry.name), entry.problem)
            else:
                self._enter(entry)
        elif not self._exists(entry.name):
            if entry.problem:
                raise ScoutfsError(entry.problem, errno.ENOENT)
            self._make_file(entry.name, entry.file)
        elif not self._is_undelete:
            self._check_existing(entry.name, entry.file)
        elif self._names(entry.name) in self._named:
            raise ScoutfsError(EXISTS, errno.EEXIST)

    # -- directories ---------------------------------------------------------------------------------------------------

    def _enter(self, entry: TreeEntry) -> None:
        """Descend into a directory, creating it if necessary."""
        self._await_files()
        with suppress(FileExistsError):
            os.mkdir(entry.name, new_inodes.UNFINISHED if entry.file else 0o700, dir_fd=self._fd)
            self._count_directory(entry)
        self._descend(entry)

    def _count_directory(self, entry: TreeEntry) -> None:
        if file := entry.file:
            self.count += 1
            is_skipped = rule_of(file, b"") == marks.SKIP
            skipped = "it was skipped: only files that had a copy are restored"
            self._report(self._names(entry.name), skipped if is_skipped else _loss(file.row))

    def _descend(self, entry: TreeEntry) -> None:
        name = entry.name
        file = entry.file
        fd = os.open(name, _DIRECTORY, dir_fd=self._fd)
        try:
            found = os.fstat(fd)
            if not (entry.is_chosen or self._may_fill(found, file)):
                raise ScoutfsError(FOREIGN_DIRECTORY, errno.EEXIST)
        except BaseException:
            os.close(fd)
            raise
        parent_fd = self._fd
        self._fd = fd
        os.close(parent_fd)
        parent = self._path[-1]
        self._push(name, found, file, parent.path_size + len(name) + 1, parent.rule, parent.barriers)

    def _may_fill(self, found: os.stat_result, file: CatalogFile | None) -> bool:
        """Return True if restoring into the existing directory `found` cannot expose files to another user."""
        if found.st_uid == os.geteuid() and not found.st_mode & (stat.S_IRWXG | stat.S_IRWXO):
            return True  # private to us, like the unfinished directories of this run or an earlier one
        present = self._volume.describe(found.st_ino) if file else None
        return bool(file and present and may_hold_files_of(file.row, found.st_uid, present.inode.crtime))

    def _push(
        self, name: bytes, found: os.stat_result, file: CatalogFile | None, path_size: int, rule: bytes, above: Barriers
    ) -> None:
        is_unfinished = file is not None and new_inodes.is_unfinished(found, file.row)
        may_clone = is_unfinished or not self._is_undelete
        project = self._trees.enter(found.st_ino, file.row.attributes() if file else {}, may_clone=may_clone)
        if file and is_unfinished:
            data = marshal.dumps(tuple(self._in_project(file.row, project)))
            self._database.execute("REPLACE INTO unfinished VALUES (?, ?)", (len(self._path), data))
            final = InodeAccess.of_row(file.row)
        else:
            acl = os.getxattr(self._fd, ACCESS_ACL) if os.fsdecode(ACCESS_ACL) in os.listxattr(self._fd) else b""
            final = InodeAccess(found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode), acl)
        barriers = access.with_directory(above, final)
        self._path.append(
            PathLevel(name, found.st_ino, path_size, rule_of(file, rule), barriers, project, is_unfinished)
        )

    def _in_project(self, row: CatalogRow, inherited: int) -> CatalogRow:
        return row._replace(project=self._trees.project_for(row.project, inherited))

    def _leave(self, depth: int) -> None:
        """Ascend to the directory whose entries are at `depth`, finishing each directory on the way up."""
        while len(self._path) > depth:
            self._await_files()
            level = self._path.pop()
            below = self._fd
            self._fd = self._open_parent(below, self._path[-1].ino)
            with closing_fd(below):
                self._finish(below, level, len(self._path))

    def _open_parent(self, fd: int, ino: int) -> int:
        parent = os.open("..", _DIRECTORY, dir_fd=fd)
        if os.fstat(parent).st_ino == ino:
            return parent
        # A user moved the directory while we were in it.  Following ".." would put the remaining files into a
        # directory of that user's choice, so open the real parent by inode number.
        os.close(parent)
        if ino == self._path[0].ino:
            return os.open(self._volume.root, os.O_RDONLY)
        return self._volume.open(ino, _DIRECTORY)

    def _finish(self, fd: int, level: PathLevel, depth: int) -> None:
        if level.is_unfinished:
            (data,) = self._database.execute("SELECT data FROM unfinished WHERE depth = ?", (depth,)).fetchone()
            with self._reporting(level.name):
                new_inodes.apply_attributes(self._volume, fd, CatalogRow._make(marshal.loads(data)))

    # -- files ---------------------------------------------------------------------------------------------------------

    def _exists(self, name: bytes) -> bool:
        return os.access(name, os.F_OK, dir_fd=self._fd, follow_symlinks=False)

    def _make_file(self, name: bytes, file: CatalogFile) -> None:
        if self._is_skipped(file):
            return
        restorable = self._restorable(file)
        if restorable is None:
            self._report(self._names(name), NO_COPY)
            return
        row = self._placed(restorable)
        row_with_copy, missing = self._with_stored_copy(row)
        if missing and self._is_undelete:
            raise ScoutfsError(f"not restored: {missing}", errno.ENOENT)
        new = self._in_project(row_with_copy, self._path[-1].project)
        differences = _differences(file, restorable, row)
        # A warning must not wait in the queue: after a kill, the next run would not repeat it.
        is_plain = stat.S_ISREG(row.mode) and not (missing or differences or _is_remembered(file, row))
        if is_plain and self._may_queue():
            self._queued[name] = self._pool.submit(new_inodes.make_regular, self._volume, self._fd, name, new)
            return
        self._create(name, file, row, new)
        self.count += 1
        if missing:
            self._failed(self._names(name), missing)
        else:
            self._report(self._names(name), differences)

    def _may_queue(self) -> bool:
        return self.count >= THREADS_AFTER

    def _create(self, name: bytes, file: CatalogFile, row: CatalogRow, new: CatalogRow) -> None:
        """Create a file as `new`, which is `row` with its final project and place, or link to an earlier name of it."""
        if ino := self._made_for(file, row):
            if row.retention:  # an earlier run may have set the flag, which forbids new links
                self._volume.set_attributes(ino, retention=False)
            new_inodes.make_link(self._volume, self._fd, name, ino)
        elif stat.S_ISREG(row.mode):
            self._remember(file, row, new_inodes.make_regular(self._volume, self._fd, name, new))
        else:
            self._remember(file, row, new_inodes.make_special(self._volume, self._fd, name, new))

    def _await_files(self, left: int = 0) -> None:
        """Wait until only `left` files are queued.  The current directory must not change while there are any."""
        while len(self._queued) > left:
            name = next(iter(self._queued))
            with self._reporting(name):
                self._queued.pop(name).result()
                self.count += 1
                self._report(self._names(name), "")

    def _check_existing(self, name: bytes, file: CatalogFile) -> None:
        """Compare a file that already exists at the destination with its catalog entry.

        Raises ScoutfsError (EEXIST) if the existing file has other contents and so prevents restoring the archived
        file.
        """
        if not stat.S_ISREG(file.row.mode):
            new_inodes.remove_temporary(self._fd, file.row)
        restorable = None if self._is_skipped(file) else self._restorable(file)
        found = self._volume.describe(os.stat(name, dir_fd=self._fd, follow_symlinks=False).st_ino)
        if restorable is None or found is None:
            return
        row = restorable.row
        record = marks.current_record(found, self._volume.policy)
        is_same = _has_version(found, row) or _has_version(found, file.row) or _is_touched(found, record, row)
        if row.has_contents:
            is_offline = found.inode.offline_blocks > 0
            if not is_same or (is_offline and record is None):
                raise ScoutfsError(OTHER_CONTENTS, errno.EEXIST)
            if is_offline and record:
                self._check_copy(name, found, row.with_copy(record))
            is_edited = file.row.is_edited and _has_version(found, file.row)
            if record is None and not is_edited and _has_version(found, row) and not marks.conflict(found):
                self._take_over(found, row)
        # Only root can set a crtime, so a user cannot plant a file here and receive the remaining hard links.
        if is_same and found.inode.crtime == row.crtime:
            self._remember(file, self._placed(restorable), found.inode.ino)

    def _check_copy(self, name: bytes, found: Description, row: CatalogRow) -> None:
        """Report an existing file whose copy, which is that of `row`, is missing, or give it another place."""
        moved, missing = self._with_stored_copy(row)
        if missing:
            self._failed(self._names(name), missing)
        elif moved != row and (record := moved.copy):
            with self._volume.locked(RECORDS):
                changes = {**marks.recorded(record), marks.FAILURE: None}
                self._volume.set_hidden(found.inode.ino, changes, found.inode.data_version)

    def _take_over(self, found: Description, row: CatalogRow) -> None:
        """Attach the copy record to an online file that looks like the archived version but may be corrupt."""
        if record := row.copy:
            conflicts.attach(self._volume, found.inode, row, record, is_doubtful=bool(self._packs.problem(record)))

    def _is_skipped(self, file: CatalogFile) -> bool:
        """Return True if a file has no current copy because a skip rule applied to it."""
        is_uncopied = file.row.has_contents and not file.row.is_current
        return is_uncopied and rule_of(file, self._path[-1].rule) == marks.SKIP

    def _restorable(self, file: CatalogFile) -> CatalogFile | None:
        """Return the state of a file that can be restored, or None if the file has data but no copy.

        If the file changed after it was last copied, that is the state in which it had the contents of the copy.
        """
        row = file.row
        if not row.has_contents:
            return file
        record = row.copy
        if row.record and record is None:
            raise ScoutfsError("not restored: its record needs a newer version of scoutfs", errno.EBADMSG)
        if record is None or record.archive != self._volume.policy.archive:
            return None
        if row.is_current:
            return self._past.with_copy(file, record) if file.is_unlinked else file
        return self._past.with_copy(file._replace(row=row._replace(size=record.size, mtime=record.mtime)), record)

    def _placed(self, file: CatalogFile) -> CatalogRow:
        """Return the row with which a restorable file may appear in the current directory."""
        return self._past.row_behind(file, [self._path[-1].barriers]) if file.row.has_contents else file.row

    def _with_stored_copy(self, row: CatalogRow) -> tuple[CatalogRow, str]:
        """Return (row, problem).  If the target lacks the row's copy, the row gets another place that is intact."""
        record = row.copy if row.has_contents else None
        missing = self._packs.problem(record) if record else ""
        place = self._other_places.find(row) if missing else None
        if place is None:
            return row, missing
        if place.condition is CopyCondition.INTACT:
            return row.with_copy(place.record), ""
        remedy = "if that is cold, wait for its thaw; then run this command again"
        return row, f"{missing}, and {place.record.objects()[0]} may have another one, but cannot be read: {remedy}"

    @cached_property
    def _other_places(self) -> PlaceSearch:
        search = PlaceSearch(self._volume, self._database, stored_packs(self._volume.target))
        search.load_for_missing()
        return search

    def _remember(self, file: CatalogFile, row: CatalogRow, ino: int) -> None:
        if _is_remembered(file, row):
            values = *file.inode, repr(InodeAccess.of_row(row)), ino, row.retention
            self._database.execute("INSERT OR IGNORE INTO made VALUES (?, ?, ?, ?, ?)", values)

    def _made_for(self, file: CatalogFile, row: CatalogRow) -> int | None:
        query = "SELECT new_ino FROM made WHERE volume = ? AND ino = ? AND access = ?"
        found = self._database.execute(query, (*file.inode, repr(InodeAccess.of_row(row)))).fetchone()
        return found[0] if found else None

    def _retain(self) -> None:
        """Set the retention flags.  This comes last, because a retained file cannot get more links."""
        for (ino,) in self._database.execute("SELECT new_ino FROM made WHERE retention"):
            found = self._volume.describe(ino)
            if found and not found.inode.retention:
                self._volume.set_attributes(ino, retention=True)


def _is_remembered(file: CatalogFile, row: CatalogRow) -> bool:
    return file.has_links or row.retention


def rule_of(file: CatalogFile | None, inherited: bytes) -> bytes:
    """Return the pin or skip rule of a file, given that of its directory."""
    return file.row.attributes().get(marks.RULE, inherited) if file else inherited


def _has_version(file: Description, row: CatalogRow) -> bool:
    inode = file.inode
    if (stat.S_IFMT(inode.mode), inode.mtime) != (stat.S_IFMT(row.mode), row.mtime):
        return False
    return not inode.is_regular or inode.size == row.size


def _is_touched(file: Description, record: CopyRecord | None, row: CatalogRow) -> bool:
    """Return True if `file` is the same file as in `row` and has the same contents, even if its mtime differs.

    record: current copy record of `file`
    """
    inode = file.inode
    if (stat.S_IFMT(inode.mode), inode.crtime) != (stat.S_IFMT(row.mode), row.crtime):
        return False
    if not row.has_contents:
        return not (inode.is_regular and inode.size)
    copy = row.copy
    return bool(record and copy and (record.digest, record.size) == (copy.digest, copy.size))


def _differences(last: CatalogFile, restorable: CatalogFile, made: CatalogRow) -> str:
    """Return how the file that was made differs from its last state, or "" if it does not."""
    if not restorable.parents:
        return NO_ATTRIBUTES
    text = EARLIER_VERSION if last.row.has_contents and not last.row.is_current else _loss(last.row)
    return "; ".join(filter(None, [text, OWNER_ONLY if made != restorable.row else ""]))


def _loss(row: CatalogRow) -> str:
    if row.in_conflict:
        return "it was in conflict with its copy, and is restored from that copy"
    if row.lacks_names:
        return "it had more hard links than were archived"
    return "only 1 MiB of its user attributes was archived" if row.lacks_xattrs else ""
