"""Client side of a mounted volume: runs operations on items under cluster locks (spec 05 §4, 04 §8, §9).

Everything runs in one trio event loop; blocking functions run in threads, one at a time.  To release a lock, the mount
invalidates the kernel's caches, commits its changes, drops its cached items, and then answers the server.
"""

from __future__ import annotations

import errno
import logging
import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, ParamSpec, Protocol, TypeVar

import trio

from scoutfs.client.connection.client import Client
from scoutfs.client.connection.renewals import MountEnded
from scoutfs.client.volume.attempts import KERNEL_CLOCK, Attempts
from scoutfs.client.volume.growth import Growth
from scoutfs.client.volume.held_locks import (
    Holding,
    KernelSide,
    NoKernel,
    OperationLocks,
    RevokedLock,
)
from scoutfs.client.volume.ino_pools import BATCH, INO_MAX, InoPools
from scoutfs.client.volume.inodes import OpenInodes
from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded
from scoutfs.client.volume.last_commit import commit_for_the_last_time
from scoutfs.client.volume.lock_client import Downgrade, Holder
from scoutfs.client.volume.locking import Locking
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.quotas import MountQuotas, RecountNeeded, TotalsNeeded
from scoutfs.client.volume.recounts import Recounts
from scoutfs.client.volume.roots import RootsRefresher
from scoutfs.client.volume.transactions import ServerLink, Transactions
from scoutfs.client.volume.trim import Trim
from scoutfs.client.volume.upkeep import Upkeep
from scoutfs.client.volume.writeback import Writeback
from scoutfs.errors import ScoutfsError
from scoutfs.files.batch import WriteBatch, run_operation
from scoutfs.files.errors import NoSpace, NotFound, Unsupported
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.inode_item import InodeItem
from scoutfs.files.items import key_fields
from scoutfs.files.namespace.links import Link, links_among, parent
from scoutfs.files.namespace.rename import Kinship, Names, Whiteout, find_kinship, rename
from scoutfs.files.quota import LimitReached
from scoutfs.files.store import (
    QUOTA_LOCK,
    RENAME_LOCK,
    CommitNeeded,
    LockRequest,
    LocksNeeded,
    OperationContext,
    VersionNotOpen,
    inode_request,
)
from scoutfs.files.versions import is_open
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.keys import KEY_SIZE, Key, Zone
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode, NetCount, NetInodeAlloc, OpenInoMapArgs, parse_payload
from scoutfs.host.workers import run_in_thread
from scoutfs.locks.messages import LockMessage, build_recovered, may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.log import DamageLog, Log, RepeatFilter
from scoutfs.metadata.blocks import BlockReader, StaleBlockError
from scoutfs.metadata.forest import super_roots
from scoutfs.metadata.snapshot import Snapshot
from scoutfs.metadata.writer import BlockWriter
from scoutfs.network.session import PeerRequest, Response, SessionError
from scoutfs.storage.device import DeviceTooSmall
from scoutfs.storage.volume import Volume

P = ParamSpec("P")
Result = TypeVar("Result")

RESCAN_INTERVAL = 1.0
"""Seconds between two attempts of an operation that needs blocks beyond the end of a device."""

LIKELY_LOCKS_MAX = 64
"""Number of operation types whose last locks are remembered."""

DELETION_TIMEOUT = 2.0
"""Seconds for which an operation that needs space waits for deletions of unlinked files that make no progress."""

SYNC_DELETION_TIMEOUT = 5.0
"""The same for a sync: a deletion needs an answer from every mount, and a paused one must not prevent the commit."""

PRUNE_TIMEOUT = 0.5
"""Seconds for which the pruning of inodes may delay the answer to a mount that has to delete them."""

COMMITTED_MAX = 4096
"""Number of cached committed items at which newer roots are fetched: these items slow down range queries."""

CACHE_BYTES = 24 << 20
"""Size of the cache for metadata blocks."""


