"""The context of one ioctl(2) call: the open file that authorizes it, and the caller's buffers (spec 06 §6)."""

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
from scoutfs.files.store import LockRequest, read_lock
from scoutfs.files.versions import is_open
from scoutfs.format.checksum import Buffer
from scoutfs.format.fixed import FixedStruct
from scoutfs.format.net import Command
from scoutfs.format.payloads import NetSeq, parse_payload
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.stable_seq import read_stable_seq
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.ioctl.caller import CallingThread
from scoutfs.mount.ioctl.recalls import ExtendedServer, RecallRelay
from scoutfs.mount.kernel_cache.inode_state import CachedInode
from scoutfs.mount.options import MountOptions
from scoutfs.mount.volume_reader import VolumeReader

ROWS_MAX = 1000
"""Maximum number of rows returned by one query under a cluster lock.  Programs repeat a query until it returns none."""


class Cluster(ExtendedServer, Protocol):
    """The requests that ioctl handlers can send to the server."""

    async def ask(self, command: Command, payload: bytes = b"") -> bytes:
        """Send a request to the server and return the payload of its response.  There is no timeout."""

    async def statfs(self) -> Statfs:
        """Return the volume's size and free space."""


class IoctlNodeParts(NamedTuple):
    """The components of a node that ioctl handlers use.

    runner: runs operations that modify the volume; None with `norecovery`
    reader: reads the committed trees
    is_synced: the kernel forwards sync(2) to this node
    is_read_only: returns True if the filesystem is currently mounted with `ro`
    free_space: returns the free space, including this node's uncommitted changes
    """

    runner: OperationRunner | None
    cluster: Cluster
    reader: VolumeReader
    rid: int
    is_synced: bool
    is_read_only: Callable[[], bool]
    options: MountOptions
    relay: RecallRelay
    free_space: Callable[[], Awaitable[Statfs]]


