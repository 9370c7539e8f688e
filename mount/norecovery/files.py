"""Handlers of FUSE requests on a `norecovery` mount."""

import errno
import os
from bisect import bisect_left
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import islice
from stat import S_IFDIR

from scoutfs.files.errors import DamagedItem, NoAttribute, NotFound
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.inode import Inode
from scoutfs.files.namespace.directory import POSITION_END, DirectoryEntry, list_directory, unlisted
from scoutfs.format.acl import ACCESS_NAME, DEFAULT_NAME
from scoutfs.format.dirent import FIRST_POS, LAST_POS
from scoutfs.format.superblock import ROOT_INO
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.mount.control import tree
from scoutfs.mount.control.root_guard import RootGuard
from scoutfs.mount.fuse.buffers import ReplyBuffers
from scoutfs.mount.fuse.handlers import Report
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.fuse.prefetch import Prefetcher
from scoutfs.mount.fuse.protocol import DirectoryReply, Entry, OpenReply, Request, attributes_of
from scoutfs.mount.fuse.root import RootDirectory, root_directory
from scoutfs.mount.kernel_cache.directory_names import DirectoryNames
from scoutfs.mount.norecovery.erofs import RefusingChanges
from scoutfs.mount.norecovery.long_cache import LongCache
from scoutfs.mount.norecovery.open_file import OpenFile
from scoutfs.mount.volume_reader import LOOK_INTERVAL, VolumeReader
from scoutfs.storage.device import DeviceError

FIRST_LISTED, MOST_LISTED = 32, 512
"""Number of directory entries to read in one step: at the start of a listing, and when it continues."""

_XATTR_PREFIXES = (b"user.", b"trusted.", b"security.", b"scoutfs.")
_ACL_NAMES = (ACCESS_NAME, DEFAULT_NAME)


