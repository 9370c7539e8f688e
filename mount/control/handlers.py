"""Request handlers for the control directory `.scoutfs`.  None of them blocks for more than a few seconds."""

from __future__ import annotations

import errno
import os
import time
from typing import Any

import pyfuse3

from scoutfs.format.checksum import Buffer
from scoutfs.mount.control import tree as control
from scoutfs.mount.fuse.attributes import control_attributes

_FOREVER = 10 * 365 * 86400.0
"""Timeout in seconds of a dentry that never changes."""

Listed = list[tuple[bytes, int, pyfuse3.EntryAttributes]]


class ControlFile:
    """An open control file."""

    def __init__(self, node: control.File) -> None:
        self._node = node
        self._contents: bytes | None = None

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0) -> bytes:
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

    async def write(
        self, offset: int, data: Buffer, *, pages: bool = False, flags: int | None = None, pid: int = 0
    ) -> int:
        """Process the data of one write(2); the offset is ignored."""
        if self._node.write is None:
            raise pyfuse3.FUSEError(errno.EACCES)
        if len(data) > control.WRITE_MAX:
            raise pyfuse3.FUSEError(errno.EINVAL)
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

    async def readdir(self, start: int, token: Any) -> None:
        """Add the entries from `start` on to the reply, until it is full."""
        for next_id, (name, ino, entry) in enumerate(self._entries[start:], start + 1):
            if not pyfuse3.readdir_reply(token, name, entry, next_id):
                break
            if name not in (b".", b".."):
                self._tree.remember(ino)


class ControlHandlers:
    """Requests for inodes from `control.FIRST_INO` on.  They raise OSError (ENOENT) for a missing node.

    owner: (uid, gid) of all nodes
    changed_at: mtime of the files, in ns
    """

    def __init__(self, tree: control.ControlTree, owner: tuple[int, int], changed_at: int) -> None:
        self._tree, self._owner, self._changed_at = tree, owner, changed_at

    def root(self) -> pyfuse3.EntryAttributes:
        """Look up the control directory itself.

        The dentry never expires: the kernel drops expired ones, and another lookup blocks on creates in the root.
        """
        self._tree.remember(control.FIRST_INO)
        entry = self.getattr(control.FIRST_INO)
        entry.entry_timeout = _FOREVER
        return entry

    def lookup(self, parent: int, name: bytes) -> pyfuse3.EntryAttributes:
        if name in (b".", b".."):
            ino = parent if name == b"." else self._tree.parent(parent)
            self._tree.remember(ino)
            return self.getattr(ino)
        ino, node = self._tree.lookup(parent, name)
        return self._entry(ino, node)

    def forget(self, ino: int, count: int) -> None:
        self._tree.forget(ino, count)

    def getattr(self, ino: int) -> pyfuse3.EntryAttributes:
        return self._entry(ino, self._tree.node(ino))

    def setattr(self, ino: int, fields: Any) -> pyfuse3.EntryAttributes:
        node = self._tree.node(ino)
        if fields.update_mode or fields.update_uid or fields.update_gid:
            raise pyfuse3.FUSEError(errno.EPERM)
        # a shell truncates a file before it writes to it: that has no effect here
        if fields.update_size and (isinstance(node, control.Directory) or node.write is None):
            raise pyfuse3.FUSEError(errno.EACCES)
        return self.getattr(ino)

    def open(self, ino: int, flags: int) -> ControlFile:
        node = self._tree.node(ino)
        if not isinstance(node, control.File):
            raise pyfuse3.FUSEError(errno.EISDIR)
        # root ignores the mode, so the mode alone does not protect files without a writer
        if flags & os.O_ACCMODE != os.O_RDONLY and node.write is None:
            raise pyfuse3.FUSEError(errno.EACCES)
        return ControlFile(node)

    def opendir(self, ino: int) -> ControlDirectory:
        parent = self._tree.parent(ino)
        entries = [(b".", ino, self.getattr(ino)), (b"..", parent, self.getattr(parent))]
        entries += [(name, child, self._entry(child, node)) for name, child, node in self._tree.entries(ino)]
        return ControlDirectory(self._tree, entries)

    def _entry(self, ino: int, node: control.Node) -> pyfuse3.EntryAttributes:
        if isinstance(node, control.Directory):
            subdirectories = sum(isinstance(child, control.Directory) for child in node.entries().values())
            entry = control_attributes(ino, node.mode, 2 + subdirectories, 0)
        else:
            entry = control_attributes(ino, node.mode, 1, _size(node))
        entry.st_uid, entry.st_gid = self._owner
        entry.st_atime_ns = entry.st_mtime_ns = entry.st_ctime_ns = self._changed_at
        if isinstance(node, control.Directory):
            # the kernel caches a listing until the mtime changes
            entry.st_mtime_ns = time.time_ns()
        return entry


def _size(node: control.File) -> int:
    """Return the size of the present contents: programs such as `tail` seek to the end.  0 if there are none."""
    try:
        return len(node.read())
    except OSError:
        return 0
