"""The cluster's queue of requests for data blocks on a full volume (spec 07 §3.14).  Pure.

A grant only permits an allocation.  The blocks themselves reach the node as ever, with its transactions.  So a wrong
count, a lost message or a new server can change who goes first, but never who owns a block.

    rule      what the queue does
    order     It serves recalls first, then writers, each oldest first.
    reserve   It keeps `reserve` blocks from the writers, so that a small recall never waits for a release.
    turn      It treats a writer like a recall once later recalls have got as many blocks as the reserve has.
    pace      Above the watermark, it spaces the writers' grants, and more so the fuller the volume is.
    hold      It passes over the files that the releaser is taking out of the way of others.
"""

import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from scoutfs.format.space import (
    BLOCKS_MAX,
    REQUESTS_MAX,
    SpaceGrant,
    SpacePlan,
    SpaceReport,
    SpaceRequest,
    SpaceState,
    recall_reserve,
)
from scoutfs.metadata.allocator import DATA_FILL_TARGET

LIFETIME = 3.0
"""Seconds for which a releaser counts after its last message."""
LEAST = 256
"""Blocks of the smallest partial grant.  That covers the largest WRITE."""
UNREACHABLE_FOR = 1.0
"""Seconds after which the queue tries again to grant free blocks that a node could not get."""

_MARGIN_SHARE, _MARGIN = 16, 4
"""Rationing begins with 1/_MARGIN_SHARE of the volume left, and at least `_MARGIN` grants before the end.

That is well before the reserve, because the server sees other allocations only when they are committed.  For the same
reason, while writers can be paced it begins ahead of the watermark, by up to the free blocks that one node holds.
"""
_ROOM_SHARE = 8
"""Divisor: one grant takes at most this share of the room, so that a large request leaves some for the others."""
_SLICE = 0.1
"""Seconds of the pace that one grant may use up, and that the writers may catch up on."""


def pace(free: int, watermark: int, rate: int) -> float:
    """Return the blocks that all writers together may get each second, while `rate` blocks are freed each second.

    That equals `rate` halfway between the watermark and a full volume, so the volume settles there.  The other half
    absorbs the pauses between releases.  Just above the watermark, writers notice nothing.
    """
    if not rate or free >= watermark:
        return math.inf
    filled = 1 - max(free, 0) / watermark
    return rate * max(0.5, (0.5 / filled) ** 4)


@dataclass(slots=True)
class _Waiting:
    """Request in the queue.  `passed` counts the blocks that later recalls have got."""

    rid: int
    request: SpaceRequest
    since: float
    passed: int = 0


