"""Catalogs that tests write row by row, and a plain directory that stands in for the volume of a restore."""

import contextlib
import errno
import os
import stat
import struct
from base64 import b64encode
from collections import defaultdict
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from scoutfs.api import Description, Inode, Rule, ScoutfsError
from scoutfs.archive.catalog import rows
from scoutfs.archive.catalog.rows import CatalogHeader, CatalogRow
from scoutfs.archive.catalog.timeline import Moment
from scoutfs.archive.files import marks
from scoutfs.archive.files.lock_files import FOLDER
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.restore import restore
from scoutfs.archive.targets import packs
from scoutfs.archive.targets.packs import CopyRecord
from scoutfs.archive.targets.targets import MARKER, DirectoryTarget
from scoutfs.format.inode import InodeFlag

ARCHIVE = "a" * 16
START = 1_700_000_000
"""Time of object 0; each further one is a minute later."""
_EMPTY = Inode._make([0] * len(Inode._fields))


def row(ino: int, mode: int, *names: tuple[int, str], **fields: Any) -> CatalogRow:
    """Return a row that the present user can restore."""
    fields = {"uid": os.geteuid(), "gid": os.getegid(), "mtime": ino, "crtime": ino} | fields
    fields["xattrs"] = {name: b64encode(value).decode() for name, value in fields.get("xattrs", {}).items()}
    return CatalogRow(ino, mode, names=list(map(list, names)), **fields)


def directory(ino: int, parent: int, name: str, **fields: Any) -> CatalogRow:
    return row(ino, stat.S_IFDIR | 0o755, (parent, name), **fields)


def copied(ino: int, parent: int, name: str, size: int = 1, version: int = 1, **fields: Any) -> CatalogRow:
    """Return the row of a file with a current copy.  Tests tell versions apart by their sizes."""
    record = CopyRecord(ARCHIVE, f"{size:032x}", f"{size:064x}", 512, size, 1024, 1, size, version, 1, ino)
    fields = {"size": size, "record": record.build().decode(), "is_current": True} | fields
    return row(ino, stat.S_IFREG | 0o640, (parent, name), **fields)


def uncopied(ino: int, parent: int, name: str, size: int = 999) -> CatalogRow:
    return row(ino, stat.S_IFREG | 0o640, (parent, name), size=size)


def deleted(ino: int) -> CatalogRow:
    return CatalogRow(ino)


def acl(*entries: tuple[int, int, int]) -> bytes:
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


ROOT = row(1, stat.S_IFDIR | 0o755)


class WrittenCatalog:
    """Archive in a new directory.  The packs of its rows exist, but hold only zeros."""

    def __init__(self, path: Path) -> None:
        self.path = path
        for folder in ("catalog", "packs"):
            (path / folder).mkdir(parents=True)
        (path / MARKER).write_text(ARCHIVE)
        self.target = DirectoryTarget(str(path), ARCHIVE)
        self.header = CatalogHeader(0, 0, "first", policy=Policy(ARCHIVE, str(path)).build().decode())

    def append(self, *new: CatalogRow, **header: Any) -> Path:
        """Write the next object, and return its file."""
        number = self.header.number + 1
        self.header = self.header._replace(**{"number": number, "time": START + 60 * number, **header})
        for record in filter(None, (each.copy for each in new)):
            (self.path / packs.object_name(record.pack, 0)).write_bytes(bytes(2048))
        path = self.path / rows.object_name(number)
        path.write_bytes(rows.build_lines([self.header]) + rows.build_lines([*new, CatalogRow()]))
        return path

    def full(self, *new: CatalogRow) -> Path:
        """Write a full catalog; return the file with its rows."""
        path = self.append(ROOT, *new)
        self.append(base=self.header.number)
        return path

    def adopt(self) -> None:
        self.append(base=0, volume=f"after {self.header.number}")

    def pack_of(self, file: CatalogRow) -> Path:
        return self.path / file.copy.objects()[0]


def damage(path: Path) -> None:
    """Flip a bit in the checksum of the rows."""
    data = bytearray(path.read_bytes())
    data[-6] ^= 1
    path.write_bytes(data)


