"""Server discovery and unmount detection from the metadata device (spec 02 §5, §8).  Blocks.

Blocks are read without a lock.  A stale or partly written block counts as no information.
"""

from __future__ import annotations

import errno
import os
from dataclasses import dataclass

from scoutfs.advice import confirm_dead_advice, forced_unmount_advice
from scoutfs.client.connection.belonging import NotRecorded, check_recorded
from scoutfs.errors import ScoutfsError
from scoutfs.format.quorum import Event, QuorumBlock, QuorumConfig, SlotAddress
from scoutfs.host.addresses import is_local
from scoutfs.quorum.leaders import Leader, fenced_rids, find_server, previous_leaders
from scoutfs.quorum.roster import Roster, marked_as_fenced
from scoutfs.storage.volume import Volume

ELECTION_TIMEOUT = 2.0
"""Seconds without a leader after which a mount that leaves does not expect the members to elect one."""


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
        """Return slots that a mount other than `but_rid` may be using, including slots with unreadable blocks.

        The block of a fenced mount looks in use until the slot is used again; such slots are left out.
        """
        gone = {but_rid, *fenced_rids(self.blocks), *marked_as_fenced(self.blocks)}
        return [
            slot
            for slot, block in self.blocks.items()
            if block is None or (block.agent_may_run and block.event(Event.BEGIN).rid not in gone)
        ]


@dataclass(frozen=True, slots=True)
class FoundServer:
    """Leader whose server may be running, and the address of that server."""

    leader: Leader
    address: SlotAddress


def read_quorum(volume: Volume) -> Quorum:
    """Read the slots and their blocks from the device.  Raises ScoutfsError if the super block cannot be read."""
    super_block = volume.read_super()
    config = super_block.quorum_config
    blocks = volume.read_quorum_blocks(config.slots)
    readable = {slot: block if isinstance(block, QuorumBlock) else None for slot, block in blocks.items()}
    return Quorum(config, readable, super_block.has_kernel_hosts)


def find(quorum: Quorum) -> FoundServer | None:
    """Return the latest leader whose server may be running (spec 02 §5.4), None if there is none.

    Unreadable blocks are ignored (W11).
    """
    leader = find_server(quorum.blocks)
    return None if leader is None else FoundServer(leader, quorum.config.slots[leader.slot])


def is_deserted(quorum: Quorum | ScoutfsError, waited: float) -> bool:
    """Return True if no server is to be expected: no member is mounted, or ours elect none, for they may be dead.

    Never if the next leader may be of the kernel module: it would fence a mount that has left without a farewell.

    waited: seconds for which the mount has had no server
    """
    if isinstance(quorum, ScoutfsError) or quorum.has_kernel_hosts or find(quorum) is not None:
        return False
    return not quorum.mounted_slots(but_rid=0) or (waited >= ELECTION_TIMEOUT and Roster.of(quorum.blocks).hands_over)


def no_leader_text(quorum: Quorum | ScoutfsError) -> str:
    """Return the reason why `find` has no result."""
    if isinstance(quorum, ScoutfsError):
        return str(quorum)
    reasons = [f"the block of slot {slot} cannot be read" for slot in quorum.unreadable]
    if lacking := lacking_members_text(quorum):
        reasons.append(lacking)
    return "; ".join(["no quorum slot has a leader", *reasons])


def lacking_members_text(quorum: Quorum) -> str:
    """Return how many members an election lacks, empty if enough may be running."""
    config, mounted = quorum.config, len(quorum.mounted_slots(but_rid=0))
    lacking = config.votes_needed - mounted
    if lacking <= 0:
        return ""
    more = f"{lacking} {'more ' if mounted else ''}member{'s' if lacking > 1 else ''}"
    if (mounted, lacking) == (1, 1):
        more = "a second member"
    return f"the volume is waiting for {more}: {config.votes_needed} of its {len(config.slots)} slots must be mounted"


def refused_text(quorum: Quorum, server: FoundServer) -> str:
    """Return the reason for a refused connection.

    A server listens only after all earlier leaders are fenced (spec 02 §5.5).  That normally succeeds, and the earlier
    leader may well be alive, so a confirmation is mentioned only after a later leader has given up.
    """
    leader = server.leader
    name = f"the server of slot {leader.slot} at {server.address}"
    block = quorum.blocks[leader.slot]
    # ELECT names an earlier leader of the slot until that one is fenced; the server is that of the slot's last mount
    earlier = previous_leaders(quorum.blocks, block.event(Event.BEGIN).rid if block else leader.rid, leader.term)
    if not earlier:
        return f"{name} is not responding: {os.strerror(errno.ECONNREFUSED)}"
    hosts = {lost: quorum.config.slots[lost.slot].address for lost in earlier}
    nodes = ", ".join(f"node {lost.rid:016x} of slot {lost.slot} at {host}" for lost, host in hosts.items())
    text = f"{name} cannot start until it has fenced {nodes}, which led before"
    last_stop = max(each.event(Event.STOP).term for each in quorum.blocks.values() if each is not None)
    failed = [confirm_dead_advice([lost.rid], host) for lost, host in hosts.items() if lost.term < last_stop]
    return "; ".join([text, "an earlier attempt has failed", *failed]) if failed else text


def lost_address_text(address: SlotAddress) -> str:
    """Return the reason why a mount cannot reach its own server, empty if this host still has the address."""
    remedy = "add it to an interface again, or run 'scoutfs member replace SLOT ADDRESS'"
    return (
        ""
        if is_local(address.address)
        else f"this host no longer has {address.address}, the address of its slot: {remedy}"
    )


def has_left(volume: Volume, rid: int) -> bool:
    """Return True if a mount has left the volume although no server acknowledged its farewell.

    A missing record means that the mount has left, see `check_recorded`.  Returns False if the record cannot be read.
    """
    try:
        check_recorded(volume, rid)
    except ScoutfsError as error:
        return isinstance(error, NotRecorded)
    return False


def is_shut_down(volume: Volume, but_rid: int) -> bool:
    """Return True if all mounts other than `but_rid` have left, so that tools may change the volume.

    Raises ScoutfsError if the super block cannot be read.
    """
    return not volume.read_super().raw.mounted_clients.ref.blkno and not read_quorum(volume).mounted_slots(but_rid)


def held_back_text(quorum: Quorum, rid: int, member: bool, waiting_for: str) -> str:
    """Return the reason for a pending farewell, as far as the volume shows it, and what to do (spec 02 §8.3).

    member: True if the mount has a quorum slot
    waiting_for: reason for having no server, empty while connected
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
