"""Fencing of all previous leaders, the first step of a new server (spec 02 §5.5).

Stricter than the original:
* A later leader that appears meanwhile ends the start (W2).
* So does a rival of the same term (spec 07 §5).
* A failed fence request fails the start (W3).
* The server never gives up on an earlier leader of its own slot (W4): its STOP record would replace the record of that
  leader, and hide it from every later leader.

A leader that may be alive first gets time to stop by itself.  Its request is withdrawn as soon as its block has a STOP,
which the leader has recorded, or a new mount of its slot that has proof of its death.
"""

from __future__ import annotations

import errno
import logging
import math
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

import trio

from scoutfs.advice import confirm_dead_advice
from scoutfs.counters import Counters
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.requests import LEADERS_TIMEOUT, FenceError, FenceReason, FenceRequests, FenceTimeout, FenceView
from scoutfs.format.block import BlockError
from scoutfs.format.quorum import QuorumBlock, QuorumConfig
from scoutfs.host.paths import mount_name
from scoutfs.log import Log
from scoutfs.quorum.leaders import Leader, later_leader, previous_leaders, rival, time_to_stop
from scoutfs.storage.volume import Volume

_STOP_POLL_INTERVAL = 0.05
_FENCE_POLL_INTERVAL = 0.25

RETRY_INTERVAL = 5.0
"""Seconds between two attempts to fence an earlier leader of this slot."""

Blocks = dict[int, QuorumBlock]
ReadBlocks = Callable[[], Awaitable[Blocks]]


@dataclass(frozen=True, slots=True)
class LeaderIdentity:
    """Identity of a leader: the slot, the rid of its mount, and its term."""

    slot: int
    rid: int
    term: int


def read_all_blocks(volume: Volume, slots: Iterable[int]) -> Blocks:
    """Read the quorum blocks of `slots`; blocks.  Raises ScoutfsError (EIO) if one fails: it might hide a leader."""
    blocks: Blocks = {}
    for slot, block in volume.read_quorum_blocks(slots).items():
        if isinstance(block, (ScoutfsError, BlockError)):
            text = f"error reading quorum block of slot {slot}: {block}"
            if isinstance(block, BlockError):
                text += (
                    ": unmount the volume on all hosts, then 'scoutfs change-quorum-config --offline -Q"
                    " NR,ADDRESS,PORT META-DEVICE', with one -Q for every slot, replaces the block"
                )
            raise ScoutfsError(text, errno.EIO) from block
        blocks[slot] = block
    return blocks


async def fence_previous_leaders(
    own: LeaderIdentity,
    config: QuorumConfig,
    fsid: int,
    read_blocks: ReadBlocks,
    fences: FenceRequests,
    log: Log,
    counters: Counters,
    *,
    wait_confirmed: Callable[[], Awaitable[None]] | None = None,
    stop_timeout: Callable[[Blocks, Leader], float] = time_to_stop,
) -> Blocks:
    """Return the quorum blocks after every earlier leader is fenced, if there is no later one.

    Nothing else of the volume may be read before.

    wait_confirmed: needed if the quorum block of this slot still names an earlier leader; returns when the block names
        this leader.  The blocks are read again after that: only then they show every later leader that has missed this
        one.
    stop_timeout: returns the seconds that an earlier leader gets to stop by itself

    Raises ScoutfsError: EIO if a block cannot be read or a fence request fails, ETIMEDOUT if one is not answered,
    ESTALE if there is a later leader or a rival.
    """
    requests = _LeaderRequests(own, config, fsid, fences, log, counters)
    started = trio.current_time()
    while True:
        # only blocks that are read after the last fence show every leader that has missed this one
        fenced = requests.fenced()
        blocks = await read_blocks()
        later = later_leader(blocks, own.term)
        if later is not None:
            text = f"slot {later.slot} has recorded a leader of term {later.term}, this one has {own.term}"
            raise ScoutfsError(text, errno.ESTALE)
        if (other := rival(blocks, own.slot, own.term)) is not None:
            raise ScoutfsError(f"slot {other} was elected in term {own.term} too", errno.ESTALE)
        leaders = [leader for leader in previous_leaders(blocks, own.rid, own.term) if leader.rid not in fenced]
        requests.withdraw_all_but(leaders)
        if not leaders:
            if wait_confirmed is None:
                return blocks
            await wait_confirmed()
            wait_confirmed = None
            continue
        interval = _FENCE_POLL_INTERVAL
        for leader in leaders:
            if requests.has(leader):
                continue
            if trio.current_time() < started + stop_timeout(blocks, leader) and not await fences.is_dead(leader.rid):
                interval = _STOP_POLL_INTERVAL
            else:
                requests.start(leader)
        requests.check(leaders)
        if fenced == requests.fenced():
            with trio.move_on_after(interval):
                await fences.changed()


