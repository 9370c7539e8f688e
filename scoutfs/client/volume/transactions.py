"""Lifecycle of a node's transactions: opening, group commit and retries (spec 04 §9)."""

import errno
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Protocol

import trio

from scoutfs.client.volume.dirty_data import DirtyData, InflightReads
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.open_versions import OpenVersions
from scoutfs.client.volume.transaction import NodeTransaction, OwnLog
from scoutfs.client.volume.trim import Trim
from scoutfs.client.volume.windows import Windows
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.extent import Extent
from scoutfs.format.logs import LogTrees
from scoutfs.format.net import Command
from scoutfs.host.memory import scaled
from scoutfs.host.waiting import Promptly
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.writer import BlockWriter
from scoutfs.storage.volume import Volume

COMMIT_INTERVAL = 10.0
"""Maximum seconds between a change and its commit.  An idle node may skip its commits; see `_may_stay_open`."""

RETRY_PAUSE = 2.0
"""Seconds between a failed request and its retry."""

MANY_ITEMS = scaled(32_768)
"""Number of dirty items that triggers an early commit.  Writers block during a commit, so it has to stay short."""

FEW_ITEMS = 100
"""Maximum number of dirty items that are inserted into the log tree in the event loop instead of a thread."""

FEW_BLOCKS = 64
"""Maximum number of dirty data blocks for which a commit is still announced in advance to the node's own server."""

NO_ROOM = (
    "the volume has too little free metadata for another node: unmount it elsewhere, delete files, enlarge"
    " the metadata device ('scoutfs resize-devices'), or use 'mount --bind' on a host that has it mounted"
)
"""Error message for when the server refuses a node's first transaction with ENOSPC."""

Ask = Callable[[Command, bytes], Awaitable[bytes]]


class OwnServer(Protocol):
    """Connection to a server that runs on this same node; see `scoutfs.client.connection.client.Client`."""

    @property
    def has_own_server(self) -> bool:
        """True while this node is the leader and is connected to its own server."""

    def announce(self, payload: bytes) -> None:
        """Send the payload of an upcoming commit to the server, so that it can prepare in advance."""

    async def ask_own_server(self, command: Command, payload: bytes = b"") -> bytes:
        """Send a request to this node's own server, never to a successor, and return the response's payload."""


class ServerLink:
    """Subset of the connection to the server that transactions need.

    ask: sends a request and returns the payload of the response
    wait_usable: waits until the node is connected to a server
    is_abandoned: returns True once the node has been fenced or forcibly unmounted
    own: access to the node's own server, if it can have one
    asks_for_commits: returns True while the node is connected to a server with the extension COMMITS
    """

    def __init__(
        self,
        ask: Ask,
        wait_usable: Callable[[], Awaitable[None]],
        is_abandoned: Callable[[], bool],
        own: OwnServer | None = None,
        asks_for_commits: Callable[[], bool] = lambda: False,
    ) -> None:
        self.ask = ask
        self.wait_usable = wait_usable
        self.is_abandoned = is_abandoned
        self.own = own
        self.asks_for_commits = asks_for_commits


