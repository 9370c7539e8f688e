"""Invalidation of the kernel's pages when a lock is revoked (spec 05 §10.3, §10.4, §10.8).

The kernel keeps pages locked while a request for them is pending, and invalidation blocks on locked pages.  So the
pages of READs are left out, and writes that would have to wait for the revoked lock run under its old mode; the
package's docstring has the reasons.
"""

from __future__ import annotations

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
from typing import TypeVar

import trio

from scoutfs.client.volume.held_locks import HeldLock, RevokedLock
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.inode import BLOCK_SIZE, SIZE_MAX
from scoutfs.files.items import key_fields
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.host.scheduling import ThreadProgress
from scoutfs.locks.messages import may_read
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.bulk_write_back import BulkWriteBack
from scoutfs.mount.kernel_cache.inode_state import CachedInode, Locked, outside
from scoutfs.mount.kernel_cache.stale_ranges import StaleRanges

INVALIDATION_TIMEOUT = 0.002
"""Seconds that an invalidation may take before pending requests are admitted under the revoked lock."""
LONGEST_RESERVE = 0.5
"""Maximum delay in seconds before programs are admitted again: their pages come back each time."""
APPEND_TIMEOUT = 1.0
"""Seconds for which a revoked lock waits for an appender that gets no processor."""
BYPASSES = 64
"""Number of writes with O_DIRECT, without a new page in between, after which the pages of a file are dropped."""

_DIRTY = Locked.UNWRITTEN | Locked.STALLED
"""Requests that may carry dirty pages."""
_Result = TypeVar("_Result")
_Pieces = Sequence[tuple[CachedInode, int, int, int]]
"""Byte ranges of files: state, inode number, start and length."""


class _Group:
    """State of one lock, and of the requests that are admitted while it is revoked.

    revoked: the lock while it is revoked and blocked on requests
    invalidating: by inode, start and length of the ranges whose invalidation is in progress
    pending: by inode, the number of requests that keep pages locked
    admits_programs: False while the writes of programs have to wait, so that the invalidation can finish
    admitted: number of requests that run under the revoked lock
    written_back: inode and start of the dirty pages that were written during this invalidation
    is_giving_up: its pages are being invalidated, and `Pages` has forgotten them already
    revocations: number of times that all pages under the lock were invalidated
    changed: set when offline data may have been staged
    split_appends: by inode, the offset and thread of the request that may continue an append, and the earlier reply
    """

    def __init__(self) -> None:
        self.revoked: RevokedLock | None = None
        self.invalidating: dict[int, list[tuple[int, int]]] = {}
        self.pending = Counter[int]()
        self.admits_programs = self.is_giving_up = False
        self.written_back: set[tuple[int, int]] = set()
        self.admitted = self.revocations = 0
        self.changed: trio.Event | None = None
        self.split_appends: dict[int, tuple[int, int, trio.Event]] = {}

    def waits_for(self, ino: int, start: int, end: int, *, of_program: bool) -> bool:
        """Return True if an invalidation may block on this change, and the old mode of the lock serves it.

        All other requests wait for the next grant: if they were admitted too, there would always be new pages to
        invalidate.
        """
        if self.revoked is None or self.revoked.old_mode != LockMode.WRITE or (of_program and not self.admits_programs):
            return False
        return any(at < end and start < at + length for at, length in self.invalidating.get(ino, ()))


