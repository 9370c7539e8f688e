"""An archived volume without a mount.

The requests of `MountedVolume` go to a table of inodes, which has transactions.  The policy and the notes are handled
by the real `ArchivedVolume`.
"""

import copy
import errno
import os
import secrets
import stat
import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from itertools import groupby
from typing import NamedTuple

from scoutfs.api import Description, FileUse, IndexedInode, Inode, Rule, ScoutfsError
from scoutfs.archive.files.lock_files import FOLDER, LOCKS, ROOT_INO
from scoutfs.archive.files.quotas import QuotaLimits
from scoutfs.archive.files.throttle import Throttle
from scoutfs.archive.files.volume import ArchivedVolume, upload_number
from scoutfs.files.data.extents import DataExtent, ExtentFlag
from scoutfs.files.xattr.indexes import Total
from tests.archive.memory_host import Killed, MemoryHost, MemoryRoot

BLOCK = 4096
CAPACITY = 1 << 30

Blocks = Mapping[int, bytes | None]
"""Contents of the blocks of a file by their numbers; None is offline, and a missing one is a hole."""


class MemoryInode(NamedTuple):
    """Inode with all of its items.  It is never changed in place, so a commit need not copy it."""

    inode: Inode
    xattrs: Mapping[bytes, bytes] = {}
    names: tuple[tuple[int, bytes], ...] = ()
    blocks: Blocks = {}


