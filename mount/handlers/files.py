# cython: annotation_typing=False, auto_pickle=False
"""Handlers of the FUSE requests that modify files.  Each runs as one or more operations under cluster locks."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from stat import S_IFDIR, S_IFREG, S_ISDIR
from typing import TypeVar

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import Access, permits, remove_attribute, set_attribute
from scoutfs.files.attributes import NO_ATTRIBUTES, NewAttributes, prepare_write, set_attributes_and_compare
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Capability
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.extents import check_online
from scoutfs.files.errors import (
    DamagedItem,
    Exists,
    IsADirectory,
    NotPermitted,
    OfflineError,
    QuotaExceeded,
    Stale,
    Unsupported,
    WrongType,
)
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.namespace.create import create, create_unlinked, symlink
from scoutfs.files.namespace.linking import link, rmdir, unlink
from scoutfs.files.namespace.rename import Names, RenameFlag, Whiteout
from scoutfs.log import Log
from scoutfs.mount.callers.credentials import (
    attribute_changer,
    changer,
    chowner,
    creator,
    has_capability,
    known_caller,
    may_override,
    proven_caller,
    writer,
)
from scoutfs.mount.callers.threads import (
    in_own_thread,
    is_write,
    may_submit_io,
    may_write,
    system_call,
    truncated_size,
)
from scoutfs.mount.fuse.handlers import OpenedFile, Report
from scoutfs.mount.fuse.protocol import Entry, OpenReply, Request, attributes_of
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.allocating import Allocating
from scoutfs.mount.handlers.directory import OpenDirectory
from scoutfs.mount.handlers.lookup import FileLookup, entry_ino, read_lock
from scoutfs.mount.handlers.loss_reports import before_link, before_rename
from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.handlers.open_file import ReadWriteOpenFile
from scoutfs.mount.handlers.runner import Executor, OperationRunner
from scoutfs.mount.handlers.scans import ask_in_steps
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.handlers.zeroing import Zeroing
from scoutfs.mount.host.access_mode import DEFAULT_MODE, MountMode
from scoutfs.mount.kernel_cache.bulk_write_back import WriteBackHandle
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.kernel_size import Need
from scoutfs.mount.kernel_cache.own_calls import Purpose

Result = TypeVar("Result")

_KEEP_SIZE, _PUNCH_HOLE, _ZERO_RANGE = 0x01, 0x02, 0x10
"""Flags of fallocate(2) (spec 06 §5.9)."""
_PERMISSIONS = 0o7777
_ACCESS = Access.READ, Access.WRITE, Access.READ | Access.WRITE, Access.READ | Access.WRITE
"""Permissions that open(2) requires, indexed by its access mode."""
_CHOWN, _FOWNER = Capability.CHOWN, Capability.FOWNER
_NAMELESS_TIMEOUT = 1e9
"""Seconds for which the dentry of an O_TMPFILE file is valid.

