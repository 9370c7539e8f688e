"""FUSE request handlers for the session and for open files, and the counters of failed requests."""

import errno
import logging
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from mmap import PAGESIZE
from typing import Any, NoReturn

import trio

from scoutfs.client.volume.retry import Soon, after, call, settled, then
from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Capability
from scoutfs.files.quota_ledger import Account
from scoutfs.format.checksum import Buffer
from scoutfs.log import Log
from scoutfs.mount.callers.credentials import known_caller
from scoutfs.mount.control import tree as control
from scoutfs.mount.control.handlers import ControlHandlers, OpenControlFile
from scoutfs.mount.file_locks.directories import Claim
from scoutfs.mount.file_locks.handlers import LockHandlers
from scoutfs.mount.fuse.backlog import Backlog
from scoutfs.mount.fuse.dispatcher import Dispatcher, error_number
from scoutfs.mount.fuse.free_space import SpaceNow
from scoutfs.mount.fuse.handlers import Files, Ioctl, OpenedDirectory, OpenedFile
from scoutfs.mount.fuse.init_flags import DIRECT_IO_ALLOW_MMAP, HAS_EXPIRE_ONLY, MAX_WRITE, MINOR_OF_6_16, init_reply
from scoutfs.mount.fuse.lane import Lane
from scoutfs.mount.fuse.load import Load
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request
from scoutfs.mount.fuse.spool import Spool, Spooled
from scoutfs.mount.fuse.statfs import statvfs_of
from scoutfs.mount.handlers.lost_changes import VOLUME, LostChanges
from scoutfs.mount.host.direct_replies import DirectReplies
from scoutfs.mount.session.inflight import InflightRequests
from scoutfs.mount.session.syncing import commit_in_time
from scoutfs.storage.device import DeviceError

_CONTROL_ERRORS = {"readlink": errno.EINVAL, "fallocate": errno.EOPNOTSUPP, "getxattr": errno.ENODATA}
"""Errors for requests that control files do not support.  The default is EPERM."""

TEXTS_MAX = 200
"""Maximum number of distinct error messages that are logged per category.  Further errors are only counted."""


class RequestErrors:
    """Counts of failed requests in three categories: corruption, device errors, and unexpected exceptions.

    has_ended: returns True once the node is fenced or abandoned; all requests fail then, which is not corruption
    """

    def __init__(self, log: Log, has_ended: Callable[[], bool] = lambda: False) -> None:
        self.has_ended = has_ended
        self._log = log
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
        """Count corruption that a request has found; log the first of its kind with the request.

        Device errors are counted separately, because they may be transient and fsck cannot repair them.
        """
        if self.has_ended():
            return
        counts = self._device if isinstance(error, DeviceError) else self._damage
        text = str(error)
        if text not in counts and len(counts) >= TEXTS_MAX:
            text = "more"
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
        """Return the contents of `.scoutfs/errors`: a line for each kind of failure, with its count."""
        lines = sorted(self._unexpected.items())
        lines += [(f"damage: {text}:", count) for text, count in self._damage.items()]
        lines += [(f"device: {text}:", count) for text, count in self._device.items()]
        return "".join(f"{name} {count}\n" for name, count in lines)


class UnansweredRequests:
    """Requests that Linux is waiting for: those in flight or in the lane, and those whose replies are being written.

    fuse: descriptor of the connection
    """

    def __init__(self, fuse: int, inflight: InflightRequests, lane: Lane | None = None) -> None:
        self.inflight = inflight
        self.lane = lane
        self.direct = DirectReplies(fuse)

    def pending(self) -> list[Request]:
        """Return the requests."""
        return self.inflight.pending() + (self.lane.pending() if self.lane else []) + self.direct.pending()


async def _no_project(ino: int) -> None:
    return None


async def _call(commit: Callable[[], Awaitable[None]]) -> None:
    await commit()


