"""Group commit, the only writer of the volume's shared trees (spec 03 §7).

A *change* is a function that updates these trees atomically.  Changes that arrive together share a commit.  A change
that raises Declined has modified nothing.  If a change fails halfway, the whole commit is rolled back and the other
changes are rerun without it.  So changes need no undo code, and no superblock ever refers to a partial change.
"""

import errno
import secrets
import threading
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Iterable
from functools import partial
from typing import Any

import trio

from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import SuperBlock
from scoutfs.host.workers import run_in_thread
from scoutfs.metadata.blocks import BlockReader, DamagedBlock, StaleBlockError
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.volume import SequenceNumbers, ServerVolume
from scoutfs.metadata.shared_trees.watermarks import AllocatorWatermarks
from scoutfs.storage.device import DeviceError
from scoutfs.storage.volume import Volume, probe_writes

CHANGES_OF_COMMIT = 256
"""Maximum number of changes in one commit."""

WRITE_TIMEOUT = 1.0
"""Seconds that a commit waits for a node to finish writing its blocks."""

RunInThread = Callable[..., Awaitable[Any]]
"""A function that runs another function in a thread, and waits for it to finish even if cancelled."""


class VolumeLost(ScoutfsError):
    """The server must stop writing, because the device is failing or the state of the superblock is unknown."""


class NotWritten(ScoutfsError):
    """A node did not write its blocks in time (ETIMEDOUT), so the changes that refer to them were rolled back."""

    def __init__(self) -> None:
        super().__init__(f"a node has not written its blocks within {WRITE_TIMEOUT:.0f} s", errno.ETIMEDOUT)


class BlocksOfNode:
    """Thread-safe completion flag for blocks that a node is still writing while the server prepares their commit."""

    def __init__(self) -> None:
        self._ended = threading.Event()
        self._is_lost = False

    def written(self) -> None:
        """Report that the blocks have been written.  The server is responsible for flushing the device."""
        self._ended.set()

    def lost(self) -> None:
        """Report that the blocks will not be written."""
        self._is_lost = True
        self._ended.set()

    def wait(self) -> bool:
        """Wait for the blocks to be written.  Return False if they were lost or the wait timed out."""
        if not self._ended.wait(WRITE_TIMEOUT):
            self.lost()
        return not self._is_lost


class QueuedChange[Result]:
    """A change to the volume that is waiting to be committed.  Afterward it holds its `result` or `error`.

    `make` may be rerun after a rollback, so it must have no side effects outside the volume.  `blocks` is set if the
    change refers to blocks that a node is still writing.
    """

    def __init__(self, make: Callable[[ServerVolume], Result], blocks: BlocksOfNode | None = None) -> None:
        self.make = make
        self.blocks = blocks
        self.result: Result | None = None
        self.error: ScoutfsError | None = None


