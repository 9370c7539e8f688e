# cython: annotation_typing=False, auto_pickle=False
"""Handlers of the FUSE requests that modify files.  Most are one operation, run with `try_run`.

Nothing after that call may raise Wait, because the handler would then make its change again.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from stat import S_IFDIR, S_IFREG, S_ISDIR
from typing import TypeVar

from scoutfs.client.volume.retry import Soon, after, call, settled, then
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.acl import Access, permits, remove_attribute, set_attribute
from scoutfs.files.attributes import NO_ATTRIBUTES, NewAttributes, prepare_write, set_attributes_and_compare
from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller, Capability
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.extents import check_online
from scoutfs.files.data.truncate import touch_if_sized
from scoutfs.files.data.unwritten import read_recounted_inode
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
from scoutfs.files.namespace.directory import entry_ino
from scoutfs.files.namespace.linking import link, rmdir, unlink
from scoutfs.files.namespace.rename import Kinship, KinshipNeeded, Names, RenameFlag, Whiteout, rename
from scoutfs.files.store import read_lock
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
    may_write,
)
from scoutfs.mount.fuse.handlers import OpenedFile, Report
from scoutfs.mount.fuse.protocol import Entry, OpenReply, Request
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.handlers.allocating import Allocating
from scoutfs.mount.handlers.directory import OpenDirectory
from scoutfs.mount.handlers.lookup import FileLookup
from scoutfs.mount.handlers.loss_reports import before_link, before_rename
from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.handlers.open_file import ReadWriteOpenFile
from scoutfs.mount.handlers.runner import Executor, OperationRunner
from scoutfs.mount.handlers.scans import ask_in_steps
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.handlers.zeroing import Zeroing
from scoutfs.mount.host.access_mode import DEFAULT_MODE, MountMode
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

Result = TypeVar("Result")

_KEEP_SIZE, _PUNCH_HOLE, _ZERO_RANGE = 0x01, 0x02, 0x10
"""Flags of fallocate(2) (spec 06 §5.9)."""
_PERMISSIONS = 0o7777
_ACCESS = Access.READ, Access.WRITE, Access.READ | Access.WRITE, Access.READ | Access.WRITE
"""Permissions that open(2) requires, indexed by its access mode."""
_CHOWN, _FOWNER = Capability.CHOWN, Capability.FOWNER
_Opened = tuple[OpenedFile, OpenReply]
_Created = tuple[OpenedFile, OpenReply, Entry]


class ReadWriteFiles(FileLookup):
    """Handlers of all file requests on a node of a cluster.  They raise Wait, ScoutfsError or OSError.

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

    def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Soon[Entry]:
        return self._replies.setattr(ino, size, request, partial(self._set_attributes, ino, new, size, request))

    def _set_attributes(
        self, ino: int, new: NewAttributes, size: int | None, request: Request
    ) -> Soon[tuple[InodeItem, bool]]:
        """Return the changed inode, and True if the other nodes need a notice; see `kernel_cache.owners`."""
        if size is not None:
            return self._truncate(ino, new, size, request)
        if new == NO_ATTRIBUTES:
            return self._change_nothing(ino, request)
        if new.mtime is not None and self._cache.pages.is_mappable(ino):
            # The write-back of a mapping's dirty pages would overwrite the new mtime.
            return after(self._cache.pages.drop(ino), self._change, ino, new, request)
        return self._change(ino, new, request)

    def _change(self, ino: int, new: NewAttributes, request: Request) -> tuple[InodeItem, bool]:
        """Change attributes other than the size, and return the result of `_set_attributes`.  Raises Wait."""
        run = self._client.try_run
        changed: tuple[InodeItem, bool]
        try:
            changed = run(self._as_permitted(ino, new, request))
        except NotPermitted:
            if not new.is_touch:
                raise
            self._check_touch(ino, request)
            changed = run(set_attributes_and_compare, ino, new, self._attribute_setter(ino, new, request))[0], False
        if new.atime is not None:
            self.runner.access_times.forget(ino, new.atime)
        return changed

    async def _truncate(self, ino: int, new: NewAttributes, size: int, request: Request) -> tuple[InodeItem, bool]:
        touch = partial(touch_if_sized, ino=ino, size=size, caller=writer(request))
        if request.flags and (unchanged := await self._replies.own_truncate(ino, size, request.pid, touch)) is not None:
            return unchanged, False
        concerns_others = False

        async def change(through: Executor) -> InodeItem:
            nonlocal concerns_others
            changed: InodeItem
            changed, concerns_others = await through.run(self._as_permitted(ino, new, request))
            return changed

        inode = await self.runner.truncate(
            ino, size, writer(request), request.pid, None if new == NO_ATTRIBUTES else change
        )
        if new.atime is not None:
            self.runner.access_times.forget(ino, new.atime)
        if not size:  # Linux sends O_TRUNC in this form, after an OPEN without the flag
            self.runner.access_times.forget(ino)
        return inode, concerns_others

    def _as_permitted(
        self, ino: int, new: NewAttributes, request: Request
    ) -> Callable[[WriteBatch], tuple[InodeItem, bool]]:
        """Return the operation that sets attributes if the caller may do so; see `_as_owner`."""
        arguments = ino, new, self._attribute_setter(ino, new, request)
        capability = _CHOWN if _changes_owner(new) else _FOWNER
        return partial(_as_owner, request, capability, set_attributes_and_compare, arguments)

    def _attribute_setter(self, ino: int, new: NewAttributes, request: Request) -> Caller:
        return chowner(request, new.gid if _changes_owner(new) else self._cache.known(ino).permissions()[2])

    def _check_touch(self, ino: int, request: Request) -> None:
        """Raise PermissionError if a caller who is not the owner is known to lack the permission to write."""
        caller = proven_caller(request)
        if caller is None or may_override(request, Capability.DAC_OVERRIDE):
            return
        if not self._client.try_ask(read_lock(ino), permits, self._replies.inode(ino), Access.WRITE, caller, self._acl):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))

    async def _change_nothing(self, ino: int, request: Request) -> tuple[InodeItem, bool]:
        """Handle a SETATTR without new attributes: clear the set-id bits and capabilities, and update the ctime.

        This is what chown(2) does without an owner and a group, and only the owner may call it.  But the kernel sends
        the same request before any user's write to a set-id program.  That must succeed too, because the new data is in
        the page cache before the WRITE is sent, and the program must have lost its privileges by then.
        """
        if self._cache.known(ino).writers and await in_own_thread(partial(may_write, request.pid, ino)):
            return await self._client.run(prepare_write, ino, changer(request)), False
        changed: tuple[InodeItem, bool] = await settled(call(self._change, ino, NO_ATTRIBUTES, request))
        return changed

    def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> Entry:
        return self._replies.made(dir_ino, name, self._make(dir_ino, name, mode, device, request), request.pid)

    def _make(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> InodeItem:
        ino = self._new_ino(dir_ino, S_ISDIR(mode), request, name)
        return self._client.try_run(
            create, dir_ino, name, ino, mode, creator(request), request.umask, device, self._acl
        )

    def _new_ino(self, dir_ino: int, is_directory: bool, request: Request, name: bytes) -> int:
        """Return the number for a request's new inode in a directory; see `ino_pools`."""
        client = self._client
        if not request.new_ino:
            project = 0
            if client.quotas.ledger.has_projects:
                # Read it under the write lock, which the creation needs anyway.
                directory = client.try_run(WriteBatch.open, dir_ino)
                project = directory.proj if client.quotas.ledger.of_project(directory.proj) else 0
            request.new_ino = client.try_new_ino(is_directory, dir_ino, project, request.uid, request.pid, name)
        return request.new_ino

    def mkdir(self, dir_ino: int, name: bytes, mode: int, request: Request) -> Entry:
        return self.mknod(dir_ino, name, S_IFDIR | mode & _PERMISSIONS, 0, request)

    def symlink(self, dir_ino: int, name: bytes, target: bytes, request: Request) -> Entry:
        ino = self._new_ino(dir_ino, False, request, b"")
        inode = self._client.try_run(symlink, dir_ino, name, ino, target, creator(request))
        return self._replies.made(dir_ino, name, inode, request.pid)

    def link(self, ino: int, dir_ino: int, name: bytes, request: Request) -> Soon[Entry]:
        self._replies.before_link(ino)
        lost = self.runner.lost_changes
        step = before_link(self._client, lost, ino) if lost.has_names else None
        return after(step, self._link, ino, dir_ino, name, request.pid)

    def _link(self, ino: int, dir_ino: int, name: bytes, pid: int) -> Awaitable[Entry]:
        inode = self._client.try_run(link, ino, dir_ino, name, revive=ino in self.runner.linkable)
        self.runner.linkable.discard(ino)
        return self._replies.link(dir_ino, name, inode, pid)

    def unlink(self, dir_ino: int, name: bytes, request: Request) -> None:
        inode = self._client.try_run(partial(_as_owner, request, _FOWNER, unlink, (dir_ino, name)))
        self._replies.unlink(dir_ino, name, self._unlinked(inode))

    def rmdir(self, dir_ino: int, name: bytes, request: Request) -> None:
        inode = self._client.try_run(partial(_as_owner, request, _FOWNER, rmdir, (dir_ino, name)))
        self._replies.unlink(dir_ino, name, self._unlinked(inode))

    def rename(self, names: Names, flags: int, request: Request) -> Awaitable[None] | None:
        self._staging.before_rename(names.old_dir, names.old_name, request.pid)
        moves = [names]
        if flags and flags & RenameFlag.EXCHANGE:
            moves.append(Names(names.new_dir, names.new_name, names.old_dir, names.old_name))
        step = self._keep_losses(moves) if self.runner.lost_changes.has_names else None
        return after(step, self._rename, moves, flags, request)

    async def _keep_losses(self, moves: list[Names]) -> None:
        for move in moves:
            await before_rename(self._client, self.runner.lost_changes, move.old_dir, move.old_name)

    def _rename(self, moves: list[Names], flags: int, request: Request) -> Awaitable[None] | None:
        whiteout = None
        if flags and flags & RenameFlag.WHITEOUT:
            whiteout = Whiteout(self._new_ino(moves[0].old_dir, False, request, b""), creator(request), self._acl)

        def operation(batch: WriteBatch, kinship: Kinship | None = None) -> InodeItem | None:
            return _as_owner(request, _FOWNER, partial(rename, whiteout=whiteout), (moves[0], flags, kinship), batch)

        def renamed(replaced: InodeItem | None) -> Awaitable[None] | None:
            return self._replies.rename(moves, self._unlinked(replaced), request.pid)

        try:
            replaced = self._client.try_run(operation)
        except KinshipNeeded:
            return then(self._client.move_directory(moves[0], operation), renamed)
        return renamed(replaced)

    def setxattr(self, ino: int, name: bytes, value: bytes, flags: int, request: Request) -> None:
        self._check_attribute(name)
        caller = attribute_changer(request, name)
        create, replace = bool(flags & os.XATTR_CREATE), bool(flags & os.XATTR_REPLACE)
        self._client.try_run(set_attribute, ino, name, value, caller, create=create, replace=replace)

    def removexattr(self, ino: int, name: bytes, request: Request) -> None:
        self._check_attribute(name)
        self._client.try_run(remove_attribute, ino, name, attribute_changer(request, name))

    def create(self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request) -> Soon[_Created]:
        """Create and open a regular file.  Without O_EXCL, open the existing file if the name is already taken."""
        try:
            inode = self._make(dir_ino, name, S_IFREG | mode & _PERMISSIONS, 0, request)
        except Exists:
            # Another node has created the file since the kernel looked the name up.
            if flags & os.O_EXCL:
                raise
        else:
            return self._created(self._replies.made(dir_ino, name, inode, request.pid), inode, flags, request)
        client = self._client
        ino = client.try_ask(read_lock(dir_ino), entry_ino, dir_ino, name)
        assert ino is not None, "no lock has moved since the operation found the name"
        existing = client.try_ask(read_lock(ino), read_recounted_inode, ino, client.fmt_vers)
        if existing is None:
            raise DamagedItem(f"directory {dir_ino} has an entry for inode {ino}, which does not exist")
        self._check_open(existing, flags, request)
        return self._open_existing(self._replies.lookup(dir_ino, name, existing, request), existing, flags, request)

    async def _open_existing(self, looked_up: Soon[Entry], inode: InodeItem, flags: int, request: Request) -> _Created:
        async def prepare() -> InodeItem:
            await self._staging.check_open(inode, flags, request.pid)
            if flags & os.O_TRUNC:
                await self.runner.truncate(inode.ino, 0, writer(request), request.pid)
            latest = await self.inode(inode.ino)
            _check_retention(latest, flags, request)
            return latest

        entry = await settled(looked_up)
        latest = await self._replies.create_existing(entry, prepare, flags, request.pid)
        file = ReadWriteOpenFile(self.runner, latest, flags, request, self._needs_flush, flags & os.O_TRUNC != 0)
        return file, file.kernel.reply(), entry

    def _check_open(self, inode: InodeItem, flags: int, request: Request) -> None:
        """Check that the caller of a CREATE may open an existing file.  The kernel assumes a new file, and skips this.

        ESTALE makes the kernel walk the path again and check for itself, but it retries only once.  So ESTALE is
        reserved for symbolic links, special files, and callers whose groups or capabilities the node cannot determine.
        """
        if inode.is_directory:
            raise IsADirectory(f"inode {inode.ino} is a directory")
        want = _ACCESS[flags & os.O_ACCMODE] | (Access.WRITE if flags & os.O_TRUNC else 0)
        caller = known_caller(request)
        if inode.is_regular and (inode.uid == request.uid or proven_caller(request) is not None):
            if self._client.try_ask(read_lock(inode.ino), permits, inode, want, caller):
                return
            if not any(may_override(request, each) for each in (Capability.DAC_OVERRIDE, Capability.DAC_READ_SEARCH)):
                raise PermissionError(errno.EACCES, os.strerror(errno.EACCES))
        raise Stale(f"inode {inode.ino} already exists")

    def tmpfile(self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request) -> _Created:
        """Create and open an orphan inode for O_TMPFILE (spec 05 §6).  `name` is ignored."""
        ino = self._new_ino(dir_ino, False, request, b"")
        inode = self._client.try_run(create_unlinked, dir_ino, ino, mode, creator(request), request.umask, self._acl)
        if not flags & os.O_EXCL:
            self.runner.linkable.add(ino)
        return self._created(self._replies.made(dir_ino, None, inode, request.pid), inode, flags, request)

    def _created(self, entry: Entry, inode: InodeItem, flags: int, request: Request) -> _Created:
        file = ReadWriteOpenFile(self.runner, inode, flags, request, self._needs_flush, True)
        return file, file.kernel.reply(), entry

    def open(self, ino: int, flags: int, request: Request) -> Soon[_Opened]:
        """Open a regular file, after giving the kernel its current size; return the handle and the reply flags."""
        handle = self._replies.write_back_handle(request)
        if handle is not None:
            # A FLUSH would consume a pending write-back error, which belongs to the program.
            return handle, OpenReply(False, True, True)
        return after(self._replies.before_open(ino), self._open, ino, flags, request)

    def _open(self, ino: int, flags: int, request: Request) -> Soon[_Opened]:
        inode = self._replies.inode(ino)
        _check_retention(inode, flags, request)
        if not inode.is_regular:
            raise IsADirectory(f"inode {ino} is a directory") if inode.is_directory else WrongType("not regular")
        if inode.offline_blocks:
            return then(self._before_offline_open(inode, flags, request), partial(self._give_size, flags, request))
        return self._give_size(flags, request, inode)

    async def _before_offline_open(self, inode: InodeItem, flags: int, request: Request) -> InodeItem:
        """Refuse the open of an offline file or wait for its data, if either is needed; return its inode after that."""
        ino = inode.ino
        try:
            await self._staging.check_open(inode, flags, request.pid)
        except OfflineError:
            self.runner.access_times.refused(request.uid)
            raise
        inode = await self.inode(ino)  # the check may have waited
        if inode.offline_blocks and flags & os.O_APPEND and flags & os.O_ACCMODE and not flags & os.O_NONBLOCK:
            # The append would wait for the data while holding the inode lock.  Wait now, while no kernel lock is held.
            return await self._staging.once_staged(Waits.WRITE, KernelLocks(request.pid), partial(self._online, ino))
        return inode

    def _give_size(self, flags: int, request: Request, inode: InodeItem) -> Soon[_Opened]:
        return after(self._replies.open(inode, request.pid), self._watch_reads, inode, flags, request)

    def _watch_reads(self, inode: InodeItem, flags: int, request: Request) -> Soon[_Opened]:
        return after(self.runner.access_times.watch_reads(inode, flags), self._hand_out, inode, flags, request)

    def _hand_out(self, inode: InodeItem, flags: int, request: Request) -> Soon[_Opened]:
        file = ReadWriteOpenFile(self.runner, inode, flags, request, self._needs_flush, False)
        return self._expose_pages(file) if file.kernel.exposes_pages else (file, file.kernel.reply())

    async def _expose_pages(self, file: ReadWriteOpenFile) -> _Opened:
        try:
            await file.kernel.expose_pages(self.runner.backed.may_become_writable)
        except BaseException:
            file.close()
            raise
        return file, file.kernel.reply()

    def opendir(self, ino: int, request: Request) -> OpenDirectory:
        if not request.flags & os.O_NOATIME:
            self.runner.access_times.used(self._replies.inode(ino))
        return FileLookup.opendir(self, ino, request)

    def readlink(self, ino: int, request: Request) -> bytes:
        self.runner.access_times.followed(self._replies.inode(ino))
        return FileLookup.readlink(self, ino, request)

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

        async def change() -> None:
            # Allocate first: a call that fails for lack of space or quota must not have destroyed data.
            if kind != _PUNCH_HOLE:
                step = Allocating(self.runner, ino, offset, end, changer(request), taken, keep_size=keep_size).run
                await self._staging.once_staged(Waits.CHANGE_SIZE, KernelLocks(request.pid, inode=True), step, ino)
            if kind:
                await Zeroing(self.runner, ino, offset, end, request, keep_blocks=kind == _ZERO_RANGE).run()
            if request.flags & os.O_DSYNC:
                await self._client.fsync(ino)

        await self._replies.fallocate(ino, None if keep_size else end, change)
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

    def _unlinked(self, inode: InodeItem | None) -> InodeItem | None:
        """Return an inode that has lost a link, or None, after telling the pools if that was its last."""
        if inode is not None and not inode.nlink:
            self._client.ino_pools.removed(inode.ino)
        return inode


def _check_retention(inode: InodeItem, flags: int, request: Request) -> None:
    """Raise NotPermitted if an ordinary user opens a retained file for writing (spec 06 §11.1).

    A store to a mapping or a cached write changes the pages before the node can refuse it, and all readers on the node
    would see that.  Callers with CAP_SYS_ADMIN are exempt, because they can end the retention anyway, and archivers
    open files for writing to release and stage them.
    """
    if flags & os.O_ACCMODE and inode.retention and not has_capability(request, Capability.SYS_ADMIN):
        raise NotPermitted(f"inode {inode.ino} is retained")


def _as_owner(
    request: Request,
    capability: Capability,
    operation: Callable[..., Result],
    arguments: tuple[object, ...],
    batch: WriteBatch,
) -> Result:
    """Run an operation that the kernel has permitted because the caller is the owner or has `capability`.

    Another node may have changed the owner since the kernel checked.  So the operation checks again under the lock,
    using its last argument, `checked_uid`.  The caller's capability is looked up only if that check fails.
    """
    if request.uid:
        try:
            return operation(batch, *arguments, request.uid)
        except NotPermitted:
            if not may_override(request, capability):
                raise
        except QuotaExceeded:
            if not has_capability(request, capability):
                raise
        batch.restart()
    return operation(batch, *arguments)


def _changes_owner(new: NewAttributes) -> bool:
    """Return True if a SETATTR comes from chown(2), which may be called with neither an owner nor a group."""
    return new.uid is not None or new.gid is not None or new == NO_ATTRIBUTES