class DirectoryVolume:
    """Stand-in for `ArchivedVolume` in a new directory.  What only ScoutFS can store is in memory, by inode number.

    problems: those of the last command, by path
    """

    name = "volume"
    fsid = "f" * 16
    clock = SimpleNamespace(now=lambda: START + 10**7)

    def __init__(self, root: Path, catalog: WrittenCatalog) -> None:
        (root / FOLDER).mkdir(parents=True)
        self.root = root
        self.target = catalog.target
        self.stored_policy: Policy | None = None
        self.problems: dict[str, str] = {}
        self._notes: dict[str, dict[str, Any]] = {}
        self._fields = defaultdict[int, dict[str, int]](dict)
        self._hidden = defaultdict[int, dict[bytes, bytes]](dict)

    # -- for tests ---------------------------------------------------------------------------------------------------

    def restore(self, at: Moment = None, *, merge: bool = False) -> dict[str, int]:
        """Run a restore, and return `sizes`."""
        self.problems = {}
        restore.restore(self, self.target.url, "", at, self.report, merge=merge)
        return self.sizes()

    def undelete(self, *paths: str, at: Moment = None, **options: Any) -> dict[str, int]:
        """Run an undelete, and return `sizes`."""
        self.problems = {}
        self.stored_policy = Policy(ARCHIVE, self.target.url, fsid=self.fsid)
        restore.undelete(self, {names_of(path): names_of(path) for path in paths}, at, self.report, **options)
        return self.sizes()

    def report(self, names: tuple[bytes, ...], problem: str) -> None:
        if problem:
            self.problems[os.fsdecode(b"/".join(names))] = problem

    def sizes(self) -> dict[str, int]:
        """Return the size of each regular file, by its path."""
        files = (path for path in self.root.rglob("*") if stat.S_ISREG(path.lstat().st_mode))
        return {str(path.relative_to(self.root)): path.stat().st_size for path in files}

    def record(self, path: str) -> CopyRecord | None:
        return marks.current_record(self.describe((self.root / path).stat().st_ino), self.policy)

    # -- for the archiver --------------------------------------------------------------------------------------------

    @property
    def policy(self) -> Policy:
        assert self.stored_policy
        return self.stored_policy

    def set_policy(self, policy: Policy) -> None:
        self.stored_policy = policy._replace(fsid=self.fsid)

    def locked(self, name: str) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()

    def sync(self) -> None:
        pass

    def refresh(self) -> None:
        pass

    def note(self, name: str) -> dict[str, Any]:
        return self._notes.get(name, {})

    def set_note(self, name: str, **fields: Any) -> None:
        self._notes[name] = fields

    def key(self, archive: str) -> None:
        return None

    def quota_rules(self) -> list[Rule]:
        return []

    def open(self, ino: int, flags: int) -> int:
        return os.open(self._path_of(ino), flags | os.O_NOFOLLOW)

    def describe(self, ino: int) -> Description:
        found = os.stat(path := self._path_of(ino), follow_symlinks=path.is_relative_to("/proc"))
        inode = _EMPTY._replace(ino=ino, mode=found.st_mode, size=found.st_size, mtime=found.st_mtime_ns)
        return Description(inode._replace(**self._fields[ino]), self._hidden[ino], [])

    def set_hidden(self, ino: int, xattrs: Mapping[bytes, bytes]) -> None:
        self._hidden[ino] |= xattrs

    def set_attributes(self, ino: int, *, size_offline: bool = False, project_id: int = 0, **new: int) -> Inode | None:
        retention = new.pop("retention", None)
        if self._fields[ino].get("flags") and retention is not False:
            raise ScoutfsError("it is retained", errno.EPERM)
        new["flags"] = InodeFlag.RETENTION if retention else 0
        if size_offline:
            before = (path := self._path_of(ino)).stat()
            os.truncate(path, new.pop("size"))
            os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
            new["offline_blocks"] = 1
        self._fields[ino] |= new
        return self.describe(ino).inode if size_offline else None  # finding the path is slow, and only then needed

    def _path_of(self, ino: int) -> Path:
        """Return the descriptor of a file that has no name yet, or else a name."""
        device = self.root.stat().st_dev
        for path in Path("/proc/self/fd").iterdir():
            with contextlib.suppress(FileNotFoundError):
                found = path.stat()
                if (found.st_dev, found.st_ino, found.st_nlink) == (device, ino, 0):
                    return path
        return next(path for path in self.root.rglob("*") if path.lstat().st_ino == ino)


def names_of(path: str) -> tuple[bytes, ...]:
    return tuple(os.fsencode(name) for name in path.split("/") if name)
