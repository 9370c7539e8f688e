"""Recounting of quota usage from the committed trees, without taking cluster locks (spec 08 §5)."""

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
"""Maximum number of spans (ranges of inode numbers) that a routine recount reads.

Usage in the remaining spans may be counted twice until a later recount reads them.
"""
CACHE_BYTES = 4 << 20
"""Size in bytes of the metadata block cache that one recount uses."""


class Recounts:
    """Service that recounts the usage of a node's quota accounts.  All methods may raise ScoutfsError.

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
        """One lock per owner, so that recounting one owner's files never delays another owner."""
        self._settled_at = WeakKeyDictionary[Account, float]()
        """Monotonic start time of each account's last full recount.

        A task that committed before this time reuses the result instead of recounting.
        """

    async def commit(self, account: Account) -> None:
        """Commit this node's changes to the usage of an account, so that a recount sees them."""
        await self._finish_deletions()
        if account.has_changes:
            await self._transactions.commit()
        else:
            await self._transactions.sync()

    async def refresh(self, account: Account) -> None:
        """Run a routine, partial recount of an account, unless another task has just done so."""
        stale_at = account.counted_at
        async with self._turns[account.owner]:
            if account.counted_at == stale_at:
                await self._recount(account, SPANS_MAX)

    async def settle(self, account: Account) -> None:
        """Commit, and then recount an account in full, so that its usage is exact."""
        await self.commit(account)
        committed_at = time.monotonic()
        async with self._turns[account.owner]:
            if self._settled_at.get(account, committed_at) <= committed_at:
                begun_at = time.monotonic()
                await self._recount(account, None)
                self._settled_at[account] = begun_at

    async def _recount(self, account: Account, spans_max: int | None) -> None:
        open_seq = (await self._transactions.wait_open()).seq
        # Take the mutex, because an operation in another thread may be changing the account.
        async with self._mutex.lock():
            spans = account.spans(open_seq)[:spans_max]
        total, backlogs = await offload(_count, self._volume, account.owner, spans)
        async with self._mutex.lock():
            account.recounted(time.monotonic(), open_seq, total, backlogs)


def _count(volume: Volume, owner: QuotaOwner, spans: Sequence[int]) -> tuple[Usage, dict[int, Usage | None]]:
    """Read an owner's quota usage from one snapshot.  Does blocking I/O.

    Returns the owner's total, and a map from each span of inodes to the usage that the total lacks for it (see
    `read_backlog`).  The map omits spans that are corrupt, or that were not reached before the snapshot became stale or
    the task was cancelled.
    """

    def count(snapshot: Snapshot) -> tuple[Usage, dict[int, Usage | None]]:
        total = read_total(snapshot, owner)
        backlogs: dict[int, Usage | None] = {}
        try:
            for span in spans:
                if is_cancelled():
                    break
                # A corrupt inode that happens to be in the same span must not block this owner's writes.
                with suppress(DamagedItem):
                    backlogs[span] = read_backlog(snapshot, owner, span)
        except StaleBlockError:
            # Keep a large partial result: on a busy volume, a long recount that always restarted might never finish.
            if len(backlogs) < SPANS_MAX:
                raise
        return total, backlogs

    reader = BlockReader(volume.meta, volume.fsid, cache_bytes=CACHE_BYTES)
    return Forest(reader, lambda: super_roots(volume)).run(count)
