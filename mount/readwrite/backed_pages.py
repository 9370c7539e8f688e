"""Pages that a mapping may store to, prepared so that their write-back never needs the archiver.

Write-back must not wait for space: a revocation waits for it, and the archiver may need that lock.  FUSE reports
neither mmap(2) nor the first store to a page.  So on a volume with an archive, while a file is open for reading and
writing, a hole gets blocks *on loan* before it enters the page cache, and it is the READ that waits.  A loan ends with
the last such handle, or when the file has too many: its pages are dropped, and the blocks still unwritten are freed.
For the same reason, such a file gets pages only while all of it is online.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.backing import back_hole, free_unwritten
from scoutfs.files.data.extents import read_extents
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.items import Items
from scoutfs.mount.host.threads import PATIENCE, in_own_thread, maps_writably
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache

LENT_SHARE, LENT_MIN, LENT_MAX = 16, 4096, 65536
"""Limit on the loans of a file: a fraction of the volume, within these numbers of blocks; more than the readahead."""


class Unprepared(Exception):
    """Pages whose write-back might need the archiver: they are holes, or their file is partly offline."""


@dataclass
class _Loans:
    """Loans of a file, as ranges of its blocks.

    queue, total: those that run, the oldest first, and their number of blocks
    ending: the one that is being ended, until its pages are read again
    """

    queue: deque[range] = field(default_factory=deque)
    total: int = 0
    ending: range = range(0)
    lock: trio.Lock = field(default_factory=trio.Lock)

    def add(self, blocks: range) -> None:
        if blocks:
            self.queue.append(blocks)
            self.total += len(blocks)


class BackedPages:
    """Loans of a node.  Offsets are in bytes.  Callers of coroutines must hold no cluster lock.

    upkeep: runs an operation on a file
    device: MAJOR:MINOR of the mount
    """

    def __init__(
        self, client: VolumeClient, cache: KernelInodeCache, upkeep: Callable[..., Awaitable[Any]], device: str
    ) -> None:
        self._client, self._cache, self._upkeep, self._device = client, cache, upkeep, device
        self._files: dict[int, _Loans] = {}

    async def is_mapped_by(self, pid: int, ino: int) -> bool:
        """Return True if a thread has a writable shared mapping of a file."""
        with trio.move_on_after(PATIENCE):
            return await in_own_thread(partial(maps_writably, pid, self._device, ino))
        return True  # /proc blocks while a page fault holds the lock of the address space

    async def lend(self, ino: int, start: int, end: int) -> None:
        """Back the holes among the pages of a stalled READ.  Raises NoDataSpace."""
        loans, blocks = self._files.setdefault(ino, _Loans()), _blocks(start, end)
        total = self._client.volume.super.total_data_blocks
        await self._end_oldest(ino, loans, min(max(total // LENT_SHARE, LENT_MIN), LENT_MAX))
        while blocks and (lent := await self._upkeep(back_hole, ino, blocks)):
            loans.add(lent)
            blocks = range(lent.stop, blocks.stop)

    def claim(self, items: Items, ino: int, start: int, end: int) -> bool:
        """Return True if these bytes have no hole, and keep it so until their pages are dropped."""
        blocks = _blocks(start, end)
        self._renew(ino, blocks)
        extents = read_extents(items, ino, self._client.total_data_blocks, blocks.start, blocks.stop - 1)
        return sum(min(it.end, blocks.stop) - max(it.start, blocks.start) for it in extents) == len(blocks)

    def keep(self, ino: int, start: int, end: int) -> None:
        """Make the loans for these bytes permanent, before fallocate(2)."""
        if (loans := self._files.get(ino)) is not None:
            self._renew(ino, _blocks(start, end))
            loans.queue = deque(blocks for blocks in loans.queue if not _overlap(blocks, _blocks(start, end)))
            loans.total = sum(map(len, loans.queue))

    def closing(self, ino: int) -> None:
        """End the loans of a file in the background, unless another handle still allows mappings."""

        async def end_all(loans: _Loans) -> None:
            with suppress(ScoutfsError):
                await self._end_oldest(ino, loans, None)
            if not found.writers and self._files.get(ino) is loans:
                del self._files[ino]
            self._cache.forget(ino, 1)

        if ino in self._files:
            found = self._cache.remember(ino)
            self._cache.pages.defer(partial(end_all, self._files[ino]))

    def _renew(self, ino: int, blocks: range) -> None:
        if (loans := self._files.get(ino)) is not None and _overlap(loans.ending, blocks):
            loans.ending = range(0)

    async def _end_oldest(self, ino: int, loans: _Loans, limit: int | None) -> None:
        """End loans down to `limit` blocks, or all of them for as long as the file cannot be mapped."""

        def free(batch: WriteBatch, ino: int) -> range | None:
            return free_unwritten(batch, ino, blocks) if loans.ending else None

        found = self._cache.known(ino)
        async with loans.lock:
            for _ in range(len(loans.queue)):
                if loans.total <= (limit or 0) or (limit is None and found.writers):
                    return
                blocks = loans.ending = loans.queue.popleft()
                loans.total -= len(blocks)
                try:
                    # without writers the pages can stay: the next one drops them
                    span = blocks.start * BLOCK_SIZE, blocks.stop * BLOCK_SIZE
                    if not found.writers or await self._cache.pages.write_back(ino, *span):
                        while blocks and (rest := await self._upkeep(free, ino)) is not None:
                            blocks = rest
                finally:
                    loans.add(blocks)
                await trio.lowlevel.checkpoint()


def _blocks(start: int, end: int) -> range:
    return range(start // BLOCK_SIZE, -(-end // BLOCK_SIZE))


def _overlap(one: range, other: range) -> bool:
    return max(one.start, other.start) < min(one.stop, other.stop)
