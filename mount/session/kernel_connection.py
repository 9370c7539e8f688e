"""A mount's FUSE connection, its mount point, and the system calls that the node makes on its own filesystem."""

import contextlib
import errno
import fcntl
import os
import select
from collections.abc import Callable, Iterable, Iterator

import trio

from scoutfs.host.mount_table import mount_of, mount_table, mounted_at
from scoutfs.mount.callers.threads import find_directory, has_own_proc
from scoutfs.mount.control import tree as control
from scoutfs.mount.control.handlers import ControlHandlers
from scoutfs.mount.fuse.loop import RequestLoop
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.host import syscalls
from scoutfs.mount.host.privileges import may_open_handles
from scoutfs.mount.host.sync_page import SyncPage
from scoutfs.mount.host.syscalls import Probed, Refreshed
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.session.dispatch import Operations

READAHEAD_KB = 4096
"""Readahead of the kernel in KiB: four requests of the maximum size."""


class KernelConnection:
    """Connection to Linux, which all nodes of a mount use in turn.

    directory: mount point
    fuse: descriptor of /dev/fuse
    device: MAJOR:MINOR of the mount in the mount table
    is_fuseblk: Linux passes on sync(2) and the end of umount(2), see `scoutfs.mount.host.fuseblk`
    is_read_only: returns True while the filesystem is mounted with `ro`
    is_noatime: the same for `noatime`
    sync_page: the way by which sync(2) arrives, if Linux sends no request for it
    """

    def __init__(
        self,
        directory: str,
        fuse: int,
        device: str,
        is_fuseblk: bool = False,
        is_read_only: Callable[[], bool] = lambda: False,
        is_noatime: Callable[[], bool] = lambda: False,
        sync_page: SyncPage | None = None,
    ) -> None:
        self.directory = directory
        self.fuse = fuse
        self.device = device
        self.is_fuseblk = is_fuseblk
        self.is_read_only = is_read_only
        self.is_noatime = is_noatime
        self.sync_page = sync_page
        self.notifications = Notifications(fuse)
        self.own_calls = OwnCalls(self)
        self.was_found_lost = False
        """True once `is_lost` has returned True."""
        self._session: tuple[RequestLoop, ControlHandlers]
        self._hangups = select.poll()
        self._hangups.register(fuse, 0)

    # -- requests ------------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def session(self, operations: Operations) -> Iterator[None]:
        """Return a context in which `serve` passes requests to the handlers of one node."""
        self._session = RequestLoop(self.fuse, operations.raw_handler), operations.control
        try:
            yield
        finally:
            del self._session

    async def serve(self) -> None:
        """Handle requests until the connection ends or `stop_serving` is called, and all handlers have returned."""
        loop, handlers = self._session
        async with trio.open_nursery() as nursery:
            await nursery.start(handlers.relay.run, handlers.filesystem)
            await loop.run()
            nursery.cancel_scope.cancel()

    def stop_serving(self) -> None:
        """Stop reading requests.  Unread ones stay in the kernel's queue."""
        loop, _ = self._session
        loop.stop()

    def is_lost(self) -> bool:
        """Return True if Linux has closed the FUSE connection.

        Blocked requests must poll this, because `serve` does not return until they have finished.
        """
        is_lost = bool(self._hangups.poll(0))
        self.was_found_lost |= is_lost
        return is_lost

    # -- the mount point -----------------------------------------------------------------------------------------------

    def enlarge_readahead(self) -> None:
        """Raise the kernel's readahead for this mount to `READAHEAD_KB`.  Does nothing if that is not permitted."""
        name = f"{self.device}-fuseblk" if self.is_fuseblk else self.device
        with contextlib.suppress(OSError), open(f"/sys/class/bdi/{name}/read_ahead_kb", "w") as file:
            file.write(f"{READAHEAD_KB}\n")

    def detach(self, *, lazy: bool = False) -> None:
        """Unmount the directory, see `syscalls.detach`.  Blocks on requests; raises AttachError."""
        syscalls.detach(self.directory, lazy=lazy)

    def is_mounted(self) -> bool:
        """Return True if the directory still shows this mount; False if not, or if the mount table is unreadable."""
        with contextlib.suppress(OSError):
            mounted = mounted_at(self.directory)
            return mounted is not None and mounted.device == self.device
        return False

    def may_be_shown(self) -> bool:
        """Return True if this filesystem, or a part of it, may still be mounted somewhere."""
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
        directory = self._shown_at()
        return errno.ENODEV if directory is None else syscalls.walk(directory, names)

    def open_control(self) -> int | None:
        """Return a descriptor of `.scoutfs`, see `syscalls.open_dentry`; None if the mount is not visible."""
        with contextlib.suppress(OSError):
            return syscalls.open_dentry(self.directory, control.NAME) if self.is_mounted() else None
        return None

    def probe_size(self, name: bytes, locks_inode: bool, end: Callable[[], object]) -> Probed | None:
        """Return the size that the kernel uses for the file `name` in `.scoutfs`, see `syscalls.probe_size`."""
        return syscalls.probe_size(self._shown_at() or self.directory, control.NAME + b"/" + name, locks_inode, end)

    def start_write_back(self, name: bytes, ranges: Iterable[tuple[int, int]], end: Callable[[], object]) -> None:
        """Start the write-back of the file `name` in `.scoutfs`, see `syscalls.start_write_back`."""
        syscalls.start_write_back(self._shown_at() or self.directory, control.NAME + b"/" + name, ranges, end)

    def look_up_in(self, caller: int, node: int, path: list[bytes], name: bytes, opened: Callable[[], None]) -> int:
        """Look up a name in a cached directory, see `syscalls.look_up_in`.

        caller: a thread that uses the mount, and so leads to it even if it is covered or detached
        """
        directory = self._shown_at() or find_directory(caller, self.device)
        return syscalls.look_up_in(directory, node, path, name, opened) if directory else errno.ENODEV

    def open_directory(self, caller: int, node: int, path: list[bytes]) -> int | None:
        """Return the result of `syscalls.open_directory`, or None on an error.  For `caller`, see `look_up_in`."""
        with contextlib.suppress(OSError):
            if directory := self._shown_at() or find_directory(caller, self.device):
                return syscalls.open_directory(directory, node, path, self.device)
        return None

    def flock(self, fd: int, operation: int) -> int:
        """Call flock(2) for a result of `open_directory`; return 0 or the error number."""
        try:
            fcntl.flock(fd, operation)
        except OSError as error:
            return error.errno or errno.EIO
        return 0

    def close_directory(self, fd: int) -> None:
        """Close a result of `open_directory`."""
        os.close(fd)

    def can_force_lookups(self) -> bool:
        """Return True if the node can open any directory by its file handle, and can watch its own threads."""
        return may_open_handles() and has_own_proc() and self._shown_at() is not None

    def refresh_attributes(self, node: int) -> Refreshed | None:
        """Return the result of `syscalls.refresh_attributes`, or None if the inode cannot be reached."""
        with contextlib.suppress(OSError):
            if may_open_handles() and (directory := self._shown_at()):
                return syscalls.refresh_attributes(directory, node)
        return None

    def _shown_at(self) -> str | None:
        """Return a directory that shows the root of this mount, if any: it may have been moved or covered."""
        with contextlib.suppress(OSError):
            table = mount_table()
            for entry in table:
                if entry.device == self.device and entry.root == "/" and mount_of(entry.target, table) is entry:
                    return entry.target
        return None
