"""FALLOCATE requests that allocate blocks, and the record of what a failed one has to give back."""

from functools import partial

from scoutfs.files.batch import WriteBatch
from scoutfs.files.caller import Caller
from scoutfs.files.data.writing import check_fits, need_online, preallocate
from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.files.store import GrantNeeded, inode_request
from scoutfs.format.notices import NetBlocks, Notice, NoticeKind
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.handlers.backed_pages import without
from scoutfs.mount.handlers.runner import OperationRunner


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
        self._counts_on_others = False
        """True if the current step has found unwritten blocks, which another call may yet give back."""

    async def run(self) -> None:
        """Allocate the blocks that are missing, and announce the size unless it is kept.  May be called again."""
        cache = self._runner.cache
        found = cache.known(self._ino)
        at, self._resume_at = self._resume_at, self._start
        try:
            while at < self._end:
                if at > self._start:
                    await next_turn()
                self._counts_on_others = False
                size, reached = await self._runner.run(self._step, at, self._end)
                self._runner.client.space.spent(self._ino)
                self._size_seen(size)
                cache.resized(self._ino, size)
                if self._counts_on_others:
                    await self._secure(at, min(reached, self._end))
                at = reached
            # Even if an earlier call extended the file, since its size may not be announced yet.
            if not self._keep_size:
                await cache.growth.announce({self._ino: found})
        except BaseException as error:
            if isinstance(error, GrantNeeded):  # that happens at each step, so starting over would take quadratic time
                self._resume_at = at
            # The kernel keeps its attributes after a failure, but the file may have grown.
            cache.changed(self._ino)
            raise

    async def _secure(self, at: int, stop: int) -> None:
        """Keep the other nodes from giving back the blocks of a byte range, and replace those that are gone already.

        Both happen under the lock, which a node needs in order to take blocks or to give them back.
        """
        body = NetBlocks.build({"start": at // BLOCK_SIZE, "stop": -(-stop // BLOCK_SIZE)})
        holding = self._runner.client.locked(inode_request(self._ino // LOCK_GROUP))
        async with holding:
            while at < stop:
                await next_turn()
                _, at = await self._runner.run_through(holding, self._step, at, stop)
            await self._runner.cache.notifier.tell(Notice(NoticeKind.COUNTED, self._ino, body))

    def _step(self, batch: WriteBatch, at: int, stop: int) -> tuple[int, int]:
        """Allocate as much up to `stop` as fits into one operation; return the file size and the offset reached."""
        inode = batch.open(self._ino)
        self._size_seen(inode.size)
        check_fits(batch, inode, at, self._end)
        grows = not self._keep_size and self._end > inode.size
        if grows:
            need_online(batch, inode)
        with self._runner.client.space.limiting(batch.space, self._ino):
            at = preallocate(
                batch,
                self._ino,
                at,
                stop - at,
                self._caller,
                keep_size=True,
                took=self._taken.append,
                found_unwritten=partial(setattr, self, "_counts_on_others", True),
            )
        if grows and at >= self._end:
            preallocate(batch, self._ino, self._end - 1, 1, self._caller)
        return inode.size, at

    def _size_seen(self, size: int) -> None:
        """Leave the file the blocks over which it has grown.  The kernel module's fallocate sends no notice."""
        eof = -(-size // BLOCK_SIZE)
        if self._eof is not None and eof > self._eof:
            self._taken[:] = without(self._taken, range(self._eof, eof))
        self._eof = eof
