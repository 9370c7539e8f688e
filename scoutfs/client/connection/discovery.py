"""Discovery of the server and of the mounted nodes, by reading the metadata device (spec 02 §5, §8).

Functions that take a volume block on the device.  They read without locking, and ignore stale or torn blocks.
"""

import errno
import os
from dataclasses import dataclass

from scoutfs.advice import NEW_ADDRESSES_ADVICE, confirm_dead_advice, forced_unmount_advice
from scoutfs.client.connection.belonging import NotRecorded, check_recorded
from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.host.addresses import is_local
from scoutfs.quorum.leaders import Leader, fenced_rids, find_server, previous_leaders
from scoutfs.quorum.roster import Roster, marked_as_fenced
from scoutfs.storage.volume import Volume

ELECTION_TIMEOUT = 2.0
"""Seconds that a leaving node waits for the members to elect a leader before it gives up."""


@dataclass(frozen=True, slots=True)
class Quorum:
    """Quorum slots and their blocks, as read from the device; a block is None if it cannot be read."""

    config: QuorumConfig
    blocks: dict[int, QuorumBlock | None]
    has_kernel_hosts: bool = False

    @property
    def unreadable(self) -> list[int]:
        """Slots whose blocks cannot be read."""
        return [slot for slot, block in self.blocks.items() if block is None]

    def mounted_slots(self, but_rid: int) -> list[int]:
        """Return the slots that a node other than `but_rid` may be using, including slots with unreadable blocks.

        Slots of fenced nodes are excluded, although their blocks appear to be in use until the slot is reused.
        """
        gone = {but_rid, *fenced_rids(self.blocks), *marked_as_fenced(self.blocks)}
        return [
            slot
            for slot, block in self.blocks.items()
            if block is None or (block.may_be_running and block.event(Event.BEGIN).rid not in gone)
        ]


@dataclass(frozen=True, slots=True)
class FoundServer:
    """Leader whose server may be running, and the address of that server."""

    leader: Leader
    address: SlotAddress


def read_quorum(volume: Volume) -> Quorum:
    """Read the quorum slots and their blocks.  Raises ScoutfsError if the superblock cannot be read."""
    super_block = volume.read_super()
    config = super_block.quorum_config
    blocks = volume.read_quorum_blocks(config.slots)
    readable = {slot: block if isinstance(block, QuorumBlock) else None for slot, block in blocks.items()}
    return Quorum(config, readable, super_block.has_kernel_hosts)


def find(quorum: Quorum) -> FoundServer | None:
    """Return the most recent leader whose server may still be running, or None if there is none (spec 02 §5.4).

    Unreadable blocks are ignored, so that one damaged block does not hide the server.
    """
    leader = find_server(quorum.blocks)
    return None if leader is None else FoundServer(leader, quorum.config.slots[leader.slot])


def is_deserted(quorum: Quorum | ScoutfsError, waited: float) -> bool:
    """Return True if no server is likely to appear, so that a leaving node should stop waiting for one.

    That is the case if no member is mounted, or if the members run this implementation and have failed to elect a
    leader, which suggests that they are dead.  It is never the case if the next leader may run the kernel module,
    because such a leader would fence a node that left without a farewell.

    waited: seconds that the node has been without a server
    """
    if isinstance(quorum, ScoutfsError) or quorum.has_kernel_hosts or find(quorum) is not None:
        return False
    if not quorum.mounted_slots(but_rid=0):
        return True
    return waited >= ELECTION_TIMEOUT and Roster.of(quorum.blocks).hands_over


def no_leader_text(quorum: Quorum | ScoutfsError) -> str:
    """Return a message that explains why no leader was found."""
    if isinstance(quorum, ScoutfsError):
        return str(quorum)
    reasons = [f"the block of slot {slot} cannot be read" for slot in quorum.unreadable]
    lacking = missing_members_text(quorum)
    if lacking:
        reasons.append(lacking)
    return "; ".join(["no quorum slot has a leader", *reasons])


def missing_members_text(quorum: Quorum) -> str:
    """Return a message about how many more members an election needs, or "" if enough of them may be running."""
    config = quorum.config
    mounted = len(quorum.mounted_slots(but_rid=0))
    lacking = config.votes_needed - mounted
    if lacking <= 0:
        return ""
    more = f"{lacking} {'more ' if mounted else ''}member{'s' if lacking > 1 else ''}"
    if (mounted, lacking) == (1, 1):
        more = "a second member"
    return f"the volume is waiting for {more}: {config.votes_needed} of its {len(config.slots)} slots must be mounted"


