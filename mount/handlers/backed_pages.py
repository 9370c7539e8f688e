"""Block loans, which ensure that the write-back of mapped pages needs neither free space nor the archiver.

Write-back must not fail, because the program may never learn of the error.  It must not wait for space either: a
revocation waits for the write-back, and the archiver may need that same lock.  But FUSE reports neither mmap(2) nor the
first store to a page.  So while a file is open for reading and writing, each hole gets unwritten blocks *on loan*
before it enters the page cache, and it is the READ that waits or fails.  On a volume with an archive, such a file also
gets pages only while all of its data is online.

Ending a loan drops its pages and frees the blocks that are still unwritten.  A loan ends when the last O_RDWR handle is
closed, when its user has too many loans, when the node runs out of space or quota, or when the node loses the write
lock.  Other nodes therefore never see a loan, and only this node's fallocate(2) calls must be distinguished from loans.
The blocks that a failed fallocate(2) has taken may back pages too, so it gives them back as loans.  Another
node may have seen those, and sends a notice if its own fallocate(2) counts on them.

Most such files are never mapped, and a read must not tie up space for long.  So a file's loans are few and short-lived
until /proc shows that one of its readers has a writable mapping.  The loans of a mapped file do not expire, because its
pages may be pinned for direct I/O.  See kernel-caches §8.
"""

import logging
import signal
from collections import Counter, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from os import SEEK_HOLE, kill
from typing import Any

import trio

from scoutfs.client.volume.held_locks import RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.backing import FREED_MAX, back_hole, free_unwritten, unwritten_parts
from scoutfs.files.data.extents import read_extents, seek_step
from scoutfs.files.errors import FileError, OfflineError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem, read_inode_item
from scoutfs.files.items import Items
from scoutfs.files.store import inode_request
from scoutfs.format.notices import NetBlocks, Notice, NoticeKind
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import Log
from scoutfs.mount.callers.threads import PATIENCE, in_own_thread, is_populating, maps_writably, system_call
from scoutfs.mount.kernel_cache.inode_state import Locked, outside
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

LENT_SHARE, LENT_MIN, LENT_MAX = 16, 4096, 65536
"""Limit on the blocks lent to all mapped files: 1/`LENT_SHARE` of the volume, clamped to `LENT_MIN`..`LENT_MAX`."""
UNMAPPED_MAX = 2048
"""Limit on the loans of all unmapped files, in blocks."""
UNMAPPED_TERM = 1.0
"""Seconds after which the loans of an unmapped file end."""
LOANS_MAX = 1024
"""Maximum number of block loans per file.  The revocation of a cluster lock has to wait until they have ended."""
ENDED_AT_ONCE = FREED_MAX - 1
"""Maximum number of loans that are ended with one invalidation and one operation."""
JOINED_MAX = LENT_MIN // 4
"""Size, in blocks, up to which adjacent loans are merged.  Every user may borrow this much, which exceeds readahead."""
GIVE_BACK_PATIENCE = 2.0
"""Seconds for which a failed fallocate(2) delays its reply until its blocks are free.  It may have been interrupted."""
SPINS = 3
"""Number of times that one system call may be refused the same page before its thread is considered to be spinning."""


class Unprepared(Exception):
    """Exception for pages that cannot be cached yet: they cover a hole, or the file has offline data (`is_offline`)."""

    def __init__(self, *, is_offline: bool) -> None:
        super().__init__()
        self.is_offline = is_offline


