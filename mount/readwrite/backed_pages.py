"""Pages that a mapping may store to, prepared so that their write-back needs neither free space nor the archiver.

Write-back must not fail, since the program may never learn of it.  Nor may it wait for space: a revocation waits for
it, and the archiver may need that lock.  FUSE reports neither mmap(2) nor the first store to a page.  So while a file
is open for reading and writing, a hole gets blocks *on loan* before it enters the page cache, and it is the READ that
waits or fails.  On a volume with an archive, such a file also gets pages only while all of it is online.

When a loan ends, its pages are dropped, and the blocks that are still unwritten are freed.  It ends with the last such
handle, when its user has too many, when the node runs out of space or quota, and with the lock for writing.  So no
other node meets a loan, and only the fallocate(2) calls of this one have to be told apart from loans.

Most such files are never mapped, and a read must not cost space for long.  So the loans of a file are few and short
until /proc shows that one of its readers has a writable mapping.  Those pages stay: they may be pinned for direct I/O.
"""

from __future__ import annotations

import logging
import signal
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from os import kill
from typing import Any

import trio

from scoutfs.client.volume.held_locks import RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.backing import FREED_MAX, back_hole, free_unwritten, unwritten_parts
from scoutfs.files.data.extents import read_extents
from scoutfs.files.errors import FileError
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import Items
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import Log
from scoutfs.mount.host.threads import PATIENCE, in_own_thread, is_populating, maps_writably, reads_from, system_call
from scoutfs.mount.kernel_cache.inode_state import outside
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

LENT_SHARE, LENT_MIN, LENT_MAX = 16, 4096, 65536
"""Limit on the loans for all mapped files: a fraction of the volume, within these numbers of blocks."""
UNMAPPED_MAX = 2048
"""Limit on the loans for all other files, in blocks."""
UNMAPPED_TERM = 1.0
"""Seconds after which those end."""
LOANS_MAX = 1024
"""Limit on the number of loans of a file: a lock move waits while they are ended."""
ENDED_AT_ONCE = FREED_MAX - 1
"""Maximum number of loans that share an invalidation and an operation."""
JOINED_MAX = LENT_MIN // 4
"""Number of blocks up to which consecutive loans become one, and that each user may borrow; more than the readahead."""
SPINS = 3
"""Number of refusals of one page in one system call after which a populating thread is taken to spin."""


class Unprepared(Exception):
    """Pages whose write-back might fail or wait: they are holes, or their file is partly offline."""

    def __init__(self, *, is_offline: bool) -> None:
        super().__init__()
        self.is_offline = is_offline


