"""A host without a kernel: the clocks, descriptors and targets that the archiver sees, and the steps of its jobs."""

import errno
import os
import secrets
import stat
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from random import Random
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from scoutfs.archive.files import ranges
from scoutfs.archive.files.policy import Policy
from scoutfs.archive.restore import conflicts
from scoutfs.archive.targets import packs
from tests.archive.memory_target import MemoryStore, MemoryTarget

if TYPE_CHECKING:
    from tests.archive.memory_volume import MemoryVolume

START = 1_800_000_000


class Killed(BaseException):
    """The archiver has stopped at this step."""


class MemoryClock:
    """Clocks of a host and of its targets, in seconds.  Only the model may look at `true_time`."""

    def __init__(self) -> None:
        self.true_time: float = START
        self.host_error = 0
        self.target_error = 0
        self.uptime_error = 0
        self.boot_id = "boot-0"
        self._boots = count(1)
        self._booted_at = self.true_time - 100

    def now(self) -> float:
        return self.true_time + self.host_error

    def uptime(self) -> float:
        return self.true_time - self._booted_at + self.uptime_error

    def target_now(self) -> float:
        return self.true_time + self.target_error

    def reboot(self, uptime: float = 0) -> None:
        """Begin another boot; with an `uptime`, it stands for another host that has run for so long."""
        self.boot_id = f"boot-{next(self._boots)}"
        self._booted_at = self.true_time - uptime


class MemoryHost:
    """Everything around the volumes.  A *step* is a request to a target, or a change of a volume."""

    def __init__(self) -> None:
        self.clock = MemoryClock()
        self.os = MemoryOs()
        self.stores: dict[str, MemoryStore] = {}
        self.on_step: Callable[[str], None] | None = None

    def step(self, description: str) -> None:
        if self.on_step:
            self.on_step(description)

    def store(self, url: str) -> MemoryStore:
        return self.stores.setdefault(url, MemoryStore(self.clock.target_now, self.step))

    def open_storage(self, policy: Policy, upload_log: object = None) -> MemoryTarget:
        return MemoryTarget(self.store(policy.target), policy.target, policy.archive)

    @contextmanager
    def stepping(self, on_step: Callable[[str], None] | None) -> Iterator[None]:
        """Call a function at each step."""
        outer, self.on_step = self.on_step, on_step
        try:
            yield
        finally:
            self.on_step = outer

    @contextmanager
    def once(self, prefix: str, event: Callable[[], object]) -> Iterator[None]:
        """Call a function at the first step whose description has a prefix; there must be one."""
        events = [event]

        def on_step(description: str) -> None:
            if events and description.startswith(prefix):
                events.pop()()

        with self.stepping(on_step):
            yield
        assert not events, f"there was no step '{prefix}'"

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Make the archiver run on this host, with random names that are the same in each run."""
        replacements = {"os": self.os, "open_storage": self.open_storage}
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(secrets, "token_bytes", Random(0).randbytes)
            patch.setattr(conflicts, "open", self.os.fdopen, raising=False)
            for module in [it for name, it in sys.modules.items() if name.startswith("scoutfs.archive.")]:
                for name in replacements.keys() & vars(module).keys():
                    patch.setattr(module, name, replacements[name])
            yield


@contextmanager
def block_ranges() -> Iterator[None]:
    """Recall single blocks, and outline each list of two lines, so that tiny files behave like huge ones."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ranges, "UNIT", packs.BLOCK_SIZE)
        patch.setattr(ranges, "WHOLE_MAX", 0)
        patch.setattr(packs, "SECTION_LINES_MIN", 1)
        yield


class MemoryRoot:
    """Mount point of a volume, in place of its path."""

    def __init__(self, volume: MemoryVolume) -> None:
        self.volume = volume

    def chmod(self, mode: int) -> None:
        self.volume.host.os.chmod(self, mode)


_Place = MemoryRoot | int | str | bytes