class NoRecoveryFiles(RefusingChanges):
    """Handlers of all file requests on a `norecovery` mount.  They raise ScoutfsError or OSError.

    root: the root directory as it was when the volume was mounted
    report: callback for corruption that a request skips instead of failing
    acl: True if access control lists are enabled
    device: MAJOR:MINOR of the mount
    """

    def __init__(
        self,
        reader: VolumeReader,
        root: RootDirectory,
        log: Callable[[int, str], None],
        report: Report,
        notifications: Notifications,
        *,
        acl: bool,
        device: str = "",
    ) -> None:
        super().__init__(log)
        self._reader = reader
        self._report = report
        self._acl = acl
        self.directory_names = DirectoryNames(device)
        self.long_cache = LongCache(reader, notifications)
        self.root = RootGuard(
            root,
            lambda: reader.ask(root_directory, reader.files),
            lambda: True,  # there is no server to wait for
            report,
            acl=acl,
            may_lead_to_mounts=partial(self.directory_names.may_lead_to_mounts, ROOT_INO),
        )
        self._notifications = notifications
        self.buffers = ReplyBuffers()
        self._prefetcher = Prefetcher(self.buffers, reader.read)

    @property
    def keeps_listings(self) -> bool:
        """Always False.  The kernel must not cache listings, because nothing would invalidate them."""
        return False

    async def lookup_probed(self, request: Request) -> Entry | None:
        """Return None, since only a node of a cluster probes file sizes."""
        return None

    async def lookup(self, parent: int, name: bytes, request: Request) -> Entry:
        try:
            inode = await self._reader.ask(self._reader.files.lookup, parent, name)
        except NotFound:
            timeout = self._entry_timeout(parent)
            return Entry(timeout if self.long_cache.add_missing(parent, name) else min(timeout, LOOK_INTERVAL))
        except DeviceError:
            # Failing the lookup of a cached directory would detach the mounts below it.
            self.directory_names.spare_covered_file(parent, name)
            ino = self.directory_names.find(parent, name)
            if ino is None:
                raise
            self.directory_names.returned_unverified(request.pid, ino)
            self.long_cache.add(parent, name, ino)
            return Entry(0, ino, S_IFDIR)
        # The kernel looks up "." to open a file handle, which must fail for an unlinked inode.
        if not inode.nlink and name == b".":
            return Entry(0)
        entry = self._entry(inode)
        entry.entry_timeout = self._entry_timeout(parent)
        self._introduced(parent, name, inode)
        return entry

    def _introduced(self, parent: int, name: bytes, inode: Inode) -> None:
        """Record an inode and its name, which a reply passes to the kernel."""
        self.long_cache.add(parent, name, inode.ino)
        if inode.is_directory and name not in (b".", b".."):
            self.directory_names.add(parent, name, inode.ino)

    def _entry_timeout(self, dir_ino: int) -> float:
        return 0.0 if dir_ino == ROOT_INO and self.root.is_in_doubt() else self._reader.timeout

    def forget(self, ino: int, count: int) -> None:
        """Drop the state of an inode that the kernel has evicted together with its pages."""
        self.directory_names.remove(ino)
        self.long_cache.forget(ino, count)

    async def getattr(self, ino: int, request: Request) -> Entry:
        if ino == ROOT_INO:
            root, is_current = await self.root.for_reply()
            return attributes_of(root.inode, self._reader.timeout if is_current else 0)
        unverified = self.directory_names.take_unverified(request.pid, ino)
        if unverified is not None:
            # Repeat the lookup to get its error.  If the node has recovered since, the path walk must start over.
            with suppress(NotFound):
                await self._reader.ask(self._reader.files.lookup, *unverified)
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return self._entry(await self._inode(ino))

    async def readlink(self, ino: int, request: Request) -> bytes:
        return await self._reader.ask(self._reader.files.readlink, ino)

    async def getxattr(self, ino: int, name: bytes, request: Request) -> bytes:
        if not name.startswith(_XATTR_PREFIXES) and not (self._acl and name in _ACL_NAMES):
            raise OSError(errno.EOPNOTSUPP, os.strerror(errno.EOPNOTSUPP))
        if ino == ROOT_INO and name == ACCESS_NAME:
            root, is_current = await self.root.for_reply()
            if not is_current:
                self._notifications.invalidate_attributes(ROOT_INO)  # keeps the kernel from caching the reply
            if root.acl is None:
                raise NoAttribute("the root directory has no access control list")
            return root.acl
        return await self._reader.ask(self._reader.files.getxattr, ino, name)

    async def listxattr(self, ino: int, request: Request) -> list[bytes]:
        return await self._reader.ask(self._reader.files.listxattr, ino)

    async def open(self, ino: int, flags: int, request: Request) -> tuple[OpenFile, OpenReply]:
        """Open a file for reading."""
        self.refuse_writing(flags)
        if not self._reader.unchanging:
            await self._reader.latest()
        inode = await self._inode(ino)
        if not inode.is_regular:
            raise OSError(errno.EISDIR if inode.is_directory else errno.ENXIO, "not a regular file")
        file = OpenFile(self._reader, self.buffers, self._prefetcher, inode)
        # Beside a writer, nothing could drop cached pages before later ones join them.
        return file, OpenReply(direct_io=not self._reader.unchanging, keep_cache=self._reader.unchanging)

    async def find_data(self, ino: int, offset: int, request: Request) -> int | None:
        return await self._reader.ask(self._reader.files.find_data, ino, offset)

    async def find_hole(self, ino: int, offset: int, request: Request) -> int | None:
        return await self._reader.ask(self._reader.files.find_hole, ino, offset)

    async def opendir(self, ino: int, request: Request) -> NoRecoveryDirectory:
        # `df` opens the root directory, and must work even if that is unreadable.
        if ino != ROOT_INO and not (await self._inode(ino)).is_directory:
            raise OSError(errno.ENOTDIR, os.strerror(errno.ENOTDIR))
        return NoRecoveryDirectory(self._reader, ino, self._report, self._entry_timeout, self._introduced)

    async def _inode(self, ino: int) -> Inode:
        try:
            return await self._reader.ask(self._reader.files.inode, ino)
        except NotFound as error:
            # The kernel has a stale dentry.  ESTALE makes it look the path up again.
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE)) from error

    def _entry(self, inode: Inode) -> Entry:
        if inode.ino >= tree.FIRST_INO:
            raise DamagedItem(
                f"inode number {inode.ino} is out of range: such numbers belong to the control files of the mount"
            )
        return attributes_of(inode, self._reader.timeout)


