"""Handlers for the client requests that read or change the volume (spec 03 §4, §8)."""

import contextlib
import errno
import math
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial

import trio

from scoutfs.errors import ScoutfsError
from scoutfs.format.logs import LogMergeComplete, LogMergeRequest, LogTrees
from scoutfs.format.payloads import NetCount, NetInodeAlloc, NetLend, NetResizeDevices, NetSeq
from scoutfs.format.srch import SrchCompact
from scoutfs.format.superblock import VolumeOptions
from scoutfs.metadata.shared_trees.group_commit import BlocksOfNode, GroupCommit, Pending
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import commit_transaction, drain_freed_data, finalize, is_finalized, newest
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.metadata.stable_seq import stable_seq
from scoutfs.network.session import PeerRequest, ServerSession
from scoutfs.server.trees import (
    compaction,
    idle_nodes,
    lending,
    log_merge,
    merge_splicing,
    mounted_clients,
    volume_options,
)
from scoutfs.server.trees.data_recall import Recalls
from scoutfs.server.trees.get_log_trees import Next, NoRoom, Opened, get_log_trees, merge_wait, open_ahead
from scoutfs.server.trees.merge_splicing import AGAIN, get_log_merge
from scoutfs.server.trees.mounted_clients import RecordedNode, is_recorded, record

MERGE_WAIT_DEFAULT_MS = 500
"""Default milliseconds that GET_LOG_TREES waits for other nodes to commit, so that a log merge can begin."""

_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.1
"""Bounds, in seconds, of the growing pause between checks while GET_LOG_TREES waits for other nodes."""