class MemoryOs:
    """The part of the module `os` that the archiver uses on a volume, as root."""

    def __init__(self) -> None:
        self._open: dict[int, tuple[MemoryVolume, int]] = {}
        self._numbers = count(1 << 20)

    def __getattr__(self, name: str) -> Any:
        if name.isupper() or name in ("fsencode", "fsdecode", "path", "strerror"):
            return getattr(os, name)
        raise AttributeError(f"os.{name} is not simulated")

    def descriptor(self, volume: MemoryVolume, ino: int) -> int:
        self._open[fd := next(self._numbers)] = volume, ino
        return fd

    def open(self, path: _Place, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        volume, ino = self._find(path, dir_fd)
        if flags & os.O_DIRECTORY and not volume.inode(ino).is_directory:
            raise _error(errno.ENOTDIR)
        if flags & os.O_TMPFILE == os.O_TMPFILE:
            ino = volume.create(stat.S_IFREG | mode)
        return self.descriptor(volume, ino)

    def close(self, fd: int) -> None:
        volume, ino = self._open.pop(fd)
        if (volume, ino) not in self._open.values():
            volume.drop_if_orphan(ino)

    @contextmanager
    def fdopen(self, fd: int, mode: str) -> Iterator[SimpleNamespace]:
        """Yield a file object that can only be truncated; the contents become a hole."""
        volume, ino = self._open[fd]

        def truncate(size: int) -> None:
            assert not (size and volume.nodes[ino].blocks), "a partial truncation is not simulated"
            volume.host.step("truncate")
            volume.write(ino, bytes(size))

        try:
            yield SimpleNamespace(fileno=lambda: fd, truncate=truncate)
        finally:
            self.close(fd)

    def posix_fallocate(self, fd: int, offset: int, length: int) -> None:
        """Extend a file that has no blocks; preallocated ones count as a hole here."""
        volume, ino = self._open[fd]
        assert not volume.nodes[ino].blocks, "preallocation beside data is not simulated"
        volume.host.step("fallocate")
        volume.write(ino, bytes(max(offset + length, volume.inode(ino).size)))

    def geteuid(self) -> int:
        return 0

    getegid = geteuid

    def stat(self, path: _Place, *, dir_fd: int | None = None, follow_symlinks: bool = True) -> SimpleNamespace:
        volume, ino = self._find(path, dir_fd)
        inode = volume.inode(ino)
        fields = {f"st_{name}": getattr(inode, name) for name in ("ino", "mode", "uid", "gid", "size", "nlink")}
        return SimpleNamespace(**fields, st_mtime_ns=inode.mtime)

    fstat = lstat = stat

    def access(self, path: _Place, mode: int, *, dir_fd: int, follow_symlinks: bool) -> bool:
        volume, parent = self._open[dir_fd]
        return path in volume.entries(parent)

    def listdir(self, path: _Place) -> list[str]:
        volume, ino = self._find(path)
        return [os.fsdecode(name) for name in volume.entries(ino)]

    def mkdir(self, name: bytes, mode: int = 0o777, *, dir_fd: int) -> None:
        self.mknod(name, stat.S_IFDIR | mode, dir_fd=dir_fd)

    def mknod(self, name: bytes, mode: int, device: int = 0, *, dir_fd: int) -> None:
        volume, parent = self._vacant(name, dir_fd)
        volume.link(volume.create(mode), parent, name)

    def link(self, source: _Place, name: bytes, *, dst_dir_fd: int) -> None:
        volume, parent = self._vacant(name, dst_dir_fd)
        volume.link(self._find(source)[1], parent, name)

    def chmod(self, path: _Place, mode: int) -> None:
        volume, ino = self._find(path)
        volume.set_inode(ino, mode=stat.S_IFMT(volume.inode(ino).mode) | mode)

    def chown(self, path: _Place, uid: int, gid: int) -> None:
        volume, ino = self._find(path)
        volume.set_inode(ino, uid=uid, gid=gid)

    def utime(self, path: _Place, *, ns: tuple[int, int]) -> None:
        volume, ino = self._find(path)
        volume.set_inode(ino, atime=ns[0], mtime=ns[1])

    def listxattr(self, path: _Place) -> list[str]:
        volume, ino = self._find(path)
        return [os.fsdecode(name) for name in volume.nodes[ino].xattrs if not name.startswith(b"scoutfs.hide.")]

    def getxattr(self, path: _Place, name: str | bytes) -> bytes:
        volume, ino = self._find(path)
        if (value := volume.nodes[ino].xattrs.get(os.fsencode(name))) is None:
            raise _error(errno.ENODATA)
        return value

    def setxattr(self, path: _Place, name: str | bytes, value: bytes) -> None:
        volume, ino = self._find(path)
        volume.set_hidden(ino, {os.fsencode(name): value})

    def removexattr(self, path: _Place, name: str | bytes) -> None:
        volume, ino = self._find(path)
        volume.set_hidden(ino, {os.fsencode(name): None})

    def _find(self, path: _Place, dir_fd: int | None = None) -> tuple[MemoryVolume, int]:
        if isinstance(path, MemoryRoot):
            return path.volume, 1
        if isinstance(path, int):
            return self._open[path]
        if dir_fd is None:
            return self._open[int(os.fsdecode(path).removeprefix("/proc/self/fd/"))]
        volume, parent = self._open[dir_fd]
        above = volume.nodes[parent].names[0][0] if volume.nodes[parent].names else parent
        if ino := {b".": parent, b"..": above, **volume.entries(parent)}.get(os.fsencode(path)):
            return volume, ino
        raise _error(errno.ENOENT)

    def _vacant(self, name: bytes, dir_fd: int) -> tuple[MemoryVolume, int]:
        volume, parent = self._open[dir_fd]
        if name in volume.entries(parent):
            raise _error(errno.EEXIST)
        return volume, parent


def _error(number: int) -> OSError:
    return OSError(number, os.strerror(number))
