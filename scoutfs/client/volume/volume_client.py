"""Client side of a read-write volume, which runs operations on items under cluster locks (spec 05 §4, 04 §8, §9).

Everything runs in one trio event loop, except for blocking functions, which run in threads one at a time.  Before it
releases a lock, the node invalidates the kernel's caches, commits its changes or sends them with the lock, and
drops its cached items.
"""

import errno
import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Protocol

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.renewals import NodeEnded
from scoutfs.client.volume.ancestry import KnownParents
from scoutfs.client.volume.attempts import KERNEL_CLOCK, Attempts
from scoutfs.client.volume.growth import Growth
from scoutfs.client.volume.held_locks import Holding, KernelSide, OperationLocks, RevokedLock, is_in_lock_order
from scoutfs.client.volume.ino_pools import INO_MAX, InoPools
from scoutfs.client.volume.inodes import OpenInodes
from scoutfs.client.volume.intent_log import IntentLog
from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded, SearchPaused
from scoutfs.client.volume.last_commit import commit_for_the_last_time
from scoutfs.client.volume.lock_client import Downgrade, Holder
from scoutfs.client.volume.locking import Locking
from scoutfs.client.volume.log_commits import LogCommits
from scoutfs.client.volume.mutex import FetchNeeded, MetadataMutex
from scoutfs.client.volume.notices import Notices
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.parcels import Parcels
from scoutfs.client.volume.quotas import NodeQuotas, RecountNeeded, TotalsNeeded
from scoutfs.client.volume.recounts import Recounts
from scoutfs.client.volume.retry import call, settled
from scoutfs.client.volume.roots import RootsRefresher
from scoutfs.client.volume.space_requests import SpaceRequests
from scoutfs.client.volume.sync_reports import SyncReports
from scoutfs.client.volume.transactions import ServerLink, Transactions
from scoutfs.client.volume.trim import Trim
from scoutfs.client.volume.upkeep import Upkeep
from scoutfs.client.volume.uses import UseQueries
from scoutfs.client.volume.writeback import Writeback
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import ItemChange, WriteBatch, run_operation
from scoutfs.files.errors import NoSpace, NotFound, TooManyLinks, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import key_fields
from scoutfs.files.long_scans import Progress, ScanPaused
from scoutfs.files.namespace.links import Link, links_among
from scoutfs.files.namespace.rename import Kinship, Names
from scoutfs.files.quota import LimitReached
from scoutfs.files.store import (
    QUOTA_LOCK,
    RENAME_LOCK,
    CommitNeeded,
    LockRequest,
    LocksNeeded,
    OperationContext,
    VersionNotOpen,
)
from scoutfs.files.versions import is_open
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.keys import KEY_SIZE, Key, Zone
from scoutfs.format.net import Command, GreetingFlag
from scoutfs.format.payloads import LockMode, NetCount, NetInodeAlloc, OpenInoMapArgs, parse_payload
from scoutfs.format.uses import FileUse
from scoutfs.host.event_loop import next_turn
from scoutfs.host.workers import run_in_thread
from scoutfs.locks.messages import LOCK_SIZE, LockMessage, build_recovered, may_read
from scoutfs.log import DamageLog, Log, RepeatFilter
from scoutfs.metadata.blocks import BlockReader, StaleBlockError
from scoutfs.metadata.fetches import FETCHES_MAX, BlockFetcher
from scoutfs.metadata.forest import super_roots
from scoutfs.metadata.snapshot import ROOTS_SIZE, Snapshot
from scoutfs.metadata.writer import BlockWriter
from scoutfs.network.session import PeerRequest, Response, SessionError
from scoutfs.storage.device import DeviceTooSmall
from scoutfs.storage.volume import Volume

RESCAN_INTERVAL = 1.0
"""Seconds between retries of an operation that needs blocks past the end of the device, as this host sees it."""

LIKELY_LOCKS_MAX = 64
"""Maximum number of operation types for which the most recently needed locks are remembered."""

DELETION_TIMEOUT = 2.0
"""Seconds that an operation that is short of space waits for stalled deletions of unlinked files."""

SYNC_DELETION_TIMEOUT = 5.0
"""Seconds that a sync waits for stalled deletions.

A deletion needs an answer from every node, and a frozen node must not hold up the commit.
"""

PRUNE_TIMEOUT = 0.5
"""Maximum seconds spent on pruning unused inodes before answering another node's request for the open map."""

