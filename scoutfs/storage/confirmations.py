"""Reading and writing the confirmations that nodes are dead (spec 07 §2.4).  All functions block.

Confirmations are stored on the metadata device.  Any host can write them, and a server can read them even before it
accepts connections.  If two hosts write concurrently, one write may be lost, which merely leaves a node unconfirmed.
"""

import errno
from collections.abc import Iterable

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.confirmations import build_confirmations, parse_confirmations, spare_slot, without_tear
from scoutfs.format.quorum import QuorumBlock, QuorumConfig
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.volume import QUORUM_OFFSET


def confirmed(device: Device, fsid: int, config: QuorumConfig) -> tuple[int, ...]:
    """Return the rids of the nodes that are confirmed dead; empty if the device cannot be read."""
    slot = spare_slot(config)
    try:
        return () if slot is None else _read(device, fsid, slot)[1]
    except DeviceError:
        return ()


def is_confirmed(device: Device, fsid: int, config: QuorumConfig, rid: int) -> bool:
    """Return True if the node `rid` is confirmed dead."""
    return rid in confirmed(device, fsid, config)


def confirm(device: Device, fsid: int, config: QuorumConfig, rids: Iterable[int]) -> None:
    """Durably record that the given nodes are dead.  Raises ScoutfsError."""
    slot = spare_slot(config)
    if slot is None:
        remedy = "on the host of the leader, run: echo 1 > /run/scoutfs/*/fence/RID/fenced"
        raise ScoutfsError(
            f"confirmations need an unused quorum slot, and this volume has none: {remedy}", errno.ENOSPC
        )
    block, known = _read(device, fsid, slot)
    new = [rid for rid in rids if rid not in known]
    if not new:
        return
    offset = QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE
    # Version 0.4.0 has written no checksum of the first sector.  Adding it changes only that sector.
    if known and (current := build_confirmations(block, known)) != device.read(offset, SMALL_BLOCK_SIZE):
        device.write(offset, current, durable=True)
    device.write(offset, build_confirmations(block, [*known, *new]), durable=True)


def _read(device: Device, fsid: int, slot: int) -> tuple[QuorumBlock, tuple[int, ...]]:
    raw = device.read(QUORUM_OFFSET + slot * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)
    try:
        return QuorumBlock.parse(without_tear(raw), fsid=fsid, slot=slot), parse_confirmations(raw)
    except BlockError:
        return QuorumBlock(fsid, slot), ()
