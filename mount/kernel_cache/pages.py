"""Invalidation of the kernel's pages when a lock is revoked (spec 05 §10.3, §10.4, §10.8).

The kernel keeps pages locked while a request for them is pending, and invalidation blocks on locked pages.  So requests
that would have to wait for the revoked lock run under its old mode; the package's docstring has the reasons.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager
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
from scoutfs.locks.messages import may_read, serves
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.host.scheduling import wait_for_progress
from scoutfs.mount.kernel_cache.inode_state import CachedInode, FileState, outside, without
from scoutfs.mount.kernel_cache.stale_ranges import StaleRanges

INVALIDATION_TIMEOUT = 0.002
"""Seconds that an invalidation may take before pending requests are admitted under the revoked lock."""
LONGEST_RESERVE = 0.5
"""Maximum delay in seconds before programs are admitted again: their pages come back each time."""
APPEND_TIMEOUT = 1.0
"""Seconds for which a revoked lock waits for an appender that gets no processor."""
BYPASSES = 64
"""Number of writes with O_DIRECT, without a new page in between, after which the pages of a file are dropped."""

_Result = TypeVar("_Result")


class _Group:
    """State of one lock, and of the requests that are admitted while it is revoked.

    revoked: the lock while it is revoked and blocked on requests
    invalidating: (inode, start, length) of the ranges whose invalidation is in progress
    admits_programs: False while reads and writes of programs have to wait, so that the invalidation can finish
    admitted: number of requests that run under the revoked lock
    revocations: number of times that all pages under the lock were invalidated
    changed: set when offline data may have been staged
    """

    __slots__ = ("admits_programs", "admitted", "changed", "invalidating", "revocations", "revoked")

    def __init__(self) -> None:
        self.revoked: RevokedLock | None = None
        self.invalidating: Sequence[tuple[int, int, int]] = ()
        self.admits_programs = False
        self.admitted = self.revocations = 0
        self.changed: trio.Event | None = None

    def waits_for(self, mode: LockMode, ino: int, start: int, end: int, *, of_program: bool) -> bool:
        """Return True if an invalidation may block on this request, and the old mode of the lock serves it.

        All other requests wait for the next grant: if they were admitted too, there would always be new pages to
        invalidate.
        """
        if self.revoked is None or not serves(self.revoked.old_mode, mode) or (of_program and not self.admits_programs):
            return False
        return any(one == ino and at < end and start < at + length for one, at, length in self.invalidating)


class PageCacheInvalidator:
    """Pages that the kernel has cached, of all files.  To be used in one event loop.

    known: returns the state of an inode and creates it if there is none
    inodes: all inodes that the kernel has cached
    past: ranges written by direct I/O, see `invalidate_older_pages`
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
        self.stale_ranges = StaleRanges()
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
        file = self._known(ino).contents()
        with _pending_read(file, start, end):
            self._wake()
            normally = self._client.locked(request)
            taken = await self._unless_revoked(ino, request.mode, normally.__aenter__, start, end, of_program=True)
        if isinstance(taken, _Revoked):
            async with self._admitted(ino, taken.lock.held(request.mode)) as held:
                yield held
            return
        try:
            yield taken
        finally:
            await normally.__aexit__(None, None, None)

    def will_cache(self, ino: int) -> None:
        """Record a request that leaves pages of a file in the cache."""
        if self._known(ino).has_writers:
            self.mapped.add(ino)

    async def run_admitted(
        self, ino: int, change: Callable[[VolumeClient | RevokedLock], Awaitable[_Result]]
    ) -> _Result:
        """Return the result of `change`, a request that blocks the write-back of dirty pages of a file.

        The revocation of a lock blocks on that write-back, so `change` may have to run under the revoked lock.  It is
        cancelled and called again then.  Only a file that is open for reading and writing can have such pages, through
        a mapping.
        """
        found = self._inodes.get(ino)
        if found is None or not found.has_writers:
            return await change(self._client)
        done = await self._unless_revoked(ino, LockMode.WRITE, lambda: change(self._client))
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
        file = self._known(ino).contents()
        file.unwritten += ((start, end),)
        try:
            with self._pending_write(ino, start, end):
                self._wake()
                done = await self._unless_revoked(
                    ino, LockMode.WRITE, partial(write, self._client), start, end, of_program=of_program
                )
            return await self._under_revoked_lock(ino, done, write)
        finally:
            file.unwritten = without(file.unwritten, (start, end))
            self._wake()

    def appended(self, ino: int, offset: int, length: int, pid: int) -> None:
        """Record an append through the page cache, immediately after its operation.

        `fuse_fill_write_pages` sends the bytes for a partly filled first page alone, and the rest of the call follows.
        """
        may_continue = length < PAGESIZE and not (offset + length) % PAGESIZE
        self._known(ino).contents().split_append = (offset + length, pid) if may_continue else None

    async def wait_for_pending_writes(self, ino: int, start: int, end: int) -> None:
        """Wait until no pending WRITE overlaps these bytes.

        The kernel had the new bytes in its pages, but the pages were invalidated.  A READ must not return the old
        bytes.
        """
        file = self._known(ino).contents()
        if not file.unwritten:
            return
        with _pending_read(file, start, end):
            self._wake()
            while any(at < end and start < stop for at, stop in file.unwritten):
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
        found = self._inodes.get(ino)
        return inode_request(ino // LOCK_GROUP, LockMode.WRITE if found and found.has_writers else LockMode.READ)

    @contextmanager
    def _pending_write(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Exclude bytes from invalidation if the lock is only held for reading: their pages may be locked.

        If the lock is revoked meanwhile, older pages of these bytes are stale except for what is written to them.  They
        can be invalidated only after the request is answered.
        """
        file, group = self._known(ino).contents(), self._group(ino)
        revocations = group.revocations
        file.writing += ((start, end),)
        try:
            yield
        finally:
            file.writing = without(file.writing, (start, end))
            if group.revocations != revocations:
                self.invalidate_after_reply(ino, start, end)

    async def _unless_revoked(
        self,
        ino: int,
        mode: LockMode,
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
                while not group.waits_for(mode, ino, start, end, of_program=of_program):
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

    @asynccontextmanager
    async def _admitted(self, ino: int, holding: AbstractAsyncContextManager[HeldLock]) -> AsyncIterator[HeldLock]:
        try:
            async with holding as held:
                yield held
        finally:
            self._leave(self._group(ino))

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
        found = self._inodes.get(ino)
        if found is None or not found.has_pages:
            return
        file = found.contents()
        cached = [*file.reading, *([(file.page_start, file.page_end)] if file.page_end else [])]
        start, end = max(start, min(at for at, _ in cached)), min(end, max(stop for _, stop in cached))
        while pieces := outside(start, end, file.staging):
            dropped = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drop, [(ino, *piece) for piece in pieces], dropped)
                while not (dropped.is_set() or any(file.waits_between(at, at + n, staging=True) for at, n in pieces)):
                    await self._changed.wait()
                if dropped.is_set():
                    return
                nursery.cancel_scope.cancel()

    async def invalidate_older_pages(self, ino: int, writer: object) -> None:
        """Invalidate pages that may be older than the direct writes of `writer`.

        If the kernel writes such pages back meanwhile, only bytes that no direct write has changed count.  The caller
        must not hold a lock.  If the call is cancelled it returns normally, and the rest runs in the background: the
        data is written.
        """
        try:
            await self._drop_older_pages(ino, writer)
        except* trio.Cancelled:
            self._defer(partial(self._drop_older_pages, ino, writer))

    async def _drop_older_pages(self, ino: int, writer: object) -> None:
        found = self._inodes.get(ino)
        file = FileState() if found is None else found.contents()
        written = self.stale_ranges.of(ino, writer)
        is_held = file.extends and any(start < file.held_end for start, _ in written)
        if is_held:
            file.held_end = 0
        for start, end in written:
            await self.drop(ino, start // BLOCK_SIZE * BLOCK_SIZE, end)
        self.stale_ranges.dropped(ino, writer)
        if is_held:
            await wait_for_progress(file.readers)
        file.size_of_pages = None

    def bypassed(self, ino: int) -> None:
        """Record a write with O_DIRECT that had to invalidate pages; drop all pages after `BYPASSES` such writes.

        The kernel does not report that pages have left its cache.  Without this, each write to a file that was once
        read through the cache would need an invalidation.
        """
        found = self._known(ino)
        file = found.contents()
        additions = file.additions

        async def drop_all() -> None:
            await self.drop(ino)
            if file.additions == additions:
                file.page_start = file.page_end = 0
                self.begin_grace_period([found])

        file.bypasses += 1
        # a program may have pinned a mapped page, and would lose what it stores there
        if file.bypasses == BYPASSES and ino not in self.mapped:
            self._defer(drop_all)

    def begin_grace_period(self, inodes: Iterable[CachedInode]) -> None:
        """Keep the kernel's sizes of open files from growing while readers may hold their invalidated last pages."""
        files = [file for found in inodes if (file := found.contents()).held_end > found.size]
        for file in files:
            file.held_end, file.provisional = 0, file.provisional + 1

        async def wait() -> None:
            await wait_for_progress({reader for file in files for reader in file.readers})
            for file in files:
                file.provisional -= 1

        if files:
            self._defer(wait)

    @contextmanager
    def staging(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Exclude bytes from invalidation: a request keeps their pages locked until something else has happened.

        That is the staging of offline data, for which another mount needs the lock, or a probe of the size.
        """
        file = self._known(ino).contents()
        file.staging += ((start, end),)
        self._wake()
        try:
            yield
        finally:
            file.staging = without(file.staging, (start, end))

    def invalidate_after_reply(self, ino: int, start: int, end: int) -> None:
        """Invalidate pages that were excluded, as soon as the request is answered that keeps them locked."""
        if (found := self._inodes.get(ino)) is not None:
            found.add_pages(start, end)
            self._defer(partial(self.drop, ino, start, end))

    @contextmanager
    def provisional(self, ino: int, start: int, end: int) -> Iterator[None]:
        """Invalidate the pages of a READ after its reply; the kernel's size does not grow meanwhile (`page_reads`).

        That includes the time until the readers which have blocked on these pages have made progress.
        """
        found = self._known(ino)
        file = found.contents()
        # the reply may release a writer
        file.resizes += file.write_end > 0
        file.settled_size = None
        file.provisional += 1
        has_failed = True

        async def invalidate() -> None:
            await self.drop(ino, start, end)
            await wait_for_progress(file.readers)
            file.provisional -= 1
            file.unread -= has_failed

        try:
            yield
            has_failed = False
        finally:
            file.unread += has_failed
            file.add_pages(start, end)
            self._defer(invalidate)

    def _defer(self, invalidate: Callable[[], Awaitable[None]]) -> None:
        self._deferred.append(invalidate)
        self._woken.set()

    # -- revoked locks -------------------------------------------------------------------------------------------------

    async def give_up(self, lock: RevokedLock, inodes: Sequence[tuple[int, CachedInode]]) -> None:
        """Invalidate all pages of these inodes, whose lock is revoked; dirty pages are written back first."""
        _, first, *_ = key_fields(lock.start)
        group = self._group(first)
        # dirty pages of a mapping come back as WRITE requests, which have to be admitted immediately
        timeout = 0.0 if any(found.has_writers for _, found in inodes) else INVALIDATION_TIMEOUT
        written = lock.old_mode == LockMode.WRITE
        group.admits_programs, reserve = True, INVALIDATION_TIMEOUT
        await self._finish_appends(lock, group, inodes)
        while pages := [(found, ino, *piece) for ino, found in inodes for piece in found.take_pages(written=written)]:
            dropped = trio.Event()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._drop, [(ino, start, length) for _, ino, start, length in pages], dropped)
                with trio.move_on_after(timeout):
                    await dropped.wait()
                if written and not dropped.is_set():
                    group.revoked = lock
                    group.invalidating = [(ino, at, length) for _, ino, at, length in pages]
                    self._wake()
                    if not group.admits_programs:
                        with trio.move_on_after(reserve):
                            await dropped.wait()
                        group.admits_programs = True
                        self._wake()
                    while not (
                        dropped.is_set()
                        or any(found.waits_between(at, at + length, staging=True) for found, _, at, length in pages)
                    ):
                        await self._changed.wait()
                while not dropped.is_set():
                    # a request that needs a higher mode than this lock had gets it only after the release: exclude its
                    # pages
                    if any(found.waits_between(start, start + length) for found, _, start, length in pages):
                        for found, _, start, length in pages:
                            found.add_pages(start, start + length)
                        break
                    await self._changed.wait()
                nursery.cancel_scope.cancel()
            group.revoked, group.invalidating = None, ()
            # Busy programs have new pages by now.  So they wait longer each time, until no pages are left.
            group.admits_programs, reserve = False, min(2 * reserve, LONGEST_RESERVE)
            while group.admitted:
                await self._changed.wait()
            await self._finish_appends(lock, group, inodes)
        if not may_read(lock.new_mode):
            group.revocations += 1

    async def _finish_appends(
        self, lock: RevokedLock, group: _Group, inodes: Sequence[tuple[int, CachedInode]]
    ) -> None:
        """Admit the rest of each append that the kernel has split, so that no other mount appends in between."""
        admits_programs = group.admits_programs
        files = [(ino, found.file) for ino, found in inodes if found.file and lock.old_mode == LockMode.WRITE]
        while split := [(ino, file, file.split_append) for ino, file in files if file.split_append]:
            ino, file, (offset, pid) = split[0]
            file.split_append = None
            with trio.move_on_after(APPEND_TIMEOUT):
                while file.write_end == offset and file.writer != pid:
                    await trio.sleep(INVALIDATION_TIMEOUT)  # the first part is not answered yet
                await wait_for_progress([pid])
            await self._notifications.read_queue(ino)
            group.revoked, group.invalidating, group.admits_programs = lock, [(ino, offset, 1)], True
            self._wake()
            while group.admitted or any(at == offset for at, _ in file.writing):
                await self._changed.wait()
            group.revoked, group.invalidating, group.admits_programs = None, (), admits_programs

    async def _drop(self, pages: list[tuple[int, int, int]], dropped: trio.Event) -> None:
        try:
            await self._notifications.invalidate_pages(pages)
        finally:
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


@contextmanager
def _pending_read(file: FileState, start: int, end: int) -> Iterator[None]:
    """Exclude bytes from invalidation: their pages are locked, and hold no data yet that could be stale."""
    file.reading += ((start, end),)
    try:
        yield
    finally:
        file.reading = without(file.reading, (start, end))
