"""Request handlers for the control directory `.scoutfs`.  None of them blocks for more than a few seconds."""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Awaitable, Callable

from scoutfs.files.attributes import NewAttributes
from scoutfs.format.checksum import Buffer
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control import tree as control
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request

_FOREVER = 10 * 365 * 86400.0
"""Timeout in seconds of a dentry that never changes."""

Listed = list[tuple[bytes, int, Entry]]


class ControlFile:
    """An open control file."""

    def __init__(self, node: control.File) -> None:
        self._node = node
        self._contents: bytes | None = None

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> bytes:
        """Return a part of the contents, which are generated when a read starts at offset 0 and constant until then.

        A read at the end returns the lines that were added since: `tail -f` reads so.
        """
        contents = self._contents
        if offset == 0 or contents is None:
            if self._node.refresh is not None:
                await self._node.refresh()
            contents = self._contents = self._node.read()
        elif offset >= len(contents) and contents.endswith(b"\n"):
            newer = self._node.read()
            if newer.startswith(contents):
                contents = self._contents = newer
        return contents[offset : offset + size]

    async def write(self, offset: int, data: Buffer, request: Request) -> int:
        """Process the data of one write(2); the offset is ignored."""
        if self._node.write is None:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        if len(data) > control.WRITE_MAX:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        pending = self._node.write(bytes(data))
        if pending is not None:
            await pending
        return len(data)

    def close(self) -> None:
        """Do nothing: an open file has no resources."""


class ControlDirectory:
    """An open directory with the entries that it had when it was opened."""

    def __init__(self, tree: control.ControlTree, entries: Listed) -> None:
        self._tree, self._entries = tree, entries

    async def readdir(self, start: int, reply: DirectoryReply) -> None:
        """Add the entries from `start` on to the reply, until it is full."""
        for next_id, (name, ino, entry) in enumerate(self._entries[start:], start + 1):
            if not reply.add(name, entry, next_id):
                break
            if name not in (b".", b".."):
                self._tree.remember(ino)


class ControlHandlers:
    """Requests for inodes from `control.FIRST_INO` on.  They raise OSError (ENOENT) for a missing node.

    owner: (uid, gid) of all nodes
    changed_at: mtime of the files, in ns
    probed: returns the file whose size the caller of a lookup probes, if it does
    """

    def __init__(
        self,
        tree: control.ControlTree,
        owner: tuple[int, int],
        changed_at: int,
        probed: Callable[[Request], Awaitable[Entry | None]],
    ) -> None:
        self._tree, self._owner, self._changed_at, self._probed = tree, owner, changed_at, probed

    async def lookup(self, parent: int, name: bytes, request: Request) -> Entry:
        if parent == ROOT_INO:
            self._tree.remember(control.FIRST_INO)
            root = self.getattr(control.FIRST_INO)
            # the kernel drops expired dentries, and another lookup blocks on creates in the root
            root.entry_timeout = _FOREVER
            return root
        if (file := await self._probed(request)) is not None:
            return file
        if name in (b".", b".."):
            ino = parent if name == b"." else self._tree.parent(parent)
            entry = self.getattr(ino)
            self._tree.remember(ino)
            return entry
        ino, node = self._tree.lookup(parent, name)
        return self._entry(ino, node)

    def forget(self, ino: int, count: int) -> None:
        self._tree.forget(ino, count)

    def getattr(self, ino: int, request: Request | None = None) -> Entry:
        return self._entry(ino, self._tree.node(ino))

    def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Entry:
        node = self._tree.node(ino)
        if (new.mode, new.uid, new.gid) != (None, None, None):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        # a shell truncates a file before it writes to it: that has no effect here
        if size is not None and (isinstance(node, control.Directory) or node.write is None):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return self.getattr(ino)

    def open(self, ino: int, flags: int, request: Request) -> tuple[ControlFile, OpenReply]:
        node = self._tree.node(ino)
        if not isinstance(node, control.File):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        # root ignores the mode, so the mode alone does not protect files without a writer
        if flags & os.O_ACCMODE != os.O_RDONLY and node.write is None:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return ControlFile(node), OpenReply(direct_io=True, keep_cache=True, noflush=True)

    def opendir(self, ino: int) -> ControlDirectory:
        parent = self._tree.parent(ino)
        entries = [(b".", ino, self.getattr(ino)), (b"..", parent, self.getattr(parent))]
        entries += [(name, child, self._entry(child, node)) for name, child, node in self._tree.entries(ino)]
        return ControlDirectory(self._tree, entries)

    def _entry(self, ino: int, node: control.TreeEntry) -> Entry:
        """Return attributes that the kernel must not cache: they can change at any time."""
        nlink, size, mtime = 1, 0, self._changed_at
        if isinstance(node, control.Directory):
            nlink = 2 + sum(isinstance(child, control.Directory) for child in node.entries().values())
            # the kernel caches a listing until the mtime changes
            mtime = time.time_ns()
        else:
            size = _size(node)
        return Entry(0, ino, node.mode, nlink, *self._owner, 0, size, 0, self._changed_at, mtime, self._changed_at)


def _size(node: control.File) -> int:
    """Return the size of the present contents: programs such as `tail` seek to the end.  0 if there are none."""
    try:
        return len(node.read())
    except OSError:
        return 0
