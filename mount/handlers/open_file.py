# cython: annotation_typing=False, auto_pickle=False
"""Open regular files on a node of a cluster: reads and writes under cluster locks."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable
from functools import partial
from os import O_APPEND

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.client.volume.retry import Soon
from scoutfs.errors import ScoutfsError
from scoutfs.files.data.extent_map import KnownExtents, Piece, read_map
from scoutfs.files.data.extents import check_online
from scoutfs.files.errors import NoDataSpace, NoSpace, QuotaExceeded
from scoutfs.files.inode import BLOCK_SIZE, Inode, decode_inode
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items, fs_key
from scoutfs.files.long_scans import Progress
from scoutfs.format.checksum import Buffer
from scoutfs.format.keys import FsType
from scoutfs.mount.fuse.buffers import ZEROS
from scoutfs.mount.fuse.prefetch import FileView
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spooled
from scoutfs.mount.handlers.backed_pages import Unprepared
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.handlers.scans import ask_in_steps
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits
from scoutfs.mount.handlers.write import Write
from scoutfs.mount.kernel_cache.handles import KernelHandle, whole_blocks


class ReadWriteOpenFile:
    """Handle of an open regular file.

    flags: flags of open(2)
    request: the request that opens the file
    needs_flush: see `KernelHandle`
    is_new: the request has created or emptied the file
    """

    def __init__(
        self,
        runner: OperationRunner,
        inode: InodeItem,
        flags: int,
        request: Request,
        needs_flush: bool = False,
        is_new: bool = False,
    ) -> None:
        self._runner = runner
        self._cache = runner.cache
        self.ino = inode.ino
        self.flags = flags
        self.kernel = KernelHandle(runner.cache, inode, flags, request, needs_flush)
        self.may_be_mapped = self.kernel.may_be_mapped
        self._is_reader = runner.access_times.opened(inode, flags, is_new, request.uid)
        self._is_creator = is_new and not flags & O_APPEND
        """True if the file is probably complete when this handle is closed.  Any other may be a log."""
        self._has_archive: bool | None = None
        """True if the volume has an archiver; None until a read needs to know."""
        self.wants_recall = False
        """True if a read of offline data recalls the whole file, even with `norecall`."""
        self._keeps_waiting = runner.staging.keeps_waiting(inode, flags)
        self._is_full = False
        """True if the last attempt to borrow blocks was refused for lack of space or quota."""
        self._known: tuple[bytes, int] | None = None
        """Validity key of the cached `_inode` and `_extents`: the raw inode item and `CachedInode.data_changes`.

        The cached values are discarded when either part changes.
        """
        self._noted: Inode | None = None
        """The `_inode` of the last read that was reported for the access time."""
        # The first read sets these two.
        self._inode: Inode
        self._extents: KnownExtents

    def close(self) -> None:
        """Close the handle, and drop its prefetched data."""
        if self._known is not None:
            self._runner.prefetcher.forget(self)
        if self.may_be_mapped:
            self._runner.backed.closing(self.ino)
        if self._is_reader:
            self._runner.access_times.closed(self.ino)
        if self._is_creator:
            self._runner.client.transactions.windows.finish(self.ino)
        if self.kernel.close():
            self._runner.write_order.take_first_part(self.ino)
            if self._runner.tables.published:
                self._runner.tables.withdraw(self.ino)

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0, uid: int = 0) -> Buffer:
        """Return `size` bytes at `offset`, or fewer at EOF.  Holes read as zeros.

        pages: the data is for the page cache, so the kernel keeps its pages locked until the reply
        pid, uid: thread and user of the caller

        The result is valid only until the next read of any file.  As with the kernel module, a read of offline data
        blocks until the data is staged or the caller is interrupted (spec 06 §5.8).
        """
        self.kernel.read()
        if pages:
            start, end = whole_blocks(offset, size)
            data = await self.kernel.fill(start, end, pid, uid, partial(self._fill_cache, offset, size, pid, uid))
        else:
            data = await self._read_once_staged(offset, size, False, pid, uid)
        if self._is_reader and self._noted is not self._inode:
            self._noted = self._inode
            self._runner.access_times.read(InodeItem(self._inode))
        return data

    def was_read(self, inode: InodeItem) -> None:
        """Record a read that the lane has served, as `read` does for its own."""
        self.kernel.read()
        if self._is_reader:
            self._runner.access_times.read(inode)

    def write(self, offset: int, data: Buffer | Spooled, request: Request) -> Soon[int]:
        """Write `data` at `offset`, and return the number of bytes written; see `Write.start`."""
        if not len(data):
            return 0
        return Write(self._runner, self.ino, offset, data, request, self.kernel.direct_io, self._keeps_waiting).start()

    def _fill_cache(self, offset: int, size: int, pid: int, uid: int, is_readahead: bool) -> Awaitable[Buffer]:
        """Read for the page cache.  Readahead fails instead of waiting for offline data or space."""
        if is_readahead:
            return self._read_pages(offset, size, pid, uid)
        return self._read_once_staged(offset, size, True, pid, uid)

    async def _read_once_staged(self, offset: int, size: int, pages: bool, pid: int, uid: int) -> Buffer:
        # A later write recalls the rest itself, but a store cannot.  The mapping may belong to another handle.
        is_read_only = not self.wants_recall and not (pages and self._cache.pages.is_mappable(self.ino))
        locks = KernelLocks(pid, whole_blocks(offset, size) if pages else None, False, uid, is_read_only)
        if pages:
            attempt = partial(self._read_pages, offset, size, pid, uid)
        else:
            attempt = partial(self._read_direct, offset, size)
        try:
            return await self._runner.staging.once_staged(
                Waits.READ, locks, attempt, self.ino, must_wait=self.wants_recall or self._keeps_waiting
            )
        except (OSError, ScoutfsError) as error:  # the archiver's refusal is an OSError
            if error.errno in (errno.ENOSPC, errno.EDQUOT) or (pages and error.errno == errno.ENODATA):
                await self._runner.backed.refused(pid, self.ino, offset, error)
            raise

    async def _read_direct(self, offset: int, size: int) -> Buffer:
        async with self._cache.pages.reading(self.ino) as held:
            return await self._read(offset, size, False, held, None) or b""

    async def _read_pages(self, offset: int, size: int, pid: int, uid: int) -> Buffer:
        """Read data for the page cache, first making its pages safe for a mapping to store to (`backed_pages`)."""
        runner = self._runner
        ino = self.ino
        start, end = whole_blocks(offset, size)
        needs_blocks = True
        while True:
            try:
                read = partial(self._read, offset, size, needs_blocks)
                data = await self._cache.sizes.read_pages(ino, start, end, pid, read)
            except Unprepared as unprepared:
                is_offline = unprepared.is_offline
            else:
                if not needs_blocks:
                    self._cache.pages.invalidate_after_reply(ino, start, end)
                return data
            with self._cache.pages.staging(ino, start, end):
                if is_offline:
                    self._has_archive = await runner.staging.has_archiver()
                else:
                    needs_blocks = await self._borrow(start, end, uid)

    async def _borrow(self, start: int, end: int, uid: int) -> bool:
        """Try to borrow blocks for the holes in a byte range; return False if the READ should proceed without them.

        If no blocks are available, a file without a writable mapping gets its pages anyway, without waiting for space.
        With one, this raises NoSpace or QuotaExceeded even for a caller that only reads, since all share the pages.
        """
        backed = self._runner.backed
        ino = self.ino
        is_readahead = self.kernel.is_readahead(start, end)
        may_store = partial(backed.is_mapped, ino)
        # `lend` commits before it gives up.  After one refusal, only a page that a mapping may need is worth that cost.
        if self._is_full and not backed.has_loans() and (is_readahead or not await may_store()):
            if backed.lend_at_once(ino, start, end, uid):
                self._is_full = False
                return True
            if is_readahead and await may_store():
                raise NoDataSpace("no blocks are left for the readahead of a mapped file")
            return False
        try:
            await backed.lend(ino, start, end, uid)
        except (NoSpace, QuotaExceeded) as error:
            self._is_full = True
            if await may_store():
                raise
            # This reader may store to its pages later.  That must not fail merely because loans are holding the space.
            returns = backed.returns
            charged = ino if isinstance(error, QuotaExceeded) else None
            await backed.reclaim(charged)
            is_held_up = backed.returns == returns and backed.has_loans(charged)
            if is_held_up and is_readahead:
                raise  # the pages of this readahead may be what keeps those loans from ending
            self._is_full = backed.returns == returns and not is_held_up
            return not self._is_full
        self._is_full = False
        return True

    async def _read(
        self, offset: int, size: int, needs_blocks: bool, held: HeldLock, accepts: Callable[[int], bool] | None
    ) -> Buffer | None:
        """Read under a held lock; return None if `accepts` rejects the file size.  Reply without a checkpoint.

        needs_blocks: raise Unprepared for holes that a mapping could store to
        accepts: predicate that is true if the kernel may cache pages of a file with this size; None for a direct read
        """
        while True:
            pieces, length, view = await ask_in_steps(
                held.ask, self._pieces, offset, size, accepts is not None, needs_blocks
            )
            if accepts is not None and not accepts(self._inode.size):
                return None
            if view is None:
                return b""
            if len(pieces) == 1 and not pieces[0].blkno and length <= len(ZEROS):
                return ZEROS[:length]
            first, skipped = divmod(offset, BLOCK_SIZE)
            buffer = await self._runner.prefetcher.take(self, view, first, pieces)
            if buffer is not None:
                is_current = held.are_current(pieces)
            else:
                total = sum(piece.length for piece in pieces) * BLOCK_SIZE
                async with self._runner.buffers.few:
                    buffer = self._runner.buffers.take(total)
                    is_current = await held.read_blocks(pieces, buffer[:total])
            if is_current:
                self._runner.buffers.hand_out(buffer)
                return buffer[skipped : skipped + length]
            # A concurrent truncate or block move on this node took some of the blocks, so look the extents up again.

    def _pieces(
        self, items: Items, offset: int, size: int, pages: bool, needs_blocks: bool, progress: Progress
    ) -> tuple[list[Piece], int, FileView | None]:
        """Map a byte range to disk: return its pieces, its length up to EOF, and a view for the prefetcher (or None).

        The cached extents stay valid as long as the inode item is unchanged and this node has changed no data.  A move
        or an overwrite can leave the item unchanged, but only within one transaction of this node.  Prefetched data
        also requires the same grant of the lock: another node may have overwritten blocks and died before its commit.
        """
        is_mappable = pages and self.kernel.fills(offset, offset + size)
        value = items.lookup(fs_key(self.ino, FsType.INODE))
        if value is None:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        client = self._runner.client
        known = value, self._cache.known(self.ino).data_changes
        if known != self._known:
            self._inode = decode_inode(self.ino, value, client.fmt_vers)
            self._known = known
            self._extents = KnownExtents()
        stop = min(offset + size, self._inode.size)
        if stop <= offset:
            return [], 0, None
        first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
        extents = self._extents.find(first, last)
        if extents is None:
            extents = read_map(items, self.ino, client.known_data_blocks, first, last, self._extents.ahead(first))
            self._extents.add(extents)
        pieces = extents.pieces(first, last)
        if is_mappable:
            if self._inode.offline_blocks and self._has_archive is not False:
                if self._has_archive is None:
                    raise Unprepared(is_offline=True)
                check_online(items, self._inode, client.total_data_blocks, progress)
            has_zeros = needs_blocks and 0 in [piece.blkno for piece in pieces] and not self._inode.retention
            if has_zeros and not self._runner.backed.claim(items, self.ino, offset, stop):
                raise Unprepared(is_offline=False)
        # A lock that is being revoked has no generation.  A fresh object then matches no prefetched data.
        version = known, client.generation(self.ino) or object()
        return pieces, stop - offset, FileView(version, extents, self._inode.size)
