"""System calls that the archiver needs beyond `SystemCalls`: stat, directories, file handles and byte locks."""

import contextlib
import errno
import fcntl
import os
import stat
import struct
from types import SimpleNamespace
from typing import Any

from tests.mount import requests
from tests.mount.file_inode import PAGE
from tests.mount.requests import Failed
from tests.world.linux import SETLK, Inode, Mount, failure, run
from tests.world.scheduler import WaitQueue
from tests.world.system_calls import File, SystemCalls, _repeated_after_estale

ST_DEV = os.makedev(0, 0xFFFFF)
"""`st_dev` of all simulated files.  No real filesystem has it."""

_GETLK = 31
_REQUEST_MAX = 32 * PAGE
"""Maximum size of one READ.  Replies have to fit into the pipe of `Connection`."""
_FLOCK = struct.Struct("hhqqi4x")


class _DirectoryLocks:
    """The flock(2) locks on one directory, which Linux grants without a request."""

    def __init__(self, mount: Mount) -> None:
        self.modes: dict[File, int] = {}
        self.released = WaitQueue(mount.scheduler)


class DescriptorCalls(SystemCalls):
    """Calls of one thread.

    files: the open files of its process
    is_clone: the calls use a detached clone of the mount, which outlives an unmount
    """

    def __init__(self, mount: Mount, files: list[File], *, is_clone: bool) -> None:
        super().__init__(mount)
        self.files = files
        self.is_clone = is_clone

    @_repeated_after_estale
    def stat(self, place: str | Inode) -> os.stat_result:
        """Return the result of stat(2), without times."""
        with self._walk(place) as inode:
            inode.check()
            size = run(inode.fstat(self._thread))
            mode, uid, gid, links = inode.access
            return os.stat_result((inode.mode | stat.S_IMODE(mode), inode.ino, ST_DEV, links, uid, gid, size, 0, 0, 0))

    def open_by_handle(self, ino: int, generation: int, flags: int) -> File:
        """Open a file by its inode number, as `fuse_get_dentry` does."""
        mount = self.mount
        inode = mount.inodes.get(ino)
        if inode is not None:
            inode.users += 1
        else:
            inode = self._look_up_number(ino)
        try:
            if inode is None or inode.generation != generation:
                raise failure(errno.ESTALE)
            return self._open(inode, flags)
        finally:
            mount.put(inode)

    def _look_up_number(self, ino: int) -> Inode | None:
        """Return an inode that is not cached, with a new user and without a dentry; None if it does not exist."""
        sent_at = self.mount.attribute_version
        try:
            entry = run(self._thread.request("lookup", ino, b"."))
        except Failed as failed:
            if failed.errno != errno.ENOENT:
                raise
            return None
        return self.mount.instantiate_unnamed(entry, sent_at)

    def clone(self) -> File:
        """Return the root of a clone of the mount, as open_tree(2) does.  The node gets no request."""
        self.mount.root.users += 1
        return self._opened_directory(self.mount.root, 0)

    def close(self, file: File) -> None:
        mount = self.mount
        try:
            if stat.S_ISDIR(file.inode.mode):
                self._close_directory(file)
            else:
                super().close(file)
        finally:
            mount.files_on_clones -= self.is_clone

    def read(self, file: File, offset: int = 0, size: int = _REQUEST_MAX) -> bytes:
        """Read at an offset; with O_DIRECT, past the page cache."""
        if not file.flags & os.O_DIRECT:
            return super().read(file, offset, size)
        file.inode.check()
        self._write_dirty_pages(file.inode)
        data = b""
        while len(data) < size:
            wanted = min(size - len(data), _REQUEST_MAX)
            body = struct.pack("=QQII8xI4x", file.handle, offset + len(data), wanted, requests.LOCKOWNER, file.flags)
            part = run(self._connection.send(requests.READ, file.inode.ino, body))
            data += part
            if len(part) < wanted:
                break
        return data

    def lock_bytes(self, file: File, command: int, argument: bytes) -> bytes:
        """Run F_OFD_SETLK or F_OFD_GETLK for a struct flock with a length, and return the resulting one."""
        opcode = {fcntl.F_OFD_SETLK: SETLK, fcntl.F_OFD_GETLK: _GETLK}[command]
        mode, _, start, length, _ = _FLOCK.unpack(argument)
        last = start + length - 1
        body = struct.pack("=QQQQIII4x", file.handle, file.handle, start, last, mode, self._thread.who.pid, 0)
        reply = run(self._connection.send(opcode, file.inode.ino, body))
        if opcode == SETLK:
            return argument
        start, last, mode, pid = struct.unpack("=QQII", reply)
        return _FLOCK.pack(mode, os.SEEK_SET, start, (last + 1 - start) % (1 << 63), pid)

    def flock_directory(self, file: File, operation: int) -> None:
        """Call flock(2) for an open directory."""
        locks = vars(file.inode).setdefault("flocks", _DirectoryLocks(self.mount))
        mode = operation & ~fcntl.LOCK_NB

        def is_free() -> bool:
            return all(other is file or held == mode == fcntl.LOCK_SH for other, held in locks.modes.items())

        if locks.modes.get(file, mode) != mode:
            del locks.modes[file]
            locks.released.wake_all()
        if mode != fcntl.LOCK_UN:
            if operation & fcntl.LOCK_NB and not is_free():
                raise failure(errno.EAGAIN)
            locks.released.wait_for(is_free)
            locks.modes[file] = mode

    def _walk(self, place: str | Inode) -> contextlib.AbstractContextManager[Inode]:
        if self.is_clone and isinstance(place, str):
            return self.mount.walk([name.encode() for name in place.split("/") if name], is_forced=self._is_forced)
        return super()._walk(place)

    def _open(self, inode: Inode, flags: int) -> File:
        if not stat.S_ISDIR(inode.mode):
            return super()._open(inode, flags)
        self.mount.refresh(inode)
        try:
            handle = run(self._thread.request("opendir", inode.ino, flags=flags))
        except Failed as failed:
            if failed.errno != errno.ENOSYS:
                raise
            handle = 0
        inode.users += 1
        return self._opened_directory(inode, handle)

    def _opened(self, inode: Inode, opened: Any, flags: int) -> File:
        self.mount.files_on_clones += self.is_clone
        return super()._opened(inode, opened, flags)

    def _opened_directory(self, inode: Inode, handle: int) -> File:
        return self._opened(inode, SimpleNamespace(fh=handle, direct_io=False, noflush=True), os.O_RDONLY)

    def _close_directory(self, file: File) -> None:
        mount = self.mount

        def release() -> None:
            try:
                if file.handle:
                    run(self._connection.releasedir(file.handle))
            finally:
                mount.put(file.inode)
                mount.end_if_unused()

        self.flock_directory(file, fcntl.LOCK_UN)
        self.files.remove(file)
        mount.open_files -= 1
        mount.in_background(release)
