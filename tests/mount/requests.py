"""The kernel's side of FUSE: requests as bytes for the dispatcher, and its replies, laid out as in <linux/fuse.h>."""

import os
import stat
import struct
import weakref
from collections.abc import Awaitable, Callable
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest import mock

import outcome
import pytest
import trio

from scoutfs.host import linux
from scoutfs.mount.control.handlers import ControlHandlers
from scoutfs.mount.control.relay import ControlRelay
from scoutfs.mount.session.dispatch import Operations

LOOKUP, FORGET, GETATTR, SETATTR, READLINK, SYMLINK, MKNOD, MKDIR, UNLINK, RMDIR = 1, 2, 3, 4, 5, 6, 8, 9, 10, 11
RENAME, LINK, OPEN, READ, WRITE, STATFS, RELEASE, FSYNC = 12, 13, 14, 15, 16, 17, 18, 20
SETXATTR, GETXATTR, LISTXATTR, REMOVEXATTR, FLUSH, INIT, OPENDIR = 21, 22, 23, 24, 25, 26, 27
RELEASEDIR, FSYNCDIR, CREATE, INTERRUPT, BATCH_FORGET, FALLOCATE = 29, 30, 35, 36, 42, 43
IOCTL, READDIRPLUS, RENAME2, LSEEK = 39, 44, 45, 46
TMPFILE, STATX = 51, 52
WRITE_CACHE, LOCKOWNER, WRITE_KILL_SUIDGID = 1, 2, 4
FATTR = {"mode": 1, "uid": 2, "gid": 4, "size": 8, "atime": 16, "mtime": 32}
FATTR_FH = 1 << 6
FATTR_KILL_SUIDGID = 1 << 11

SHORT_ENTRY = 128 + 24 + 8
"""Bytes in a listing for a name of up to 8 bytes."""


def caller(uid: int = 0, gid: int = 0, *, pid: int = 0, umask: int = 0) -> SimpleNamespace:
    """Return the sender of requests; only uid 0 has CAP_FSETID."""
    return SimpleNamespace(uid=uid, gid=gid, pid=pid, umask=umask)


ROOT = caller()


def node_id(ino: int) -> int:
    """Return the node id that the kernel reads from the original's file handle of an inode; 1 for the root."""
    high, low = struct.unpack("<II", struct.pack("<Q", ino))
    return 1 if ino == 1 else high << 32 | low


class Failed(OSError):
    """Reply with an error number."""


async def refused(number: int, call: Awaitable[Any]) -> None:
    """Check that a request fails with an error number."""
    with pytest.raises(Failed) as caught:
        await call
    assert caught.value.errno == number, os.strerror(caught.value.errno)


class Connection:
    """Connection to the dispatcher that `connect` returns for a descriptor."""

    def __init__(self, connect: Callable[[int], Any]) -> None:
        self.fd = linux.memfd_create("replies")
        weakref.finalize(self, os.close, self.fd)
        self.dispatcher = connect(self.fd)
        self.unique = 0
        """Number of the latest request."""

    async def send(self, opcode: int, ino: int, body: bytes = b"", who: Any = ROOT) -> bytes | None:
        """Pass a request on as the request loop does; return the reply without its header, None if there is none."""
        self.unique = unique = self.unique + 2
        node = node_id(ino)
        message = struct.pack("=IIQQIII4x", 40 + len(body), opcode, unique, node, who.uid, who.gid, who.pid) + body
        memoryview(self.dispatcher.buffer)[: len(message)] = message
        with trio.CancelScope() as scope:
            if (rest := self.dispatcher.dispatch(len(message), scope)) is not True:
                await rest
        reply = os.pread(self.fd, os.lseek(self.fd, 0, os.SEEK_CUR), 0)
        os.lseek(self.fd, 0, os.SEEK_SET)
        if not reply:
            return None
        size, error, answered = struct.unpack_from("=IiQ", reply)
        assert (size, answered) == (len(reply), unique)
        if error:
            assert size == 16
            raise Failed(-error, os.strerror(-error))
        return reply[16:]


async def _ask_alone(handlers: ControlHandlers, *request: Any) -> bytes:
    """Run pyfuse3 for just one request, because a process has only one, and a test may have several nodes."""
    async with trio.open_nursery() as nursery:
        await nursery.start(handlers.relay.run, handlers.filesystem)
        reply = await outcome.acapture(ControlRelay.ask, handlers.relay, *request)
        nursery.cancel_scope.cancel()
    return reply.unwrap()