class OpenTransactions:
    """A wrapper that applies and commits atomic changes to a `ServerVolume`.

    Its methods block, and only one thread may use it at a time.  The constructor raises VolumeError, DeviceError or
    DamagedBlock if the volume cannot be read.

    clients: returns the number of nodes
    new_seq: returns a random 64-bit number
    report_damage: see `BlockReader`
    """

    def __init__(
        self,
        volume: Volume,
        clients: Callable[[], int] = lambda: 1,
        new_seq: Callable[[], int] = lambda: secrets.randbits(64),
        counters: Counters | None = None,
        report_damage: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._counters = counters or Counters()
        self._volume = volume
        self._clients = clients
        self._new_seq = new_seq
        self.reader = BlockReader(volume.meta, volume.fsid, report_damage=report_damage)
        self.seqs = SequenceNumbers()
        volume.read_meta_blocks()  # the server may need to write to any block
        self.current = self._opened(volume.read_super())

    @property
    def stable(self) -> SuperBlock:
        """Last committed superblock.  Any thread may read it."""
        return self.current.stable

    def test_storage(self) -> None:
        """Test that both devices accept writes (`Volume.probe_writes`).  Thread-safe."""
        self._volume.probe_writes()

    def run(self, changes: Iterable[QueuedChange[Any]]) -> None:
        """Apply and commit the changes, in as few commits as the allocator allows.  Raises VolumeLost."""
        pending = deque(changes)
        self._counters.add("server_commit_queue", len(pending))
        unwritten = {change.blocks for change in pending if change.blocks is not None}
        # A change might read blocks that the node is still writing, so device reads must wait for them.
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
                    # The change may be half done.  Roll back, and queue the changes before it again.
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
                # Fail only the changes that refer to a node's blocks, and rerun the others.
                for change in made:
                    change.error = None if change.blocks is None else error
                pending.extendleft(change for change in reversed(made) if change.blocks is None)
            except ScoutfsError as error:
                for change in made:
                    change.error = _as_damage(error)

    def _has_room(self) -> bool:
        allocator = self.current.allocator
        if allocator.needs_other_tree:
            return False
        return min(allocator.remaining_avail, allocator.remaining_freed) >= self.current.targets.of_change

    def _make_room(self) -> None:
        """Make an empty commit if the active block lists or free tree are nearly exhausted, to switch to the others."""
        if self._has_room():
            return
        self.current.failed_flushes = self._volume.meta.health.failed_flushes
        try:
            self._commit(force=True)
        except VolumeLost:
            raise
        except ScoutfsError:
            return  # the remaining blocks may suffice; otherwise the change fails with a better message

    def _commit(self, *, force: bool = False, unwritten: Collection[BlocksOfNode] = ()) -> None:
        """Commit pending changes.  Raises ScoutfsError after a rollback, or VolumeLost if the outcome is unknown."""
        if not force and not self.current.is_changed:
            return
        before = self.stable.raw.hdr.seq
        blocks = _blocks(self.stable)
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
        """Raise VolumeLost if `error` is an I/O error and a test write to the device also fails.

        The server then exits without responding, and the nodes resend their requests to the next server.
        """
        if isinstance(error, DeviceError):
            try:
                probe_writes(self._volume.meta)
            except DeviceError:
                raise VolumeLost(f"the metadata device is failing: {error}", error.errno) from error

    def _read_back(self, failure: ScoutfsError) -> SuperBlock:
        """Read the superblock back after a failed commit, to find out whether the old or the new one is on disk."""
        try:
            self._volume.meta.flush()
            found = self._volume.read_super()
            if found.raw.hdr.seq == self.stable.raw.hdr.seq + 1:
                # Write it again: a page cache below us may return data that it failed to write and will not retry.
                self.current.write_super(found.build())
        except ScoutfsError as error:
            text = f"a commit failed, and the superblock cannot be read back: {failure}; {error}"
            raise VolumeLost(text, failure.errno) from error
        if found.raw.hdr.seq not in (self.stable.raw.hdr.seq, self.stable.raw.hdr.seq + 1):
            text = f"a commit failed, and another server has written the superblock: {failure}"
            raise VolumeLost(text, failure.errno) from failure
        return found

    def _reopen(self, super_block: SuperBlock) -> None:
        """Undo all changes that are not in `super_block`; sequence numbers are not reused."""
        owes_step = self.current.owes_step
        self.current = self._opened(super_block)
        self.current.owes_step = owes_step

    def _opened(self, super_block: SuperBlock) -> ServerVolume:
        targets = AllocatorWatermarks.of_volume(
            super_block.total_meta_blocks, super_block.total_data_blocks, single_device=self._volume.single_device
        )
        opened = ServerVolume(self.reader, super_block, self._new_seq, targets, self.seqs)
        opened.raise_generation = self._volume.raise_generation
        opened.sample_data = self._volume.sample_data
        return opened


def _wait(unwritten: Iterable[BlocksOfNode]) -> None:
    for blocks in unwritten:
        blocks.wait()


def _check_written(unwritten: Iterable[BlocksOfNode]) -> None:
    """Wait until the nodes have written their blocks.  Raises NotWritten."""
    if not all(blocks.wait() for blocks in unwritten):
        raise NotWritten


def _as_damage(error: ScoutfsError) -> ScoutfsError:
    """Convert StaleBlockError to DamagedBlock.  Only the server writes these blocks, so its view cannot be stale."""
    return DamagedBlock(str(error)) if isinstance(error, StaleBlockError) else error


def _blocks(super_block: SuperBlock) -> tuple[int, int]:
    return super_block.total_meta_blocks, super_block.total_data_blocks


class Pending[Result]:
    """A handle for awaiting the result of a queued change."""

    def __init__(self, make: Callable[[ServerVolume], Result], blocks: BlocksOfNode | None = None) -> None:
        self.change = QueuedChange(make, blocks)
        self.done = trio.Event()

    async def result(self) -> Result:
        """Wait until the change is committed and return its result; see `GroupCommit.change`."""
        await self.done.wait()
        if self.change.error is not None:
            raise self.change.error
        return self.change.result  # type: ignore[return-value]


class GroupCommit:
    """The async front end of group commit.  Tasks queue changes, which run in a worker thread and share commits."""

    def __init__(self, transactions: OpenTransactions, run_in_thread: RunInThread = run_in_thread) -> None:
        self._transactions = transactions
        self._run_in_thread = run_in_thread
        self._queue: list[Pending[Any]] = []
        self._wanted = trio.Event()
        self._last_done: trio.Event | None = None

    @property
    def stable(self) -> SuperBlock:
        """Last committed superblock."""
        return self._transactions.stable

    @property
    def owes_step(self) -> bool:
        """True if the generation needs to be advanced; see `ServerVolume.owes_step`."""
        return self._transactions.current.owes_step

    @property
    def seqs(self) -> SequenceNumbers:
        """Sequence numbers of the server."""
        return self._transactions.seqs

    @property
    def reader(self) -> BlockReader:
        """The block reader.  Use it only from within a change."""
        return self._transactions.reader

    async def change[Result](self, make: Callable[[ServerVolume], Result]) -> Result:
        """Run `make` as a `QueuedChange`, and return its result once the change is on stable storage.

        If `make` or the commit fails, the error is raised and nothing has changed.  If the task is cancelled, the
        change may or may not be committed.
        """
        return await self.begin(make).result()

    def begin[Result](
        self, make: Callable[[ServerVolume], Result], blocks: BlocksOfNode | None = None
    ) -> Pending[Result]:
        """Queue a change without waiting for it; see `QueuedChange` for `blocks`.

        Changes queued with no trio checkpoint between them share a commit, space permitting.
        """
        pending = Pending(make, blocks)
        self._queue.append(pending)
        self._last_done = pending.done
        self._wanted.set()
        return pending

    async def drain(self) -> None:
        """Wait until each change that has been queued so far is committed, or has failed."""
        if self._last_done is not None and not self._last_done.is_set():
            await self._last_done.wait()

    async def run(self) -> None:
        """Commit queued changes until cancelled.  A commit in progress is always completed.

        Raises VolumeLost, including after an internal error, because a partial change must never be committed.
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
