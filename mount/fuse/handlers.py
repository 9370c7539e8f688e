"""Interfaces of the request handlers for the inodes of a volume.

All handlers raise ScoutfsError or OSError.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.files.attributes import NewAttributes
from scoutfs.files.namespace.rename import Names
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request

Report = Callable[[str, ScoutfsError], None]
"""Callback for damage that does not end a request, with the interrupted step and the error."""

Ioctl = Callable[["OpenedFile | None", int, bytes, Request], Awaitable[tuple[int, bytes]]]
"""Handler of one request number of ioctl(2).

It gets the open file (None for a directory), the address of the argument, and the argument if the number says that it
is input.  It returns the result, and bytes for the start of the argument if the number says that it is output.
"""


class OpenedFile(Protocol):
    """An open regular file."""

    ino: int

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Return up to `size` bytes, fewer only at the end of the file.

        They are valid until the next call for any file.  `pages`: they are for the page cache; `pid` is the caller.
        """

    def write(self, offset: int, data: Buffer, request: Request) -> Awaitable[int]:
        """Write bytes and return their number."""

    def close(self) -> None:
        """Release the file handle."""


class OpenedDirectory(Protocol):
    """An open directory."""

    async def readdir(self, start: int, reply: DirectoryReply) -> None:
        """Add the entries from position `start` on to the reply, until it is full."""


class GuardedRoot(Protocol):
    """Checks of the requests for the root directory, see `scoutfs.mount.control.root_guard`."""

    def inherit_doubt(self) -> None: ...
    def applies_to(self, request: Request) -> bool: ...
    async def run_checked(self, request: Request, handler: Callable[[], object]) -> object: ...


class Reading(Protocol):
    """Requests that change nothing."""

    @property
    def root(self) -> GuardedRoot: ...

    async def lookup(self, dir_ino: int, name: bytes, request: Request) -> Entry: ...
    async def lookup_probed(self, request: Request) -> Entry | None:
        """Return the file whose size the caller probes, if that is a thread of this process; otherwise None."""

    def forget(self, ino: int, count: int) -> None: ...
    async def getattr(self, ino: int, request: Request) -> Entry: ...
    async def readlink(self, ino: int, request: Request) -> bytes: ...
    async def getxattr(self, ino: int, name: bytes, request: Request) -> bytes: ...
    async def listxattr(self, ino: int, request: Request) -> list[bytes]: ...
    async def open(self, ino: int, flags: int, request: Request) -> tuple[OpenedFile, OpenReply]: ...
    async def find_data(self, ino: int, offset: int, request: Request) -> int | None:
        """Return the offset of the next data at or after `offset`, None if there is none (SEEK_DATA)."""

    async def find_hole(self, ino: int, offset: int, request: Request) -> int | None:
        """Return the offset of the next hole at or after `offset`, None beyond the end of the file (SEEK_HOLE)."""

    async def opendir(self, ino: int, request: Request) -> OpenedDirectory: ...
    @property
    def keeps_listings(self) -> bool:
        """True if the kernel may open directories without a request, and cache their listings; constant."""


class Changing(Protocol):
    """Requests that change the volume; names of the control directory do not reach them."""

    async def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Entry: ...
    async def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> Entry: ...
    def mkdir(self, dir_ino: int, name: bytes, mode: int, request: Request) -> Awaitable[Entry]: ...
    async def symlink(self, dir_ino: int, name: bytes, target: bytes, request: Request) -> Entry: ...
    async def link(self, ino: int, dir_ino: int, name: bytes, request: Request) -> Entry: ...
    async def unlink(self, dir_ino: int, name: bytes, request: Request) -> None: ...
    async def rmdir(self, dir_ino: int, name: bytes, request: Request) -> None: ...
    async def rename(self, names: Names, flags: int, request: Request) -> None: ...
    async def setxattr(self, ino: int, name: bytes, value: bytes, flags: int, request: Request) -> None: ...
    async def removexattr(self, ino: int, name: bytes, request: Request) -> None: ...
    async def create(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> tuple[OpenedFile, OpenReply, Entry]: ...
    async def tmpfile(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> tuple[OpenedFile, OpenReply, Entry]: ...
    async def fallocate(self, ino: int, mode: int, offset: int, length: int, request: Request) -> None: ...
    async def finish_deletions(self) -> None: ...
    async def sync(self, ino: int | None = None, data_only: bool = False) -> None: ...
    async def report_loss(self, ino: int, request: Request) -> None: ...


class Files(Reading, Changing, Protocol):
    """Handlers of all requests for files of a volume."""
