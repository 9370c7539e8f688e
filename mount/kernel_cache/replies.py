# cython: annotation_typing=False, auto_pickle=False
"""The door through which handlers report replies about names and attributes: one method for each kind of reply.

Each method applies the rules of this package in their order, and returns the reply with its size and timeouts.  The
handler calls it without a checkpoint since it has read or changed the volume, and returns the result as it is.  If the
kernel has to be told something first, that result is an awaitable.  `handles` and `writes` are the same for open files.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from stat import S_IFDIR, S_ISDIR
from typing import Any, cast

import trio

from scoutfs.client.volume.retry import Soon, after, call, is_pending, settled, wait_for
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import ACL_NAMES
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.unwritten import read_recounted_inode
from scoutfs.files.errors import DamagedItem, Stale
from scoutfs.files.inode import AnyInode, decode_inode
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.namespace.rename import Names
from scoutfs.files.store import read_lock
from scoutfs.files.xattr.reading import find_xattr
from scoutfs.format.acl import ACCESS_NAME
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.callers.threads import is_write, may_submit_io, system_call, truncated_size
from scoutfs.mount.control.root_guard import RootGuard
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, Request, attributes_of
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.kernel_cache.bulk_write_back import WriteBackHandle
from scoutfs.mount.kernel_cache.directories import decode
from scoutfs.mount.kernel_cache.file_size import existing
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.kernel_size import Need
from scoutfs.mount.kernel_cache.own_calls import OwnCall, Purpose

_NAMELESS_TIMEOUT = 1e9
"""Seconds for which the dentry of an O_TMPFILE file is valid.

It has no name that could change, and none by which an overlay could revalidate it (spec 06 §11.4).
"""
_PROGRAM = Purpose.NONE

_Find = Callable[[int, int], Awaitable[tuple[int | None, int]]]
"""Search of a file's extents.  It takes the whence and offset of lseek(2), and returns (result or None, size)."""


