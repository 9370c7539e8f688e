"""Reading and writing the copies of the volume's key (spec 07 §7.7).  All functions block."""

from scoutfs.format.block import SMALL_BLOCK_SIZE, BlockError
from scoutfs.format.key_record import KEY_BLKNOS, KeyRecord
from scoutfs.storage.device import Device, DeviceError


def read_key_copies(meta: Device, fsid: int) -> dict[int, KeyRecord | None]:
    """Return the record in each block, or None for a block that is empty, damaged or unreadable."""
    return {blkno: _read(meta, fsid, blkno) for blkno in KEY_BLKNOS}


def write_key_copies(meta: Device, fsid: int, record: KeyRecord) -> None:
    """Durably replace each copy that is lost or older than `record`.  Raises DeviceError if no copy then has it.

    The worst copy is written first, so that a torn write never destroys the only good one.
    """
    copies = read_key_copies(meta, fsid)
    lost = [blkno for blkno, copy in copies.items() if copy is None]
    older = sorted((copy, blkno) for blkno, copy in copies.items() if copy is not None and copy < record)
    failures = []
    for blkno in (*lost, *(blkno for _, blkno in older)):
        try:
            meta.write(blkno * SMALL_BLOCK_SIZE, record.build(fsid, blkno), durable=True)
        except DeviceError as error:
            failures.append(error)
    if len(failures) == len(KEY_BLKNOS):
        raise failures[0]


def erase_key_copies(meta: Device) -> None:
    """Durably erase the key of any volume that the device has held.  Raises DeviceError."""
    for blkno in KEY_BLKNOS:
        meta.write(blkno * SMALL_BLOCK_SIZE, bytes(SMALL_BLOCK_SIZE), durable=True)


def _read(meta: Device, fsid: int, blkno: int) -> KeyRecord | None:
    try:
        return KeyRecord.parse(meta.read(blkno * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE), fsid, blkno)
    except DeviceError, BlockError:
        return None