class VolumeRequests:
    """Handlers for the commands that read or change the volume, each named after its command.

    A handler takes the node's rid and a payload whose size has been checked.  It returns the response payload once the
    result is on stable storage, or raises ScoutfsError with the errno to respond with.

    volume: commits the server's changes
    sync: asks a node to commit its transaction
    data_size: returns the current size of the data device in bytes
    merge_wait_ms: see `MERGE_WAIT_DEFAULT_MS`
    own_rid: rid of the server's own node, which leaves the flush of its metadata to the server
    shares_commits: returns True if a node has greeted with the extension COMMITS (spec 07 §3.9)
    """

    def __init__(
        self,
        volume: GroupCommit,
        sync: Callable[[int], None],
        data_size: Callable[[], int],
        merge_wait_ms: Callable[[], int] = lambda: MERGE_WAIT_DEFAULT_MS,
        own_rid: int | None = None,
        shares_commits: Callable[[int], bool] = lambda rid: False,
    ) -> None:
        self.recovered = trio.Event()
        """Event set when lock recovery is complete.  New transactions wait for it, so their seqs exceed every lock's.
        """
        self.without_transaction: list[int] = []
        """Nodes with no uncommitted changes, because their GET_LOG_TREES is blocked by recovery or `set_closing`."""
        self._reopened: trio.Event | None = None
        """Event that GET_LOG_TREES waits for while the server is closing; None otherwise."""
        self._volume = volume
        self._sync = sync
        self._data_size = data_size
        self._merge_wait_ms = merge_wait_ms
        self._own_rid = own_rid
        self._shares_commits = shares_commits
        self._announced: _OwnCommit | None = None
        """The commit that our own node has announced but not yet requested."""
        self._failed_flushes = 0
        """The value of `Health.failed_flushes` before our own node wrote the blocks of its transaction."""
        self._asked: dict[int, int] = {}
        """The seq of the last transaction that each node was asked to commit for a merge, by rid."""
        self._asked_at: dict[int, float] = {}
        """The time of that request, for the nodes that have not committed since."""
        self._commit_delays: dict[int, float] = {}
        """The seconds that each node took for its last such commit."""
        self._renewed_at: dict[int, float] = {}
        """The time at which each node last committed, began a transaction or was asked to renew it, by rid."""
        self._recalls = Recalls()
        self._delaying_merge: tuple[tuple[int, int], ...] = ()
        """The (rid, seq) of each transaction that was delaying a merge when the last GET_LOG_TREES was answered."""
        self._unmerged: int | None = None
        """The node that has been asked to finalize its log tree, to make room for a new node."""
        self._merging: dict[int, int] = {}
        """The seq of the merge part that this server has assigned to each node, by rid."""
        self._fenced: set[int] = set()
        """The rids for which `end_commits` was called, until they are reclaimed."""
        self._has_merged_trees = trio.Event()
        self._has_merged_trees.set()

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return (rid, awaited work) for each commit or merge by a node that other nodes are waiting for."""
        return [
            *((rid, "recall") for rid in self._recalls),
            *((rid, ("commit", seq)) for rid, seq in self._delaying_merge),
            *((rid, ("merge", seq)) for rid, seq in self._merging.items()),
        ]

    def set_closing(self, is_closing: bool) -> None:
        """Block or unblock requests for a new transaction."""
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

    async def record(self, mount: RecordedNode) -> None:
        """Add a node to the volume's mounted-clients tree."""
        await self._volume.change(partial(record, mount=mount))

    async def is_recorded(self, rid: int) -> bool:
        """Return True if the volume has a record of the node."""
        return await self._volume.change(partial(is_recorded, rid=rid))

    async def end_commits(self, rid: int) -> None:
        """Refuse further commits of a fenced node, and wait for those that it has already sent.

        Its locks must be kept until then, or their next holder could read the items as they were before such a commit.
        """
        self._fenced.add(rid)
        await self._volume.drain()

    async def reclaim(self, rid: int) -> None:
        """Return all of a node's resources to the volume.  The node must no longer be able to write."""
        while not await self._volume.change(partial(reclaim, rid=rid)):
            pass
        self._fenced.discard(rid)
        self._recalls.end(rid)
        self._merging.pop(rid, None)
        for by_node in (self._asked, self._asked_at, self._commit_delays, self._renewed_at):
            by_node.pop(rid, None)

    async def free_merged_trees(self) -> None:
        """Free the input trees of finished merges, until cancelled.  Raises ScoutfsError."""
        while True:
            await self._has_merged_trees.wait()
            self._has_merged_trees = trio.Event()
            while not await self._volume.change(merge_splicing.free_merged):
                pass

    async def renew_transactions(self) -> None:
        """Ask the nodes that skip empty commits to make one whenever it is needed.  Runs until cancelled."""
        pause = idle_nodes.RENEWAL_INTERVAL / idle_nodes.CHECKS_PER_INTERVAL
        checked = None
        due: list[int] = []
        while True:
            await trio.sleep(pause)
            if self._volume.stable is not checked:
                checked = self._volume.stable
                try:
                    due = await self._volume.change(idle_nodes.transactions_to_renew)
                except ScoutfsError:
                    checked = None  # the next commit of any node reads the same blocks, and reports the error
            now = trio.current_time()
            for rid in filter(self._shares_commits, due):
                if now + pause >= self._renewed_at.get(rid, -math.inf) + idle_nodes.RENEWAL_INTERVAL:
                    self._renewed_at[rid] = now
                    self._sync(rid)

    async def _change[Result](self, rid: int, make: Callable[[ServerVolume], Result]) -> Result:
        """Commit a change that allocates resources to a node.  Raises Declined if the node has left or been fenced."""

        def checked(volume: ServerVolume) -> Result:
            if not is_recorded(volume, rid):
                raise Declined(f"node {rid:016x} is no longer mounted", errno.EIO)
            return make(volume)

        return await self._volume.change(checked)

    # -- commands ----------------------------------------------------------------------------------------------------

    async def alloc_inodes(self, rid: int, payload: bytes) -> bytes:
        """Allocate a range of inode numbers to a node."""
        wanted = NetCount.parse(payload)
        return await self._change(rid, partial(allocate_inodes, count=wanted.count))

    async def get_log_trees(self, rid: int, payload: bytes) -> bytes:
        """Open a transaction for a node, and return its `LogTrees` stocked with free space.

        Waits for other nodes to commit if a merge is due, or if they hold the free data blocks that this node needs.
        """
        await self._wait_until_open(rid)
        begun = trio.current_time()
        self._renewed_at[rid] = begun
        delay = self._commit_delays.get(rid, 0.0)
        misses = 0
        pause = _FIRST_PAUSE
        is_finalizing = rid == self._unmerged
        if is_finalizing:
            self._unmerged = None
        while True:
            now = trio.current_time()
            is_recalled = rid in self._recalls
            step = partial(
                get_log_trees,
                rid=rid,
                may_wait=now < begun + merge_wait(self._merge_wait_ms() / 1000, misses, delay),
                is_finalizing=is_finalizing,
                is_recalled=is_recalled,
                overdue=self._recalls.overdue(now),
                needs_reserve=not self._shares_commits(rid),
            )
            try:
                opened = await self._change(rid, step)
            except NoRoom as refusal:
                self._unmerged = refusal.unmerged
                if refusal.unmerged is not None:
                    self._sync(refusal.unmerged)
                raise
            is_finalizing = opened.is_finalizing
            misses = max(misses, opened.misses)
            self._ask_to_commit(opened)
            for holder in self._recalls.begin(opened.holders, trio.current_time()):
                self._sync(holder)
            if opened.next is Next.ANSWER:
                if is_recalled:
                    self._recalls.end(rid)
                self._delaying_merge = opened.active
                break
            if opened.next is Next.WAIT:
                await trio.sleep(pause)
                pause = min(pause * 1.5, _LONGEST_PAUSE)
        item = opened.item
        done = opened.is_drained
        while not done:
            item, done = await self._change(rid, partial(drain_freed_data, opened=item))
        return item

    async def lend(self, rid: int, payload: bytes) -> bytes:
        """Lend free data blocks to a node's open transaction, for trimming.

        The change is queued before the first await.  If the response is lost, the node follows up with GET_LOG_TREES,
        which must not overtake this change.
        """
        return await self._change(rid, partial(lending.lend, rid=rid, wanted=NetLend.parse(payload)))

    async def synced(self, rid: int, payload: bytes) -> bytes:
        """Note that a node has made changes durable without a commit, so that the generation advances."""
        await self._volume.change(ServerVolume.owe_step)
        return b""

    def _ask_to_commit(self, opened: Opened) -> None:
        for rid, seq in opened.active:
            if self._asked.get(rid) != seq:
                self._asked[rid] = seq
                self._asked_at[rid] = trio.current_time()
                self._sync(rid)

    async def commit_log_trees(self, rid: int, payload: bytes) -> bytes:
        """Commit a node's transaction by recording the `LogTrees` that it has written.

        With the extension COMMITS, the same server commit opens the node's next transaction, and the response doubles
        as the response to GET_LOG_TREES.  It is empty if the node has to send that request after all.
        """
        if rid in self._fenced:
            raise Declined(f"node {rid:016x} tried to commit after it was fenced", errno.EIO)
        now = trio.current_time()
        self._renewed_at[rid] = now
        if rid in self._asked_at:
            self._commit_delays[rid] = now - self._asked_at.pop(rid)
        self._delaying_merge = tuple(awaited for awaited in self._delaying_merge if awaited[0] != rid)
        if rid != self._own_rid:
            # Parse inside the change, because it modifies the parsed item and may run more than once.
            committed = self._volume.begin(lambda volume: commit_transaction(volume, rid, LogTrees.parse(payload)))
            opened = self._volume.begin(partial(open_ahead, rid=rid)) if self._may_open_ahead(rid) else None
            await committed.result()
            return b"" if opened is None else await _next_transaction(opened)
        try:
            return await self._commit_own(payload)
        except ScoutfsError:
            # The node will now rewrite all its blocks, so earlier flush failures no longer matter.
            self._failed_flushes = self._volume.reader.device.health.failed_flushes
            raise

    def _may_open_ahead(self, rid: int) -> bool:
        """Return True unless the node's next transaction has to go through the waits of `get_log_trees`."""
        return self._shares_commits(rid) and self._reopened is None and not self._must_wait(rid)

    def _must_wait(self, rid: int) -> bool:
        """Return True during recovery, or if the node has been asked for its free blocks or to start a merge."""
        return not self.recovered.is_set() or rid in self._recalls or rid == self._unmerged

    async def _commit_own(self, payload: bytes) -> bytes:
        announced, self._announced = self._announced, None
        if announced is None:
            return await self._begin_commit(payload).result()
        try:
            if announced.payload == payload:
                announced.blocks.written()
                with contextlib.suppress(ScoutfsError):  # retried below, which reports the error
                    return await announced.result()
            announced.blocks.lost()
            return await self._begin_commit(payload).result()
        finally:
            # Respond last.  Doing so earlier would make the commit thread wait for the GIL.
            announced.respond()

    def announce_log_trees(self, rid: int, session: ServerSession, request: PeerRequest) -> bool:
        """Start preparing a commit while our own node is still writing the transaction's blocks.

        The announcement carries the same payload as the COMMIT_LOG_TREES that follows.  The commit is completed, and
        both requests are answered, only when that second request arrives.  Returns False if the announcement is
        invalid.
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
        """Queue the changes that commit our own node's transaction and open its next one.

        respond: answers the announcement; given only if the node is still writing the transaction's blocks
        """
        rid = self._own_rid
        assert rid is not None
        blocks = BlocksOfNode()
        unwritten = None if respond is None else blocks
        failed_flushes = self._failed_flushes

        def commit(volume: ServerVolume) -> None:
            if volume.failed_flushes != failed_flushes:
                raise Declined("a failed flush may have lost blocks that the node has not flushed itself", errno.EIO)
            # Parse here, because the change modifies the parsed item and may run more than once.
            commit_transaction(volume, rid, LogTrees.parse(payload))

        committed = self._volume.begin(commit, unwritten)
        must_wait = self._must_wait(rid)
        opened = self._volume.begin(lambda volume: None if must_wait else open_ahead(volume, rid), unwritten)
        return _OwnCommit(payload, committed, opened, blocks, respond or (lambda: None))

    async def get_last_seq(self, rid: int, payload: bytes) -> bytes:
        """Return the stable seq, up to which all transactions are committed."""
        return NetSeq.build({"seq": await self._volume.change(_stable_seq)})

    async def srch_get_compact(self, rid: int, payload: bytes) -> bytes:
        """Assign a search file compaction to a node."""
        return await self._change(rid, partial(compaction.get_compaction, rid=rid))

    async def srch_commit_compact(self, rid: int, payload: bytes) -> bytes:
        """Record the result of a node's search file compaction."""
        await self._volume.change(lambda volume: compaction.commit_compaction(volume, rid, SrchCompact.parse(payload)))
        return b""

    async def get_log_merge(self, rid: int, payload: bytes) -> bytes:
        """Assign a part of a log merge.  Raises Declined (ENOENT) if there is none left."""
        while (request := await self._change(rid, partial(get_log_merge, rid=rid))) is AGAIN:
            self._has_merged_trees.set()
        if request is None:
            raise Declined("all parts of the log merge are assigned to nodes", errno.ENOENT)
        # Use the committed root: later changes in the same commit may have split the root that this change saw.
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
        """Return the volume options."""
        return await self._volume.change(volume_options.get_options)

    async def set_volopt(self, rid: int, payload: bytes) -> bytes:
        """Set the volume options selected in the payload."""
        wanted = VolumeOptions.parse(payload)
        await self._volume.change(partial(volume_options.set_options, wanted=wanted))
        return b""

    async def clear_volopt(self, rid: int, payload: bytes) -> bytes:
        """Clear the volume options selected in the payload."""
        wanted = VolumeOptions.parse(payload)
        await self._volume.change(partial(volume_options.clear_options, wanted=wanted))
        return b""

    async def resize_devices(self, rid: int, payload: bytes) -> bytes:
        """Grow the volume to the new sizes of its devices."""
        wanted = NetResizeDevices.parse(payload)
        meta_blocks = wanted.new_total_meta_blocks
        data_blocks = wanted.new_total_data_blocks
        await self._volume.change(
            lambda volume: volume_options.resize(volume, meta_blocks, data_blocks, self._data_size())
        )
        return b""


