"""Held and revoked locks, as readers and writers of items use them (spec 05 §4)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from typing import Any, Concatenate, ParamSpec, Protocol, TypeVar

from scoutfs.client.volume.dirty_data import DirtyData, InflightReads
from scoutfs.client.volume.item_cache import ItemCache
from scoutfs.client.volume.lock_client import Downgrade, Holder
from scoutfs.files.batch import ItemChange, WriteBatch
from scoutfs.files.data.extent_map import Piece
from scoutfs.files.store import LockRequest
from scoutfs.locks.messages import serves

P = ParamSpec("P")

Result = TypeVar("Result")


class ItemAccess(Protocol):
    """Access to items and data that a lock needs from its client."""

    dirty_data: DirtyData
    reads: InflightReads

    @property
    def take(self) -> Callable[[Holder, LockRequest], Awaitable[None]]:
        """`Locking.take`."""

    @property
    def release(self) -> Callable[[Holder], None]:
        """`Locking.release`."""

    async def read(self, starts: Sequence[bytes], question: Callable[[ItemCache], Result]) -> Result:
        """Return the result of `question(items)` under locks that are held."""

    async def run_under(
        self, holder: Holder, revoked: RevokedLock | None, operation: Callable[[WriteBatch], Result]
    ) -> Result:
        """Run an operation under the locks of `holder`, a revoked lock, and further locks that it needs."""


class KernelSide(Protocol):
    """Kernel caches that must be invalidated before a lock is released (`scoutfs.mount.kernel_cache`)."""

    async def give_up(self, lock: RevokedLock) -> None:
        """Write back dirty pages and invalidate all cached inodes under a revoked lock."""

    def has_names(self, start: bytes) -> bool:
        """Return True if the kernel may have dentries under the lock with the name `start`."""

    async def forget_names(self, start: bytes) -> None:
        """Expire these dentries; called while the lock still serves requests."""

    def contended(self, start: bytes) -> None:
        """Record that another mount has used the lock with the name `start` until now."""

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        """Process changes of items by this mount; called under the metadata mutex, possibly in another thread."""

    async def deletion_wanted(self, group: int) -> None:
        """Make the kernel drop unused inodes of a lock group, in which a mount has to delete some; wait for that."""

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        """Give the kernel the sizes of files that another mount has extended, by inode; return the open ones."""

    async def prune_unlinked(self) -> None:
        """Make the kernel drop the unused inodes that are known to have no links; wait for that."""


class NoKernel:
    """Kernel side of a client that is not mounted: nothing is cached."""

    async def give_up(self, lock: RevokedLock) -> None:
        """Return immediately."""

    def has_names(self, start: bytes) -> bool:
        """Return False."""
        return False

    async def forget_names(self, start: bytes) -> None:
        """Return immediately."""

    def contended(self, start: bytes) -> None:
        """Return immediately."""

    def items_changed(self, changes: Collection[ItemChange]) -> None:
        """Ignore the changes."""

    async def deletion_wanted(self, group: int) -> None:
        """Return immediately."""

    async def files_grown(self, sizes: Mapping[int, int]) -> list[int]:
        """Return no inode."""
        return []

    async def prune_unlinked(self) -> None:
        """Return immediately."""


class HeldLock:
    """Items under a lock that is held."""

    def __init__(self, client: ItemAccess, start: bytes) -> None:
        self._client, self._start = client, start
        self._times_freed = 0

    async def ask(self, question: Callable[..., Result], *arguments: Any) -> Result:
        """Return the result of `question(items, *arguments)` on the items under the lock.

        `question` may be called more than once; its errors are passed on.
        """
        self._times_freed = self._client.dirty_data.times_freed
        return await self._client.read((self._start,), lambda items: question(items, *arguments))

    async def read_blocks(self, pieces: Sequence[Piece], buffer: memoryview) -> bool:
        """Fill `buffer` with the latest contents of consecutive pieces of a file, which must have the same total size.

        Returns False unless the pieces `are_current`: their contents may be lost, and the caller must look up the
        extents again.  After a cancellation the device may still write into `buffer`.
        """
        await self._client.reads.wait(self._client.dirty_data.read(pieces, buffer))
        return self.are_current(pieces)

    def are_current(self, pieces: Sequence[Piece]) -> bool:
        """Return False if some of these blocks may have been freed, or moved to another file, since the last `ask`."""
        return not self._client.dirty_data.may_be_freed(pieces, self._times_freed)


class Holding:
    """Context that holds a lock."""

    def __init__(self, client: ItemAccess, request: LockRequest) -> None:
        self._client, self._request, self._holder = client, request, Holder()

    async def __aenter__(self) -> HeldLock:
        try:
            await self._client.take(self._holder, self._request)
        except BaseException:
            self._client.release(self._holder)
            raise
        return HeldLock(self._client, self._request.start)

    async def __aexit__(self, *exception: object) -> None:
        self._client.release(self._holder)


class RevokedLock:
    """Lock that is being downgraded; the old mode stays valid until the server receives the response.

    `start` and `end` are the sort forms of the first and the last key under the lock.
    """

    def __init__(self, client: ItemAccess, downgrade: Downgrade) -> None:
        self._client = client
        self.start, self.end, self.old_mode, self.new_mode = downgrade

    def serves(self, request: LockRequest) -> bool:
        """Return True if the request is for this lock and the old mode includes the requested one."""
        return request.start == self.start and serves(self.old_mode, request.mode)

    async def run(self, operation: Callable[Concatenate[WriteBatch, P], Result], *a: P.args, **k: P.kwargs) -> Result:
        """Run an operation under the old mode, as `VolumeClient.run` does; it commits before the release."""
        return await self._client.run_under(Holder(), self, lambda batch: operation(batch, *a, **k))


class OperationLocks:
    """Locks of an operation: those of its task, and at most one revoked lock."""

    def __init__(self, holder: Holder, revoked: RevokedLock | None) -> None:
        self._holder, self._revoked = holder, revoked

    @property
    def starts(self) -> list[bytes]:
        """Names of the locks."""
        starts = [request.start for request in self._holder.held]
        return starts if self._revoked is None else [*starts, self._revoked.start]

    def holds(self, request: LockRequest) -> bool:
        """Return True if the lock is held in a mode that includes the requested one."""
        return self._holder.holds(request) or (self._revoked is not None and self._revoked.serves(request))
