"""Group commit: the single writer of the shared trees of a volume (spec 03 §7).

Changes that arrive at the same time share a commit.  Every change is atomic.  A refused change has modified nothing.
If a change fails halfway, all changes of the commit are undone, and the others run again without it.  So a change needs
no code to undo its effects, and no super block refers to a partial change.
"""

from __future__ import annotations

import errno
import secrets
import threading
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any, Generic, TypeVar

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import SuperBlock
from scoutfs.host.workers import run_in_thread
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.server.trees.items import Declined
from scoutfs.server.trees.volume import SequenceNumbers, ServerVolume
from scoutfs.server.trees.watermarks import AllocatorWatermarks
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import SUPER_OFFSET, Volume, probe_writes

CHANGES_OF_COMMIT = 256
"""Maximum number of changes in one commit."""

WRITE_TIMEOUT = 1.0
"""Seconds that a commit waits for the blocks of a mount."""

_Result = TypeVar("_Result")
RunInThread = Callable[..., Awaitable[Any]]
"""Function that runs another function in a thread, and waits for its end even if cancelled."""


class VolumeLost(ScoutfsError):
    """The device fails, or the state of the super block on it is unknown: the server must not write any more."""


class NotWritten(ScoutfsError):
    """A mount has not written its blocks in time (ETIMEDOUT): the changes that refer to them are undone."""

    def __init__(self) -> None:
        super().__init__(f"a node has not written its blocks within {WRITE_TIMEOUT:.0f} s", errno.ETIMEDOUT)


class BlocksOfMount:
    """Blocks that a mount is still writing, while the server prepares the commit that refers to them.

    Thread-safe.
    """

    def __init__(self) -> None:
        self._ended = threading.Event()
        self._is_lost = False

    def written(self) -> None:
        """Record that the blocks are on the device; the server flushes it."""
        self._ended.set()

    def lost(self) -> None:
        """Record that the mount does not write them."""
        self._is_lost = True
        self._ended.set()

    def wait(self) -> bool:
        """Wait until the blocks are written; False if that does not happen in time."""
        if not self._ended.wait(WRITE_TIMEOUT):
            self.lost()
        return not self._is_lost


class QueuedChange(Generic[_Result]):
    """Change of the volume that waits for its commit, then its `error` or its committed `result`.

    `make` may run more than once, each time on a volume without its earlier effects.  It must have no other effects.
    `blocks` are those that the change refers to, if a mount is still writing them.
    """

    def __init__(self, make: Callable[[ServerVolume], _Result], blocks: BlocksOfMount | None = None) -> None:
        self.make, self.blocks = make, blocks
        self.result: _Result | None = None
        self.error: ScoutfsError | None = None


