"""Request handlers for the control directory `.scoutfs`.  None of them blocks for more than a few seconds."""

import errno
import os
import time
from collections.abc import Awaitable, Callable

from scoutfs.files.attributes import NewAttributes
from scoutfs.format.checksum import Buffer
from scoutfs.format.superblock import ROOT_INO
from scoutfs.mount.control import tree as control
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request
from scoutfs.mount.fuse.spool import Spooled

_FOREVER = 10 * 365 * 86400.0
"""Timeout in seconds of a dentry that never changes."""

Listed = list[tuple[bytes, int, Entry]]
"""Name, inode number and attributes of each entry of a directory."""


class ControlFile:
    """An open control file."""

    def __init__(self, file: control.File) -> None:
        self._file = file
        self._contents: bytes | None = None

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> bytes:
        """Return a part of the contents.  They are a snapshot, which is taken by each read at offset 0.

        A read at EOF returns any lines that were appended since the snapshot, so that `tail -f` works.
        """
        contents = self._contents
        if offset == 0 or contents is None:
            if self._file.refresh is not None:
                await self._file.refresh()
            contents = self._file.read()
            self._contents = contents
        elif offset >= len(contents) and contents.endswith(b"\n"):
            newer = self._file.read()
            if newer.startswith(contents):
                contents = newer
                self._contents = newer
        return contents[offset : offset + size]

    async def write(self, offset: int, data: Buffer | Spooled, request: Request) -> int:
        """Process the data of one write(2); the offset is ignored."""
        if self._file.write is None:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        if len(data) > control.WRITE_MAX:
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        pending = self._file.write(bytes(data))
        if pending is not None:
            await pending
        return len(data)

    def close(self) -> None:
        """Do nothing: an open file has no resources."""


class ControlDirectory:
    """An open directory with the entries that it had when it was opened."""

    def __init__(self, tree: control.ControlTree, entries: Listed) -> None:
        self._tree = tree
        self._entries = entries

    async def readdir(self, start: int, reply: DirectoryReply) -> None:
        """Add the entries from `start` on to the reply, until it is full."""
        for next_id, (name, ino, attributes) in enumerate(self._entries[start:], start + 1):
            if not reply.add(name, attributes, next_id):
                break
            if name not in (b".", b".."):
                self._tree.remember(ino)


class ControlHandlers:
    """Handlers for inode numbers from `control.FIRST_INO` up.  They raise OSError (ENOENT) if the file is gone.

    owner: UID and GID of all control files
    changed_at: mtime of the files, in nanoseconds since the epoch
    probed: returns the reply if a lookup is one of this node's own probes, otherwise None
    """

    def __init__(
        self,
        tree: control.ControlTree,
        owner: tuple[int, int],
        changed_at: int,
        probed: Callable[[Request], Awaitable[Entry | None]],
    ) -> None:
        self._tree = tree
        self._owner = owner
        self._changed_at = changed_at
        self._probed = probed

    async def lookup(self, parent: int, name: bytes, request: Request) -> Entry:
        if parent == ROOT_INO:
            self._tree.remember(control.FIRST_INO)
            root = self.getattr(control.FIRST_INO)
            # Never let this dentry expire: a new lookup would block behind any create in the root directory.
            root.entry_timeout = _FOREVER
            return root
        if (file := await self._probed(request)) is not None:
            return file
        if name in (b".", b".."):
            ino = parent if name == b"." else self._tree.parent(parent)
            attributes = self.getattr(ino)
            self._tree.remember(ino)
            return attributes
        ino, entry = self._tree.lookup(parent, name)
        return self._attributes(ino, entry)

    def forget(self, ino: int, count: int) -> None:
        self._tree.forget(ino, count)

    def getattr(self, ino: int, request: Request | None = None) -> Entry:
        return self._attributes(ino, self._tree.entry(ino))

    def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Entry:
        entry = self._tree.entry(ino)
        if (new.mode, new.uid, new.gid) != (None, None, None):
            raise OSError(errno.EPERM, os.strerror(errno.EPERM))
        # Shells truncate a file before writing to it, so accept and ignore that for writable files.
        if size is not None and (isinstance(entry, control.Directory) or entry.write is None):
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return self.getattr(ino)

    def open(self, ino: int, flags: int, request: Request) -> tuple[ControlFile, OpenReply]:
        entry = self._tree.entry(ino)
        if not isinstance(entry, control.File):
            raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
        # The mode does not stop root from opening a read-only file for writing.
        if flags & os.O_ACCMODE != os.O_RDONLY and entry.write is None:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        return ControlFile(entry), OpenReply(direct_io=True, keep_cache=True, noflush=True)

    def opendir(self, ino: int) -> ControlDirectory:
        parent = self._tree.parent(ino)
        entries = [(b".", ino, self.getattr(ino)), (b"..", parent, self.getattr(parent))]
        entries += [(name, child, self._attributes(child, entry)) for name, child, entry in self._tree.entries(ino)]
        return ControlDirectory(self._tree, entries)

    def _attributes(self, ino: int, entry: control.TreeEntry) -> Entry:
        """Return the attributes of a control file.  They can change at any time, so the kernel must not cache them."""
        if isinstance(entry, control.Directory):
            nlink = 2 + sum(isinstance(child, control.Directory) for child in entry.entries().values())
            size = 0
            # The kernel caches a listing until the mtime changes.
            mtime = time.time_ns()
        else:
            nlink = 1
            size = _size(entry)
            mtime = self._changed_at
        return Entry(0, ino, entry.mode, nlink, *self._owner, 0, size, 0, self._changed_at, mtime, self._changed_at)


def _size(file: control.File) -> int:
    """Return the size of the current contents, or 0 if they are unreadable.  `tail` needs it to seek to the end."""
    try:
        return len(file.read())
    except OSError:
        return 0
