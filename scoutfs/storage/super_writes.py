"""Writing a superblock so that it survives a power cut, and reading one whose write was torn (spec 07 §2.10).

`format.tears` has the rules.  The functions raise DeviceError.
"""

from contextlib import suppress

from scoutfs.format.block import SECTOR_SIZE, SMALL_BLOCK_SIZE, SUPER_OFFSET, Magic, is_sealed
from scoutfs.format.superblock import SuperBlock, SuperBlockStruct
from scoutfs.format.tears import STAGING_BLKNO, build_staged, completed_by, completed_by_staged
from scoutfs.storage.backup import Backup
from scoutfs.storage.device import Device, DeviceError

STAGING_OFFSET = STAGING_BLKNO * SMALL_BLOCK_SIZE

_READS_MAX = 8
"""Limit for the reads of a superblock that is different each time, and never whole."""


def read_whole(device: Device) -> bytes:
    """Return the 4096 bytes of the superblock, with a torn or running write completed.  Other damage stays."""
    found = device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
    for _ in range(_READS_MAX):
        if is_sealed(found):
            break
        if completed := _completed(device, found):
            return completed
        # A running server may have replaced the copies since.  It has then finished the write that we saw.
        earlier, found = found, device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE)
        if found == earlier:
            break
    return found


def stage(device: Device, old: bytes, new: bytes, *, durable: bool = False) -> None:
    """Write the staging block, which must be durable before `new` is written over the whole and durable `old`."""
    device.write(STAGING_OFFSET, build_staged(old, new), durable=durable)


def replace_super(device: Device, block: bytes) -> None:
    """Durably replace the superblock, but not its backup.  No other process may write it meanwhile."""
    old = read_whole(device)
    if old != device.read(SUPER_OFFSET, SMALL_BLOCK_SIZE):
        # Until this write is durable, the staging block is needed as it is.
        device.write(SUPER_OFFSET, old, durable=True)
    # On a data device, a staging block would look like foreign data.  Only a repair changes more than one sector there.
    if old[SECTOR_SIZE:] != block[SECTOR_SIZE:] and SuperBlock(SuperBlockStruct.parse(block)).is_meta:
        stage(device, old, block, durable=True)
    device.write(SUPER_OFFSET, block, durable=True)


def write_super_block(device: Device, block: bytes) -> None:
    """Durably replace the superblock of a device on which no server runs, and its backup."""
    new = SuperBlock.parse(block)
    backup = Backup.find(device, new.fsid, total_blocks=new.total_meta_blocks) if new.is_meta else None
    replace_super(device, block)
    if backup is not None:
        device.write(backup.offset, backup.page_for(block), durable=True)


def _completed(device: Device, found: bytes) -> bytes | None:
    raw = SuperBlockStruct.parse(found)
    if raw.hdr.magic != Magic.SUPER:
        return None
    with suppress(DeviceError):
        if staged := completed_by_staged(found, device.read(STAGING_OFFSET, SMALL_BLOCK_SIZE)):
            return staged
    # A server of version 0.4.0 writes only the backup.
    backup = Backup.find(device, raw.hdr.fsid, skips_unreadable=True, total_blocks=raw.total_meta_blocks)
    return None if backup is None else completed_by(found, backup.page.super_block)
