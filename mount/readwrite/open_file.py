"""Open regular files of a writable mount: reads and writes under cluster locks."""

from __future__ import annotations

import errno
import mmap
import os
from collections.abc import Callable
from contextlib import suppress
from functools import partial

import trio

from scoutfs.client.volume.held_locks import HeldLock
from scoutfs.errors import ScoutfsError
from scoutfs.files.caller import Caller
from scoutfs.files.change import WriteBatch
from scoutfs.files.data.allocation import Preallocation
from scoutfs.files.data.extent_map import KnownExtents, Piece, read_map
from scoutfs.files.data.writing import write
from scoutfs.files.errors import NotPermitted, OfflineError, TruncatePending
from scoutfs.files.inode import BLOCK_SIZE, Inode, decode_inode, read_inode
from scoutfs.files.items import Items, fs_key
from scoutfs.files.store import inode_request
from scoutfs.format.checksum import Buffer
from scoutfs.format.keys import FsType
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.buffers import ZEROS, ReplyBuffers
from scoutfs.mount.fuse.prefetch import FileView, Prefetcher
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.credentials import writer
from scoutfs.mount.host.scheduling import wait_for_progress
from scoutfs.mount.kernel_cache.page_reads import PageRead, Refused
from scoutfs.mount.kernel_cache.stale_ranges import StaleRanges
from scoutfs.mount.readwrite.runner import Executor, OperationRunner
from scoutfs.mount.readwrite.staging_waiters import KernelLocks, Waits


class _SizeInTransit(Exception):
    """The kernel may yet clear the last page, or a reader may hold it, so the file must not be written."""