class PageCacheInvalidator:
    """Pages that the kernel has cached, of all files.  To be used in one event loop.

    known: returns the state of an inode and creates it if there is none
    inodes: all inodes that the kernel has cached
    stale_ranges: ranges written by direct I/O, see `invalidate_older_pages`
    before_release: called with a lock that was held for writing and its first inode, after its pages are invalidated
    """

    def __init__(
        self,
        client: VolumeClient,
        known: Callable[[int], CachedInode],
        inodes: Mapping[int, CachedInode],
        notifications: BlockingNotifications,
    ) -> None:
        self._client, self._known, self._inodes, self._notifications = client, known, inodes, notifications
        self._groups = defaultdict[int, _Group](_Group)
        self._deferred: list[Callable[[], Awaitable[None]]] = []
        self._changed, self._woken = trio.Event(), trio.Event()
        self.stale_ranges, self.bulk = StaleRanges(), BulkWriteBack(notifications)
        self.before_release: Callable[[RevokedLock, int], Awaitable[None]] | None = None
        self.discarding: dict[int, set[trio.Event]] = {}
        """Events for the ends of the calls of `discard`, by inode."""
        self.mapped: set[int] = set()
        """Files that may have pages in a writable mapping: they got pages while they were open for that."""

    # -- requests ------------------------------------------------------------------------------------------------------

    def reading(self, ino: int) -> AbstractAsyncContextManager[HeldLock]:
        """Hold the lock of a file for a read that keeps no pages locked."""
        return self._client.locked(inode_request(ino // LOCK_GROUP, LockMode.READ))

    def locked(self, ino: int, start: int, end: int) -> AbstractAsyncContextManager[HeldLock]:
        """Hold the lock of a file for a READ whose pages the kernel keeps locked."""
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
        return (found := self._inodes.get(ino)) is not None and found.writers > 0

    def will_cache(self, ino: int) -> None:
        """Record a request that leaves pages of a file in the cache."""
        if self._known(ino).writers:
            self.mapped.add(ino)

    async def run_admitted(
        self, ino: int, change: Callable[[VolumeClient | RevokedLock], Awaitable[_Result]]
    ) -> _Result:
        """Return the result of `change`, a request that blocks the write-back of dirty pages of a file.

        The revocation of a lock blocks on that write-back, so `change` may have to run under the revoked lock.  It is
        cancelled and called again then.  Only a file that is open for reading and writing can have such pages, through
        a mapping.
        """
        if not self.is_mappable(ino):
            return await change(self._client)
        done = await self._unless_revoked(ino, lambda: change(self._client))
        return await self._under_revoked_lock(ino, done, change)

    async def write(
        self,
        ino: int,
        start: int,
        end: int,
        write: Callable[[VolumeClient | RevokedLock], Awaitable[_Result]],
        *,
        of_program: bool = False,
    ) -> _Result:
        """Return the result of `write`, whose pages the kernel keeps locked; it may be cancelled and called again.

        This applies even if the lock is free now: it can be revoked while `write` waits for something else.

        of_program: it is not the write-back of dirty pages
        """
        group, normally = self._group(ino), partial(write, self._client)
        revocations = group.revocations
        try:
            with self._pending(Locked.UNWRITTEN, ino, start, end):
                with self._pending(Locked.WRITE, ino, start, end):
                    done = await self._unless_revoked(ino, normally, start, end, of_program=of_program)
                return await self._under_revoked_lock(ino, done, write)
        finally:
            if group.revoked is not None and not of_program:
                group.written_back.add((ino, start))
            self._wake()
            if group.revocations != revocations:
                # the revocation has left these pages out, and they are stale except for the written bytes
                self.invalidate_after_reply(ino, start, end)

    def appended(self, ino: int, offset: int, length: int, pid: int, answered: trio.Event) -> None:
        """Record an append through the page cache, immediately after its operation.

        `fuse_fill_write_pages` sends the bytes for a partly filled first page alone, and the rest of the call follows.
        """
        appends = self._group(ino).split_appends
        appends.pop(ino, None)
        if length < PAGESIZE and not (offset + length) % PAGESIZE:
            appends[ino] = offset + length, pid, answered

    async def wait_for_pending_writes(self, ino: int, start: int, end: int) -> None:
        """Wait until no pending WRITE overlaps these bytes.

        The kernel had the new bytes in its pages, but the pages were invalidated.  A READ must not return the old
        bytes.
        """
        pages = self._known(ino).pages()
        if pages.is_pending(Locked.UNWRITTEN, start, end):
            with self._pending(Locked.READ, ino, start, end):
                while pages.is_pending(Locked.UNWRITTEN, start, end):
                    await self._changed.wait()

    async def _under_revoked_lock(
        self, ino: int, done: _Result | _Revoked, change: Callable[[VolumeClient | RevokedLock], Awaitable[_Result]]
    ) -> _Result:
        """Return `done`, or the result of `change` under the revoked lock."""
        if not isinstance(done, _Revoked):
            return done
        try:
            return await change(done.lock)
        finally:
            self._leave(self._group(ino))

    def _request(self, ino: int) -> LockRequest:
        # pages that are read may be stored to through a mapping, without a request
        return inode_request(ino // LOCK_GROUP, LockMode.WRITE if self.is_mappable(ino) else LockMode.READ)

    @contextmanager
    def _pending(self, reason: Locked, ino: int, start: int, end: int) -> Iterator[None]:
        pages, pending = self._known(ino).pages(), self._group(ino).pending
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

    async def _unless_revoked(
        self,
        ino: int,
        normally: Callable[[], Awaitable[_Result]],
        start: int = 0,
        end: int = SIZE_MAX,
        *,
        of_program: bool = False,
    ) -> _Result | _Revoked:
        """Return the result of `normally`, or the revoked lock if its revocation is blocked on this request.

        The kernel may keep the pages of these bytes locked until the request is answered.
        """
        results: list[_Result] = []
        errors: list[Exception] = []
        group = self._group(ino)
        if group.revoked is not None and group.waits_for(ino, start, end, of_program=of_program):
            group.admitted += 1
            return _Revoked(group.revoked)
        revoked: RevokedLock | None = None

        async def run(scope: trio.CancelScope) -> None:
            try:
                results.append(await normally())
            except Exception as error:  # noqa: BLE001 (raised again by the caller, without a group around it)
                errors.append(error)
            scope.cancel()

        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run, nursery.cancel_scope)
                while not group.waits_for(ino, start, end, of_program=of_program):
                    await self._changed.wait()
                revoked = group.revoked
                # from now on the lock cannot be released until this request has ended
                group.admitted += 1
                nursery.cancel_scope.cancel()
        except BaseException:
            if revoked is not None:
                self._leave(group)
            # the result counts even if the caller was cancelled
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
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    async def drop(self, ino: int, start: int = 0, end: int = SIZE_MAX) -> None:
        """Invalidate pages of a file; dirty pages are written back first.  The caller must not hold a lock.

        Pages of requests that wait for staging are left out: they are locked until the archive has done its work.
        """
        await self._drop_ranges(ino, [(start, end)])

    async def _drop_ranges(self, ino: int, ranges: Sequence[tuple[int, int]]) -> None:
        found = self._inodes.get(ino)
        if found is None or (span := found.pages().span()) is None:
            return
        pages, ranges = found.pages(), [(max(start, span[0]), min(end, span[1])) for start, end in ranges]
        while pieces := [piece for it in ranges for piece in outside(*it, pages.ranges(Locked.STALLED))]:
            dropped = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drop, [(found, ino, *piece) for piece in pieces], dropped)
                while not (dropped.is_set() or any(pages.is_pending(Locked.STALLED, at, at + n) for at, n in pieces)):
                    await self._changed.wait()
                if dropped.is_set():
                    return
                nursery.cancel_scope.cancel()

    def may_be_dirty(self, ino: int, start: int, end: int) -> bool:
        """Return True if a mapping may have stores to these bytes that are not written back."""
        if not (found := self._known(ino)).writers:
            return False
        pages = found.pages()
        return pages.may_have(start, end) or pages.is_pending(_DIRTY, start, end) or self._group(ino).is_giving_up

    async def write_back(self, ino: int, *ranges: tuple[int, int]) -> bool:
        """Write back the stores to ranges (start, end) by a `drop`; return False if some may still be on their way."""
        while self._group(ino).is_giving_up:
            await self._changed.wait()
        await self._drop_ranges(ino, ranges)
        found = self._inodes.get(ino)
        return found is None or not any(found.pages().is_pending(_DIRTY, *it) for it in ranges)

    async def invalidate_older_pages(self, ino: int, writer: object) -> None:
        """Invalidate pages that may be older than the direct writes of `writer`.

        If the kernel writes such pages back meanwhile, only bytes that no direct write has changed count.  The caller
        must not hold a lock.  If the call is cancelled it returns normally, and the rest runs in the background: the
        data is written.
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
        """Invalidate the result of `Pages.take_suspects`, before the reply to the write of these bytes."""

        async def drop() -> None:
            for suspect in suspects:
                await self.drop(ino, *suspect)
            self.stale_ranges.dropped(ino, dropped)
            dropped.set()

        self.stale_ranges.written(ino, dropped := trio.Event(), start, end)
        self.defer(drop)
        # if such a page has left the cache since, the writer keeps the new one locked
        with trio.move_on_after(LONGEST_RESERVE, shield=True):
            await dropped.wait()

    def will_clear(self, ino: int, start: int, end: int, pid: int) -> None:
        """Record that the thread `pid` clears these bytes in the cache at some time after the reply, which follows now.

        It removes whole pages, but those at the edges stay valid, and may have later data of another mount by then.  So
        they are dropped when it has returned.
        """
        edges, pages = {at - at % PAGESIZE for at in (start, end) if at % PAGESIZE}, self._known(ino).pages()

        async def drop_edges() -> None:
            caller = ThreadProgress(pid)
            while not caller.has_returned(pages.is_pending(Locked.UNREAD | Locked.UNWRITTEN, start, end)):
                await trio.sleep(INVALIDATION_TIMEOUT)
            for at in edges:
                await self.drop(ino, at, at + PAGESIZE)

        if edges:
            self.defer(drop_edges)

    def bypassed(self, ino: int) -> None:
        """Record a write with O_DIRECT that had to invalidate pages; drop all pages after `BYPASSES` such writes.

        The kernel does not report that pages have left its cache.  Without this, each write to a file that was once
        read through the cache would need an invalidation.
        """
        pages = self._known(ino).pages()
        additions = pages.additions

        async def drop_all() -> None:
            await self.drop(ino)
            if pages.additions == additions:
                pages.take(0)

        # a program may have pinned a mapped page, and would lose what it stores there
        if pages.bypassed() == BYPASSES and ino not in self.mapped:
            self.defer(drop_all)

    def staging(self, ino: int, start: int, end: int) -> AbstractContextManager[None]:
        """Exclude bytes from invalidation: a request keeps their pages locked until something else has happened.

        That is the staging of offline data, for which another mount needs the lock, or a change of the kernel's size.
        """
        return self._pending(Locked.STALLED, ino, start, end)

    def invalidate_after_reply(self, ino: int, start: int, end: int) -> None:
        """Invalidate pages that were excluded, as soon as the request is answered that keeps them locked."""
        if (found := self._inodes.get(ino)) is not None:
            found.pages().add(start, end)
            self.defer(partial(self.drop, ino, start, end))

    async def discard(self, ino: int, start: int, end: int) -> None:
        """Invalidate pages whose write-back has failed; call this before the reply, which makes them clean.

        The invalidation blocks on that reply.  It is started first, so that it is ahead of a caller of msync(2).
        """

        async def drop() -> None:
            await self.drop(ino, start, end)
            self.discarding[ino].remove(dropped)
            if not self.discarding[ino]:
                del self.discarding[ino]
            dropped.set()

        self.discarding.setdefault(ino, set()).add(dropped := trio.Event())
        self._known(ino).pages().add(start, end)
        self.defer(drop)
        await self._notifications.begin_invalidation(ino, start, end - start)

    def defer(self, invalidate: Callable[[], Awaitable[None]]) -> None:
        """Run a step that may block on pending requests in the background."""
        self._deferred.append(invalidate)
        self._woken.set()

    # -- revoked locks -------------------------------------------------------------------------------------------------

    async def give_up(self, lock: RevokedLock, inodes: Sequence[tuple[int, CachedInode]]) -> None:
        """Invalidate all pages of these inodes, whose lock is revoked; dirty pages are written back first."""
        _, first, *_ = key_fields(lock.start)
        group = self._group(first)
        group.is_giving_up = True
        try:
            await self._give_up(lock, group, inodes)
            if lock.old_mode == LockMode.WRITE and self.before_release is not None:
                await self.before_release(lock, first)
        finally:
            group.is_giving_up = False
            self._wake()

    async def _give_up(self, lock: RevokedLock, group: _Group, inodes: Sequence[tuple[int, CachedInode]]) -> None:
        # dirty pages of a mapping come back as WRITE requests, which have to be admitted immediately
        timeout = 0.0 if any(found.writers for _, found in inodes) else INVALIDATION_TIMEOUT
        written = lock.old_mode == LockMode.WRITE
        group.admits_programs, reserve = True, INVALIDATION_TIMEOUT
        # Under the lock for writing, pending writes can run.  Their pages count: a mapping may have dirtied them.
        excluded = Locked.STALLED | Locked.READ | (0 if written else Locked.WRITE)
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
                if written and not dropped.is_set():
                    group.revoked = lock
                    await self._admit(group, dropped, reserve)
                while not dropped.is_set():
                    # these requests get the lock only after the release: begin again without their pages
                    if self._is_blocked(group, Locked.STALLED | Locked.READ | Locked.WRITE):
                        for found, _, start, length in pages:
                            found.pages().add(start, start + length)
                        break
                    await self._changed.wait()
                if dropped.is_set():
                    # Busy programs have new pages by now.  So they wait longer each time, until no pages are left.
                    group.admits_programs, reserve = False, min(2 * reserve, LONGEST_RESERVE)
                nursery.cancel_scope.cancel()
            group.revoked, group.invalidating, group.written_back = None, {}, set()
            while group.admitted:
                await self._changed.wait()
            await self._finish_appends(lock, group)
        if not may_read(lock.new_mode):
            group.revocations += 1

    async def _admit(self, group: _Group, dropped: trio.Event, reserve: float) -> None:
        """Admit writes until the pages are dropped, or a READ or a stalled request has some of them.

        Programs would dirty pages faster than these are written back.  So after each further page they wait, until the
        invalidation has written none for `reserve` seconds: it may be blocked on them.  That time doubles whenever
        it runs out, because the write-back may only be slow.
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
                reserve = min(2 * reserve, LONGEST_RESERVE)
            group.admits_programs = waiting.cancelled_caught

    def _is_blocked(self, group: _Group, reasons: Locked) -> bool:
        """Return True if a request is `Locked` for any of these reasons on pages that are being invalidated."""
        return any(
            self._inodes[ino].pages().is_pending(reasons, at, at + length)
            for ino in group.pending
            if ino in self._inodes
            for at, length in group.invalidating.get(ino, ())
        )

    async def _finish_appends(self, lock: RevokedLock, group: _Group) -> None:
        """Admit the rest of each append that the kernel has split, so that no other mount appends in between."""
        admits_programs = group.admits_programs
        while group.split_appends:
            ino, (offset, pid, answered) = group.split_appends.popitem()
            pages = self._inodes.get(ino, CachedInode()).pages()
            with trio.move_on_after(APPEND_TIMEOUT):
                await answered.wait()
                appender = ThreadProgress(pid)
                while not appender.has_run():
                    await trio.sleep(INVALIDATION_TIMEOUT)
            await self._notifications.read_queue(ino)
            group.revoked, group.invalidating, group.admits_programs = lock, {ino: [(offset, 1)]}, True
            self._wake()
            while group.admitted or any(at == offset for at, _ in pages.ranges(Locked.WRITE)):
                await self._changed.wait()
            group.revoked, group.invalidating, group.admits_programs = None, {}, admits_programs

    async def _drop(self, pages: _Pieces, dropped: trio.Event) -> None:
        for found, *_ in pages:
            found.size_state().pages_dropped()
        try:
            mappable = {ino for found, ino, *_ in pages if found.writers}
            await self.bulk.invalidate([piece[1:] for piece in pages], mappable)
        finally:
            for found, *_ in pages:
                found.size_state().pages_dropped()
            dropped.set()
            self._wake()

    def next_change(self, ino: int) -> trio.Event:
        """Return the event that the next `wake_waiters` for the lock of an inode sets."""
        group = self._group(ino)
        if group.changed is None:
            group.changed = trio.Event()
        return group.changed

    def wake_waiters(self, ino: int) -> None:
        """Wake the requests that wait for staging under the lock of an inode: it was revoked, or used for a change."""
        group = self._group(ino)
        if group.changed is not None:
            group.changed.set()
            group.changed = None

    async def run(self) -> None:
        """Invalidate pages that were excluded or deferred, for as long as the mount lives."""
        async with trio.open_nursery() as nursery:
            while True:
                await self._woken.wait()
                self._woken = trio.Event()
                deferred, self._deferred = self._deferred, []
                for invalidate in deferred:
                    nursery.start_soon(invalidate)

    def _group(self, ino: int) -> _Group:
        return self._groups[ino // LOCK_GROUP]


class _Revoked:
    def __init__(self, lock: RevokedLock) -> None:
        self.lock = lock
