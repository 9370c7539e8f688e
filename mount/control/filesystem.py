"""`.scoutfs` as a pyfuse3 filesystem.  None of its handlers blocks for more than a few seconds."""

import errno
import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import pyfuse3

from scoutfs.mount.control import tree as control


class ControlFile:
    """An open control file."""

    def __init__(self, file: control.File, contents: bytes | None = None) -> None:
        self._file = file
        self._contents = contents

    def reopened(self, file: control.File) -> ControlFile:
        """Return an open file that continues with this one's snapshot, and takes later ones from `file`."""
        return ControlFile(file, self._contents)

    async def read(self, offset: int, size: int) -> bytes:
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

    async def write(self, data: bytes) -> int:
        """Process the data of one write(2)."""
        if self._file.write is None:
            raise OSError(errno.EACCES, os.strerror(errno.EACCES))
        pending = self._file.write(data)
        if pending is not None:
            await pending
        return len(data)


class ControlFilesystem(pyfuse3.Operations):
    """Handlers for the inode numbers from `control.FIRST_INO` up.  They fail with ENOENT if the file is gone.

    The handle of a directory is its inode number, because Linux may open a directory without a request.

    owner: UID and GID of all control files
    changed_at: mtime of the files, in nanoseconds since the epoch
    failed: receives the request and its exception, and returns the error number for the reply
    replying: called just before pyfuse3 writes a reply
    """

    def __init__(
        self,
        tree: control.ControlTree,
        owner: tuple[int, int],
        changed_at: int,
        failed: Callable[[str, Exception], int],
        replying: Callable[[], None],
    ) -> None:
        super().__init__()
        self._tree = tree
        self._owner = owner
        self._changed_at = changed_at
        self._failed = failed
        self._replying = replying
        self._open: dict[int, ControlFile] = {}
        self._handles = itertools.count(1)

    def adopt(self, earlier: ControlFilesystem, ino: int, fh: int) -> int:
        """Take over a file that is open in a fenced node's filesystem, and return its new handle.  Raises OSError."""
        entry = self._tree.entry(ino)
        assert isinstance(entry, control.File)
        return self._add(earlier._open[fh].reopened(entry))

    async def lookup(self, parent_inode: int, name: bytes, ctx: pyfuse3.RequestContext) -> pyfuse3.EntryAttributes:
        with self._request(f"lookup({parent_inode}, {name!r})"):
            if name not in (b".", b".."):
                return self._attributes(*self._tree.lookup(parent_inode, name))
            ino = parent_inode if name == b"." else self._tree.parent(parent_inode)
            attributes = self.attributes(ino)
            self._tree.remember(ino)
            return attributes

    async def setattr(
        self,
        inode: int,
        attr: pyfuse3.EntryAttributes,
        fields: pyfuse3.SetattrFields,
        fh: int | None,
        ctx: pyfuse3.RequestContext,
    ) -> pyfuse3.EntryAttributes:
        with self._request(f"setattr({inode})"):
            entry = self._tree.entry(inode)
            if fields.update_mode or fields.update_uid or fields.update_gid:
                raise OSError(errno.EPERM, os.strerror(errno.EPERM))
            # Shells truncate a file before writing to it, so accept and ignore that for writable files.
            if fields.update_size and (isinstance(entry, control.Directory) or entry.write is None):
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))
            return self._attributes(inode, entry)

    async def open(self, inode: int, flags: int, ctx: pyfuse3.RequestContext) -> pyfuse3.FileInfo:
        with self._request(f"open({inode})"):
            entry = self._tree.entry(inode)
            if not isinstance(entry, control.File):
                raise OSError(errno.EISDIR, os.strerror(errno.EISDIR))
            # The mode does not stop root from opening a read-only file for writing.
            if flags & os.O_ACCMODE != os.O_RDONLY and entry.write is None:
                raise OSError(errno.EACCES, os.strerror(errno.EACCES))
            return pyfuse3.FileInfo(fh=self._add(ControlFile(entry)))

    async def read(self, fh: int, off: int, size: int) -> bytes:
        with self._request(f"read({fh}, {off}, {size})"):
            return await self._open[fh].read(off, size)

    async def write(self, fh: int, off: int, buf: bytes) -> int:
        with self._request(f"write({fh}, {off}, {len(buf)} bytes)"):
            return await self._open[fh].write(buf)

    async def release(self, fh: int) -> None:
        with self._request(f"release({fh})"):
            del self._open[fh]

    async def readdir(self, fh: int, start_id: int, token: pyfuse3.ReaddirToken) -> None:
        with self._request(f"readdir({fh}, {start_id})"):
            dots = ((b".", fh), (b"..", self._tree.parent(fh)))
            entries = [(name, ino, self._tree.entry(ino)) for name, ino in dots] + self._tree.entries(fh)
            for next_id, (name, ino, entry) in enumerate(entries[start_id:], start_id + 1):
                if not pyfuse3.readdir_reply(token, name, self._attributes(ino, entry), next_id):
                    break
                if next_id > len(dots):
                    self._tree.remember(ino)

    def attributes(self, ino: int) -> pyfuse3.EntryAttributes:
        """Return the attributes of a file or directory.  Raises OSError."""
        return self._attributes(ino, self._tree.entry(ino))

    def _add(self, file: ControlFile) -> int:
        fh = next(self._handles)
        self._open[fh] = file
        return fh

    def _attributes(self, ino: int, entry: control.TreeEntry) -> pyfuse3.EntryAttributes:
        attributes = pyfuse3.EntryAttributes()
        # They can change at any time, so the kernel must not cache them.
        attributes.entry_timeout = attributes.attr_timeout = 0
        attributes.st_ino, attributes.st_mode = ino, entry.mode
        attributes.st_uid, attributes.st_gid = self._owner
        attributes.st_atime_ns = attributes.st_mtime_ns = attributes.st_ctime_ns = self._changed_at
        if isinstance(entry, control.Directory):
            attributes.st_nlink = 2 + sum(isinstance(child, control.Directory) for child in entry.entries().values())
            # The kernel caches a listing until the mtime changes.
            attributes.st_mtime_ns = time.time_ns()
        else:
            attributes.st_size = _size(entry)
        return attributes

    @contextmanager
    def _request(self, request: str) -> Iterator[None]:
        """Return the context of a handler.  Any exception but FUSEError would end pyfuse3's loop, and the mount."""
        try:
            yield
        except Exception as error:
            raise pyfuse3.FUSEError(self._failed(request, error)) from error
        finally:
            self._replying()


def _size(file: control.File) -> int:
    """Return the size of the current contents, or 0 if they are unreadable.  `tail` needs it to seek to the end."""
    try:
        return len(file.read())
    except OSError:
        return 0
