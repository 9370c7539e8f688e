"""Detection of nodes on other hosts that still use a device, for commands that also work on damaged volumes."""

import contextlib
import errno
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import LocalFencer
from scoutfs.format.block import FormatError
from scoutfs.format.superblock import SuperBlock
from scoutfs.metadata.btree import tree_of
from scoutfs.metadata.mounts import node_addresses
from scoutfs.quorum.leaders import fenced_rids
from scoutfs.quorum.roster import Roster
from scoutfs.storage import Device, Volume, read_super_block
from scoutfs.storage.confirmations import confirmed
from scoutfs.storage.reservations.reservation_rules import PLACEHOLDER, ReservationError, Reserved


def refuse_mounted(devices: Sequence[Device], override: str) -> None:
    """Raise ScoutfsError (EBUSY) if reservation keys or on-disk records show a node that may still be running.

    devices: exclusively claimed devices; anything unreadable on them is ignored
    override: advice for the error message on how to proceed if those nodes have crashed
    """
    found: dict[int, str] = {}
    for device in devices:
        found = dict.fromkeys(_keys(device), "") | found
    for device in devices:
        with contextlib.suppress(ScoutfsError, FormatError):
            super_block = read_super_block(device)
            if super_block.is_meta:
                _add_records(found, device, super_block)
    if found:
        names = ", ".join(f"{rid:016x}{address and f' at {address}'}" for rid, address in sorted(found.items()))
        text = f"the volume may be mounted on other hosts ({names}): nothing was changed"
        remedy = f"unmount it there; only if those hosts have crashed, or this is a copy, {override}"
        paths = " and ".join(device.path for device in devices)
        raise ScoutfsError(f"{paths}: {text}: {remedy}", errno.EBUSY)


def _keys(device: Device) -> set[int]:
    """Return the reservation keys that other nodes have registered on the device."""
    with contextlib.suppress(ReservationError):
        if device.visitor and (state := device.visitor.unit.read()).reserved is Reserved.FOR_REGISTRANTS:
            return set(state.keys) - {device.visitor.key, PLACEHOLDER}
    return set()


def _add_records(found: dict[int, str], meta: Device, super_block: SuperBlock) -> None:
    """Add the nodes recorded on a volume to `found` ({rid: address}), then remove all that are known to be dead."""
    volume = Volume(meta, meta, super_block, single_device=False, is_whole=False)
    config = super_block.quorum_config
    blocks = {
        slot: None if isinstance(block, Exception) else block
        for slot, block in volume.read_quorum_blocks(config.slots).items()
    }
    running = Roster.of(blocks).rids - fenced_rids(blocks)
    for slot, block in blocks.items():
        if block is not None and block.own_mark.rid in running:
            found[block.own_mark.rid] = config.slots[slot].address
    with contextlib.suppress(ScoutfsError, FormatError):
        found |= node_addresses(tree_of(volume, super_block.raw.mounted_clients))
    fencer = LocalFencer(fsid=volume.fsid, own_rid=0)
    dead = confirmed(meta, volume.fsid, config)
    for rid in list(found):
        if rid in dead or fencer.look(rid).dead:
            del found[rid]
