"""The handler of COMMIT_LOGS, which makes nodes commit what a query would otherwise miss (spec 07 §3.9)."""

import errno
import math
from collections.abc import Callable, Collection, Hashable
from functools import partial

import trio

from scoutfs.format.payloads import NetCommitLogs
from scoutfs.metadata.intent_log import find_log, has_records
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.shared_trees.items import Declined
from scoutfs.metadata.shared_trees.log_trees import all_log_trees, is_finalized, is_open
from scoutfs.metadata.shared_trees.volume import ServerVolume
from scoutfs.server.trees import idle_nodes

_FIRST_PAUSE = 0.002
_LONGEST_PAUSE = 0.1
"""Bounds, in seconds, of the growing pause between checks for the commits."""

Transaction = tuple[int, int]
"""The rid of a node, and the seq of one of its transactions."""


class AwaitedCommits:
    """The commits that queries are waiting for.

    ask_to_commit: asks a node to commit its transaction
    renews: returns True for a node that commits on request even if it has no changes
    recovered: set when all nodes of the previous server have reconnected or been fenced
    unreplayed: the rids of the fenced nodes whose intent logs could not be replayed; a live collection
    """

    def __init__(
        self,
        volume: GroupCommit,
        ask_to_commit: Callable[[int], None],
        renews: Callable[[int], bool],
        recovered: trio.Event,
        unreplayed: Collection[int],
    ) -> None:
        self._volume = volume
        self._ask_to_commit = ask_to_commit
        self._renews = renews
        self._recovered = recovered
        self._unreplayed = unreplayed
        self._asked_at: dict[Transaction, float] = {}
        """The time at which the commit of each open transaction was requested."""
        self._logged: dict[object, set[Transaction]] = {}
        """For each request, the open transactions whose records it needs."""

    def waits(self) -> list[tuple[int, Hashable]]:
        """Return (rid, awaited work) for each commit of an intent log that a query is waiting for."""
        return [(rid, ("commit", seq)) for logged in self._logged.values() for rid, seq in logged]

    async def commit_logs(self, rid: int, payload: bytes) -> bytes:
        """Wait until all records that exist now are committed or replayed.  Raises Declined (EIO) if a replay fails."""
        await self._recovered.wait()
        logged = await self._volume.change(_with_records)
        request = object()
        self._logged[request] = logged
        try:
            await self._commit(logged, lambda each: each[0] not in self._unreplayed)
        finally:
            del self._logged[request]
        if self._unreplayed:
            raise Declined("an intent log cannot be replayed", errno.EIO)
        if NetCommitLogs.parse(payload).raises_stable_seq:
            # A walk that stops early misses nothing for good.  So a node without records is not worth a fence, and
            # gets only as long as the kernel module takes to commit by itself.
            older = {each for each in await self._volume.change(_below_newest_item) if self._renews(each[0])}
            await self._commit(older, self._was_just_asked)
        return b""

    def _was_just_asked(self, transaction: Transaction) -> bool:
        return trio.current_time() < self._asked_at.get(transaction, -math.inf) + idle_nodes.RENEWAL_INTERVAL

    async def _commit(self, remaining: set[Transaction], is_awaited: Callable[[Transaction], bool]) -> None:
        """Request commits, and remove each transaction from `remaining` as it ends, until none is awaited."""
        for transaction in sorted(remaining - self._asked_at.keys()):
            self._asked_at[transaction] = trio.current_time()
            self._ask_to_commit(transaction[0])
        pause = _FIRST_PAUSE
        while any(map(is_awaited, remaining)):
            await trio.sleep(pause)
            pause = min(pause * 1.5, _LONGEST_PAUSE)
            ended = await self._volume.change(partial(_ended, among=remaining | self._asked_at.keys()))
            remaining -= ended
            for transaction in ended:
                self._asked_at.pop(transaction, None)


def _with_records(volume: ServerVolume) -> set[Transaction]:
    """Return the open transactions whose intent logs have records.

    The device is the only witness: a node reports its records late, and a crashed one not at all.
    """
    return {
        (trees.rid, trees.get_trans_seq)
        for trees in all_log_trees(volume)
        if is_open(trees)
        and not is_finalized(trees)
        and has_records(volume.writer.reader.device, find_log(volume.writer, trees))
    }


def _below_newest_item(volume: ServerVolume) -> set[Transaction]:
    """Return the open transactions that keep the stable seq below a committed item."""
    log_trees = all_log_trees(volume)
    newest_item = max((trees.max_item_seq for trees in log_trees), default=0)
    return {
        (trees.rid, trees.get_trans_seq) for trees in log_trees if is_open(trees) and trees.get_trans_seq < newest_item
    }


def _ended(volume: ServerVolume, among: set[Transaction]) -> set[Transaction]:
    return among - {(trees.rid, trees.get_trans_seq) for trees in all_log_trees(volume) if is_open(trees)}