@dataclass(frozen=True, slots=True)
class _OwnCommit:
    """A commit of our own node's transaction, combined with opening its next transaction.

    blocks: tracks whether the node has written the transaction's blocks
    respond: answers the node's announcement of the commit
    """

    payload: bytes
    committed: Pending[None]
    opened: Pending[Opened | None]
    blocks: BlocksOfNode
    respond: Callable[[], object]

    async def result(self) -> bytes:
        """Wait for the commit, and return the next transaction's `LogTrees`, or b"" if the node must request it.

        Raises ScoutfsError if the commit fails.
        """
        await self.committed.result()
        return await _next_transaction(self.opened)


async def _next_transaction(opened: Pending[Opened | None]) -> bytes:
    """Wait for `open_ahead`, and return the new transaction's `LogTrees`, or b"" if the node must request it."""
    try:
        found = await opened.result()
    except ScoutfsError:
        return b""  # the node's GET_LOG_TREES will hit the same error and report it
    return found.item if found is not None and found.is_drained else b""


def _stable_seq(volume: ServerVolume) -> int:
    """Return the stable seq, taking the server's uncommitted changes into account."""
    path = volume.writer.reader.device.path
    return stable_seq(volume.logs_root, volume.mounted_clients, volume.seqs.last - 1, path)


_LAST = (1 << 64) - 1


def allocate_inodes(volume: ServerVolume, count: int) -> bytes:
    """Allocate up to `count` inode numbers.  Return a 16-byte `NetInodeAlloc`, with `nr` 0 if none are left."""
    nr = min(count, _LAST - volume.next_ino)
    payload = NetInodeAlloc.build({"ino": volume.next_ino, "nr": nr})
    volume.next_ino += nr
    return payload


def reclaim(volume: ServerVolume, rid: int) -> bool:
    """Return a node's resources to the volume, then delete its record.  Return False if another call is needed.

    The node must no longer be able to write.  This function is idempotent.
    """
    trees = newest(volume, rid)
    if trees is not None and not is_finalized(trees) and not finalize(volume, trees, reclaim=True):
        return False
    compaction.cancel(volume, rid)
    log_merge.cancel_requests(volume, rid)
    mounted_clients.forget(volume, rid)
    return True
