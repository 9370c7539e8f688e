"""FUSE requests that change files of a volume, as operations under cluster locks."""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, TypeVar

import pyfuse3
import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.acl import ACL_NAMES, remove_attribute, set_attribute
from scoutfs.files.attributes import NewAttributes, prepare_write, set_attributes
from scoutfs.files.caller import ROOT, Caller, Capability
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.extents import check_online
from scoutfs.files.errors import Exists, IsADirectory, NotPermitted, Stale, Unsupported, WrongType
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.create import create, symlink
from scoutfs.files.namespace.directory import find_entry
from scoutfs.files.namespace.linking import link, rmdir, unlink
from scoutfs.files.namespace.rename import Names
from scoutfs.format.superblock import ROOT_INO
from scoutfs.log import Log
from scoutfs.mount.control import tree
from scoutfs.mount.fuse.attributes import attributes_of
from scoutfs.mount.fuse.binding import KNOWS_NOFLUSH
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.prefetch import Prefetcher
from scoutfs.mount.fuse.root import RootDirectory
from scoutfs.mount.host.credentials import changer, creator, known_caller, may_override, may_write, opener
from scoutfs.mount.kernel_cache.file_size import ATTEMPTS
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.readwrite.lookup import FileLookup, read_lock
from scoutfs.mount.readwrite.open_file import ReadWriteOpenFile
from scoutfs.mount.readwrite.runner import Executor, OperationRunner
from scoutfs.mount.readwrite.staging_waiters import KernelLocks, Waits

Result = TypeVar("Result")

FALLOC_FL_KEEP_SIZE = 1
"""The only flag of fallocate(2) that the original supports (spec 06 §5.9)."""
_NO_ATTRIBUTES = NewAttributes()