class _LeaderRequests:
    """Fence requests of one start for previous leaders."""

    def __init__(
        self, own: LeaderIdentity, config: QuorumConfig, fsid: int, fences: FenceRequests, log: Log, counters: Counters
    ) -> None:
        self._own, self._config, self._fsid = own, config, fsid
        self._fences, self._log, self._counters = fences, log, counters
        self._deadline = math.inf
        self._retry_at: float | None = None

    def has(self, leader: Leader) -> bool:
        """Return True if there is a request for a leader."""
        return any(view.rid == leader.rid for view in self._fences.pending())

    def fenced(self) -> set[int]:
        """Return the rids whose requests have succeeded."""
        return {view.rid for view in self._fences.pending() if view.fenced and not view.error}

    def start(self, leader: Leader) -> None:
        """Request the fencing of a leader."""
        address = self._config.slots[leader.slot]
        text = f"at term {leader.term} in slot {leader.slot} with address {address}"
        self._log(logging.INFO, f"fencing previous leader {mount_name(self._fsid, leader.rid)} {text}")
        self._counters.add("quorum_fence_leader")
        self._fences.start(leader.rid, address.address, FenceReason.QUORUM_BLOCK_LEADER)
        self._deadline = trio.current_time() + LEADERS_TIMEOUT

    def withdraw_all_but(self, leaders: list[Leader]) -> None:
        """Withdraw the unfinished requests for mounts that have stopped; a fenced mount remains to be reclaimed."""
        for view in self._unfinished():
            if all(leader.rid != view.rid for leader in leaders):
                self._log(logging.INFO, f"previous leader {view.rid:016x} has stopped: its fence request is withdrawn")
                self._fences.remove(view.rid)

    def check(self, leaders: list[Leader]) -> None:
        """Raise FenceError or FenceTimeout if the start has to end; retry instead for a leader of the own slot.

        Requests count in order of creation: an error is raised only when all earlier ones are fenced (spec 02 §6.2).
        """
        now, unfinished = trio.current_time(), self._unfinished()
        if self._retry_at is not None:
            if now >= self._retry_at:
                self._retry([view for view in unfinished if view.error])
            return
        if not unfinished or not (unfinished[0].error or now >= self._deadline):
            return
        first = unfinished[0]
        error = FenceError(first.rid) if first.error else FenceTimeout(first.rid, LEADERS_TIMEOUT)
        self._counters.add("quorum_fence_error")
        rids = {view.rid for view in unfinished}
        hidden = [leader for leader in leaders if leader.slot == self._own.slot and leader.rid in rids]
        if not hidden:
            raise error
        names = ", ".join(f"{leader.rid:016x} of term {leader.term}" for leader in hidden)
        advice = confirm_dead_advice([leader.rid for leader in hidden], "the host of that node")
        self._log(
            logging.ERROR,
            f"{error}: retrying, because an earlier node of this slot, rid {names}, may still lead and giving up would"
            f" hide it from later leaders: {advice}",
        )
        self._retry_at = self._deadline - LEADERS_TIMEOUT + RETRY_INTERVAL

    def _retry(self, failed: list[FenceView]) -> None:
        self._retry_at, self._deadline = None, trio.current_time() + LEADERS_TIMEOUT
        for view in failed:
            self._fences.remove(view.rid)
            self._fences.start(view.rid, view.address, FenceReason.QUORUM_BLOCK_LEADER)

    def _unfinished(self) -> list[FenceView]:
        return [view for view in self._fences.pending() if view.error or not view.fenced]