class Operations:
    """A node's request handlers.  Requests without a method here go straight to `files` or to `control`.

    fuse: descriptor of the connection
    files: handlers for files of the volume
    tree: control files below `.scoutfs`; requests for them never wait for long
    statfs: returns the free space; may wait for a server
    errors: counts of failed requests
    root_ctime: time of the control files, in nanoseconds since the epoch
    acl: access control lists are in use
    keeps_pages: the kernel may cache pages until the node invalidates them
    owner: user and group of the control files
    unanswered: table of the requests in flight
    before_unmount: called with a function that commits everything; umount(2) blocks until this returns
    file_locks: None if the kernel keeps file locks itself
    notifications: the sender that `files` uses
    project_of: returns the limits that statfs(2) shows for an inode, if it has any
    backlog: None starts requests in the order of their arrival
    spool: None keeps the data of all writes in memory
    ioctls: handlers of ioctl(2) by request number
    mapped, load: see `Dispatcher`
    retiring: see `Retirement.entry`
    lost_changes: changes that fences have discarded
    oldest_write: see `VolumeAccess.oldest_write`
    """

    def __init__(
        self,
        fuse: int,
        files: Files,
        tree: control.ControlTree,
        statfs: Callable[[], Awaitable[SpaceNow]],
        errors: RequestErrors,
        log: Log,
        *,
        root_ctime: int,
        acl: bool = True,
        keeps_pages: bool = True,
        owner: tuple[int, int] = (0, 0),
        unanswered: UnansweredRequests | None = None,
        before_unmount: Callable[[Callable[[], Awaitable[None]]], Awaitable[None]] = _call,
        file_locks: LockHandlers | None = None,
        notifications: Notifications | None = None,
        project_of: Callable[[int], Awaitable[Account | None]] = _no_project,
        backlog: Backlog | None = None,
        spool: Spool | None = None,
        ioctls: Mapping[int, Ioctl] | None = None,
        mapped: object = False,
        load: Load | None = None,
        retiring: Callable[[Request], Entry | None] = lambda request: None,
        lost_changes: LostChanges | None = None,
        oldest_write: Callable[[], float | None] = lambda: None,
    ) -> None:
        unanswered = unanswered or UnansweredRequests(fuse, InflightRequests(log))
        self.files = files
        self.errors = errors
        self.inflight = unanswered.inflight
        self.direct = unanswered.direct
        self.ioctls = dict(ioctls or {})
        self.lost_changes = LostChanges() if lost_changes is None else lost_changes
        self.retired = Counter[int]()
        """Lookup counts of retired inodes, until Linux forgets them."""
        self.retired_closed = trio.Event()
        """Set when a handle of an earlier node is closed."""
        self.initialized = trio.Event()
        self.is_kernel_too_old = False
        """Set once FUSE_INIT is answered."""
        self.is_unmounted = False
        """True once Linux has unmounted the filesystem.  Only a mount of the type fuseblk learns that."""
        self._statfs = statfs
        self._project_of = project_of
        self.commit_in_time = partial(
            commit_in_time, waiting_for=self.inflight.waiting_for, oldest_write=oldest_write, log=log
        )
        self._before_unmount = before_unmount
        self._retiring = retiring
        self._locks = file_locks
        self.directory_locks = None if file_locks is None else file_locks.directories
        self._init_reply = partial(init_reply, acl=acl, keeps_pages=keeps_pages, locks=file_locks is not None)
        self._notifications = notifications or Notifications(fuse)
        self._notifications.backlog = backlog
        self.control = ControlHandlers(tree, owner, root_ctime, self._probed, partial(error_number, errors))
        # Reading must not block the event loop if the caller of a request is killed just before.
        os.set_blocking(fuse, False)
        names = control.FIRST_INO, control.NAME
        self.raw_handler = Dispatcher(
            fuse,
            MAX_WRITE,
            self._handlers,
            names,
            self.inflight,
            errors,
            self.direct,
            backlog,
            spool,
            unanswered.lane,
            mapped=mapped,
            root_guard=files.root,
            load=load,
        )
        self.latencies = self.raw_handler.latencies
        self._open = self.raw_handler.handles

    def inherit(self, earlier: Operations, retired: Mapping[int, int]) -> None:
        """Continue the FUSE session of a fenced node.  Requests with its handles of the volume's files fail.

        retired: lookup counts of the inodes that it has retired
        """
        self.retired = earlier.retired + Counter(retired)
        self.raw_handler.last_handle = earlier.raw_handler.last_handle
        self.raw_handler.last_retired = earlier.raw_handler.last_handle
        self.raw_handler.caches_listings = earlier.raw_handler.caches_listings
        if self.directory_locks is not None and earlier.directory_locks is not None:
            # Open directories stay usable.
            self.directory_locks.inherit(earlier.directory_locks)
            self._open |= {fh: claim for fh, claim in earlier._open.items() if isinstance(claim, Claim)}
        self._open |= self.control.adopt(earlier.control, earlier._open)
        self.files.root.inherit_doubt()
        self.initialized.set()

    def _handlers(self, name: str) -> tuple[Any, Any]:
        """Return the handlers of a request: for inodes of the volume, and for control files."""
        if name in ("getlk", "setlk", "setlkw", "flush"):
            # Without cluster-wide locks, ENOSYS makes the kernel stop sending FLUSH.
            missing = partial(_refuse, errno.ENOSYS)
            handler = getattr(self._locks, "flush" if name == "flush" else "lock", missing)
            return handler, handler
        if (own := getattr(self, name, None)) is not None:
            return own, own
        refuse = partial(_refuse, _CONTROL_ERRORS.get(name, errno.EPERM))
        return getattr(self.files, name), getattr(self.control, name, refuse)

    def init(self, major: int, minor: int, readahead: int, flags: int, request: Request) -> bytes:
        self.is_kernel_too_old = not flags & HAS_EXPIRE_ONLY
        self.initialized.set()
        if self.is_kernel_too_old:
            _refuse(errno.EPROTO)  # Linux then sends no other request
        self._notifications.maps_direct_io = bool(flags & DIRECT_IO_ALLOW_MMAP)
        self._notifications.is_before_6_16 = minor < MINOR_OF_6_16
        self.raw_handler.caches_listings = self.files.keeps_listings and self.directory_locks is not None
        return self._init_reply(major, readahead, flags)

    async def destroy(self, request: Request) -> None:
        """Commit everything before umount(2) returns."""
        self.is_unmounted = True
        await self._before_unmount(partial(self.commit_in_time, "umount", self.files.sync))

    def interrupt(self, unique: int, request: Request) -> None:
        self.inflight.interrupt(unique)

    def notify_reply(self, request: Request) -> None:
        self._notifications.marker_read(request.unique)

    async def statfs(self, request: Request) -> bytes:
        project = await self._project_of(request.ino)
        return statvfs_of(await self._statfs(), project)

    async def syncfs(self, request: Request) -> None:
        """Commit everything for sync(2) and syncfs(2)."""
        await self.files.finish_deletions()
        await self.files.store_access_times()
        await self.commit_in_time("sync", self.files.sync)
        await self.files.report_loss(VOLUME, request)

    def forget(self, counts: list[tuple[int, int]], request: Request) -> None:
        for ino, count in counts:
            # A retired inode shares its FUSE node ID with the inode that replaced it.  Credit the retired one first, so
            # that the new one is never forgotten too early.
            owed = self.retired.pop(ino, 0)
            if owed > count:
                self.retired[ino] = owed - count
            elif owed < count:
                handlers = self.control if ino >= control.FIRST_INO else self.files
                handlers.forget(ino, count - owed)

    async def _probed(self, request: Request) -> Entry | None:
        return self._retiring(request) or await self.files.lookup_probed(request)

    def read(self, fh: int, offset: int, size: int, request: Request) -> Awaitable[Buffer]:
        file: OpenedFile | None = self._open.get(fh)
        if file is None:
            _refuse(errno.EIO)  # the file was opened before the rejoin
        return file.read(offset, size, pages=request.pages, pid=request.pid, uid=request.uid)

    def write(self, fh: int, offset: int, data: Buffer | Spooled, request: Request) -> Soon[int]:
        file: OpenedFile | None = self._open.get(fh)
        if file is None:
            _refuse(errno.EIO)
        written = file.write(offset, data, request)
        return self._write_back(written, request.ino) if request.pages else written

    async def _write_back(self, written: Soon[int], ino: int) -> int:
        """Await the write-back of mapped pages, and record them as lost if it fails because of a fence.

        The kernel records that error only in its inode, which is retired before the rejoin.
        """
        try:
            count: int = await settled(written)
            return count
        except OSError, ScoutfsError:
            if self.errors.has_ended():
                self.lost_changes.add(ino)
            raise

    async def fsync(self, ino: int, data_only: bool, request: Request) -> None:
        if ino < control.FIRST_INO:
            await self.files.sync(ino, data_only)
            await self.files.report_loss(ino, request)

    def fsyncdir(self, ino: int, request: Request) -> Awaitable[None]:
        return self.fsync(ino, False, request)

    async def lseek(self, ino: int, offset: int, whence: int, request: Request) -> int:
        if ino >= control.FIRST_INO:
            # ENOSYS would make the kernel stop sending LSEEK for all files.
            _refuse(errno.EINVAL)
        find = self.files.find_data if whence == os.SEEK_DATA else self.files.find_hole
        # The kernel does not reject negative offsets itself.
        found = await find(ino, offset, request) if offset >= 0 else None
        return _refuse(errno.ENXIO) if found is None else found

    def ioctl(
        self, ino: int, number: int, fh: int, address: int, argument: bytes, request: Request
    ) -> Awaitable[tuple[int, bytes]]:
        if number not in self.ioctls or ino >= control.FIRST_INO:
            _refuse(errno.ENOTTY)
        file = self._open.get(fh)
        return self.ioctls[number](file if hasattr(file, "read") else None, address, argument, request)

    def release(self, fh: int, request: Request) -> Awaitable[None] | None:
        if self._locks is not None:
            self._locks.release(request.ino, fh)
        if (file := self._open.pop(fh, None)) is not None:
            return file.close()  # only that of a control file has to be awaited
        self.retired_closed.set()
        return None

    async def opendir(self, ino: int, request: Request) -> tuple[OpenedDirectory | Claim | None, OpenReply]:
        if self.directory_locks is not None and ino < control.FIRST_INO:
            return await self.directory_locks.opened(ino, request), OpenReply()
        if self.directory_locks is None and self.files.keeps_listings:
            # After one ENOSYS, the kernel opens directories without a request, and caches their listings.
            _refuse(errno.ENOSYS)
        return await settled(call(self.files.opendir, ino, request)) if ino < control.FIRST_INO else None, OpenReply()

    def readdir(self, ino: int, fh: int, start: int, size: int, request: Request) -> Soon[Buffer]:
        if ino >= control.FIRST_INO:
            return self.control.readdir(ino, start, size, request)
        directory = self._open.get(fh)
        if directory is None or isinstance(directory, Claim):
            directory = self.files.opendir(ino, request)
        return then(directory, partial(_listed, start, size))

    def releasedir(self, fh: int, request: Request) -> None:
        if isinstance(claim := self._open.pop(fh, None), Claim):
            claim.close()

    def listxattr(self, ino: int, request: Request) -> Soon[bytes]:
        return b"" if ino >= control.FIRST_INO else then(self.files.listxattr(ino, request), partial(_visible, request))

    def open_files(self) -> list[int]:
        """Return the inode numbers of the volume's open files.  Those that may have dirty pages come last."""
        files = [
            file for file in self._open.values() if hasattr(file, "read") and not isinstance(file, OpenControlFile)
        ]
        mapped = {file.ino for file in files if getattr(file, "may_be_mapped", False)}
        return [*({file.ino for file in files} - mapped), *mapped]

    def locked_pages(self) -> dict[int, tuple[tuple[int, int], ...]]:
        """Return {inode number: (start, end) byte ranges} of the pages that in-flight requests may keep locked."""
        locked: dict[int, list[tuple[int, int]]] = {}
        for request in self.inflight.pending():
            if request.name in ("read", "write") and request.ino < control.FIRST_INO:
                _, start, size_or_data = request.arguments
                length = size_or_data if request.name == "read" else len(size_or_data)
                pages_start = start // PAGESIZE * PAGESIZE
                pages_end = -(-(start + length) // PAGESIZE) * PAGESIZE
                locked.setdefault(request.ino, []).append((pages_start, pages_end))
        return {ino: tuple(ranges) for ino, ranges in locked.items()}

    def is_blocked_in(self, dir_ino: int) -> bool:
        """Return True if an in-flight request may hold the kernel's inode lock of a directory."""
        return any(
            request.ino == dir_ino or (request.name == "rename" and request.arguments[0].new_dir == dir_ino)
            for request in self.inflight.pending()
        )


def _listed(start: int, size: int, directory: OpenedDirectory) -> Soon[Buffer]:
    reply = DirectoryReply(size)
    return after(directory.readdir(start, reply), reply.contents)


def _visible(request: Request, names: list[bytes]) -> bytes:
    """Return the reply to a LISTXATTR, with the names that its caller may see."""
    if not names:
        return b""
    hidden = {name for name in names if name.startswith(b"trusted.")}
    if hidden and not known_caller(request).capabilities & Capability.SYS_ADMIN:
        # The kernel would not let this caller read them, so `rsync -X` and `cp --preserve=xattr` would fail.
        names = [name for name in names if name not in hidden]
    return b"".join(name + b"\0" for name in names)


def _refuse(number: int, *arguments: object) -> NoReturn:
    raise OSError(number, os.strerror(number))


def _place(error: Exception) -> str:
    """Return " at FILE:LINE" for the place where an exception was raised; empty if it has no traceback."""
    frame = error.__traceback__
    while frame is not None and frame.tb_next is not None:
        frame = frame.tb_next
    return "" if frame is None else f" at {os.path.basename(frame.tb_frame.f_code.co_filename)}:{frame.tb_lineno}"
