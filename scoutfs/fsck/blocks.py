"""Reader for metadata blocks that verifies each block and claims it for its owner."""

from __future__ import annotations

from collections.abc import Callable, Collection

from scoutfs.format.block import (
    LARGE_BLOCK_SIZE,
    META_START_BLKNO,
    SMALL_BLOCK_SIZE,
    BlockError,
    BlockHeader,
    Magic,
    Ref,
    verify_block,
)
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.kinds import Kind
from scoutfs.fsck.report import Report
from scoutfs.fsck.space import MetadataSpace
from scoutfs.storage.device import Device, DeviceError

_KINDS = {
    "crc": Kind.BLOCK_CHECKSUM,
    "magic": Kind.BLOCK_TYPE,
    "fsid": Kind.BLOCK_VOLUME,
    "blkno": Kind.BLOCK_NUMBER,
    "seq": Kind.BLOCK_SEQUENCE,
}
_LEVEL_OFFSET = 40


class VolumeChanged(Exception):
    """Raised if the super block changed during the check: the block of `ref` may have been reused."""

    def __init__(self, ref: Ref) -> None:
        self.ref = ref
        super().__init__(f"block {ref.blkno}")


class Blocks:
    """Reader for blocks by reference.

    A block that does not match its reference is damage, unless the volume changed during the check.

    changed: returns True if the super block has changed since the check began
    stale: references that failed in earlier attempts; if the new super block still has them, they are damage
    progress: called with the number of blocks read
    """

    def __init__(
        self,
        device: Device,
        fsid: int,
        space: MetadataSpace,
        report: Report,
        *,
        changed: Callable[[], bool],
        stale: Collection[Ref] = (),
        progress: Callable[[int], None] | None = None,
    ) -> None:
        self.space = space
        self.report = report
        self._device, self._fsid = device, fsid
        self._changed, self._stale, self._progress = changed, stale, progress
        self.visited = Bitmap(space.total)
        """Blocks that a structure refers to, readable or not."""
        self.count = 0
        self.lost = 0
        self.gone: Ref | None = None
        """Reference that `read_softly` could not follow; the blocks below it are unknown."""

    def begin_walk(self) -> None:
        """Begin another walk, which reads all blocks again."""
        self.visited = Bitmap(self.space.total)
        self.count = 0

    def read(self, ref: Ref, magic: Magic, owner: str) -> bytes | None:
        """Return the block of `ref`, which must not be empty, and claim the block for `owner`.

        Return None, and report the problem, if the block is damaged or was already read. Raises VolumeChanged if the
        block does not match and the volume has changed.
        """
        if not self._exists(ref, owner):
            return None
        self.space.claim(ref.blkno, 1, owner)
        if self.visited.add(ref.blkno):
            self.lost += 1
            return None
        try:
            return self._read_retrying(ref, magic)
        except DeviceError as error:
            self.report.add(Kind.BLOCK_UNREADABLE, owner, blkno=ref.blkno, problem=error)
        except BlockError as error:
            details = {"blkno": ref.blkno, "stored": error.stored, "expected": error.expected}
            self.report.add(_KINDS[error.field], owner, **details)
        self.lost += 1
        return None

    def read_softly(self, ref: Ref, magic: Magic) -> bytes | None:
        """Return a block that may already be freed; return None if it was reused or already read.

        The claim on the block does not conflict with other owners.
        """
        if not META_START_BLKNO <= ref.blkno < self.space.total or self.visited.add(ref.blkno):
            return None
        try:
            data = self._device.read(ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
            verify_block("", data, LARGE_BLOCK_SIZE, magic, fsid=self._fsid, blkno=ref.blkno, seq=ref.seq)
        except (BlockError, DeviceError):
            if ref not in self._stale:
                self.gone = ref
            return None
        self.space.claim_softly(ref.blkno)
        return data

    def is_old_parent(self, blkno: int) -> bool:
        """Return True if a block looks like one that the original leaks with each freed log tree (spec 04 §16.35)."""
        try:
            data = self._device.read(blkno * LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE)
        except DeviceError:
            return False
        header = BlockHeader.parse(data[:32])
        found = (header.magic, header.fsid, header.blkno, data[_LEVEL_OFFSET])
        return found == (Magic.BTREE, self._fsid, blkno, 1)

    def _exists(self, ref: Ref, owner: str) -> bool:
        if META_START_BLKNO <= ref.blkno < self.space.total:
            return True
        self.report.add(Kind.BLOCK_REFERENCE, owner, blkno=ref.blkno, last=self.space.total - 1)
        self.lost += 1
        return False

    def _read_retrying(self, ref: Ref, magic: Magic) -> bytes:
        try:
            return self._read_verified(ref, magic)
        except BlockError:
            # Another host may have been writing the block during the first read: read it again.
            if ref not in self._stale and self._changed():
                raise VolumeChanged(ref) from None
            return self._read_verified(ref, magic)

    def _read_verified(self, ref: Ref, magic: Magic) -> bytes:
        self.count += 1
        if self._progress is not None:
            self._progress(self.count)
        data = self._device.read(ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
        verify_block("", data, LARGE_BLOCK_SIZE, magic, fsid=self._fsid, blkno=ref.blkno, seq=ref.seq)
        return data