class Replies:
    """Builder of replies, which records what the kernel will cache.  Its methods raise ScoutfsError or OSError.

    root, report, acl: see `RootGuard`
    """

    def __init__(
        self, client: VolumeClient, cache: KernelInodeCache, root: RootDirectory, report: Report, acl: bool
    ) -> None:
        self._client = client
        self._cache = cache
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
        self._own_call = cache.own_calls.of

    def inode(self, ino: int, for_stat: bool = False) -> InodeItem:
        """Read an inode that the kernel knows.  Raises Wait, or OSError (ESTALE) if it is gone or half deleted."""
        read = read_recounted_inode if for_stat else read_inode_item
        inode: InodeItem | None = self._client.try_ask(read_lock(ino), read, ino, self._client.fmt_vers)
        if inode is None or (not inode.nlink and self._cache.known(ino).may_be_deleted):
            raise _stale()
        return inode

    # -- GETATTR -------------------------------------------------------------------------------------------------------

    def getattr(self, ino: int, request: Request) -> Soon[Entry]:
        """Answer a GETATTR or STATX.  Raises Wait."""
        cache = self._cache
        own = self._own_call(request)
        reply: Any
        if own.purpose is Purpose.NEW_OWNER and own.state.ino == ino:
            reply = cache.owners.answer(own.state, lambda: settled(call(self._current, ino, request, own)))
        elif own.purpose is Purpose.FORCED_LOOKUP:
            cache.forced_lookups.before_getattr(own.state, ino)
            reply = call(self._reread, ino)
        else:
            self.before_lookup(0, request.pid)
            found = cache.known(ino)
            earlier = None if found.kept or found.opens else found.permissions()
            reply = call(self._current, ino, request, own)
            if earlier is not None and not isinstance(reply, Entry):
                reply = self._unless_overtaken(reply, ino, found, earlier, own)
        if request.wants_birth_time:
            if not isinstance(reply, Entry):
                return self._with_birth_time(reply)
            cache.birth_times.replying(reply)
        return reply

    def _current(self, ino: int, request: Request, own: OwnCall) -> Soon[Entry]:
        """Return the current attributes, once the kernel may have them.  Raises Wait."""
        cache = self._cache
        if ino == ROOT_INO:
            return self._of_root(request.pid, not own.is_probe)
        if own.purpose is Purpose.WRITE_BACK:
            return self._written_back(own)
        if own.purpose is Purpose.DIRECTORY_GUARD and cache.uncached(ino):
            # A fenced node needs its guards too.  Linux ignores this reply, and goes by the permissions that it has.
            return Entry(0, ino, S_IFDIR)
        unverified = cache.directory_names.take_unverified(request.pid, ino)
        if unverified is not None:
            return call(self._verify, ino, unverified[0], unverified[1])
        inode = self.inode(ino, True)
        if cache.dentries.is_unsafe(ino):
            # Valid attributes would let path walks use the directory's wrong dentries.
            return after(cache.name_checks.admit(ino, request.pid), self._reread, ino)
        found = cache.known(ino)
        if found.opens and not own.is_probe:
            found.pages().add_reader(request.pid, request.uid)
            found.size_state().thread_seen(request.pid)
            if not found.replied(inode, True):  # rule exact_attributes
                return self._after_size(inode, found, request.pid)
        return self._attributes(inode)

    def _reread(self, ino: int) -> Entry:
        return self._attributes(self.inode(ino, True))

    def _attributes(self, inode: InodeItem) -> Entry:
        """Return the GETATTR reply for an inode that was just read."""
        ino = inode.ino
        found = self._cache.known(ino)
        entry = attributes_of(inode, 0)
        if not found.replied(inode, True):
            self._cache.uncached(ino)
        entry.show_atime(found.atime_shown(inode))
        entry.attr_timeout = self._cache.attribute_timeout(ino, True)
        return entry

    async def _after_size(self, inode: InodeItem, found: CachedInode, pid: int) -> Entry:
        """Give the kernel the size of an open file by other means, and return a reply that it will ignore."""
        inode, size = await self._cache.sizes.give(inode, pid)
        self._cache.uncached(inode.ino)
        if found.lacks_access():
            raise _stale()  # otherwise the kernel would check permissions against the old mode
        entry = attributes_of(inode, 0)
        entry.st_size = size
        entry.show_atime(found.atime_shown(inode))
        return entry

    async def _unless_overtaken(
        self, reply: Awaitable[Entry], ino: int, found: CachedInode, earlier: tuple[int, int, int], own: OwnCall
    ) -> Entry:
        """Wait for a reply, and make sure that the kernel gets its permissions if they differ from the `earlier`."""
        with self._cache.watching(ino) as invalidations:
            entry = await reply
        if invalidations and any(earlier) and found.permissions() != earlier:
            if S_ISDIR(entry.st_mode) and await self._cache.directory_modes.deliver(ino, found, own):
                return entry
            # An invalidation has overtaken this reply, so the kernel will ignore it and check permissions against the
            # old mode.  ESTALE makes it retry the call instead (kernel-caches §5).
            raise _stale()
        return entry

    async def _with_birth_time(self, reply: Awaitable[Entry]) -> Entry:
        entry = await reply
        self._cache.birth_times.replying(entry)
        return entry

    def _verify(self, ino: int, dir_ino: int, name: bytes) -> Entry:
        """Repeat a lookup that `lookup_failed` has answered, to get its error.  Without one, the walk starts over."""
        self._client.try_ask(read_lock(dir_ino), entry_ino, dir_ino, name)
        self.inode(ino)
        raise _stale()

    async def _of_root(self, pid: int, waits: bool) -> Entry:
        cache = self._cache
        root, is_current = await self.root.for_reply(waits=waits)
        if waits and is_current and cache.dentries.is_unsafe(ROOT_INO):
            await cache.name_checks.admit(ROOT_INO, pid)
            root, is_current = await self.root.for_reply()
        if waits and not is_current and await cache.name_checks.admit_unread(ROOT_INO):
            root, is_current = await self.root.for_reply()
        return self._attributes(cast(InodeItem, root.inode)) if is_current else attributes_of(root.inode, 0)

    def _take_changed_root(self) -> AnyInode | None:
        value = self._cache.take_changed_root()
        return decode_inode(ROOT_INO, value, self._client.fmt_vers) if value else None

    # -- GETXATTR ------------------------------------------------------------------------------------------------------

    def getxattr(self, ino: int, name: bytes, request: Request) -> Soon[bytes | None]:
        """Return the value of an extended attribute, or None if there is none.  Raises Wait."""
        is_probe = self._own_call(request).is_probe
        if ino == ROOT_INO and name == ACCESS_NAME:
            return self._root_access_list(not is_probe)
        value = None
        # A probe sees no attributes, or its chown(2) would remove the file's capabilities.
        if not is_probe and self.may_have_xattrs(ino):
            value = self._client.try_ask(read_lock(ino), find_xattr, ino, name)
        if is_probe and name == ACCESS_NAME:
            self._cache.uncached(ino)
        if name in ACL_NAMES:
            self._cache.acl_replied(ino)
        return value

    def may_have_xattrs(self, ino: int) -> bool:
        """Return False if an inode has never had an attribute, which is faster than a search.  Raises Wait."""
        inode = self._client.try_ask(read_lock(ino), read_inode_item, ino, self._client.fmt_vers)
        return inode is None or inode.next_xattr_id > 0

    def is_probe(self, request: Request) -> bool:
        """Return True if a request comes from one of the node's own threads that must not wait for a cluster lock."""
        return self._own_call(request).is_probe

    async def _root_access_list(self, waits: bool) -> bytes | None:
        root, is_current = await self.root.for_reply(waits=waits)
        if not is_current:
            self._cache.uncached(ROOT_INO)
        self._cache.acl_replied(ROOT_INO)
        return root.acl

    # -- LOOKUP --------------------------------------------------------------------------------------------------------

    def before_lookup(self, dir_ino: int, pid: int) -> None:
        """Raise Wait if a thread is retrying a path walk that has met a moved directory; see `moved_directories`."""
        moved = self._cache.moved_directories
        if pid in moved.callers:
            raise wait_for(moved.before_request, pid, dir_ino)

    def lookup(self, dir_ino: int, name: bytes, inode: InodeItem | None, request: Request) -> Soon[Entry]:
        """Return the reply to a LOOKUP that has found an inode, or None."""
        cache = self._cache
        pid = request.pid
        if inode is None:
            return Entry(cache.name_timeout(dir_ino, name, 0, pid))
        ino = inode.ino
        cache.entries_used(dir_ino)
        is_name = name not in (b".", b"..")
        entry = self._entry(inode, dir_ino, cache.name_timeout(dir_ino, name, ino, pid) if is_name else 0.0, True)
        if inode.is_directory and is_name:
            cache.directory_names.add(dir_ino, name, ino)
            if ino in cache.moved_directories.inos and self._own_call(request).purpose is _PROGRAM:
                cache.moved_directories.looked_up(dir_ino, ino, pid)
        if not entry.attr_timeout and cache.known(ino).lacks_access():
            entry.entry_timeout = 0.0
            return self._after_access(entry, inode)
        return entry

    async def _after_access(self, entry: Entry, inode: InodeItem) -> Entry:
        with suppress(ScoutfsError, OSError, trio.Cancelled):  # the lookup count is already raised
            await self._cache.sizes.give(inode)
        return entry

    def lookup_failed(self, dir_ino: int, name: bytes, pid: int) -> Entry | None:
        """Return a reply for a cached directory that cannot be read, or None for any other name.

        Failing its lookup would detach the mounts below it; see `directory_names`.
        """
        names = self._cache.directory_names
        names.spare_covered_file(dir_ino, name)
        ino = names.find(dir_ino, name)
        if ino is None or not self._cache.uncached(ino):
            return None
        self._cache.remember(ino)
        names.returned_unverified(pid, ino)
        return Entry(0, ino, S_IFDIR)

    async def lookup_probed(self, request: Request) -> Entry | None:
        """Return the file that a size probe or a bulk write-back thread is looking up, or None for other callers."""
        own = self._own_call(request)
        if own.purpose is Purpose.WRITE_BACK:
            entry = self._written_back(own)
        elif own.purpose is Purpose.SIZE_PROBE:
            inode, size = await self._cache.sizes.probed(own.state)
            entry = attributes_of(inode, 0)
            entry.st_size = size
            self._cache.directories.outdate(inode.ino)
        else:
            return None
        self._cache.remember(entry.st_ino)
        return entry

    def _entry(self, inode: InodeItem, dir_ino: int, name_timeout: float, is_counted: bool) -> Entry:
        """Return a reply that gives the kernel a reference to an inode, and count that reference.

        The kernel knows the inode from the reply on, so it is registered while no other node can delete it.

        is_counted: False for an entry of a listing, which may yet turn out not to fit
        """
        ino = inode.ino
        if ino >= FIRST_INO:
            raise DamagedItem(f"inode number {ino} is out of range: it is reserved for control files of the mount")
        entry = attributes_of(inode, 0)
        found = self._cache.remember(ino)
        if found.replied(inode, is_counted):
            entry.attr_timeout = self._cache.attribute_timeout(ino, False)
        else:
            self._cache.uncached(ino)
        entry.st_size = found.size_shown(inode)
        entry.show_atime(found.atime_shown(inode))
        entry.entry_timeout = name_timeout
        if is_counted:
            self._cache.introduced(dir_ino, ino, entry.attr_timeout > 0 and name_timeout > 0, inode.is_directory)
        return entry

    # -- READDIRPLUS ---------------------------------------------------------------------------------------------------

    def listing(
        self,
        reply: DirectoryReply,
        dir_ino: int,
        pid: int,
        generation: int,
        encoded: list[bytes],
        inodes: Mapping[int, InodeItem],
    ) -> int:
        """Add entries to a reply until it is full, and return their number.

        generation: generation of the directory's lock when the entries were read
        encoded: the entries, in the format of `directories.encode`
        inodes: inodes that were just read, by the index of their entry; the other entries get no attributes
        """
        self._cache.directories.outdate(dir_ino)  # a listing makes the kernel invalidate the directory's atime
        at = 0
        if self._cache.listed(dir_ino, generation, pid):
            for index, inode in inodes.items():
                at = reply.add_names(encoded, at, index)
                try:
                    if at < index or not self._add(reply, dir_ino, pid, encoded[index], inode):
                        return at
                except OSError:
                    continue  # stat(2) cannot represent its values, so it is listed without them
                at += 1
        return reply.add_names(encoded, at, len(encoded))

    def _add(self, reply: DirectoryReply, dir_ino: int, pid: int, encoded: bytes, inode: InodeItem) -> bool:
        """Add an entry with attributes to a listing; return False if there is no room for it."""
        ino, next_pos, _, name = decode(encoded)
        cache = self._cache
        entry = self._entry(inode, dir_ino, 0.0, False)
        entry.entry_timeout = cache.keep_name(dir_ino, name, ino, pid)
        if not reply.add(name, entry, next_pos):
            cache.forget(ino, 1)
            return False
        cache.introduced(dir_ino, ino, entry.attr_timeout > 0 and entry.entry_timeout > 0, inode.is_directory)
        if inode.is_directory:
            cache.directory_names.add(dir_ino, name, ino)
        return True

    # -- changes of names ----------------------------------------------------------------------------------------------

    def made(self, dir_ino: int, name: bytes | None, inode: InodeItem, pid: int) -> Entry:
        """Return the reply for an inode that was just created under a name, or for O_TMPFILE without one."""
        cache = self._cache
        ino = inode.ino
        if inode.is_regular:
            cache.created(ino)
        if name is None:
            entry = self._entry(inode, dir_ino, 0.0, True)
            entry.entry_timeout = _NAMELESS_TIMEOUT
            return entry
        if inode.is_directory:
            cache.directory_names.add(dir_ino, name, ino)
        cache.dentries.remove(dir_ino, name)
        cache.notifier.created(ino)
        return self._entry(inode, dir_ino, cache.name_timeout(dir_ino, name, ino, pid), True)

    def before_link(self, ino: int) -> None:
        """Record the arrival of a LINK, whose caller holds the inode lock."""
        self._cache.known(ino).inode_lock_seen()

    async def link(self, dir_ino: int, name: bytes, inode: InodeItem, pid: int) -> Entry:
        """Return the reply for a new link, which waits until its size is safe."""
        cache = self._cache
        ino = inode.ino
        generation = self._client.generation(dir_ino)
        entry = self._entry(inode, dir_ino, 0.0, True)
        try:
            if cache.known(ino).lacks_access():
                with suppress(ScoutfsError, trio.Cancelled):  # the link is made
                    await cache.sizes.use_inode_lock(ino)
            await self._of_old_inode(entry, inode, pid)
        except BaseException:
            cache.forget(ino, 1)
            cache.named_unnoticed(dir_ino, name)
            raise
        cache.dentries.remove(dir_ino, name)
        if self._client.generation(dir_ino) == generation:
            entry.entry_timeout = cache.name_timeout(dir_ino, name, ino, pid)
        return entry

    async def create_existing(
        self, entry: Entry, prepare: Callable[[], Awaitable[InodeItem]], flags: int, pid: int
    ) -> InodeItem:
        """Complete the result of `lookup` as the reply to a CREATE of a file that exists, and return the inode.

        prepare: checks the open, truncates the file if that is wanted, and returns its inode
        """
        try:
            inode = await prepare()
            found = self._cache.known(inode.ino)
            if found.opens or (found.has_pages and flags & os.O_RDWR):
                # The file is in use here under another name, and this reply would change the kernel's size without the
                # inode lock.  ESTALE makes the kernel retry with a LOOKUP and an OPEN.
                raise Stale(f"inode {inode.ino} already exists")
            found.replied(inode, True)
            await self._of_old_inode(entry, inode, pid)
        except BaseException:
            self._cache.forget(entry.st_ino, 1)
            raise
        return inode

    async def _of_old_inode(self, entry: Entry, inode: InodeItem, pid: int) -> None:
        """Complete the reply to a LINK or CREATE of an existing inode.

        The kernel applies such a reply even after an invalidation.  The reply therefore gets timeouts of zero, and a
        size that is safe for the kernel to apply.
        """
        entry.attr_timeout = 0
        entry.entry_timeout = 0
        if inode.is_regular:
            entry.st_size = await self._cache.sizes.set(inode.ino, pid, False)
        self._cache.directories.outdate(inode.ino)

    def unlink(self, dir_ino: int, name: bytes, inode: InodeItem | None) -> None:
        """Record an UNLINK or RMDIR, given the inode that has lost the link."""
        self._lost_link(inode)
        self._cache.dentries.remove(dir_ino, name)

    def rename(self, moves: Sequence[Names], replaced: InodeItem | None, pid: int) -> Awaitable[None] | None:
        """Record a RENAME, or the two halves of an exchange.  `replaced` is the inode that has lost a link."""
        cache = self._cache
        self._lost_link(replaced)
        cache.renamed(moves, pid)
        old, new = moves[0][:2], moves[0][2:]
        directories = cache.directory_names.renamed(old, new, is_exchange=len(moves) > 1)
        return self._report_moves(directories, {old, new}) if directories else None

    async def _report_moves(self, directories: Sequence[int], names: set[tuple[int, bytes]]) -> None:
        # The kernel moves the dentries only after the reply, so a lookup must not record them before.
        self._cache.dentries.moving.update(names)
        await self._cache.moved_directories.report(directories)
        self._cache.dentries.moving.difference_update(names)

    def _lost_link(self, inode: InodeItem | None) -> None:
        if inode is not None and not inode.nlink:
            self._cache.may_be_unlinked(inode.ino)
            if inode.is_directory:
                self._cache.removed_directories.report_soon(inode.ino)

    # -- SETATTR and FALLOCATE -----------------------------------------------------------------------------------------

    def setattr(
        self, ino: int, size: int | None, request: Request, change: Callable[[], Soon[tuple[InodeItem, bool]]]
    ) -> Soon[Entry]:
        """Answer a SETATTR.  Its caller holds the inode lock, on which the node relies during any wait.

        Rule changer_holds_lock.

        size: the new size, if the request is a truncate
        change: makes the change, or raises Wait; returns the inode, and True if other nodes need a notice (`owners`)
        """
        sizes = self._cache.sizes
        own = self._own_call(request)
        if own.purpose is Purpose.SIZE_PROBE:
            return self._for_probe(ino, own)
        found = self._cache.known(ino)
        step = sizes.begin_change(ino, size or 0)
        try:
            changed: Any = call(change) if step is None else after(step, change)
        except BaseException as error:
            if (step := sizes.end_change(ino)) is None:
                raise
            return after(step, _raise, error)
        if size is None and not is_pending(changed) and not changed[1]:
            found.replied(changed[0], True)
            if found.has_settled_size():
                step = sizes.end_change(ino)
                assert step is None, "a settled size needs no wait"
                return self._set(changed[0], found, request.pid, True)
        return self._setattr_later(changed, ino, found, size, request.pid)

    async def _setattr_later(self, changed: Any, ino: int, found: CachedInode, size: int | None, pid: int) -> Entry:
        cache = self._cache
        try:
            inode, concerns_others = await settled(changed)
            generation = self._client.generation(ino)
            # A truncate has already recorded its size, and the lock may have moved since.
            found.replied(inode, size is None)
            if size:
                await cache.growth.announce({ino: found})
            if concerns_others:
                with suppress(ScoutfsError, OSError, trio.Cancelled):  # the change is made
                    # This reply must not undo what the notice of a later change has delivered in the meantime.
                    read = cache.sizes.inode if size is None else cache.sizes.inode_for_truncate
                    inode = await cache.owners.report(ino, read)
                    generation = self._client.generation(ino)
                    found.replied(inode, True)
        finally:
            await settled(cache.sizes.end_change(ino))
        if inode.is_regular:
            if size is None and found.opens and not found.size_state().is_exact():
                # Rule shrink_before_setattr.  The kernel applies this reply late, and the file may have grown by then.
                # So a probe shrinks the size first, and the reply changes nothing.
                with suppress(ScoutfsError, trio.Cancelled):  # the change is made
                    await cache.sizes.use_inode_lock(ino)
            await cache.sizes.before_set(ino)
        return self._set(inode, found, pid, self._client.generation(ino) == generation)

    def _set(self, inode: InodeItem, found: CachedInode, pid: int, is_current: bool) -> Entry:
        """Return the reply to a SETATTR whose size is safe.  `is_current`: the lock has not moved since the change."""
        entry = attributes_of(inode, 0)
        if inode.is_regular:
            entry.st_size = found.size_state().set_answered(pid, True)
            # This reply overwrites any newer mode that a probe has delivered in the meantime.
            found.size_state().access_seen((inode.mode, inode.uid, inode.gid, inode.nlink), found.opens > 0)
        if is_current:
            entry.attr_timeout = self._cache.setattr_timeout(inode.ino)
        return entry

    async def _for_probe(self, ino: int, own: OwnCall) -> Entry:
        """Use the inode lock that a probe has taken with chown(2), and fail that call so that it changes nothing."""
        await self._cache.sizes.use_inode_lock(ino, own.state)
        raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    async def own_truncate(
        self, ino: int, size: int, pid: int, touch: Callable[[WriteBatch], InodeItem]
    ) -> InodeItem | None:
        """Return None if a truncate through a descriptor comes from a program.  Otherwise it must keep the size.

        Then run the operation `touch`, and return its inode, or raise OSError (EAGAIN) if the size is another.
        """
        if not await self._undoes_failed_write(ino, size, pid):
            return None
        state = self._cache.known(ino).size_state()
        state.attributes_answered(size)  # the kernel has not raised its size for the parts of the write that succeeded
        inode: InodeItem = await self._cache.pages.run_admitted(ino, lambda through: through.run(touch))
        state.seen(inode.size)
        if inode.size != size:
            # Correct the kernel's size, so that a program which did ask for this truncate succeeds if it retries.
            await self._cache.sizes.prepare(ino, Need.SET)
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return inode

    async def _undoes_failed_write(self, ino: int, size: int, pid: int) -> bool:
        """Return True if a truncate is the kernel's cleanup after a failed O_DIRECT write, not a call by a program.

        The kernel then truncates the file to its cached size, through the descriptor.  That size may be stale, so the
        truncate could discard what other nodes have appended.  A write from a bad address fails without sending a
        request, so the thread's current system call is checked as well.  In doubt, the result is True.
        """
        found = self._cache.known(ino)
        if not found.writers:
            return False
        has_failed = found.size_state().has_failed(pid, size)
        # After a write that failed only in part, the kernel's size is below the bounds that we have for it.
        is_cached_size = found.size_state().may_be(size)
        if not (has_failed or is_cached_size):
            return False
        call = await system_call(pid) if pid else b""
        if is_write(call):
            return True
        if truncated_size(call) is not None:
            return False
        # The call cannot be identified for an io_uring thread, a 32-bit program or a hidden caller.
        if has_failed:
            return is_cached_size or not call or may_submit_io(call)
        return found.shared > 0

    async def fallocate(self, ino: int, end: int | None, change: Callable[[], Awaitable[None]]) -> None:
        """Run the `change` of a FALLOCATE until its reply is safe.  The kernel will raise its size to `end`, if any."""
        sizes = self._cache.sizes
        size = self._cache.known(ino).size_state()
        is_done = False
        try:
            await settled(sizes.begin_change(ino, 0))
            while not is_done:
                await change()
                # Rule grow_before_set.  The kernel would clear its pages between its old size and `end`.
                if end is not None and not await sizes.prepare(ino, Need.SET):
                    raise InterruptedError(errno.EINTR, os.strerror(errno.EINTR))
                # Rule repeat_fallocate.  Another node may have truncated the file during that wait.
                is_done = end is None or size.size >= end
        finally:
            await settled(sizes.end_change(ino))

    # -- LSEEK ---------------------------------------------------------------------------------------------------------

    async def seek_data(self, ino: int, offset: int, find: _Find) -> int | None:
        """Answer SEEK_DATA.  A mapping may have dirty pages where the volume still has holes."""
        found, size = await find(os.SEEK_DATA, offset)
        end = size if found is None else found
        if offset >= end or not self._cache.pages.may_be_dirty(ino, offset, end):
            return found
        if not await self._cache.pages.write_back(ino, (offset, end)):
            return offset
        found, _ = await find(os.SEEK_DATA, offset)
        return found

    async def seek_hole(self, ino: int, offset: int, find: _Find) -> int | None:
        """Answer SEEK_HOLE, with the same care as `seek_data`."""
        pages = self._cache.pages
        hole, size = await find(os.SEEK_HOLE, offset)
        while hole is not None and hole < size and pages.may_be_dirty(ino, hole, size):
            next_data, _ = await find(os.SEEK_DATA, hole)
            end = max(next_data or size, hole + 1)
            if not await pages.write_back(ino, (hole, end)):
                return size
            hole, size = await find(os.SEEK_HOLE, hole)
            if hole is None:  # another node has truncated the file
                return size if offset < size else None
            if hole < end:
                break
        return hole

    # -- OPEN ----------------------------------------------------------------------------------------------------------

    def write_back_handle(self, request: Request) -> WriteBackHandle | None:
        """Return the handle for the OPEN of a bulk write-back thread, or None for a program."""
        own = self._own_call(request)
        if own.purpose is not Purpose.WRITE_BACK:
            return None
        return WriteBackHandle(self._latest(own).ino, self._cache.pages.bulk.opened(own.state))

    def before_open(self, ino: int) -> Awaitable[None] | None:
        """Wait until the pages whose write-back has failed are dropped; return None if there are none."""
        pages = self._cache.pages
        return pages.wait_for_discards(ino) if ino in pages.discarding else None

    def open(self, inode: InodeItem, pid: int) -> Awaitable[None] | None:
        """Give the kernel the size of a file that is being opened; return None if it has that size already."""
        size = self._cache.known(inode.ino).size_state()
        size.seen(inode.size)
        size.thread_seen(pid)
        return None if size.is_exact() else self._give_to_opener(inode)

    async def _give_to_opener(self, inode: InodeItem) -> None:
        # Count the file as open during the wait, so that it receives announcements from other nodes.
        self._cache.opened(inode.ino, 0, inode)
        try:
            await self._cache.sizes.give(inode)
        finally:
            self._cache.closed(inode.ino)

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


def _root_directory(items: Items, fmt_vers: int) -> RootDirectory:
    inode = existing(read_inode_item(items, ROOT_INO, fmt_vers))
    return RootDirectory(inode, find_xattr(items, ROOT_INO, ACCESS_NAME) if inode.next_xattr_id else None)


def _stale() -> OSError:
    """Return an ESTALE error, which makes the kernel retry the system call once."""
    return OSError(errno.ESTALE, os.strerror(errno.ESTALE))


def _raise(error: BaseException) -> Entry:
    raise error