@dataclass
class _Loans:
    """Loans of one file.  Each loan is a range of logical block numbers.

    queue: active loans, oldest first
    total: number of blocks in `queue`
    ending: loans that the holder of `lock` is ending; other tasks may only empty this list
    is_renewed: pages of `ending` were read again in the meantime, so their blocks must not be freed
    uid: user who borrowed most recently
    is_mapped: the file has been seen in a writable mapping
    has_term: a task is running that will end the loans unless the file turns out to be mapped
    """

    queue: deque[range] = field(default_factory=deque)
    total: int = 0
    ending: Sequence[range] = ()
    is_renewed: bool = False
    uid: int = 0
    is_mapped: bool = False
    has_term: bool = False
    lock: trio.Lock = field(default_factory=trio.Lock)

    def add(self, blocks: range) -> None:
        """Append a loan, merging it with the latest one if they are adjacent."""
        self.total += len(blocks)
        if self.queue and self.queue[-1].stop == blocks.start and len(self.queue[-1]) + len(blocks) <= JOINED_MAX:
            blocks = range(self.queue.pop().start, blocks.stop)
        self.queue.append(blocks)

    def begin_ending(self) -> int:
        """Move a batch of the oldest loans from `queue` to `ending`; return how many were moved."""
        ending = list[range]()
        total_before = self.total
        while self.queue and len(ending) < ENDED_AT_ONCE and total_before - self.total < JOINED_MAX:
            ending.append(self.queue.popleft())
            self.total -= len(ending[-1])
        self.is_renewed = False
        self.ending = ending
        return len(ending)

    def stop_ending(self) -> None:
        """Return the loans that could not be ended to the back of the queue."""
        for blocks in self.ending:
            self.add(blocks)
        self.ending = ()

    def take_all(self) -> deque[range]:
        """Remove and return all loans, including those in `ending`."""
        self.stop_ending()
        taken = self.queue
        self.queue = deque()
        self.total = 0
        return taken