def refused_text(quorum: Quorum, server: FoundServer) -> str:
    """Return a message that explains why the leader's server refused the connection.

    A server only starts listening once all earlier leaders are fenced (spec 02 §5.5).  Fencing normally succeeds, and
    the earlier leader may well be alive, so the message suggests `confirm-dead` only after an attempt has failed.
    """
    leader = server.leader
    name = f"the server of slot {leader.slot} at {server.address}"
    block = quorum.blocks[leader.slot]
    # The ELECT event keeps naming an earlier leader in the same slot until that leader is fenced.  The server belongs
    # to the node that last started in the slot, which the BEGIN event names.
    server_rid = block.event(Event.BEGIN).rid if block else leader.rid
    earlier = previous_leaders(quorum.blocks, server_rid, leader.term)
    if not earlier:
        return f"{name} is not responding: {os.strerror(errno.ECONNREFUSED)}"
    hosts = {lost: quorum.config.slots[lost.slot].address for lost in earlier}
    nodes = ", ".join(f"node {lost.rid:016x} of slot {lost.slot} at {host}" for lost, host in hosts.items())
    text = f"{name} cannot start until it has fenced {nodes}, which led before"
    last_stop = max(each.event(Event.STOP).term for each in quorum.blocks.values() if each is not None)
    failed = [confirm_dead_advice([lost.rid], host) for lost, host in hosts.items() if lost.term < last_stop]
    return "; ".join([text, "an earlier attempt has failed", *failed]) if failed else text


def lost_address_text(address: SlotAddress) -> str:
    """Return a message saying that this host has lost the address of its quorum slot, or "" if it still has it."""
    if is_local(address.address):
        return ""
    remedy = "add it to an interface again, or run 'scoutfs member replace SLOT ADDRESS'"
    return f"this host no longer has {address.address}, the address of its slot: {remedy}; {NEW_ADDRESSES_ADVICE}"


def new_addresses_text(config: QuorumConfig) -> str:
    """Return advice to append to a message about a missing leader, or "" if a slot has an address of this host."""
    return "" if any(is_local(slot.address) for slot in config.slots.values()) else f"; {NEW_ADDRESSES_ADVICE}"


def has_left(volume: Volume, rid: int) -> bool:
    """Return True if the metadata device no longer has a record of a node, because it has left or was reclaimed.

    This works even if no server acknowledged the node's farewell.  Returns False if the records cannot be read.
    """
    try:
        check_recorded(volume, rid)
    except ScoutfsError as error:
        return isinstance(error, NotRecorded)
    return False


def is_shut_down(volume: Volume, but_rid: int) -> bool:
    """Return True if all nodes other than `but_rid` have left, so that offline tools may change the volume.

    Raises ScoutfsError if the superblock cannot be read.
    """
    return not volume.read_super().raw.mounted_clients.ref.blkno and not read_quorum(volume).mounted_slots(but_rid)


def farewell_delay_text(quorum: Quorum, rid: int, member: bool, waiting_for: str) -> str:
    """Return a message that explains why a node's farewell is still pending and what to do about it (spec 02 §8.3).

    member: True if the node has a quorum slot
    waiting_for: the reason why the node has no server; empty while it is connected
    """
    if waiting_for:
        advice = forced_unmount_advice("no server will return")
        return f"cannot notify a server that this node is leaving: {waiting_for}; {advice}"
    if not member:
        return "the server has not answered yet; if this persists, see its log"
    others = quorum.mounted_slots(but_rid=rid)
    if not others and quorum.has_kernel_hosts:
        text = "the volume is shared with the kernel module, so the last quorum member must leave last"
        return f"{text}: unmount every node without a quorum slot; failed nodes are fenced"
    if not others:
        return "the last quorum member gives every node without a quorum slot a few seconds to leave, even a failed one"
    if Roster.of(quorum.blocks).hands_over:
        return "the leader is handing over to the remaining members; it may have to fence absent ones first"
    needed = quorum.config.votes_needed
    slots = ", ".join(f"slot {slot} at {quorum.config.slots[slot].address}" for slot in others)
    run = "it is still running" if len(others) == 1 else "they are still running"
    return (
        f"the last {needed} quorum members leave together, after every node without a quorum slot: unmount {slots}"
        f" too, if {run}"
    )
