"""Dispatch of FUSE requests to control files or to files of the volume; exceptions become error numbers."""

from __future__ import annotations

import errno
import functools
import inspect
import logging
import os
import types
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator
from mmap import PAGESIZE
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar

import pyfuse3
import trio

from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Capability
from scoutfs.files.errors import FileError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.namespace.rename import Names
from scoutfs.format.checksum import Buffer
from scoutfs.format.superblock import ROOT_INO
from scoutfs.ioctl.client import SOCKET_ATTRIBUTE
from scoutfs.log import Log
from scoutfs.mount.control import tree as control
from scoutfs.mount.control.handlers import ControlDirectory, ControlFile, ControlHandlers
from scoutfs.mount.fuse.attributes import Statfs, statvfs_of
from scoutfs.mount.fuse.binding import KNOWS_PAGES, KNOWS_UNOPENED
from scoutfs.mount.fuse.handlers import Files, OpenedDirectory, OpenedFile
from scoutfs.mount.host.credentials import known_caller
from scoutfs.mount.session.inflight import InflightRequests, shown
from scoutfs.mount.session.latencies import RequestLatencies
from scoutfs.mount.session.syncing import commit_in_time
from scoutfs.storage.device import DeviceError

if TYPE_CHECKING:
    from scoutfs.mount.fastpath.requests import FastPath

Handler = Callable[..., Coroutine[Any, Any, Any]]
_Opened = TypeVar("_Opened")

_SOCKET_ATTRIBUTE = os.fsencode(SOCKET_ATTRIBUTE)

TEXTS_MAX = 200
"""Number of different damage texts that are logged; further ones are only counted."""


class RequestErrors:
    """Counts of failed requests: damage of the volume, errors of its devices, and exceptions that no handler expects.

    has_ended: returns True once all requests fail because the mount has ended for good, which is no damage
    """

    def __init__(self, log: Log, has_ended: Callable[[], bool] = lambda: False) -> None:
        self._log, self._has_ended = log, has_ended
        self._unexpected: Counter[str] = Counter()
        self._damage: Counter[str] = Counter()
        self._device: Counter[str] = Counter()

    def unexpected(self, request: str, error: Exception) -> None:
        """Count an unexpected exception; log the first of its kind with the request."""
        where = _place(error)
        name = f"{request.partition('(')[0]} {type(error).__name__}{where}"
        self._unexpected[name] += 1
        if self._unexpected[name] == 1:
            self._log(logging.ERROR, f"{request} failed with an internal error: {error!r}{where}")

    def damaged(self, request: str, error: ScoutfsError) -> None:
        """Count damage that a request has found; log the first of its kind with the request.

        An error of a device is counted apart: it may pass, and fsck cannot mend it.
        """
        if self._has_ended():
            return
        counts = self._device if isinstance(error, DeviceError) else self._damage
        text = str(error) if str(error) in counts or len(counts) < TEXTS_MAX else "more"
        counts[text] += 1
        if counts[text] == 1:
            self._log(logging.ERROR, f"{request} failed: {error}")

    @property
    def unexpected_count(self) -> int:
        """Number of requests that failed with an unexpected exception."""
        return self._unexpected.total()

    @property
    def damage_count(self) -> int:
        """Number of requests that failed because the volume is damaged."""
        return self._damage.total()

    def text(self) -> str:
        """Return the contents of the control file: a line for each kind of failure, with its count."""
        lines = [*sorted(self._unexpected.items()), *((f"damage: {text}:", n) for text, n in self._damage.items())]
        lines += [(f"device: {text}:", n) for text, n in self._device.items()]
        return "".join(f"{name} {count}\n" for name, count in lines)


_TRIED_FIRST = frozenset(
    {"lookup", "getattr", "setattr", "getxattr", "open", "create", "write_with_flags", "write_pages", "readdir"}
    | {"mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"}
)
"""Requests that seldom block: they are tried before they are registered as in-flight."""
_NEVER_BLOCKING = frozenset({"access", "flush", "forget", "release", "releasedir"})
_LOCKING_PAGES = frozenset({"read", "read_pages", "write", "write_with_flags", "write_pages"})