class BackgroundWorker(Protocol):
    """Background worker of a mount."""

    async def stop(self) -> None:
        """Stop all tasks and wait until they have ended."""

    async def finish_deletions(self, timeout: float) -> None:
        """Delete the unlinked inodes that no mount uses; give up after `timeout` seconds without progress."""


class VolumeClient:
    """Volume of one mount.

    volume: devices of the volume
    client: connection of the mount to the servers
    log: receives messages for the system log
    cache_bytes: size of the cache for metadata blocks

    Waits can be cancelled; a cancelled operation has changed nothing.  There is no checkpoint between the end of an
    operation and the return of its result, and none in the release of a lock.
    """

    def __init__(self, volume: Volume, client: Client, log: Log, *, cache_bytes: int = CACHE_BYTES) -> None:
        volume = client.leased(volume)
        self.volume, self.client = volume, client
        self.is_leased = client.lease.is_valid
        """Returns True while the locks of the mount count; nothing is answered from a cache without that."""
        self.fmt_vers = volume.fmt_vers
        self._locking = Locking(client, self._prepare_downgrade, log)
        self._growth = Growth(client, self._locking)
        self.locks = self._locking.locks
        self.take, self.release = self._locking.take, self._locking.release
        self.open_inodes, self.ino_pools = OpenInodes(), InoPools(self._allocate_inos, time.monotonic)
        self.dropped_inodes, self.new_ino = self.open_inodes.dropped, self.ino_pools.new
        self.keep_inode, self.drop_inode = self.open_inodes.add, self.open_inodes.discard
        self._log, self._repeats = log, RepeatFilter(log)
        self._too_small: dict[Holder, tuple[float, str]] = {}
        """Start and reason of the wait of each operation that needs a rescan, the oldest first."""
        reader = BlockReader(volume.meta, volume.fsid, cache_bytes=cache_bytes)
        reader.report_damage = DamageLog(log)
        writer = BlockWriter(reader, new_seq)
        self._reader = reader
        self._cache = ItemCache(reader, self.locks.write_seq)
        self._mutex = MetadataMutex(reader)
        self._roots = RootsRefresher(self._cache, self.locks, self._mutex, client.roots)
        server = ServerLink(client.ask, client.wait_usable, lambda: client.abandoned, client)
        self.upkeep = Upkeep(self._cache, self.fmt_vers)
        self._versions = OpenVersions(self._cache, self.locks.write_seq)
        self.transactions = Transactions(
            volume, writer, self._cache, self._versions, self._mutex, server, log, client.counters
        )
        self.dirty_data, self.reads = self.transactions.data, self.transactions.reads
        self._writeback = Writeback(self.dirty_data, log)
        self.quotas = MountQuotas(time.monotonic)
        self.recounts = Recounts(
            volume, self.transactions, self._mutex, partial(self.finish_deletions, DELETION_TIMEOUT)
        )
        self._likely_locks: dict[Callable[..., Any] | None, tuple[LockRequest, ...]] = {}
        self._attempts = attempts = Attempts(
            self.locks, self._cache, self._mutex, self.transactions, self.quotas, client.lease, self.fmt_vers, self
        )
        self.ask, self.run, self.try_run = attempts.ask, attempts.run, attempts.try_run
        self.generation = attempts.generation
        self.worker: BackgroundWorker | None = None
        """Background worker; stopped before the mount leaves."""
        client.conversation = self
        client.failing_for = self._failing_for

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
    def waiting_for(self) -> str:
        """Reasons why requests are blocked, as far as they are known; empty if there are none."""
        waiting = [self.client.lease_text or self.client.waiting_for, self.transactions.waiting_for]
        waiting += [*[text for _, text in self._too_small.values()][:1], self._locking.waiting_for]
        return "; ".join(text for text in waiting if text)

    @property
    def has_leader(self) -> bool:
        """True if the node is connected to a leader, and its lease has not run out."""
        return self.client.connected and not self.client.renewals.is_paused

    def metrics(self) -> dict[str, dict[str, int]]:
        """Return the numbers of locks, the present waits and the sizes of the caches for `.scoutfs/metrics`."""
        locking, items = self._locking, self._cache
        return {
            "locks": {"held": len(self.locks), "grants": locking.grants, "revocations": locking.revocations},
            "waits": {"lock_secs": int(locking.waited_for), "transaction_secs": int(self.transactions.waited_for)},
            "caches": {
                "metadata_blocks_bytes": self._reader.used_bytes,
                "dirty_data_bytes": self.dirty_data.count * BLOCK_SIZE,
                "dirty_items_bytes": items.dirty_bytes,
                "items": items.committed_count + items.dirty_count,
            },
        }

    def is_free(self, request: LockRequest) -> bool:
        """Return True if the lock can be taken without waiting."""
        return self.is_leased() and self.locks.is_free(request)

    def is_wanted(self, start: bytes) -> bool:
        """Return True if a task waits for the lock with the name `start`."""
        return self.locks.is_wanted(start)

    # -- operations ------------------------------------------------------------------------------------------------

    def locked(self, request: LockRequest) -> Holding:
        """Hold a lock for the time of an `async with`; the task must hold no other lock."""
        return Holding(self, request)

    async def ask_locked(self, request: LockRequest, question: Callable[..., Result], *arguments: Any) -> Result:
        """Make the second attempt of `ask`."""
        async with self.locked(request) as held:
            return await held.ask(question, *arguments)

    async def read(self, starts: Sequence[bytes], question: Callable[[ItemCache], Result]) -> Result:
        """Return the result of `question(items)` under locks that are held; `question` may be called more than once."""
        if self.is_leased():
            try:
                self._roots.check(starts)
                return self._mutex.try_run(question, (self._cache,))
            except (trio.WouldBlock, RootsNeeded, StaleBlockError):
                pass
        while True:
            await self.client.renewals.wait_valid()
            try:
                async with self._mutex.lock():
                    if not self.is_leased():
                        continue
                    self._roots.check(starts)
                    return await self._mutex.run(lambda: question(self._cache))
            except (RootsNeeded, StaleBlockError) as error:
                await self._roots.renew(error)

    async def run_locked(self, operation: Callable[..., Result], *a: Any, **k: Any) -> Result:
        """Make the second attempt of `run`: retry with further locks, after reads, and after commits."""
        return await self.run_under(Holder(), None, lambda batch: operation(batch, *a, **k), operation)

    async def run_under(
        self,
        holder: Holder,
        revoked: RevokedLock | None,
        operation: Callable[[WriteBatch], Result],
        kind: Callable[..., Any] | None = None,
    ) -> Result:
        """Run an operation, and take the locks that it needs.

        holder: its locks are used and stay held
        revoked: lock in the middle of a downgrade that the operation may use too
        kind: identifies the type of the operation.  The locks of the last operation of this type are taken in advance,
            as far as they are available.
        """
        kept, wanted = len(holder.held), tuple[LockRequest, ...]()
        locks, settled = OperationLocks(holder, revoked), None
        try:
            for request in self._likely_locks.get(kind, ()):
                # with an inode lock held, the inode locks of the last operation are of no use
                if kept and request.kind <= holder.held[kept - 1].kind:
                    continue
                if not self.locks.try_take(holder, request):
                    break
            while True:
                missing = [request for request in wanted if not locks.holds(request)]
                if missing and len(holder.held) > kept and not _in_order(holder.held[-1], missing[0]):
                    self._locking.release_to(holder, kept)
                    missing = [request for request in wanted if not locks.holds(request)]
                for request in missing:
                    await self.take(holder, request)
                try:
                    return await self._attempt(locks, operation)
                except LocksNeeded as needed:
                    wanted = needed.locks
                    if kind is not None:
                        if len(self._likely_locks) >= LIKELY_LOCKS_MAX:
                            self._likely_locks.clear()
                        self._likely_locks[kind] = wanted
                except LimitReached as reached:
                    if reached.is_certain and reached.account is settled:
                        raise
                    # a deletion may need one of these locks, and would wait behind another node that waits for it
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

    def _failing_for(self) -> float:
        """Return the seconds for which a commit has failed here, or an operation has waited for a rescan."""
        waits = (trio.current_time() - since for since, _ in self._too_small.values())
        return max([self.transactions.failing_for(), *waits])

    async def rename(
        self, names: Names, flags: int, whiteout: Whiteout | None = None, checked_uid: int | None = None
    ) -> InodeItem | None:
        """Take the locks for `scoutfs.files.namespace.rename.rename` and run it."""
        if names.old_dir == names.new_dir:
            return await self.run(rename, names, flags, None, checked_uid, whiteout)
        holder = Holder()
        try:
            await self.take(holder, RENAME_LOCK)
            kinship = await self._kinship(holder, names)
            step = partial(
                rename, names=names, flags=flags, kinship=kinship, checked_uid=checked_uid, whiteout=whiteout
            )
            return await self.run_under(holder, None, step, rename)
        finally:
            self.release(holder)

    async def _kinship(self, holder: Holder, names: Names) -> Kinship:
        walk = find_kinship(names.old_dir, names.new_dir)
        try:
            ino = next(walk)
            while True:
                request = inode_request(ino // LOCK_GROUP, LockMode.READ)
                await self.take(holder, request)
                found = await self.read((request.start,), partial(parent, ino=ino))
                self._locking.release_to(holder, 1)
                ino = walk.send(found)
        except StopIteration as end:
            return end.value

    async def _allocate_inos(self) -> tuple[int, int]:
        """Return the first and the number of new inode numbers.  Raises ScoutfsError (ENOSPC) if none is left."""
        payload = await self.client.ask(Command.ALLOC_INODES, NetCount.build({"count": BATCH}))
        found = parse_payload(NetInodeAlloc, payload, "ALLOC_INODES")
        if not found.nr or found.ino + found.nr > INO_MAX:
            raise ScoutfsError("no inode number is left", errno.ENOSPC)
        return found.ino, found.nr

    def has_room(self) -> bool:
        """Return True if file data can be written without blocking."""
        return self._writeback.has_room()

    async def wait_for_room(self) -> None:
        """Wait until there is room for more dirty file data.  Raises ScoutfsError if the mount is abandoned."""
        if not self._writeback.has_room():
            await self._writeback.wait_for_room()

    async def sync(self, ino: int | None = None) -> None:
        """Commit all changes made before, if there are any.

        With `ino` nothing is done unless this inode has uncommitted changes.  Changes by other mounts were committed
        before this mount got the lock of the inode.
        """
        self._locking.check_alive()
        if ino is None or self._cache.is_inode_dirty(ino):
            await self.transactions.sync()

    async def sync_data(self, ino: int) -> None:
        """Make the data of a file durable, as fdatasync(2) does: without a commit if it was only overwritten."""
        self._locking.check_alive()
        is_enough = self.transactions.is_open and self._versions.is_only_overwritten(ino, self.fmt_vers)
        if not (is_enough and (self.dirty_data.is_stable or await self._writeback.sync())):
            await self.sync(ino)

    async def with_lasting_version(self, inode: InodeItem) -> InodeItem:
        """Return a file that was just read, with a version that is closed and committed.  Raises NotFound."""
        if is_open(inode):
            inode = await self.run(self.upkeep.run, self._versions.close, inode.ino)
        await self.sync(inode.ino)
        return inode

    async def close_idle_versions(self, *, every: bool = False) -> None:
        """Close the versions under which this mount has not overwritten data since the last call, or `every` one."""
        for ino in self._versions.idle(every=every):
            with suppress(NotFound):
                await self.run(self.upkeep.run, self._versions.close, ino)
            self._versions.forget(ino)
            await trio.lowlevel.checkpoint()

    async def finish_deletions(self, timeout: float = SYNC_DELETION_TIMEOUT) -> None:
        """Delete the inodes that were unlinked so far, unless a mount uses them.  Nothing is committed.

        timeout: seconds without progress after which the rest is left to the background
        """
        if self.worker is not None:
            await self.worker.finish_deletions(timeout)

    def unsynced_inodes(self) -> set[int]:
        """Return the inodes with uncommitted changes, other than upkeep."""
        firsts = (key_fields(start)[1] for start in self._cache.dirty_locks() if start[0] == Zone.FS)
        inos = (ino for first in firsts for ino in range(first, first + LOCK_GROUP))
        return set(filter(self.upkeep.has_other_changes, inos))

    def unsynced_links(self) -> list[Link]:
        """Return the directory entries that have been made and are not committed."""
        changed = self._cache.dirty_items(0)[0]
        return list(links_among(zip(changed.keys, changed.values)))

    def has_unsynced_quota_rules(self) -> bool:
        """Return True if a change of the quota rules is not committed; it belongs to no inode."""
        return self._cache.is_dirty(QUOTA_LOCK.start)

    async def commit(self) -> None:
        """Sync, and always begin a new transaction: an old open one delays the index listings of all mounts."""
        await self.transactions.commit()

    async def trim(self, first: int, end: int, least: int) -> int:
        """Discard free data blocks as `Trim` describes, those of unlinked files too; return their number.

        Raises Unsupported if the server lacks the extension, DeviceError, and ScoutfsError.
        """
        await self.finish_deletions()
        trim = Trim(self.client, self.volume.data, first, end, least)
        try:
            await self.transactions.trim(trim)
        except Unsupported as error:
            self._log(logging.WARNING, f"fstrim: {error}")  # it shows only the error number
            raise
        return trim.blocks

    async def _attempt(self, locks: OperationLocks, operation: Callable[[WriteBatch], Result]) -> Result:
        """Run an operation until it succeeds or needs other locks.

        The locks stay held while the operation waits; otherwise other mounts could starve it.
        """
        received = None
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
                            self._cache, locks, transaction, transaction.space, self.quotas, self.fmt_vers
                        )
                        now = time.clock_gettime_ns(KERNEL_CLOCK)
                        return await self._mutex.run(partial(run_operation, context, now, operation))
                await self.transactions.commit()
            except VersionNotOpen as needed:
                seq = await self._attempt(locks, partial(self._versions.open, needed=needed))
                self._versions.opened(needed.ino, seq)
            except CommitNeeded:
                await self.transactions.commit()
            except NoSpace:
                # other operations may have used the blocks that the last commit has brought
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

    async def _reclaim_space(self) -> None:
        """Wait for the deletion of unlinked files, and commit, so that their blocks can be allocated again."""
        await self.finish_deletions(DELETION_TIMEOUT)
        await self.transactions.commit()

    # -- inodes in use ---------------------------------------------------------------------------------------------

    @property
    def kernel(self) -> KernelSide:
        """Caches of the kernel."""
        return self._locking.kernel

    def serve_kernel(self, kernel: KernelSide) -> None:
        """Invalidate the caches of `kernel` when locks are revoked, and pass changes of items on to it."""
        self._locking.kernel = kernel
        self._cache.report_changes = kernel.items_changed

    async def announce_growth(self, sizes: Mapping[int, int]) -> set[int]:
        """Wait until the other mounts have run `files_grown` for these files; return those that are open there.

        Under a server without the extension all files count as open.  Raises
        MountEnded.
        """
        return await self._growth.announce(sizes)

    # -- start and end ---------------------------------------------------------------------------------------------

    async def serve(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run locks and transactions until cancelled; `Client.run` must run concurrently."""
        async with trio.open_nursery() as nursery:
            self._locking.background = nursery
            nursery.start_soon(self.transactions.run)
            nursery.start_soon(self._writeback.run)
            task_status.started()
            await trio.sleep_forever()  # a mount whose farewell is held back still releases its locks

    async def leave(self, report_delay: Callable[[str], None]) -> None:
        """Commit the last changes and send the farewell, see `Client.farewell`.  No changes are possible afterwards."""
        if self.worker is not None:
            await self.worker.stop()
        self._attempts.is_leaving = True
        # the kernel is detached by now, and its caches are gone
        self._locking.kernel = NoKernel()
        if self.client.server is not None or self.transactions.current is not None:
            await commit_for_the_last_time(self.transactions, self.client, report_delay)
        else:
            await self.transactions.stop()  # the farewell must not overtake the request for the first one
        self._writeback.stop(MountEnded("the node is leaving"))
        await self.client.farewell(report_delay)

    # -- helpers ---------------------------------------------------------------------------------------------------

    async def _prepare_downgrade(self, downgrade: Downgrade) -> None:
        """Invalidate the kernel's caches, commit, and drop cached items.  Raises ScoutfsError once abandoned."""
        start = downgrade.start
        if start[0] == Zone.FS:
            await self._locking.kernel.give_up(RevokedLock(self, downgrade))
        while self._cache.is_dirty(start):
            self.client.counters.add("lock_invalidate_sync")
            await self.transactions.commit()
        if not may_read(downgrade.new_mode):
            if start == QUOTA_LOCK.start:
                self.quotas.forget()
            async with self._mutex.lock():
                self._cache.forget(start)
            self.client.counters.add("item_invalidate")

    async def forget_committed(self) -> None:
        """Fetch newer roots if many committed items are cached, so that the cache can drop them.

        Lock grants have the same effect, but a mount without competition needs no new locks.  Raises ScoutfsError.
        """
        if self._cache.committed_count > COMMITTED_MAX:
            await self._roots.renew(RootsNeeded())

    async def _read_totals(self) -> None:
        roots = await run_in_thread(super_roots, self.volume)
        self.quotas.install(Snapshot(self._reader, roots))

    # -- messages of the server ------------------------------------------------------------------------------------

    def server_changed(self) -> None:
        """Process a failover: another server has accepted this mount."""
        self._locking.server_changed()

    def asked(self, request: PeerRequest) -> bytes | None:
        """Return the response to a request of the server, None if it follows later.  Raises FormatError."""
        if request.command is Command.LOCK:
            self._locking.invalidate(request, LockMessage.parse(request.payload))
            return None
        if request.command is Command.LOCK_RECOVER:
            if len(request.payload) != KEY_SIZE:
                raise SessionError(f"LOCK_RECOVER with {len(request.payload)} bytes of payload")
            self.client.counters.add("lock_recover_request")
            return build_recovered(self.locks.held_from(Key.parse(request.payload).sort_bytes))
        if request.command is Command.OPEN_INO_MAP:
            args = parse_payload(OpenInoMapArgs, request.payload, "OPEN_INO_MAP")
            assert self._locking.background is not None
            self._locking.background.start_soon(self._answer_open_inodes, request, args.group_nr, args.req_id)
            return None
        if request.command is Command.GROWTH:
            self._growth.asked(request)
            return None
        if request.command is Command.SYNC_LOG_TREES and not request.payload:
            self.transactions.want_commit()
            return b""
        raise SessionError(f"{request.command.name} is not a request for clients")

    async def _answer_open_inodes(self, request: PeerRequest, group: int, req_id: int) -> None:
        """Respond with the inodes of a group that are in use, without those that the kernel only caches."""
        with trio.move_on_after(PRUNE_TIMEOUT):
            await self.kernel.deletion_wanted(group)
        self.client.answer(request, self.open_inodes.answer(group, req_id))

    def abandoned(self) -> None:
        """Abandon the mount: tasks that wait for locks or commits get an error."""
        error = MountEnded(self.client.lease.ended)
        self.transactions.fail(error)
        self._writeback.stop(error)
        self._locking.abandon()

    def answered(self, response: Response) -> None:
        """Process a lock grant of the server.  Raises FormatError."""
        if response.error:
            raise SessionError(f"LOCK was answered with {response.error.name}")
        self._locking.granted(LockMessage.parse(response.payload))


def _in_order(held: LockRequest, wanted: LockRequest) -> bool:
    """Return True if a lock may be taken after one that is held."""
    return (held.kind, held.start) < (wanted.kind, wanted.start)


def new_seq() -> int:
    """Return a random `seq` for a new version of a block."""
    return secrets.randbits(64)
