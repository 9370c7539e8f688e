"""System calls of a program on a simulated mount.  They block, and raise `Failed`."""

import contextlib
import errno
import fcntl
import functools
import os
import posixpath
import stat
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from scoutfs.mount.fuse import init_flags
from tests.mount import requests
from tests.mount.file_inode import PAGE
from tests.mount.requests import Failed
from tests.world.linux import SETLK, SETLKW, SYNCFS, Dentry, Inode, KernelThread, Mount, failure, run

RENAME_EXCHANGE = 2
FOR_LISTING = os.O_RDONLY | os.O_DIRECTORY | os.O_NONBLOCK
"""Flags of opendir(3)."""

_OFFSET_MAX = 2**63 - 1
_LK_FLOCK = 1
_KEEP_SIZE = 1
_PAGE_FAULT = b"-1 0x7ffc00000000 0x400000\n"
"""Contents of /proc/TID/syscall during a page fault."""


@dataclass(eq=False)
class File:
    """Open file."""

    inode: Inode
    handle: int
    flags: int
    direct_io: bool
    needs_flush: bool
    write_errors_seen: int
    is_mapped: bool = False


def _repeated_after_estale[Call: Callable[..., Any]](call: Call) -> Call:
    """Repeat a call with a path once, without the dentry cache, as `retry_estale` makes Linux do."""

    @functools.wraps(call)
    def repeated(self: SystemCalls, *arguments: Any) -> Any:
        try:
            return call(self, *arguments)
        except Failed as failed:
            if failed.errno != errno.ESTALE:
                raise
        self._is_forced = True
        try:
            return call(self, *arguments)
        finally:
            self._is_forced = False

    return repeated