class OpenTransactions:
    """`ServerVolume` with atomic changes.  Its methods block, and only one thread may use it at a time.

    Raises VolumeError, DeviceError and DamagedBlock if the volume cannot be read.

    clients: returns the number of mounts
    new_seq: returns random numbers of 64 bits
    """

    def __init__(
        self,
        volume: Volume,
        clients: Callable[[], int] = lambda: 1,
        new_seq: Callable[[], int] = lambda: secrets.randbits(64),
        counters: Counters | None = None,
    ) -> None:
        self._counters = counters or Counters()
        self._volume, self._clients, self._new_seq = volume, clients, new_seq
        self.reader = BlockReader(volume.meta, volume.fsid)
        self.seqs = SequenceNumbers()
        volume.read_meta_blocks()  # the server may write to every block
        self.current = self._opened(volume.read_super())

    @property
    def stable(self) -> SuperBlock:
        """Last committed super block.  Any thread may read it."""
        return self.current.stable

    def test_storage(self) -> None:
        """Call `Volume.probe_writes`; any thread may do that."""
        self._volume.probe_writes()

    def run(self, changes: Iterable[QueuedChange[Any]]) -> None:
        """Run changes and commit them, in as few commits as the allocator has room for.  Raises VolumeLost."""
        pending = deque(changes)
        self._counters.add("server_commit_queue", len(pending))
        unwritten = {change.blocks for change in pending if change.blocks is not None}
        # a change may read blocks that the mount is still writing
        self.reader.before_read = (lambda: _wait(unwritten)) if unwritten else lambda: None
        while pending:
            made: list[QueuedChange[Any]] = []
            self._make_room()
            self.current.failed_flushes = self._volume.meta.health.failed_flushes
            while pending and (not made or self._has_room()) and len(made) < CHANGES_OF_COMMIT:
                change = pending.popleft()
                try:
                    change.result = change.make(self.current)
                except Declined as error:
                    change.error = error
                except ScoutfsError as error:
                    self._check_device(error)
                    change.error = _as_damage(error)
                    self._reopen(self.stable)
                    pending.extendleft(reversed(made))
                    made = []
                else:
                    made.append(change)
            try:
                self._commit(unwritten={change.blocks for change in made if change.blocks is not None})
            except VolumeLost:
                raise
            except NotWritten as error:
                for change in made:
                    change.error = None if change.blocks is None else error
                pending.extendleft(change for change in reversed(made) if change.blocks is None)
            except ScoutfsError as error:
                for change in made:
                    change.error = _as_damage(error)

    def _has_room(self) -> bool:
        allocator = self.current.allocator
        return min(allocator.remaining_avail, allocator.remaining_freed) >= self.current.targets.of_change

    def _make_room(self) -> None:
        """Commit without a change if the active block lists are nearly used up: the commit activates refilled ones."""
        if self._has_room():
            return
        self.current.failed_flushes = self._volume.meta.health.failed_flushes
        try:
            self._commit(force=True)
        except VolumeLost:
            raise
        except ScoutfsError:
            return  # the remaining blocks may suffice; otherwise the change fails with a better message

    def _commit(self, *, force: bool = False, unwritten: Collection[BlocksOfMount] = ()) -> None:
        """Commit all changes.  Raises ScoutfsError after all are undone, VolumeLost if the outcome is unknown."""
        if not force and not self.current.is_changed:
            return
        before, blocks = self.stable.raw.hdr.seq, _blocks(self.stable)
        try:
            self.current.before_flush = partial(_check_written, unwritten)
            self.current.commit(self._clients())
        except ScoutfsError as failure:
            found = self._read_back(failure)
            self._reopen(found)
            if found.raw.hdr.seq == before:
                self._check_device(failure)
                raise
        else:
            self._counters.merge({**self.current.events, "server_commit_worker": 1})
            self.current.events.clear()
            if _blocks(self.stable) != blocks:
                self._reopen(self.stable)  # the watermarks depend on the size of the volume

    def _check_device(self, error: ScoutfsError) -> None:
        """Raise VolumeLost after an I/O error, unless the device works for other blocks.

        The server then ends without a response, and the mounts send their requests to the next one.
        """
        if isinstance(error, DeviceError):
            try:
                probe_writes(self._volume.meta)
            except DeviceError:
                raise VolumeLost(f"the metadata device is failing: {error}", error.errno) from error

    def _read_back(self, failure: ScoutfsError) -> SuperBlock:
        """Return the super block on the device after a failed commit: the old one or the new one."""
        try:
            self._volume.meta.flush()
            found = self._volume.read_super()
            if found.raw.hdr.seq == self.stable.raw.hdr.seq + 1:
                # A page cache below may return data that it failed to write, and does not retry the write.
                self._volume.meta.write(SUPER_OFFSET, found.build(), durable=True)
        except ScoutfsError as error:
            text = f"a commit failed, and the superblock cannot be read back: {failure}; {error}"
            raise VolumeLost(text, failure.errno) from error
        if found.raw.hdr.seq not in (self.stable.raw.hdr.seq, self.stable.raw.hdr.seq + 1):
            text = f"a commit failed, and another server has written the superblock: {failure}"
            raise VolumeLost(text, failure.errno) from failure
        return found

    def _reopen(self, super_block: SuperBlock) -> None:
        """Undo all changes that are not in `super_block`; sequence numbers are not reused."""
        self.current = self._opened(super_block)

    def _opened(self, super_block: SuperBlock) -> ServerVolume:
        targets = AllocatorWatermarks.of_volume(super_block.total_meta_blocks, super_block.total_data_blocks)
        opened = ServerVolume(self.reader, super_block, self._new_seq, targets, self.seqs)
        opened.raise_generation = self._volume.raise_generation
        return opened


