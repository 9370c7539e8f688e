"""Handles through which queries and operations use a held or revoked cluster lock (spec 05 §4)."""

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Concatenate, Protocol

from scoutfs.client.volume.dirty_data import DirtyData, InflightReads
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.lock_client import Downgrade, Holder
from scoutfs.files.batch import ItemChange, WriteBatch
from scoutfs.files.data.extent_map import Piece
from scoutfs.files.store import LockRequest
from scoutfs.format.notices import Notice
from scoutfs.locks.messages import serves


class ItemAccess(Protocol):
    """Subset of `VolumeClient` that the lock handles need in order to access items and file data."""

    dirty_data: DirtyData
    reads: InflightReads

    @property
    def take(self) -> Callable[[Holder, LockRequest], Awaitable[None]]:
        """Function that takes a cluster lock for a task; see `Locking.take`."""

    @property
    def release(self) -> Callable[[Holder], None]:
        """Function that releases all of a task's cluster locks; see `Locking.release`."""

    async def read[Result](self, starts: Sequence[bytes], question: Callable[[ItemCache], Result]) -> Result:
        """Return the result of `question(items)`.  The caller holds the locks named in `starts`."""

    async def run_under[Result](
        self, holder: Holder, revoked: RevokedLock | None, operation: Callable[[WriteBatch], Result]
    ) -> Result:
        """Run an operation under the locks of `holder` and the revoked lock, taking any others that it needs."""


class KernelSide(Protocol):
    """Kernel caches that must be invalidated before a lock is released (`scoutfs.mount.kernel_cache`)."""

    async def give_up(self, lock: RevokedLock) -> None:
        """Write back dirty pages and invalidate all cached inodes that a revoked lock covers."""

    def contended(self, start: bytes) -> None:
        """Record that the lock named `start` is contended: another node was using it until just now."""

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        """Handle items that this node has changed.  Called under the metadata mutex, possibly in another thread."""

    async def deletion_wanted(self, group: int) -> None:
        """Make the kernel drop the unused inodes of a lock group, so that unlinked inodes can be deleted."""

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        """Update the kernel's sizes of files that another node has extended; return the inodes that are open here."""

    async def noticed(self, notice: Notice) -> None:
        """Pass the change that another node reports to the kernel, within a bounded time."""

    async def prune_unlinked(self) -> None:
        """Make the kernel drop all unused inodes that are known to be unlinked, and wait until it has done so."""


class NoKernel:
    """No-op `KernelSide` for a client that has no FUSE mount, and therefore no kernel caches."""

    async def give_up(self, lock: RevokedLock) -> None:
        pass

    def contended(self, start: bytes) -> None:
        pass

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        pass

    async def deletion_wanted(self, group: int) -> None:
        pass

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        return []

    async def noticed(self, notice: Notice) -> None:
        pass

    async def prune_unlinked(self) -> None:
        pass


class HeldLock:
    """Read access to the items and file data that a held cluster lock covers."""

    def __init__(self, client: ItemAccess, start: bytes) -> None:
        self._client = client
        self._start = start
        self._times_freed = 0
        """Value of `DirtyData.times_freed` when the caller last looked up extents with `ask`."""

    async def ask[Result](self, question: Callable[..., Result], *arguments: Any) -> Result:
        """Run the query `question(items, *arguments)` on the items that the lock covers, and return its result.

        `question` may be called more than once.  Its exceptions propagate to the caller.
        """
        self._times_freed = self._client.dirty_data.times_freed
        return await self._client.read((self._start,), lambda items: question(items, *arguments))

    async def read_blocks(self, pieces: Sequence[Piece], buffer: memoryview) -> bool:
        """Read the latest contents of consecutive pieces of a file into `buffer`, which must fit them exactly.

        Returns False if the blocks may have been freed or moved in the meantime.  The data is then invalid, and the
        caller must look up the extents again.  After a cancellation, the device may still write into `buffer`.
        """
        await self._client.reads.wait(self._client.dirty_data.read(pieces, buffer))
        return self.are_current(pieces)

    def are_current(self, pieces: Sequence[Piece]) -> bool:
        """Return True if these blocks are certain not to have been freed or moved since the last `ask`."""
        return not self._client.dirty_data.may_be_freed(pieces, self._times_freed)


class Holding:
    """Async context manager that takes a cluster lock on entry and releases it on exit."""

    def __init__(self, client: ItemAccess, request: LockRequest) -> None:
        self._client = client
        self._request = request
        self._holder = Holder()

    async def __aenter__(self) -> HeldLock:
        try:
            await self._client.take(self._holder, self._request)
        except BaseException:
            self._client.release(self._holder)
            raise
        return HeldLock(self._client, self._request.start)

    async def __aexit__(self, *exception: object) -> None:
        self._client.release(self._holder)

    async def run[**P, Result](
        self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs
    ) -> Result:
        """Run an operation inside the context.  Any other locks that it needs must come later in the lock order."""
        return await self._client.run_under(self._holder, None, lambda batch: operation(batch, *a, **k))


class RevokedLock:
    """Cluster lock that is being downgraded.  The old mode stays valid until the server receives our response.

    `start` and `end` are the first and last keys that the lock covers, in sort form.
    """

    def __init__(self, client: ItemAccess, downgrade: Downgrade) -> None:
        self._client = client
        self.start, self.end, self.old_mode, self.new_mode = downgrade

    def serves(self, request: LockRequest) -> bool:
        """Return True if the request is for this lock and the old mode includes the requested one."""
        return request.start == self.start and serves(self.old_mode, request.mode)

    async def run[**P, Result](
        self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs
    ) -> Result:
        """Run an operation under the lock's old mode.  Its changes are committed before the lock is released."""
        return await self._client.run_under(Holder(), self, lambda batch: operation(batch, *a, **k))


class OperationLocks:
    """Locks that an operation may use: the locks that its task holds, plus at most one revoked lock."""

    def __init__(self, holder: Holder, revoked: RevokedLock | None) -> None:
        self._holder = holder
        self._revoked = revoked

    @property
    def requests(self) -> list[LockRequest]:
        """The locks that the task holds."""
        return list(self._holder.held)

    @property
    def starts(self) -> list[bytes]:
        """Names (first keys) of all these locks."""
        starts = [request.start for request in self._holder.held]
        return starts if self._revoked is None else [*starts, self._revoked.start]

    def holds(self, request: LockRequest) -> bool:
        """Return True if the lock is held in a mode that includes the requested one."""
        return self._holder.holds(request) or (self._revoked is not None and self._revoked.serves(request))


def is_in_lock_order(held: LockRequest, wanted: LockRequest) -> bool:
    """Return True if the lock order allows taking `wanted` while holding `held`."""
    return (held.kind, held.start) < (wanted.kind, wanted.start)