class _Chunk:
    """Directory entries from position `start` up to, but not including, `end`.

    Each entry comes with its inode, or with None if that is unreadable.
    """

    def __init__(self, start: int, entries: list[tuple[DirectoryEntry, Inode | None]], end: int) -> None:
        self.start = start
        self.entries = entries
        self.end = end
        self._positions = [entry.pos for entry, _ in entries]

    def from_position(self, pos: int) -> Iterable[tuple[DirectoryEntry, Inode | None]]:
        return islice(self.entries, bisect_left(self._positions, pos), None)


class NoRecoveryDirectory:
    """Open directory.  Its cookies are readdir positions (spec 06 §3.3), so no entry is repeated or skipped."""

    def __init__(
        self,
        reader: VolumeReader,
        ino: int,
        report: Report,
        entry_timeout: Callable[[int], float],
        introduced: Callable[[int, bytes, Inode], None],
    ) -> None:
        self._reader = reader
        self.ino = ino
        self._report = report
        self._entry_timeout = entry_timeout
        self._introduced = introduced
        self._chunk = _Chunk(0, [], 0)
        self._generation = -1

    async def readdir(self, start: int, reply: DirectoryReply) -> None:
        """Add the entries from position `start` on to the reply, until it is full.

        The kernel increments the lookup count of each inode in the reply.
        """
        generation = await self._reader.fresh()
        if start == 0 or generation != self._generation:
            self._chunk = _Chunk(0, [], 0)
            self._generation = generation
        while True:
            if not self._chunk.start <= start < self._chunk.end:
                count = MOST_LISTED if start else FIRST_LISTED
                self._chunk = await self._reader.ask(self._read, start, count, fetches=0)
            for entry, inode in self._chunk.from_position(start):
                next_pos = min(entry.next_pos, POSITION_END)
                if not reply.add(entry.name, _attributes(entry, inode, self._entry_timeout(self.ino)), next_pos):
                    return
                if inode is not None:
                    self._introduced(self.ino, entry.name, inode)
                start = entry.next_pos
            if self._chunk.end == _NO_END:
                return
            start = self._chunk.end

    def _read(self, start: int, count: int) -> _Chunk:
        files = self._reader.files
        entries: list[tuple[DirectoryEntry, Inode | None]] = []
        for entry in list_directory(files.forest, self.ino, start):
            if len(entries) == count:
                return _Chunk(start, entries, entry.pos)
            if entry.pos < FIRST_POS:
                entries.append((entry, None))
            elif (error := unlisted(self.ino, entry)) is not None:
                self._report(f"listing directory {self.ino}", error)
            elif self.ino != ROOT_INO or entry.name != tree.NAME:
                entries.append((entry, self._inode(files, entry)))
        return _Chunk(start, entries, _NO_END)

    def _inode(self, files: Filesystem, entry: DirectoryEntry) -> Inode | None:
        """Return the inode of an entry, or None if it is unreadable, in which case the name is still listed."""
        try:
            return files.inode(entry.ino)
        except (DamagedBlock, DamagedItem, DeviceError, NotFound) as error:
            self._report(f"entry {entry.name!r} of directory {self.ino}", error)
            return None


_NO_END = LAST_POS + 2


def _attributes(entry: DirectoryEntry, inode: Inode | None, timeout: float) -> Entry:
    """Return the attributes to list for an entry: those of its inode, or just its number and type as a fallback."""
    if inode is not None and inode.ino < tree.FIRST_INO:
        with suppress(OSError):
            return attributes_of(inode, timeout)
    return Entry(0, entry.ino, entry.d_type << 12)
