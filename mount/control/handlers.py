"""The dispatcher's handlers for `.scoutfs`, which pass its requests to pyfuse3.

The replies return through the dispatcher, because pyfuse3 has no interrupts, no STATX, and no node IDs that differ
from inode numbers.  Nor may it write to the kernel: see `scoutfs.mount.host.direct_replies`.
See docs/internals/design.md#control-files.
"""

import errno
import os
import struct
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

import trio

from scoutfs.files.attributes import NewAttributes
from scoutfs.format.checksum import Buffer
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control import tree as control
from scoutfs.mount.control.filesystem import ControlFilesystem
from scoutfs.mount.control.relay import REPLY_MAX, ControlRelay
from scoutfs.mount.fuse.protocol import Entry, OpenReply, Request, node_of
from scoutfs.mount.fuse.spool import Spooled

LOOKUP, SETATTR, OPEN, READ, WRITE, RELEASE, READDIRPLUS = 1, 4, 14, 15, 16, 18, 44

_FOREVER = 10 * 365 * 86400.0
"""Timeout in seconds of a dentry that never changes."""

# The structures of <linux/fuse.h>.
_TRANSFER_IN = struct.Struct("=QQI20x")
_ATTR = struct.Struct("=QQ8x3q7I12x")
_LISTED = struct.Struct("=Q136xI4x")
"""The node ID and the length of the name in a struct fuse_direntplus."""


class OpenControlFile:
    """A file that is open in pyfuse3, with the handle `fh`, for the user `uid`."""

    def __init__(self, relay: ControlRelay, ino: int, fh: int, uid: int) -> None:
        self._relay = relay
        self.ino = ino
        self.fh = fh
        self.uid = uid

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> bytes:
        """Read `size` bytes at `offset`, or fewer at EOF."""
        parts = []
        for start in range(offset, offset + size, REPLY_MAX):
            wanted = _TRANSFER_IN.pack(self.fh, start, min(REPLY_MAX, offset + size - start))
            parts.append(await self._relay.ask(READ, self.ino, wanted, uid))
            if len(parts[-1]) < REPLY_MAX:
                break
        return b"".join(parts)

    async def write(self, offset: int, data: Buffer | Spooled, request: Request) -> int:
        """Pass on the data of one write(2)."""
        if len(data) > control.WRITE_MAX:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        body = _TRANSFER_IN.pack(self.fh, offset, len(data)) + bytes(data)
        return struct.unpack("=I4x", await self._relay.ask(WRITE, self.ino, body, request.uid))[0]

    async def close(self) -> None:
        """Release the handle."""
        await self._relay.ask(RELEASE, self.ino, struct.pack("=Q16x", self.fh), self.uid)


class ControlHandlers:
    """Handlers for inode numbers from `control.FIRST_INO` up.  They raise OSError.

    The node's own probes pass through `.scoutfs`, and may hold up a cluster lock.  So they are answered at once, and
    do not queue for pyfuse3.  Neither does GETATTR, which Linux sends for each step of a path.

    probed: returns the reply if a lookup is one of this node's own probes, otherwise None
    For the other arguments, see `ControlFilesystem`.
    """

    def __init__(
        self,
        tree: control.ControlTree,
        owner: tuple[int, int],
        changed_at: int,
        probed: Callable[[Request], Awaitable[Entry | None]],
        failed: Callable[[str, Exception], int],
    ) -> None:
        self.relay = ControlRelay()
        self.filesystem = ControlFilesystem(tree, owner, changed_at, failed, self.relay.collect)
        self._tree = tree
        self._probed = probed

    def adopt(self, earlier: ControlHandlers, handles: Mapping[int, object]) -> dict[int, OpenControlFile]:
        """Return the control files among a fenced node's handles, now open here.  Those that are gone are left out."""
        adopted = {}
        for handle, file in handles.items():
            if isinstance(file, OpenControlFile):
                with suppress(FileNotFoundError):
                    fh = self.filesystem.adopt(earlier.filesystem, file.ino, file.fh)
                    adopted[handle] = OpenControlFile(self.relay, file.ino, fh, file.uid)
        return adopted

    async def lookup(self, parent: int, name: bytes, request: Request) -> Entry:
        if parent == ROOT_INO:
            self._tree.remember(control.FIRST_INO)
            top = self._attributes(control.FIRST_INO)
            # Never let this dentry expire: a new lookup would block behind any create in the root directory.
            top.entry_timeout = _FOREVER
            return top
        if (file := await self._probed(request)) is not None:
            return file
        return _entry(await self._ask_to_the_end(LOOKUP, parent, name + b"\0", request))

    def forget(self, ino: int, count: int) -> None:
        self._tree.forget(ino, count)

    async def getattr(self, ino: int, request: Request) -> Entry:
        return self._attributes(ino)

    async def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Entry:
        values = new.mode, new.uid, new.gid, size  # in the order of their FATTR bits
        valid = sum(1 << bit for bit, value in enumerate(values) if value is not None)
        body = struct.pack("=I12xQ44xI4xII4x", valid, size or 0, new.mode or 0, new.uid or 0, new.gid or 0)
        return _entry(await self.relay.ask(SETATTR, ino, body, request.uid))

    async def open(self, ino: int, flags: int, request: Request) -> tuple[OpenControlFile, OpenReply]:
        (fh,) = struct.unpack("=Q8x", await self._ask_to_the_end(OPEN, ino, struct.pack("=I4x", flags), request))
        file = OpenControlFile(self.relay, ino, fh, request.uid)
        return file, OpenReply(direct_io=True, keep_cache=True, noflush=True)

    async def readdir(self, ino: int, start: int, size: int, request: Request) -> Buffer:
        """Return the reply to READDIRPLUS."""
        wanted = _TRANSFER_IN.pack(ino, start, min(size, REPLY_MAX))
        reply = bytearray(await self._ask_to_the_end(READDIRPLUS, ino, wanted, request))
        at = 0
        while at < len(reply):
            child, name_length = _LISTED.unpack_from(reply, at)
            struct.pack_into("=Q", reply, at, node_of(child))
            at += _LISTED.size + name_length + -name_length % 8
        return reply

    async def _ask_to_the_end(self, opcode: int, ino: int, body: bytes, request: Request) -> bytes:
        """Pass on a request whose reply Linux must get, because it hands out a reference.  None of these waits."""
        with trio.CancelScope(shield=True):
            reply = await self.relay.ask(opcode, ino, body, request.uid)
        return reply  # noqa: RET504, because mypy cannot know that nothing cancels this scope

    def _attributes(self, ino: int) -> Entry:
        it = self.filesystem.attributes(ino)
        times = it.st_atime_ns, it.st_mtime_ns, it.st_ctime_ns
        return Entry(0, it.st_ino, it.st_mode, it.st_nlink, it.st_uid, it.st_gid, 0, it.st_size, 0, *times)


def _entry(reply: bytes) -> Entry:
    """Decode a reply that ends with a struct fuse_attr."""
    ino, size, *times, mode, nlink, uid, gid = _ATTR.unpack(reply[-_ATTR.size :])
    atime, mtime, ctime = (seconds * 10**9 + rest for seconds, rest in zip(times[:3], times[3:]))
    return Entry(0, ino, mode, nlink, uid, gid, 0, size, 0, atime, mtime, ctime)