class Transactions:
    """Task that opens and commits a node's transactions, one after another.

    `current` is the latest transaction.  It may only be changed under the mutex, and only while `is_open` is True.
    At any time, the task is in one of three phases: opening a transaction, open (`is_open`), or committing.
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
        self.current: NodeTransaction | None = None
        self.commits = 0
        """Number of committed transactions."""
        self.commit_secs = 0.0
        """Total duration of all commits, in seconds."""
        self.committed_at = trio.current_time()
        """Time at which the node last committed or found that it had no need to; at first, the time of its start."""
        self.committed_data_blocks = 0
        """Net number of data blocks freed by committed transactions; negative if they allocated more."""
        self.committed_inodes = 0
        """Net number of inodes created by committed transactions."""
        self.received_data_blocks = 0
        """Total number of free data blocks that servers have given to this node."""
        self.is_refused = False
        """True while the server refuses this node's first transaction for lack of metadata space."""
        self._uncommitted: NodeTransaction | None = None
        """The uncommitted transaction; None while the next one is being opened."""
        self.failing = ""
        """Error message of the step that is being retried; empty if nothing is failing."""
        self.data = DirtyData(volume.data)
        """Dirty file data, which is written to the device before the transaction is committed."""
        self.windows = Windows()
        """Free blocks that are set aside for growing files."""
        self.reads = InflightReads()
        """File data reads in flight.  A commit waits for them, because it lets other nodes reuse freed blocks."""
        self.logging = Promptly(trio.Lock())
        """Lock that is held while a record of the intent log is in flight.  A commit waits for it."""
        self._volume = volume
        self._writer = writer
        self._cache = cache
        self._versions = versions
        self._mutex = mutex
        self._server = server
        self._log = log
        self._counters = counters
        self._own_log = OwnLog()
        self._scope = trio.CancelScope()
        self._committing = False
        """True from the moment that a transaction is closed until its commit has succeeded."""
        self.is_writing = False
        """True while the commit is preparing or writing blocks, as opposed to waiting for the server."""
        self._is_empty_commit = False
        """True if the current or most recent commit has no changes."""
        self._is_empty_commit_waiting = False
        """True while a commit without changes is waiting for a server and has not sent anything yet."""
        self._ending = False
        """True once the final commit has completed."""
        self._open_failed = False
        """True if the next transaction could not be opened after the final commit, so that `end` stops waiting."""
        self._next = b""
        """`LogTrees` of the next transaction, if the server opened it as part of the last commit."""
        self._trim: Trim | None = None
        """Trim in progress, which borrows free extents from the server with each new transaction."""
        self._trimming = trio.Lock()
        self._opened = trio.Event()
        """Event that is set when a transaction has been opened, or when opening one has failed."""
        self._wanted = trio.Event()
        """Event that tasks set to request a commit."""
        self._done = trio.Event()
        """Event that is set when the current or next commit completes."""
        self._stopped = trio.Event()
        """Event that is set when `run` has returned."""
        self._failure: ScoutfsError | None = None
        """Error that permanently stopped all commits; see `fail`."""
        self._step = ""
        """Description of the current step, for status output; empty while a transaction is open."""
        self._step_since = 0.0
        self._unwritten_since: float | None = None
        """Time at which the current commit first failed to prepare or write its blocks; None if it has not."""

    @property
    def waiting_for(self) -> str:
        """Status text with the current step of the commit and its duration; empty while a transaction is open."""
        if not self._step:
            return ""
        return f"{self._step} for {self.waited_for:.0f} s"

    @property
    def waited_for(self) -> float:
        """Seconds spent in the current step of the commit; 0 while a transaction is open."""
        return trio.current_time() - self._step_since if self._step else 0.0

    @property
    def freed_data_blocks(self) -> int:
        """Net number of data blocks freed by all of this node's transactions, including the uncommitted one."""
        return self.committed_data_blocks + (0 if self._uncommitted is None else self._uncommitted.space.freed_blocks)

    @property
    def created_inodes(self) -> int:
        """Net number of inodes created by all of this node's transactions, including the uncommitted one."""
        return self.committed_inodes + (0 if self._uncommitted is None else self._uncommitted.inodes)

    @property
    def is_out_of_metadata(self) -> bool:
        """True if the server allows only changes that free metadata."""
        return self.current is not None and self.current.low

    @property
    def writable_data_blocks(self) -> int | None:
        """Number of data blocks that can still be written on a full volume; None if the server may supply more."""
        return None if self.current is None else self.current.space.writable_blocks

    @property
    def only_waits(self) -> bool:
        """True while all changes are committed and the task is only waiting for a server."""
        return self._is_empty_commit_waiting or not (self.is_open or self._committing)

    @property
    def has_nothing_to_lose(self) -> bool:
        """True while all changes are committed and no new ones can be made until a server responds."""
        return not self.is_open and (self._is_empty_commit or not self._committing)

    def failing_for(self) -> float:
        """Return how many seconds this node has been failing to write its commit; 0 if it is merely waiting or slow."""
        return 0.0 if self._unwritten_since is None else trio.current_time() - self._unwritten_since

    async def wait_open(self) -> NodeTransaction:
        """Wait for an open transaction and return it.  Raises ScoutfsError if the node is abandoned or refused."""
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
        """Commit all changes made so far.  Raises ScoutfsError if the node is abandoned.

        If a commit is already in progress, waiting for it is enough, because nothing can change once it has begun.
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
        """Commit all changes made so far, but skip the commit if there are none."""
        self._check()
        if not (self.only_waits or (self.is_open and self._is_unchanged())):
            await self.commit()

    async def trim(self, trim: Trim) -> None:
        """Run a trim to completion, after any earlier trims.  Raises ScoutfsError if the trim or a commit fails."""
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
        """Make the final commit and stop.  Raises ScoutfsError if the node is abandoned.

        An empty transaction is left open, and a failure to open it is ignored.  Nothing more is sent to the server,
        which reclaims the node's resources after it has left.
        """
        await self.commit()
        self._ending = True
        while not (self.is_open or self._open_failed):
            self._check()
            await self._opened.wait()
        self._check()
        await self.stop()

    async def stop(self) -> None:
        """Cancel `run` and wait for its I/O to finish.  Call this only when all changes are committed."""
        self._scope.cancel()
        await self._stopped.wait()

    async def run(self) -> None:
        """Open and commit transactions until the task is cancelled or stopped, or the node is abandoned."""
        try:
            with self._scope:
                await self._open()
                while True:
                    with trio.move_on_after(COMMIT_INTERVAL) as timer:
                        if self._trim is not None:
                            # Discard in this task, so that no commit can return the lent blocks to the server while a
                            # discard is in flight.  The discard could otherwise wipe data that another node writes.
                            await self._trim.discard(self._lent, self._wanted)
                            self._wanted.set()
                        await self._wanted.wait()
                    if timer.cancelled_caught and self._may_stay_open():
                        self.committed_at = trio.current_time()
                        continue
                    self._counters.add("trans_commit_timer", timer.cancelled_caught)
                    await self._commit()
        except ScoutfsError as error:
            self.fail(error)
        finally:
            self._stopped.set()

    def fail(self, error: ScoutfsError) -> None:
        """Reject all further changes and commits, and wake all waiting tasks so that they fail."""
        if self._failure is None:
            self._failure = error
        self.failing = ""
        self._wake_committers()
        self._opened.set()

    def _check(self) -> None:
        if self._failure is not None:
            raise ScoutfsError(f"the volume can no longer be modified: {self._failure}", errno.EIO) from self._failure

    def _is_unchanged(self) -> bool:
        return self.current is not None and self.data.is_stable and not self.current.has_changes(self._cache)

    def _may_stay_open(self) -> bool:
        """Return True if the periodic commit is unnecessary (spec 07 §3.9).

        A node that is short of space keeps committing, because only a new transaction shows it what others have freed.
        """
        has_space = self.writable_data_blocks is None and not self.is_out_of_metadata
        return self._server.asks_for_commits() and self._trim is None and has_space and self._is_unchanged()

    def _wake_committers(self) -> None:
        self._done.set()
        self._done = trio.Event()

    async def _commit(self) -> None:
        assert self.is_open
        assert not self._committing
        transaction = self.current
        assert transaction is not None
        begun = trio.current_time()
        # Queue for the mutex behind the operations that were waiting for this transaction, so they share the commit.
        async with self._mutex.lock():
            self.is_open = False
            self._committing = True
            self._is_empty_commit = False  # not known until the intent log is idle
            self._opened = trio.Event()
            self._wanted = trio.Event()  # this commit satisfies all requests made so far
            self._count_shortage(transaction)
        self._begin_step(f"commit of transaction {transaction.seq} is waiting for a write to the intent log")
        async with self.logging:
            pass  # the commit may hand the log's blocks to another node, which a late record would then overwrite
        self._begin_step(f"commit of transaction {transaction.seq} is waiting for a server")
        self._is_empty_commit = self._is_unchanged()
        self._is_empty_commit_waiting = self._is_empty_commit
        await self._server.wait_usable()
        self._is_empty_commit_waiting = False
        await self._retry("commit", partial(self._commit_once, transaction))
        async with self._mutex.lock():
            self._cache.committed(transaction.log, transaction.revived)
            self.commits += 1
            self._counters.add("trans_commit_written", not self._is_empty_commit)
            self.committed_at = trio.current_time()
            self.commit_secs += self.committed_at - begun
            self.committed_data_blocks = self.freed_data_blocks
            self.committed_inodes = self.created_inodes
            self._uncommitted = None
        self._committing = False
        self._wake_committers()
        # Let fsync reply first, so that the calling program runs while the next transaction is being opened.
        await trio.lowlevel.checkpoint()
        await self._open()

    def _count_shortage(self, transaction: NodeTransaction) -> None:
        if transaction.space.wants_commit:
            self._counters.add("trans_commit_data_alloc_low")
        elif transaction.blocks_left(self._cache) < 0:
            self._counters.add("trans_commit_meta_alloc_low")
        elif self._cache.dirty_count > MANY_ITEMS:
            self._counters.add("trans_commit_dirty_meta_full")

    async def _commit_once(self, transaction: NodeTransaction) -> None:
        self._begin_step(f"commit of transaction {transaction.seq} is writing blocks")
        self.is_writing = True
        prepare = partial(transaction.prepare, self._cache)
        async with self._mutex.lock():
            if self._cache.dirty_count > FEW_ITEMS:
                await self._mutex.in_thread(prepare)
            else:
                await self._mutex.run(prepare)
        if await self._is_committed_by_own_server(transaction):
            return
        # Write without holding the mutex, so that reads continue however slow the devices are.
        await self.data.write_dirty()
        await self._mutex.in_thread(transaction.write)
        async with self._mutex.lock():
            payload = transaction.written()
        await self._wait_for_server(transaction)
        try:
            self._next = await self._server.ask(Command.COMMIT_LOG_TREES, payload)
        except ScoutfsError:
            if self._server.is_abandoned() or not await self._is_recorded(payload):
                raise

    async def _wait_for_server(self, transaction: NodeTransaction) -> None:
        """Enter the last phase of a commit, in which the blocks are written and only the server's part remains.

        First waits for all data reads in flight, because the commit lets other nodes reuse freed blocks.
        """
        self._unwritten_since = None
        self.is_writing = False
        await self.reads.ended()
        self._begin_step(f"commit of transaction {transaction.seq} is waiting for the server")

    async def _is_committed_by_own_server(self, transaction: NodeTransaction) -> bool:
        """Try to commit through this node's own server, which saves a flush; return True if that succeeded.

        The server flushes the metadata device anyway before it writes the superblock, and on the same host that flush
        also covers our blocks.  A server on another host might use a different path to the device, so the request is
        never resent after a failover.

        If the response is lost, we read the volume to see whether the transaction was committed.  If it was not, all
        blocks are assumed lost and the caller writes them again.  If it was, they must not be written again, because
        they may already belong to another node.
        """
        own = self._server.own
        is_first = not transaction.was_tried
        transaction.was_tried = True
        if is_first and own is not None and own.has_own_server:
            if self._cache.dirty_count <= FEW_ITEMS and self.data.count <= FEW_BLOCKS:
                own.announce(transaction.payload)  # the server then waits for our blocks, so there must be few
            await self.data.write_dirty()
            await self._mutex.in_thread(transaction.write_unflushed)
            await self._wait_for_server(transaction)
            transaction.is_outcome_unknown = True
            try:
                self._next = await own.ask_own_server(Command.COMMIT_LOG_TREES, transaction.payload)
            except ScoutfsError:
                if self._server.is_abandoned():
                    raise
            else:
                await self._end_unflushed(transaction, is_committed=True)
                return True
        if not transaction.is_outcome_unknown:
            return False
        await self._server.wait_usable()
        # The server may still be committing, and its superblock can be read before it is durable.  GET_LAST_SEQ queues
        # behind that commit.  The second one queues behind the server's only retry, that of an announced commit.
        for _ in range(2):
            await self._server.ask(Command.GET_LAST_SEQ, b"")
        is_committed = await self._mutex.in_thread(transaction.is_recorded)
        await self._end_unflushed(transaction, is_committed=is_committed)
        return is_committed

    async def _end_unflushed(self, transaction: NodeTransaction, *, is_committed: bool) -> None:
        transaction.is_outcome_unknown = False
        self.is_writing = not is_committed
        async with self._mutex.lock():
            if is_committed:
                transaction.flushed()
            else:
                transaction.unflushed()

    async def _is_recorded(self, payload: bytes) -> bool:
        """Return True if a commit that the server rejected had in fact already succeeded.

        Our server opens the next transaction as part of committing the previous one.  If it crashes before responding,
        the request is resent to the next server, and a server that runs the kernel module rejects it as a duplicate.
        The seq of the last commit in the log tree shows whether this has happened.
        """
        own = self._server.own
        if own is not None and own.has_own_server:
            return False  # it accepts duplicates, and GET_LOG_TREES would wait for the end of lock recovery
        committed = LogTrees.parse(payload)
        found = LogTrees.parse(await self._server.ask(Command.GET_LOG_TREES, b""))
        return bool(found.nr == committed.nr and found.commit_trans_seq == committed.get_trans_seq)

    async def _open(self) -> None:
        assert not self.is_open
        assert not self._committing
        self._begin_step("waiting for the server to open a transaction")
        await self._retry("opening a transaction", self._open_once)
        self._begin_step("")
        self.is_open = True
        self.is_refused = False
        self._opened.set()

    async def _open_once(self) -> None:
        opened = self._next
        self._next = b""
        if not opened:
            opened = await self._ask_for_transaction()
        if self._trim is not None:
            opened = await self._trim.borrow(opened)
        async with self._mutex.lock():
            available_before = 0 if self.current is None else self.current.space.available
            self.current = NodeTransaction(
                self._volume, self.data, self._writer, opened, self._own_log, self._versions.may_overwrite, self.windows
            )
            self._uncommitted = self.current
            self._mutex.space = self.current.space
            self._cache.transaction_seq = self.current.seq
            self.received_data_blocks += max(self.current.space.available - available_before, 0)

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
            self._opened.set()
            self._opened = trio.Event()
            raise ScoutfsError(NO_ROOM, errno.ENOSPC) from error

    async def _retry(self, what: str, function: Callable[[], Awaitable[None]]) -> None:
        """Call a function repeatedly until it succeeds.  Raises ScoutfsError only if the node is abandoned."""
        failures = RepeatFilter(self._log)
        while True:
            try:
                await function()
                self.failing = ""
                self._unwritten_since = None
                return
            except ScoutfsError as error:
                if self._server.is_abandoned():
                    raise
                if self.is_writing and self._unwritten_since is None:
                    self._unwritten_since = trio.current_time()
                self.failing = f"{what} failed, retrying every {RETRY_PAUSE:.0f} s: {error}"
                failures.changed(what, logging.ERROR, self.failing)
                if self._ending:
                    self.failing = ""
                    self._open_failed = True
                    self._opened.set()
            await trio.sleep(RETRY_PAUSE)

    def _begin_step(self, step: str) -> None:
        self._step = step
        self._step_since = trio.current_time()