COMMITTED_MAX = 4096
"""Number of cached committed items above which newer roots are fetched.  Such items slow down range queries."""

_RETRIED = (
    FetchNeeded,
    CommitNeeded,
    NoSpace,
    TotalsNeeded,
    RootsNeeded,
    StaleBlockError,
    LimitReached,
    ScanPaused,
    DeviceTooSmall,
)
"""Exceptions after which an operation waits for something, and then runs again."""


class BackgroundWorker(Protocol):
    """Interface to a node's background tasks; see `scoutfs.client.background.worker`."""

    async def stop(self) -> None:
        """Stop all background tasks and wait for them to finish."""

    async def finish_deletions(self, timeout: float) -> None:
        """Delete the unlinked inodes that no node uses; give up after `timeout` seconds without progress."""


class VolumeClient:
    """A node's read-write access to a volume, combining its cluster locks, item cache and transactions.

    volume: the volume's devices
    client: the node's connection to the server
    log: receives messages for the system log
    use_of: returns how the programs on this node have used a file

    Any wait can be cancelled, and a cancelled operation has changed nothing.  There is no trio checkpoint between the
    end of an operation and the return of its result, or while a lock is being released.
    """

    def __init__(
        self, volume: Volume, client: Client, log: Log, use_of: Callable[[int], FileUse] = lambda _: FileUse()
    ) -> None:
        volume = client.leased(volume)
        self.volume = volume
        self.client = client
        self.is_leased = client.lease.is_valid
        """Function that returns True while the lease is valid.  Without a lease, no lock or cache can be trusted."""
        self.fmt_vers = volume.fmt_vers
        self._locking = Locking(client, self._prepare_downgrade, log)
        self._growth = Growth(client, self._locking)
        self.uses = UseQueries(client, self._locking, use_of)
        self.locks = self._locking.locks
        self.take = self._locking.take
        self.release = self._locking.release
        self.lock_ahead = self._locking.lock_ahead
        self.walks = self._locking.walks
        self.open_inodes = OpenInodes()
        self.notices = Notices(client, self._locking, self.open_inodes)
        self.dropped_inodes = self.open_inodes.dropped
        self.keep_inode = self.open_inodes.add
        self.drop_inode = self.open_inodes.discard
        self.ino_pools = InoPools(self._allocate_inos, self.lock_ahead, time.monotonic)
        self.try_new_ino = self.ino_pools.new
        self._log = log
        self._repeats = RepeatFilter(log)
        self._too_small: dict[Holder, tuple[float, str]] = {}
        """(Start time, reason) for each operation that is waiting for this host to rescan a device, oldest first."""
        reader = BlockReader(volume.meta, volume.fsid, report_damage=DamageLog(log))
        writer = BlockWriter(reader, new_seq)
        self._reader = reader
        self._cache = ItemCache(reader, self.locks.write_seq)
        self._mutex = MetadataMutex(reader)
        self.resize_block_cache = self._mutex.resize_block_cache
        self._fetcher = BlockFetcher(reader)
        self._roots = RootsRefresher(self._cache, self.locks, self._mutex, client.roots)
        asks_for_commits = partial(client.shares, GreetingFlag.COMMITS)
        server = ServerLink(client.ask, client.wait_usable, lambda: client.abandoned, client, asks_for_commits)
        self.upkeep = Upkeep(self._cache, self.fmt_vers)
        may_adopt = partial(client.shares, GreetingFlag.OPEN_VERSIONS)
        self._versions = OpenVersions(self._cache, self.locks.write_seq, may_adopt)
        self.transactions = Transactions(
            volume, writer, self._cache, self._versions, self._mutex, server, log, client.counters
        )
        self.space = SpaceRequests(
            client, self.transactions, lambda blocks: self.ino_pools.wrote(blocks / self.total_data_blocks)
        )
        self.dirty_data = self.transactions.data
        self.reads = self.transactions.reads
        self._writeback = Writeback(self.dirty_data, log)
        self.has_room = self._writeback.has_room
        self.is_full = self._writeback.is_full
        self.intent_log = IntentLog(
            volume, self.transactions, self._cache, self._versions, self._mutex, self._writeback, log
        )
        self._sync_reports = SyncReports(client)
        self.parcels = Parcels(
            self, self._cache, self._mutex, self.transactions, self._log_changes, self._locking.give_back, self.fmt_vers
        )
        self.log_commits = LogCommits(client, self.transactions, has_intent_log=volume.has_intent_log)
        self.quotas = NodeQuotas(time.monotonic)
        self.recounts = Recounts(
            volume, self.transactions, self._mutex, partial(self.finish_deletions, DELETION_TIMEOUT)
        )
        self._likely_locks: dict[Callable[..., Any] | None, tuple[LockRequest, ...]] = {}
        """Locks that each type of operation needed last time."""
        self._moving_directory = trio.Lock()
        """Exclusion between this node's tasks, which the rename lock does not provide."""
        self._attempts = Attempts(
            self.locks, self._cache, self._mutex, self.transactions, self.quotas, client.lease, self.fmt_vers, self
        )
        self.ask = self._attempts.ask
        self.try_ask = self._attempts.try_ask
        self.run = self._attempts.run
        self.try_run = self._attempts.try_run
        self.generation = self._attempts.generation
        self.worker: BackgroundWorker | None = None
        """Background tasks, which are stopped before the node leaves."""
        client.conversation = self

    # -- state -----------------------------------------------------------------------------------------------------

    @property
    def total_meta_blocks(self) -> int:
        """Size of the metadata device in blocks of 64 KiB."""
        return self.volume.meta.size // LARGE_BLOCK_SIZE

    @property
    def total_data_blocks(self) -> int:
        """Size of the data device in blocks of 4 KiB."""
        return self.volume.data.size // BLOCK_SIZE

    @property
    def known_data_blocks(self) -> int:
        """The same without a system call; the device may have grown since."""
        return self.volume.data.known_size // BLOCK_SIZE

    @property
    def waiting_for(self) -> str:
        """Status text with the known reasons why requests are blocked; empty if there are none."""
        oldest_rescan = next((text for _, text in self._too_small.values()), "")
        reasons = [
            self.client.lease_text or self.client.waiting_for,
            self.transactions.waiting_for,
            oldest_rescan,
            self._locking.waiting_for,
        ]
        return "; ".join(reason for reason in reasons if reason)

    @property
    def has_leader(self) -> bool:
        """True if the node is connected to a leader and its lease has not expired."""
        return self.client.connected and not self.client.renewals.is_paused

    def metrics(self) -> dict[str, dict[str, Any]]:
        """Return lock counts, current wait times and cache sizes for `.scoutfs/metrics`."""
        locking = self._locking
        items = self._cache
        return {
            "locks": {
                "held": len(self.locks),
                "grants": locking.grants,
                "revocations": locking.revocations,
                "contended": locking.most_contended(),
            },
            "waits": {"lock_secs": int(locking.waited_for), "transaction_secs": int(self.transactions.waited_for)},
            "caches": {
                **self._reader.cache.metrics(),
                "dirty_data_bytes": self.dirty_data.count * BLOCK_SIZE,
                "dirty_items_bytes": items.dirty_bytes,
                "items": items.committed_count + items.dirty_count,
            },
        }

    def is_free(self, request: LockRequest) -> bool:
        """Return True if the lock can be taken without waiting."""
        return self.is_leased() and self.locks.is_free(request)

    # -- operations ------------------------------------------------------------------------------------------------

    def locked(self, request: LockRequest) -> Holding:
        """Return an async context manager that holds a cluster lock.  The task must not hold any other lock."""
        return Holding(self, request)

    async def ask_locked[Result](
        self, request: LockRequest, question: Callable[..., Result], *arguments: Any
    ) -> Result:
        """Take a lock and run a query under it, waiting as needed.  This is the slow path of `ask`."""
        async with self.locked(request) as held:
            return await held.ask(question, *arguments)

    async def read[Result](self, starts: Sequence[bytes], question: Callable[[ItemCache], Result]) -> Result:
        """Return the result of `question(items)`, which may be retried.  The caller holds the locks in `starts`."""
        fetches_left = FETCHES_MAX
        if self.is_leased():
            try:
                self._roots.check(starts)
                return self._mutex.try_run(question, (self._cache,))
            except FetchNeeded as needed:
                fetches_left = await self._fetcher.fetch(needed.ref, fetches_left)
            except trio.WouldBlock, RootsNeeded, StaleBlockError, SearchPaused:
                pass
        while True:
            await self.client.renewals.wait_valid()
            try:
                async with self._mutex.lock():
                    if not self.is_leased():
                        continue
                    self._roots.check(starts)
                    return await self._mutex.run(lambda: question(self._cache), fetches_left)
            except FetchNeeded as needed:
                fetches_left = await self._fetcher.fetch(needed.ref, fetches_left)
            except (RootsNeeded, StaleBlockError) as error:
                await self._roots.renew(error)
            except SearchPaused:
                await next_turn()

    async def run_locked[Result](self, operation: Callable[..., Result], *a: Any, **k: Any) -> Result:
        """Run an operation, waiting for locks, block reads and commits as needed.  This is the slow path of `run`."""
        return await self.run_under(Holder(), None, lambda batch: operation(batch, *a, **k), operation)

    async def ask_again[Result](self, request: LockRequest, handler: Callable[[], Result]) -> Result:
        """Call a handler whose query lacked a lock or a block, once it has them.  This is the slow path of `try_ask`.

        The wait for one lock holds no other, so that a slow node delays only what needs its own locks.  But once the
        handler has lost a lock that it has waited for, it takes all of them together.
        """
        awaited = {request}
        wanted = [request]
        holder = Holder()
        locks = OperationLocks(holder, None)
        while True:
            try:
                for each in wanted:
                    await self.take(holder, each)
                return await self.read(locks.starts, lambda _: self._attempts.call_under(locks, None, handler))
            except LocksNeeded as needed:
                (request,) = needed.locks
                wanted = sorted(awaited) if request in awaited else [request]
                awaited.add(request)
            finally:
                self.release(holder)

    async def run_again[Result](self, operation: Callable[..., Any], handler: Callable[[], Result]) -> Result:
        """Call a handler whose `operation` could not run, as an operation.  This is the slow path of `try_run`."""
        holder = Holder()
        locks = OperationLocks(holder, None)
        call_under = self._attempts.call_under
        return await self.run_under(holder, None, lambda batch: call_under(locks, batch.context, handler), operation)

    async def run_under[Result](
        self,
        holder: Holder,
        revoked: RevokedLock | None,
        operation: Callable[[WriteBatch], Result],
        kind: Callable[..., Any] | None = None,
    ) -> Result:
        """Run an operation, taking any additional locks that it needs and releasing them afterwards.

        holder: locks that the task already holds; the operation may use them, and they remain held
        revoked: a lock in the middle of a downgrade, which the operation may also use
        kind: identifies the type of operation.  The locks that the last operation of this type needed are taken in
            advance if they are available without waiting.
        """
        kept = len(holder.held)
        wanted: tuple[LockRequest, ...] = ()
        locks = OperationLocks(holder, revoked)
        progress: Progress = {}
        settled = None  # the quota account that was last recounted in full for this operation
        try:
            for request in self._likely_locks.get(kind, ()):
                # If the caller already holds an inode lock, the previous operation's inode locks are irrelevant.
                if kept and request.kind <= holder.held[kept - 1].kind:
                    continue
                if not self.locks.try_take(holder, request):
                    break
            while True:
                missing = [request for request in wanted if not locks.holds(request)]
                if missing and len(holder.held) > kept and not is_in_lock_order(holder.held[-1], missing[0]):
                    self._locking.release_to(holder, kept)
                    missing = [request for request in wanted if not locks.holds(request)]
                for request in missing:
                    await self.take(holder, request)
                try:
                    return await self._attempt(locks, operation, progress)
                except ScanPaused as paused:
                    if not paused.keeps_locks:
                        self._locking.release_to(holder, kept)
                    await next_turn()
                except LocksNeeded as needed:
                    wanted = needed.locks
                    if kind is not None:
                        if len(self._likely_locks) >= LIKELY_LOCKS_MAX:
                            self._likely_locks.clear()
                        self._likely_locks[kind] = wanted
                except LimitReached as reached:
                    if reached.is_certain and reached.account is settled:
                        raise
                    # The recount waits for deletions, which may need one of our locks.  If another node has asked for
                    # that lock, the deletion would queue behind that node, which in turn is waiting for us.
                    self._locking.release_to(holder, kept)
                    settled = reached.account
                    await self.recounts.settle(settled)
                except DeviceTooSmall as error:
                    self._locking.release_to(holder, kept)
                    self._repeats.changed("size", logging.WARNING, f"changes are blocked: {error}")
                    self._too_small.setdefault(holder, (trio.current_time(), str(error)))
                    await trio.sleep(RESCAN_INTERVAL)
        finally:
            self._too_small.pop(holder, None)
            self._locking.release_to(holder, kept)

    def failing_for(self) -> float:
        """Return how many seconds a commit has been failing, or an operation has been waiting for a device rescan."""
        waits = (trio.current_time() - since for since, _ in self._too_small.values())
        return max([self.transactions.failing_for(), *waits])

    async def move_directory[Result](self, names: Names, operation: Callable[[WriteBatch, Kinship], Result]) -> Result:
        """Run a rename that has raised KinshipNeeded, under the rename lock, because a directory changes its parent."""
        async with self._moving_directory:
            parents = KnownParents(self.ask, self.generation)
            # Read the parents in advance, so that other nodes do not wait for it.  Their renames can mislead this walk.
            with suppress(TooManyLinks):
                await parents.kinship(names)
            rename_lock = self.locked(RENAME_LOCK)
            async with rename_lock:
                kinship = await parents.kinship(names)
                return await rename_lock.run(operation, kinship)

    async def new_ino(self, directory: bool, *place: Any) -> int:
        """Return the number for a new inode; see `InoPools.new`."""
        ino: int = await settled(call(self.try_new_ino, directory, *place))
        return ino

    async def _allocate_inos(self, count: int) -> tuple[int, int]:
        """Get new inode numbers from the server, as (first, count).  Raises ScoutfsError (ENOSPC) if none are left."""
        payload = await self.client.ask(Command.ALLOC_INODES, NetCount.build({"count": count}))
        found = parse_payload(NetInodeAlloc, payload, "ALLOC_INODES")
        if not found.nr or found.ino + found.nr > INO_MAX:
            raise ScoutfsError("no inode number is left", errno.ENOSPC)
        return found.ino, found.nr

    async def count_inodes(self) -> int:
        """Return about how many inodes the volume has, including this node's uncommitted ones.  Raises ScoutfsError."""
        committed = (await self.client.statfs()).inode_count
        return committed + self.transactions.created_inodes - self.transactions.committed_inodes

    async def wait_for_room(self) -> None:
        """Wait until there is room for more dirty file data.  Raises ScoutfsError if the node is abandoned."""
        if not self._writeback.has_room():
            await self._writeback.wait_for_room()

    async def sync(self, ino: int | None = None) -> None:
        """Commit all changes made so far, if there are any.

        If `ino` is given, commit only if that inode has uncommitted changes.  Other nodes' changes need no attention,
        because they were durable before this node was granted the inode's lock.
        """
        self._locking.check_alive()
        if ino is None or self._cache.is_inode_dirty(ino):
            await self.transactions.sync()

    async def fsync(self, ino: int) -> None:
        """Make an inode's changes durable, and all earlier ones, like fsync(2).  A record may replace the commit."""
        self._locking.check_alive()
        if self._cache.is_inode_unsynced(ino) and not await self._log_changes():
            await self.sync(ino)

    async def _log_changes(self) -> bool:
        """Make all changes durable with a record of the intent log; return False if that takes a commit."""
        is_logged = await self.intent_log.sync()
        if is_logged:
            self._sync_reports.note()
        return is_logged

    async def sync_data(self, ino: int) -> None:
        """Make a file's data durable, like fdatasync(2).  No commit is needed if it was only overwritten in place."""
        self._locking.check_alive()
        flush_is_enough = self.transactions.is_open and self._versions.is_only_overwritten(ino, self.fmt_vers)
        if flush_is_enough and await self._writeback.sync():
            self._sync_reports.note()
            return
        await self.fsync(ino)

    async def with_durable_version(self, inode: InodeItem) -> InodeItem:
        """Close a file's data version if it is open, commit the file's changes, and return the up-to-date inode.

        `inode` must just have been read.  Raises NotFound.
        """
        if self.parcels.may_be_uncommitted(inode.ino):
            inode = await self.run(self.parcels.adopt, inode.ino)
        if is_open(inode):
            inode = await self.run(self.upkeep.run, self._versions.close, inode.ino)
        await self.sync(inode.ino)
        return inode

    async def close_idle_versions(self, *, every: bool = False) -> None:
        """Close the open data versions of files that were not overwritten since the last call.

        If `every` is True, close all open data versions.
        """
        for ino in self._versions.idle(every=every):
            with suppress(NotFound):
                await self.run(self.upkeep.run, self._versions.close, ino)
            self._versions.forget(ino)
            await trio.lowlevel.checkpoint()

    async def finish_deletions(self, timeout: float = SYNC_DELETION_TIMEOUT) -> None:
        """Delete all inodes that have been unlinked so far and that no node uses.  Does not commit.

        timeout: seconds without progress after which the remaining inodes are left to the background task
        """
        if self.worker is not None:
            await self.worker.finish_deletions(timeout)

    def unsynced_inodes(self) -> set[int]:
        """Return the inodes whose changes by programs, as opposed to mere upkeep, a fence would discard."""
        inos = {key_fields(key)[1] for key in self._cache.unsynced_items().keys if key[0] == Zone.FS}
        return set(filter(self.upkeep.has_other_changes, inos))

    def unsynced_links(self) -> list[Link]:
        """Return the new directory entries that a fence would discard."""
        changed = self._cache.unsynced_items()
        return list(links_among(zip(changed.keys, changed.values)))

    def has_unsynced_quota_rules(self) -> bool:
        """Return True if a fence would discard changes of the quota rules, which `unsynced_inodes` does not cover."""
        return any(key[0] == Zone.QUOTA for key in self._cache.unsynced_items().keys)

    async def commit(self) -> None:
        """Commit even if nothing has changed.  An old open transaction holds back the index listings of all nodes."""
        await self.transactions.commit()

    async def trim(self, first: int, end: int, least: int) -> int:
        """Finish pending deletions, discard free data blocks, and return the number of blocks discarded.

        See `Trim` for the arguments.  Raises Unsupported if the server cannot trim, DeviceError, or ScoutfsError.
        """
        await self.finish_deletions()
        trim = Trim(self.client, self.volume.data, first, end, least)
        try:
            await self.transactions.trim(trim)
        except Unsupported as error:
            self._log(logging.WARNING, f"fstrim: {error}")  # fstrim(8) itself only shows the errno
            raise
        return trim.blocks

    async def _attempt[Result](
        self, locks: OperationLocks, operation: Callable[[WriteBatch], Result], progress: Progress
    ) -> Result:
        """Retry an operation until it succeeds or needs different locks.

        The locks remain held while the operation waits, because other nodes could otherwise starve it.
        """
        received = None  # value of `received_data_blocks` when the operation last ran out of space
        fetches_left = FETCHES_MAX
        while True:
            await self.transactions.wait_open()
            if self._attempts.is_leaving:
                raise ScoutfsError("the volume is being unmounted", errno.ESHUTDOWN)
            await self.client.renewals.wait_valid()
            try:
                async with self._mutex.lock():
                    transaction = self.transactions.current
                    if (
                        self._attempts.is_leaving
                        or not (self.is_leased() and self.transactions.is_open)
                        or transaction is None
                    ):
                        continue
                    if self._attempts.has_room(transaction):
                        self._roots.check(locks.starts)
                        context = OperationContext(
                            self._cache, locks, transaction, transaction.space, self.quotas, self.fmt_vers, progress
                        )
                        now = time.clock_gettime_ns(KERNEL_CLOCK)
                        return await self._run_once(partial(run_operation, context, now, operation), fetches_left)
                await self.transactions.commit()
            except FetchNeeded as needed:
                fetches_left = await self._fetcher.fetch(needed.ref, fetches_left)
            except VersionNotOpen as needed:
                seq = await self._attempt(locks, partial(self._versions.open, needed=needed), {})
                self._versions.opened(needed.ino, seq)
            except CommitNeeded:
                await self.transactions.commit()
            except NoSpace:
                # Give up only if the last commit brought no new blocks.  If it did, other operations got them first.
                if received == self.transactions.received_data_blocks:
                    raise
                received = self.transactions.received_data_blocks
                await self._reclaim_space()
            except RecountNeeded as needed:
                await self.recounts.refresh(needed.account)
            except TotalsNeeded:
                await self._read_totals()
            except (RootsNeeded, StaleBlockError) as error:
                await self._roots.renew(error)

    async def _run_once[Result](self, function: Callable[[], Result], fetches_left: int) -> Result:
        """Make one attempt at an operation.  The caller must hold the mutex."""
        try:
            return await self._mutex.run(function, fetches_left)
        except _RETRIED as reason:
            # The caller waits while it handles this exception, whose frames would keep the data of a write in memory.
            reason.__context__ = None
            raise reason.with_traceback(None) from None

    async def _reclaim_space(self) -> None:
        """Wait for the deletion of unlinked files, and commit, so that their blocks can be allocated again."""
        # Only a later merge frees metadata, and until then deletions are too slow to wait for with locks held.
        if not self.transactions.is_out_of_metadata:
            await self.finish_deletions(DELETION_TIMEOUT)
        await self.transactions.commit()

    # -- inodes in use ---------------------------------------------------------------------------------------------

    @property
    def kernel(self) -> KernelSide:
        """Interface to the kernel's caches, which are invalidated when a lock is revoked."""
        return self._locking.kernel

    def serve_kernel(self, kernel: KernelSide) -> None:
        """Register the kernel's caches, so that they are notified of revoked locks and changed items."""
        self._locking.kernel = kernel
        self._cache.report_changes = kernel.items_changed

    def watch_items(self, watcher: Callable[[ItemCache, list[ItemChange]], None] | None) -> None:
        """Report changed items to `watcher` too, in place of any earlier one.  It runs under the item mutex."""
        report = self.kernel.items_changed

        def report_to_both(changes: list[ItemChange]) -> None:
            report(changes)
            assert watcher is not None
            watcher(self._cache, changes)

        self._cache.report_changes = report if watcher is None else report_to_both

    async def announce_growth(self, sizes: Mapping[int, int]) -> set[int]:
        """Send new file sizes to the other nodes, and wait until they are applied.

        Returns the inodes that are open on other nodes.

        If the server does not support GROWTH, all the files are assumed to be open.  Raises NodeEnded.
        """
        return await self._growth.announce(sizes)

    # -- start and end ---------------------------------------------------------------------------------------------

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the tasks for locks, commits and writes until cancelled.  `Client.run` must run concurrently."""
        async with trio.open_nursery() as nursery:
            self._locking.background = nursery
            nursery.start_soon(self.transactions.run)
            nursery.start_soon(self._writeback.run)
            nursery.start_soon(self.intent_log.run)
            nursery.start_soon(self._sync_reports.run)
            nursery.start_soon(self.log_commits.run)
            nursery.start_soon(self.space.run)
            nursery.start_soon(self.space.return_freed)
            task_status.started()
            await trio.sleep_forever()  # a node whose farewell is delayed must still be able to release locks

    async def leave(self, report_delay: Callable[[str], None]) -> None:
        """Commit the remaining changes and leave the cluster (see `Client.farewell`).  Later changes are rejected."""
        if self.worker is not None:
            await self.worker.stop()
        self._attempts.is_leaving = True
        if self.client.server is not None or self.transactions.current is not None:
            await commit_for_the_last_time(self.transactions, self.client, report_delay)
        else:
            await self.transactions.stop()  # the farewell must not overtake the request for the first transaction
        self._writeback.stop(NodeEnded("the node is leaving"))
        await self.client.farewell(report_delay)

    # -- helpers ---------------------------------------------------------------------------------------------------

    async def _prepare_downgrade(self, downgrade: Downgrade, allows_parcel: Callable[[], bool]) -> bytes:
        """Invalidate the kernel's caches, commit, and drop cached items before a lock is downgraded.

        Returns the parcel that replaces the commit, or b"".  Raises ScoutfsError if the node is abandoned.
        """
        start = downgrade.start
        if start[0] == Zone.FS:
            await self._locking.kernel.give_up(RevokedLock(self, downgrade))
            may_pack = self._cache.is_dirty(start) and allows_parcel()
            if may_pack and (parcel := await self.parcels.pack(downgrade, allows_parcel)):
                return parcel
        elif start == RENAME_LOCK.start and self.volume.has_intent_log:
            await self.transactions.sync()  # the next holder's check for a loop must not rest on a parcel
        while self._cache.is_dirty(start):
            self.client.counters.add("lock_invalidate_sync")
            await self.transactions.commit()
        answer = self.parcels.without_changes(start)
        if not may_read(downgrade.new_mode):
            if start == QUOTA_LOCK.start:
                self.quotas.forget()
            async with self._mutex.lock():
                self.parcels.forget(start)
            self.client.counters.add("item_invalidate")
        return answer

    async def forget_committed(self) -> None:
        """Fetch newer roots if many committed items are cached, so that the cache can drop them.

        New lock grants have the same effect, but a node without contention receives no new grants.  Raises
        ScoutfsError.
        """
        if self._cache.committed_count > COMMITTED_MAX:
            await self._roots.renew(RootsNeeded())

    async def _read_totals(self) -> None:
        await self.log_commits.wait()  # a log that cannot be replayed must not stop all writes under a rule
        roots = await run_in_thread(super_roots, self.volume)
        self.quotas.install(Snapshot(self._reader, roots))

    # -- messages from the server ----------------------------------------------------------------------------------

    def server_changed(self) -> None:
        """Handle a failover, after a new server has accepted this node."""
        self._locking.server_changed()
        self.space.server_changed()

    def asked(self, request: PeerRequest) -> bytes | None:
        """Handle a request from the server; return the response, or None if it is sent later.  Raises FormatError."""
        if request.command is Command.LOCK:
            self._locking.invalidate(request, LockMessage.parse(request.payload[:LOCK_SIZE]))
            return None
        if request.command is Command.LOCK_RECOVER:
            if len(request.payload) != KEY_SIZE:
                raise SessionError(f"LOCK_RECOVER with {len(request.payload)} bytes of payload")
            self.client.counters.add("lock_recover_request")
            if not self.parcels.owes_commit:
                return self._held_locks(request)
            assert self._locking.background is not None
            self._locking.background.start_soon(self._commit_and_report_locks, request)
            return None
        if request.command is Command.OPEN_INO_MAP:
            args = parse_payload(OpenInoMapArgs, request.payload, "OPEN_INO_MAP")
            assert self._locking.background is not None
            self._locking.background.start_soon(self._answer_open_inodes, request, args.group_nr, args.req_id)
            return None
        if request.command is Command.GROWTH:
            self._growth.asked(request)
            return None
        if request.command is Command.NOTICE:
            self.notices.asked(request)
            return None
        if request.command is Command.USES:
            return self.uses.answer(request.payload)
        if request.command is Command.GRANT_SPACE:
            self.space.told(request.payload)
            return b""
        if request.command is Command.SYNC_LOG_TREES and not request.payload:
            self.transactions.want_commit()
            return b""
        raise SessionError(f"{request.command.name} is not a request for clients")

    def _held_locks(self, request: PeerRequest) -> bytes:
        """Return the response to LOCK_RECOVER.  It marks the locks under which this node reads from a parcel."""
        marked = self.parcels.read_only if self.client.shares(GreetingFlag.PARCELS) else ()
        held = self.locks.held_from(Key.parse(request.payload).sort_bytes)
        return build_recovered([lock._replace(old_mode=LockMode.NULL) if lock.key in marked else lock for lock in held])

    async def _commit_and_report_locks(self, request: PeerRequest) -> None:
        """Answer LOCK_RECOVER after a commit, because the new server does not have this node's parcels."""
        with suppress(ScoutfsError):  # the node is abandoned
            await self.transactions.commit()
            self.client.answer(request, self._held_locks(request))

    async def _answer_open_inodes(self, request: PeerRequest, group: int, req_id: int) -> None:
        """Answer an open map request with the inodes of `group` that this node uses.

        Inodes that the kernel merely caches are pruned first.
        """
        with trio.move_on_after(PRUNE_TIMEOUT):
            await self.kernel.deletion_wanted(group)
        self.client.answer(request, self.open_inodes.answer(group, req_id))

    def abandoned(self) -> None:
        """Handle a fence or a forced unmount by failing all tasks that are waiting for locks or commits."""
        error = NodeEnded(self.client.lease.ended)
        self.transactions.fail(error)
        self._writeback.stop(error)
        self.intent_log.stop()
        self._locking.abandon()

    def answered(self, response: Response) -> None:
        """Process the server's response to a lock request.  Raises FormatError if it is invalid."""
        if response.error:
            raise SessionError(f"LOCK was answered with {response.error.name}")
        payload, roots_end = response.payload, LOCK_SIZE + ROOTS_SIZE
        lock, roots = LockMessage.parse(payload[:LOCK_SIZE]), payload[LOCK_SIZE:roots_end]
        if roots and len(roots) != ROOTS_SIZE:
            raise SessionError(f"a grant with {len(payload)} bytes of payload")
        self.parcels.granted(lock, payload[roots_end:])
        self._locking.granted(lock)
        if roots:
            self._roots.given(roots)


def new_seq() -> int:
    """Return a random `seq` for a new version of a block."""
    return secrets.randbits(64)
