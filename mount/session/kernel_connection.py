"""Place of a mount in the directory tree, and the system calls that the mount makes on itself there."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Iterable
from dataclasses import dataclass

from scoutfs.host.mount_table import mount_of, mount_table, mounted_at
from scoutfs.mount.control import tree as control
from scoutfs.mount.fuse.notify import Probed
from scoutfs.mount.host import syscalls


@dataclass(frozen=True, slots=True)
class KernelConnection:
    """The place of a mount: directory, FUSE descriptor, device number in the mount table.

    is_fuseblk: the kernel passes on sync(2) and the end of umount(2), see `scoutfs.mount.host.fuseblk`
    """

    directory: str
    fuse: int
    device: str
    is_fuseblk: bool = False

    def is_mounted(self) -> bool:
        """Return True if the directory still shows this mount; False also if no descriptor is free to find out."""
        with contextlib.suppress(OSError):
            mounted = mounted_at(self.directory)
            return mounted is not None and mounted.device == self.device
        return False

    def may_be_shown(self) -> bool:
        """Return False if certainly no directory shows this mount or a part of it."""
        with contextlib.suppress(OSError):
            return any(entry.device == self.device for entry in mount_table())
        return True

    def drop_unused(self) -> None:
        """Make the kernel drop all unused inodes of the mount, if it is visible and this is permitted."""
        with contextlib.suppress(syscalls.AttachError):
            if self.is_mounted():
                syscalls.drop_unused(self.directory)

    def revalidate(self, ino: int) -> None:
        """Make the kernel drop the dentry of a removed directory, see `syscalls.revalidate`."""
        with contextlib.suppress(OSError):
            if self.is_mounted():
                syscalls.revalidate(self.directory, ino)

    def walk(self, names: list[bytes]) -> int:
        """Look up a path of directories, see `syscalls.walk`."""
        return syscalls.walk(self.directory, names) if self.is_mounted() else errno.ENOENT

    def open_control(self) -> int | None:
        """Return a descriptor of `.scoutfs`, see `syscalls.open_dentry`; None if the mount is not visible."""
        with contextlib.suppress(OSError):
            return syscalls.open_dentry(self.directory, control.NAME) if self.is_mounted() else None
        return None

    def probe_size(self, name: bytes, locks_inode: bool, end: Callable[[], object]) -> Probed | None:
        """Return the size that the kernel uses for the file `name` in `.scoutfs`, see `syscalls.probe_size`."""
        return syscalls.probe_size(self._shown_at(), control.NAME + b"/" + name, locks_inode, end)

    def start_write_back(self, name: bytes, ranges: Iterable[tuple[int, int]], end: Callable[[], object]) -> None:
        """Start the write-back of the file `name` in `.scoutfs`, see `syscalls.start_write_back`."""
        syscalls.start_write_back(self._shown_at(), control.NAME + b"/" + name, ranges, end)

    def _shown_at(self) -> str:
        """Return a directory that shows the root of this mount: the mount point may have been moved or covered."""
        with contextlib.suppress(OSError):
            table = mount_table()
            for entry in table:
                if entry.device == self.device and entry.root == "/" and mount_of(entry.target, table) is entry:
                    return entry.target
        return self.directory
