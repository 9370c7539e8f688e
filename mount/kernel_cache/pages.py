"""Invalidation of the kernel's pages when a lock is revoked (kernel-caches §3, §4, §8).

The kernel keeps pages locked while a request for them is pending, and invalidation blocks on locked pages.  So the
invalidation skips the pages of pending READs.  A write that would have to wait for the revoked lock is *admitted*
instead: it runs under the lock's old mode.  The package docstring explains the deadlock that this avoids.
"""

import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    asynccontextmanager,
    contextmanager,
)
from functools import partial
from mmap import PAGESIZE

import trio

from scoutfs.client.volume.held_locks import HeldLock, RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.items import key_fields
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.host.waiting import interpreted
from scoutfs.locks.messages import may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.callers.progress import ThreadProgress
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.bulk_write_back import BulkWriteBack
from scoutfs.mount.kernel_cache.inode_state import CachedInode, Locked, Pages, outside
from scoutfs.mount.kernel_cache.own_calls import OwnCalls
from scoutfs.mount.kernel_cache.stale_ranges import StaleRanges

INVALIDATION_TIMEOUT = 0.002
"""Seconds that an invalidation may take before pending requests are allowed to run under the revoked lock."""
LONGEST_HOLD_BACK = 0.5
"""Longest time, in seconds, for which writes by programs are held back so that an invalidation can finish."""
APPEND_TIMEOUT = 1.0
"""Seconds for which a revocation waits for a preempted thread to send the rest of a split append."""
BYPASSES = 64
"""Number of consecutive O_DIRECT writes, with no page cached in between, after which a file's pages are dropped."""

_DIRTY = Locked.UNWRITTEN | Locked.STALLED
"""Requests that may carry dirty pages."""
_Pieces = Sequence[tuple[CachedInode, int, int, int]]
"""Byte ranges of files, each as (inode state, inode number, start, length)."""

EndLoans = Callable[[RevokedLock, int], Awaitable[None]]
"""Function that ends the block loans under a revoked write lock, given its first inode number.

It is called after the pages are invalidated, and before the lock is released.
"""


class _Group:
    """State of the lock of one inode group, and of the requests that are admitted during its revocation.

    revoked: the revoked lock while requests may be admitted under it, otherwise None
    invalidating: (start, length) of the ranges that are being invalidated, by inode
    pending: number of requests that keep pages locked, by inode
    admits_programs: False while writes by programs are held back so that the invalidation can finish
    admitted: number of requests that are running under the revoked lock
    written_back: (inode, start) of the dirty pages that were written back during this invalidation
    is_giving_up: the pages are being invalidated, so the kernel may still have some that `Pages` no longer lists
    revocations: number of times that the lock was lost and all its pages were invalidated
    changed: event that is set when offline data may have been staged
    split_appends: by inode, an append that a second request may continue: the expected offset, the thread, and an
        event that is set when the first request is answered
    """

    def __init__(self) -> None:
        self.revoked: RevokedLock | None = None
        self.invalidating: dict[int, list[tuple[int, int]]] = {}
        self.pending = Counter[int]()
        self.admits_programs = False
        self.admitted = 0
        self.written_back: set[tuple[int, int]] = set()
        self.is_giving_up = False
        self.revocations = 0
        self.changed: trio.Event | None = None
        self.split_appends: dict[int, tuple[int, int, trio.Event]] = {}

    def waits_for(self, ino: int, start: int, end: int, *, of_program: bool) -> bool:
        """Return True if a write to this byte range should be admitted, because the invalidation may be blocked on it.

        All other requests wait for the next grant.  If they were admitted too, there would always be new pages to
        invalidate.
        """
        if self.revoked is None or self.revoked.old_mode != LockMode.WRITE:
            return False
        if of_program and not self.admits_programs:
            return False
        return any(at < end and start < at + length for at, length in self.invalidating.get(ino, ()))


