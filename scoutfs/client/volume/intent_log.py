"""A node's intent log, which makes the changes of the open transaction durable without a commit (spec 07 §13)."""

import logging
from collections.abc import Sequence

import trio

from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.transaction import NodeTransaction
from scoutfs.client.volume.transactions import Transactions
from scoutfs.client.volume.writeback import SharedSync, Writeback
from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE
from scoutfs.format.checksum import Buffer
from scoutfs.format.intent_log import LogArea, build_pages
from scoutfs.locks.logged import RecentLocks
from scoutfs.log import Log, RepeatFilter
from scoutfs.storage.transfers import Transfers
from scoutfs.storage.volume import Volume

ITEMS_MAX = 1024
"""Maximum number of items in a record.  With more, a commit is about as fast, and leaves the log empty."""


class _OpenLog:
    """The log of one transaction."""

    def __init__(self, transaction: NodeTransaction, area: LogArea) -> None:
        self.transaction = transaction
        self.area = area
        self.locks = RecentLocks()
        self.records = 0
        """Number of records on stable storage."""
        self.position = 0
        """Page at which the next record starts."""
        self.has_gap = False
        """True from when changes are taken for a record until it is on stable storage, and so forever after a failure.

        Each record builds on all earlier ones, so none may be written while this is True.
        """


class IntentLog:
    """Task that writes records for the callers of `sync`, one record at a time.

    volume: the devices, with their I/O guarded by the node's lease
    """

    def __init__(
        self,
        volume: Volume,
        transactions: Transactions,
        cache: ItemCache,
        versions: OpenVersions,
        mutex: MetadataMutex,
        writeback: Writeback,
        log: Log,
    ) -> None:
        self.records = 0
        """Number of records that this node has written."""
        self._volume = volume
        self._transactions = transactions
        self._cache = cache
        self._versions = versions
        self._mutex = mutex
        self._writeback = writeback
        self._failures = RepeatFilter(log)
        self._failure = ""
        self._transfers = Transfers(volume.meta)
        self._open: _OpenLog | None = None
        self._scope = trio.CancelScope()
        self._current = SharedSync()
        """Callers for which a record is being written."""
        self._next = SharedSync()
        """Callers that have arrived since."""

    @property
    def problem(self) -> str:
        """The reason why the open transaction cannot use its log, with a remedy; empty if it can, or needs none."""
        transaction = self._transactions.current
        if transaction is None or not self._volume.has_intent_log:
            return ""
        if not transaction.log_blocks:
            return "there is too little free metadata for this many nodes: delete files, or unmount some nodes"
        if self._failure:
            return f"its last record failed ({self._failure}): check this host's storage; the next fsync tries again"
        return ""

    async def sync(self) -> bool:
        """Make all changes so far durable.  Returns False if the caller has to fall back to a commit."""
        if not self._volume.has_intent_log or self._scope.cancel_called:
            return False
        sync = self._next
        sync.wanted.set()
        await sync.ended.wait()
        return sync.has_succeeded

    def stop(self) -> None:
        """Stop writing records, and wake the callers of `sync` even if a write hangs."""
        self._scope.cancel()
        self._current.ended.set()
        self._next.ended.set()

    async def run(self) -> None:
        """Write records until cancelled or stopped.  Returns only when none of its writes is in flight."""
        with self._scope:
            while True:
                await self._next.wanted.wait()
                sync = self._current = self._next
                self._next = SharedSync()
                try:
                    sync.has_succeeded = await self._log_changes()
                except ScoutfsError as error:
                    await trio.lowlevel.checkpoint_if_cancelled()  # after `stop`, I/O is expected to fail
                    self._failure = str(error)
                    self._failures.once("log", logging.WARNING, f"committing, because the intent log failed: {error}")
                finally:
                    sync.ended.set()

    async def _log_changes(self) -> bool:
        """Write the file data, and then a record; return False if that takes a commit.  Raises ScoutfsError."""
        data = self._transactions.data
        async with self._mutex.lock():
            log = await self._usable_log()
            record = None if log is None else log.transaction.take_record(self._cache, ITEMS_MAX)
            if log is None or record is None:
                return False
            if not record.items.keys:
                return True
            log.has_gap = True
            self._versions.logged(record.items.keys, self._volume.fmt_vers)
            record = record._replace(items=self._versions.for_record(record.items, self._volume.fmt_vers))
            times_dropped = data.times_dropped
        # Operations continue from here on.  If one frees a block before its data is on stable storage, that data is
        # never written, and after a replay the file would show the data of the block's previous owner.
        pages = build_pages(log.area, log.position, log.records, log.locks.add(log.records, record))
        if pages is None or not await self._writeback.sync() or data.times_dropped != times_dropped:
            return False
        return await self._append(log, pages)

    async def _usable_log(self) -> _OpenLog | None:
        """Return the log of the open transaction, or None if it takes no records.  The caller holds the mutex."""
        transaction = self._transactions.current
        if transaction is None or not self._transactions.is_open:
            return None
        if self._open is None or self._open.transaction is not transaction:
            self._open = _OpenLog(transaction, await self._mutex.run(transaction.find_log))
        return None if self._open.has_gap else self._open

    async def _append(self, log: _OpenLog, pages: list[bytes]) -> bool:
        """Write the pages of a record to stable storage; return True if a replay is certain to find them."""
        transactions = self._transactions
        async with transactions.logging:
            if transactions.current is not log.transaction or not transactions.is_open:
                return False  # after the commit, the blocks of the log may belong to another node
            await self._transfers.write(_extents(log.area, log.position, pages), durable=True)
        # A server reads the log only after the lease has expired.
        lease = self._volume.meta.lease
        if lease is not None and not lease.is_valid():
            return False
        log.position += len(pages)
        log.records += 1
        log.has_gap = False
        self.records += 1
        self._failure = ""
        self._failures.clear("log")
        async with self._mutex.lock():
            self._cache.record_written()
        return True


def _extents(area: LogArea, position: int, pages: list[bytes]) -> Sequence[tuple[int, Sequence[Buffer]]]:
    """Return (byte offset, pages) for each run of the pages that is contiguous on the device."""
    extents: list[tuple[int, list[bytes]]] = []
    end = None
    for index, page in enumerate(pages):
        offset = area.page_nr(position + index) * SMALL_BLOCK_SIZE
        if offset != end:
            extents.append((offset, []))
        extents[-1][1].append(page)
        end = offset + SMALL_BLOCK_SIZE
    return extents
