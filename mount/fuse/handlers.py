"""Interfaces of the request handlers for the inodes of a volume.

All handlers raise ScoutfsError or OSError.  Those that are plain functions may also raise `Wait`.
"""

from collections.abc import Awaitable, Callable
from typing import Protocol

from scoutfs.client.volume.retry import Soon
from scoutfs.errors import ScoutfsError
from scoutfs.files.attributes import NewAttributes
from scoutfs.files.namespace.rename import Names
from scoutfs.format.checksum import Buffer
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request
from scoutfs.mount.fuse.spool import Spooled

Report = Callable[[str, ScoutfsError], None]
"""Callback that reports corruption which does not fail the request.  It receives the affected step and the error."""

Ioctl = Callable[["OpenedFile | None", int, bytes, Request], Awaitable[tuple[int, bytes]]]
"""The handler for one ioctl number.

It receives the open file (None for a directory), the argument's address, the argument's bytes (for an input ioctl) and
the request.  It returns the result of ioctl(2), and the bytes to copy back to the argument (for an output ioctl).
"""


class OpenedFile(Protocol):
    """An open regular file."""

    ino: int

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Read `size` bytes at `offset`, or fewer at EOF.  The buffer is valid only until the next call on any file.

        pages: the read fills the page cache
        pid, uid: the calling thread and its user
        """

    def write(self, offset: int, data: Buffer | Spooled, request: Request) -> Soon[int]:
        """Write `data` at `offset`, and return the number of bytes written.

        This is called when the request arrives.  An awaitable is always awaited, though perhaps much later.
        """

    def close(self) -> None:
        """Release the file handle."""


class OpenedDirectory(Protocol):
    """An open directory."""

    def readdir(self, start: int, reply: DirectoryReply) -> Awaitable[None] | None:
        """Add entries to the reply, beginning at position `start`, until the reply is full."""


class GuardedRoot(Protocol):
    """Permission checks for requests on the root directory.  See `scoutfs.mount.control.root_guard`."""

    def inherit_doubt(self) -> None: ...
    def applies_to(self, request: Request) -> bool: ...
    async def run_checked(self, request: Request, handler: Callable[[], object]) -> object: ...


class Reading(Protocol):
    """Handlers for the requests that do not modify the volume."""

    @property
    def root(self) -> GuardedRoot: ...

    def lookup(self, dir_ino: int, name: bytes, request: Request) -> Soon[Entry]: ...
    async def lookup_probed(self, request: Request) -> Entry | None:
        """If the request is a size probe by one of our own threads, return the probed file's entry; otherwise None."""

    def forget(self, ino: int, count: int) -> None: ...
    def getattr(self, ino: int, request: Request) -> Soon[Entry]: ...
    def readlink(self, ino: int, request: Request) -> Soon[bytes]: ...
    def getxattr(self, ino: int, name: bytes, request: Request) -> Soon[bytes]: ...
    def listxattr(self, ino: int, request: Request) -> Soon[list[bytes]]: ...
    def open(self, ino: int, flags: int, request: Request) -> Soon[tuple[OpenedFile, OpenReply]]: ...
    def find_data(self, ino: int, offset: int, request: Request) -> Awaitable[int | None]:
        """Return the offset of the next data at or after `offset`, None if there is none (SEEK_DATA)."""

    def find_hole(self, ino: int, offset: int, request: Request) -> Awaitable[int | None]:
        """Return the offset of the next hole at or after `offset`, or None if `offset` is past EOF (SEEK_HOLE)."""

    def opendir(self, ino: int, request: Request) -> Soon[OpenedDirectory]: ...
    @property
    def keeps_listings(self) -> bool:
        """True if the kernel may open directories without a request and cache their listings.  Never changes."""


class Changing(Protocol):
    """Handlers for the requests that modify the volume.  They are never called for names in the control directory."""

    def setattr(self, ino: int, new: NewAttributes, size: int | None, request: Request) -> Soon[Entry]: ...
    def mknod(self, dir_ino: int, name: bytes, mode: int, device: int, request: Request) -> Soon[Entry]: ...
    def mkdir(self, dir_ino: int, name: bytes, mode: int, request: Request) -> Soon[Entry]: ...
    def symlink(self, dir_ino: int, name: bytes, target: bytes, request: Request) -> Soon[Entry]: ...
    def link(self, ino: int, dir_ino: int, name: bytes, request: Request) -> Soon[Entry]: ...
    def unlink(self, dir_ino: int, name: bytes, request: Request) -> Soon[None]: ...
    def rmdir(self, dir_ino: int, name: bytes, request: Request) -> Soon[None]: ...
    def rename(self, names: Names, flags: int, request: Request) -> Soon[None]: ...
    def setxattr(self, ino: int, name: bytes, value: bytes, flags: int, request: Request) -> Soon[None]: ...
    def removexattr(self, ino: int, name: bytes, request: Request) -> Soon[None]: ...
    def create(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> Soon[tuple[OpenedFile, OpenReply, Entry]]: ...
    def tmpfile(
        self, dir_ino: int, name: bytes, mode: int, flags: int, request: Request
    ) -> Soon[tuple[OpenedFile, OpenReply, Entry]]: ...
    async def fallocate(self, ino: int, mode: int, offset: int, length: int, request: Request) -> None: ...
    async def store_access_times(self) -> None: ...
    async def finish_deletions(self) -> None: ...
    async def sync(self, ino: int | None = None, data_only: bool = False) -> None: ...
    async def report_loss(self, ino: int, request: Request) -> None: ...


class Files(Reading, Changing, Protocol):
    """The complete set of request handlers for the files of a volume."""
