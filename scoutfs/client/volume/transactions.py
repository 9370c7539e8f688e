"""Sequence of transactions of a mount: open, group commit, retry (spec 04 §9)."""

from __future__ import annotations

import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from scoutfs.client.volume.data_space import MountSpace
from scoutfs.client.volume.dirty_data import DirtyData, InflightReads
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.transaction import MountTransaction, OwnLog
from scoutfs.client.volume.trim import Trim
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.extent import Extent
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.volume import Volume

COMMIT_INTERVAL = 10.0
"""Seconds between two commits if no task requests an earlier one."""

RETRY_PAUSE = 2.0
"""Seconds between a failed request and its retry."""

MANY_ITEMS = 32_768
"""Number of dirty items at which a commit begins early: writers block during a commit, so it must stay short."""

FEW_ITEMS = 100
"""Maximum number of dirty items that are inserted into the log tree in the event loop instead of a thread."""

FEW_BLOCKS = 64
"""Maximum number of dirty data blocks of a commit that the server prepares while the mount writes."""

NO_ROOM = (
    "the volume has too little free metadata for another read-write node: unmount it elsewhere, delete files, enlarge"
    " the metadata device ('scoutfs resize-devices'), or mount with -o ro"
)
"""Reason for ENOSPC in the response to the first request for a transaction."""

Ask = Callable[[Command, bytes], Awaitable[bytes]]


class OwnServer(Protocol):
    """Connection to the server of this mount; see `scoutfs.client.connection.client.Client`."""

    @property
    def has_own_server(self) -> bool:
        """True while connected to the server of this mount."""

    def announce(self, payload: bytes) -> None:
        """Announce a commit."""

    async def ask_own_server(self, command: Command, payload: bytes = b"") -> bytes:
        """Send a request only to the server of this mount, and return the payload of the response."""


class ServerLink:
    """Connection to the server, as far as transactions need it.

    ask: sends a request and returns the payload of the response
    wait_usable: returns when the mount has a server
    is_abandoned: returns True once the mount is abandoned
    own: the server, if it may be that of this mount
    """

    def __init__(
        self,
        ask: Ask,
        wait_usable: Callable[[], Awaitable[None]],
        is_abandoned: Callable[[], bool],
        own: OwnServer | None = None,
    ) -> None:
        self.ask, self.wait_usable, self.is_abandoned, self.own = ask, wait_usable, is_abandoned, own


