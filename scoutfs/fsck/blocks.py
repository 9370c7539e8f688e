"""Reader for metadata blocks that verifies each block and claims it for its owner."""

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
    """The superblock changed during the check, so the block that `ref` points to may have been reused."""

    def __init__(self, ref: Ref) -> None:
        self.ref = ref
        super().__init__(f"block {ref.blkno}")


class Blocks:
    """Reader that fetches metadata blocks by reference, verifies them, and records their owners.

    A block that does not match its reference is corrupt, unless the volume changed during the check.

    changed: returns True if the superblock has changed since the check began
    stale: references that failed in earlier attempts; if the new superblock still leads to them, they are corrupt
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
        self._device = device
        self._fsid = fsid
        self._changed = changed
        self._stale = stale
        self._progress = progress
        self.visited = Bitmap(space.total)
        """The blocks that some structure refers to, whether or not they are readable."""
        self.count = 0
        """Number of blocks read in the current walk."""
        self.lost = 0
        """Number of blocks that were unusable. Callers compare it before and after to see if a structure was intact."""
        self.gone: Ref | None = None
        """The last reference that `read_softly` could not follow. The blocks below it are unknown."""

    def begin_walk(self) -> None:
        """Begin another walk, which reads all blocks again."""
        self.visited = Bitmap(self.space.total)
        self.count = 0

    def read(self, ref: Ref, magic: Magic, owner: str) -> bytes | None:
        """Read the block that the non-null `ref` points to, and claim it for `owner`.

        Returns None if the block is corrupt, which is reported, or if it was already read in this walk. Raises
        VolumeChanged if the block does not match the reference and the volume has changed.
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
        """Read a block that may already have been freed. Return None if it was reused, or already read in this walk.

        The block is claimed softly, so it may have another owner as well.
        """
        if not META_START_BLKNO <= ref.blkno < self.space.total or self.visited.add(ref.blkno):
            return None
        try:
            data = self._device.read(ref.blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)
            verify_block("", data, LARGE_BLOCK_SIZE, magic, fsid=self._fsid, blkno=ref.blkno, seq=ref.seq)
        except BlockError, DeviceError:
            if ref not in self._stale:
                self.gone = ref
            return None
        self.space.claim_softly(ref.blkno)
        return data

    def is_old_parent(self, blkno: int) -> bool:
        """Return True if a block looks like a B-tree parent block that the kernel module leaked from a freed log tree.

        See spec 04 §16.35.
        """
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