def _wait(unwritten: Iterable[BlocksOfMount]) -> None:
    for blocks in unwritten:
        blocks.wait()


def _check_written(unwritten: Iterable[BlocksOfMount]) -> None:
    """Wait for the blocks of mounts.  Raises NotWritten."""
    if not all(blocks.wait() for blocks in unwritten):
        raise NotWritten


def _as_damage(error: ScoutfsError) -> ScoutfsError:
    """Turn a StaleBlockError into damage: only the server writes these blocks, so none can be newer than expected."""
    return DamagedBlock(str(error)) if isinstance(error, StaleBlockError) else error


def _blocks(super_block: SuperBlock) -> tuple[int, int]:
    return super_block.total_meta_blocks, super_block.total_data_blocks


class Pending(Generic[_Result]):
    """Handle of a change that has been queued."""

    def __init__(self, make: Callable[[ServerVolume], _Result], blocks: BlocksOfMount | None = None) -> None:
        self.change = QueuedChange(make, blocks)
        self.done = trio.Event()

    async def result(self) -> _Result:
        """Return what the change returns once it is committed; see `GroupCommit.change`."""
        await self.done.wait()
        if self.change.error is not None:
            raise self.change.error
        return self.change.result  # type: ignore[return-value]


class GroupCommit:
    """Group commit for the tasks of one event loop: changes run in a thread and share commits."""

    def __init__(self, transactions: OpenTransactions, run_in_thread: RunInThread = run_in_thread) -> None:
        self._transactions = transactions
        self._run_in_thread = run_in_thread
        self._queue: list[Pending[Any]] = []
        self._wanted = trio.Event()

    @property
    def stable(self) -> SuperBlock:
        """Last committed super block."""
        return self._transactions.stable

    @property
    def owes_step(self) -> bool:
        """See `ServerVolume.owes_step`."""
        return self._transactions.current.owes_step

    @property
    def seqs(self) -> SequenceNumbers:
        """Sequence numbers of the server."""
        return self._transactions.seqs

    @property
    def reader(self) -> BlockReader:
        """Block reader, for use in changes only."""
        return self._transactions.reader

    async def change(self, make: Callable[[ServerVolume], _Result]) -> _Result:
        """Run `make`, see `QueuedChange`, and return its result when its changes are on stable storage.

        Raises the error of `make` or of the commit; then nothing has changed.  If cancelled, the change may or may not
        be committed.
        """
        return await self.begin(make).result()

    def begin(self, make: Callable[[ServerVolume], _Result], blocks: BlocksOfMount | None = None) -> Pending[_Result]:
        """Queue a change without waiting for it; see `QueuedChange` for `blocks`.

        Changes that are queued without a checkpoint in between share a commit if there is room for them.
        """
        pending = Pending(make, blocks)
        self._queue.append(pending)
        self._wanted.set()
        return pending

    async def run(self) -> None:
        """Commit queued changes until cancelled; a commit that has begun is completed first.

        Raises VolumeLost, also for an internal error: a partial change must not be committed.
        """
        while True:
            await self._wanted.wait()
            self._wanted = trio.Event()
            queue, self._queue = self._queue, []
            if queue:
                try:
                    await self._run_in_thread(self._transactions.run, [pending.change for pending in queue])
                except Exception as error:
                    if isinstance(error, ScoutfsError):
                        raise
                    frame = traceback.extract_tb(error.__traceback__)[-1]
                    place = f"{frame.filename}:{frame.lineno} {frame.name}"
                    text = f"internal error: {type(error).__name__}: {error}, in {place}"
                    raise VolumeLost(text, errno.EIO) from error
            for pending in queue:
                pending.done.set()
