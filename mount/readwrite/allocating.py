"""FALLOCATE requests that allocate blocks, and the record of what a failed one has to give back."""

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.writing import check_fits, need_online, preallocate
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import GrantNeeded
from scoutfs.host.event_loop import next_turn
from scoutfs.mount.kernel_cache.inode_state import outside
from scoutfs.mount.readwrite.runner import OperationRunner


class Allocating:
    """Job that allocates blocks for the bytes of a file from `start` to `end`, as fallocate(2) does.

    The size changes only with the last block, so that a failure leaves it as it was.

    taken: receives the ranges of file blocks that the job has allocated, and that nobody else relies on
    """

    def __init__(
        self,
        runner: OperationRunner,
        ino: int,
        start: int,
        end: int,
        caller: Caller,
        taken: list[range],
        *,
        keep_size: bool,
    ) -> None:
        self._runner = runner
        self._ino = ino
        self._start = start
        self._resume_at = start
        self._end = end
        self._caller = caller
        self._taken = taken
        self._keep_size = keep_size
        self._eof: int | None = None
        """Size of the file in blocks, as last seen."""

    async def run(self) -> None:
        """Allocate the blocks that are missing, and announce the size unless it is kept.  May be called again."""
        cache = self._runner.cache
        found = cache.known(self._ino)
        at, self._resume_at = self._resume_at, self._start
        try:
            while at < self._end:
                if at > self._start:
                    await next_turn()
                size, at = await self._runner.run(self._step, at)
                self._runner.client.space.spent(self._ino)
                self._size_seen(size)
                found.size_state().seen(size)
                cache.written(self._ino)
            # Even if an earlier call extended the file, since its size may not be announced yet.
            if not self._keep_size:
                await cache.growth.announce({self._ino: found})
        except BaseException as error:
            if isinstance(error, GrantNeeded):  # that happens at each step, so starting over would take quadratic time
                self._resume_at = at
            # The kernel keeps its attributes after a failure, but the file may have grown.
            cache.changed(self._ino)
            raise

    def _step(self, batch: WriteBatch, at: int) -> tuple[int, int]:
        """Allocate as much as fits into one operation; return the file size and the offset to continue at."""
        inode = batch.open(self._ino)
        self._size_seen(inode.size)
        check_fits(batch, inode, at, self._end)
        grows = not self._keep_size and self._end > inode.size
        if grows:
            need_online(batch, inode)
        with self._runner.client.space.limiting(batch.space, self._ino):
            took = self._taken.append
            at = preallocate(batch, self._ino, at, self._end - at, self._caller, keep_size=True, took=took)
        if grows and at >= self._end:
            preallocate(batch, self._ino, self._end - 1, 1, self._caller)
        return inode.size, at

    def _size_seen(self, size: int) -> None:
        """Leave the file the blocks over which it has grown.  A fallocate on another node may have relied on them."""
        eof = -(-size // BLOCK_SIZE)
        if self._eof is not None and eof > self._eof:
            parts = [part for blocks in self._taken for part in outside(blocks.start, blocks.stop, [(self._eof, eof)])]
            self._taken[:] = [range(start, start + length) for start, length in parts]
        self._eof = eof
