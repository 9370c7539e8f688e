"""Leaders recorded in the quorum blocks of a volume (spec 02 §4.2, §5.3 to §5.5).  Pure.

Every function takes the blocks of the present slots by slot number; None stands for an unreadable block.  Only terms
are compared, never rids, times or the order of writes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock
from scoutfs.quorum.status import Exchange

Blocks = Mapping[int, QuorumBlock | None]

TIME_TO_NOTICE = 1.5
"""Seconds in which a live leader finds its successor in the blocks, which it reads once a second, and records that."""

KNOCKS, KNOCK_TIMEOUT = 2, 0.3
"""Connections to the host of a `silent_predecessor`, and the seconds for each; without an answer it is lost."""

TIME_TO_STOP = 5.0
"""Seconds in which a leader that has noticed its successor completes its last commit and records STOP."""


class Leader(NamedTuple):
    """An elected mount: its slot, term and rid."""

    slot: int
    term: int
    rid: int


def greatest_term(blocks: Blocks) -> int:
    """Return the greatest recorded term, 0 on a new volume; unreadable blocks are skipped (§4.2)."""
    return max((block.greatest_term for block in blocks.values() if block is not None), default=0)


def greatest_fence(blocks: Blocks) -> int:
    """Return the greatest FENCE term: every leader of a smaller term is already fenced (§5.3)."""
    return max((block.event(Event.FENCE).term for block in blocks.values() if block is not None), default=0)


def greatest_stop(blocks: Blocks) -> int:
    """Return the term of the last leader that has stopped."""
    return max((block.event(Event.STOP).term for block in blocks.values() if block is not None), default=0)


def was_fenced_while_serving(blocks: Blocks, slot: int, rid: int) -> bool:
    """Return True if a later server has started although that of the mount `rid` had not recorded STOP.

    Blocks are read one after the other, so the block of `slot` must not have been written during the read.
    """
    block = blocks.get(slot)
    if block is None or (fence := block.event(Event.FENCE)).rid != rid:
        return False
    return block.event(Event.STOP).term < fence.term < greatest_fence(blocks)


def find_server(blocks: Blocks) -> Leader | None:
    """Return the leader whose server may run: the greatest ELECT that is neither stopped nor fenced (§5.4).

    Of equal terms the one with FENCE wins, or else the lowest slot.  A leader below the greatest FENCE term was fenced,
    but its record stays on disk; the original takes such a record for a server at every cold start.
    """
    fenced_below = greatest_fence(blocks)
    found: Leader | None = None
    for slot, block in sorted(blocks.items()):
        if block is None or (elect := block.leader) is None or elect.term < fenced_below:
            continue
        if found is None or elect.term > found.term or block.event(Event.FENCE).term == found.term:
            found = Leader(slot, elect.term, elect.rid)
    return found


def expects_leader(blocks: Blocks, own_slot: int | None) -> bool:
    """Return True if an agent should wait for the heartbeats of a recorded leader at its start (§4.2).

    The previous mount of `own_slot` is never expected.  If `own_slot` is None, every leader without STOP is expected,
    as in the original: also one of our slot, and fenced ones.
    """
    if own_slot is None:
        return any(block is not None and block.leader is not None for block in blocks.values())
    leader = find_server(blocks)
    return leader is not None and leader.slot != own_slot


def may_have_started_in(blocks: Blocks, term: int, own_slot: int) -> bool:
    """Return True if another running member may have started in `term` or later; it gives no vote up to that term."""
    return any(
        block is not None and slot != own_slot and block.agent_may_run and block.event(Event.BEGIN).term >= term
        for slot, block in blocks.items()
    )


def fenced_rids(blocks: Blocks) -> set[int]:
    """Return the mounts that led, never stopped, and were fenced by a later leader; they must not connect again."""
    fenced_below = greatest_fence(blocks)
    return {
        record.rid
        for block in blocks.values()
        if block is not None
        for record in _unstopped_records(block)
        if 0 < record.term < fenced_below
    }


def previous_leaders(blocks: Blocks, rid: int, term: int) -> list[Leader]:
    """Return the leaders that must be fenced before the server of `term` of the mount `rid` reads the volume (§5.5).

    They are in slot order, without duplicate rids.  The caller must reject unreadable blocks: they may hide a leader.
    """
    fenced_below = greatest_fence(blocks)
    records: list[tuple[int, EventRecord]] = []
    for slot, block in sorted(blocks.items()):
        if block is not None:
            records += [(slot, record) for record in _unstopped_records(block)]
    found: dict[int, Leader] = {}
    for slot, record in records:
        if record.term == 0 or record.term < fenced_below or record.term > term or record.rid == rid:
            continue
        found.setdefault(record.rid, Leader(slot, record.term, record.rid))
    return list(found.values())


def time_to_stop(blocks: Blocks, leader: Leader) -> float:
    """Return the seconds from the start of a server until it requests the fencing of a previous leader.

    A leader records TERM after its ELECT when it has learnt that it leads no more, unless its mark says otherwise.  A
    leader whose slot has another mount cannot record anything.
    """
    block = blocks[leader.slot]
    if block is None or block.event(Event.BEGIN).rid != leader.rid:
        return 0.0
    has_noticed = block.event(Event.TERM).write_nr > block.event(Event.ELECT).write_nr and not block.own_mark.leads
    return TIME_TO_STOP if has_noticed else TIME_TO_NOTICE


def has_stepped_down(leader: Leader, last_received: Mapping[int, Exchange]) -> bool:
    """Return True if the last datagram from the slot of a leader shows that it lives, and leads no more."""
    last = last_received.get(leader.slot)
    return last is not None and (last.term > leader.term or last[:2] == (leader.term, MessageType.RESIGNATION))


def silent_predecessor(blocks: Blocks, term: int, last_received: Mapping[int, Exchange]) -> Leader | None:
    """Return the last leader before `term`, unless it has stepped down: its heartbeats have timed out."""
    elected = {slot: block.event(Event.ELECT) for slot, block in blocks.items() if block is not None}
    earlier = (Leader(slot, event.term, event.rid) for slot, event in elected.items() if 0 < event.term < term)
    last = max(earlier, key=lambda leader: leader.term, default=None)
    if last is None or last.slot not in last_received or has_stepped_down(last, last_received):
        return None
    return last


def dead_leader(blocks: Blocks, slot: int, dead: Collection[int]) -> Leader | None:
    """Return the leader of `slot` if a new mount of the slot may record its STOP, because it is one of the `dead`.

    STOP also hides an earlier leader that only the FENCE record names, so that one must be dead or fenced.
    """
    block = blocks.get(slot)
    if block is None or (elect := block.leader) is None or elect.rid not in dead:
        return None
    fenced_below = greatest_fence(blocks)
    if any(record.rid not in dead and record.term >= fenced_below for record in _unstopped_records(block)):
        return None
    return Leader(slot, elect.term, elect.rid)


def later_leader(blocks: Blocks, term: int) -> Leader | None:
    """Return a leader of a greater term whose server may run, None if there is none; ours must stop then (remedy W2).

    A FENCE record of a greater term counts even after STOP: that server has changed the volume since we read it.
    """
    found: Leader | None = None
    for slot, block in sorted(blocks.items()):
        if block is None:
            continue
        for record in (block.leader, block.event(Event.FENCE)):
            if record is not None and record.term > term and (found is None or record.term > found.term):
                found = Leader(slot, record.term, record.rid)
    return found


def rival(blocks: Blocks, slot: int, term: int) -> int | None:
    """Return another slot that was elected in `term` too; the server of `slot` must not start then (spec 07 §5).

    Each of the two writes ELECT before it reads, so at least one finds the other, and neither has to be fenced.
    """
    others = (block for block in blocks.values() if block is not None and block.slot != slot)
    return next((block.slot for block in others if block.event(Event.ELECT).term == term), None)


def named_successor(blocks: Blocks) -> tuple[int, int] | None:
    """Return the term of the last leader and the slot to which it hands over, None if it does not (spec 07 §4)."""
    last = max(filter(None, blocks.values()), key=lambda block: block.event(Event.ELECT).term, default=None)
    if last is None or (successor := last.own_mark.successor) is None or successor not in blocks:
        return None
    return last.event(Event.ELECT).term, successor


def may_name(blocks: Blocks, rid: int) -> bool:
    """Return True if a block is unreadable, or names a mount as a running member or as a leader without STOP."""
    return any(
        block is None
        or (block.agent_may_run and block.event(Event.BEGIN).rid == rid)
        or any(record.rid == rid for record in _unstopped_records(block))
        for block in blocks.values()
    )


def with_mounts_ended(block: QuorumBlock) -> QuorumBlock:
    """Return the block with the STOP and END records that its mounts have not written; they must be known to be dead.

    No later leader fences them then.
    """
    if (leader := block.leader) is not None:
        block = block.updated(Event.STOP, leader.rid, leader.term, leader.ts)
    if block.agent_may_run:
        begin = block.event(Event.BEGIN)
        block = block.updated(Event.END, begin.rid, block.greatest_term, begin.ts)
    return block


def _unstopped_records(block: QuorumBlock) -> list[EventRecord]:
    """Return the slot's latest leader if it did not stop, and an earlier leader that wrote FENCE but never STOP."""
    elect, fence, stop = block.event(Event.ELECT), block.event(Event.FENCE), block.event(Event.STOP)
    records = []
    if elect.term > stop.term:
        records.append(elect)
    if stop.term < fence.term < elect.term:
        records.append(fence)
    return records
