"""Replays of the intent logs of fenced nodes, and what happens if one fails (spec 07 §13.5, §13.6)."""

import logging
from contextlib import suppress
from functools import partial

import trio

from scoutfs.advice import discard_log_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import FenceRequests, FenceView
from scoutfs.log import Log, RepeatFilter
from scoutfs.metadata.shared_trees.group_commit import GroupCommit
from scoutfs.metadata.shared_trees.replay import confine, discard, replay

RETRY_INTERVAL = 10.0
"""Seconds until a failed replay is tried again."""

_UNKNOWN_LOCKS = "the damage hides which files it changed, so after a failover it blocks all locks of the volume"


class Replays:
    """The replays of one server.  On a volume without intent logs, each succeeds without doing anything."""

    def __init__(self, volume: GroupCommit, fences: FenceRequests, log: Log) -> None:
        self._volume = volume
        self._fences = fences
        self._log = log
        self._repeats = RepeatFilter(log)
        self._failures: dict[int, tuple[float, bool]] = {}
        """By rid, the time of the last failure, and whether that attempt was allowed to discard records."""
        self._locks: dict[int, frozenset[bytes] | None] = {}
        """By rid, the result of `confine`."""
        self.failed = self._failures.keys()
        """The rids of the nodes whose last replay has failed; a live view."""

    def delay(self, request: FenceView) -> float:
        """Return the seconds until the next attempt for a fenced node is due."""
        if request.rid not in self._failures:
            return 0.0
        failed_at, could_discard = self._failures[request.rid]
        if request.may_discard_log and not could_discard:
            return 0.0
        return max(0.0, failed_at + RETRY_INTERVAL - trio.current_time())

    async def attempt(self, request: FenceView) -> bool:
        """Replay the log of a fenced node.  Return True once the result is committed, so that its locks may go."""
        if not self._volume.stable.has_intent_log:
            return True
        rid = request.rid
        try:
            await self._replay(rid, request.may_discard_log)
        except ScoutfsError as error:
            self._failures[rid] = trio.current_time(), request.may_discard_log
            if self.needed_locks(rid) is None:
                with suppress(ScoutfsError):  # most likely the same error again
                    self._locks[rid] = await self._volume.change(partial(confine, rid=rid))
            reason = f"{error}; {_UNKNOWN_LOCKS}" if self.needed_locks(rid) is None else str(error)
            self._fences.mark_unreplayed(rid, reason)
            self._repeats.changed(rid, logging.ERROR, _failure_text(rid, reason))
            return False
        self._failures.pop(rid, None)
        self._locks.pop(rid, None)
        self._repeats.clear(rid)
        return True

    def needed_locks(self, rid: int) -> frozenset[bytes] | None:
        """Return the names of the locks that a node has to keep after a failed attempt, or None if they are unknown."""
        return self._locks.get(rid)

    async def _replay(self, rid: int, may_discard: bool) -> None:
        log_name = f"the intent log of node {rid:016x}"
        try:
            records = await self._volume.change(partial(replay, rid=rid))
        except ScoutfsError as error:
            if not may_discard:
                raise
            kept = await self._salvage(rid)
            text = f"discarded {log_name} from record {kept} on, so synced changes may be lost: {error}"
            self._log(logging.WARNING, text)
        else:
            if records:
                self._log(logging.INFO, f"replayed {log_name}, up to record {records - 1}")

    async def _salvage(self, rid: int) -> int:
        """Replay as much of a log as possible, discard the rest, and return the number of records replayed."""
        try:
            return await self._volume.change(partial(replay, rid=rid, accepts_loss=True))
        except ScoutfsError:
            await self._volume.change(partial(discard, rid=rid))
            return 0


def _failure_text(rid: int, reason: str) -> str:
    effect = f"programs that need its locks wait, and the replay is retried every {RETRY_INTERVAL:.0f} s"
    return f"cannot replay the intent log of node {rid:016x}: {reason}; {effect}: {discard_log_advice(rid)}"
