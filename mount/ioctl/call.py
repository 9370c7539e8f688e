"""A call of ioctl(2): its descriptor is the proof of access, and its caller's memory has the buffers (spec 06 §6)."""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple, Protocol

from scoutfs.errors import ScoutfsError
from scoutfs.files.acl import permits
from scoutfs.files.errors import NotFound, Refused
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.store import LockRequest
from scoutfs.files.versions import is_open
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetSeq, parse_payload
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.stable_seq import read_stable_seq
from scoutfs.mount.ioctl.caller import CallingThread
from scoutfs.mount.ioctl.recalls import ExtendedServer, RecallRelay
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.options import MountOptions
from scoutfs.mount.readonly.volume_reader import VolumeReader
from scoutfs.mount.readwrite.lookup import read_lock
from scoutfs.mount.readwrite.runner import OperationRunner

ROWS_MAX = 1000
"""Maximum number of rows in one result of a query under a lock; programs go on until there is none."""


class Cluster(ExtendedServer, Protocol):
    """Requests of a mount to the server."""

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        """Return the payload of the server's response; waits without a timeout."""

    async def statfs(self) -> Statfs:
        """Return the free space."""


class MountParts(NamedTuple):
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
    options: MountOptions
    relay: RecallRelay


class Call:
    """Call through a descriptor of the inode `ino` that was opened with `flags`; `address` is that of its argument.

    envelope: the argument of `abi.ENVELOPE`, which takes the place of the lowest addresses of the caller's memory
    """

    def __init__(
        self, mount: MountParts, thread: CallingThread, ino: int, flags: int, address: int, envelope: bytearray
    ) -> None:
        self.mount, self.thread, self.ino, self.flags = mount, thread, ino, flags
        self.address, self.envelope = address, envelope
        self.volume = mount.reader.files.volume
        self.may_read = flags & os.O_ACCMODE in (os.O_RDONLY, os.O_RDWR)
        self.may_write = flags & os.O_ACCMODE in (os.O_WRONLY, os.O_RDWR)
        self.is_by_number = False
        self.output = b""
        """Bytes that the kernel copies to the start of the argument, if the direction bits allow it."""

    async def change(self, operation: Callable[..., Any], *arguments: Any) -> Any:
        """Run an operation on the file; it is upkeep unless the caller has a descriptor, which it may sync."""
        runner = self.writable()
        return await (runner.upkeep if self.is_by_number else runner.run)(operation, self.ino, *arguments)

    def writable(self) -> OperationRunner:
        """Return the runner for changes.  Raises ScoutfsError (EROFS) on a read-only mount."""
        if self.mount.runner is None:
            raise ScoutfsError("the volume is mounted read-only", errno.EROFS)
        return self.mount.runner

    @contextmanager
    def in_use(self, ino: int) -> Iterator[CachedInode]:
        """Yield the state of an inode, which no node deletes meanwhile.  Raises as `writable` does."""
        cache = self.writable().cache
        try:
            yield cache.remember(ino)
        finally:
            cache.forget(ino, 1)

    # -- memory of the caller; these raise as `CallingThread` does -----------------------------------------------------

    async def read(self, address: int, size: int, refused_flags: int = 0) -> Buffer:
        """Return up to 1 MiB, see `CallingThread.read`."""
        if address + size <= len(self.envelope):
            return bytes(self.envelope[address : address + size])
        return await self.thread.read(address, size, refused_flags)

    async def write(self, address: int, data: bytes) -> None:
        """Write bytes."""
        if address + len(data) <= len(self.envelope):
            self.envelope[address : address + len(data)] = data
        else:
            await self.thread.write(address, data)

    async def put(self, address: int, entry: FixedStruct, rows: Iterable[Mapping[str, Any]]) -> int:
        """Write an array of entries; return their number."""
        entries = [entry.build(row) for row in rows]
        await self.write(address, b"".join(entries))
        return len(entries)

    # -- queries -------------------------------------------------------------------------------------------------------

    async def inode(self, ino: int, want: int = 0) -> InodeItem:
        """Return an inode.  Raises NotFound, and ScoutfsError (EACCES) without the `Access` bits in `want`."""
        return await self.ask(ino, self._permitted, ino, want)

    async def inode_with_version(self, ino: int) -> InodeItem:
        """Return an inode whose version never stands for other contents (docs/design.md#data-versions)."""
        inode = await self.inode(ino)
        if inode.is_regular and self.mount.runner is not None:
            return await self.mount.runner.client.with_lasting_version(inode)
        if is_open(inode):  # a read-only mount cannot close it: this number matches nothing
            return InodeItem(inode.frozen()._replace(data_version=1 << 62 | secrets.randbits(62)))
        return inode

    def ask(self, ino: int, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under the read lock of an inode."""
        return self.ask_under(read_lock(ino), question, *arguments)

    def ask_under(self, lock: LockRequest, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under a lock; a read-only mount takes none."""
        if self.mount.runner is not None:
            return self.mount.runner.client.ask(lock, question, *arguments)
        return self.ask_committed(question, *arguments)

    def ask_committed(self, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` for the committed items, up to a second old; takes no lock."""
        return self.mount.reader.ask(self.mount.reader.files.forest.run, lambda items: question(items, *arguments))

    async def last_seq(self) -> int:
        """Return the seq up to which all transactions are committed."""
        if self.mount.runner is None:
            return await self.mount.reader.ask_in_thread(read_stable_seq, self.volume)
        return int(parse_payload(NetSeq, await self.mount.cluster.ask(Command.GET_LAST_SEQ), "GET_LAST_SEQ").seq)

    def _permitted(self, items: Items, ino: int, want: int) -> InodeItem:
        inode = read_inode_item(items, ino, self.volume.fmt_vers)
        if inode is None:
            raise NotFound(f"inode {ino} does not exist")
        if want and not permits(items, inode, want, self.thread.caller, self.mount.options.acl):
            raise ScoutfsError(f"inode {ino}: permission denied", errno.EACCES)
        return inode


def check_flags(flags: int, known: int) -> None:
    """Raise Refused for bits that are not `known`."""
    if flags & ~known:
        raise Refused(f"unknown flags {flags:#x}")


def entries_in(rows: int, room: int, entry: FixedStruct) -> int:
    """Return the number of entries for which an aligned buffer of `room` bytes has room.  Raises Refused for none."""
    if rows % 8 or room < entry.sizeof():
        raise Refused("the buffer is too small, or not aligned")
    return room // entry.sizeof()
