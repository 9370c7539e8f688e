"""The server's writes to the backup of the start of the metadata device (spec 07 §2.9)."""

import secrets
from dataclasses import replace

from scoutfs.format.backup import NO_SAMPLE, Page
from scoutfs.format.block import LARGE_BLOCK_SIZE
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage.backup import COPIED_BLOCKS, Backup, intact_block, read_witness
from scoutfs.storage.device import Device


class BackupWriter:
    """Writer of the backup at the 64 KiB block `place`.  Its methods raise DeviceError, and do not flush.

    Create it before the first commit writes any block.  A crash or a failed commit may have left another superblock
    than `stable` in the backup, and that commit may reuse its blocks, so the constructor replaces it.
    """

    def __init__(self, meta: Device, place: int, stable: SuperBlock) -> None:
        self._meta = meta
        found = Backup.at(meta, place, stable.fsid)
        self._page = found.page if found else Page(stable.fsid, place, secrets.randbits(64), NO_SAMPLE, 0, b"")
        if found:  # even if it reads as equal, which may be true only of a cache
            self._page = replace(self._page, super_block=stable.build())
            meta.write(found.offset, self._page.build(), durable=True)

    def copy_blocks(self, super_block: bytes) -> None:
        """Write everything but the second superblock.  A block that is damaged at the start keeps its earlier copy."""
        meta = self._meta
        page = self._page = replace(self._page, witness=read_witness(meta, self._page.fsid) or self._page.witness)
        for blkno in COPIED_BLOCKS:
            block = intact_block(meta, blkno, page.fsid, blkno)
            if block is not None and block != intact_block(meta, page.blkno + blkno, page.fsid, blkno):
                meta.write((page.blkno + blkno) * LARGE_BLOCK_SIZE, block)
        if Backup.at(meta, page.blkno, page.fsid) is None:
            second = replace(page, blkno=page.blkno + 1, super_block=super_block)
            meta.write(second.blkno * LARGE_BLOCK_SIZE, second.build())

    def write(self, super_block: bytes, sample: bytes | None = None) -> None:
        """Write the second superblock, whose blocks must be on stable storage.

        sample: a new sample of the data device, or None to keep the last one
        """
        self._page = replace(self._page, super_block=super_block, sample=sample or self._page.sample)
        self._meta.write(self._page.blkno * LARGE_BLOCK_SIZE, self._page.build())