class Requests(Connection):
    """Requests for the `Operations` that `connect` returns, whose other attributes it shows too."""

    def __init__(self, connect: Callable[[int], Operations]) -> None:
        def dispatcher(fd: int) -> Any:
            # tests write more at once than the kernel does
            with mock.patch("scoutfs.mount.session.dispatch.MAX_WRITE", 32 << 20):
                self.operations = connect(fd)
            return self.operations.raw_handler

        super().__init__(dispatcher)
        self._handles: dict[int, SimpleNamespace] = {}
        self.control.relay.ask = partial(_ask_alone, self.control)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.operations, name)

    async def lookup(self, ino, name, who):
        return entry_of(await self.send(LOOKUP, ino, name + b"\0", who))

    async def forget(self, counts):
        body = struct.pack("=I4x", len(counts)) + b"".join(struct.pack("=QQ", node_id(ino), n) for ino, n in counts)
        assert await self.send(BATCH_FORGET, 0, body) is None

    async def getattr(self, ino, who):
        return attributes_of(await self.send(GETATTR, ino, bytes(16), who))

    async def setattr(self, ino, who, is_touch=False, **new):
        """Set those of mode, uid, gid, size, atime and mtime that are given.  `is_touch`: both times are "now"."""
        valid = sum(FATTR[name] for name in new) | (FATTR_KILL_SUIDGID if who.uid and "size" in new else 0)
        valid |= 0x180 if is_touch else 0
        mode, uid, gid, size, atime, mtime = (new.get(name, 77) for name in FATTR)
        seconds, nanoseconds = zip(divmod(atime, 10**9), divmod(mtime, 10**9))
        body = struct.pack("=I12xQ8xqq8xII4xI4xII4x", valid, size, *seconds, *nanoseconds, mode, uid, gid)
        return attributes_of(await self.send(SETATTR, ino, body, who))

    async def ftruncate(self, ino, who, size):
        """Truncate through a descriptor, as Linux also does after a failed direct write."""
        body = struct.pack("=I12xQ64x", FATTR["size"] | FATTR_FH | (FATTR_KILL_SUIDGID if who.uid else 0), size)
        return attributes_of(await self.send(SETATTR, ino, body, who))

    async def readlink(self, ino, who):
        return await self.send(READLINK, ino, b"", who)

    async def mknod(self, ino, name, mode, device, who):
        return entry_of(await self.send(MKNOD, ino, struct.pack("=III4x", mode, device, who.umask) + name + b"\0", who))

    async def mkdir(self, ino, name, mode, who):
        return entry_of(await self.send(MKDIR, ino, struct.pack("=II", mode, who.umask) + name + b"\0", who))

    async def symlink(self, ino, name, target, who):
        return entry_of(await self.send(SYMLINK, ino, name + b"\0" + target + b"\0", who))

    async def link(self, ino, dir_ino, name, who):
        return entry_of(await self.send(LINK, dir_ino, struct.pack("=Q", node_id(ino)) + name + b"\0", who))

    async def unlink(self, ino, name, who):
        await self.send(UNLINK, ino, name + b"\0", who)

    async def rmdir(self, ino, name, who):
        await self.send(RMDIR, ino, name + b"\0", who)

    async def rename(self, ino, name, new_dir, new_name, flags, who):
        node = node_id(new_dir)
        opcode, body = (RENAME2, struct.pack("=QI4x", node, flags)) if flags else (RENAME, struct.pack("=Q", node))
        await self.send(opcode, ino, body + name + b"\0" + new_name + b"\0", who)

    async def tmpfile(self, ino, mode, flags, who):
        return await self.create(ino, b"/", stat.S_IFREG | mode, flags | os.O_TMPFILE, who, TMPFILE)

    async def create(self, ino, name, mode, flags, who, opcode=CREATE):
        kills = bool(who.uid and flags & os.O_TRUNC)
        reply = await self.send(opcode, ino, struct.pack("=IIII", flags, mode, who.umask, kills) + name + b"\0", who)
        entry = entry_of(reply[:128])
        return self._opened(reply[128:], entry.st_ino, flags, who), entry

    async def open(self, ino, flags, who):
        """Open a file; O_TRUNC is a request of its own."""
        info = self._opened(await self.send(OPEN, ino, struct.pack("=I4x", flags & ~os.O_TRUNC), who), ino, flags, who)
        if flags & os.O_TRUNC:
            try:
                await self.setattr(ino, who, size=0)
            except Failed:
                await self.release(info.fh)
                raise
        return info

    async def read(self, fh, offset, size):
        """Read whole blocks for the page cache, others past it."""
        return await (self.read_direct if (offset | size) % 4096 else self.read_pages)(fh, offset, size, ROOT)

    async def read_pages(self, fh, offset, size, who, flags=0):
        ino = self._handles[fh].ino if fh in self._handles else 0
        return await self.send(READ, ino, struct.pack("=QQII16x", fh, offset, size, flags), who)

    async def read_direct(self, fh, offset, size, who):
        return await self.read_pages(fh, offset, size, who, LOCKOWNER)

    async def write(self, fh, offset, data, flags=None, who=None, write_flags=None):
        """Write, by default with the flags of the open file and as the caller that has opened it."""
        file = self._handles[fh]
        flags, who = file.flags if flags is None else flags, who or file.who
        if write_flags is None:
            write_flags = LOCKOWNER if file.direct_io or flags & os.O_DIRECT else 0
            write_flags |= WRITE_KILL_SUIDGID if who.uid else 0
        body = struct.pack("=QQII8xI4x", fh, offset, len(data), write_flags, flags) + data
        return struct.unpack("=I4x", await self.send(WRITE, file.ino, body, who))[0]

    async def write_pages(self, fh, offset, data):
        return await self.write(fh, offset, data, write_flags=WRITE_CACHE)

    async def lseek(self, ino, offset, whence, who):
        return struct.unpack("=Q", await self.send(LSEEK, ino, struct.pack("=8xQI4x", offset, whence), who))[0]

    async def fallocate(self, ino, mode, offset, length, who):
        await self.send(FALLOCATE, ino, struct.pack("=8xQQI4x", offset, length, mode), who)

    async def ioctl(self, ino, number, argument=b"", fh=0, address=0, who=ROOT):
        """Return the result, and the output."""
        body = struct.pack("=Q4xIQI4x", fh, number, address, len(argument)) + argument
        reply = await self.send(IOCTL, ino, body, who)
        return struct.unpack_from("=i", reply)[0], reply[16:]

    async def fsync(self, fh):
        await self.send(FSYNC, self._handles[fh].ino, struct.pack("=Q8x", fh))

    async def release(self, fh):
        await self.send(RELEASE, self._handles[fh].ino, struct.pack("=Q16x", fh))

    async def opendir(self, ino, who, flags=0):
        return self._opened(await self.send(OPENDIR, ino, struct.pack("=I4x", flags), who), ino, flags, who).fh

    async def readdir(self, ino, start, size=4096, fh=0):
        """Return the entries of one reply; those without attributes have the node id 0."""
        reply, entries = await self.send(READDIRPLUS, ino, struct.pack("=QQI20x", fh, start, size)), []
        assert len(reply) <= size
        while reply:
            entry = entry_of(reply[:128])
            entry.ino, entry.next_pos, length, entry.d_type = struct.unpack_from("=QqII", reply, 128)
            entry.name, reply = reply[152 : 152 + length], reply[152 + length + -length % 8 :]
            entries.append(entry)
        return entries

    async def fsyncdir(self, ino):
        await self.send(FSYNCDIR, ino, bytes(16))

    async def releasedir(self, fh):
        await self.send(RELEASEDIR, self._handles[fh].ino, struct.pack("=Q16x", fh))

    async def getxattr(self, ino, name, who):
        return await self.send(GETXATTR, ino, struct.pack("=I4x", 65536) + name + b"\0", who)

    async def listxattr(self, ino, who):
        return (await self.send(LISTXATTR, ino, struct.pack("=I4x", 65536), who)).split(b"\0")[:-1]

    async def setxattr(self, ino, name, value, who, flags=0):
        await self.send(SETXATTR, ino, struct.pack("=II", len(value), flags) + name + b"\0" + value, who)

    async def removexattr(self, ino, name, who):
        await self.send(REMOVEXATTR, ino, name + b"\0", who)

    async def statfs(self, who):
        names = "f_blocks", "f_bfree", "f_bavail", "f_files", "f_ffree", "f_bsize", "f_namemax", "f_frsize"
        return SimpleNamespace(**dict(zip(names, struct.unpack("=5Q3I28x", await self.send(STATFS, 1, b"", who)))))

    async def interrupt(self, unique):
        assert await self.send(INTERRUPT, 0, struct.pack("=Q", unique)) is None

    def _opened(self, reply: bytes, ino: int, flags: int, who: Any) -> SimpleNamespace:
        fh, bits = struct.unpack("=QI4x", reply)
        info = SimpleNamespace(fh=fh, direct_io=bool(bits & 1), keep_cache=bool(bits & 2), noflush=bool(bits & 32))
        self._handles[fh] = SimpleNamespace(ino=ino, flags=flags, who=who, direct_io=info.direct_io)
        return info


def entry_of(reply: bytes) -> SimpleNamespace:
    """Decode a struct fuse_entry_out."""
    node, generation, entry_seconds, seconds, entry_nanoseconds, nanoseconds = struct.unpack_from("=QQQQII", reply)
    entry = attributes_of(struct.pack("=QI4x", seconds, nanoseconds) + reply[40:])
    assert node in (0, node_id(entry.st_ino))
    entry.node, entry.generation, entry.entry_timeout = node, generation, entry_seconds + entry_nanoseconds / 1e9
    return entry


def attributes_of(reply: bytes) -> SimpleNamespace:
    """Decode a struct fuse_attr_out."""
    seconds, nanoseconds, *values = struct.unpack("=QI4x3Q3q9I4x", reply)
    times = [whole * 10**9 + part for whole, part in zip(values[3:6], values[6:9])]
    names = "ino size blocks atime_ns mtime_ns ctime_ns mode nlink uid gid rdev blksize"
    fields = {f"st_{name}": value for name, value in zip(names.split(), [*values[:3], *times, *values[9:]])}
    return SimpleNamespace(attr_timeout=seconds + nanoseconds / 1e9, **fields)