class Call:
    """One ioctl(2) call in progress.

    ino, flags: the inode and the open(2) flags of the descriptor that the ioctl was called on
    address: address of the ioctl's argument in the caller's memory
    envelope: the buffer of an `abi.ENVELOPE` call, otherwise empty.  It stands in for the caller's lowest addresses.
    file: the node's handle for that descriptor, if it has one
    """

    def __init__(
        self,
        mount: IoctlNodeParts,
        thread: CallingThread,
        ino: int,
        flags: int,
        address: int,
        envelope: bytearray,
        file: object = None,
    ) -> None:
        self.mount = mount
        self.thread = thread
        self.ino = ino
        self.flags = flags
        self.address = address
        self.envelope = envelope
        self.file = file
        self.volume = mount.reader.files.volume
        self.may_read = flags & os.O_ACCMODE in (os.O_RDONLY, os.O_RDWR)
        self.may_write = flags & os.O_ACCMODE in (os.O_WRONLY, os.O_RDWR)
        self.is_by_number = False
        """True if the caller named the file by its inode number instead of opening it."""
        self.needs_logs = True
        """False if a query may omit the changes that are only in intent logs."""
        self.output = b""
        """Bytes that the kernel copies back to the start of the argument, if the ioctl's direction bits allow it."""

    async def change(self, operation: Callable[..., Any], *arguments: Any) -> Any:
        """Run an operation that modifies the file, and return its result.

        If the file was named by inode number, the caller has no descriptor to sync, so the change is made as
        background maintenance (see `OperationRunner.upkeep`).
        """
        runner = self.writable()
        run = runner.upkeep if self.is_by_number else runner.run
        return await run(operation, self.ino, *arguments)

    def runner(self) -> OperationRunner:
        """Return the runner for work that changes no file.  Raises ScoutfsError (EROFS) with `norecovery`."""
        if self.mount.runner is None:
            raise ScoutfsError("the volume is mounted read-only, with norecovery", errno.EROFS)
        return self.mount.runner

    def writable(self) -> OperationRunner:
        """Return the runner for modifying operations.  Raises ScoutfsError (EROFS) on a read-only mount.

        Linux passes on every ioctl, because it does not know which of them modify the volume.
        """
        runner = self.runner()
        if self.mount.is_read_only():
            raise ScoutfsError("the volume is mounted read-only: remount it with rw, or use another host", errno.EROFS)
        return runner

    @contextmanager
    def in_use(self, ino: int) -> Iterator[CachedInode]:
        """Pin an inode so that no node deletes it, and yield its cached state.  Raises EROFS with `norecovery`."""
        cache = self.runner().cache
        try:
            yield cache.remember(ino)
        finally:
            cache.forget(ino, 1)

    # -- the caller's memory; these methods raise the same errors as `CallingThread` -----------------------------------

    async def read(self, address: int, size: int, refused_flags: int = 0) -> Buffer:
        """Read `size` bytes, at most 1 MiB, from the caller's memory or the envelope.  See `CallingThread.read`."""
        if address + size <= len(self.envelope):
            return bytes(self.envelope[address : address + size])
        return await self.thread.read(address, size, refused_flags)

    async def write(self, address: int, data: bytes) -> None:
        """Write `data` to `address` in the caller's memory or the envelope."""
        if address + len(data) <= len(self.envelope):
            self.envelope[address : address + len(data)] = data
        else:
            await self.thread.write(address, data)

    async def put(self, address: int, entry: FixedStruct, rows: Iterable[Mapping[str, Any]]) -> int:
        """Write `rows` to the caller's buffer as an array of `entry` structures.  Return the number of rows."""
        entries = [entry.build(row) for row in rows]
        await self.write(address, b"".join(entries))
        return len(entries)

    # -- queries -------------------------------------------------------------------------------------------------------

    async def inode(self, ino: int, want: int = 0) -> InodeItem:
        """Read an inode.  Raises NotFound, or ScoutfsError (EACCES) if the caller lacks the `Access` bits in `want`."""
        return await self.ask(ino, self._permitted, ino, want)

    async def inode_with_version(self, ino: int) -> InodeItem:
        """Read an inode, and ensure that the data version it reports will never be reused for different contents.

        See docs/internals/design.md#data-versions.
        """
        inode = await self.inode(ino)
        if inode.is_regular and self.mount.runner is not None:
            return await self.mount.runner.client.with_durable_version(inode)
        if is_open(inode):
            # A `norecovery` mount cannot close an open version, so report a random one that will never match.
            return InodeItem(inode.frozen()._replace(data_version=1 << 62 | secrets.randbits(62)))
        return inode

    def ask(self, ino: int, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under the read lock of an inode."""
        return self.ask_under(read_lock(ino), question, *arguments)

    def ask_under(self, lock: LockRequest, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` under a cluster lock.  `norecovery` reads the committed items."""
        if self.mount.runner is not None:
            return self.mount.runner.client.ask(lock, question, *arguments)
        return self.ask_committed(question, *arguments)

    def ask_committed(self, question: Callable[..., Any], *arguments: Any) -> Awaitable[Any]:
        """Return `question(items, *arguments)` for the committed items, without a lock.  They may be a second old."""
        return self.mount.reader.ask(self.mount.reader.files.forest.run, lambda items: question(items, *arguments))

    async def commit_logs(self, *, raises_stable_seq: bool = False) -> bool:
        """Make the committed trees show all changes that were synced on any node; see `LogCommits.wait`."""
        if self.mount.runner is None or not self.needs_logs:
            return True
        return await self.mount.runner.client.log_commits.wait(raises_stable_seq=raises_stable_seq)

    async def last_seq(self) -> int:
        """Return the stable seq, up to which all transactions are committed."""
        if self.mount.runner is None:
            return await self.mount.reader.ask_in_thread(read_stable_seq, self.volume)
        response = await self.mount.cluster.ask(Command.GET_LAST_SEQ)
        return int(parse_payload(NetSeq, response, "GET_LAST_SEQ").seq)

    def _permitted(self, items: Items, ino: int, want: int) -> InodeItem:
        inode = read_inode_item(items, ino, self.volume.fmt_vers)
        if inode is None:
            raise NotFound(f"inode {ino} does not exist")
        if want and not permits(items, inode, want, self.thread.caller, self.mount.options.acl):
            raise ScoutfsError(f"inode {ino}: permission denied", errno.EACCES)
        return inode


def check_flags(flags: int, known: int) -> None:
    """Raise Refused if `flags` has any bit set that is not in `known`."""
    if flags & ~known:
        raise Refused(f"unknown flags {flags:#x}")


def entries_in(rows: int, room: int, entry: FixedStruct) -> int:
    """Return how many entries fit in the `room` bytes at address `rows`.

    Raises Refused if the buffer is misaligned or too small for one entry.
    """
    if rows % 8 or room < entry.sizeof():
        raise Refused("the buffer is too small, or not aligned")
    return room // entry.sizeof()
