"""Checks before a node takes a quorum slot, and the change of address on a volume with a single slot."""

import errno
from collections.abc import Callable

from scoutfs.advice import NEW_ADDRESSES_ADVICE, confirm_dead_advice
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.quorum import QuorumBlock, QuorumConfig, config_to_struct
from scoutfs.format.superblock import SuperBlock
from scoutfs.host.addresses import is_local
from scoutfs.mount.options import NOT_A_MEMBER
from scoutfs.quorum.leaders import previous_leaders, with_nodes_ended
from scoutfs.quorum.roster import running_rids
from scoutfs.storage.confirmations import confirmed
from scoutfs.storage.super_writes import write_super_block
from scoutfs.storage.volume import Volume


def find_slot(config: QuorumConfig, say: Callable[[str], None]) -> int:
    """Return the slot with an address of this host, or `NOT_A_MEMBER`.  Raises ScoutfsError if there are several."""
    own = [slot for slot, address in sorted(config.slots.items()) if is_local(address.address)]
    if len(own) > 1:
        text = f"slots {', '.join(map(str, own))} all have addresses of this host: specify a slot number"
        raise ScoutfsError(f"quorum_slot_nr=auto: {text}", errno.EINVAL)
    if not own:
        text = "no slot has an address of this host, so the node is a client until one is added"
        say(f"quorum_slot_nr=auto: {text}; {NEW_ADDRESSES_ADVICE}")
    return own[0] if own else NOT_A_MEMBER


def check_writable(volume: Volume) -> None:
    """Raise ScoutfsError (EROFS) if a device is read-only.  Every node of a cluster writes, even with `ro`."""
    for device in (volume.meta, volume.data):
        if device.is_read_only:
            remedy = f"try 'blockdev --setrw {device.path}', or mount with ro,norecovery to read the volume as it is"
            fence = (
                "if a fence command made it read-only, first make sure that no earlier node is still running on this"
                " host"
            )
            raise ScoutfsError(f"{device.path}: the device is read-only: {remedy}; {fence}", errno.EROFS)


def check_no_other_member(volume: Volume, slot: int, rid: int) -> QuorumBlock:
    """Check that no node other than `rid` may still be running or leading in a slot, and return its quorum block.

    Raises ScoutfsError or BlockError.
    """
    block = volume.read_quorum_block(slot)
    running = running_rids({slot: block})
    leaders = {leader.rid for leader in previous_leaders({slot: block}, rid, block.greatest_term)}
    harmless = {rid, *confirmed(volume.meta, volume.fsid, volume.quorum_config)}
    for other in sorted((running | leaders) - harmless):
        if not LocalFencer(fsid=volume.fsid, own_rid=rid).look(other).dead:
            text = f"node {other:016x} of slot {slot} at {volume.quorum_config.slots[slot]} may still be running"
            remedy = confirm_dead_advice([other], "its host")
            raise ScoutfsError(f"{text}: {remedy}; then repeat the command", errno.EBUSY)
    return block


def move_only_slot(volume: Volume, wanted: QuorumConfig, rid: int) -> None:
    """Write the new address of the volume's only slot, after the member of node `rid` has stopped (spec 07 §4.4).

    Writing the superblock here is safe: otherwise only a server writes it, and no server can run without a member.
    Raises ScoutfsError or BlockError.
    """
    [slot] = wanted.slots
    raw = volume.read_super().raw.copy()
    if raw.qconf.version != wanted.version:
        raise ScoutfsError("the slots were changed concurrently: see 'scoutfs member list'", errno.EBUSY)
    # Record the slot's earlier nodes as ended.  A later request to fence one of them would target the new address.
    block = check_no_other_member(volume, slot, rid)
    volume.write_quorum_block(with_nodes_ended(block))
    raw.hdr = {**raw.hdr, "seq": raw.hdr.seq + 1}
    raw.qconf = config_to_struct(QuorumConfig(wanted.version + 1, wanted.slots))
    write_super_block(volume.meta, SuperBlock(raw).build())
