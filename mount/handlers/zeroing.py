"""FALLOCATE requests that punch a hole or zero a range, and their effect on the kernel's pages.

The kernel writes back the dirty pages of the range before the request, and clears the range in its cache after a
successful reply.  A mapping can dirty these pages again in between, so the change is treated like a direct write.
"""

from functools import partial

from scoutfs.files.batch import WriteBatch
from scoutfs.files.data.zeroing import zero
from scoutfs.host.event_loop import next_turn
from scoutfs.mount.callers.credentials import changer
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.runner import OperationRunner
from scoutfs.mount.handlers.staging_waiters import KernelLocks, Waits


class Zeroing:
    """Job that zeroes the bytes of a file from `start` to `end`.  For `keep_blocks`, see `files.data.zeroing.zero`."""

    def __init__(
        self, runner: OperationRunner, ino: int, start: int, end: int, request: Request, *, keep_blocks: bool
    ) -> None:
        self._runner = runner
        self._cache = runner.cache
        self._ino = ino
        self._start = start
        self._at = start
        """First byte that has not been zeroed yet."""
        self._end = end
        self._pid = request.pid
        self._zero = partial(zero, caller=changer(request), keep_blocks=keep_blocks)

    async def run(self) -> None:
        """Zero the range once the file is online.  An error other than ENOSPC may leave it partly zeroed."""
        await self._runner.staging.once_staged(
            Waits.WRITE, KernelLocks(self._pid, inode=True), self._in_steps, self._ino
        )

    async def _in_steps(self) -> None:
        try:
            while True:
                await self._runner.client.wait_for_room()
                self._at = await self._runner.run(self._step)
                self._cache.written(self._ino)
                if self._at >= self._end:
                    break
                await next_turn()
        except BaseException:
            # The kernel keeps its cached attributes after a failure, but earlier steps may have changed them.
            self._cache.changed(self._ino)
            raise
        finally:
            await self._cache.pages.invalidate_older_pages(self._ino, self)

    def _step(self, batch: WriteBatch) -> int:
        done = self._zero(batch, self._ino, self._at, self._end - self._at, has_begun=self._at > self._start)
        self._cache.pages.stale_ranges.written(self._ino, self, self._at, done)
        return done
