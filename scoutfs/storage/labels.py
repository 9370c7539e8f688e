"""Reading and writing the copies of a volume's label (spec 07 §2.12).  All functions block."""

from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.label import LABEL_BLKNO, build_label, parse_label
from scoutfs.storage.device import Device, DeviceError

LABEL_OFFSET = LABEL_BLKNO * SMALL_BLOCK_SIZE


def read_label(device: Device, fsid: int) -> str:
    """Return the label on a metadata or data device; empty if there is none, or if its block is damaged."""
    try:
        return parse_label(device.read(LABEL_OFFSET, SMALL_BLOCK_SIZE), fsid)
    except DeviceError, BlockError:
        return ""


def write_label(device: Device, fsid: int, label: str) -> None:
    """Durably write a label, unless it is empty.  Raises DeviceError."""
    if label:
        device.write(LABEL_OFFSET, build_label(label, fsid), durable=True)