@dataclass
class _Loans:
    """Loans of a file, as ranges of its blocks.

    queue, total: those that run, the oldest first, and their number of blocks
    ending: those that the holder of `lock` is ending; others may only empty it
    is_renewed: pages of `ending` were read again
    uid: user who has borrowed last
    is_mapped: the file has been seen in a writable mapping
    has_term: a task will end the loans unless the file is mapped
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
        self.total += len(blocks)
        if self.queue and self.queue[-1].stop == blocks.start and len(self.queue[-1]) + len(blocks) <= JOINED_MAX:
            blocks = range(self.queue.pop().start, blocks.stop)
        self.queue.append(blocks)

    def begin_ending(self) -> int:
        """Move the oldest loans to `ending`; return their number."""
        ending, total = list[range](), self.total
        while self.queue and len(ending) < ENDED_AT_ONCE and total - self.total < JOINED_MAX:
            ending.append(self.queue.popleft())
            self.total -= len(ending[-1])
        self.is_renewed, self.ending = False, ending
        return len(ending)

    def stop_ending(self) -> None:
        for blocks in self.ending:
            self.add(blocks)
        self.ending = ()

    def take_all(self) -> deque[range]:
        self.stop_ending()
        taken, self.queue, self.total = self.queue, deque(), 0
        return taken


class BackedPages:
    """Loans of a node.  Offsets are in bytes.  Callers of coroutines must hold no cluster lock.

    upkeep: runs an operation on a file
    device: MAJOR:MINOR of the mount
    returns: number of extents that the ends of loans have freed
    """

    def __init__(
        self,
        client: VolumeClient,
        cache: KernelInodeCache,
        upkeep: Callable[..., Awaitable[Any]],
        device: str,
        log: Log,
    ) -> None:
        self._client, self._cache, self._upkeep, self._device = client, cache, upkeep, device
        self._log = log
        self._files: dict[int, _Loans] = {}
        """Loans by inode number, in the order in which the files have last borrowed."""
        self._kept: list[tuple[int, range]] = []
        self._refusals: dict[int, tuple[tuple[bytes, int, int], int]] = {}
        """By populating thread, its last `refused` READ (system call, inode, offset) and how often that has failed."""
        self.returns = 0
        cache.pages.before_release = self._end_under

    async def may_store(self, pid: int, ino: int) -> bool:
        """Return True if the thread that waits for a page of a file may be about to store to it."""
        with trio.move_on_after(PATIENCE):
            maps = await in_own_thread(partial(maps_writably, pid, self._device, ino))
            if not maps:
                return maps is None  # a hidden thread may
            return not await in_own_thread(partial(reads_from, pid, await system_call(pid), self._device, ino))
        return True  # /proc blocks while a page fault holds the lock of the address space

    async def refused(self, tid: int, ino: int, offset: int, error: Exception) -> None:
        """Record that a READ has failed for lack of space or quota; kill the thread's process if it spins on that page.

        Linux raises no SIGBUS in mlock(2) or for MAP_POPULATE.  It repeats the READ without end, and only a fatal
        signal stops that.  Serving the page is no way out: it has no block, so the next store to it would be lost.

        One refusal proves nothing.  It may be of readahead, while the thread has gone on to populate another mapping.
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
            text = f"killed process {tid}, which cannot populate its writable mapping of inode {ino}: {error}"
            self._log(logging.WARNING, f"{text}; make room, and allocate the file with fallocate")

    async def is_mapped(self, ino: int) -> bool:
        """Return True if a thread that has opened or read a file has a writable mapping of it, or is hidden."""
        if not self._cache.pages.is_mappable(ino):
            return False
        tids = [tid for tid, _ in self._cache.known(ino).pages().readers()]
        found = (maps_writably(tid, self._device, ino) is not False for tid in reversed(tids))
        with trio.move_on_after(PATIENCE):
            return await in_own_thread(partial(any, found))
        return True

    def has_loans(self, ino: int | None = None) -> bool:
        """Return True if a file has blocks on loan; None stands for any file."""
        return any(loans.queue or loans.ending for each, loans in self._files.items() if ino in (None, each))

    async def lend(self, ino: int, start: int, end: int, uid: int) -> None:
        """Back the holes among the pages of a stalled READ of a user.  Raises NoSpace and QuotaExceeded."""
        limit = min(max(self._client.volume.super.total_data_blocks // LENT_SHARE, LENT_MIN), LENT_MAX)
        await self._end_oldest(ino, lambda loans: len(loans.queue) > LOANS_MAX)
        await self._limit(uid, UNMAPPED_MAX, mapped=False)
        await self._limit(uid, limit, mapped=True)
        blocks = _blocks(start, end)
        try:
            while blocks and (lent := await self._upkeep(back_hole, ino, blocks)):
                self._borrowed(ino, lent, uid)
                blocks = range(lent.stop, blocks.stop)
        finally:
            if not self._cache.pages.is_mappable(ino):
                self.closing(ino)

    def lend_at_once(self, ino: int, start: int, end: int, uid: int) -> bool:
        """Back the first hole as `lend` does; return False if that is refused, or would have to wait for a commit."""
        if not self._cache.pages.is_mappable(ino):
            return False
        try:
            lent = self._client.try_run(self._client.upkeep.run, back_hole, ino, _blocks(start, end))
        except (trio.WouldBlock, FileError):
            return False
        self._borrowed(ino, lent, uid)
        return True

    def claim(self, items: Items, ino: int, start: int, end: int) -> bool:
        """Return True if these bytes have no hole, and keep it so until their pages are dropped."""
        blocks = _blocks(start, end)
        if (loans := self._files.get(ino)) is not None and any(_overlap(it, blocks) for it in loans.ending):
            loans.is_renewed = True
        extents = read_extents(items, ino, self._client.total_data_blocks, blocks.start, blocks.stop - 1)
        return sum(min(it.end, blocks.stop) - max(it.start, blocks.start) for it in extents) == len(blocks)

    @contextmanager
    def keeping(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Make the loans for these bytes permanent, also those that begin during the block: it is fallocate(2)."""
        self._kept.append(kept := (ino, _blocks(start, end)))
        try:
            if ino in self._files:
                for blocks in self._files[ino].take_all():
                    self._add(ino, blocks)
            yield
        finally:
            self._kept.remove(kept)

    def closing(self, ino: int) -> None:
        """End the loans of a file in the background, unless another handle still allows mappings."""

        async def end_all() -> None:
            with suppress(ScoutfsError):
                await self._end_oldest(ino, lambda loans: not found.writers)
            if not found.writers:
                self._files.pop(ino, None)
            self._cache.forget(ino, 1)

        if ino in self._files:
            found = self._cache.remember(ino)
            self._cache.pages.defer(end_all)

    async def end(self, ino: int) -> None:
        """End the loans of a file, except those whose pages a stalled request keeps locked."""
        await self._end_oldest(ino, lambda loans: True)

    async def reclaim(self, charged_like: int | None = None) -> None:
        """Call `end` for all files.

        charged_like: only of files that may share a quota with this inode
        """
        inode = self._cache.sizes.inode
        for ino in [ino for ino, loans in self._files.items() if loans.queue or loans.ending]:
            with suppress(ScoutfsError, OSError):
                if charged_like is None or _share_an_owner(await inode(ino), await inode(charged_like)):
                    await self.end(ino)

    async def leave(self) -> None:
        """End all loans, after the last request of the kernel."""
        for ino in list(self._files):
            await self._free_all(self._upkeep, ino)

    def _borrowed(self, ino: int, blocks: range, uid: int) -> None:
        loans = self._files[ino] = self._files.pop(ino, _Loans())
        loans.uid = uid
        self._add(ino, blocks)
        if not (loans.is_mapped or loans.has_term):
            loans.has_term = True
            self._cache.pages.defer(partial(self._expire, ino, loans))

    async def _classify(self, ino: int, loans: _Loans) -> bool:
        """Update and return `loans.is_mapped`."""
        if not loans.is_mapped and await self.is_mapped(ino):
            loans.is_mapped = True
        return loans.is_mapped

    async def _expire(self, ino: int, loans: _Loans) -> None:
        """End the loans of a file after each term, until it has none or is mapped."""
        while self._files.get(ino) is loans and (loans.queue or loans.ending) and not loans.is_mapped:
            await trio.sleep(UNMAPPED_TERM)
            if loans.queue and not await self._classify(ino, loans):
                with suppress(ScoutfsError):
                    await self.end(ino)
        loans.has_term = False

    async def _limit(self, uid: int, limit: int, *, mapped: bool) -> None:
        """End the oldest loans of a user while the node has more than `limit` blocks, and the user more than a share.

        mapped: the kind of files that count

        The loans of other users stay: they could keep their pages locked, and this user would wait for that.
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
        loans = self._files.setdefault(ino, _Loans())
        kept = [(it.start, it.stop) for one, it in self._kept if one == ino]
        for start, length in outside(blocks.start, blocks.stop, kept):
            loans.add(range(start, start + length))

    async def _end_oldest(self, ino: int, is_due: Callable[[_Loans], bool]) -> None:
        """End loans of a file for as long as `is_due`; each one is tried once."""
        if (loans := self._files.get(ino)) is None or not is_due(loans):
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
        """Empty `loans.ending`, unless its pages cannot be dropped or come back."""

        def free(batch: WriteBatch, ino: int) -> int:
            return 0 if loans.is_renewed else free_unwritten(batch, ino, loans.ending)

        client, pages, ending = self._client, self._cache.pages, loans.ending
        # without writers the pages can stay: the next one drops them
        if pages.is_mappable(ino):
            request = inode_request(ino // LOCK_GROUP, LockMode.READ)
            if not await client.ask(request, unwritten_parts, ino, client.total_data_blocks, ending):
                loans.ending = ()
                return
            if not await pages.write_back(ino, *[(it.start * BLOCK_SIZE, it.stop * BLOCK_SIZE) for it in ending]):
                return
        await self._free(partial(self._upkeep, free, ino))
        if not loans.is_renewed:
            loans.ending = ()

    async def _end_under(self, lock: RevokedLock, first: int) -> None:
        """End the loans under a revoked lock whose pages are dropped; `first` is its first inode number."""
        run: Callable[..., Awaitable[Any]] = lock.run
        for ino in [ino for ino in self._files if first <= ino < first + LOCK_GROUP]:
            await self._free_all(partial(run, self._client.upkeep.run), ino)

    async def _free_all(self, run: Callable[..., Awaitable[Any]], ino: int) -> None:
        """End the loans of a file without pages.  After an error the file keeps the blocks."""
        taken = list(self._files.get(ino, _Loans()).take_all())
        with suppress(ScoutfsError):
            for at in range(0, len(taken), ENDED_AT_ONCE):
                await self._free(partial(run, free_unwritten, ino, taken[at : at + ENDED_AT_ONCE]))

    async def _free(self, step: Callable[[], Awaitable[int]]) -> None:
        """Repeat an operation that returns the result of `free_unwritten`, until nothing is left."""
        count = FREED_MAX
        while count == FREED_MAX:
            count = await step()
            self.returns += count
            await trio.lowlevel.checkpoint()


def _share_an_owner(one: InodeItem, other: InodeItem) -> bool:
    return one.uid == other.uid or one.gid == other.gid or one.proj == other.proj != 0


def _blocks(start: int, end: int) -> range:
    return range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))


def _overlap(one: range, other: range) -> bool:
    return max(one.start, other.start) < min(one.stop, other.stop)
