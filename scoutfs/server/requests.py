"""Requests of mounts that read or change the volume (spec 03 §4, §8)."""

from __future__ import annotations

import contextlib
import errno
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.logs import LogMergeComplete, LogMergeRequest, LogTrees
from scoutfs.format.payloads import NetCount, NetInodeAlloc, NetLend, NetResizeDevices, NetSeq
from scoutfs.format.srch import SrchCompact
from scoutfs.format.superblock import VolumeOptions
from scoutfs.metadata.stable_seq import stable_seq
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server.trees import compaction, lending, log_merge, merge_splicing, mounted_clients, volume_options
from scoutfs.server.trees.data_recall import Recalls
from scoutfs.server.trees.get_log_trees import Next, Opened, get_log_trees, open_ahead
from scoutfs.server.trees.group_commit import BlocksOfMount, GroupCommit, Pending
from scoutfs.server.trees.items import Declined
from scoutfs.server.trees.log_trees import commit_transaction, drain_freed_data, finalize, is_finalized, newest
from scoutfs.server.trees.merge_splicing import AGAIN, get_log_merge
from scoutfs.server.trees.mounted_clients import RecordedMount, is_recorded, record
from scoutfs.server.trees.volume import ServerVolume

MERGE_WAIT_DEFAULT_MS = 500
"""Milliseconds that GET_LOG_TREES waits for other mounts to commit, so that a log merge can begin."""

_FIRST_PAUSE, _LONGEST_PAUSE = 0.005, 0.1
"""Seconds between two checks of that wait: the pause grows."""

_Result = TypeVar("_Result")