class ReadWriteFiles(FileLookup):
    """Handlers of all requests for files.  They raise ScoutfsError or OSError.

    The kernel has checked the permissions, also those to change attributes.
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
    ) -> None:
        self.runner = OperationRunner(client, cache, log, preallocation)
        super().__init__(client, cache, self.runner.staging, root, report, acl=acl)
        self._preallocation = preallocation
        self._buffers = ReplyBuffers()
        self._prefetcher = Prefetcher(self._buffers, client.dirty_data.read_into)

    async def setattr(self, ino: int, attr: Any, fields: Any, ctx: Any) -> pyfuse3.EntryAttributes:
        if self._cache.sizes.is_probe(ctx.pid):
            return self._probed(await self._cache.sizes.locked(ctx.pid))
        self._holds_inode_lock(ino)
        inode = await self._set_attributes(ino, attr, fields, ctx)
        if fields.update_size:
            self._cache.known(ino).contents().resizer = ctx.pid
        else:
            inode = await self._with_kernels_size(inode)
        entry = attributes_of(inode, 0)
        entry.st_size = self._cache.known(ino).replied(inode)
        entry.attr_timeout = self._cache.setattr_timeout(ino, ctx.pid)
        return entry

    def _holds_inode_lock(self, ino: int) -> None:
        """Record that the caller of a request holds the kernel's lock of an inode: no write is in progress."""
        if (file := self._cache.known(ino).file) is not None:
            # `_with_kernels_size` may block after the change
            self.gate.check()
            file.write_ended()

    async def _with_kernels_size(self, inode: Inode, attempts: int = ATTEMPTS) -> Inode:
        """Return an inode that was just changed, for a reply that the kernel cannot ignore (`kernel_cache.file_size`).

        If the call is cancelled it returns normally: the change is made.
        """
        found = self._cache.known(inode.ino)
        try:
            if found.file is not None:
                inode = await self.with_confirmed_size(inode, attempts)
        except* trio.Cancelled:
            self._cache.uncached(inode.ino)
        return inode

    async def _set_attributes(self, ino: int, attr: Any, fields: Any, ctx: Any) -> Inode:
        new = _new_attributes(attr, fields)
        if not (fields.update_size or new == _NO_ATTRIBUTES or _changes_owner(new) or self._has_stored_pages(ino, new)):
            run = partial(self._client.run, set_attributes, ino, new, ROOT)
            return await self._as_owner(ctx, run)
        self.gate.check()

        async def change(through: Executor) -> Inode:
            caller, capability = (changer(ctx), Capability.CHOWN) if _changes_owner(new) else (ROOT, Capability.FOWNER)
            run = partial(through.run, set_attributes, ino, new, caller)
            return await self._as_owner(ctx, run, capability)

        if fields.update_size and self._undoes_failed_write(ino, attr.st_size, ctx.pid):
            inode = await self.inode(ino)
            if inode.size != attr.st_size:
                raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        elif fields.update_size:
            and_then = None if new == _NO_ATTRIBUTES else change
            inode = await self.runner.truncate(ino, attr.st_size, changer(ctx), ctx.pid, and_then)
        elif new == _NO_ATTRIBUTES:
            inode = await self._change_nothing(ino, change, ctx)
        else:
            if self._has_stored_pages(ino, new):
                await self._cache.pages.drop(ino)
            inode = await change(self._client)
        return inode

    def _undoes_failed_write(self, ino: int, size: int, pid: int) -> bool:
        """Return True for the truncate to its own size that the kernel requests when a write with O_DIRECT has failed.

        That size may be stale, and the truncate would then drop what other mounts have appended.
        """
        found = self._cache.known(ino)
        file = found.contents()
        if not pid or file.failed_writer != pid:
            return False
        file.failed_writer = 0
        return size == found.size or found.doubts > 0

    def _has_stored_pages(self, ino: int, new: NewAttributes) -> bool:
        """Return True if mappings may have dirty pages whose write-back would overwrite a new mtime."""
        return new.mtime is not None and self._cache.known(ino).has_writers

    async def _change_nothing(self, ino: int, change: Callable[[Executor], Awaitable[Inode]], ctx: Any) -> Inode:
        """Do what chown(2) without owner and group does: drop set-id bits and capabilities, and set the ctime.

        Only the owner may call that.  But the kernel requests the same before a write to a set-id program, whose new
        bytes are in the page cache before the write is requested: the program must have no privileges by then.
        """
        if self._cache.known(ino).is_changed and may_write(ctx.pid, ino):
            return await self._client.run(prepare_write, ino, changer(ctx))
        return await change(self._client)

    async def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, ctx: Any) -> pyfuse3.EntryAttributes:
        return self._created(dir_ino, name, await self._create(dir_ino, name, mode, ctx, device=device))

    async def mkdir(self, dir_ino: int, name: bytes, mode: int, ctx: Any) -> pyfuse3.EntryAttributes:
        return self._created(dir_ino, name, await self._create(dir_ino, name, stat.S_IFDIR | stat.S_IMODE(mode), ctx))

    async def symlink(self, dir_ino: int, name: bytes, target: bytes, ctx: Any) -> pyfuse3.EntryAttributes:
        ino = await self._client.new_ino(directory=False)
        return self._created(dir_ino, name, await self._client.run(symlink, dir_ino, name, ino, target, creator(ctx)))

    async def link(self, ino: int, dir_ino: int, name: bytes, ctx: Any) -> pyfuse3.EntryAttributes:
        self._holds_inode_lock(ino)
        inode = await self._client.run(link, ino, dir_ino, name)
        generation = self._client.generation(dir_ino)
        # the caller also holds the lock of the directory, which may be on the path of the probes
        inode = await self._with_kernels_size(inode, attempts=1)
        entry = self._entry(inode, dir_ino, self._cache.name_timeout(dir_ino, name, generation))
        return self._of_old_inode(entry, ctx)

    def _of_old_inode(self, entry: pyfuse3.EntryAttributes, ctx: Any) -> pyfuse3.EntryAttributes:
        """Return the reply to a LINK or CREATE whose inode is not new.  No earlier notification affects it."""
        self._cache.known(entry.st_ino).setter, entry.attr_timeout = ctx.pid, 0
        self._cache.directories.outdate(entry.st_ino)
        return entry

    async def unlink(self, dir_ino: int, name: bytes, ctx: Any) -> None:
        self._unlinked(await self._as_owner(ctx, partial(self._client.run, unlink, dir_ino, name)))

    async def rmdir(self, dir_ino: int, name: bytes, ctx: Any) -> None:
        self._unlinked(await self._as_owner(ctx, partial(self._client.run, rmdir, dir_ino, name)))

    async def rename(self, names: Names, flags: int, ctx: Any) -> None:
        entry = await self._client.ask(read_lock(names.new_dir), find_entry, names.new_dir, names.new_name)
        await self._as_owner(ctx, partial(self._client.rename, names, flags))
        if entry is not None:
            self._cache.lost_a_name(entry.ino)

    async def _as_owner(
        self, ctx: Any, run: Callable[..., Awaitable[Result]], capability: Capability = Capability.FOWNER
    ) -> Result:
        """Run an operation that the kernel has permitted to the owner, or to a caller with a capability.

        Another mount may have changed the owner since, so the operation checks the caller again, under the lock.  The
        capability is looked up only if that fails.
        """
        asker = ctx.uid or None
        try:
            return await run(asker=asker)
        except NotPermitted:
            if asker is None or not may_override(ctx, capability):
                raise
        return await run(asker=None)

    async def setxattr(self, ino: int, name: bytes, value: bytes, ctx: Any, *, create: bool, replace: bool) -> None:
        self._check_attribute(name)
        caller = _attribute_changer(name, ctx)
        await self._client.run(set_attribute, ino, name, value, caller, create=create, replace=replace)

    async def removexattr(self, ino: int, name: bytes, ctx: Any) -> None:
        self._check_attribute(name)
        await self._client.run(remove_attribute, ino, name, _attribute_changer(name, ctx))

    async def create(
        self, dir_ino: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[ReadWriteOpenFile, pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        """Create or find a regular file, and open it; the caller sets the handle in the returned information."""
        try:
            inode = await self._create(dir_ino, name, stat.S_IFREG | stat.S_IMODE(mode), ctx)
        except Exists:
            # another mount has created the file since the kernel looked
            if flags & os.O_EXCL:
                raise
        else:
            entry = self._created(dir_ino, name, inode)
            return *self._opened(inode, flags, ctx), entry
        self.gate.check()
        entry = await self.lookup(dir_ino, name, ctx)
        try:
            if not _may_open_own(entry, flags, ctx):
                # The kernel takes the file for a new one and checks no permission, so it has to start over.
                raise Stale(f"inode {entry.st_ino} was there already")
            # the kernel holds the lock of the directory, so there is no waiting for staging
            file, info = await self.open(entry.st_ino, flags | os.O_NONBLOCK, ctx)
        except BaseException:
            self._cache.forget(entry.st_ino, 1)
            raise
        entry.st_size = self._cache.known(entry.st_ino).size
        return file, info, self._of_old_inode(entry, ctx)

    async def open(self, ino: int, flags: int, ctx: Any) -> tuple[ReadWriteOpenFile, pyfuse3.FileInfo]:
        """Open a regular file; the caller sets the handle in the returned information."""
        if flags & os.O_TRUNC:
            self.gate.check()
            # the kernel sets its size to 0 before open(2) returns
            inode = await self.runner.truncate(ino, 0, changer(ctx), ctx.pid)
        else:
            inode = await self.inode(ino)
            if inode.offline_blocks and flags & os.O_APPEND and flags & os.O_ACCMODE and not flags & os.O_NONBLOCK:
                # The append would wait with the inode lock.  Here the kernel holds no lock.
                self.gate.check()
                inode = await self._staging.once_staged(Waits.WRITE, KernelLocks(ctx.pid), partial(self._online, ino))
            inode = await self.with_confirmed_size(inode)
        found = self._cache.known(ino)
        # pages that were read under a READ lock must not be stored to through a mapping
        drops = flags & os.O_ACCMODE == os.O_RDWR and not found.has_writers and found.has_pages
        if drops:
            self.gate.check()
        file, info = self._opened(inode, flags, ctx)
        try:
            if drops:
                await self._cache.pages.drop(ino)
                self._cache.pages.begin_grace_period([found])
        except BaseException:
            file.close()
            raise
        return file, info

    async def _online(self, ino: int) -> Inode:
        """Return an inode.  Raises OfflineError if a write to it would have to wait."""
        client = self._client
        await client.ask(read_lock(ino), check_online, await self.inode(ino), client.total_data_blocks)
        return await self.inode(ino)

    async def fallocate(self, ino: int, mode: int, offset: int, length: int, ctx: Any) -> None:
        if mode & ~FALLOC_FL_KEEP_SIZE:
            raise Unsupported(f"flags {mode:#x} of fallocate")
        self._holds_inode_lock(ino)
        await self.runner.preallocate(ino, offset, length, changer(ctx), keep_size=bool(mode))
        found = self._cache.known(ino)
        found.setter = found.contents().resizer = ctx.pid

    async def finish_deletions(self) -> None:
        """Delete the files that have lost their last link, unless a mount uses them."""
        await self._client.finish_deletions()

    async def sync(self, ino: int | None = None) -> None:
        """Commit the changes of an inode, and with them all others made before; they are on stable storage then.

        None: commit the changes of all inodes
        """
        await self._client.sync(ino)

    def _opened(self, inode: Inode, flags: int, ctx: Any) -> tuple[ReadWriteOpenFile, pyfuse3.FileInfo]:
        if not stat.S_ISREG(inode.mode):
            raise IsADirectory(f"inode {inode.ino} is a directory") if inode.is_directory else WrongType("not regular")
        writer = opener(ctx, inode.mode)
        file = ReadWriteOpenFile(
            self.runner, self._buffers, self._prefetcher, inode, flags, ctx.pid, writer, self._preallocation
        )
        # the kernel's own invalidation would block on the pages of requests that wait for staging
        info = pyfuse3.FileInfo(direct_io=file.direct_io, keep_cache=True)
        if KNOWS_NOFLUSH and not file.may_be_mapped:
            # with Linux 6.1, close(2) and the end of the process would otherwise block on writes in progress
            info.noflush = True
        return file, info

    async def _create(self, dir_ino: int, name: bytes, mode: int, ctx: Any, *, device: int = 0) -> Inode:
        if dir_ino == ROOT_INO and name == tree.NAME:
            raise NotPermitted("this name is that of the control directory")
        ino = await self._client.new_ino(directory=stat.S_ISDIR(mode))
        options = {"umask": ctx.umask, "device": device, "acl": self._acl}
        return await self._client.run(create, dir_ino, name, ino, mode, creator(ctx), **options)

    def _created(self, dir_ino: int, name: bytes, inode: Inode) -> pyfuse3.EntryAttributes:
        """Return the reply for a new name."""
        return self._entry(inode, dir_ino, self._cache.name_timeout(dir_ino, name, is_directory=inode.is_directory))

    def _unlinked(self, inode: Inode) -> None:
        if not inode.nlink:
            self._cache.lost_a_name(inode.ino)


def _attribute_changer(name: bytes, ctx: Any) -> Caller:
    """Return the caller that sets or removes an attribute.

    For access control lists the kernel has checked the ownership, also for root of a user namespace.
    """
    caller = known_caller(ctx)
    if name in ACL_NAMES and may_override(ctx, Capability.FOWNER):
        return caller._replace(capabilities=caller.capabilities | Capability.FOWNER)
    return caller


def _may_open_own(entry: pyfuse3.EntryAttributes, flags: int, ctx: Any) -> bool:
    """Return True if a file belongs to the caller that opens it, and its mode permits that."""
    access = flags & os.O_ACCMODE
    if entry.st_uid != ctx.uid or (access != os.O_WRONLY and not entry.st_mode & stat.S_IRUSR):
        return False
    return bool(entry.st_mode & stat.S_IWUSR) or (access == os.O_RDONLY and not flags & os.O_TRUNC)


def _changes_owner(new: NewAttributes) -> bool:
    """Return True for a request of chown(2), which may be called without owner and group."""
    return new.uid is not None or new.gid is not None or new == _NO_ATTRIBUTES


def _new_attributes(attr: Any, fields: Any) -> NewAttributes:
    return NewAttributes(
        mode=stat.S_IMODE(attr.st_mode) if fields.update_mode else None,
        uid=attr.st_uid if fields.update_uid else None,
        gid=attr.st_gid if fields.update_gid else None,
        atime=attr.st_atime_ns if fields.update_atime else None,
        # a new size sets the time itself
        mtime=attr.st_mtime_ns if fields.update_mtime and not fields.update_size else None,
    )
