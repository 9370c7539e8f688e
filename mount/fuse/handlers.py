"""Interfaces of the request handlers for the inodes of a volume.

`ctx` holds the credentials of the caller, as the binding passes them.  All handlers raise ScoutfsError or OSError.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import pyfuse3

from scoutfs.client.volume.mutex import BlockingGate
from scoutfs.errors import ScoutfsError
from scoutfs.files.namespace.rename import Names
from scoutfs.format.checksum import Buffer

Report = Callable[[str, ScoutfsError], None]
"""Callback for damage that does not end a request, with the interrupted step and the error."""


class OpenedFile(Protocol):
    """An open regular file; `pid` is the thread that opened it."""

    ino: int
    pid: int

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0) -> Buffer:
        """Return up to `size` bytes, fewer only at the end of the file.

        They are valid until the next call for any file.  `pages`: they are for the page cache; `pid` is the caller.
        """

    async def write(
        self, offset: int, data: Buffer, *, pages: bool = False, flags: int | None = None, pid: int = 0
    ) -> int:
        """Write bytes and return their number.  `pages`: the kernel writes back dirty pages of a mapping."""

    def close(self) -> None:
        """Release the file handle."""


class OpenedDirectory(Protocol):
    """An open directory; `pid` is the thread that opened it."""

    ino: int
    pid: int

    async def readdir(self, start: int, token: Any) -> None:
        """Add the entries from position `start` on to the reply, until it is full."""


class Reading(Protocol):
    """Requests that change nothing."""

    async def lookup(self, dir_ino: int, name: bytes, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def lookup_probed(self, ctx: Any) -> pyfuse3.EntryAttributes | None:
        """Return the file whose size the caller probes, if that is a thread of this process; otherwise None."""

    def forget(self, ino: int, count: int) -> None: ...
    async def getattr(self, ino: int, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def readlink(self, ino: int, ctx: Any) -> bytes: ...
    async def getxattr(self, ino: int, name: bytes, ctx: Any) -> bytes: ...
    async def listxattr(self, ino: int, ctx: Any) -> list[bytes]: ...
    async def open(self, ino: int, flags: int, ctx: Any) -> tuple[OpenedFile, pyfuse3.FileInfo]: ...
    async def find_data(self, ino: int, offset: int, ctx: Any) -> int | None:
        """Return the offset of the next data at or after `offset`, None if there is none (SEEK_DATA)."""

    async def find_hole(self, ino: int, offset: int, ctx: Any) -> int | None:
        """Return the offset of the next hole at or after `offset`, None beyond the end of the file (SEEK_HOLE)."""

    async def opendir(self, ino: int, ctx: Any) -> OpenedDirectory: ...
    @property
    def keeps_listings(self) -> bool:
        """True if the kernel may open directories without a request, and cache their listings; constant."""


class Changing(Protocol):
    """Requests that change the volume; names of the control directory do not reach them."""

    async def setattr(self, ino: int, attr: Any, fields: Any, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def mkdir(self, dir_ino: int, name: bytes, mode: int, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def symlink(self, dir_ino: int, name: bytes, target: bytes, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def link(self, ino: int, dir_ino: int, name: bytes, ctx: Any) -> pyfuse3.EntryAttributes: ...
    async def unlink(self, dir_ino: int, name: bytes, ctx: Any) -> None: ...
    async def rmdir(self, dir_ino: int, name: bytes, ctx: Any) -> None: ...
    async def rename(self, names: Names, flags: int, ctx: Any) -> None: ...
    async def setxattr(self, ino: int, name: bytes, value: bytes, ctx: Any, *, create: bool, replace: bool) -> None: ...
    async def removexattr(self, ino: int, name: bytes, ctx: Any) -> None: ...
    async def create(
        self, dir_ino: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[OpenedFile, pyfuse3.FileInfo, pyfuse3.EntryAttributes]: ...
    async def fallocate(self, ino: int, mode: int, offset: int, length: int, ctx: Any) -> None: ...
    async def finish_deletions(self) -> None: ...
    async def sync(self, ino: int | None = None) -> None: ...


class Files(Reading, Changing, Protocol):
    """Handlers of all requests for files of a volume."""

    @property
    def gate(self) -> BlockingGate | None:
        """Gate that the handlers respect; None if they are not to be tried with the gate closed."""
