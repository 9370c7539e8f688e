"""Reading of the quorum state from a metadata device, which is safe while the volume is mounted."""

from scoutfs.errors import ScoutfsError
from scoutfs.format.block import QUORUM_MAX_SLOTS, BlockError
from scoutfs.format.quorum import QuorumBlock
from scoutfs.quorum.overview import Overview, overview
from scoutfs.storage.device import Device, DeviceError
from scoutfs.storage.volume import read_quorum_block, read_super_block

_READS = 3
"""Maximum number of attempts to read a block.  A concurrent write can tear a read and make the checksum fail."""


def read_overview(device: Device) -> Overview:
    """Read the superblock and all quorum blocks.  May block.  Raises ScoutfsError if this is not a metadata device."""
    super_block = read_super_block(device)
    if not super_block.is_meta:
        text = "this is the data device of a volume: give its metadata device"
        raise ScoutfsError(f"{device.path}: {text}")
    blocks = {slot: _read_block(device, super_block.fsid, slot) for slot in range(QUORUM_MAX_SLOTS)}
    return overview(super_block, blocks)


def _read_block(device: Device, fsid: int, slot: int) -> QuorumBlock | str:
    """Return a slot's quorum block, or an error message if it cannot be read."""
    problem = ""
    for _ in range(_READS):
        try:
            return read_quorum_block(device, fsid, slot)
        except DeviceError as error:
            return str(error)
        except BlockError as error:
            problem = str(error)
            if error.field != "crc":
                break
    return problem