It has no name that could change, and none by which an overlay could revalidate it (spec 06 §11.4).
"""


class ReadWriteFiles(FileLookup):
    """Handlers of all file requests on a node of a cluster.  They raise ScoutfsError or OSError.

    The kernel has already checked permissions, but perhaps before another node changed them.  So the handlers check
    again whatever depends on the owner or the group (kernel-caches §11).

    needs_flush: the kernel must report every close(2), because closing releases POSIX locks
    """

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        root: RootDirectory,
        report: Report,
        log: Log,
        *,
        acl: bool,
        preallocation: Callable[[], Preallocation] = Preallocation,
        needs_flush: bool = False,
        device: str = "",
        lost_changes: LostChanges | None = None,
        mode: MountMode = DEFAULT_MODE,
        may_recall: Callable[[], bool] = lambda: True,
    ) -> None:
        self._needs_flush = needs_flush
        self.runner = OperationRunner(client, cache, log, preallocation, device, lost_changes, mode, may_recall)
        super().__init__(client, cache, self.runner.staging, root, report, acl=acl)

    def forget(self, ino: int, count: int) -> None:
        self.runner.linkable.discard(ino)
        self._cache.forget(ino, count)

    async def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Entry:
        own = self._cache.own_calls.of(request)
        if own.purpose is Purpose.SIZE_PROBE:
            # A probe calls chown(2) only to take the inode lock.  Use the lock, and fail the call to change nothing.
            await self._cache.sizes.use_inode_lock(ino, own.state)
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        found = self._cache.known(ino)
        async with self._cache.sizes.changing(ino, size or 0):
            inode, concerns_others = await self._set_attributes(ino, new, size, request)
            generation = self._client.generation(ino)
            entry = attributes_of(inode, 0)
            # A truncate has already recorded its size, and the lock may have moved since.
            found.replied(inode, size is None)
            if size:
                await self._cache.growth.announce({ino: found})
            if concerns_others:
                with suppress(ScoutfsError, OSError, trio.Cancelled):  # the change is made
                    # This reply must not undo what the notice of a later change has delivered in the meantime.
                    inode = await self._cache.owners.report(ino)
                    generation = self._client.generation(ino)
                    entry = attributes_of(inode, 0)
                    found.replied(inode, True)
        if inode.is_regular:
            if size is None and found.opens and not found.size_state().is_exact():
                # Kernel-caches §6, rule 6.  The kernel applies this reply late, and the file may have grown by then.
                # So a probe shrinks the size first, and the reply changes nothing.
                with suppress(ScoutfsError, trio.Cancelled):  # the change is made
                    await self._cache.sizes.use_inode_lock(ino)
            entry.st_size = await self._cache.sizes.set(ino, request.pid, True)
            # This reply overwrites any newer mode that a probe has delivered in the meantime.
            found.size_state().access_seen((inode.mode, inode.uid, inode.gid, inode.nlink), found.opens > 0)
        entry.attr_timeout = self._cache.setattr_timeout(ino, generation)
        return entry

    async def _set_attributes(
        self, ino: int, new: NewAttributes, size: int | None, request: Request
    ) -> tuple[InodeItem, bool]:
        """Return the changed inode, and True if the other nodes need a notice; see `kernel_cache.owners`."""
        concerns_others = False

        async def change(through: Executor) -> InodeItem:
            nonlocal concerns_others
            changed: InodeItem
            if _changes_owner(new):
                caller, capability = chowner(request, new.gid), _CHOWN
            else:
                caller, capability = chowner(request, self._cache.known(ino).permissions()[2]), _FOWNER
            operation = set_attributes_and_compare
            try:
                changed, concerns_others = await _as_owner(
                    request, capability, through.run, operation, ino, new, caller
                )
            except NotPermitted:
                if not new.is_touch or size is not None:
                    raise
                await self._check_touch(ino, request)
                changed, _ = await through.run(operation, ino, new, caller)
            if new.atime is not None:
                self.runner.access_times.forget(ino, new.atime)
            return changed

        if size is not None and request.flags and await self._undoes_failed_write(ino, size, request.pid):
            # The kernel has not raised its size for the parts of the write that succeeded.
            self._cache.known(ino).size_state().attributes_answered(size)
            inode = await self.inode(ino)
            self._cache.known(ino).size_state().seen(inode.size)
            if inode.size != size:
                # Correct the kernel's size, so that a program which did ask for this truncate succeeds if it retries.
                await self._cache.sizes.prepare(ino, Need.SET)
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        elif size is not None:
            and_then = None if new == NO_ATTRIBUTES else change
            inode = await self.runner.truncate(ino, size, writer(request), request.pid, and_then)
            if not size:  # Linux sends O_TRUNC in this form, after an OPEN without the flag
                self.runner.access_times.forget(ino)
        elif new == NO_ATTRIBUTES:
            inode = await self._change_nothing(ino, change, request)
        else:
            if self._has_stored_pages(ino, new):
                await self._cache.pages.drop(ino)
            inode = await change(self._client)
        return inode, concerns_others

    async def _check_touch(self, ino: int, request: Request) -> None:
        """Raise PermissionError if a caller who is not the owner is known to lack the permission to write."""
        caller = proven_caller(request)
        if caller is None or may_override(request, Capability.DAC_OVERRIDE):
            return
        if not await self._client.ask(read_lock(ino), permits, await self.inode(ino), Access.WRITE, caller, self._acl):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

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

    def _has_stored_pages(self, ino: int, new: NewAttributes) -> bool:
        """Return True if mappings may have dirty pages whose write-back would overwrite a new mtime."""
        return new.mtime is not None and self._cache.known(ino).mappable_handles > 0

    async def _change_nothing(
        self, ino: int, change: Callable[[Executor], Awaitable[InodeItem]], request: Request
    ) -> InodeItem:
        """Handle a SETATTR without new attributes: clear the set-id bits and capabilities, and update the ctime.

        This is what chown(2) does without an owner and a group, and only the owner may call it.  But the kernel sends
        the same request before any user's write to a set-id program.  That must succeed too, because the new data is in
        the page cache before the WRITE is sent, and the program must have lost its privileges by then.
        """
        if self._cache.known(ino).writers and await in_own_thread(partial(may_write, request.pid, ino)):
            return await self._client.run(prepare_write, ino, changer(request))
        return await change(self._client)

    async def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> Entry:
        return self._created(dir_ino, name, await self._make(dir_ino, name, mode, device, request), request.pid)

    async def _make(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> InodeItem:
        ino = await self._new_ino(dir_ino, S_ISDIR(mode), request, name)
        return await self._client.run(
            create, dir_ino, name, ino, mode, creator(request), request.umask, device, self._acl
        )

    async def _new_ino(self, dir_ino: int, is_directory: bool, request: Request, name: bytes = b"") -> int:
        """Allocate the number for a new inode in a directory; see `ino_pools`."""
        client = self._client
        project = 0
        if client.quotas.ledger.has_projects:
            # Read it under the write lock, which the creation needs anyway.
            directory = await client.run(WriteBatch.open, dir_ino)
            project = directory.proj if client.quotas.ledger.of_project(directory.proj) else 0
        return await client.new_ino(is_directory, dir_ino, project, request.uid, request.pid, name)

    def mkdir(self, dir_ino: int, name: bytes, mode: int, request: Request) -> Awaitable[Entry]:
        return self.mknod(dir_ino, name, S_IFDIR | mode & _PERMISSIONS, 0, request)

    async def symlink(self, dir_ino: int, name: bytes, target: bytes, request: Request) -> Entry:
        ino = await self._new_ino(dir_ino, False, request)
        inode = await self._client.run(symlink, dir_ino, name, ino, target, creator(request))
        return self._created(dir_ino, name, inode, request.pid)

    async def link(self, ino: int, dir_ino: int, name: bytes, request: Request) -> Entry:
        self._cache.known(ino).inode_lock_seen()
        if self.runner.lost_changes.has_names:
            await before_link(self._client, self.runner.lost_changes, ino)
        inode = await self._client.run(link, ino, dir_ino, name, revive=ino in self.runner.linkable)
        self.runner.linkable.discard(ino)
        generation = self._client.generation(dir_ino)
        entry = self._entry(inode, dir_ino, 0.0)
        try:
            if self._cache.known(ino).lacks_access():
                with suppress(ScoutfsError, trio.Cancelled):  # the link is made
                    await self._cache.sizes.use_inode_lock(ino)
            await self._of_old_inode(entry, inode, request)
        except BaseException:
            self._cache.forget(ino, 1)
            self._cache.named_unnoticed(dir_ino, name)
            raise
        self._cache.dentries.remove(dir_ino, name)
        entry.entry_timeout = self._cache.name_timeout(dir_ino, name, ino, request.pid, generation)
        return entry

    async def _of_old_inode(self, entry: Entry, inode: InodeItem, request: Request) -> None:
        """Complete the reply to a LINK or CREATE of an existing inode.

        The kernel applies such a reply even after an invalidation.  The reply therefore gets timeouts of zero, and a
        size that is safe for the kernel to apply.
        """
        entry.attr_timeout = 0
        entry.entry_timeout = 0
        if inode.is_regular:
            entry.st_size = await self._cache.sizes.set(inode.ino, request.pid, False)
        self._cache.directories.outdate(inode.ino)

    async def unlink(self, dir_ino: int, name: bytes, request: Request) -> None:
        self._unlinked(await _as_owner(request, _FOWNER, self._client.run, unlink, dir_ino, name))
        self._cache.dentries.unlinked(dir_ino, name)

    async def rmdir(self, dir_ino: int, name: bytes, request: Request) -> None:
        self._unlinked(await _as_owner(request, _FOWNER, self._client.run, rmdir, dir_ino, name))
        self._cache.dentries.unlinked(dir_ino, name)

    async def rename(self, names: Names, flags: int, request: Request) -> None:
        is_exchange = flags != 0 and flags & RenameFlag.EXCHANGE != 0
        moves = [names]
        whiteout = None
        if is_exchange:
            moves.append(Names(names.new_dir, names.new_name, names.old_dir, names.old_name))
        if flags and flags & RenameFlag.WHITEOUT:
            whiteout = Whiteout(await self._new_ino(names.old_dir, False, request), creator(request), self._acl)
        if self.runner.lost_changes.has_names:
            for move in moves:
                await before_rename(self._client, self.runner.lost_changes, move.old_dir, move.old_name)
        moving = {names[:2], names[2:]}
        self._cache.dentries.moving.update(moving)
        try:
            self._unlinked(await _as_owner(request, _FOWNER, self._client.rename, names, flags, whiteout))
        finally:
            self._cache.dentries.moving.difference_update(moving)
        self._cache.renamed(moves, request.pid)
        if directories := self._cache.directory_names.renamed(names[:2], names[2:], is_exchange=is_exchange):
            # The kernel moves the dentries only after the reply.
            self._cache.dentries.moving.update(moving)
            await self._cache.moved_directories.report(directories)
            self._cache.dentries.moving.difference_update(moving)

    async def setxattr(self, ino: int, name: bytes, value: bytes, flags: int, request: Request) -> None:
        self._check_attribute(name)
        caller = attribute_changer(request, name)
        create, replace = bool(flags & os.XATTR_CREATE), bool(flags & os.XATTR_REPLACE)
        await self._client.run(set_attribute, ino, name, value, caller, create=create, replace=replace)

    async def removexattr(self, ino: int, name: bytes, request: Request) -> None:
        self._check_attribute(name)
        await self._client.run(remove_attribute, ino, name, attribute_changer(request, name))

    async def create(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> tuple[ReadWriteOpenFile, OpenReply, Entry]:
        """Create and open a regular file.  Without O_EXCL, open the existing file if the name is already taken."""
        gone = None
        while True:
            try:
                inode = await self._make(dir_ino, name, S_IFREG | mode & _PERMISSIONS, 0, request)
            except Exists:
                # Another node has created the file since the kernel looked the name up.
                if flags & os.O_EXCL:
                    raise
            else:
                entry = self._created(dir_ino, name, inode, request.pid)
                self._cache.created(inode.ino)
                file, info = self._opened(inode, flags, request, True)
                return file, info, entry
            entry = await self.lookup(dir_ino, name, request)
            if entry.st_ino:
                break
            # The other node has already removed the file again, unless the entry points to a missing inode.
            ino = await self._client.ask(read_lock(dir_ino), entry_ino, dir_ino, name)
            if ino is not None and ino == gone:
                raise DamagedItem(f"directory {dir_ino} has an entry for inode {ino}, which does not exist")
            gone = ino
        try:
            ino = entry.st_ino
            await self._check_open(await self.inode(ino), flags, request)
            await self._staging.check_open(await self.inode(ino), flags, request.pid)
            if flags & os.O_TRUNC:
                await self.runner.truncate(ino, 0, writer(request), request.pid)
            inode = await self.inode(ino)
            _check_retention(inode, flags, request)
            if self._cache.known(ino).opens or (self._cache.known(ino).has_pages and flags & os.O_RDWR):
                # The file is in use here under another name, and this reply would change the kernel's size without the
                # inode lock.  ESTALE makes the kernel retry with a LOOKUP and an OPEN.
                raise Stale(f"inode {ino} already exists")
            self._cache.known(ino).replied(inode, True)
            await self._of_old_inode(entry, inode, request)
        except BaseException:
            self._cache.forget(entry.st_ino, 1)
            raise
        file, info = self._opened(inode, flags, request, flags & os.O_TRUNC != 0)
        return file, info, entry

    async def _check_open(self, inode: InodeItem, flags: int, request: Request) -> None:
        """Check that the caller of a CREATE may open an existing file.  The kernel assumes a new file, and skips this.

        ESTALE makes the kernel walk the path again and check for itself, but it retries only once.  So ESTALE is
        reserved for symbolic links, special files, and callers whose groups or capabilities the node cannot determine.
        """
        if inode.is_directory:
            raise IsADirectory(f"inode {inode.ino} is a directory")
        want = _ACCESS[flags & os.O_ACCMODE] | (Access.WRITE if flags & os.O_TRUNC else 0)
        caller = known_caller(request)
        if inode.is_regular and (inode.uid == request.uid or proven_caller(request) is not None):
            if await self._client.ask(read_lock(inode.ino), permits, inode, want, caller):
                return
            if not any(may_override(request, each) for each in (Capability.DAC_OVERRIDE, Capability.DAC_READ_SEARCH)):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        raise Stale(f"inode {inode.ino} already exists")

    async def tmpfile(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> tuple[ReadWriteOpenFile, OpenReply, Entry]:
        """Create and open an orphan inode for O_TMPFILE (spec 05 §6).  `name` is ignored."""
        ino = await self._new_ino(dir_ino, False, request)
        inode = await self._client.run(create_unlinked, dir_ino, ino, mode, creator(request), request.umask, self._acl)
        entry = self._entry(inode, dir_ino, 0.0)
        entry.entry_timeout = _NAMELESS_TIMEOUT
        self._cache.created(ino)
        if not flags & os.O_EXCL:
            self.runner.linkable.add(ino)
        file, info = self._opened(inode, flags, request, True)
        return file, info, entry

    async def open(self, ino: int, flags: int, request: Request) -> tuple[OpenedFile, OpenReply]:
        """Open a regular file, after giving the kernel its current size; return the handle and the reply flags."""
        pages = self._cache.pages
        own = self._cache.own_calls.of(request)
        if own.purpose is Purpose.WRITE_BACK:
            handle = WriteBackHandle(self._latest(own).ino, pages.bulk.opened(own.state))
            # A FLUSH would consume a pending write-back error, which belongs to the program.
            return handle, OpenReply(False, True, True)
        if ino in pages.discarding:
            for dropped in list(pages.discarding[ino]):
                await dropped.wait()
        inode = await self.inode(ino)
        _check_retention(inode, flags, request)
        if inode.offline_blocks:
            try:
                await self._staging.check_open(inode, flags, request.pid)
            except OfflineError:
                self.runner.access_times.refused(request.uid)
                raise
            inode = await self.inode(ino)  # the check may have waited
        if inode.offline_blocks and flags & os.O_APPEND and flags & os.O_ACCMODE and not flags & os.O_NONBLOCK:
            # The append would wait for the data while holding the inode lock.  Wait now, while no kernel lock is held.
            inode = await self._staging.once_staged(Waits.WRITE, KernelLocks(request.pid), partial(self._online, ino))
        if not inode.is_regular:
            raise IsADirectory(f"inode {ino} is a directory") if inode.is_directory else WrongType("not regular")
        found = self._cache.known(ino)
        size = found.size_state()
        size.seen(inode.size)
        size.thread_seen(request.pid)
        if not size.is_exact():
            # Count the file as open during the wait, so that it receives announcements from other nodes.
            self._cache.opened(ino, 0, inode)
            try:
                await self._cache.sizes.give(inode)
            finally:
                self._cache.closed(ino)
        if found.has_pages and found.is_unread(inode):
            await self.runner.access_times.watch_reads(inode, flags)
        becomes_mappable = flags & os.O_ACCMODE == os.O_RDWR and not found.mappable_handles and found.has_pages
        file, info = self._opened(inode, flags, request, False)
        if not becomes_mappable:
            return file, info
        try:
            # Cached pages would only slow down a handle that bypasses them.
            if file.direct_io or flags & os.O_DIRECT or not self.runner.backed.may_become_writable(ino):
                await pages.drop(ino)
            else:
                pages.will_cache(ino)
        except BaseException:
            file.close()
            raise
        return file, info

    async def opendir(self, ino: int, request: Request) -> OpenDirectory:
        if not request.flags & os.O_NOATIME:
            self.runner.access_times.used(await self.inode(ino))
        return await FileLookup.opendir(self, ino, request)

    async def readlink(self, ino: int, request: Request) -> bytes:
        self.runner.access_times.followed(await self.inode(ino))
        return await FileLookup.readlink(self, ino, request)

    async def _online(self, ino: int) -> InodeItem:
        """Return an inode, or raise OfflineError if a write to it would have to wait for staging."""
        client = self._client
        await ask_in_steps(client.ask, read_lock(ino), check_online, await self.inode(ino), client.total_data_blocks)
        return await self.inode(ino)

    async def fallocate(self, ino: int, mode: int, offset: int, length: int, request: Request) -> None:
        if mode & _PUNCH_HOLE:
            await self._fallocate(ino, mode, offset, length, request, [])
            return
        async with self.runner.backed.keeping(ino, offset, offset + length) as taken:
            await self._fallocate(ino, mode, offset, length, request, taken)

    async def _fallocate(
        self, ino: int, mode: int, offset: int, length: int, request: Request, taken: list[range]
    ) -> None:
        keep_size = mode & _KEEP_SIZE != 0
        kind = mode & ~_KEEP_SIZE
        end = offset + length
        if kind not in (0, _ZERO_RANGE) and mode != _PUNCH_HOLE | _KEEP_SIZE:
            raise Unsupported(f"flags {mode:#x} of fallocate")
        if request.flags & os.O_DSYNC:
            await self.report_loss(ino, request)
        size = self._cache.known(ino).size_state()
        is_done = False
        async with self._cache.sizes.changing(ino):
            while not is_done:
                # Allocate first: a call that fails for lack of space or quota must not have destroyed data.
                if kind != _PUNCH_HOLE:
                    step = Allocating(self.runner, ino, offset, end, changer(request), taken, keep_size=keep_size).run
                    await self._staging.once_staged(Waits.CHANGE_SIZE, KernelLocks(request.pid, inode=True), step, ino)
                if kind:
                    await Zeroing(self.runner, ino, offset, end, request, keep_blocks=kind == _ZERO_RANGE).run()
                if request.flags & os.O_DSYNC:
                    await self._client.fsync(ino)
                # Kernel-caches §6, rule 7.  The kernel would clear its pages between its old size and `end`.
                if not keep_size and not await self._cache.sizes.prepare(ino, Need.SET):
                    raise InterruptedError(errno.EINTR, os.strerror(errno.EINTR))
                # Rule 30.  The kernel will raise its size to `end`, so repeat if another node has truncated the file.
                is_done = keep_size or size.size >= end
        if kind:
            self._cache.pages.will_clear(ino, offset, end, request.pid)

    async def store_access_times(self) -> None:
        """Put the access times that are due into the open transaction, as far as that is possible in a short time."""
        await self.runner.access_times.flush()

    async def finish_deletions(self) -> None:
        """Delete the files that have lost their last link and that no node is using."""
        await self._client.finish_deletions()

    async def sync(self, ino: int | None = None, data_only: bool = False) -> None:
        """Make the changes of an inode durable, together with all earlier changes on this node.

        ino: inode number, or None for all inodes
        data_only: as for fdatasync(2)
        """
        if ino is None:
            await self._client.sync()
            return
        # Taking the lock forces any other node to commit its changes of the inode.
        await self._client.ask(read_lock(ino), read_inode_item, ino, self._client.fmt_vers)
        if data_only:
            await self._client.sync_data(ino)
        else:
            await self._client.fsync(ino)

    async def report_loss(self, ino: int, request: Request) -> None:
        """Raise ChangesLost if this sync must report changes that a fence discarded; see `loss_reports.report_loss`."""
        await self.runner.report_loss(ino, request.pid)

    def _opened(
        self, inode: InodeItem, flags: int, request: Request, is_new: bool
    ) -> tuple[ReadWriteOpenFile, OpenReply]:
        file = ReadWriteOpenFile(self.runner, inode.ino, flags, request, inode, self._needs_flush, is_new)
        # The reply always sets keep_cache: the kernel's own invalidation would block on pages that wait for staging.
        return file, OpenReply(file.direct_io, True, not file.flushes)

    def _created(self, dir_ino: int, name: bytes, inode: InodeItem, pid: int) -> Entry:
        """Return the reply for an inode that was just created under `name`."""
        if inode.is_directory:
            self._cache.directory_names.add(dir_ino, name, inode.ino)
        self._cache.dentries.remove(dir_ino, name)
        self._cache.notifier.created(inode.ino)
        return self._entry(inode, dir_ino, self._cache.name_timeout(dir_ino, name, inode.ino, pid))

    def _unlinked(self, inode: InodeItem | None) -> None:
        if inode is not None and not inode.nlink:
            self._client.ino_pools.removed(inode.ino)
            self._cache.may_be_unlinked(inode.ino)
            if inode.is_directory:
                self._cache.removed_directories.report_soon(inode.ino)


def _check_retention(inode: InodeItem, flags: int, request: Request) -> None:
    """Raise NotPermitted if an ordinary user opens a retained file for writing (spec 06 §11.1).

    A store to a mapping or a cached write changes the pages before the node can refuse it, and all readers on the node
    would see that.  Callers with CAP_SYS_ADMIN are exempt, because they can end the retention anyway, and archivers
    open files for writing to release and stage them.
    """
    if flags & os.O_ACCMODE and inode.retention and not has_capability(request, Capability.SYS_ADMIN):
        raise NotPermitted(f"inode {inode.ino} is retained")


async def _as_owner(
    request: Request, capability: Capability, run: Callable[..., Awaitable[Result]], *arguments: object
) -> Result:
    """Run an operation that the kernel has permitted because the caller is the owner or has `capability`.

    Another node may have changed the owner since the kernel checked.  So the operation checks again under the lock,
    using its last argument, `checked_uid`.  The caller's capability is looked up only if that check fails.
    """
    if request.uid:
        try:
            return await run(*arguments, request.uid)
        except NotPermitted:
            if not may_override(request, capability):
                raise
        except QuotaExceeded:
            if not has_capability(request, capability):
                raise
    return await run(*arguments)


def _changes_owner(new: NewAttributes) -> bool:
    """Return True if a SETATTR comes from chown(2), which may be called with neither an owner nor a group."""
    return new.uid is not None or new.gid is not None or new == NO_ATTRIBUTES
