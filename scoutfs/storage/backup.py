"""Finding and updating the backup of the start of a metadata device (spec 07 §2.9); `format.backup` explains it."""

from contextlib import suppress
from dataclasses import dataclass, replace

from scoutfs.format.backup import BACKUP_BLOCKS, WITNESS_BLKNO, Page, places
from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    SMALL_BLOCK_SIZE,
    SUPER_OFFSET,
    BlockError,
    BlockHeader,
    Magic,
    verify_block,
)
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage.device import Device, DeviceError

COPIED_BLOCKS = range(META_START_BLKNO, BACKUP_BLOCKS)
"""The 64 KiB blocks at the start of the device that can hold metadata.  Block n of a backup is a copy of block n."""


@dataclass(frozen=True)
class Backup:
    """A valid backup, which has the last committed superblock.

    page: the page in its first block
    """

    page: Page

    @classmethod
    def at(cls, meta: Device, place: int, fsid: int) -> Backup | None:
        """Return the backup that begins at the 64 KiB block `place`, or None.  Raises DeviceError."""
        first = _page(meta, place, fsid)
        second = first and _page(meta, place + 1, fsid)
        return cls(first) if first and second and first.tag == second.tag else None

    @classmethod
    def find(
        cls, meta: Device, fsid: int, *, skips_unreadable: bool = False, total_blocks: int = 2**64
    ) -> Backup | None:
        """Return the backup of the volume `fsid`, or None if it has no valid one.  Raises DeviceError.

        skips_unreadable: ignore places that cannot be read, as a rescue from a failing disk must
        total_blocks: the number of 64 KiB metadata blocks, if it is known
        """
        found: list[Backup] = []
        for place in places(min(total_blocks, meta.size // LARGE_BLOCK_SIZE)):
            # On a single device, file data follows the metadata, and users could forge a backup there.
            if found and place >= found[0].super_block.total_meta_blocks:
                break
            try:
                backup = cls.at(meta, place, fsid)
            except DeviceError:
                if not skips_unreadable:
                    raise
                continue
            # If an older version has rebuilt the free lists, its commits leave the backup alone.
            if backup is not None and read_witness(meta, fsid) in (0, backup.page.witness):
                found.append(backup)
        return max(found, key=lambda backup: backup.super_block.raw.seq, default=None)

    @property
    def super_block(self) -> SuperBlock:
        """The second superblock."""
        return SuperBlock.parse(self.page.super_block)

    @property
    def offset(self) -> int:
        """The byte offset of the backup."""
        return self.page.blkno * LARGE_BLOCK_SIZE

    @property
    def blocks(self) -> range:
        """The backup's 64 KiB blocks.  They are recorded as free, but must not be overwritten or discarded."""
        return range(self.page.blkno, self.page.blkno + BACKUP_BLOCKS)

    def lost_blocks(self, meta: Device) -> dict[int, bytes]:
        """Return, by byte offset, the contents of the damaged blocks at the start of `meta` that the backup has."""
        lost = {}
        for blkno in COPIED_BLOCKS:
            copy = intact_block(meta, self.blocks[blkno], self.page.fsid, blkno)
            if copy is not None and intact_block(meta, blkno, self.page.fsid, blkno) is None:
                lost[blkno * LARGE_BLOCK_SIZE] = copy
        try:
            SuperBlock.parse(meta.read(SUPER_OFFSET, SMALL_BLOCK_SIZE))
        except BlockError, DeviceError:
            lost[SUPER_OFFSET] = self.page.super_block
        return lost

    def page_for(self, super_block: bytes) -> bytes:
        """Return the 4096 bytes to write at `offset` when a command replaces the superblock by `super_block`.

        They are zeros if the free lists have changed, because a server might then leave the backup intact but outdated.
        """
        if SuperBlock.parse(super_block).raw.server_meta_avail != self.super_block.raw.server_meta_avail:
            return bytes(SMALL_BLOCK_SIZE)
        return replace(self.page, super_block=super_block).build()


def erase_backups(meta: Device) -> None:
    """Durably erase the backups of all volumes that a device has held.  Raises DeviceError."""
    for place in places(meta.size // LARGE_BLOCK_SIZE):
        if _page(meta, place, None):
            meta.write(place * LARGE_BLOCK_SIZE, bytes(SMALL_BLOCK_SIZE), durable=True)


def read_witness(meta: Device, fsid: int) -> int:
    """Return the current value for `Page.witness`."""
    block = intact_block(meta, WITNESS_BLKNO, fsid, WITNESS_BLKNO)
    return 0 if block is None else int(BlockHeader.parse(block).seq)


def intact_block(meta: Device, place: int, fsid: int, blkno: int) -> bytes | None:
    """Return the 64 KiB block at `place` if it is an intact metadata block with the number `blkno`, otherwise None.

    An unreadable block counts as damaged.  If it is not, the next comparison copies it.
    """
    with suppress(DeviceError, ValueError):
        block = meta.read(place * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
        verify_block("block", block, LARGE_BLOCK_SIZE, Magic(BlockHeader.parse(block).magic), fsid=fsid, blkno=blkno)
        return block
    return None


def _page(meta: Device, blkno: int, fsid: int | None) -> Page | None:
    with suppress(BlockError):
        return Page.parse(meta.read(blkno * LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE), blkno, fsid)
    return None
