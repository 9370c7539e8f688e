"""Queries about the leaders recorded in a volume's quorum blocks (spec 02 §4.2, §5.3 to §5.5).  Pure.

The functions take {slot: block} for the configured slots, with None for an unreadable block.  Leaders are ordered only
by term, never by rid, time or write order.
"""

from collections.abc import Collection, Mapping
from typing import NamedTuple

from scoutfs.format.message import MessageType
from scoutfs.format.quorum import Event, EventRecord, QuorumBlock
from scoutfs.quorum.status import Exchange

Blocks = Mapping[int, QuorumBlock | None]

TIME_TO_NOTICE = 1.5
"""Seconds that a live leader, polling once a second, needs to notice its successor and record that it has."""

HOST_PROBES = 2
"""Number of connection attempts to the host of a `silent_predecessor` before it is considered down."""

HOST_PROBE_TIMEOUT = 0.3
"""Seconds allowed for each connection attempt to the host of a `silent_predecessor`."""

TIME_TO_STOP = 5.0
"""Seconds that a leader is given, once it has noticed its successor, to finish its last commit and record STOP."""


class Leader(NamedTuple):
    """A node that won an election, identified by its slot, term and rid."""

    slot: int
    term: int
    rid: int


def greatest_term(blocks: Blocks) -> int:
    """Return the highest term in any readable block, or 0 on a new volume (§4.2)."""
    return max((block.greatest_term for block in blocks.values() if block is not None), default=0)


def greatest_fence(blocks: Blocks) -> int:
    """Return the highest term with a FENCE record.  All leaders of lower terms have been fenced (§5.3)."""
    return max((block.event(Event.FENCE).term for block in blocks.values() if block is not None), default=0)


def greatest_stop(blocks: Blocks) -> int:
    """Return the highest term with a STOP record, or 0."""
    return max((block.event(Event.STOP).term for block in blocks.values() if block is not None), default=0)


def was_fenced_while_serving(blocks: Blocks, slot: int, rid: int) -> bool:
    """Return True if node `rid` ran a server that never recorded STOP, and a later server has since started.

    Blocks are read one at a time, so the result is valid only if the block of `slot` was not written during the read.
    """
    block = blocks.get(slot)
    if block is None:
        return False
    fence = block.event(Event.FENCE)
    if fence.rid != rid:
        return False
    return block.event(Event.STOP).term < fence.term < greatest_fence(blocks)


def find_server(blocks: Blocks) -> Leader | None:
    """Return the leader whose server may be running: the highest ELECT that is neither stopped nor fenced (§5.4).

    Ties go to the leader with a FENCE record, then to the lowest slot.  A leader below the highest FENCE term has been
    fenced, but its record stays on disk; the kernel module mistakes such a record for a server at every cold start.
    """
    fenced_below = greatest_fence(blocks)
    found: Leader | None = None
    for slot, block in sorted(blocks.items()):
        if block is None or (elect := block.leader) is None or elect.term < fenced_below:
            continue
        if found is None or elect.term > found.term or block.event(Event.FENCE).term == found.term:
            found = Leader(slot, elect.term, elect.rid)
    return found


def expects_leader(blocks: Blocks, own_slot: int) -> bool:
    """Return True if a starting agent should wait for heartbeats from a recorded leader (§4.2).

    A leader that has been fenced, or is recorded in our own slot, will send none.
    """
    leader = find_server(blocks)
    return leader is not None and leader.slot != own_slot


def may_have_started_in(blocks: Blocks, term: int, own_slot: int) -> bool:
    """Return True if another running member started in `term` or later, and so will not vote in `term`."""
    return any(
        block is not None and slot != own_slot and block.may_be_running and block.event(Event.BEGIN).term >= term
        for slot, block in blocks.items()
    )


def fenced_rids(blocks: Blocks) -> set[int]:
    """Return the former leaders that never stopped and were fenced by a later leader.  They must not reconnect."""
    fenced_below = greatest_fence(blocks)
    return {
        record.rid
        for block in blocks.values()
        if block is not None
        for record in _unstopped_records(block)
        if 0 < record.term < fenced_below
    }