class BackedPages:
    """Manager of one node's block loans.  Offsets are in bytes.  Callers of its coroutines must hold no cluster lock.

    upkeep: runs a housekeeping operation on a file
    device: MAJOR:MINOR of the mount
    returns: number of extents that ended loans have freed so far
    """

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        upkeep: Callable[..., Awaitable[Any]],
        device: str,
        log: Log,
    ) -> None:
        self._client = client
        self._cache = cache
        self._upkeep = upkeep
        self._device = device
        self._log = log
        self._files: dict[int, _Loans] = {}
        """Block loans by inode number, ordered from the least to the most recent borrower."""
        self._kept: list[tuple[int, range, list[range]]] = []
        """Inode number, blocks, and the blocks taken so far, of each fallocate(2) in flight."""
        self._refusals: dict[int, tuple[tuple[bytes, int, int], int]] = {}
        """{thread ID: ((system call, inode, offset), count)} for the READ last refused to each prefaulting thread.

        The count is the number of consecutive times that the same READ was refused.
        """
        self.returns = 0
        client.notices.receivers[NoticeKind.COUNTED] = self._counted_elsewhere

    async def refused(self, tid: int, ino: int, offset: int, error: Exception) -> None:
        """Record that a READ failed for lack of space, quota or online data; kill the caller if it spins on the page.

        Linux raises no SIGBUS in mlock(2) or for MAP_POPULATE.  It retries the READ forever, and only a fatal signal
        stops it.  Serving the page is not an option: it has no data, or no block for the next store to it.

        A single refusal proves nothing.  It may be for readahead, while the thread has moved on to another mapping.
        """
        with trio.move_on_after(PATIENCE), suppress(OSError):
            call = await system_call(tid)
            previous, count = self._refusals.pop(tid, (None, 0))
            if not is_populating(call):
                return
            refusal = call, ino, offset
            count = count + 1 if refusal == previous else 1
            if count < SPINS:
                self._refusals[tid] = refusal, count
                return
            kill(tid, signal.SIGKILL)
            if isinstance(error, OfflineError):
                text = f"mapping of offline inode {ino} with norecall; run scoutfs archive recall FILE"
            else:
                text = f"writable mapping of inode {ino}: {error}; make room, and allocate the file with fallocate"
            self._log(logging.WARNING, f"killed process {tid}, which cannot populate its {text}")

    async def is_mapped(self, ino: int) -> bool:
        """Return True if a thread that opened or read a file has a writable mapping of it, or if /proc cannot tell."""
        if not self._cache.pages.is_mappable(ino):
            return False
        tids = [tid for tid, _ in self._cache.known(ino).pages().readers()]
        found = (maps_writably(tid, self._device, ino) is not False for tid in reversed(tids))
        with trio.move_on_after(PATIENCE):
            return await in_own_thread(partial(any, found))
        return True  # /proc blocks while a page fault holds the lock of the address space

    async def end_under(self, lock: RevokedLock, first: int) -> None:
        """End all loans under a revoked lock, after its pages are dropped.  `first` is its first inode number."""
        run: Callable[..., Awaitable[Any]] = lock.run
        for ino in [ino for ino in self._files if first <= ino < first + LOCK_GROUP]:
            await self._free_all(partial(run, self._client.upkeep.run), ino)

    def has_loans(self, ino: int | None = None) -> bool:
        """Return True if the file `ino` has blocks on loan, or if any file has when `ino` is None."""
        return any(loans.queue or loans.ending for each, loans in self._files.items() if ino in (None, each))

    async def lend(self, ino: int, start: int, end: int, uid: int) -> None:
        """Lend blocks to the user `uid` for the holes in the byte range of a stalled READ.

        Older loans are ended first if a limit is exceeded.  Raises NoSpace or QuotaExceeded.
        """
        share = self._client.volume.super.total_data_blocks // LENT_SHARE
        limit = min(max(share, LENT_MIN), LENT_MAX)
        await self._end_oldest(ino, lambda loans: len(loans.queue) > LOANS_MAX)
        await self._limit(uid, UNMAPPED_MAX, mapped=False)
        await self._limit(uid, limit, mapped=True)
        blocks = _blocks(start, end)
        try:
            while blocks:
                lent = await self._upkeep(back_hole, ino, blocks)
                if not lent:
                    break
                self._borrowed(ino, lent, uid)
                blocks = range(lent.stop, blocks.stop)
        finally:
            if not self._cache.pages.is_mappable(ino):
                self.closing(ino)

    def lend_at_once(self, ino: int, start: int, end: int, uid: int) -> bool:
        """Lend blocks for the first hole in a byte range without waiting; return False if that is not possible."""
        if not self._cache.pages.is_mappable(ino):
            return False
        try:
            lent = self._client.try_run(self._client.upkeep.run, back_hole, ino, _blocks(start, end))
        except trio.WouldBlock, FileError:
            return False
        self._borrowed(ino, lent, uid)
        return True

    def claim(self, items: Items, ino: int, start: int, end: int) -> bool:
        """Return True if a byte range has no holes.

        If loans that overlap the range are being ended, they are renewed, so that their blocks are not freed.
        """
        blocks = _blocks(start, end)
        loans = self._files.get(ino)
        if loans is not None and any(_overlap(loan, blocks) for loan in loans.ending):
            loans.is_renewed = True
        extents = read_extents(items, ino, self._client.total_data_blocks, blocks.start, blocks.stop - 1)
        allocated = sum(min(extent.end, blocks.stop) - max(extent.start, blocks.start) for extent in extents)
        return allocated == len(blocks)

    def may_become_writable(self, ino: int) -> bool:
        """Return True if a mapping may store to the pages that were cached while a file had no O_RDWR handle.

        That takes the write lock, and a written block for each page.  An unwritten one may be a loan that is ending.
        Returns False rather than wait, or read many extents.
        """
        client = self._client
        pages = self._cache.known(ino).pages()
        start, end = pages.span() or (0, 0)

        def are_written(items: Items) -> bool:
            inode = read_inode_item(items, ino, client.fmt_vers)
            if inode is None or inode.offline_blocks:
                return False
            written_end, _ = seek_step(items, inode, client.total_data_blocks, start, SEEK_HOLE)
            return end <= _blocks(0, written_end).stop * BLOCK_SIZE

        if self._cache.pages.are_mappings_ended or pages.is_pending(Locked.UNREAD, start, end):
            return False
        try:
            return client.try_ask(inode_request(ino // LOCK_GROUP, LockMode.WRITE), are_written)
        except trio.WouldBlock, ScoutfsError:
            return False

    @asynccontextmanager
    async def keeping(self, ino: int, start: int, end: int) -> AsyncIterator[list[range]]:
        """Return a context for a fallocate(2), which makes existing and new block loans in its byte range permanent.

        It yields the list of these loans, to which the caller adds the blocks that it allocates.  After an exception,
        all of them are freed, unless they have been written.
        """
        taken = list[range]()
        kept = ino, _blocks(start, end), taken
        self._kept.append(kept)
        try:
            try:
                if ino in self._files:
                    for blocks in self._files[ino].take_all():
                        self._add(ino, blocks)
                yield taken
            finally:
                self._kept = [other for other in self._kept if other is not kept]
        except Exception, trio.Cancelled:
            if taken:
                await self._give_back(ino, taken)
            raise

    async def _counted_elsewhere(self, notice: Notice) -> None:
        """Leave a file the blocks that an fallocate(2) on another node counts on, even if one on this node fails."""
        body = NetBlocks.parse(notice.body)
        counted = range(body.start, body.stop)
        for ino, _, taken in self._kept:
            if ino == notice.ino:
                taken[:] = without(taken, counted)
        if notice.ino in self._files:
            for blocks in without(self._files[notice.ino].take_all(), counted):
                self._add(notice.ino, blocks)

    async def _give_back(self, ino: int, taken: list[range]) -> None:
        """Turn blocks into loans and end those, in a task that goes on if the lock or a page is slow to come."""
        ended = trio.Event()

        async def end_all() -> None:
            with suppress(ScoutfsError):
                await self.end(ino)
                await self._client.sync()  # only a commit returns the blocks to the other nodes
            self.closing(ino)
            self._cache.forget(ino, 1)
            ended.set()

        for blocks in taken:
            self._add(ino, blocks)
        self._cache.remember(ino)
        self._cache.pages.defer(end_all)
        with trio.move_on_after(GIVE_BACK_PATIENCE, shield=True):
            await ended.wait()

    def closing(self, ino: int) -> None:
        """End the loans of a file in the background, unless another handle still allows writable mappings."""

        async def end_all() -> None:
            with suppress(ScoutfsError):
                await self._end_oldest(ino, lambda loans: not found.mappable_handles)
            if not found.mappable_handles:
                self._files.pop(ino, None)
            self._cache.forget(ino, 1)

        if ino in self._files:
            found = self._cache.remember(ino)
            self._cache.pages.defer(end_all)

    async def end(self, ino: int) -> None:
        """End the loans of a file, except those whose pages are locked by a stalled request."""
        await self._end_oldest(ino, lambda loans: True)

    async def reclaim(self, charged_like: int | None = None) -> None:
        """End the loans of all files, to free their space or quota.

        charged_like: if given, end only the loans of files that share a user, group or project with this inode
        """
        inode = self._cache.sizes.inode
        for ino in [ino for ino, loans in self._files.items() if loans.queue or loans.ending]:
            with suppress(ScoutfsError, OSError):
                if charged_like is None or _share_an_owner(await inode(ino), await inode(charged_like)):
                    await self.end(ino)

    async def leave(self) -> None:
        """End all loans at unmount, after the kernel's last request."""
        for ino in list(self._files):
            await self._free_all(self._upkeep, ino)

    def _borrowed(self, ino: int, blocks: range, uid: int) -> None:
        """Record a new loan, and start the expiry task if the file is not known to be mapped."""
        loans = self._files.pop(ino, _Loans())
        self._files[ino] = loans
        loans.uid = uid
        self._add(ino, blocks)
        if not (loans.is_mapped or loans.has_term):
            loans.has_term = True
            self._cache.pages.defer(partial(self._expire, ino, loans))

    async def _classify(self, ino: int, loans: _Loans) -> bool:
        """Check in /proc whether a file has become mapped; update and return `loans.is_mapped`."""
        if not loans.is_mapped and await self.is_mapped(ino):
            loans.is_mapped = True
        return loans.is_mapped

    async def _expire(self, ino: int, loans: _Loans) -> None:
        """End a file's loans every `UNMAPPED_TERM` seconds, until it has none left or turns out to be mapped."""
        while self._files.get(ino) is loans and (loans.queue or loans.ending) and not loans.is_mapped:
            await trio.sleep(UNMAPPED_TERM)
            if loans.queue and not await self._classify(ino, loans):
                with suppress(ScoutfsError):
                    await self.end(ino)
        loans.has_term = False

    async def _limit(self, uid: int, limit: int, *, mapped: bool) -> None:
        """End a user's oldest loans while the node has lent more than `limit` blocks and the user exceeds a fair share.

        mapped: True to consider only mapped files, False for only unmapped ones

        The loans of other users are left alone.  Those users could keep their pages locked, and block this one.
        """

        def is_over() -> bool:
            totals = Counter[int]()
            for loans in self._files.values():
                if loans.total and loans.is_mapped == mapped:
                    totals[loans.uid] += loans.total
            return totals.total() > limit and totals[uid] > max(limit // len(totals), JOINED_MAX)

        if not is_over():
            return
        for ino, loans in list(self._files.items()):
            if loans.queue and (loans.uid, loans.is_mapped) == (uid, mapped):
                if mapped or not await self._classify(ino, loans):
                    with suppress(ScoutfsError):
                        await self._end_oldest(ino, lambda _: is_over())
                if not is_over():
                    return

    def _add(self, ino: int, blocks: range) -> None:
        """Record a loan, except for the parts that a fallocate(2) in flight makes permanent."""
        loans = self._files.setdefault(ino, _Loans())
        kept = []
        for kept_ino, kept_blocks, taken in self._kept:
            if kept_ino == ino and _overlap(blocks, kept_blocks):
                kept.append((kept_blocks.start, kept_blocks.stop))
                taken.append(range(max(blocks.start, kept_blocks.start), min(blocks.stop, kept_blocks.stop)))
        for start, length in outside(blocks.start, blocks.stop, kept):
            loans.add(range(start, start + length))

    async def _end_oldest(self, ino: int, is_due: Callable[[_Loans], bool]) -> None:
        """End the oldest loans of a file while `is_due` returns True.  Each loan is tried at most once."""
        loans = self._files.get(ino)
        if loans is None or not is_due(loans):
            return
        async with loans.lock:
            left = len(loans.queue)
            while left > 0 and loans.queue and is_due(loans):
                left -= loans.begin_ending()
                try:
                    await self._end(ino, loans)
                finally:
                    loans.stop_ending()

    async def _end(self, ino: int, loans: _Loans) -> None:
        """End the block loans in `loans.ending`, and clear that list.

        The loans stay in the list if their pages cannot be dropped, or are read again in the meantime.
        """

        def free(batch: WriteBatch, ino: int) -> int:
            return 0 if loans.is_renewed else free_unwritten(batch, ino, loans.ending)

        client = self._client
        pages = self._cache.pages
        ending = loans.ending
        # Without an O_RDWR handle the pages can stay, because the next such open drops them (`may_become_writable`).
        if pages.is_mappable(ino):
            request = inode_request(ino // LOCK_GROUP, LockMode.READ)
            if not await client.ask(request, unwritten_parts, ino, client.total_data_blocks, ending):
                loans.ending = ()
                return
            byte_ranges = [(loan.start * BLOCK_SIZE, loan.stop * BLOCK_SIZE) for loan in ending]
            if not await pages.write_back(ino, *byte_ranges):
                return
        await self._free(ino, partial(self._upkeep, free, ino))
        if not loans.is_renewed:
            loans.ending = ()

    async def _free_all(self, run: Callable[..., Awaitable[Any]], ino: int) -> None:
        """End all loans of a file that has no cached pages.  After an error, the file keeps the blocks."""
        taken = list(self._files.get(ino, _Loans()).take_all())
        with suppress(ScoutfsError):
            for at in range(0, len(taken), ENDED_AT_ONCE):
                await self._free(ino, partial(run, free_unwritten, ino, taken[at : at + ENDED_AT_ONCE]))

    async def _free(self, ino: int, step: Callable[[], Awaitable[int]]) -> None:
        """Repeat `step`, which returns the number of extents that it freed, until nothing is left to free."""
        count = FREED_MAX
        while count == FREED_MAX:
            count = await step()
            self.returns += count
            if count:
                self._cache.changed(ino)  # `st_blocks` has counted them
            await trio.lowlevel.checkpoint()


def without(ranges: Iterable[range], removed: range) -> list[range]:
    """Return the parts of `ranges` that are outside of `removed`."""
    parts = (part for each in ranges for part in outside(each.start, each.stop, [(removed.start, removed.stop)]))
    return [range(start, start + length) for start, length in parts]


def _share_an_owner(one: InodeItem, other: InodeItem) -> bool:
    return one.uid == other.uid or one.gid == other.gid or one.proj == other.proj != 0


def _blocks(start: int, end: int) -> range:
    return range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))


def _overlap(one: range, other: range) -> bool:
    return max(one.start, other.start) < min(one.stop, other.stop)
