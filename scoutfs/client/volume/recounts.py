"""Recounts of the usage under a limit, from the committed trees and without cluster locks (spec 08 §5)."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from weakref import WeakKeyDictionary

import trio

from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.transactions import Transactions
from scoutfs.files.errors import DamagedItem
from scoutfs.files.quota_ledger import Account, QuotaOwner, Usage
from scoutfs.files.quota_usage import read_backlog, read_total
from scoutfs.host.workers import is_cancelled, offload
from scoutfs.metadata.blocks import BlockReader, StaleBlockError
from scoutfs.metadata.forest import Forest, super_roots
from scoutfs.metadata.snapshot import Snapshot
from scoutfs.storage.volume import Volume

SPANS_MAX = 128
"""Number of spans that a routine recount reads.  The others may count twice until it is their turn."""
CACHE_BYTES = 4 << 20
"""Size of the cache for the metadata blocks of one recount."""


class Recounts:
    """Recounts of one node.  The methods raise ScoutfsError.

    finish_deletions: deletes the unlinked files that no node uses
    """

    def __init__(
        self,
        volume: Volume,
        transactions: Transactions,
        mutex: MetadataMutex,
        finish_deletions: Callable[[], Awaitable[None]],
    ) -> None:
        self._volume = volume
        self._transactions = transactions
        self._mutex = mutex
        self._finish_deletions = finish_deletions
        self._turns = defaultdict[QuotaOwner, trio.Lock](trio.Lock)
        """Lock for each owner, so that no owner waits for the files of another."""
        self._settled_at = WeakKeyDictionary[Account, float]()
        """Monotonic time at which the last full recount began; tasks that have waited for it share its result."""

    async def commit(self, account: Account) -> None:
        """Commit everything that this node has added to an account or freed, so that a recount sees it."""
        await self._finish_deletions()
        await (self._transactions.commit() if account.has_changes else self._transactions.sync())

    async def refresh(self, account: Account) -> None:
        """Make a routine recount of an account, unless another task is faster."""
        stale_at = account.counted_at
        async with self._turns[account.owner]:
            if account.counted_at == stale_at:
                await self._recount(account, SPANS_MAX)

    async def settle(self, account: Account) -> None:
        """Commit, and recount all of an account: it then has the exact usage."""
        await self.commit(account)
        committed_at = time.monotonic()
        async with self._turns[account.owner]:
            if self._settled_at.get(account, committed_at) <= committed_at:
                begun_at = time.monotonic()
                await self._recount(account, None)
                self._settled_at[account] = begun_at

    async def _recount(self, account: Account, spans_max: int | None) -> None:
        open_seq = (await self._transactions.wait_open()).seq
        # an operation may be running in a thread
        async with self._mutex.lock():
            spans = account.spans(open_seq)[:spans_max]
        total, backlogs = await offload(_count, self._volume, account.owner, spans)
        async with self._mutex.lock():
            account.recounted(time.monotonic(), open_seq, total, backlogs)


def _count(volume: Volume, owner: QuotaOwner, spans: Sequence[int]) -> tuple[Usage, dict[int, Usage | None]]:
    """Return the total of an owner, and the backlog of as many spans as can be read from the same snapshot.  Blocks."""

    def count(snapshot: Snapshot) -> tuple[Usage, dict[int, Usage | None]]:
        total = read_total(snapshot, owner)
        backlogs: dict[int, Usage | None] = {}
        try:
            for span in spans:
                if is_cancelled():
                    break
                # a damaged neighbour must not stop the owner's writes
                with suppress(DamagedItem):
                    backlogs[span] = read_backlog(snapshot, owner, span)
        except StaleBlockError:
            # on a busy volume, a long recount that started again each time might never end
            if len(backlogs) < SPANS_MAX:
                raise
        return total, backlogs

    reader = BlockReader(volume.meta, volume.fsid, cache_bytes=CACHE_BYTES)
    return Forest(reader, lambda: super_roots(volume)).run(count)
