"""Fencing of all previous leaders, which is the first thing a new server does (spec 02 §5.5).

This is stricter than the kernel module, whose weaknesses spec 02 §13.2 numbers:

* Startup is aborted if a later leader appears in the meantime (W2), or a rival in the same term (spec 07 §5).
* Startup fails if a fence request fails (W3).
* The server never gives up on an earlier leader from its own slot (W4).  Giving up would write a STOP record over that
  leader's record, hiding it from every later leader.

A leader that may be alive is first given time to stop on its own.  Its fence request is withdrawn as soon as its block
shows STOP, written either by the leader or by a new node in its slot that has proof of its death.
"""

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
"""Seconds between attempts to fence an earlier leader from our own slot."""

Blocks = dict[int, QuorumBlock]
ReadBlocks = Callable[[], Awaitable[Blocks]]


@dataclass(frozen=True, slots=True)
class LeaderIdentity:
    """A leader's slot, rid and term."""

    slot: int
    rid: int
    term: int


def read_all_blocks(volume: Volume, slots: Iterable[int]) -> Blocks:
    """Read the quorum blocks of `slots` (blocking).

    Raises ScoutfsError (EIO) if any block is unreadable, because that block might record a leader.
    """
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
    """Fence every earlier leader, and return the quorum blocks as read afterward.

    The server must not read anything else from the volume until this returns.

    wait_confirmed: required if our quorum block still names an earlier leader; returns once it names this leader.
        The blocks are then read again, because only that read is sure to show any later leader that overlooked us.
    stop_timeout: returns the seconds that an earlier leader is given to stop on its own

    Raises ScoutfsError: EIO if a block cannot be read or a fence request fails, ETIMEDOUT if a request goes unanswered,
    ESTALE if there is a later leader or a rival.
    """
    requests = _LeaderRequests(own, config, fsid, fences, log, counters)
    started = trio.current_time()
    while True:
        # Note who is fenced before reading.  Only a read that starts after the last fence is sure to show every leader
        # that overlooked us.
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
    """The fence requests for previous leaders during one server startup."""

    def __init__(
        self, own: LeaderIdentity, config: QuorumConfig, fsid: int, fences: FenceRequests, log: Log, counters: Counters
    ) -> None:
        self._own = own
        self._config = config
        self._fsid = fsid
        self._fences = fences
        self._log = log
        self._counters = counters
        self._deadline = math.inf  # time at which the unanswered requests time out
        self._retry_at: float | None = None  # time at which to retry failed requests, if a retry is scheduled

    def has(self, leader: Leader) -> bool:
        """Return True if a fence request exists for this leader."""
        return any(view.rid == leader.rid for view in self._fences.pending())

    def fenced(self) -> set[int]:
        """Return the rids that have been fenced successfully."""
        return {view.rid for view in self._fences.pending() if view.fenced and not view.error}

    def start(self, leader: Leader) -> None:
        """Request that a previous leader be fenced."""
        address = self._config.slots[leader.slot]
        text = f"at term {leader.term} in slot {leader.slot} with address {address}"
        self._log(logging.INFO, f"fencing previous leader {mount_name(self._fsid, leader.rid)} {text}")
        self._counters.add("quorum_fence_leader")
        self._fences.start(leader.rid, address.address, FenceReason.QUORUM_BLOCK_LEADER)
        self._deadline = trio.current_time() + LEADERS_TIMEOUT

    def withdraw_all_but(self, leaders: list[Leader]) -> None:
        """Withdraw unfinished requests for nodes not in `leaders`.  Fenced nodes stay listed, to be reclaimed."""
        for view in self._unfinished():
            if all(leader.rid != view.rid for leader in leaders):
                self._log(logging.INFO, f"previous leader {view.rid:016x} has stopped: its fence request is withdrawn")
                self._fences.remove(view.rid)

    def check(self, leaders: list[Leader]) -> None:
        """Raise FenceError or FenceTimeout if startup must fail.  For a leader from our own slot, retry instead.

        Requests are examined in creation order, so an error is raised only once all older requests have succeeded (spec
        02 §6.2).
        """
        now = trio.current_time()
        unfinished = self._unfinished()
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
        self._retry_at = None
        self._deadline = trio.current_time() + LEADERS_TIMEOUT
        for view in failed:
            self._fences.remove(view.rid)
            self._fences.start(view.rid, view.address, FenceReason.QUORUM_BLOCK_LEADER)

    def _unfinished(self) -> list[FenceView]:
        return [view for view in self._fences.pending() if view.error or not view.fenced]
