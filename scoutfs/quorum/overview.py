"""A summary of the quorum as recorded on the metadata device: slots, nodes, leader, problems (spec 02 §5.3).  Pure.

The records may be out of date: a member that has lost power looks as if it were still running.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum

from scoutfs.errors import ScoutfsError
from scoutfs.format.mark import MemberFeature
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.format.superblock import SuperBlock
from scoutfs.quorum.changes import change_in_progress
from scoutfs.quorum.leaders import Leader, find_server, greatest_fence, greatest_term, previous_leaders
from scoutfs.quorum.roster import Roster
from scoutfs.quorum.slots import verify_slots

_ANY_TERM = 2**64 - 1
_NO_RID = 0


class SlotState(StrEnum):
    """The state of the last node to use a slot.  If several states apply, the first one listed is used."""

    UNREADABLE = "unreadable"
    UNUSED = "unused"
    SERVER = "server"
    """The node was elected and has not recorded STOP, so clients try to connect to it."""
    MEMBER = "member"
    """A member that may be running and is not the server."""
    FENCED = "fenced"
    """The node led, never recorded STOP, and was fenced by a later leader."""
    LEFT = "left"
    """The node has unmounted."""


@dataclass(frozen=True, slots=True)
class SlotView:
    """A slot and its quorum block.  If `block` is None, `error` explains why it could not be read."""

    slot: int
    address: SlotAddress
    state: SlotState
    block: QuorumBlock | None
    error: str = ""
    fenced_below: int = 0

    @property
    def rid(self) -> int:
        """The rid of the last node to record BEGIN in this slot, or 0."""
        return self.block.event(Event.BEGIN).rid if self.block else 0

    @property
    def may_be_running(self) -> bool:
        """True if a member may be running in the slot."""
        return self.block is not None and self.block.may_be_running and self.state is not SlotState.FENCED

    @property
    def text(self) -> str:
        """A human-readable description of the slot's state."""
        if self.block is None:
            return f"unreadable: {self.error}"
        if self.state is SlotState.UNUSED:
            return "never used"
        parts = []
        elect = self.block.leader
        if elect is not None:
            prefix = "" if elect.rid == self.rid else f"earlier node {elect.rid:016x} "
            if self.state is SlotState.SERVER:
                parts.append(f"{prefix}leads term {elect.term}")
            elif elect.term < self.fenced_below:
                parts.append(f"{prefix}led term {elect.term}, did not stop, was fenced")
            else:
                parts.append(f"{prefix}led term {elect.term}, did not stop, is not fenced")
        if not self.block.may_be_running:
            parts.append("has left")
        elif self.may_be_running and (elect is None or elect.rid != self.rid or self.state is not SlotState.SERVER):
            parts.append("member")
        return "; ".join(parts)


@dataclass(frozen=True, slots=True)
class Overview:
    """The quorum of a volume, as recorded on its metadata device.

    to_fence: earlier leaders, other than `server`, that have neither stopped nor been fenced
    problems: human-readable descriptions of any problems
    roster: the members that have neither left nor been fenced
    change: a description of the membership change in progress, if any
    unfinished: {slot: rid} for nodes that never recorded END in a slot that has since been removed
    doubtful: slots whose blocks are unreadable or show a member that may be running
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
        """The number of configured slots that have no valid block."""
        return sum(slot.state is SlotState.UNREADABLE for slot in self.slots)

    @property
    def members(self) -> tuple[int, ...]:
        """Slots in which a member may be running."""
        return tuple(slot.slot for slot in self.slots if slot.may_be_running)

    def nodes(self, clients: Mapping[int, str]) -> dict[int, str]:
        """Return {rid: address} for all members, and for all other nodes that a server might have to fence.

        clients: {rid: address} for the nodes that the server has recorded
        """
        leaders = (*self.to_fence, *filter(None, [self.server]))
        members = {
            view.rid: view.address.address
            for view in self.slots
            if view.may_be_running and view.rid in self.roster.rids
        }
        return {**members, **clients, **{leader.rid: self.config.slots[leader.slot].address for leader in leaders}}


def overview(super_block: SuperBlock, blocks: Mapping[int, QuorumBlock | str]) -> Overview:
    """Build the quorum overview from a volume's superblock and quorum blocks.

    blocks: for every slot from 0 to 14, its block or the error message from reading it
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
        doubtful=frozenset(slot for slot, block in blocks.items() if isinstance(block, str) or block.may_be_running),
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
    return SlotState.MEMBER if block.may_be_running else SlotState.LEFT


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
        # Members that support online changes leave a removed slot on their own.
        if not block.has(MemberFeature.CHANGES):
            problems.append(f"slot {block.slot} is not configured, but a member may still be running in it")
    return problems


def _removed_but_running(config: QuorumConfig, blocks: Mapping[int, QuorumBlock | str]) -> list[QuorumBlock]:
    unused = (block for slot, block in sorted(blocks.items()) if slot not in config.slots)
    return [block for block in unused if isinstance(block, QuorumBlock) and block.may_be_running]
