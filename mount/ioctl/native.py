"""A call of ioctl(2): its descriptor is the proof of access, and its caller's memory has the buffers (spec 06 §6)."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import Any, NamedTuple, TypeVar

from scoutfs.errors import ScoutfsError
from scoutfs.files.errors import FileError
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items
from scoutfs.files.store import LockRequest
from scoutfs.format.fixed import FixedStruct
from scoutfs.metadata.forest import Forest
from scoutfs.metadata.stable_seq import read_stable_seq
from scoutfs.mount.ioctl.call import Answer, Call, Cluster
from scoutfs.mount.ioctl.caller import CallingThread
from scoutfs.mount.readonly.volume_reader import VolumeReader
from scoutfs.mount.readwrite.runner import OperationRunner

_Row = TypeVar("_Row")


class Mount(NamedTuple):
    """Parts of a mount that calls use.

    runner: None for a read-only mount
    reader: committed trees
    is_synced: the kernel passes on sync(2)
    """

    runner: OperationRunner | None
    cluster: Cluster
    reader: VolumeReader
    rid: int
    is_synced: bool


class PermissionDenied(FileError):
    """The permissions of an inode forbid the access (EACCES)."""

    number = errno.EACCES


class NativeCall(Call):
    """Call through a descriptor of the inode `ino` that was opened with `flags`; `address` is that of its argument."""

    def __init__(self, mount: Mount, thread: CallingThread, ino: int, flags: int, address: int) -> None:
        super().__init__(mount.runner, mount.cluster, lambda: thread.caller, {}, b"", _no_more)
        self.mount, self.thread, self.ino, self.flags, self.address = mount, thread, ino, flags, address
        self.may_read = flags & os.O_ACCMODE in (os.O_RDONLY, os.O_RDWR)
        self.may_write = flags & os.O_ACCMODE in (os.O_WRONLY, os.O_RDWR)
        self.checks_permissions = True
        """False if the mode of the descriptor replaces the permissions of the inode."""
        self.output = b""
        """Bytes that the kernel copies to the start of the argument, if the direction bits allow it."""

    def run(self, handler: Callable[[Call], Awaitable[Answer]], fields: Mapping[str, Any]) -> Awaitable[Answer]:
        """Run a handler of the socket, by default for the inode of the descriptor.  It must answer in one part."""
        self._fields = {"ino": self.ino, **fields}
        return handler(self)

    async def put(self, address: int, entry: FixedStruct, rows: Iterable[Mapping[str, Any]]) -> int:
        """Write an array of entries to the caller; return their number."""
        entries = [entry.build(row) for row in rows]
        await self.thread.write(address, b"".join(entries))
        return len(entries)

    async def need_writable(self, otherwise: int = 0) -> None:
        """Raise EROFS on a read-only mount, and then `otherwise` if the descriptor is not open for writing."""
        _ = self.runner
        if not self.may_write:
            await self.thread.need_writable_mount()
            if otherwise:
                raise ScoutfsError("the file is not open for writing", otherwise)

    async def committed(self, query: Callable[[Forest], Iterator[_Row]], count: int) -> list[_Row]:
        """Return the first `count` results of a query of the latest committed trees, which takes no locks."""
        reader = self.mount.reader
        await reader.latest()
        return await reader.ask_in_thread(lambda: list(islice(query(reader.files.forest), count)))

    @property
    def fmt_vers(self) -> int:
        return self.mount.reader.files.volume.fmt_vers

    @property
    def identity(self) -> tuple[int, int]:
        return self.mount.reader.files.volume.fsid, self.mount.rid

    async def last_seq(self) -> int:
        if self.mount.runner is not None:
            return await super().last_seq()
        return await self.mount.reader.ask_in_thread(read_stable_seq, self.mount.reader.files.volume)

    async def inode(self, ino: int, want: int = 0) -> InodeItem:
        """Return an inode.  Raises NotFound, and PermissionDenied without the `Access` bits in `want`."""
        inode, allowed = await self._permitted(ino, want if self.checks_permissions else 0)
        if not allowed:
            raise PermissionDenied(f"inode {ino}: permission denied")
        return inode

    def ask_under(self, lock: LockRequest, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        if self.mount.runner is not None:
            return super().ask_under(lock, question, *arguments)

        def ask(items: Items) -> Any:
            return question(items, *arguments)

        return self.mount.reader.ask(self.mount.reader.files.forest.run, ask)


async def _no_more(answer: Answer) -> None:
    raise AssertionError("a call of ioctl(2) has one answer")