class VolumeRequests:
    """Handlers for commands that read or change the volume, named like the commands.

    A handler takes the rid of the mount and a payload of the right size, and returns the payload of the response.  The
    result is on stable storage by then.  Handlers raise ScoutfsError with the errno of the response.

    volume: transactions of the server
    sync: asks a mount to commit its transaction
    data_size: returns the current size of the data device in bytes
    merge_wait_ms: see `MERGE_WAIT_DEFAULT_MS`
    own_rid: mount that this server belongs to; its COMMIT_LOG_TREES also opens its next transaction
    """

    def __init__(
        self,
        volume: GroupCommit,
        sync: Callable[[int], None],
        data_size: Callable[[], int],
        merge_wait_ms: Callable[[], int] = lambda: MERGE_WAIT_DEFAULT_MS,
        own_rid: int | None = None,
    ) -> None:
        self.recovered = trio.Event()
        """Set when all locks of the previous server are known: new transactions get greater seqs than any of them."""
        self.without_transaction: list[int] = []
        """Mounts whose GET_LOG_TREES waits for `recovered`, or for the end of `set_closing`: they have no changes."""
        self._reopened: trio.Event | None = None
        self._volume = volume
        self._sync, self._data_size = sync, data_size
        self._merge_wait_ms = merge_wait_ms
        self._own_rid = own_rid
        self._announced: _OwnCommit | None = None
        self._failed_flushes = 0
        """`Health.failed_flushes` before our own mount has written the blocks of its transaction."""
        self._synced_seq = 0
        self._recalls = Recalls()
        self._delaying_merge: tuple[tuple[int, int], ...] = ()
        """`Opened.active` of the last GET_LOG_TREES, if it has waited for these transactions in vain."""
        self._merging: dict[int, int] = {}
        """Seqs of the parts of a merge that this server has assigned, by rid."""
        self._has_merged_trees = trio.Event()
        self._has_merged_trees.set()

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return the commits and merges that other mounts wait for, each with the rid of the mount that owes it."""
        return [
            *((rid, "recall") for rid in self._recalls),
            *((rid, ("commit", seq)) for rid, seq in self._delaying_merge),
            *((rid, ("merge", seq)) for rid, seq in self._merging.items()),
        ]

    def set_closing(self, is_closing: bool) -> None:
        """Let requests for a new transaction wait, or go on."""
        if is_closing and self._reopened is None:
            self._reopened = trio.Event()
        elif not is_closing and self._reopened is not None:
            self._reopened.set()
            self._reopened = None

    async def _wait_until_open(self, rid: int) -> None:
        self.without_transaction.append(rid)
        try:
            await self.recovered.wait()
            while self._reopened is not None:
                await self._reopened.wait()
        finally:
            self.without_transaction.remove(rid)

    async def record(self, mount: RecordedMount) -> None:
        """Add a mount to the mounted clients of the volume."""
        await self._volume.change(partial(record, mount=mount))

    async def is_recorded(self, rid: int) -> bool:
        """Return True if the volume records the mount."""
        return await self._volume.change(partial(is_recorded, rid=rid))

    async def reclaim(self, rid: int) -> None:
        """Return all resources of a mount to the volume; the mount must not be able to write any more."""
        while not await self._volume.change(partial(reclaim, rid=rid)):
            pass
        self._recalls.end(rid)
        self._merging.pop(rid, None)

    async def free_merged_trees(self) -> None:
        """Free the input trees of finished merges, until cancelled.  Raises ScoutfsError."""
        while True:
            await self._has_merged_trees.wait()
            self._has_merged_trees = trio.Event()
            while not await self._volume.change(merge_splicing.free_merged):
                pass

    async def _change(self, rid: int, make: Callable[[ServerVolume], _Result]) -> _Result:
        """Make a change that allocates resources to a mount; a mount that has left or was fenced is refused."""

        def checked(volume: ServerVolume) -> _Result:
            if not is_recorded(volume, rid):
                raise Declined(f"node {rid:016x} is no longer mounted", errno.EIO)
            return make(volume)

        return await self._volume.change(checked)

    # -- commands ----------------------------------------------------------------------------------------------------

    async def alloc_inodes(self, rid: int, payload: bytes) -> bytes:
        """Allocate inode numbers."""
        wanted = NetCount.parse(payload)
        return await self._change(rid, partial(allocate_inodes, count=wanted.count))

    async def get_log_trees(self, rid: int, payload: bytes) -> bytes:
        """Open a transaction: return a `LogTrees` with free space.

        Waits for other mounts if a merge can begin, or if they hold the free data blocks that this mount needs.
        """
        await self._wait_until_open(rid)
        deadline = trio.current_time() + self._merge_wait_ms() / 1000
        pause, is_finalizing = _FIRST_PAUSE, False
        awaited: tuple[tuple[int, int], ...] = ()
        while True:
            now, is_recalled = trio.current_time(), rid in self._recalls
            step = partial(
                get_log_trees,
                rid=rid,
                may_wait=now < deadline,
                is_finalizing=is_finalizing,
                is_recalled=is_recalled,
                overdue=self._recalls.overdue(now),
            )
            opened = await self._change(rid, step)
            is_finalizing = opened.is_finalizing
            if opened.active:
                awaited = opened.active
                self._ask_to_commit(opened)
            for holder in self._recalls.begin(opened.holders, trio.current_time()):
                self._sync(holder)
            if opened.next is Next.ANSWER:
                if is_recalled:
                    self._recalls.end(rid)
                self._delaying_merge = awaited if now >= deadline else ()
                break
            if opened.next is Next.WAIT:
                await trio.sleep(pause)
                pause = min(pause * 1.5, _LONGEST_PAUSE)
        item, done = opened.item, opened.is_drained
        while not done:
            item, done = await self._change(rid, partial(drain_freed_data, opened=item))
        return item

    async def lend(self, rid: int, payload: bytes) -> bytes:
        """Lend free data blocks to the open transaction of a mount.

        Nothing is awaited before the change is queued: it must precede the GET_LOG_TREES that follows a lost response.
        """
        return await self._change(rid, partial(lending.lend, rid=rid, wanted=NetLend.parse(payload)))

    def _ask_to_commit(self, opened: Opened) -> None:
        for rid, seq in opened.active:
            if seq > self._synced_seq:
                self._sync(rid)
        self._synced_seq = self._volume.seqs.last

    async def commit_log_trees(self, rid: int, payload: bytes) -> bytes:
        """Commit a transaction: record the `LogTrees` that the mount has written.

        The response to our own mount is that of the next GET_LOG_TREES, or empty if the mount has to ask for it.
        """
        if rid != self._own_rid or not self.recovered.is_set():
            await self._volume.change(lambda volume: commit_transaction(volume, rid, LogTrees.parse(payload)))
            return b""
        try:
            return await self._commit_own(payload)
        except ScoutfsError:
            # the mount writes all blocks again now
            self._failed_flushes = self._volume.reader.device.health.failed_flushes
            raise

    async def _commit_own(self, payload: bytes) -> bytes:
        announced, self._announced = self._announced, None
        if announced is None:
            return await self._begin_commit(payload).result()
        try:
            if announced.payload == payload:
                announced.blocks.written()
                with contextlib.suppress(ScoutfsError):  # the same changes follow, and report the error
                    return await announced.result()
            announced.blocks.lost()
            return await self._begin_commit(payload).result()
        finally:
            # not earlier: the thread of the commit would have to wait for the interpreter
            announced.respond()

    def announce_log_trees(self, rid: int, session: ServerSession, request: PeerRequest) -> bool:
        """Prepare the commit of a transaction that our own mount is still writing.

        The request has the payload of the COMMIT_LOG_TREES that follows.  Only then the commit is completed, and both
        are answered.  Returns False for a request that is not allowed.
        """
        if rid != self._own_rid or len(request.payload) != LogTrees.sizeof():
            return False
        if self._announced is not None:
            self._announced.respond()
            self._announced.blocks.lost()
            self._announced = None
        respond = partial(session.respond, request)
        if self.recovered.is_set():
            self._announced = self._begin_commit(request.payload, respond)
        else:
            respond()
        return True

    def _begin_commit(self, payload: bytes, respond: Callable[[], object] | None = None) -> _OwnCommit:
        """Begin to commit a transaction of our own mount, and to open the next one.

        respond: responds to the announcement of a commit whose blocks are not written yet
        """
        rid = self._own_rid
        assert rid is not None
        blocks = BlocksOfMount()
        unwritten = None if respond is None else blocks
        failed_flushes = self._failed_flushes

        def commit(volume: ServerVolume) -> None:
            if volume.failed_flushes != failed_flushes:
                raise Declined("a failed flush may have lost blocks that the node has not flushed itself", errno.EIO)
            # The change modifies what it parses, and may run more than once.
            commit_transaction(volume, rid, LogTrees.parse(payload))

        committed = self._volume.begin(commit, unwritten)
        is_recalled = rid in self._recalls
        opened = self._volume.begin(lambda volume: None if is_recalled else open_ahead(volume, rid), unwritten)
        return _OwnCommit(payload, committed, opened, blocks, respond or (lambda: None))

    async def get_last_seq(self, rid: int, payload: bytes) -> bytes:
        """Return the stable seq: no transaction up to it can change any more."""
        return NetSeq.build({"seq": await self._volume.change(_stable_seq)})

    async def srch_get_compact(self, rid: int, payload: bytes) -> bytes:
        """Assign a compaction of search files."""
        return await self._change(rid, partial(compaction.get_compaction, rid=rid))

    async def srch_commit_compact(self, rid: int, payload: bytes) -> bytes:
        """Record the result of a compaction."""
        await self._volume.change(lambda volume: compaction.commit_compaction(volume, rid, SrchCompact.parse(payload)))
        return b""

    async def get_log_merge(self, rid: int, payload: bytes) -> bytes:
        """Assign a part of a log merge.  Raises Declined (ENOENT) if there is none left."""
        while (request := await self._change(rid, partial(get_log_merge, rid=rid))) is AGAIN:
            self._has_merged_trees.set()
        if request is None:
            raise Declined("all parts of the log merge are assigned to nodes", errno.ENOENT)
        # Later changes of the same commit may have split the root that this change saw.
        answer = LogMergeRequest.parse(request)
        self._merging[rid] = answer.seq
        answer.logs_root = self._volume.stable.raw.logs_root
        return LogMergeRequest.build(answer)

    async def commit_log_merge(self, rid: int, payload: bytes) -> bytes:
        """Record the result of a part of a log merge."""
        completed = LogMergeComplete.parse(payload)
        self._merging.pop(rid, None)
        await self._volume.change(partial(log_merge.complete, rid=rid, completed=completed))
        return b""

    async def get_volopt(self, rid: int, payload: bytes) -> bytes:
        """Return the options of the volume."""
        return await self._volume.change(volume_options.get_options)

    async def set_volopt(self, rid: int, payload: bytes) -> bytes:
        """Set options of the volume."""
        wanted = VolumeOptions.parse(payload)
        await self._volume.change(partial(volume_options.set_options, wanted=wanted))
        return b""

    async def clear_volopt(self, rid: int, payload: bytes) -> bytes:
        """Clear options of the volume."""
        wanted = VolumeOptions.parse(payload)
        await self._volume.change(partial(volume_options.clear_options, wanted=wanted))
        return b""

    async def resize_devices(self, rid: int, payload: bytes) -> bytes:
        """Grow the volume to the new sizes of its devices."""
        wanted = NetResizeDevices.parse(payload)
        meta_blocks, data_blocks = wanted.new_total_meta_blocks, wanted.new_total_data_blocks
        await self._volume.change(
            lambda volume: volume_options.resize(volume, meta_blocks, data_blocks, self._data_size())
        )
        return b""


@dataclass(frozen=True, slots=True)
class _OwnCommit:
    """Commit of a transaction of our own mount, which also opens the next one.

    blocks: the blocks of the transaction
    respond: responds to the announcement
    """

    payload: bytes
    committed: Pending[None]
    opened: Pending[Opened | None]
    blocks: BlocksOfMount
    respond: Callable[[], object]

    async def result(self) -> bytes:
        """Return the response to the next GET_LOG_TREES; empty if that request has to open the transaction itself.

        Raises ScoutfsError if the commit fails.
        """
        await self.committed.result()
        try:
            found = await self.opened.result()
        except ScoutfsError:
            return b""  # the request will fail in the same way and report the error
        return found.item if found is not None and found.is_drained else b""


def _stable_seq(volume: ServerVolume) -> int:
    """Return the stable seq, uncommitted changes included."""
    path = volume.writer.reader.device.path
    return stable_seq(volume.logs_root, volume.mounted_clients, volume.seqs.last - 1, path)


_LAST = (1 << 64) - 1


def allocate_inodes(volume: ServerVolume, count: int) -> bytes:
    """Allocate up to `count` inode numbers; return a `NetInodeAlloc` of 16 bytes, with `nr` 0 if none are left."""
    nr = min(count, _LAST - volume.next_ino)
    payload = NetInodeAlloc.build({"ino": volume.next_ino, "nr": nr})
    volume.next_ino += nr
    return payload


def reclaim(volume: ServerVolume, rid: int) -> bool:
    """Return all resources of a mount to the volume, and its record last.  False if another call has to go on.

    The mount must not be able to write any more.  The function is idempotent.
    """
    trees = newest(volume, rid)
    if trees is not None and not is_finalized(trees) and not finalize(volume, trees, reclaim=True):
        return False
    compaction.cancel(volume, rid)
    log_merge.cancel_requests(volume, rid)
    mounted_clients.forget(volume, rid)
    return True
