"""An archived volume without a mount, with the real target in a directory."""

from __future__ import annotations

import contextlib
import errno
import os
import stat
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

from scoutfs.api import Description, IndexedInode, Inode, ScoutfsError
from scoutfs.archive import copier, marks, packs, releaser
from scoutfs.archive.catalog import CatalogKeeper
from scoutfs.archive.policy import DAY, Policy
from scoutfs.archive.targets import MARKER, DirectoryTarget
from scoutfs.archive.volume import ROOT_INO

_EMPTY = Inode._make([0] * len(Inode._fields))._replace(nlink=1)


class FaultyTarget(DirectoryTarget):
    """Target with a hook; `after_put` gets the path of each new object."""

    after_put: Callable[[Path], object] | None = None

    def put(self, name, chunks):
        super().put(name, chunks)
        if self.after_put is not None:
            self.after_put(Path(self.url, name))


class MemoryVolume:
    """Stand-in for `ArchivedVolume`: one directory of files without holes, whose changes are committed at once."""

    name = "volume"
    own_inos: frozenset[int] = frozenset()

    def __init__(self, directory: Path) -> None:
        self.storage = directory / "target"
        self.storage.mkdir()
        self.policy = self.stored_policy = Policy("a" * 16, str(self.storage))
        self.target = FaultyTarget(self.policy.target, self.policy.archive)
        self.target.put(MARKER, [self.policy.archive.encode()])
        self._directory = directory
        self._seq = 1
        self._notes: dict[str, dict[str, Any]] = {"head": {"volume": "v" * 16}}
        self._files = {ROOT_INO: Description(_EMPTY._replace(ino=ROOT_INO, mode=stat.S_IFDIR), {}, [])}
        CatalogKeeper(self).write_full()

    # -- for tests ---------------------------------------------------------------------------------------------------

    def write(self, ino: int, data: bytes) -> None:
        """Create a file, or replace its contents under a new data version."""
        self._seq += 1
        self.data_path(ino).write_bytes(data)
        blocks = packs.whole_blocks(len(data)) // packs.BLOCK_SIZE
        inode = _EMPTY._replace(ino=ino, mode=stat.S_IFREG, size=len(data), online_blocks=blocks)
        inode = inode._replace(data_version=self._seq, data_seq=self._seq)
        xattrs = self._files[ino].xattrs if ino in self._files else {}
        self._files[ino] = Description(inode, xattrs, [(ROOT_INO, b"%d" % ino)])

    def add_copied(self, ino: int, data: bytes) -> Path:
        """Create a file and copy it; return its pack."""
        self.write(ino, data)
        assert list(copier.copy(self, [ino])) == [[(ino, None)]]
        return self.pack_of(ino)

    def try_release(self, ino: int) -> ScoutfsError | None:
        """Let the archiver release a file; return the reason if it has not."""
        ((_, error),) = releaser.release(self, [ino])
        return error

    def delete(self, ino: int) -> None:
        del self._files[ino]

    def data_path(self, ino: int) -> Path:
        return self._directory / str(ino)

    def pack_of(self, ino: int) -> Path:
        return self.storage / marks.current_record(self._files[ino], self.policy).objects()[0]

    def is_online(self, ino: int) -> bool:
        return not self._files[ino].inode.offline_blocks

    def has_record(self, ino: int) -> bool:
        return marks.RECORD in self._files[ino].xattrs

    def let_days_pass(self, days: float) -> None:
        """Make all objects older; the collector uses only the clock of the target."""
        for path in self.storage.rglob("*"):
            os.utime(path, (0, path.stat().st_mtime - days * DAY))

    # -- for the archiver --------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def locked(self, name: str) -> Iterator[None]:
        yield

    def sync(self) -> None:
        pass

    def quota_rules(self) -> list[object]:
        return []

    def note(self, name: str) -> dict[str, Any]:
        return self._notes.get(name, {})

    def set_note(self, name: str, **fields: Any) -> None:
        self._notes[name] = fields

    def changes(self, seq: int, ino: int = 0) -> tuple[int, list[IndexedInode]]:
        index = sorted(IndexedInode(file.inode.data_seq, number) for number, file in self._files.items())
        return self._seq, [entry for entry in index if entry >= (seq, ino)]

    def describe(self, ino: int, *, committed: bool = False, lasting: bool = False) -> Description | None:
        return self._files.get(ino)

    def open(self, ino: int, flags: int) -> int:
        return os.open(self.data_path(ino), os.O_RDONLY)

    def set_hidden(self, ino: int, changes: Mapping[bytes, bytes | None], data_version: int = 0) -> None:
        file = self._with_version(ino, data_version) if data_version else self._files[ino]
        xattrs = {name: value for name, value in {**file.xattrs, **changes}.items() if value is not None}
        self._files[ino] = file._replace(xattrs=xattrs)

    def release(self, ino: int, offset: int, length: int, data_version: int) -> None:
        file = self._with_version(ino, data_version)
        inode = file.inode._replace(online_blocks=0, offline_blocks=file.inode.online_blocks)
        self._files[ino] = file._replace(inode=inode)
        self.data_path(ino).unlink()

    def _with_version(self, ino: int, data_version: int) -> Description:
        if self._files[ino].inode.data_version != data_version:
            raise ScoutfsError("it has another data version", errno.ESTALE)
        return self._files[ino]
