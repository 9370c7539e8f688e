"""Quorum of a volume as recorded on its metadata device: slots, mounts, the leader, problems (spec 02 §5.3).  Pure.

The records can be out of date: a member that lost power looks like a running one.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, MemberFeature, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.format.superblock import SuperBlock
from scoutfs.quorum.changes import change_in_progress
from scoutfs.quorum.leaders import Leader, find_server, greatest_fence, greatest_term, previous_leaders
from scoutfs.quorum.roster import Roster
from scoutfs.quorum.slots import verify_slots

_ANY_TERM = 2**64 - 1
_NO_RID = 0


class SlotState(StrEnum):
    """State of a slot's latest mount; the first state that applies is used."""

    UNREADABLE = "unreadable"
    UNUSED = "unused"
    SERVER = "server"
    """Elected without STOP: clients try to connect to it."""
    MEMBER = "member"
    """A member that may be running and is not the server."""
    FENCED = "fenced"
    """A leader that never stopped and was fenced by a later one."""
    LEFT = "left"
    """Unmounted."""


@dataclass(frozen=True, slots=True)
class SlotView:
    """A slot and its block; `error` is the reason for a missing block."""

    slot: int
    address: SlotAddress
    state: SlotState
    block: QuorumBlock | None
    error: str = ""
    fenced_below: int = 0

    @property
    def rid(self) -> int:
        """Mount that last wrote BEGIN in the slot, 0 if there is none."""
        return self.block.event(Event.BEGIN).rid if self.block else 0

    @property
    def agent_may_run(self) -> bool:
        """True if a member may be running in the slot."""
        return self.block is not None and self.block.agent_may_run and self.state is not SlotState.FENCED

    @property
    def text(self) -> str:
        """Description of the slot for people."""
        if self.block is None:
            return f"unreadable: {self.error}"
        if self.state is SlotState.UNUSED:
            return "never used"
        parts = []
        elect = self.block.leader
        if elect is not None:
            mount = "" if elect.rid == self.rid else f"earlier node {elect.rid:016x} "
            if self.state is SlotState.SERVER:
                parts.append(f"{mount}leads term {elect.term}")
            elif elect.term < self.fenced_below:
                parts.append(f"{mount}led term {elect.term}, did not stop, was fenced")
            else:
                parts.append(f"{mount}led term {elect.term}, did not stop, is not fenced")
        if not self.block.agent_may_run:
            parts.append("has left")
        elif self.agent_may_run and (elect is None or elect.rid != self.rid or self.state is not SlotState.SERVER):
            parts.append("member")
        return "; ".join(parts)


@dataclass(frozen=True, slots=True)
class Overview:
    """Quorum of a volume as recorded on its metadata device.

    to_fence: earlier leaders that have not stopped and are not fenced yet; `server` is not among them
    problems: lines of text for people
    roster: members that have neither left nor been fenced
    change: text of a change of the members that is in progress
    unfinished: by slot, mounts that have not recorded their end in a slot that was removed
    doubtful: slots in whose blocks a member may be running, and those whose blocks cannot be read
    """

    fsid: int
    uuid: bytes
    config: QuorumConfig
    slots: tuple[SlotView, ...]
    greatest_term: int
    fenced_below: int
    server: Leader | None
    to_fence: tuple[Leader, ...]
    mounts_recorded: bool
    problems: tuple[str, ...]
    roster: Roster
    change: str
    unfinished: Mapping[int, int]
    doubtful: frozenset[int]

    @property
    def unreadable(self) -> int:
        """Number of present slots without a valid block."""
        return sum(slot.state is SlotState.UNREADABLE for slot in self.slots)

    @property
    def members(self) -> tuple[int, ...]:
        """Slots in which a member may be running."""
        return tuple(slot.slot for slot in self.slots if slot.agent_may_run)


def overview(super_block: SuperBlock, blocks: Mapping[int, QuorumBlock | str]) -> Overview:
    """Return the overview of a volume.

    blocks: the block of every slot 0..14, or the reason why it cannot be read
    """
    config = super_block.quorum_config
    readable = {
        slot: block if isinstance(block, QuorumBlock) else None
        for slot, block in blocks.items()
        if slot in config.slots
    }
    fenced_below = greatest_fence(readable)
    server = find_server(readable)
    slots = tuple(
        _slot_view(slot, address, blocks[slot], server, fenced_below) for slot, address in sorted(config.slots.items())
    )
    return Overview(
        fsid=super_block.fsid,
        uuid=super_block.uuid,
        config=config,
        slots=slots,
        greatest_term=greatest_term(readable),
        fenced_below=fenced_below,
        server=server,
        to_fence=tuple(previous_leaders(readable, server.rid if server else _NO_RID, _ANY_TERM)),
        mounts_recorded=super_block.raw.mounted_clients.ref.blkno != 0,
        problems=tuple(_problems(config, slots, blocks)),
        roster=Roster.of(readable),
        change=change_in_progress(config, readable),
        unfinished={block.slot: block.event(Event.BEGIN).rid for block in _removed_but_running(config, blocks)},
        doubtful=frozenset(slot for slot, block in blocks.items() if isinstance(block, str) or block.agent_may_run),
    )


def _slot_view(
    slot: int, address: SlotAddress, block: QuorumBlock | str, server: Leader | None, fenced_below: int
) -> SlotView:
    if isinstance(block, str):
        return SlotView(slot, address, SlotState.UNREADABLE, None, block)
    return SlotView(slot, address, _state(slot, block, server, fenced_below), block, "", fenced_below)


def _state(slot: int, block: QuorumBlock, server: Leader | None, fenced_below: int) -> SlotState:
    if not block.events:
        return SlotState.UNUSED
    if server is not None and server.slot == slot:
        return SlotState.SERVER
    elect = block.leader
    if elect is not None and elect.term < fenced_below and elect.rid == block.event(Event.BEGIN).rid:
        return SlotState.FENCED
    return SlotState.MEMBER if block.agent_may_run else SlotState.LEFT


def _problems(config: QuorumConfig, slots: tuple[SlotView, ...], blocks: Mapping[int, QuorumBlock | str]) -> list[str]:
    problems = []
    try:
        verify_slots(config, min(config.slots, default=0))
    except ScoutfsError as error:
        problems.append(f"no member can be mounted: {error}")
    for view in slots:
        if view.block is None:
            problems.append(
                f"slot {view.slot}: its block cannot be used ({view.error}): until that is repaired no server starts, "
                "and clients find none"
            )
            continue
        greatest = max((record.write_nr for record in view.block.events.values()), default=0)
        if view.block.write_nr != greatest:
            problems.append(
                f"slot {view.slot}: its block was written {view.block.write_nr} times, but its last event is {greatest}"
            )
    for block in _removed_but_running(config, blocks):
        # our members leave a removed slot by themselves
        if not block.has(MemberFeature.CHANGES):
            problems.append(f"slot {block.slot} is not configured, but a member may still be running in it")
    return problems


def _removed_but_running(config: QuorumConfig, blocks: Mapping[int, QuorumBlock | str]) -> list[QuorumBlock]:
    unused = (block for slot, block in sorted(blocks.items()) if slot not in config.slots)
    return [block for block in unused if isinstance(block, QuorumBlock) and block.agent_may_run]