def _guard(name: str, handler: Handler) -> Handler:
    """Return a handler that raises only FUSEError: any other exception would end the whole mount.

    A request that may block is registered as in-flight, which makes it visible and interruptible.  For many requests,
    the registration takes longer than the request itself.  So frequent requests are first tried with the gate closed:
    instead of blocking, they raise WouldBlock with nothing changed, and run again after the registration.
    """
    has_caller = list(inspect.signature(handler).parameters)[-1] == "ctx"
    tried_first, may_block = name in _TRIED_FIRST, name not in _NEVER_BLOCKING

    @functools.wraps(handler)
    async def guarded(self: Operations, *arguments: Any) -> Any:
        begun = perf_counter()
        try:
            if tried_first and (gate := self.files.gate) is not None:
                coroutine = handler(self, *arguments)
                gate.is_open = False
                try:
                    trap = coroutine.send(None)
                except StopIteration as end:
                    return end.value
                except trio.WouldBlock:
                    pass
                else:
                    gate.is_open = True
                    return await _resumed(coroutine, trap)
                finally:
                    gate.is_open = True
            if not may_block:
                return await handler(self, *arguments)
            pid = arguments[-1].pid if has_caller else self._caller(name, arguments[0])
            with self.inflight.request(name, arguments, pid):
                return await handler(self, *arguments)
        except pyfuse3.FUSEError:
            raise
        except OSError as error:
            raise pyfuse3.FUSEError(error.errno or errno.EIO) from error
        except ScoutfsError as error:
            if error.errno == errno.EIO and not isinstance(error, FileError):
                self.errors.damaged(shown(name, arguments), error)
            raise pyfuse3.FUSEError(error.errno or errno.EIO) from error
        except Exception as error:
            self.errors.unexpected(shown(name, arguments), error)
            raise pyfuse3.FUSEError(errno.EIO) from error
        finally:
            self.latencies.answered(name, begun)

    return guarded


@types.coroutine
def _resumed(coroutine: Coroutine[Any, Any, Any], trap: Any) -> Generator[Any, Any, Any]:
    """Await a coroutine that has suspended already with `trap`, as `yield from` would."""
    while True:
        try:
            value = yield trap
        except BaseException as error:  # noqa: BLE001 - the coroutine handles it
            step = functools.partial(coroutine.throw, error)
        else:
            step = functools.partial(coroutine.send, value)
        try:
            trap = step()
        except StopIteration as end:
            return end.value


def _guarded(cls: type[Operations]) -> type[Operations]:
    for name, handler in list(vars(cls).items()):
        if inspect.iscoroutinefunction(handler) and not name.startswith("_"):
            setattr(cls, name, _guard(name, handler))
    return cls


async def _call(commit: Callable[[], Awaitable[None]]) -> None:
    await commit()


