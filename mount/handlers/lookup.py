# cython: annotation_typing=False, auto_pickle=False
"""Handlers of the FUSE requests that read names and attributes on a node of a cluster, under cluster locks."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from functools import partial
from stat import S_IFDIR, S_ISDIR
from typing import cast

import trio

from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import ACL_NAMES
from scoutfs.files.data.extents import seek_step
from scoutfs.files.data.unwritten import read_recounted_inode
from scoutfs.files.errors import DamagedItem, NoAttribute
from scoutfs.files.inode import AnyInode, decode_inode
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.namespace.links import parent, read_target
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.files.xattr.reading import XattrName, find_xattr
from scoutfs.format.acl import ACCESS_NAME
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.control import tree
from scoutfs.mount.control.root_guard import RootGuard
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import Entry, Request, attributes_of
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.directory import Lister, OpenDirectory
from scoutfs.mount.handlers.scans import scan_xattrs
from scoutfs.mount.handlers.staging import StagingWaits
from scoutfs.mount.kernel_cache.directory_guard import DirectoryGuards
from scoutfs.mount.kernel_cache.file_size import existing
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.own_calls import OwnCall, Purpose
from scoutfs.storage.device import DeviceError

_XATTR_PREFIXES = (b"user.", b"trusted.", b"security.", b"scoutfs.")
_READ = LockMode.READ
_XATTR_LIST_MAX = 65536
"""Bytes of names above which Linux fails listxattr(2) with E2BIG, so that further names need not be read."""


class FileLookup:
    """Handlers of the requests that change nothing.  They raise ScoutfsError or OSError.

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
        self.root = RootGuard(
            root,
            partial(client.ask, read_lock(ROOT_INO), _root_directory, client.fmt_vers),
            lambda: client.has_leader,
            report,
            acl=acl,
            may_lead_to_mounts=lambda name: cache.directory_names.may_lead_to_mounts(ROOT_INO, name),
            take_own_change=self._take_changed_root,
            try_read=partial(client.try_ask, read_lock(ROOT_INO), _root_directory, client.fmt_vers),
        )
        cache.is_root_in_doubt = self.root.is_in_doubt
        self._lister = Lister(client, cache, report)
        self.directory_guards = DirectoryGuards(cache.own_calls, lambda ino: cache.directory_names.path(ino))

    async def lookup(self, parent_ino: int, name: bytes, request: Request) -> Entry:
        client = self._client
        moved = self._cache.moved_directories
        gone = 0
        if request.pid in moved.callers:
            await moved.before_request(request.pid, parent_ino)
        while True:
            removals = self._cache.dentries.removals
            try:
                ino = await client.ask(read_lock(parent_ino), entry_ino, parent_ino, name)
                if ino is None:
                    return Entry(self._cache.name_timeout(parent_ino, name, 0, request.pid))
                generation = client.generation(parent_ino)
                if ino in self._staging.watched:
                    await self._staging.looked_up(ino, request.pid)
                inode = await client.ask(read_lock(ino), read_recounted_inode, ino, client.fmt_vers)
            except (NodeEnded, DeviceError):
                # Failing the lookup of a cached directory would detach the mounts below it.
                unverified = self._unverified_entry(parent_ino, name, request.pid)
                if unverified is None:
                    raise
                return unverified
            # The kernel looks up "." to open a file handle.  That must fail for an inode that may be half deleted.
            if inode is not None and (inode.nlink or name != b"."):
                self._cache.entries_used(parent_ino)
                is_name = name not in (b".", b"..")
                timeout = 0.0
                if is_name and removals == self._cache.dentries.removals:
                    timeout = self._cache.name_timeout(parent_ino, name, ino, request.pid, generation)
                entry = self._entry(inode, parent_ino, timeout)
                if inode.is_directory and is_name:
                    self._cache.directory_names.add(parent_ino, name, ino)
                    if ino in moved.inos and self._cache.own_calls.of(request).purpose is Purpose.NONE:
                        moved.looked_up(parent_ino, ino, request.pid)
                if not entry.attr_timeout and self._cache.known(ino).lacks_access():
                    entry.entry_timeout = 0.0
                    with suppress(ScoutfsError, OSError, trio.Cancelled):  # the lookup count is already raised
                        await self._cache.sizes.give(inode)
                return entry
            if ino == gone:
                # The entry points to an inode that does not exist.
                return Entry(0)
            # Another node has removed the inode in the meantime, and may have put another one in its place.
            gone = ino

    def _unverified_entry(self, parent_ino: int, name: bytes, pid: int) -> Entry | None:
        """Return a fenced node's reply for a cached directory, or None for any other name; see `directory_names`."""
        names = self._cache.directory_names
        names.spare_covered_file(parent_ino, name)
        ino = names.find(parent_ino, name)
        if ino is None or not self._cache.uncached(ino):
            return None
        self._cache.remember(ino)
        names.returned_unverified(pid, ino)
        return Entry(0, ino, S_IFDIR)

    def forget(self, ino: int, count: int) -> None:
        self._cache.forget(ino, count)

    async def lookup_probed(self, request: Request) -> Entry | None:
        """Return the file that a size probe or a bulk write-back thread is looking up, or None for other callers."""
        own = self._cache.own_calls.of(request)
        if own.purpose is Purpose.WRITE_BACK:
            entry = self._written_back(own)
            self._cache.remember(entry.st_ino)
            return entry
        if own.purpose is not Purpose.SIZE_PROBE:
            return None
        inode, size = await self._cache.sizes.probed(own.state)
        entry = attributes_of(inode, 0)
        entry.st_size = size
        self._cache.remember(entry.st_ino)
        self._cache.directories.outdate(entry.st_ino)
        return entry

    async def getattr(self, ino: int, request: Request) -> Entry:
        own = self._cache.own_calls.of(request)
        if own.purpose is Purpose.NEW_OWNER and own.state.ino == ino:
            entry = await self._cache.owners.answer(own.state, partial(self._current_attributes, ino, request, own))
        else:
            entry = await self._getattr(ino, request, own)
        if request.wants_birth_time:
            self._cache.birth_times.replying(entry)
        return entry

    async def _getattr(self, ino: int, request: Request, own: OwnCall) -> Entry:
        if own.purpose is Purpose.FORCED_LOOKUP:
            self._cache.forced_lookups.before_getattr(own.state, ino)
            return self._attributes(await self.inode(ino))
        if request.pid in self._cache.moved_directories.callers:
            await self._cache.moved_directories.before_request(request.pid)
        found = self._cache.known(ino)
        if found.kept or found.opens:
            return await self._current_attributes(ino, request, own)
        earlier = found.permissions()
        with self._cache.watching(ino) as invalidations:
            entry = await self._current_attributes(ino, request, own)
        if invalidations and any(earlier) and found.permissions() != earlier:
            if S_ISDIR(entry.st_mode) and await self._cache.directory_modes.deliver(ino, found, own):
                return entry
            # An invalidation has overtaken this reply, so the kernel will ignore it and check permissions against the
            # old mode.  ESTALE makes it retry the call instead (kernel-caches §5).
            raise _stale()
        return entry

    async def _current_attributes(self, ino: int, request: Request, own: OwnCall) -> Entry:
        if ino == ROOT_INO:
            return await self._root_attributes(request, own)
        if own.purpose is Purpose.WRITE_BACK:
            return self._written_back(own)
        if own.purpose is Purpose.DIRECTORY_GUARD and self._cache.uncached(ino):
            # A fenced node needs its guards too.  Linux ignores this reply, and goes by the permissions that it has.
            return Entry(0, ino, S_IFDIR)
        unverified = self._cache.directory_names.take_unverified(request.pid, ino)
        if unverified is not None:
            # Repeat the lookup to get its error.  If the node has recovered since, the path walk must start over.
            parent_ino, name = unverified
            await self._client.ask(read_lock(parent_ino), entry_ino, parent_ino, name)
            await self.inode(ino)
            raise _stale()
        inode = await self.inode(ino, True)
        if self._cache.dentries.is_unsafe(ino):
            await self._cache.name_checks.admit(ino, request.pid)
            inode = await self.inode(ino, True)
        found = self._cache.known(ino)
        if found.opens and not own.is_probe:
            found.pages().add_reader(request.pid, request.uid)
            found.size_state().thread_seen(request.pid)
            if not found.replied(inode, True):
                inode, size = await self._cache.sizes.give(inode, request.pid)
                self._cache.uncached(ino)
                if found.lacks_access():
                    raise _stale()  # otherwise the kernel would check permissions against the old mode
                entry = attributes_of(inode, 0)
                entry.st_size = size
                entry.show_atime(found.atime_shown(inode))
                return entry
        return self._attributes(inode)

    async def readlink(self, ino: int, request: Request) -> bytes:
        # Reading a link makes the kernel invalidate the atime.
        self._cache.directories.outdate(ino)
        async with self._client.locked(read_lock(ino)) as held:
            inode = existing(await held.ask(read_inode_item, ino, self._client.fmt_vers))
            return await held.ask(read_target, inode)

    async def getxattr(self, ino: int, name: bytes, request: Request) -> bytes:
        self._check_attribute(name)
        own = self._cache.own_calls.of(request)
        if ino == ROOT_INO and name == ACCESS_NAME:
            value = await self._root_access_list(own)
        elif own.is_probe:
            # Hide the attributes from a probe, or its chown(2) would remove the file's capabilities.
            value = None
            if name == ACCESS_NAME:
                self._cache.uncached(ino)
        else:
            if name == b"security.capability":
                await self._staging.before_change(ino, request.pid)
            value = await self._client.ask(read_lock(ino), find_xattr, ino, name)
        if name in ACL_NAMES:
            self._cache.acl_replied(ino)
        if value is None:
            raise NoAttribute(f"inode {ino} has no attribute {name!r}")
        return value

    async def listxattr(self, ino: int, request: Request) -> list[bytes]:
        names: dict[bytes, None] = {}  # an attribute that is set anew during the scan can appear twice
        room = _XATTR_LIST_MAX

        def take(xattr: XattrName) -> bool:
            nonlocal room
            if not xattr.hidden and xattr.name not in names:
                names[xattr.name] = None
                if not xattr.name.startswith(b"trusted."):  # most callers do not get those
                    room -= len(xattr.name) + 1
            return room >= 0

        await scan_xattrs(partial(self._client.ask, read_lock(ino)), ino, take)
        return list(names)

    async def find_data(self, ino: int, offset: int, request: Request) -> int | None:
        # A mapping may have dirty pages where the volume still has holes.
        found, size = await self._find(os.SEEK_DATA, ino, offset)
        end = size if found is None else found
        if offset >= end or not self._cache.pages.may_be_dirty(ino, offset, end):
            return found
        if not await self._cache.pages.write_back(ino, (offset, end)):
            return offset
        found, _ = await self._find(os.SEEK_DATA, ino, offset)
        return found

    async def find_hole(self, ino: int, offset: int, request: Request) -> int | None:
        pages = self._cache.pages
        hole, size = await self._find(os.SEEK_HOLE, ino, offset)
        while hole is not None and hole < size and pages.may_be_dirty(ino, hole, size):
            next_data, _ = await self._find(os.SEEK_DATA, ino, hole)
            end = max(next_data or size, hole + 1)
            if not await pages.write_back(ino, (hole, end)):
                return size
            hole, size = await self._find(os.SEEK_HOLE, ino, hole)
            if hole is None:  # another node has truncated the file
                return size if offset < size else None
            if hole < end:
                break
        return hole

    @property
    def keeps_listings(self) -> bool:
        """Always True.  The kernel may cache directory listings, because the node invalidates them."""
        return True

    async def opendir(self, ino: int, request: Request) -> OpenDirectory:
        if not self._client.generation(ino):
            # Wait for the cluster lock here, where the caller can be interrupted.  A waiting READDIR would hold the
            # directory's inode lock, on which other callers block uninterruptibly.
            await self.inode(ino)
        return OpenDirectory(self._lister, ino, request.pid)

    async def inode(self, ino: int, for_stat: bool = False) -> InodeItem:
        """Read an inode that the kernel knows.  Raises OSError (ESTALE) if it is gone or may be half deleted."""
        read = read_recounted_inode if for_stat else read_inode_item
        inode = await self._client.ask(read_lock(ino), read, ino, self._client.fmt_vers)
        if inode is None or (not inode.nlink and self._cache.known(ino).may_be_deleted):
            raise _stale()
        return inode

    def kernel_has_size(self, ino: int) -> bool:
        """Return True if the kernel is known to have the current size of a file."""
        found = self._cache.known(ino)
        return found.kept and found.size_state().is_expected()

    async def refresh_size(self, ino: int) -> None:
        """Give the kernel the current size of an open file."""
        if not self.kernel_has_size(ino):
            await self._cache.sizes.give(await self.inode(ino))

    async def _find(self, whence: int, ino: int, offset: int) -> tuple[int | None, int]:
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

    # Replies.  There must be no checkpoint between releasing the cluster lock and replying.  The kernel knows the inode
    # from the reply on, so it must be registered before another node can delete it.

    def _entry(self, inode: InodeItem, dir_ino: int, name_timeout: float) -> Entry:
        """Return a reply that gives the kernel a reference to an inode, and count that reference."""
        ino = inode.ino
        if ino >= tree.FIRST_INO:
            raise DamagedItem(f"inode number {ino} is out of range: it is reserved for control files of the mount")
        entry = attributes_of(inode, 0)
        entry.st_size, timeout = self._cache.remember_entry(inode)
        entry.show_atime(self._cache.known(ino).atime_shown(inode))
        entry.attr_timeout = timeout
        entry.entry_timeout = name_timeout
        self._cache.introduced(dir_ino, ino, timeout > 0 and name_timeout > 0, inode.is_directory)
        return entry

    def _written_back(self, own: OwnCall) -> Entry:
        """Return attributes for a bulk write-back thread.  They may be stale, so make the kernel ignore them."""
        inode = self._latest(own)
        self._cache.uncached(inode.ino)
        self._cache.directories.outdate(inode.ino)
        entry = attributes_of(inode, 0)
        entry.st_size = self._cache.known(inode.ino).size_shown(inode)
        return entry

    def _latest(self, own: OwnCall) -> InodeItem:
        """Return the file that a bulk write-back thread is working on, as of its last open.

        Takes no cluster lock.  Raises OSError (ENOENT) if the write-back is no longer needed.
        """
        ino = self._cache.pages.bulk.wanted(own.state)
        if ino is None or not self._cache.pages.is_mappable(ino) or (inode := self._cache.known(ino).latest) is None:
            raise OSError(errno.ENOENT, os.strerror(errno.ENOENT))
        return inode

    def _attributes(self, inode: InodeItem) -> Entry:
        """Return the GETATTR reply for an inode that was just read."""
        entry = attributes_of(inode, 0)
        if not self._cache.known(inode.ino).replied(inode, True):
            self._cache.uncached(inode.ino)
        entry.show_atime(self._cache.known(inode.ino).atime_shown(inode))
        entry.attr_timeout = self._cache.attribute_timeout(inode.ino, None, named=True)
        return entry

    async def _root_attributes(self, request: Request, own: OwnCall) -> Entry:
        waits = not own.is_probe
        root, is_current = await self.root.for_reply(waits=waits)
        if waits and is_current and self._cache.dentries.is_unsafe(ROOT_INO):
            await self._cache.name_checks.admit(ROOT_INO, request.pid)
            root, is_current = await self.root.for_reply()
        if waits and not is_current and await self._cache.name_checks.admit_unread(ROOT_INO):
            root, is_current = await self.root.for_reply()
        return self._attributes(cast(InodeItem, root.inode)) if is_current else attributes_of(root.inode, 0)

    async def _root_access_list(self, own: OwnCall) -> bytes | None:
        root, is_current = await self.root.for_reply(waits=not own.is_probe)
        if not is_current:
            self._cache.uncached(ROOT_INO)
        return root.acl

    def _take_changed_root(self) -> AnyInode | None:
        value = self._cache.take_changed_root()
        return decode_inode(ROOT_INO, value, self._client.fmt_vers) if value else None

    def _check_attribute(self, name: bytes) -> None:
        if not name.startswith(_XATTR_PREFIXES) and not (self._acl and name in ACL_NAMES):
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))


def read_lock(ino: int) -> LockRequest:
    """Return the request for a read lock on the group of an inode."""
    return inode_request(ino // LOCK_GROUP, _READ)


def entry_ino(items: Items, dir_ino: int, name: bytes) -> int | None:
    """Return the inode number that a name in a directory refers to, or None if there is no such entry."""
    if name == b".":
        return dir_ino
    if name == b"..":
        return dir_ino if dir_ino == ROOT_INO else parent(items, dir_ino) or dir_ino
    entry = find_entry(items, dir_ino, name)
    return None if entry is None else entry.ino


def _stale() -> OSError:
    """Return an ESTALE error, which makes the kernel retry the system call once."""
    return OSError(errno.ESTALE, os.strerror(errno.ESTALE))


def _root_directory(items: Items, fmt_vers: int) -> RootDirectory:
    inode = existing(read_inode_item(items, ROOT_INO, fmt_vers))
    return RootDirectory(inode, find_xattr(items, ROOT_INO, ACCESS_NAME) if inode.next_xattr_id else None)
