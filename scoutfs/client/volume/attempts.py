# cython: annotation_typing=False, auto_pickle=False
"""Fast path for queries and operations, with a fallback to a slow path that can block.

Both paths call the same function.  The fast path finishes before any other task can run, so it only has to check that
the node owns the necessary cluster locks; it does not register as their user.  If it would block, it gives up without
having changed anything.  The slow path then takes locks, reads blocks and commits as needed.

`ask` and `run` repeat one query or operation on the slow path.  `try_ask` and `try_run` raise `Wait` instead, and the
slow path then repeats the whole request handler that has called them, by means of `call_under`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

import trio

from scoutfs.client.volume.held_locks import OperationLocks
from scoutfs.client.volume.item_cache import ItemCache, RootsNeeded, SearchPaused
from scoutfs.client.volume.lock_client import LockClient
from scoutfs.client.volume.mutex import MetadataMutex
from scoutfs.client.volume.quotas import NodeQuotas, TotalsNeeded
from scoutfs.client.volume.retry import Wait
from scoutfs.client.volume.transaction import RESERVE, NodeTransaction
from scoutfs.client.volume.transactions import MANY_ITEMS, Transactions
from scoutfs.files.batch import WriteBatch, run_operation
from scoutfs.files.errors import NoSpace
from scoutfs.files.long_scans import ScanPaused
from scoutfs.files.quota import LimitReached
from scoutfs.files.store import CommitNeeded, LockRequest, LocksNeeded, OperationContext
from scoutfs.metadata.blocks import NotCached, StaleBlockError
from scoutfs.storage.device import DeviceTooSmall
from scoutfs.storage.lease import Lease

P = ParamSpec("P")
Result = TypeVar("Result")

KERNEL_CLOCK = 5
"""Linux's CLOCK_REALTIME_COARSE, which the kernel uses for file timestamps.  If we used a precise clock instead, a
`touch` could set a time that is earlier than that of a change made just before it."""

_RUN_AGAIN = (
    LocksNeeded,
    CommitNeeded,
    NoSpace,
    TotalsNeeded,
    RootsNeeded,
    StaleBlockError,
    DeviceTooSmall,
    LimitReached,
    ScanPaused,
)
"""Exceptions on the fast path after which the operation is retried on the slow path."""


class Waiting(Protocol):
    """Slow path for queries and operations, which may wait for locks, devices and commits."""

    async def ask_locked(self, request: LockRequest, question: Callable[..., Result], *arguments: Any) -> Result: ...
    async def run_locked(self, operation: Callable[..., Result], *a: Any, **k: Any) -> Result: ...
    async def ask_again(self, request: LockRequest, handler: Callable[[], Result]) -> Result: ...
    async def run_again(self, operation: Callable[..., Any], handler: Callable[[], Result]) -> Result: ...


class Attempts:
    """Entry point for a node's queries and operations: tries the fast path first, then the slow path.

    lease: the node's lease; its cluster locks may only be relied on while the lease is valid
    waiting: the slow path
    """

    def __init__(
        self,
        locks: LockClient,
        cache: ItemCache,
        mutex: MetadataMutex,
        transactions: Transactions,
        quotas: NodeQuotas,
        lease: Lease,
        fmt_vers: int,
        waiting: Waiting,
    ) -> None:
        self.is_leaving = False
        """True once the node has started to leave the cluster and must no longer change items."""
        self._locks, self._cache, self._mutex, self._transactions = locks, cache, mutex, transactions
        self._quotas, self._lease, self._fmt_vers, self._waiting = quotas, lease, fmt_vers, waiting
        self._context: OperationContext | None = None
        """Context shared by all fast-path operations in the open transaction."""
        self._held: OperationLocks | None = None
        self._held_context: OperationContext | None = None
        """Arguments of `call_under`, while it runs."""
        self._unchecked_runs = self._check_at = 0
        """Thresholds for the next call of `has_room`.

        The call is due after `_unchecked_runs` more operations, or when the number of dirty items exceeds `_check_at`.
        """

    def generation(self, ino: int) -> int:
        """Return the generation of an inode's lock (see `LockClient.inode_gen`), or 0 if the lease is not valid."""
        return self._locks.inode_gen(ino) if self._lease.is_valid() else 0

    def holds(self, request: LockRequest) -> bool:
        """Return True if a lock can be used now and the roots are recent enough for it; implements `store.Locks`."""
        return self._locks.use_briefly(request, self._cache.known_gen)

    async def ask(self, request: LockRequest, question: Callable[..., Result], *arguments: Any) -> Result:
        """Run the read-only query `question(items, *arguments)` under the requested lock, and return its result."""
        try:
            return self._ask_at_once(request, question, arguments)
        except trio.WouldBlock:
            pass
        return await self._waiting.ask_locked(request, question, *arguments)

    def try_ask(self, request: LockRequest, question: Callable[..., Result], *arguments: Any) -> Result:
        """Run a query without blocking, or raise Wait."""
        held = self._held
        if held is not None:
            if held.holds(request) or self.holds(request):
                return question(self._cache, *arguments)
            # An operation keeps its locks, or the two would take them away from each other.
            raise LocksNeeded([request] if self._held_context is None else [request, *held.requests])
        try:
            return self._ask_at_once(request, question, arguments)
        except trio.WouldBlock:
            pass
        raise Wait(partial(self._waiting.ask_again, request))

    def _ask_at_once(self, request: LockRequest, question: Callable[..., Result], arguments: tuple[Any, ...]) -> Result:
        if not self._lease.is_valid() or not self.holds(request):
            raise trio.WouldBlock
        try:
            return self._mutex.try_run(question, (self._cache,) + arguments)  # noqa: RUF005 - faster if compiled
        except (RootsNeeded, StaleBlockError, SearchPaused) as error:
            raise trio.WouldBlock from error

    async def run(self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs) -> Result:
        """Run an operation of `scoutfs.files` in a transaction, under the locks that it needs."""
        try:
            return self._run_at_once(operation, a, k)
        except trio.WouldBlock:
            pass
        return await self._waiting.run_locked(operation, *a, **k)

    def try_run(self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs) -> Result:
        """Run an operation without blocking, or raise Wait with nothing changed."""
        if self._held_context is not None:
            return run_operation(self._held_context, time.clock_gettime_ns(KERNEL_CLOCK), operation, *a, **k)
        if self._held is None:
            try:
                return self._run_at_once(operation, a, k)
            except trio.WouldBlock:
                pass
        raise Wait(partial(self._waiting.run_again, operation))

    def call_under(
        self, locks: OperationLocks, context: OperationContext | None, handler: Callable[[], Result]
    ) -> Result:
        """Call a request handler on the slow path, which holds the mutex and `locks`.

        Instead of Wait, `try_ask` then raises the reason, which the handler must pass on and the slow path resolves.
        So does `try_run` if there is a `context`.
        """
        assert self._held is None
        self._held, self._held_context = locks, context
        try:
            return handler()
        except NotCached as missing:
            missing.may_use_thread = False  # a handler belongs to the event loop
            raise
        finally:
            self._held = self._held_context = None

    def _run_at_once(self, operation: Callable[..., Result], a: tuple[Any, ...], k: dict[str, Any]) -> Result:
        transactions, context = self._transactions, self._context
        transaction = transactions.current
        if transaction is None or not transactions.is_open or self.is_leaving or not self._lease.is_valid():
            raise trio.WouldBlock
        if context is None or context.transaction is not transaction:
            context = OperationContext(self._cache, self, transaction, transaction.space, self._quotas, self._fmt_vers)
            self._context, self._unchecked_runs = context, 0
        self._unchecked_runs -= 1
        is_due = self._unchecked_runs < 0 or self._cache.dirty_count > self._check_at or context.space.wants_commit
        if is_due and not self.has_room(transaction):
            raise trio.WouldBlock
        batch = WriteBatch(context, time.clock_gettime_ns(KERNEL_CLOCK))
        try:
            return self._mutex.try_run(batch.run, (operation, a, k))
        except _RUN_AGAIN as error:
            raise trio.WouldBlock from error

    def has_room(self, transaction: NodeTransaction) -> bool:
        """Return True if the open transaction has room for another operation.

        Also requests a commit if the transaction has grown large, and decides when the next check is due.
        """
        dirty_count, blocks_left = self._cache.dirty_count, transaction.blocks_left(self._cache)
        if dirty_count > MANY_ITEMS:
            self._transactions.want_commit()
        # An item needs at most two blocks, and an operation needs at most RESERVE blocks on top of its items.
        self._check_at = min(dirty_count + blocks_left // 8, max(dirty_count, MANY_ITEMS))
        self._unchecked_runs = blocks_left // (4 * RESERVE)
        return blocks_left >= 0