class PageCacheInvalidator:
    """Invalidator of the kernel's cached pages for all files.  Use it from a single event loop.

    known: returns the state of an inode, creating it if necessary
    inodes: all inodes that the kernel has cached, by number
    stale_ranges: ranges written by direct I/O; see `invalidate_older_pages`
    """

    def __init__(
        self,
        client: VolumeClient,
        known: Callable[[int], CachedInode],
        inodes: Mapping[int, CachedInode],
        notifications: BlockingNotifications,
        own_calls: OwnCalls,
        end_loans: EndLoans,
    ) -> None:
        self._client = client
        self._known = known
        self._inodes = inodes
        self._notifications = notifications
        self._end_loans = end_loans
        self.are_mappings_ended = False
        """True from the start of the last write-back, after which a store to a mapping could no longer be saved."""
        self._groups = defaultdict[int, _Group](_Group)
        self._deferred: list[Callable[[], Awaitable[None]]] = []
        self._changed = trio.Event()
        """Event that is set and replaced whenever a request or an invalidation changes state."""
        self._woken = trio.Event()
        """Event that wakes `run` when a step is added to `_deferred`."""
        self.stale_ranges = StaleRanges()
        self.bulk = BulkWriteBack(notifications, own_calls)
        self.discarding: dict[int, set[trio.Event]] = {}
        """Completion events of the invalidations that `discard` has started, by inode."""
        self.mapped: set[int] = set()
        """Files that may have pages in a writable mapping, because pages were cached while they were mappable."""

    # -- requests ------------------------------------------------------------------------------------------------------

    def reading(self, ino: int) -> AbstractAsyncContextManager[HeldLock]:
        """Return a context that holds a file's cluster lock for a direct read, which keeps no pages locked."""
        return self._client.locked(inode_request(ino // LOCK_GROUP, LockMode.READ))

    def locked(self, ino: int, start: int, end: int) -> AbstractAsyncContextManager[HeldLock]:
        """Return a context that holds a file's cluster lock for a READ into the page cache.

        While the READ waits for the lock, invalidations skip its pages.
        """
        request = self._request(ino)
        if self._client.is_free(request):
            return self._client.locked(request)
        return self._awaited(request, ino, start, end)

    @asynccontextmanager
    async def _awaited(self, request: LockRequest, ino: int, start: int, end: int) -> AsyncIterator[HeldLock]:
        async with AsyncExitStack() as stack:
            with self._pending(Locked.READ, ino, start, end):
                held = await stack.enter_async_context(self._client.locked(request))
            yield held

    def is_mappable(self, ino: int) -> bool:
        """Return True if a file is open for reading and writing, so that a mapping can dirty its pages."""
        found = self._inodes.get(ino)
        return found is not None and found.mappable_handles > 0

    def will_cache(self, ino: int) -> None:
        """Record that a request is about to leave pages of a file in the cache."""
        if self._known(ino).mappable_handles:
            self.mapped.add(ino)

    async def run_admitted[Result](
        self, ino: int, change: Callable[[VolumeClient | RevokedLock], Awaitable[Result]]
    ) -> Result:
        """Run `change` for a request that blocks the write-back of a file, such as a truncate, and return its result.

        A revocation waits for that write-back, so `change` may have to run under the revoked lock.  In that case it is
        cancelled and called again.  Only files that are open for both reading and writing are affected, because other
        files have no dirty pages.
        """
        if not self.is_mappable(ino):
            return await change(self._client)
        done = await self._unless_revoked(ino, lambda: change(self._client))
        return await self._under_revoked_lock(ino, done, change)

    async def write[Result](
        self,
        ino: int,
        start: int,
        end: int,
        write: Callable[[VolumeClient | RevokedLock], Awaitable[Result]],
        *,
        of_program: bool = False,
    ) -> Result:
        """Run `write` for a request whose pages the kernel keeps locked, and return its result.

        If a revocation blocks on these pages, `write` is cancelled and called again with the revoked lock.  That can
        happen even if the lock is available now, because it may be revoked while `write` waits for something else.

        of_program: the request comes from a write call, not from the write-back of dirty pages
        """
        group = self._group(ino)
        normally = partial(write, self._client)
        revocations = group.revocations
        try:
            with self._pending(Locked.UNWRITTEN, ino, start, end):
                with self._pending(Locked.WRITE | Locked.WHOLE_FOLIO, ino, start, end):
                    locked = self._known(ino).pages().folios_of(start, end)
                    done = await self._unless_revoked(ino, normally, *locked, of_program=of_program)
                return await self._under_revoked_lock(ino, done, write)
        finally:
            if group.revoked is not None and not of_program:
                group.written_back.add((ino, start))
            self._wake()
            if group.revocations != revocations:
                # The revocation skipped these pages, and they are now stale except for the written bytes.
                self.invalidate_after_reply(ino, start, end)

    def appended(self, ino: int, offset: int, length: int, pid: int, answered: trio.Event) -> None:
        """Record an append through the page cache.  Call this immediately after the data is written.

        `fuse_fill_write_pages` sends the bytes that complete a partial page in a request of their own.  The rest of the
        call follows in a second request, and the lock must not move between the two.
        """
        appends = self._group(ino).split_appends
        appends.pop(ino, None)
        if length < PAGESIZE and not (offset + length) % PAGESIZE:
            appends[ino] = offset + length, pid, answered

    async def wait_for_pending_writes(self, ino: int, start: int, end: int) -> None:
        """Wait until no pending WRITE overlaps a byte range.

        A writer copies its data into a page, and that page is invalidated before the WRITE is handled.  A READ that
        overtook the WRITE would put the old data back into the cache.
        """
        pages = self._known(ino).pages()
        if pages.is_pending(Locked.UNWRITTEN, start, end):
            with self._pending(Locked.READ, ino, start, end):
                while pages.is_pending(Locked.UNWRITTEN, start, end):
                    await self._changed.wait()

    async def _under_revoked_lock[Result](
        self, ino: int, done: Result | _Revoked, change: Callable[[VolumeClient | RevokedLock], Awaitable[Result]]
    ) -> Result:
        """Return `done`, unless it is a `_Revoked` marker; in that case run `change` under the revoked lock."""
        if not isinstance(done, _Revoked):
            return done
        try:
            return await change(done.lock)
        finally:
            self._leave(self._group(ino))

    def _request(self, ino: int) -> LockRequest:
        # A mapping can store to any cached page without sending a request, so a mappable file needs the write lock.
        return inode_request(ino // LOCK_GROUP, LockMode.WRITE if self.is_mappable(ino) else LockMode.READ)

    @contextmanager
    def _pending(self, reason: Locked, ino: int, start: int, end: int) -> Iterator[None]:
        """Record, for the duration of the context, that a request keeps a byte range locked."""
        pages = self._known(ino).pages()
        pending = self._group(ino).pending
        pages.request_arrived(reason, start, end)
        pending[ino] += 1
        self._wake()
        try:
            yield
        finally:
            pages.request_left(reason, start, end)
            pending[ino] -= 1
            if not pending[ino]:
                del pending[ino]

    async def _unless_revoked[Result](
        self,
        ino: int,
        normally: Callable[[], Awaitable[Result]],
        start: int = 0,
        end: int = SIZE_MAX,
        *,
        of_program: bool = False,
    ) -> Result | _Revoked:
        """Return the result of `normally`, or admit the request if a revocation blocks on it first.

        An admitted request gets the revoked lock, and must call `_leave` when it is done.

        start, end: byte range whose pages the kernel may keep locked until the request is answered
        """
        results: list[Result] = []
        errors: list[Exception] = []
        group = self._group(ino)
        if group.revoked is not None and group.waits_for(ino, start, end, of_program=of_program):
            group.admitted += 1
            return _Revoked(group.revoked)
        revoked: RevokedLock | None = None

        async def run(scope: trio.CancelScope) -> None:
            try:
                results.append(await normally())
            except Exception as error:  # noqa: BLE001 (re-raised below, outside the nursery's exception group)
                errors.append(error)
            scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, nursery.cancel_scope)
                while not group.waits_for(ino, start, end, of_program=of_program):
                    await self._changed.wait()
                revoked = group.revoked
                # From now on, the lock cannot be released until this request has ended.
                group.admitted += 1
                nursery.cancel_scope.cancel()
        except BaseException:
            if revoked is not None:
                self._leave(group)
            # The change was made, so report it even if the caller was cancelled.
            if not results:
                raise
            return results[0]
        if revoked is not None and not (errors or results):
            return _Revoked(revoked)
        if revoked is not None:
            self._leave(group)
        if errors:
            raise errors[0]
        return results[0]

    def _leave(self, group: _Group) -> None:
        group.admitted -= 1
        assert group.admitted >= 0
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def drop(self, ino: int, start: int = 0, end: int = SIZE_MAX) -> None:
        """Invalidate a byte range of a file; dirty pages are written back first.  The caller must hold no cluster lock.

        The pages of stalled requests are skipped, because they may stay locked until offline data is staged.
        """
        await self._drop_ranges(ino, [(start, end)])

    async def drop_all_stores(self, ino: int) -> bool:
        """Invalidate a whole file, as `drop` does; return False if a skipped page may hold stores to a mapping."""
        skipped = await self._drop_ranges(ino, [(0, SIZE_MAX)])
        return not (self.is_mappable(ino) and any(self._known(ino).pages().may_have(*each) for each in skipped))

    async def drop_mappable(self) -> list[int]:
        """Write back and invalidate the pages of all files that may have a writable mapping, before the node leaves.

        Such files get no new pages from now on.

        Returns the files that may still have dirty pages, because their write-back is waiting for offline data.
        """
        self.are_mappings_ended = True
        inos = [ino for ino, found in self._inodes.items() if found.mappable_handles]
        return [ino for ino in inos if not await self.write_back(ino, (0, SIZE_MAX))]

    async def _drop_ranges(self, ino: int, ranges: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
        """Invalidate (start, end) ranges of a file, starting over whenever a request stalls on one of their pages.

        Returns the ranges of stalled requests that the last pass left out.
        """
        found = self._inodes.get(ino)
        if found is None:
            return []
        pages = found.pages()
        span = pages.span()
        if span is None:
            return []
        ranges = [(max(start, span[0]), min(end, span[1])) for start, end in ranges]
        while True:
            stalled = list(pages.ranges(Locked.STALLED))
            pieces = [piece for start, end in ranges for piece in outside(start, end, stalled)]
            if not pieces:
                return stalled
            dropped = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drop, [(found, ino, *piece) for piece in pieces], dropped)
                while not dropped.is_set():
                    if any(pages.is_pending(Locked.STALLED, at, at + length) for at, length in pieces):
                        break
                    await self._changed.wait()
                if dropped.is_set():
                    return stalled
                nursery.cancel_scope.cancel()

    def may_be_dirty(self, ino: int, start: int, end: int) -> bool:
        """Return True if a mapping may have modified a byte range that has not been written back yet."""
        found = self._known(ino)
        if not found.mappable_handles:
            return False
        pages = found.pages()
        return pages.may_have(start, end) or pages.is_pending(_DIRTY, start, end) or self._group(ino).is_giving_up

    async def write_back(self, ino: int, *ranges: tuple[int, int]) -> bool:
        """Write back and invalidate (start, end) ranges of a file; return False if dirty data may still be pending."""
        while self._group(ino).is_giving_up:
            await self._changed.wait()
        await self._drop_ranges(ino, ranges)
        found = self._inodes.get(ino)
        return found is None or not any(found.pages().is_pending(_DIRTY, start, end) for start, end in ranges)

    async def invalidate_older_pages(self, ino: int, writer: object) -> None:
        """Invalidate the cached pages that the direct writes of `writer` have made stale.

        If the kernel writes such a page back in the meantime, the bytes of the direct writes are not overwritten.  The
        caller must hold no cluster lock.  If the call is cancelled, it returns normally and finishes in the background,
        because the data has already been written.
        """
        try:
            await self._drop_older_pages(ino, writer)
        except* trio.Cancelled:
            self.defer(partial(self._drop_older_pages, ino, writer))

    async def _drop_older_pages(self, ino: int, writer: object) -> None:
        for start, end in self.stale_ranges.of(ino, writer):
            await self.drop(ino, start // BLOCK_SIZE * BLOCK_SIZE, end)
        self.stale_ranges.dropped(ino, writer)

    async def drop_suspects(self, ino: int, suspects: list[tuple[int, int]], start: int, end: int) -> None:
        """Invalidate the ranges that a buffered write of `start` to `end` may have left stale, before replying to it.

        `suspects` is the result of `Pages.take_suspects`, or the part of the write that has failed or was misplaced.
        The bytes of the write are left out if the kernel writes those pages back.
        """
        # A writer keeps a partly written last page locked until we reply, unless that page is valid.  Its invalidation
        # would then wait for the reply, so it runs separately.  Otherwise the other pages would still count as stale
        # after the reply, and a store to one of them would not be written back.
        last_page = (end - 1) // PAGESIZE * PAGESIZE
        is_partial = start > last_page or end < last_page + PAGESIZE
        split = last_page if is_partial else end
        before_split = [(at, min(stop, split)) for at, stop in suspects if at < split]
        others_dropped = trio.Event()
        with trio.move_on_after(LONGEST_HOLD_BACK, shield=True):
            if before_split:
                self.stale_ranges.written(ino, others_dropped, min(start, split), split)
                self.defer(partial(self._drop_stale, ino, before_split, others_dropped))
            if any(stop > split for _, stop in suspects):
                await self._drop_last_page(ino, max(start, split), end)
            if before_split:
                await others_dropped.wait()

    async def _drop_last_page(self, ino: int, start: int, end: int) -> None:
        """Invalidate the page that a pending cached write has partly filled.  Return early if the writer holds it."""
        found = self._known(ino)
        page = start - start % PAGESIZE
        dropped = trio.Event()
        self.stale_ranges.written(ino, dropped, start, end)
        found.count_invalidation(1)
        has_finished = False
        try:
            has_finished = await self._notifications.begin_invalidation(ino, page, PAGESIZE)
        finally:
            found.count_invalidation(-1)
            if has_finished:
                self.stale_ranges.dropped(ino, dropped)
            else:
                self.defer(partial(self._drop_stale, ino, [(page, end)], dropped))
        # If a READ or a write-back blocks the invalidation, the writer does not hold the page, which may be valid.
        if not has_finished and found.pages().is_pending(Locked.UNREAD | Locked.UNWRITTEN, page, end):
            await dropped.wait()

    async def _drop_stale(self, ino: int, ranges: list[tuple[int, int]], dropped: trio.Event) -> None:
        """Invalidate (start, end) ranges.  Then set `dropped`, and forget the stale range that is recorded under it."""
        await self._drop_ranges(ino, ranges)
        self.stale_ranges.dropped(ino, dropped)
        dropped.set()

    def will_clear(self, ino: int, start: int, end: int, pid: int) -> None:
        """Record that the thread `pid` will clear a cached byte range after the reply that is about to be sent.

        The kernel removes whole folios, but may only zero the partly covered ones at the edges, which stay valid.  By
        then they may hold newer data from another node.  So they are invalidated once the system call has returned.
        """
        found = self._known(ino)
        edges = {at - at % PAGESIZE for at in (start, end) if at % PAGESIZE}
        if found.has_pages:
            edges |= {at - at % PAGESIZE for at in (start, end - 1)}
        pages = found.pages()
        found.size_state().punched()

        async def drop_edges() -> None:
            caller = ThreadProgress(pid)
            while not caller.has_returned(pages.is_pending(Locked.UNREAD | Locked.UNWRITTEN, start, end)):
                await trio.sleep(INVALIDATION_TIMEOUT)
            for at in edges:
                await self.drop(ino, at, at + PAGESIZE)

        if edges:
            self.defer(drop_edges)

    def bypassed(self, ino: int) -> None:
        """Count an O_DIRECT write to a file with cached pages, and drop all its pages after `BYPASSES` such writes.

        The kernel does not report when it evicts pages.  Without this step, a file that was once read through the cache
        would need an invalidation for every later direct write.
        """
        pages = self._known(ino).pages()
        additions = pages.additions

        async def drop_all() -> None:
            await self.drop(ino)
            if pages.additions == additions:
                pages.take(0)

        # A program may have pinned a mapped page, and would lose what it stores there.
        if pages.bypassed() == BYPASSES and ino not in self.mapped:
            self.defer(drop_all)

    def staging(self, ino: int, start: int, end: int, *, is_write: bool = False) -> AbstractContextManager[None]:
        """Return a context in which invalidations skip a byte range, because a stalled request keeps it locked.

        The request is waiting for something that may itself need an invalidation: the staging of offline data by
        another node, free space, or a change of the kernel's size.
        """
        return self._pending(Locked.STALLED | Locked.WHOLE_FOLIO if is_write else Locked.STALLED, ino, start, end)

    def invalidate_after_reply(self, ino: int, start: int, end: int) -> None:
        """Invalidate a byte range in the background, as soon as the pending reply has unlocked its pages."""
        found = self._inodes.get(ino)
        if found is not None:
            found.pages().add(start, end)
            self.defer(partial(self.drop, ino, start, end))

    async def discard(self, ino: int, start: int, end: int) -> None:
        """Invalidate pages whose write-back has failed.  Call this before the reply, which marks them clean.

        The invalidation blocks until that reply.  Starting it first puts it ahead of a thread waiting in msync(2).
        """
        dropped = trio.Event()

        async def drop() -> None:
            await self.drop(ino, start, end)
            self.discarding[ino].remove(dropped)
            if not self.discarding[ino]:
                del self.discarding[ino]
            dropped.set()

        self.discarding.setdefault(ino, set()).add(dropped)
        self._known(ino).pages().add(start, end)
        self.defer(drop)
        await self._notifications.begin_invalidation(ino, start, end - start)

    async def wait_for_discards(self, ino: int) -> None:
        """Wait for the invalidations that `discard` has started so far."""
        for dropped in list(self.discarding.get(ino, ())):
            await dropped.wait()

    def defer(self, invalidate: Callable[[], Awaitable[None]]) -> None:
        """Run a step in the background, because it may block on pending requests."""
        self._deferred.append(invalidate)
        self._woken.set()

    # -- revoked locks -------------------------------------------------------------------------------------------------

    async def give_up(self, lock: RevokedLock, inodes: Sequence[tuple[int, CachedInode]]) -> None:
        """Invalidate all pages of these inodes for a revoked lock; dirty pages are written back first."""
        _, first, *_ = key_fields(lock.start)
        group = self._group(first)
        group.is_giving_up = True
        try:
            await self._give_up(lock, group, inodes)
            if lock.old_mode == LockMode.WRITE:
                await self._end_loans(lock, first)
        finally:
            group.is_giving_up = False
            self._wake()

    async def _give_up(self, lock: RevokedLock, group: _Group, inodes: Sequence[tuple[int, CachedInode]]) -> None:
        """Invalidate pages in rounds, admitting the writes that block a round, until no cached page is left."""
        # Dirty mapped pages come back as WRITE requests, which must be admitted immediately.
        timeout = 0.0 if any(found.mappable_handles for _, found in inodes) else INVALIDATION_TIMEOUT
        was_writable = lock.old_mode == LockMode.WRITE
        group.admits_programs = True
        reserve = INVALIDATION_TIMEOUT
        # Under a write lock, pending writes can be admitted.  Their pages are not skipped, because a mapping may have
        # dirtied them.
        excluded = Locked.STALLED | Locked.READ | (0 if was_writable else Locked.WRITE)
        await self._finish_appends(lock, group)
        while pages := [
            (found, ino, *piece) for ino, found in inodes if found.has_pages for piece in found.pages().take(excluded)
        ]:
            dropped = trio.Event()
            for _, ino, at, length in pages:
                group.invalidating.setdefault(ino, []).append((at, length))
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drop, pages, dropped)
                with trio.move_on_after(timeout):
                    await dropped.wait()
                if was_writable and not dropped.is_set():
                    group.revoked = lock
                    await self._admit(group, dropped, reserve)
                while not dropped.is_set():
                    # These requests get the lock only after we release it, so start over without their pages.
                    if self._is_blocked(group, Locked.STALLED | Locked.READ | Locked.WRITE):
                        for found, _, start, length in pages:
                            found.pages().add(start, start + length)
                        break
                    await self._changed.wait()
                if dropped.is_set():
                    # Busy programs have new pages by now.  Hold them back longer each round, until none are left.
                    group.admits_programs = False
                    reserve = min(2 * reserve, LONGEST_HOLD_BACK)
                nursery.cancel_scope.cancel()
            group.revoked = None
            group.invalidating = {}
            group.written_back = set()
            while group.admitted:
                await self._changed.wait()
            await self._finish_appends(lock, group)
        if not may_read(lock.new_mode):
            group.revocations += 1

    async def _admit(self, group: _Group, dropped: trio.Event, reserve: float) -> None:
        """Let writes run under the revoked lock until the invalidation ends, or blocks on a READ or a stalled request.

        Programs can dirty pages faster than they are written back.  So their writes are held back as long as write-back
        makes progress.  If write-back stalls for `reserve` seconds, it may be blocked on those writes, so they are
        allowed to run.  That timeout doubles each time it expires, because the write-back may just be slow.
        """

        def has_ended() -> bool:
            return dropped.is_set() or self._is_blocked(group, Locked.STALLED | Locked.READ)

        while not has_ended():
            self._wake()
            count = len(group.written_back)
            with trio.move_on_after(math.inf if group.admits_programs else reserve) as waiting:
                while not has_ended() and len(group.written_back) == count:
                    await self._changed.wait()
            if waiting.cancelled_caught:
                reserve = min(2 * reserve, LONGEST_HOLD_BACK)
            group.admits_programs = waiting.cancelled_caught

    def _is_blocked(self, group: _Group, reasons: Locked) -> bool:
        """Return True if a request keeps pages under invalidation locked for one of the `Locked` reasons."""
        return any(
            self._inodes[ino].pages().is_pending(reasons, at, at + length)
            for ino in group.pending
            if ino in self._inodes
            for at, length in group.invalidating.get(ino, ())
        )

    async def _finish_appends(self, lock: RevokedLock, group: _Group) -> None:
        """Admit the second half of each append that the kernel has split, so that no other node appends in between."""
        admits_programs = group.admits_programs
        while group.split_appends:
            ino, (offset, pid, answered) = group.split_appends.popitem()
            pages = self._inodes.get(ino, CachedInode()).pages()
            with trio.move_on_after(APPEND_TIMEOUT):
                await answered.wait()
                appender = ThreadProgress(pid)
                while not (appender.has_run() or _is_written_at(pages, offset)):
                    await trio.sleep(INVALIDATION_TIMEOUT)
            await self._notifications.read_queue(ino)
            group.revoked = lock
            group.invalidating = {ino: [(offset, 1)]}
            group.admits_programs = True
            self._wake()
            while group.admitted or _is_written_at(pages, offset):
                await self._changed.wait()
            group.revoked = None
            group.invalidating = {}
            group.admits_programs = admits_programs

    async def _drop(self, pages: _Pieces, dropped: trio.Event) -> None:
        """Invalidate the ranges, and set `dropped`.  Rules drop_refills and reader_grace, rely on these records."""
        additions = [found.pages().additions for found, *_ in pages]
        for found, *_ in pages:
            found.count_invalidation(1)
        try:
            mappable = {ino for found, ino, *_ in pages if found.mappable_handles}
            await self.bulk.invalidate([piece[1:] for piece in pages], mappable)
            for (found, _, start, length), before in zip(pages, additions):
                found.pages().forget_refills(start, start + length, before)
                found.pages().forget_unfilled(start, start + length, before)
        finally:
            for found, *_ in pages:
                found.count_invalidation(-1)
            dropped.set()
            self._wake()

    def next_change(self, ino: int) -> trio.Event:
        """Return an event that is set by the next `wake_waiters` call for any inode in the same group."""
        group = self._group(ino)
        if group.changed is None:
            group.changed = trio.Event()
        return group.changed

    def wake_waiters(self, ino: int) -> None:
        """Wake the requests that wait for offline data in an inode's group, after a revocation or a local change."""
        group = self._group(ino)
        if group.changed is not None:
            group.changed.set()
            group.changed = None

    async def run(self) -> None:
        """Run the steps passed to `defer`, each in its own task, until cancelled."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._woken.wait()
                self._woken = trio.Event()
                deferred = self._deferred
                self._deferred = []
                for invalidate in deferred:
                    nursery.start_soon(interpreted, invalidate)

    def _group(self, ino: int) -> _Group:
        return self._groups[ino // LOCK_GROUP]


def _is_written_at(pages: Pages, offset: int) -> bool:
    """Return True if a WRITE that begins at `offset` may be waiting for the cluster lock."""
    return any(at == offset for at, _ in pages.ranges(Locked.WRITE))


class _Revoked:
    """Marker for a request that must run under the revoked `lock`, because it may be blocking the invalidation."""

    def __init__(self, lock: RevokedLock) -> None:
        self.lock = lock