class SpaceQueue:
    """The requests of all nodes.  Call `settle` after any other change, and at `due`.  Times are monotonic seconds.

    granted: blocks that each node has ever been granted, by rid
    due: time at which the pace allows the next grant
    """

    def __init__(self) -> None:
        self.state = SpaceState.NONE
        self.granted = Counter[int]()
        self.due = math.inf
        self._waiting: dict[tuple[int, int], _Waiting] = {}
        """The requests by (rid, id), oldest first."""
        self._answered: dict[int, set[int]] = {}
        """By rid, the ids that were answered.  A list that crosses the answer still has them."""
        self._blocked: list[_Waiting] = []
        self._free: int | None = None
        self._total = 0
        self._reserve = 0
        self._committed: Mapping[int, int] = {}
        self._unreachable = 0
        self._unreachable_until = -math.inf
        self._paced_until = -math.inf
        self._missing = 0
        self._releaser = 0
        self._plan = SpacePlan(0)
        self._planned_at = -math.inf
        self._offered_at = -math.inf

    def is_in_use(self, now: float) -> bool:
        """Return True if the queue needs the count of free blocks."""
        return bool(self._waiting) or now - self._offered_at < LIFETIME

    def debtors(self) -> list[int]:
        """Return the nodes with grants that the count does not show yet."""
        return [rid for rid, blocks in self.granted.items() if blocks > self._committed.get(rid, 0)]

    def counted(self, free: int | None, total: int, committed: Mapping[int, int]) -> None:
        """Take a count of the volume's blocks.  With None for `free`, nothing is granted until the next count.

        committed: the value of `granted` for each node when it ended the last transaction that the count includes
        """
        self._free = free
        self._total = total
        self._reserve = recall_reserve(total)
        self._committed = committed
        self._unreachable = min(self._unreachable, free or 0)

    def post(self, rid: int, requests: Sequence[SpaceRequest], now: float) -> None:
        """Replace the requests of a node.  Those that it has posted before keep their places."""
        ids = {request.id for request in requests}
        self._waiting = {key: it for key, it in self._waiting.items() if it.rid != rid or it.request.id in ids}
        answered = self._answered.setdefault(rid, set())
        answered &= ids
        for request in requests:
            if request.id in answered or (rid, request.id) in self._waiting:
                continue
            self._waiting[rid, request.id] = _Waiting(rid, request, now)
            if request.ran_out:  # for example, a node that is not answering holds the free blocks
                self._unreachable = max(self._available(), 0)
                self._unreachable_until = now + UNREACHABLE_FOR

    def leave(self, rid: int) -> None:
        """Forget a node, whose unused grants are free again."""
        self.post(rid, (), 0.0)
        del self._answered[rid]
        del self.granted[rid]

    def offer(self, rid: int, plan: SpacePlan, now: float) -> None:
        """Take a plan, if its process is the releaser or should become it."""
        self._offered_at = now
        if self._is_releaser(rid, plan) or plan.rank > self._plan.rank or now - self._planned_at >= LIFETIME:
            self._releaser = rid
            self._plan = plan
            self._planned_at = now

    def report(self, rid: int, plan: SpacePlan, now: float) -> SpaceReport:
        """Return the answer to a plan."""
        longest = now - next((it.since for it in self._waiting.values()), now)
        stalled = now - min((it.since for it in self._blocked), default=now)
        blocked = tuple(it.request for it in self._blocked[:REQUESTS_MAX])
        missing = min(self._missing, BLOCKS_MAX) if blocked else 0
        is_releaser = self._is_releaser(rid, plan)
        return SpaceReport(self._free or 0, int(1000 * longest), int(1000 * stalled), missing, is_releaser, blocked)

    def settle(self, now: float) -> dict[int, list[SpaceGrant]]:
        """Return the answers that are due, by rid, and update `state` and `due`."""
        answers: dict[int, list[SpaceGrant]] = {}
        self.due = math.inf
        self._blocked = []
        has_releaser = now - self._offered_at < LIFETIME
        if now - self._planned_at >= LIFETIME:
            self._plan = SpacePlan(0)
        if now >= self._unreachable_until:
            self._unreachable = 0
        if self._free is None:
            self.state = SpaceState.HAS_RELEASER if has_releaser else SpaceState.NONE
            return answers
        reserve = self._reserve if has_releaser else 0
        plan = self._plan
        self._plan = plan._replace(refused=0)
        waiting = [it for it in self._waiting.values() if it.request.ino not in plan.held]
        for it in sorted(waiting, key=lambda it: not self._may_use_reserve(it)):
            blocks = self._grant(it, 0 if self._may_use_reserve(it) else reserve, now)
            if blocks is None and (it.request.ino, it.request.id) != (plan.refused, plan.refused_id):
                self._blocked.append(it)
            elif blocks != 0:
                del self._waiting[it.rid, it.request.id]
                self._answered[it.rid].add(it.request.id)
                answers.setdefault(it.rid, []).append(SpaceGrant(it.request.id, blocks or 0))
        available = self._available()
        is_near_end = available < max(_MARGIN * LEAST, self._total // _MARGIN_SHARE)
        lead = min(plan.watermark // 2, DATA_FILL_TARGET)
        is_short = is_near_end or (plan.rate > 0 and available < plan.watermark + lead)
        self.state = SpaceState.HAS_RELEASER if has_releaser else SpaceState.NONE
        if has_releaser and (is_short or self._waiting or plan.held):
            self.state |= SpaceState.RATIONED
        if self._blocked:
            self.state |= SpaceState.BLOCKED
        return answers

    def _grant(self, waiting: _Waiting, reserve: int, now: float) -> int | None:
        """Return the blocks that a request gets: 0 if it has to wait for the pace, None if it has to wait for space."""
        request = waiting.request
        available = self._available()
        room = available - max(reserve, self._unreachable)
        least = max(min(request.blocks, LEAST), 1)
        if self._blocked:
            return None
        if room < least:
            self._missing = least - room
            return None
        speed = math.inf if request.is_recall else pace(available, self._plan.watermark, self._plan.rate)
        if speed < math.inf and now < self._paced_until:
            self.due = self._paced_until
            return 0
        blocks = max(least, int(min(request.blocks, room // _ROOM_SHARE, speed * _SLICE)))
        if speed < math.inf:
            self._paced_until = max(self._paced_until, now - _SLICE) + blocks / speed
        if request.is_recall:
            for earlier in self._waiting.values():
                if earlier is waiting:
                    break
                earlier.passed += blocks
        self.granted[waiting.rid] += blocks
        return blocks

    def _may_use_reserve(self, waiting: _Waiting) -> bool:
        return waiting.request.is_recall or waiting.passed > self._reserve

    def _available(self) -> int:
        """Return the free blocks, less the grants that the count does not show yet."""
        return (self._free or 0) - sum(blocks - self._committed.get(rid, 0) for rid, blocks in self.granted.items())

    def _is_releaser(self, rid: int, plan: SpacePlan) -> bool:
        return (rid, plan.token) == (self._releaser, self._plan.token)