class SystemCalls:
    """Calls of one single-threaded process.  Paths start at the mount point.

    A *place* is a path, or the inode behind /proc/self/fd/N.
    """

    def __init__(self, mount: Mount) -> None:
        self.mount = mount
        self.files: list[File] = []
        self._connection = mount.connection
        self._is_forced = False

    @property
    def _thread(self) -> KernelThread:
        return KernelThread(self.mount)

    # -- names ---------------------------------------------------------------------------------------------------------

    @_repeated_after_estale
    def size(self, path: str) -> int:
        """Return `st_size` of stat(2)."""
        with self._walk(path) as inode:
            inode.check()
            return run(inode.fstat(self._thread))

    def link_count(self, path: str) -> int:
        """Return `st_nlink` of stat(2)."""
        return self._access(path)[3]

    def owner(self, path: str) -> int:
        """Return `st_uid` of stat(2)."""
        return self._access(path)[1]

    @_repeated_after_estale
    def _access(self, path: str) -> tuple[int, int, int, int]:
        with self._walk(path) as inode:
            inode.check()
            if inode.has_attributes:
                return inode.access
            version = inode.version
            entry = run(self._thread.request("getattr", inode.ino))
            run(inode.change_attributes(self._thread, entry, version))
            return entry.st_mode, entry.st_uid, entry.st_gid, entry.st_nlink

    def exists(self, path: str) -> bool:
        try:
            self.size(path)
        except Failed as failed:
            if failed.errno != errno.ENOENT:
                raise
            return False
        return True

    @_repeated_after_estale
    def mkdir(self, path: str) -> None:
        with self._locked_parent(path) as (directory, name, existing):
            if existing is not None:
                raise failure(errno.EEXIST)
            entry = run(self._thread.request("mkdir", directory.ino, name, 0o755))
            self.mount.put(self.mount.instantiate(directory, name, entry, self.mount.attribute_version))
            directory.directory_changed()

    @_repeated_after_estale
    def link(self, place: str | Inode, new_path: str) -> None:
        with self._walk(place) as inode, self._locked_parent(new_path) as (directory, name, existing):
            if existing is not None:
                raise failure(errno.EEXIST)
            with inode.inode_lock.exclusive():
                entry = run(self._thread.request("link", inode.ino, directory.ino, name))
                self.mount.put(self.mount.instantiate(directory, name, entry, self.mount.attribute_version))
            directory.directory_changed()

    def unlink(self, path: str) -> None:
        self._remove(path, "unlink")

    def rmdir(self, path: str) -> None:
        self._remove(path, "rmdir")

    @_repeated_after_estale
    def _remove(self, path: str, request: str) -> None:
        with self._locked_parent(path) as (directory, name, existing):
            if existing is None:
                raise failure(errno.ENOENT)
            with existing.inode_lock.exclusive():
                run(self._thread.request(request, directory.ino, name))
            existing.invalidate_attributes()
            self.mount.set_dentry(directory, name, None)
            directory.directory_changed()

    def rename(self, path: str, new_name: str) -> None:
        """Give a file another name in the same directory."""
        self.move(path, posixpath.join(posixpath.dirname(path), new_name))

    @_repeated_after_estale
    def move(self, path: str, new_path: str, flags: int = 0) -> None:
        """Call renameat2(2), with no flag or with `RENAME_EXCHANGE`."""
        mount = self.mount
        parent, name = posixpath.split(path.encode())
        new_parent, new_name = posixpath.split(new_path.encode())
        with contextlib.ExitStack() as stack:
            directories = {}
            for each in sorted({parent, new_parent}):  # an ancestor is locked first
                directories[each] = stack.enter_context(self._walk(each.decode()))
                mount.refresh(directories[each])
            if parent != new_parent:
                stack.enter_context(mount.rename_lock.exclusive())
            for directory in directories.values():
                stack.enter_context(directory.inode_lock.exclusive())
            source, target = directories[parent], directories[new_parent]
            existing = mount.lookup(source, name, is_forced=self._is_forced, is_locked=True)
            stack.callback(mount.put, existing)
            if existing is None:
                raise failure(errno.ENOENT)
            replaced = mount.lookup(target, new_name, is_forced=self._is_forced, is_locked=True)
            stack.callback(mount.put, replaced)
            if replaced is None and flags == RENAME_EXCHANGE:
                raise failure(errno.ENOENT)
            # The call holds these dentries, and d_move caches them again even if they are dropped meanwhile.
            moved = source.children.get(name)
            moved_back = target.children.get(new_name) if flags == RENAME_EXCHANGE else None
            for directory in directories.values():
                mount.refresh(directory)  # may_delete and may_create
            changed = sorted({existing, replaced or existing}, key=lambda inode: inode.ino)
            for inode in changed:
                stack.enter_context(inode.inode_lock.exclusive())
            run(self._thread.request("rename", source.ino, name, target.ino, new_name, flags))
            mount.set_dentry(target, new_name, moved and Dentry(existing, moved.valid_until))
            mount.set_dentry(source, name, moved_back and Dentry(replaced, moved_back.valid_until))
            for inode in changed:
                inode.invalidate_attributes()
            for directory in directories.values():
                directory.directory_changed()

    @_repeated_after_estale
    def xattr(self, place: str | Inode, request: str, *arguments: bytes) -> Any:
        """Return the result of the request "getxattr", "setxattr" or "removexattr"."""
        with self._walk(place) as inode:
            if request == "getxattr" or inode.mode != stat.S_IFDIR:
                self.mount.refresh(inode)
            if request == "getxattr":
                return run(self._thread.request(request, inode.ino, *arguments))
            with inode.inode_lock.exclusive():
                if inode.mode == stat.S_IFDIR:
                    self.mount.refresh(inode)  # xattr_permission
                run(self._thread.request(request, inode.ino, *arguments))
            inode.invalidate_attributes()
            return None

    @_repeated_after_estale
    def listdir(self, path: str) -> list[str]:
        with self._walk(path) as directory:
            self.mount.refresh(directory)
            try:
                handle = run(self._thread.request("opendir", directory.ino, flags=FOR_LISTING))
            except Failed as failed:
                if failed.errno != errno.ENOSYS:
                    raise
                handle = 0
            if handle:
                names = self._read_listing(directory, handle)
                run(self._connection.releasedir(handle))
            else:
                names = self._read_listing(directory, 0) if directory.listing is None else directory.listing
        return sorted(name.decode() for name in names)

    @_repeated_after_estale
    def mount_on(self, path: str) -> None:
        """Mount another filesystem on a directory.  Path walks ignore it, but its dentry must never be dropped."""
        with self._walk(path) as directory:
            directory.is_mount_point = True
            directory.users += 1

    def statfs(self) -> Any:
        """Return the reply to statfs(2) for the mount point."""
        with self._walk(""):
            return run(self._thread.request("statfs"))

    def _read_listing(self, directory: Inode, handle: int) -> list[bytes]:
        """Read a directory; without a handle, Linux caches the result."""
        mount = self.mount
        names: list[bytes] = []
        position = 0
        cached_version = None
        while True:
            with directory.inode_lock.shared():
                sent_at = mount.attribute_version
                entries = run(self._connection.readdir(directory.ino, position, PAGE, handle))
                if cached_version is None:
                    cached_version = directory.listing_version
                for entry in entries:
                    position = entry.next_pos
                    if entry.name not in (b".", b".."):
                        names.append(entry.name)
                        if entry.node:
                            mount.put(mount.instantiate(directory, entry.name, entry, sent_at))
            if not entries:
                if not handle and cached_version == directory.listing_version:
                    directory.listing = names
                return names

    @contextlib.contextmanager
    def _using(self, inode: Inode) -> Iterator[Inode]:
        inode.users += 1
        try:
            yield inode
        finally:
            self.mount.put(inode)

    def _walk(self, place: str | Inode) -> contextlib.AbstractContextManager[Inode]:
        if isinstance(place, Inode):
            return self._using(place)
        if not self.mount.is_attached:
            raise failure(errno.ENOTCONN)
        return self.mount.walk([name.encode() for name in place.split("/") if name], is_forced=self._is_forced)

    @contextlib.contextmanager
    def _locked_parent(self, path: str) -> Iterator[tuple[Inode, bytes, Inode | None]]:
        """Yield the directory of a path under its inode lock, the last name, and the inode with that name."""
        parent, _, last = path.rpartition("/")
        with self._walk(parent) as directory:
            self.mount.refresh(directory)
            with directory.inode_lock.exclusive():
                existing = self.mount.lookup(directory, last.encode(), is_forced=self._is_forced, is_locked=True)
                try:
                    self.mount.refresh(directory)  # may_create or may_delete
                    yield directory, last.encode(), existing
                finally:
                    self.mount.put(existing)

    # -- open files ----------------------------------------------------------------------------------------------------

    @_repeated_after_estale
    def open(self, path: str, flags: int = os.O_RDONLY) -> File:
        """Open a file, without O_TRUNC."""
        if not flags & os.O_CREAT:
            with self._walk(path) as inode:
                return self._open(inode, flags)
        with self._locked_parent(path) as (directory, name, existing):
            if existing is None:
                opened, entry = run(self._thread.request("create", directory.ino, name, stat.S_IFREG | 0o644, flags))
                created = self.mount.instantiate(directory, name, entry, self.mount.attribute_version)
                directory.directory_changed()
                return self._opened(created, opened, flags)
            if flags & os.O_EXCL:
                raise failure(errno.EEXIST)
            existing.users += 1
        try:
            return self._open(existing, flags & ~os.O_CREAT)
        finally:
            self.mount.put(existing)

    @_repeated_after_estale
    def open_unnamed(self, path: str) -> File:
        """Create a file in a directory with O_TMPFILE."""
        with self._walk(path) as directory:
            self.mount.refresh(directory)
            opened, entry = run(self._thread.request("tmpfile", directory.ino, 0o644, os.O_RDWR))
            return self._opened(self.mount.instantiate_unnamed(entry, self.mount.attribute_version), opened, os.O_RDWR)

    def _open(self, inode: Inode, flags: int) -> File:
        self.mount.refresh(inode)
        opened = run(self._thread.request("open", inode.ino, flags))
        if not opened.keep_cache:
            run(inode.invalidate(self._thread))
        inode.users += 1
        return self._opened(inode, opened, flags)

    def _opened(self, inode: Inode, opened: Any, flags: int) -> File:
        self.mount.open_files += 1
        self.files.append(File(inode, opened.fh, flags, opened.direct_io, not opened.noflush, inode.write_errors))
        return self.files[-1]

    def close(self, file: File) -> None:
        """Close a file, and remove its mapping."""
        mount = self.mount
        inode = file.inode

        def release() -> None:
            inode.background_ended.wait_for(lambda: not inode.background_reads)
            try:
                run(self._connection.release(file.handle))
            finally:
                mount.put(inode)
                mount.end_if_unused()

        try:
            if file.needs_flush:
                self._write_back(file)
                with contextlib.suppress(Failed):
                    owner = struct.pack("=Q8xQ", file.handle, self._thread.who.pid)
                    run(self._connection.send(requests.FLUSH, inode.ino, owner))
        finally:
            if file.is_mapped:
                run(inode.unmap(self._thread))
            self.files.remove(file)
            mount.open_files -= 1
            mount.in_background(release)

    @contextlib.contextmanager
    def opened(self, path: str, flags: int = os.O_RDONLY) -> Iterator[File]:
        """Yield an open file.  Errors of its close are ignored, as most programs do."""
        file = self.open(path, flags)
        try:
            yield file
        finally:
            with contextlib.suppress(Failed):
                self.close(file)

    def read(self, file: File, offset: int = 0, size: int = 32 * PAGE) -> bytes:
        inode = file.inode
        inode.check()
        if file.direct_io or file.flags & os.O_DIRECT:
            self._write_dirty_pages(inode)
            return run(self._thread.request("read_direct", file.handle, offset, size))
        if self.mount.flags & init_flags.AUTO_INVAL_DATA and not inode.has_attributes:
            # Linux would keep the pages if the mtime is unchanged.
            self.mount.refresh(inode)
            run(inode.invalidate(self._thread))
        return run(inode.read(self._thread, file.handle, offset, size))

    def write(self, file: File, offset: int, data: bytes) -> None:
        """Write at an offset, or with O_APPEND at the end."""
        inode = file.inode
        inode.check()
        if file.direct_io:
            run(inode.write_directly(self._thread, file.handle, data, None if file.flags & os.O_APPEND else offset))
            return
        assert not file.flags & os.O_APPEND
        while data:
            part = data[: PAGE - offset % PAGE]
            run(inode.write(self._thread, file.handle, offset, part))
            offset += len(part)
            data = data[len(part) :]

    def truncate(self, file: File, size: int) -> None:
        file.inode.check()
        run(file.inode.setattr(self._thread, size=size))

    def punch_hole(self, file: File, start: int, end: int) -> None:
        file.inode.check()
        run(file.inode.punch_hole(self._thread, start, end))

    def preallocate(self, file: File, offset: int, length: int) -> None:
        """Call fallocate(2) with FALLOC_FL_KEEP_SIZE."""
        file.inode.check()
        with file.inode.inode_lock.exclusive():
            run(self._thread.request("fallocate", file.inode.ino, _KEEP_SIZE, offset, length))
            file.inode.invalidate_attributes()

    def preallocate_all(self, file: File) -> None:
        """Allocate the blocks that are free now, in ever smaller pieces, because a failed call keeps nothing."""
        free = self.statfs().f_bavail
        taken = 0
        count = free
        while count:
            try:
                self.preallocate(file, taken * PAGE, count * PAGE)
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise
                count //= 2
            else:
                taken += count
                count = min(count, free - taken)

    def check_owner(self, file: File, uid: int) -> bool:
        """Return the result of `inode_owner_or_capable` for a user, as in fchmod(2).  It sends no request."""
        return file.inode.access[1] == uid

    def chown(self, file: File, uid: int) -> None:
        file.inode.check()
        run(file.inode.setattr(self._thread, uid=uid))

    def access_mapping(self, file: File, offset: int, store: int = 0) -> bytes:
        """Return a byte of a shared mapping of the file, after storing a nonzero one.  Empty stands for SIGBUS."""
        thread = self.mount.scheduler.current
        file.is_mapped = True
        thread.system_call = _PAGE_FAULT
        try:
            file.inode.check()
            return run(file.inode.fault(self._thread, file.handle, offset, bool(store), store))
        except Failed:
            return b""
        finally:
            thread.system_call = b""

    def fsync(self, file: File, *, data_only: bool = False) -> None:
        with file.inode.inode_lock.exclusive():
            self._write_back(file)
            run(self._connection.send(requests.FSYNC, file.inode.ino, struct.pack("=QI4x", file.handle, data_only)))

    @_repeated_after_estale
    def sync_directory(self, path: str) -> None:
        with self._walk(path) as directory, directory.inode_lock.exclusive():
            run(self._connection.fsyncdir(directory.ino))

    def syncfs(self) -> None:
        with self._walk(""):
            for inode in list(self.mount.inodes.values()):
                self._write_dirty_pages(inode)
            run(self._connection.send(SYNCFS, 1, bytes(8)))

    def lock(
        self, file: File, mode: int = fcntl.F_WRLCK, *, is_flock: bool = True, waits: bool = True, at: int | None = None
    ) -> None:
        """Lock or unlock a whole file, or the byte `at`, with flock(2) or with fcntl(2)."""
        first, last = (0, _OFFSET_MAX) if at is None else (at, at)
        pid = self._thread.who.pid
        owner = file.handle if is_flock else pid
        body = struct.pack("=QQQQIII4x", file.handle, owner, first, last, mode, pid, _LK_FLOCK if is_flock else 0)
        run(self._connection.send(SETLKW if waits else SETLK, file.inode.ino, body))

    def ioctl(self, file: File, number: int, argument: bytes) -> tuple[int, bytes]:
        file.inode.check()
        return run(self._connection.ioctl(file.inode.ino, number, argument, file.handle, who=self._thread.who))

    def _write_dirty_pages(self, inode: Inode) -> None:
        # Linux also waits for pages that an invalidation is writing back, which are no longer dirty.
        if any(page.is_dirty for page in inode.pages.values()) or not inode.write_back.value:
            run(inode.unmap(self._thread))

    def _write_back(self, file: File) -> None:
        inode = file.inode
        inode.check()
        self._write_dirty_pages(inode)
        if file.write_errors_seen != inode.write_errors:
            file.write_errors_seen = inode.write_errors
            raise failure(errno.EIO)

    # -- whole files ---------------------------------------------------------------------------------------------------

    def read_file(self, path: str) -> bytes:
        with self.opened(path) as file:
            return self.read(file)

    def write_file(self, path: str, data: bytes, *, syncs: bool = False) -> None:
        """Create a file, or overwrite its start."""
        with self.opened(path, os.O_WRONLY | os.O_CREAT) as file:
            self.write(file, 0, data)
            if syncs:
                self.fsync(file)