@_guarded
class Operations(pyfuse3.Operations):  # type: ignore[misc]
    """Handlers of all FUSE requests.

    files: handlers for files of the volume
    tree: control files below `.scoutfs`; requests for them never block
    statfs: returns the free space; may wait for a server
    errors: counts of failed requests
    root_ctime: time of the control files, in nanoseconds since the epoch
    acl: access control lists are in use
    owner: user and group of the control files
    connection_lost: returns True once the kernel has ended the connection
    waiting_for: returns what blocked requests wait for, as far as that is known
    ioctl_path: socket for the ioctls of the original; every inode has it as an attribute
    before_unmount: called with a function that commits everything; umount(2) blocks until this returns
    """

    supports_dot_lookup = True
    aligned_write_size = 65536
    """Size in bytes from which on the patched binding hands over data that direct I/O can write without a copy."""

    def __init__(
        self,
        files: Files,
        tree: control.ControlTree,
        statfs: Callable[[], Awaitable[Statfs]],
        errors: RequestErrors,
        log: Log,
        *,
        root_ctime: int,
        acl: bool = True,
        owner: tuple[int, int] = (0, 0),
        connection_lost: Callable[[], bool] = lambda: False,
        waiting_for: Callable[[], str] = str,
        ioctl_path: str = "",
        before_unmount: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]] = _call,
    ) -> None:
        super().__init__()
        # the kernel then requests the lists, and checks permissions by them
        self.enable_acl = acl
        self.files, self.errors = files, errors
        self._statfs, self._waiting_for, self._log = statfs, waiting_for, log
        self._before_unmount = before_unmount
        self.is_unmounted = False
        """True once the kernel has unmounted the filesystem, if it has the type fuseblk."""
        self._control = ControlHandlers(tree, owner, root_ctime)
        self.inflight = InflightRequests(log, connection_lost=connection_lost, waiting_for=waiting_for)
        self.latencies = RequestLatencies()
        self._ioctl_path = os.fsencode(ioctl_path)
        self._open: dict[int, ControlFile | OpenedFile] = {}
        self._listed: dict[int, ControlDirectory | OpenedDirectory] = {}
        self._last_getxattr: tuple[Any, bool] = None, False
        """Context of the last GETXATTR request, and True if the attribute exists."""
        self._next_handle = 1
        self.immediate: FastPath | None = None
        """Compiled handlers.  The binding tries them first, if it is the patched one."""

    async def lookup(self, parent_inode: int, name: bytes, ctx: Any = None) -> pyfuse3.EntryAttributes:
        if parent_inode >= control.FIRST_INO:
            return await self.files.lookup_probed(ctx) or self._control.lookup(parent_inode, name)
        if name == control.NAME and parent_inode == ROOT_INO:
            return self._control.root()
        return await self.files.lookup(parent_inode, name, ctx)

    async def forget(self, inode_list: list[tuple[int, int]]) -> None:
        for inode, count in inode_list:
            if inode >= control.FIRST_INO:
                self._control.forget(inode, count)
            else:
                self.files.forget(inode, count)

    async def getattr(self, inode: int, ctx: Any = None) -> pyfuse3.EntryAttributes:
        if inode >= control.FIRST_INO:
            return self._control.getattr(inode)
        return await self.files.getattr(inode, ctx)

    async def setattr(self, inode: int, attr: Any, fields: Any, fh: int | None, ctx: Any) -> pyfuse3.EntryAttributes:
        if inode >= control.FIRST_INO:
            return self._control.setattr(inode, fields)
        return await self.files.setattr(inode, attr, fields, ctx)

    async def readlink(self, inode: int, ctx: Any) -> bytes:
        if inode >= control.FIRST_INO:
            raise pyfuse3.FUSEError(errno.EINVAL)
        return await self.files.readlink(inode, ctx)

    async def mknod(self, parent_inode: int, name: bytes, mode: int, rdev: int, ctx: Any) -> pyfuse3.EntryAttributes:
        _check_changeable(parent_inode, name)
        return await self.files.mknod(parent_inode, name, mode, rdev, ctx)

    async def mkdir(self, parent_inode: int, name: bytes, mode: int, ctx: Any) -> pyfuse3.EntryAttributes:
        _check_changeable(parent_inode, name)
        return await self.files.mkdir(parent_inode, name, mode, ctx)

    async def unlink(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        _check_changeable(parent_inode, name)
        await self.files.unlink(parent_inode, name, ctx)

    async def rmdir(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        _check_changeable(parent_inode, name)
        await self.files.rmdir(parent_inode, name, ctx)

    async def symlink(self, parent_inode: int, name: bytes, target: bytes, ctx: Any) -> pyfuse3.EntryAttributes:
        _check_changeable(parent_inode, name)
        return await self.files.symlink(parent_inode, name, target, ctx)

    async def rename(
        self, parent_old: int, name_old: bytes, parent_new: int, name_new: bytes, flags: int, ctx: Any
    ) -> None:
        _check_changeable(parent_old, name_old)
        _check_changeable(parent_new, name_new)
        await self.files.rename(Names(parent_old, name_old, parent_new, name_new), flags, ctx)

    async def link(self, inode: int, new_parent_inode: int, new_name: bytes, ctx: Any) -> pyfuse3.EntryAttributes:
        _check_changeable(new_parent_inode, new_name)
        _check_changeable(inode)
        return await self.files.link(inode, new_parent_inode, new_name, ctx)

    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        _check_changeable(parent_inode, name)
        file, info, entry = await self.files.create(parent_inode, name, mode, flags, ctx)
        info.fh = self._handle(file, self._open)
        return info, entry

    async def open(self, inode: int, flags: int, ctx: Any) -> pyfuse3.FileInfo:
        if inode >= control.FIRST_INO:
            return pyfuse3.FileInfo(fh=self._handle(self._control.open(inode, flags), self._open), direct_io=True)
        file, info = await self.files.open(inode, flags, ctx)
        info.fh = self._handle(file, self._open)
        return info

    async def read(self, fh: int, off: int, size: int) -> Buffer:
        """Read for the released binding, which does not tell direct reads from those for the page cache."""
        return await self._readable(fh).read(off, size, pages=not (off | size) % BLOCK_SIZE)

    async def read_pages(self, fh: int, off: int, size: int, ctx: Any) -> Buffer:
        return await self._readable(fh).read(off, size, pages=True, pid=ctx.pid)

    async def read_direct(self, fh: int, off: int, size: int, ctx: Any) -> Buffer:
        return await self._readable(fh).read(off, size, pid=ctx.pid)

    async def write(self, fh: int, off: int, buf: Buffer) -> int:
        return await self._open[fh].write(off, buf)

    async def write_with_flags(self, fh: int, off: int, buf: Buffer, flags: int, ctx: Any) -> int:
        """Write with the current flags of the file, which fcntl(2) and pwritev2(2) may have changed since open(2)."""
        return await self._open[fh].write(off, buf, flags=flags, pid=ctx.pid)

    async def write_pages(self, fh: int, off: int, buf: Buffer) -> int:
        """Write back dirty pages of a mapping.  The kernel does not retry a failed write-back."""
        return await self._open[fh].write(off, buf, pages=True)

    async def flush(self, fh: int) -> None:
        # a WRITE is complete when it is answered.  After one ENOSYS the kernel sends no more FLUSH requests
        raise pyfuse3.FUSEError(errno.ENOSYS)

    async def fsync(self, fh: int, datasync: bool) -> None:
        file = self._open[fh]
        if not isinstance(file, ControlFile):
            await self.files.sync(file.ino)

    async def syncfs(self, ctx: Any) -> None:
        """Commit everything for sync(2) and syncfs(2)."""
        await self.files.finish_deletions()
        await commit_in_time("sync", self.files.sync, self._waiting_for, self._log)

    async def destroy(self, ctx: Any) -> None:
        """Commit everything before umount(2) returns."""
        self.is_unmounted = True
        commit = functools.partial(commit_in_time, "umount", self.files.sync, self._waiting_for, self._log)
        await self._before_unmount(commit)

    async def fallocate(self, inode: int, fh: int, mode: int, offset: int, length: int, ctx: Any) -> None:
        if inode >= control.FIRST_INO:
            raise pyfuse3.FUSEError(errno.EOPNOTSUPP)
        await self.files.fallocate(inode, mode, offset, length, ctx)

    async def lseek(self, inode: int, fh: int, offset: int, whence: int, ctx: Any) -> int:
        if inode >= control.FIRST_INO:
            # after ENOSYS the kernel would send no LSEEK for other files either
            raise pyfuse3.FUSEError(errno.EINVAL)
        find = self.files.find_data if whence == os.SEEK_DATA else self.files.find_hole
        # the kernel passes negative offsets on
        found = await find(inode, offset, ctx) if offset >= 0 else None
        if found is None:
            raise pyfuse3.FUSEError(errno.ENXIO)
        return found

    async def release(self, fh: int) -> None:
        file = self._open.pop(fh, None)
        if file is not None:
            file.close()

    async def opendir(self, inode: int, ctx: Any) -> int:
        if KNOWS_UNOPENED and self.files.keeps_listings:
            # after one ENOSYS the kernel opens directories without a request, and caches their listings
            raise pyfuse3.FUSEError(errno.ENOSYS)
        return self._handle(await self._directory(inode, ctx), self._listed)

    async def readdir(self, fh: Any, start_id: int, token: Any) -> None:
        directory = self._listed[fh] if isinstance(fh, int) else await self._directory(fh.inode, fh.ctx)
        await directory.readdir(start_id, token)

    async def releasedir(self, fh: int) -> None:
        self._listed.pop(fh, None)

    async def fsyncdir(self, fh: Any, datasync: bool) -> None:
        directory = self._listed[fh] if isinstance(fh, int) else None
        if isinstance(directory, ControlDirectory):
            return
        ino = fh.inode if directory is None else directory.ino
        if ino < control.FIRST_INO:
            await self.files.sync(ino)

    async def statfs(self, ctx: Any) -> pyfuse3.StatvfsData:
        return statvfs_of(await self._statfs())

    async def access(self, inode: int, mode: int, ctx: Any) -> bool:
        return True

    async def listxattr(self, inode: int, ctx: Any) -> list[bytes]:
        if inode >= control.FIRST_INO:
            return []
        names = await self.files.listxattr(inode, ctx)
        hidden = [name for name in names if name.startswith(b"trusted.")]
        if hidden and not known_caller(ctx).capabilities & Capability.SYS_ADMIN:
            # the kernel does not let them be read: `rsync -X` and `cp --preserve=xattr` would fail
            return [name for name in names if name not in hidden]
        return names

    async def getxattr(self, inode: int, name: bytes, ctx: Any) -> bytes:
        if name == _SOCKET_ATTRIBUTE and self._ioctl_path:
            return self._ioctl_path
        self._last_getxattr = ctx, False
        if inode >= control.FIRST_INO:
            raise pyfuse3.FUSEError(errno.ENODATA)
        value = await self.files.getxattr(inode, name, ctx)
        self._last_getxattr = ctx, True
        return value

    async def setxattr(self, inode: int, name: bytes, value: bytes, ctx: Any) -> None:
        """Set an attribute.

        The binding does not pass XATTR_CREATE and XATTR_REPLACE on.  Instead it reads the attribute just before this
        call, with the same context.  Another mount may create or remove the attribute in between, so the flags are
        derived from that read and checked again under the lock.
        """
        read_by, exists = self._last_getxattr
        must = read_by is ctx
        _check_changeable(inode)
        await self.files.setxattr(inode, name, value, ctx, create=must and not exists, replace=must and exists)

    async def removexattr(self, inode: int, name: bytes, ctx: Any) -> None:
        _check_changeable(inode)
        await self.files.removexattr(inode, name, ctx)

    def open_files(self) -> list[int]:
        """Return the inodes of the open files of the volume; last those that may have dirty pages."""
        files = [file for file in self._open.values() if not isinstance(file, ControlFile)]
        mapped = {file.ino for file in files if getattr(file, "may_be_mapped", False)}
        return [*({file.ino for file in files} - mapped), *mapped]

    def locked_pages(self) -> dict[int, tuple[tuple[int, int], ...]]:
        """Return start and end in bytes of the pages that in-flight requests may keep locked, by inode."""
        locked: dict[int, tuple[tuple[int, int], ...]] = {}
        for name, arguments in self.inflight.pending():
            file = self._open.get(arguments[0]) if name in _LOCKING_PAGES else None
            if file is not None and not isinstance(file, ControlFile):
                start, size = arguments[1], arguments[2] if name.startswith("read") else len(arguments[2])
                pages = start // PAGESIZE * PAGESIZE, -(-(start + size) // PAGESIZE) * PAGESIZE
                locked[file.ino] = (*locked.get(file.ino, ()), pages)
        return locked

    def is_blocked_in(self, dir_ino: int) -> bool:
        """Return True if an in-flight request may hold the kernel's inode lock of a directory."""
        return any(
            dir_ino in [getattr(argument, "inode", argument) for argument in arguments]
            for name, arguments in self.inflight.pending()
            if name not in _LOCKING_PAGES
        )

    def _readable(self, fh: int) -> ControlFile | OpenedFile:
        if fh in self._listed:
            raise pyfuse3.FUSEError(errno.EISDIR)
        return self._open[fh]

    def _handle(self, opened: _Opened, table: dict[int, _Opened]) -> int:
        handle = self._next_handle
        self._next_handle += 1
        table[handle] = opened
        return handle

    async def _directory(self, ino: int, ctx: Any) -> ControlDirectory | OpenedDirectory:
        return self._control.opendir(ino) if ino >= control.FIRST_INO else await self.files.opendir(ino, ctx)

    def _caller(self, name: str, fh: Any) -> int:
        """Return the thread that opened a handle, as the likely caller: pyfuse3 does not pass on the real one.

        Returns 0 for a write-back of mapped pages: it must not be cancelled, even if the thread is killed.
        """
        if not isinstance(fh, int):
            return int(fh.ctx.pid)
        opened = self._open.get(fh) or self._listed.get(fh)
        if name == "write_pages" or (name == "write" and not KNOWS_PAGES and getattr(opened, "may_be_mapped", False)):
            return 0
        return getattr(opened, "pid", 0)


def _check_changeable(ino: int, name: bytes = b"") -> None:
    """Raise FUSEError (EPERM) for changes of the control directory."""
    if ino >= control.FIRST_INO or (name == control.NAME and ino == ROOT_INO):
        raise pyfuse3.FUSEError(errno.EPERM)


def _place(error: Exception) -> str:
    """Return file and line at which an exception was raised."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    return "" if frame is None else f" at {os.path.basename(frame.tb_frame.f_code.co_filename)}:{frame.tb_lineno}"