def previous_leaders(blocks: Blocks, rid: int, term: int) -> list[Leader]:
    """Return the leaders that node `rid` must fence before its server for `term` reads the volume (§5.5).

    The list is in slot order, with each rid once.  The caller must reject unreadable blocks, which might hide a leader.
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
    """Return the seconds that a new server gives a previous leader to stop before it requests a fence.

    The leader gets longer if it has noticed that it was deposed, which it shows by recording TERM after its ELECT with
    a mark that no longer claims leadership.  It gets no time if another node has taken its slot, because it can no
    longer record anything.
    """
    block = blocks[leader.slot]
    if block is None or block.event(Event.BEGIN).rid != leader.rid:
        return 0.0
    has_noticed = block.event(Event.TERM).write_nr > block.event(Event.ELECT).write_nr and not block.own_mark.leads
    return TIME_TO_STOP if has_noticed else TIME_TO_NOTICE


def has_stepped_down(leader: Leader, last_received: Mapping[int, Exchange]) -> bool:
    """Return True if the last datagram from a leader's slot shows that it is alive but no longer leading."""
    last = last_received.get(leader.slot)
    return last is not None and (last.term > leader.term or last[:2] == (leader.term, MessageType.RESIGNATION))


def silent_predecessor(blocks: Blocks, term: int, last_received: Mapping[int, Exchange]) -> Leader | None:
    """Return the last leader before `term` if its heartbeats timed out.

    Returns None if that leader stepped down, or if we never received a message from it.
    """
    elected = {slot: block.event(Event.ELECT) for slot, block in blocks.items() if block is not None}
    earlier = (Leader(slot, event.term, event.rid) for slot, event in elected.items() if 0 < event.term < term)
    last = max(earlier, key=lambda leader: leader.term, default=None)
    if last is None or last.slot not in last_received or has_stepped_down(last, last_received):
        return None
    return last


def dead_leader(blocks: Blocks, slot: int, dead: Collection[int]) -> Leader | None:
    """Return the leader recorded in `slot` if it is in `dead` and the slot's new node may record its STOP.

    That STOP would also hide an earlier leader named only by the FENCE record, so any such leader must be dead or
    fenced too.
    """
    block = blocks.get(slot)
    if block is None or (elect := block.leader) is None or elect.rid not in dead:
        return None
    fenced_below = greatest_fence(blocks)
    if any(record.rid not in dead and record.term >= fenced_below for record in _unstopped_records(block)):
        return None
    return Leader(slot, elect.term, elect.rid)


def later_leader(blocks: Blocks, term: int) -> Leader | None:
    """Return a leader with a term above `term`, or None.  If there is one, our server must stop.

    A leader that has stopped still counts if it recorded FENCE, because its server has changed the volume since we read
    it.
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
    """Return another slot that was also elected in `term`, or None.  If there is one, our server must not start.

    Both rivals write ELECT before they read, so at least one sees the other and neither needs to be fenced (spec 07
    §5).
    """
    others = (block for block in blocks.values() if block is not None and block.slot != slot)
    return next((block.slot for block in others if block.event(Event.ELECT).term == term), None)


def named_successor(blocks: Blocks) -> tuple[int, int] | None:
    """Return (the last leader's term, its successor's slot) if it is handing over, else None (spec 07 §4)."""
    last = max(filter(None, blocks.values()), key=lambda block: block.event(Event.ELECT).term, default=None)
    if last is None:
        return None
    successor = last.own_mark.successor
    if successor is None or successor not in blocks:
        return None
    return last.event(Event.ELECT).term, successor


def may_name(blocks: Blocks, rid: int) -> bool:
    """Return True if any block names `rid` as a running member or an unstopped leader, or is unreadable."""
    return any(
        block is None
        or (block.may_be_running and block.event(Event.BEGIN).rid == rid)
        or any(record.rid == rid for record in _unstopped_records(block))
        for block in blocks.values()
    )


def with_nodes_ended(block: QuorumBlock) -> QuorumBlock:
    """Return a copy of the block with any missing STOP and END records added.

    Later leaders will then not fence those nodes, so the caller must know that the nodes are dead.
    """
    if (leader := block.leader) is not None:
        block = block.updated(Event.STOP, leader.rid, leader.term, leader.ts)
    if block.may_be_running:
        begin = block.event(Event.BEGIN)
        block = block.updated(Event.END, begin.rid, block.greatest_term, begin.ts)
    return block


def _unstopped_records(block: QuorumBlock) -> list[EventRecord]:
    """Return the block's records of leaders that never recorded STOP: its latest ELECT, and any older FENCE."""
    elect = block.event(Event.ELECT)
    fence = block.event(Event.FENCE)
    stop = block.event(Event.STOP)
    records = []
    if elect.term > stop.term:
        records.append(elect)
    if stop.term < fence.term < elect.term:
        records.append(fence)
    return records
