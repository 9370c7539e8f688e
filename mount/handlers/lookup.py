# cython: annotation_typing=False, auto_pickle=False
"""Handlers of the FUSE requests that read names and attributes on a node of a cluster, under cluster locks.

A handler is a plain function that reads the volume with `try_ask`, and passes what it has found to `Replies`.  See
`scoutfs.client.volume.retry` for how it waits.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.retry import Soon, Wait, after, call, is_pending, settled, then
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.acl import ACL_NAMES
from scoutfs.files.data.extents import seek_step
from scoutfs.files.data.unwritten import read_recounted_inode
from scoutfs.files.errors import NoAttribute
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.namespace.links import read_target
from scoutfs.files.store import read_lock
from scoutfs.files.xattr.reading import XattrName
from scoutfs.host.event_loop import next_turn
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import Entry, Request
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.directory import Lister, OpenDirectory
from scoutfs.mount.handlers.scans import scan_xattrs, take_xattrs
from scoutfs.mount.handlers.staging import StagingWaits
from scoutfs.mount.kernel_cache.directory_guard import DirectoryGuards
from scoutfs.mount.kernel_cache.file_size import existing
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.replies import Replies
from scoutfs.storage.device import DeviceError

_XATTR_PREFIXES = (b"user.", b"trusted.", b"security.", b"scoutfs.")
_XATTR_LIST_MAX = 65536
"""Bytes of names above which Linux fails listxattr(2) with E2BIG, so that further names need not be read."""


class FileLookup:
    """Handlers of the requests that change nothing.  They raise Wait, ScoutfsError or OSError.

    root: the root directory as it was when the volume was mounted
    report: callback for corruption that a request skips instead of failing
    acl: True if access control lists are enabled
    """

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        staging: StagingWaits,
        root: RootDirectory,
        report: Report,
        *,
        acl: bool,
    ) -> None:
        self._client = client
        self._cache = cache
        self._report = report
        self._acl = acl
        self._staging = staging
        self._replies = Replies(client, cache, root, report, acl)
        self.root = self._replies.root
        # These two depend only on what the kernel has cached.
        self.getattr = self._replies.getattr
        self.lookup_probed = self._replies.lookup_probed
        self._lister = Lister(client, cache, self._replies, report)
        self.directory_guards = DirectoryGuards(cache.own_calls, lambda ino: cache.directory_names.path(ino))

    def lookup(self, dir_ino: int, name: bytes, request: Request, noted: int = 0) -> Soon[Entry]:
        """Handle a LOOKUP.  `noted` is the inode for which `StagingWaits` knows of this request already."""
        client = self._client
        self._replies.before_lookup(dir_ino, request.pid)
        try:
            ino = client.try_ask(read_lock(dir_ino), entry_ino, dir_ino, name)
            if ino is None:
                return self._replies.lookup(dir_ino, name, None, request)
            if ino != noted and ino in self._staging.watched:
                return after(self._staging.looked_up(ino, request.pid), self.lookup, dir_ino, name, request, ino)
            inode = client.try_ask(read_lock(ino), read_recounted_inode, ino, client.fmt_vers)
        except Wait as wait:
            raise Wait(partial(self._unless_unreadable, wait.call_again, dir_ino, name, request.pid)) from None
        # The kernel looks up "." to open a file handle.  That must fail for an inode that may be half deleted.
        if inode is None or (not inode.nlink and name == b"."):
            return Entry(0)
        return self._replies.lookup(dir_ino, name, inode, request)

    async def _unless_unreadable(
        self, call_again: Callable[[Any], Awaitable[Any]], dir_ino: int, name: bytes, pid: int, lookup: Any
    ) -> Any:
        """Wait and repeat a lookup.  If the node is fenced or its device fails, confirm a cached directory."""
        try:
            return await call_again(lookup)
        except (NodeEnded, DeviceError):
            unverified = self._replies.lookup_failed(dir_ino, name, pid)
            if unverified is None:
                raise
            return unverified

    def forget(self, ino: int, count: int) -> None:
        self._cache.forget(ino, count)

    def readlink(self, ino: int, request: Request) -> bytes:
        inode = self._replies.inode(ino)
        target: bytes = self._client.try_ask(read_lock(ino), read_target, inode)
        self._cache.directories.outdate(ino)  # reading a link makes the kernel invalidate the atime
        return target

    def getxattr(self, ino: int, name: bytes, request: Request) -> Soon[bytes]:
        self._check_attribute(name)
        step = None
        if name == b"security.capability" and not self._replies.is_probe(request):
            step = self._staging.before_change(ino, request.pid)
        value = after(step, self._replies.getxattr, ino, name, request)
        return then(value, _existing_value) if is_pending(value) else _existing_value(value)  # type: ignore[arg-type]

    def listxattr(self, ino: int, request: Request) -> Soon[list[bytes]]:
        if not self._replies.may_have_xattrs(ino):
            return []
        names: dict[bytes, None] = {}  # an attribute that is set anew during the scan can appear twice
        room = _XATTR_LIST_MAX

        def take(xattr: XattrName) -> bool:
            nonlocal room
            if not xattr.hidden and xattr.name not in names:
                names[xattr.name] = None
                if not xattr.name.startswith(b"trusted."):  # most callers do not get those
                    room -= len(xattr.name) + 1
            return room >= 0

        rest = take_xattrs(partial(self._client.try_ask, read_lock(ino)), ino, take)
        if rest is None:
            return list(names)
        return after(scan_xattrs(partial(self._client.ask, read_lock(ino)), ino, take, rest), list, names)

    def find_data(self, ino: int, offset: int, request: Request) -> Awaitable[int | None]:
        return self._replies.seek_data(ino, offset, partial(self._find, ino))

    def find_hole(self, ino: int, offset: int, request: Request) -> Awaitable[int | None]:
        return self._replies.seek_hole(ino, offset, partial(self._find, ino))

    @property
    def keeps_listings(self) -> bool:
        """Always True.  The kernel may cache directory listings, because the node invalidates them."""
        return True

    def opendir(self, ino: int, request: Request) -> OpenDirectory:
        # Wait for the cluster lock here, where the caller can be interrupted.  A waiting READDIR would hold the
        # directory's inode lock, on which other callers block uninterruptibly.
        if not self._client.generation(ino):
            self._replies.inode(ino)
        return OpenDirectory(self._lister, ino, request.pid)

    async def inode(self, ino: int) -> InodeItem:
        """Read an inode that the kernel knows, waiting as needed; see `Replies.inode`."""
        inode: InodeItem = await settled(call(self._replies.inode, ino))
        return inode

    def kernel_has_size(self, ino: int) -> bool:
        """Return True if the kernel is known to have the current size of a file."""
        return self._cache.known(ino).has_size()

    async def refresh_size(self, ino: int) -> None:
        """Give the kernel the current size of an open file."""
        if not self.kernel_has_size(ino):
            await self._cache.sizes.give(await self.inode(ino))

    async def _find(self, ino: int, whence: int, offset: int) -> tuple[int | None, int]:
        """Search the extents from `offset` on as lseek(2) does; return the result or None, and the file size."""
        at = offset
        while True:
            async with self._client.locked(read_lock(ino)) as held:
                inode = existing(await held.ask(read_inode_item, ino, self._client.fmt_vers))
                if offset >= inode.size:
                    return None, inode.size
                at, is_done = await held.ask(seek_step, inode, self._client.total_data_blocks, at, whence)
            if is_done:
                return None if whence == os.SEEK_DATA and at == inode.size else at, inode.size
            await next_turn()

    def _check_attribute(self, name: bytes) -> None:
        if not name.startswith(_XATTR_PREFIXES) and not (self._acl and name in ACL_NAMES):
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))


def _existing_value(value: bytes | None) -> bytes:
    if value is None:
        raise NoAttribute("the inode has no such attribute")
    return value