class ReadWriteOpenFile:
    """Open regular file.

    flags: flags of open(2)
    pid: thread that opened the file

    With `direct_io` the kernel passes each read(2) and write(2) on unchanged, and caches pages only for mappings.  This
    is used for

    * O_APPEND: only the holder of the lock knows the end of the file;
    * O_WRONLY: through the page cache, one write may become several requests, and a crash may lose some of them;
    * a file whose size the kernel cannot be given, because no path leads to the mount.

    A file that may already be mapped uses the page cache even with O_WRONLY, so that both see the same pages.  If it is
    mapped or read later, the kernel must invalidate pages that are older than the direct writes (`StaleRanges`).
    """

    __slots__ = (
        *("ino", "direct_io", "may_be_mapped", "_changes"),
        *("_runner", "_buffers", "_prefetcher", "_preallocation", "_known", "_inode", "_extents"),
    )

    def __init__(
        self,
        runner: OperationRunner,
        buffers: ReplyBuffers,
        prefetcher: Prefetcher,
        inode: Inode,
        flags: int,
        pid: int,
        preallocation: Callable[[], Preallocation],
    ) -> None:
        self.ino = inode.ino
        self._runner, self._buffers, self._prefetcher, self._preallocation = runner, buffers, prefetcher, preallocation
        access = flags & os.O_ACCMODE
        appends = bool(flags & os.O_APPEND)
        found = runner.cache.known(self.ino)
        file = found.contents()
        self.direct_io = appends or file.is_unreachable or (access == os.O_WRONLY and not found.has_writers)
        self.may_be_mapped = access == os.O_RDWR and not self.direct_io
        self._changes = access != os.O_RDONLY
        runner.cache.opened(self.ino, writes=self.may_be_mapped, changes=self._changes)
        if not self.direct_io and access != os.O_WRONLY:
            file.add_reader(pid)
        self._known: tuple[bytes, int] | None = None
        # both are set with the first read
        self._inode: Inode
        self._extents: KnownExtents

    def close(self) -> None:
        """Release the file in the kernel cache state, and drop prefetched data."""
        self._prefetcher.forget(self)
        self._runner.cache.closed(self.ino, writes=self.may_be_mapped, changes=self._changes)

    async def read(self, offset: int, size: int, *, pages: bool = False, pid: int = 0) -> Buffer:
        """Return up to `size` bytes from `offset` on, fewer only at the end of the file; holes are zeros.

        pages: the bytes are for the page cache, whose pages are locked meanwhile
        pid: thread of the caller

        The result is valid until the next read of any file.  A read of offline data blocks until the data is staged or
        the caller is interrupted, as in the original (spec 06 §5.8).
        """
        # the kernel invalidates the access time
        self._runner.cache.directories.outdate(self.ino)
        if pages and size > mmap.PAGESIZE:
            # Readahead may fail: the kernel then requests the pages that a caller needs, one by one.
            return await self._read_pages(offset, size, pid)
        locks = KernelLocks(pid, _whole_blocks(offset, size) if pages else None)
        attempt = partial(self._read_pages, offset, size, pid) if pages else partial(self._read_direct, offset, size)
        return await self._runner.staging.once_staged(Waits.READ, locks, attempt)

    async def write(self, offset: int, data: Buffer, request: Request) -> int:
        """Write bytes, at the end of the file in append mode; return how many, fewer only after a failure.

        For dirty pages of a mapping, errors are raised even after a part was written: the kernel ignores the number.
        """
        if not data:
            return 0
        done = await self._write_request(offset, data, request)
        if not request.pages:
            self._runner.cache.known(self.ino).contents().writer = request.pid
        return done

    async def _write_request(self, offset: int, data: Buffer, request: Request) -> int:
        pages, flags, pid, caller = request.pages, request.flags, request.pid, writer(request)
        appends, syncs = bool(flags & os.O_APPEND), bool(flags & os.O_DSYNC)
        # the kernel does not invalidate pages that were read during an asynchronous write
        direct = not pages and (self.direct_io or bool(flags & os.O_DIRECT))
        try:
            if not syncs:
                with suppress(trio.WouldBlock, NotPermitted, OfflineError, TruncatePending):
                    return self._try_write(offset, data, caller, pages=pages, appends=appends, direct=direct)
            locks = KernelLocks(pid, None if direct else _whole_blocks(offset, len(data)), inode=not pages)
            attempt = partial(self._write_online, offset, data, caller, pages=pages, appends=appends, direct=direct)
            done = await self._runner.staging.once_staged(Waits.WRITE, locks, attempt)
        except BaseException:
            if flags & os.O_DIRECT:
                self._runner.cache.known(self.ino).contents().failed_writer = pid
            raise
        if not syncs:
            return done
        # A caller that gets EINTR now writes the same bytes again: only a fatal signal is worth that.
        request.scope, request.ignores_caught_signals = trio.CancelScope(shield=True), True
        with request.scope:
            await self._runner.client.sync()
            return done
        raise OSError(errno.EINTR, os.strerror(errno.EINTR))

    def _try_write(self, offset: int, data: Buffer, caller: Caller, *, pages: bool, appends: bool, direct: bool) -> int:
        """Write without blocking, as `write` does.  Raises WouldBlock with nothing changed."""
        runner = self._runner
        cache, client = runner.cache, runner.client
        file = cache.known(self.ino).contents()
        end = offset + len(data)
        if (
            not client.has_room()
            or (direct and file.may_have(offset, end))
            or (appends and (file.page_end or not direct))
            or (cache.sizes.is_applying(self.ino) if direct else file.provisional)
        ):
            # cached pages have to be invalidated
            raise trio.WouldBlock
        stale = None if direct else cache.pages.past
        at = None if appends else offset
        old_size, found = client.try_run(
            _write_all, stale, self.ino, at, data, caller, self._preallocation(), pages=pages
        )
        if not pages:
            cache.sizes.written(self.ino, old_size, offset, found, len(data), direct=direct)
        cache.written(self.ino)
        if not direct:
            file.add_pages(offset // BLOCK_SIZE * BLOCK_SIZE, -(-end // BLOCK_SIZE) * BLOCK_SIZE)
        return len(data)

    async def _write_online(
        self, offset: int, data: Buffer, caller: Caller, *, pages: bool, appends: bool, direct: bool
    ) -> int:
        file = self._runner.cache.known(self.ino).contents()
        file.writes += not pages
        try:
            if direct:
                return await self._write_direct(offset, data, caller, appends=appends)
            return await self._write_pages(offset, data, caller, pages=pages, appends=appends)
        finally:
            file.writes -= not pages

    async def _write_direct(self, offset: int, data: Buffer, caller: Caller, *, appends: bool) -> int:
        cache, this = self._runner.cache, object()
        if appends and cache.known(self.ino).contents().page_reads:
            await self._shrink_before_append(offset)
        try:
            done = await self._write(self._runner.client, offset, data, caller, past=this, appends=appends)
        except BaseException:
            # nothing was written, though a failed attempt may have recorded the range
            cache.pages.past.dropped(self.ino, this)
            raise
        if appends and cache.known(self.ino).doubts:
            # the kernel is about to extend its size from a stale offset, which would expose pages of zeros
            with trio.CancelScope(shield=True):
                await cache.pages.drop(self.ino)
        await cache.pages.invalidate_older_pages(self.ino, this)
        return done

    async def _shrink_before_append(self, offset: int) -> None:
        """Give the kernel the size of a file that has become shorter than the stale `offset` of an append.

        Pending READs behind the end are then answered before the write.  Otherwise its end would block on their pages,
        and would restore the stale size just when their readers continue with pages that a probe has cleared.
        """
        client, sizes = self._runner.client, self._runner.cache.sizes
        async with client.locked(inode_request(self.ino // LOCK_GROUP, LockMode.WRITE)) as held:
            inode = await held.ask(read_inode, self.ino, client.fmt_vers)
            if inode is not None and inode.size < offset:
                sizes.earlier_writes_ended(self.ino)
                if not sizes.is_confirmed(inode):
                    await sizes.confirm(held, inode)

    async def _write_pages(self, offset: int, data: Buffer, caller: Caller, *, pages: bool, appends: bool) -> int:
        cache = self._runner.cache
        start, end = _whole_blocks(offset, len(data))
        cache.known(self.ino).add_pages(start, end)
        try:
            done = await cache.pages.write(
                self.ino,
                start,
                end,
                lambda through: self._write(through, offset, data, caller, pages=pages, appends=appends),
            )
        except NotPermitted:
            # invalidate the pages: only this mount would see the rejected data
            cache.pages.invalidate_after_reply(self.ino, start, end)
            raise
        # the lock may have been revoked meanwhile, which drops the record of cached pages
        cache.known(self.ino).add_pages(start, end)
        if appends and cache.known(self.ino).doubts:
            # The pages may be at another offset than the data.  A partly written one may be locked, and is not
            # valid then.
            first, last = -(-offset // BLOCK_SIZE), (offset + len(data)) // BLOCK_SIZE
            with trio.CancelScope(shield=True):  # the data is written
                await cache.pages.drop(self.ino, first * BLOCK_SIZE, last * BLOCK_SIZE)
            cache.pages.invalidate_after_reply(self.ino, start, end)
        file = cache.known(self.ino).contents()
        if file.provisional and not pages:
            # the end of the grace period may need these pages unlocked, so only its readers are awaited
            with trio.CancelScope(shield=True):
                await wait_for_progress(file.readers)
        return done

    async def _write(
        self,
        through: Executor,
        offset: int,
        data: Buffer,
        caller: Caller,
        *,
        past: object = None,
        pages: bool = False,
        appends: bool = False,
    ) -> int:
        past_pages, sizes = self._runner.cache.pages.past, self._runner.cache.sizes
        rest = memoryview(data)
        at = None if appends else offset
        while rest:
            try:
                await self._runner.client.wait_for_room()
                old_size, at_last, length = await self._runner.run_through(
                    through,
                    _write_some,
                    past_pages,
                    self.ino,
                    at,
                    rest,
                    caller,
                    self._preallocation(),
                    past=past,
                    pages=pages,
                    must_wait=sizes.is_applying if past is not None and len(rest) == len(data) else None,
                )
            except _SizeInTransit:
                await sizes.wait_until_applied(self.ino)
                continue
            except (ScoutfsError, OSError, trio.Cancelled):
                if len(rest) < len(data) and not pages:
                    break
                raise
            self._runner.cache.written(self.ino)
            if not pages:
                if past is not None:
                    sizes.growing(self.ino)
                requested = offset + len(data) - len(rest)
                sizes.written(self.ino, old_size, requested, at_last, length, direct=past is not None)
            rest = rest[length:]
            # another mount may have appended data meanwhile
            at = None if appends else at_last + length
        return len(data) - len(rest)

    # -- reading -------------------------------------------------------------------------------------------------------

    async def _read_direct(self, offset: int, size: int) -> Buffer:
        async with self._runner.cache.pages.reading(self.ino) as held:
            return await self._read(held, offset, size, None)

    async def _read_pages(self, offset: int, size: int, pid: int) -> Buffer:
        request = PageRead(self._runner.cache, self.ino, *_whole_blocks(offset, size), pid)
        return await request.answer(lambda held, has_size: self._read(held, offset, size, has_size))

    async def _read(self, held: HeldLock, offset: int, size: int, has_size: Callable[[Inode], bool] | None) -> Buffer:
        """Return the data; the reply must follow without a checkpoint.

        has_size: returns True if the kernel may get pages of an inode; None for a direct read
        """
        while True:
            pieces, length, view = await held.ask(self._pieces, offset, size, has_size is not None)
            if has_size is not None and not has_size(self._inode):
                raise Refused(self._inode)
            if view is None:
                return b""
            if len(pieces) == 1 and not pieces[0].blkno and length <= len(ZEROS):
                return ZEROS[:length]
            first, skipped = divmod(offset, BLOCK_SIZE)
            buffer = await self._prefetcher.take(self, view, first, pieces)
            if buffer is not None:
                is_current = held.are_current(pieces)
            else:
                total = sum(piece.length for piece in pieces) * BLOCK_SIZE
                async with self._buffers.few:
                    buffer = self._buffers.take(total)
                    is_current = await held.read_blocks(pieces, buffer[:total])
            if is_current:
                self._buffers.hand_out(buffer)
                return buffer[skipped : skipped + length]
            # a concurrent truncation or move on this mount has taken some of the blocks: look up the extents again

    def _pieces(self, items: Items, offset: int, size: int, pages: bool) -> tuple[list[Piece], int, FileView | None]:
        """Return the pieces of a byte range, the number of bytes that the file has in it, and a view if there are any.

        The cached extents are valid while the inode item is unchanged and this mount has moved no blocks.  A move may
        leave the item unchanged, but only within one transaction of this mount.  Prefetched data also needs the same
        grant of the lock: another mount may have overwritten blocks and died before its commit.
        """
        if pages:
            self._runner.cache.pages.past.in_pages(self.ino, offset, offset + size)
        value = items.lookup(fs_key(self.ino, FsType.INODE))
        if value is None:
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        client = self._runner.client
        file = self._runner.cache.known(self.ino).contents()
        known = value, file.moves
        if known != self._known:
            self._inode, self._known = decode_inode(self.ino, value, client.fmt_vers), known
            self._extents = KnownExtents()
        stop = min(offset + size, self._inode.size)
        if stop <= offset:
            return [], 0, None
        first, last = offset // BLOCK_SIZE, (stop - 1) // BLOCK_SIZE
        extents = self._extents.find(first, last)
        if extents is None:
            extents = read_map(items, self.ino, client.total_data_blocks, first, last, self._extents.ahead(first))
            self._extents.add(extents)
        # a lock that is being revoked has no generation
        version = known, client.generation(self.ino) or object()
        return extents.pieces(first, last), stop - offset, FileView(version, extents, self._inode.size)


def _write_all(
    batch: WriteBatch,
    past_pages: StaleRanges | None,
    ino: int,
    offset: int | None,
    data: Buffer,
    caller: Caller,
    preallocation: Preallocation,
    *,
    pages: bool,
) -> tuple[int, int]:
    """Write all data as `write` does, or raise WouldBlock; return the earlier size and the offset of the data."""
    if past_pages is None:
        old_size = batch.inode(ino).size
        found, length, _ = write(batch, ino, offset, data, caller, preallocation)
    else:
        old_size, found, length = _write_some(batch, past_pages, ino, offset, data, caller, preallocation, pages=pages)
    if length < len(data):
        # the rest needs another transaction, or there is no space for it
        raise trio.WouldBlock
    return old_size, found


def _write_some(
    batch: WriteBatch,
    past_pages: StaleRanges,
    ino: int,
    offset: int | None,
    data: Buffer,
    caller: Caller,
    preallocation: Preallocation,
    *,
    past: object = None,
    pages: bool = False,
    must_wait: Callable[[int], bool] | None = None,
) -> tuple[int, int, int]:
    """Write as `write` does, and update the stale page ranges; return the earlier size, and offset and length written.

    past: identifies a direct write; None for a write through the page cache
    pages: the data is dirty pages of a mapping
    must_wait: returns True if the write to an inode has to raise _SizeInTransit
    """
    if must_wait is not None and must_wait(ino):
        raise _SizeInTransit
    old_size = batch.inode(ino).size
    if pages and offset is not None:
        return old_size, offset, _write_stored(batch, past_pages, ino, offset, data, preallocation)
    offset, length, _ = write(batch, ino, offset, data, caller, preallocation)
    if past is None:
        past_pages.in_pages(ino, offset, offset + length)
    else:
        past_pages.written(ino, past, offset, offset + length)
    return old_size, offset, length


def _write_stored(
    batch: WriteBatch, past_pages: StaleRanges, ino: int, offset: int, data: Buffer, preallocation: Preallocation
) -> int:
    """Write a dirty page of a mapping, except byte ranges that are newer on the volume; return the bytes done.

    Each call stops at the next newer range: one operation cannot write a block twice, because it would read the old
    contents again.
    """
    # a mapping cannot extend a file, though the kernel may not know the end
    size = batch.open(ino)[0].size
    pieces = past_pages.stored(ino, offset, min(offset + len(data), size))
    if not pieces or offset >= size:
        return len(data)
    start, end = pieces[0]
    done = write(batch, ino, start, data[start - offset : end - offset], None, preallocation, pages=True).length
    if start + done < end:
        return start + done - offset
    return pieces[1][0] - offset if len(pieces) > 1 else len(data)


def _whole_blocks(offset: int, size: int) -> tuple[int, int]:
    """Return a byte range extended to whole blocks."""
    return offset // BLOCK_SIZE * BLOCK_SIZE, -(-(offset + size) // BLOCK_SIZE) * BLOCK_SIZE