class Transactions:
    """Opens transactions and commits them.

    `current` is the open transaction.  Changes require the mutex, and `is_open` must be True.
    """

    def __init__(
        self,
        volume: Volume,
        writer: BlockWriter,
        cache: ItemCache,
        versions: OpenVersions,
        mutex: MetadataMutex,
        server: ServerLink,
        log: Log,
        counters: Counters,
    ) -> None:
        self.is_open = False
        self.current: MountTransaction | None = None
        self.commits = 0
        """Number of committed transactions."""
        self.commit_secs = 0.0
        """Sum of the durations of these commits in seconds."""
        self.committed_at = trio.current_time()
        """Time of the last commit, or of the start of the mount."""
        self.committed_data_blocks = 0
        """Number of data blocks that committed transactions have freed, less those that they have allocated."""
        self.received_data_blocks = 0
        """Number of free data blocks that servers have given to this mount."""
        self.is_refused = False
        """True while the server has no room for the first transaction of this mount."""
        self._open_space: MountSpace | None = None
        self.failing = ""
        """Error message of the step that is being retried; empty if no step fails."""
        self.data = DirtyData(volume.data)
        """Dirty file data; it is on the device before the transaction is committed."""
        self.reads = InflightReads()
        """Pending reads of file data: a commit waits for them, since it gives freed blocks to other mounts."""
        self._volume, self._writer, self._cache, self._versions = volume, writer, cache, versions
        self._mutex, self._server, self._log, self._counters = mutex, server, log, counters
        self._own_log = OwnLog()
        self._scope = trio.CancelScope()
        self._committing = self._is_writing = False
        self._is_empty_commit = self._is_empty_commit_waiting = False
        self._ending = False
        """True after the last commit."""
        self._open_failed = False
        """True if no transaction could be opened after the last commit; this is not retried."""
        self._next = b""
        """Next transaction, if the server has opened it with the last commit."""
        self._trim: Trim | None = None
        """Running trim, which gets a loan with each transaction."""
        self._trimming = trio.Lock()
        self._opened = trio.Event()
        self._wanted = trio.Event()
        self._done = trio.Event()
        self._stopped = trio.Event()
        self._failure: ScoutfsError | None = None
        self._step = ""
        self._step_since = 0.0
        self._unwritten_since: float | None = None
        """Time at which the blocks of the running commit could not be prepared or written for the first time."""

    @property
    def waiting_for(self) -> str:
        """Current step of the commit and its duration; empty if no commit is running."""
        return self._step and f"{self._step} for {self.waited_for:.0f} s"

    @property
    def waited_for(self) -> float:
        """Seconds since the start of that step, 0 without one."""
        return trio.current_time() - self._step_since if self._step else 0.0

    @property
    def freed_data_blocks(self) -> int:
        """`committed_data_blocks` with the changes of the transaction that is not committed yet."""
        return self.committed_data_blocks + (0 if self._open_space is None else self._open_space.freed_blocks)

    @property
    def writable_data_blocks(self) -> int | None:
        """Number of data blocks that can still be written, None if the server can give this mount more."""
        if self.current is None:
            return None
        return 0 if self.current.low else self.current.space.writable_blocks

    @property
    def only_waits(self) -> bool:
        """True while all changes are committed, and the next step needs a server."""
        return self._is_empty_commit_waiting or not (self.is_open or self._committing)

    @property
    def has_nothing_to_lose(self) -> bool:
        """True while all changes are committed, and none can be made before a server responds."""
        return not self.is_open and (self._is_empty_commit or not self._committing)

    def failing_for(self) -> float:
        """Return the seconds for which this mount has failed to write its commit; 0 if it only waits, or is slow."""
        return 0.0 if self._unwritten_since is None else trio.current_time() - self._unwritten_since

    async def wait_open(self) -> MountTransaction:
        """Wait for an open transaction and return it.  Raises ScoutfsError if the mount is abandoned or refused."""
        while not self.is_open:
            self._check()
            if self.is_refused:
                raise ScoutfsError(NO_ROOM, errno.ENOSPC)
            await self._opened.wait()
        self._check()
        assert self.current is not None
        return self.current

    def want_commit(self) -> None:
        """Request a commit without waiting for it."""
        self._wanted.set()

    async def commit(self) -> None:
        """Commit all changes made so far.  Raises ScoutfsError if the mount is abandoned.

        A commit in progress includes them: no changes are possible after it begins.
        """
        self._check()
        if not (self.is_open or self._committing):
            return
        done = self._done
        if not self._committing:
            self._wanted.set()
        await done.wait()
        self._check()

    async def sync(self) -> None:
        """Commit as `commit` does, but return immediately if there are no changes."""
        self._check()
        if not (self.only_waits or (self.is_open and self._is_unchanged())):
            await self.commit()

    async def trim(self, trim: Trim) -> None:
        """Commit, and run a trim to its end, after earlier ones.  Raises its error, and as `commit` does."""
        async with self._trimming:
            self._trim = trim
            try:
                self._wanted.set()
                while not trim.is_over:
                    self._check()
                    await self._done.wait()
            finally:
                self._trim = None
                trim.cancel()
        if trim.error is not None:
            raise trim.error

    async def end(self) -> None:
        """Commit for the last time; an empty transaction stays open.  Raises as `commit` does.

        A failure to open that transaction is ignored.  Nothing is sent to the server afterwards: when the mount has
        left, the server reclaims its resources.
        """
        await self.commit()
        self._ending = True
        while not (self.is_open or self._open_failed):
            self._check()
            await self._opened.wait()
        self._check()
        await self.stop()

    async def stop(self) -> None:
        """End `run`, and wait for the end of its I/O; call this only if all changes are committed."""
        self._scope.cancel()
        await self._stopped.wait()

    async def run(self) -> None:
        """Open and commit transactions until cancelled, ended or abandoned."""
        try:
            with self._scope:
                await self._open()
                while True:
                    with trio.move_on_after(COMMIT_INTERVAL) as timer:
                        if self._trim is not None:
                            # here, so that no commit returns blocks to the server while their discard is in flight
                            await self._trim.discard(self._lent, self._wanted)
                            self._wanted.set()
                        await self._wanted.wait()
                    self._counters.add("trans_commit_timer", timer.cancelled_caught)
                    await self._commit()
        except ScoutfsError as error:
            self.fail(error)
        finally:
            self._stopped.set()

    def fail(self, error: ScoutfsError) -> None:
        """Reject all further changes and commits; wake the tasks that wait for a commit or a transaction."""
        self._failure, self.failing = self._failure or error, ""
        self._wake_committers()
        self._opened.set()

    def _check(self) -> None:
        if self._failure is not None:
            raise ScoutfsError(f"the volume can no longer be modified: {self._failure}", errno.EIO) from self._failure

    def _is_unchanged(self) -> bool:
        return self.current is not None and self.data.is_stable and not self.current.has_changes(self._cache)

    def _wake_committers(self) -> None:
        done, self._done = self._done, trio.Event()
        done.set()

    async def _commit(self) -> None:
        transaction = self.current
        assert transaction is not None
        begun = trio.current_time()
        # queue behind the operations that waited for this transaction, so that they share the commit
        async with self._mutex.lock():
            self.is_open, self._committing = False, True
            self._opened = trio.Event()
            self._wanted = trio.Event()  # this commit serves all requests up to now
            self._count_shortage(transaction)
        self._begin_step(f"commit of transaction {transaction.seq} is waiting for a server")
        self._is_empty_commit = self._is_empty_commit_waiting = self._is_unchanged()
        await self._server.wait_usable()
        self._is_empty_commit_waiting = False
        await self._retry("commit", partial(self._commit_once, transaction))
        async with self._mutex.lock():
            self._cache.committed(transaction.log, transaction.revived)
            self.commits += 1
            self._counters.add("trans_commit_written", not self._is_empty_commit)
            self.committed_at = trio.current_time()
            self.commit_secs += self.committed_at - begun
            self.committed_data_blocks, self._open_space = self.freed_data_blocks, None
        self._committing = False
        self._wake_committers()
        await trio.lowlevel.checkpoint()  # fsync replies first: its caller runs while the next transaction is opened
        await self._open()

    def _count_shortage(self, transaction: MountTransaction) -> None:
        if transaction.space.wants_commit:
            self._counters.add("trans_commit_data_alloc_low")
        elif transaction.blocks_left(self._cache) < 0:
            self._counters.add("trans_commit_meta_alloc_low")
        elif self._cache.dirty_count > MANY_ITEMS:
            self._counters.add("trans_commit_dirty_meta_full")

    async def _commit_once(self, transaction: MountTransaction) -> None:
        self._begin_step(f"commit of transaction {transaction.seq} is writing blocks")
        self._is_writing = True
        prepare = partial(transaction.prepare, self._cache)
        async with self._mutex.lock():
            if self._cache.dirty_count > FEW_ITEMS:
                await self._mutex.in_thread(prepare)
            else:
                await self._mutex.run(prepare)
        if await self._is_committed_by_own_server(transaction):
            return
        # without the mutex: reads continue, however slow the devices are
        await self.data.write_dirty()
        await self._mutex.in_thread(transaction.write)
        async with self._mutex.lock():
            payload = transaction.written()
        await self._wait_for_server(transaction)
        try:
            await self._server.ask(Command.COMMIT_LOG_TREES, payload)
        except ScoutfsError:
            if self._server.is_abandoned() or not await self._is_recorded(payload):
                raise

    async def _wait_for_server(self, transaction: MountTransaction) -> None:
        """Enter the last step of a commit whose blocks are written."""
        self._unwritten_since, self._is_writing = None, False
        await self.reads.ended()
        self._begin_step(f"commit of transaction {transaction.seq} is waiting for the server")

    async def _is_committed_by_own_server(self, transaction: MountTransaction) -> bool:
        """Commit without a flush of the metadata device by this mount; return True if the transaction is committed.

        The server of this mount flushes the same device before it writes the super block.  A server on another host
        might use another path to it.  So the request is never sent again to the next server.  If the response is lost,
        the volume shows if the transaction is committed.  If not, all blocks count as lost, and the caller writes them
        again.  Blocks of a committed transaction must not be written again: they may belong to another mount by then.
        """
        own, is_first = self._server.own, not transaction.was_tried
        transaction.was_tried = True
        if is_first and own is not None and own.has_own_server:
            if self._cache.dirty_count <= FEW_ITEMS and self.data.count <= FEW_BLOCKS:
                own.announce(transaction.payload)  # the server waits for the blocks, so they must be few
            await self.data.write_dirty()
            await self._mutex.in_thread(transaction.write_unflushed)
            await self._wait_for_server(transaction)
            transaction.is_unclear = True
            try:
                self._next = await own.ask_own_server(Command.COMMIT_LOG_TREES, transaction.payload)
            except ScoutfsError:
                if self._server.is_abandoned():
                    raise
            else:
                await self._end_unflushed(transaction, is_committed=True)
                return True
        if not transaction.is_unclear:
            return False
        await self._server.wait_usable()
        is_committed = await self._mutex.in_thread(transaction.is_recorded)
        await self._end_unflushed(transaction, is_committed=is_committed)
        return is_committed

    async def _end_unflushed(self, transaction: MountTransaction, *, is_committed: bool) -> None:
        transaction.is_unclear, self._is_writing = False, not is_committed
        async with self._mutex.lock():
            if is_committed:
                transaction.flushed()
            else:
                transaction.unflushed()

    async def _is_recorded(self, payload: bytes) -> bool:
        """Return True if a commit that the server refused is on the volume.

        Our server opens the next transaction in the commit that ends one.  If it crashes before it responds, the commit
        is sent again, and a server of the original refuses it.  The seq of the open transaction shows what happened.
        """
        committed = LogTrees.parse(payload)
        found = LogTrees.parse(await self._server.ask(Command.GET_LOG_TREES, b""))
        return bool(found.nr == committed.nr and found.commit_trans_seq == committed.get_trans_seq)

    async def _open(self) -> None:
        self._begin_step("waiting for the server to open a transaction")
        await self._retry("opening a transaction", self._open_once)
        self._begin_step("")
        self.is_open, self.is_refused = True, False
        self._opened.set()

    async def _open_once(self) -> None:
        opened, self._next = self._next, b""
        if not opened:
            opened = await self._ask_for_transaction()
        if self._trim is not None:
            opened = await self._trim.borrow(opened)
        async with self._mutex.lock():
            had = 0 if self.current is None else self.current.space.available
            self.current = MountTransaction(
                self._volume, self.data, self._writer, opened, self._own_log, self._versions.may_overwrite
            )
            self._mutex.space = self._open_space = self.current.space
            self._cache.transaction_seq = self.current.seq
            self.received_data_blocks += max(self.current.space.available - had, 0)

    async def _lent(self) -> list[Extent]:
        assert self.current is not None
        async with self._mutex.lock():
            return await self._mutex.run(self.current.space.lent)

    async def _ask_for_transaction(self) -> bytes:
        try:
            return await self._server.ask(Command.GET_LOG_TREES, b"")
        except ScoutfsError as error:
            if error.errno != errno.ENOSPC or self.current is not None:
                raise
            self.is_refused = True
            waiting, self._opened = self._opened, trio.Event()
            waiting.set()
            raise ScoutfsError(NO_ROOM, errno.ENOSPC) from error

    async def _retry(self, what: str, function: Callable[[], Awaitable[None]]) -> None:
        """Call a function until it succeeds; raises ScoutfsError only if the mount is abandoned."""
        failures = RepeatFilter(self._log)
        while True:
            try:
                await function()
                self.failing, self._unwritten_since = "", None
                return
            except ScoutfsError as error:
                if self._server.is_abandoned():
                    raise
                if self._is_writing and self._unwritten_since is None:
                    self._unwritten_since = trio.current_time()
                self.failing = f"{what} failed, retrying every {RETRY_PAUSE:.0f} s: {error}"
                failures.changed(what, logging.ERROR, self.failing)
                if self._ending:
                    self.failing, self._open_failed = "", True
                    self._opened.set()
            await trio.sleep(RETRY_PAUSE)

    def _begin_step(self, step: str) -> None:
        self._step, self._step_since = step, trio.current_time()
