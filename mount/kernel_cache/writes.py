# cython: annotation_typing=False, auto_pickle=False
"""The door for a WRITE request: its effect on the kernel's cached pages and file size."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from os import O_APPEND, O_DIRECT
from typing import Any

import trio

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.mount.fuse.init_flags import MAX_WRITE
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.kernel_cache.handles import whole_blocks
from scoutfs.mount.kernel_cache.inodes import KernelInodeCache
from scoutfs.mount.kernel_cache.kernel_size import Need

Steps = Callable[[Any], Awaitable[int]]
"""Function that writes the remaining data through the client or a revoked lock, and returns the total bytes done."""


class KernelWrite:
    """The kernel's side of one WRITE of `length` bytes.  Create it when the request arrives, since rules rely on that.

    There are three kinds.  A *direct* write bypasses the page cache.  A *cached* write comes from a program through the
    page cache.  The third kind is the write-back of dirty *pages* of a mapping, which ends with `write_back`.

    For the other two, the handler either writes the data at once or makes one `attempt` after another, followed by
    `attempts_ended`.  Then come `before_reply`, unless the write has failed, and `answered`.

    direct_io: the handle was opened with FUSE's `direct_io` flag
    """

    def __init__(
        self, cache: KernelInodeCache, ino: int, offset: int, length: int, request: Request, direct_io: bool
    ) -> None:
        self._cache = cache
        self._ino = ino
        self._offset = offset
        self._length = length
        self._request = request
        self._found = cache.known(ino)
        self._cached = self._found.pages()
        self._size = self._found.size_state()
        self._appends = request.flags & O_APPEND != 0
        # O_DIRECT counts too, because the kernel does not invalidate pages that were read during an asynchronous write.
        self.is_direct = not request.pages and (direct_io or request.flags & O_DIRECT != 0)
        self._has_attempted = False
        """False as long as a direct write overlaps no cached page; see `allows_at_once`."""
        self._has_hidden = False
        """True once `KernelSize.hide` has been called for this write."""
        self._is_misplaced = False
        """True if an append went to a different offset than the kernel expected, because its size was stale."""
        self._announces = False
        """True if the new size must be announced to other nodes before the reply."""
        self._answered: trio.Event | None = None
        """Event that is set when a cached append is answered; see `PageCacheInvalidator.appended`."""
        if not self.is_direct:
            cache.pages.will_cache(ino)
        if not request.pages:
            self._size.write_arrived(request.pid, self.is_direct, self._appends)

    def allows_at_once(self) -> bool:
        """Return True if the data can be written without an `attempt`, because the kernel needs no step around it."""
        end = self._offset + self._length
        # A direct write has to invalidate the pages that it overlaps, and to wait for a probe (rule
        # write_awaits_probe).
        if self.is_direct and (self._cached.may_have(self._offset, end) or self._size.is_probe_clearing()):
            return False
        # An append may land at an unexpected offset, and would then have to invalidate pages.
        if self._appends and (self._cached.end or not self.is_direct):
            return False
        return not self._size.grace_period(end)  # rule reader_grace

    async def attempt(self, steps: Steps, client: Any) -> int:
        """Make one attempt to write the remaining data, and return the result of `steps`."""
        self._has_attempted = True
        if self.is_direct:
            return await self._past_the_cache(steps, client)

        async def through_the_cache(through: Any) -> int:
            done = await steps(through)
            if self._appends:
                if self._answered is None:
                    self._answered = trio.Event()
                self._cache.pages.appended(self._ino, self._offset, done, self._request.pid, self._answered)
            return done

        start, end = whole_blocks(self._offset, self._length)
        self._add_pages()
        done: int = await self._cache.pages.write(
            self._ino, start, end, through_the_cache, of_program=not self._request.pages
        )
        self._add_pages()  # a revocation in the meantime would have cleared the record of cached pages
        return done

    async def _past_the_cache(self, steps: Steps, client: Any) -> int:
        cache = self._cache
        try:
            done = await steps(client)
        except BaseException:
            # Nothing was written, but a failed operation may have recorded the range.
            cache.pages.stale_ranges.dropped(self._ino, self)
            raise
        await cache.sizes.prepare(self._ino, Need.WRITE)  # rule write_awaits_probe
        if self._is_misplaced:
            # Rule misplaced_append.  The kernel is about to extend its size from a stale offset, which would expose
            # pages of zeros.
            with trio.CancelScope(shield=True):
                await cache.pages.drop(self._ino)
        await cache.pages.invalidate_older_pages(self._ino, self)
        if self._request.flags & O_DIRECT and self._cached.end:
            cache.pages.bypassed(self._ino)
        return done

    def storing(self, start: int, end: int) -> None:
        """Record, inside the operation, the bytes that a program's write stores.  That may be in another thread."""
        if not self.is_direct:
            self._cache.pages.stale_ranges.in_pages(self._ino, start, end)
        elif self._has_attempted:
            self._cache.pages.stale_ranges.written(self._ino, self, start, end)

    def to_store(self, start: int, end: int) -> list[tuple[int, int]]:
        """Return the parts of a byte range that a write-back may store, because the volume has nothing newer."""
        return self._cache.pages.stale_ranges.stored(self._ino, start, end)

    def written(self, old_size: int, done: int, actual_offset: int, length: int) -> None:
        """Record that an operation has written `length` bytes at `actual_offset`, after `done` bytes of the data."""
        self._cache.written(self._ino)
        self._found.data_changes += 1
        if not self.is_direct and length == self._length:
            self._add_pages()
        if self._request.pages:
            return
        offset = self._offset + done
        actual_end = actual_offset + length
        may_be_async = self.is_direct and not self._appends
        self._size.written(max(old_size, actual_end), offset + length, may_be_async)
        if may_be_async and self._size.has_shrunk:
            # Rule overtaken_write.  The kernel may not raise its size for this write, so make it ask for the size
            # again.
            self._cache.changed(self._ino)
        self._is_misplaced |= actual_offset != offset
        if actual_end > old_size:
            if self._found.shared:
                self._announces |= self._cache.growth.extended(self._ino, self._may_continue())
            if self.is_direct and self._cached.end and not self._has_hidden:  # rule hide_extension
                self._has_hidden = True
                self._size.hide(old_size)

    async def attempts_ended(self, done: int, has_failed: bool) -> None:
        """Invalidate the pages in which a cached write has put data that is not at that offset of the file.

        This cannot wait until after the reply.  After a failure, Linux marks even dirty pages invalid, so a read would
        undo stores.  After an append, it raises its size over the misplaced data (rule misplaced_append).
        """
        if not self.is_direct and (done < self._length or self._is_misplaced):
            start, end = self._offset + (0 if self._is_misplaced else done), self._offset + self._length
            self._add_pages()
            await self._cache.pages.drop_suspects(self._ino, [(start, end)], start, end)
        if not has_failed:
            await self._cache.sizes.wait_for_readers(self._found, self._offset + done)

    def before_reply(self, done: int) -> Awaitable[None] | None:
        """Return what has to precede the reply that reports `done` bytes, or None if nothing has."""
        suspects = None
        if not self.is_direct:
            end = self._offset + done
            suspects = self._cached.take_suspects(self._offset, end, self._request.pid)
            # Invalidations may skip unfilled pages, so this write must not leave data in them.
            start, stop = self._filled_pages()
            suspects += self._cached.unfilled_in(start, min(stop, end))
        # Rule append_holds_size.  The node that made our offset stale may be waiting for our size to grow, and so for
        # this reply.
        announces = self._announces and (self.is_direct or not self._is_misplaced)
        return self._drop_and_announce(suspects, self._offset + done, announces) if suspects or announces else None

    async def _drop_and_announce(self, suspects: list[tuple[int, int]] | None, end: int, announces: bool) -> None:
        if suspects:  # rule drop_refills
            await self._cache.pages.drop_suspects(self._ino, suspects, self._offset, end)
            await self._cache.sizes.wait_for_readers(self._found, end)
        if announces:
            await self._cache.growth.announce_write(self._ino)

    def answered(self, is_complete: bool) -> None:
        """Record the reply to a program's write, which follows without a checkpoint."""
        self._size.write_answered(self._has_hidden, not is_complete and self._request.flags & O_DIRECT != 0)
        if not self.is_direct:
            self._cached.writes_received()
        if self._answered is not None:
            self._answered.set()

    async def write_back(self, at_once: Callable[[], bool], with_waits: Callable[[], Awaitable[None]]) -> None:
        """Write dirty pages in one of two ways.  On failure, drop them, or the kernel would serve the lost data."""
        pages = self._cache.pages
        start, end = whole_blocks(self._offset, self._length)
        pages.bulk.write_arrived(self._ino)
        try:
            if not at_once():
                with pages.bulk.writing(self._ino, start, end):
                    await with_waits()
        except Exception:
            await pages.discard(self._ino, start, end)
            raise

    def _may_continue(self) -> bool:
        """Return True if the request ends where Linux splits a call: at its size limit, or after a partial page."""
        if self._length > MAX_WRITE - BLOCK_SIZE:
            return True
        return not self.is_direct and self._length < BLOCK_SIZE and (self._offset + self._length) % BLOCK_SIZE == 0

    def _add_pages(self) -> None:
        """Record the pages that this write makes valid.  A partly written page is valid only if it already was."""
        start, end = whole_blocks(self._offset, self._length) if self._request.pages else self._filled_pages()
        if start < end:
            self._cached.add(start, end)

    def _filled_pages(self) -> tuple[int, int]:
        """Return the start and end of the pages that the data covers completely; the range may be empty."""
        return -(-self._offset // BLOCK_SIZE) * BLOCK_SIZE, (self._offset + self._length) // BLOCK_SIZE * BLOCK_SIZE