class MemoryVolume(ArchivedVolume):
    """Empty volume that is mounted on `host`."""

    def __init__(self, host: MemoryHost) -> None:
        self.host, self.clock, self.root = host, host.clock, MemoryRoot(self)
        self.name, self.fsid, self.has_cluster_locks = "volume", secrets.token_hex(8), True
        self.nodes: dict[int, MemoryInode] = {}
        self.capacity = CAPACITY
        self.used: dict[int, FileUse] = {}
        """Latest use of each file, as the nodes would report it."""
        self.unreadable: set[int] = set()
        """Inodes whose metadata is in a damaged block."""
        self._committed: dict[int, MemoryInode] = {}
        self._seq, self._last_ino = 1, 0
        self._held: list[str] = []
        self._uploads: set[int] = set()
        self.throttle = Throttle(self)
        self._target, self._opening = None, threading.Lock()
        self.create(stat.S_IFDIR | 0o755)
        self.link(folder := self.create(stat.S_IFDIR | 0o755), ROOT_INO, FOLDER.encode())
        self._lock_files = {name: self.create(stat.S_IFREG | 0o600) for name in LOCKS}
        for name, ino in self._lock_files.items():
            self.link(ino, folder, name.encode())
        self.own_inos = {folder, *self._lock_files.values()}
        self.commit()
        self.refresh()

    # -- for tests and system calls ----------------------------------------------------------------------------------

    def clone(self) -> MemoryVolume:
        """Return a snapshot, whose changes do not affect this volume."""
        other = copy.copy(self)
        other.nodes, other.root, other._held = dict(self.nodes), MemoryRoot(other), []
        other.throttle = Throttle(other)
        return other

    def lose_power(self) -> None:
        """Discard the open transaction."""
        self.nodes = {ino: node for ino, node in self._committed.items() if node.inode.nlink}
        self.refresh()

    def inode(self, ino: int) -> Inode:
        if ino not in self.nodes:
            raise ScoutfsError(f"inode {ino} does not exist", errno.ENOENT)
        return self.nodes[ino].inode

    def entries(self, directory: int) -> dict[bytes, int]:
        return {name: ino for ino, node in self.nodes.items() for parent, name in node.names if parent == directory}

    def paths(self, directory: int = ROOT_INO) -> dict[str, int]:
        """Return the regular files of users below a directory."""
        found = {}
        for name, ino in sorted(self.entries(directory).items()):
            if self.inode(ino).is_regular:
                found[name.decode()] = ino
            elif ino not in self.own_inos:
                found |= {f"{name.decode()}/{path}": below for path, below in self.paths(ino).items()}
        return found

    def create(self, mode: int) -> int:
        """Return a new inode without a name."""
        self.host.step("create")
        self._last_ino += 1
        now = self._now()
        inode = Inode._make([0] * len(Inode._fields))._replace(ino=self._last_ino, mode=mode, crtime=now, mtime=now)
        self.nodes[inode.ino] = MemoryInode(inode)
        self.replace(inode.ino, ctime=now)
        return inode.ino

    def link(self, ino: int, parent: int, name: bytes) -> None:
        self.host.step("link")
        self.replace(ino, names=(*self.nodes[ino].names, (parent, name)), ctime=self._now())
        self.replace(parent, ctime=self._now(), mtime=self._now())

    def unlink(self, parent: int, name: bytes) -> None:
        ino = self.entries(parent)[name]
        self.replace(ino, names=tuple(it for it in self.nodes[ino].names if it != (parent, name)), ctime=self._now())
        self.replace(parent, ctime=self._now(), mtime=self._now())
        self.drop_if_orphan(ino)

    def drop_if_orphan(self, ino: int) -> None:
        if ino in self.nodes and not self.inode(ino).nlink:
            del self.nodes[ino]

    def write(self, ino: int, data: bytes) -> None:
        """Replace the contents of a file under a new data version; blocks of zeros become holes."""
        blocks = {number: block for number, block in _split(0, data).items() if any(block)}
        version = self.inode(ino).data_version + 1
        self.replace(ino, blocks=blocks, size=len(data), data_version=version, data_seq=self._seq)
        self.replace(ino, ctime=self._now(), mtime=self._now(), version=self.inode(ino).version + 1)

    def read(self, ino: int, offset: int = 0, length: int = CAPACITY) -> bytes:
        """Return bytes of a file.  Offline ones give ENODATA."""
        end = min(offset + length, self.inode(ino).size)
        blocks = [self.nodes[ino].blocks.get(number, bytes(BLOCK)) for number in range(offset // BLOCK, _count(end))]
        if None in blocks:
            raise ScoutfsError("the data is offline", errno.ENODATA)
        return b"".join(blocks)[offset % BLOCK :][: max(end - offset, 0)]

    def use(self, ino: int, *, stays_open: bool = False) -> None:
        """Open a file for reading.  The atime is not stored yet."""
        now = int(self.clock.now())
        self.used[ino] = FileUse(stays_open, now, now, self.used.get(ino, FileUse()).began)

    def set_inode(self, ino: int, **fields: int) -> None:
        """Change fields as a system call does."""
        self.host.step("setattr")
        self.replace(ino, **{"ctime": self._now(), **fields})

    def replace(self, ino: int, **fields: object) -> None:
        """Change fields of a `MemoryInode` or of its inode in the open transaction, without any check."""
        node = self.nodes[ino]._replace(**{name: fields.pop(name) for name in MemoryInode._fields if name in fields})
        offline = sum(block is None for block in node.blocks.values())
        fields |= {"online_blocks": len(node.blocks) - offline, "offline_blocks": offline}
        fields |= {"meta_seq": self._seq, "nlink": len(node.names) + (ino == ROOT_INO)}
        self.nodes[ino] = node._replace(inode=node.inode._replace(**fields))

    # -- for the archiver --------------------------------------------------------------------------------------------

    @contextmanager
    def locked(self, name: str) -> Iterator[None]:
        """Hold a lock.  A job that interrupts its holder would wait for ever, so it is killed."""
        if name in self._held:
            raise Killed(f"waiting for the lock {name}")
        self._held.append(name)
        try:
            self.refresh()
            yield
        finally:
            self._held.remove(name)

    @contextmanager
    def uploading(self, pack: str) -> Iterator[None]:
        self._uploads.add(upload_number(pack))
        try:
            self.refresh()
            yield
        finally:
            self._uploads.remove(upload_number(pack))

    def uploads(self) -> set[int]:
        return set(self._uploads)

    def commit(self) -> None:
        self.host.step("commit")
        self._committed = dict(self.nodes)
        self._seq += 1

    def data_space(self) -> tuple[int, int]:
        return self.capacity - sum(node.inode.online_blocks for node in self._committed.values()) * BLOCK, self.capacity

    def uses(self, inos: Iterable[int], *, local: bool = False) -> dict[int, FileUse]:
        return {ino: self.used.get(ino, FileUse()) for ino in inos}

    def changes(self, seq: int, ino: int = 0) -> tuple[int, list[IndexedInode]]:
        index = (IndexedInode(node.inode.meta_seq, number) for number, node in self._committed.items())
        return self._seq - 1, sorted(entry for entry in index if entry >= (seq, ino))[: self.CHANGES_MAX]

    def indexed(
        self, major: int, last_minor: int = 1 << 64, first: tuple[int, int] = (0, 0)
    ) -> Iterator[tuple[int, int]]:
        found = ((numbers[1], ino) for ino, numbers, _ in self._tagged(b"indx", 2) if numbers[0] == major)
        yield from sorted(entry for entry in found if first <= entry and entry[0] <= last_minor)

    def totals(self, first_number: int) -> Iterator[Total]:
        values: dict[tuple[int, ...], list[int]] = {}
        for _, numbers, value in self._tagged(b"totl", 3):
            values.setdefault(numbers, []).append(int(value))
        return (Total(name, sum(each), len(each)) for name, each in sorted(values.items()) if name[0] == first_number)

    def limits(self) -> QuotaLimits:
        return QuotaLimits()

    def quota_rules(self) -> list[Rule]:
        return []

    def describe(self, ino: int, *, committed: bool = False, lasting: bool = False) -> Description | None:
        if ino in self.unreadable:
            raise _unreadable(ino)
        if lasting and ino in self.nodes and self.inode(ino).data_seq == self._seq:
            self.commit()
        node = (self._committed if committed else self.nodes).get(ino)
        return node and Description(node.inode, dict(node.xattrs), list(node.names))

    def describe_all(self, inos: Iterable[int]) -> Iterator[tuple[int, Description | ScoutfsError | None]]:
        for ino in inos:
            yield ino, _unreadable(ino) if ino in self.unreadable else self.describe(ino, committed=True)

    def extents(self, ino: int, offset: int = 0, *, committed: bool = False) -> Iterator[DataExtent]:
        node = (self._committed if committed else self.nodes).get(ino)
        blocks = enumerate(sorted(node.blocks.items()) if node else ())
        for (_, is_offline), run in groupby(blocks, lambda it: (it[1][0] - it[0], it[1][1] is None)):
            numbers = [number for _, (number, _) in run]
            if numbers[-1] >= offset // BLOCK:
                yield DataExtent(numbers[0], len(numbers), *((0, ExtentFlag.OFFLINE) if is_offline else (1, 0)))

    def open(self, ino: int, flags: int = os.O_RDONLY) -> int:
        if ino not in self.nodes:
            raise ScoutfsError(f"inode {ino} has no name", errno.ESTALE)
        return self.host.os.descriptor(self, ino)

    def set_hidden(self, ino: int, xattrs: Mapping[bytes, bytes | None], data_version: int = 0) -> None:
        self.host.step("set_hidden")
        self._check_version(ino, data_version or self.inode(ino).data_version)
        merged = {**self.nodes[ino].xattrs, **xattrs}
        kept = {name: value for name, value in merged.items() if value is not None}
        self.replace(ino, xattrs=kept, version=self.inode(ino).version + 1)

    def set_attributes(self, ino: int, *, size_offline: bool = False, **new: int) -> Inode:
        self.host.step("set_attributes")
        assert not new.pop("retention", False), "retention is not simulated"
        if "project_id" in new:
            new["proj"] = new.pop("project_id")
        if size_offline:
            self.replace(ino, blocks=dict.fromkeys(range(_count(new["size"]))), data_seq=self._seq)
        self.replace(ino, **new)
        return self.inode(ino)

    def release(self, ino: int, offset: int, length: int, data_version: int) -> None:
        self.host.step("release")
        self._check_version(ino, data_version)
        blocks, numbers = self.nodes[ino].blocks, range(offset // BLOCK, _count(offset + length))
        self.replace(ino, blocks={number: None if number in numbers else block for number, block in blocks.items()})

    def stage(self, ino: int, offset: int, data: bytes, data_version: int, limit: int = 0) -> None:
        self.host.step("stage")
        self._check_version(ino, data_version)
        blocks = {**self.nodes[ino].blocks, **_split(offset, data)}
        self.replace(ino, blocks=blocks, version=self.inode(ino).version + 1)

    def punch_offline(self, ino: int, offset: int, length: int, data_version: int) -> None:
        self.host.step("punch")
        self._check_version(ino, data_version)
        blocks, numbers = self.nodes[ino].blocks, range(offset // BLOCK, _count(offset + length))
        if any(blocks.get(number) for number in numbers):
            raise ScoutfsError("a block is allocated", errno.EINVAL)
        self.replace(ino, blocks={number: block for number, block in blocks.items() if number not in numbers})

    def stage_runs(self, ino: int, runs: Iterable[tuple[int, bytes]], data_version: int) -> None:
        for offset, data in runs:
            self.stage(ino, offset, data, data_version)

    def punch_runs(self, ino: int, runs: Iterable[tuple[int, int]], data_version: int) -> None:
        for offset, length in runs:
            self._punch_unless_allocated(ino, offset, length, data_version)

    def _check_version(self, ino: int, data_version: int) -> None:
        if self.inode(ino).data_version != data_version:
            raise ScoutfsError("it has another data version", errno.ESTALE)

    def _tagged(self, tag: bytes, count: int) -> Iterator[tuple[int, tuple[int, ...], bytes]]:
        """Yield the inode, the last numbers of the name, and the value of the committed attributes with a tag."""
        for ino, node in self._committed.items():
            for name, value in node.xattrs.items():
                if name.startswith(b"scoutfs.hide.%s." % tag):
                    yield ino, tuple(map(int, name.split(b".")[-count:])), value

    def _now(self) -> int:
        return int(self.clock.now()) * 10**9


def _unreadable(ino: int) -> ScoutfsError:
    return ScoutfsError(f"inode {ino} is in a damaged block", errno.EIO)


def _count(size: int) -> int:
    return -(-size // BLOCK)


def _split(offset: int, data: bytes) -> dict[int, bytes]:
    return {(offset + at) // BLOCK: data[at : at + BLOCK].ljust(BLOCK, b"\0") for at in range(0, len(data), BLOCK)}
