"""Allocation of new metadata blocks for a rebuild, using only space that is known to be safe to overwrite."""

import secrets
from collections.abc import Iterator, Sequence

from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, Ref
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.check import Evidence
from scoutfs.metadata.writer import NoBlocks
from scoutfs.repair.surviving import is_leaf
from scoutfs.storage.device import Device


class NewBlocks:
    """Allocator and writer for the blocks of the rebuilt metadata.

    The volume does not refer to these blocks until the new superblock is written.

    evidence: the state of the blocks in the damaged volume
    """

    def __init__(self, device: Device, fsid: int, evidence: Evidence) -> None:
        self._device = device
        self._fsid = fsid
        self._evidence = evidence
        self._candidates = (blkno for blkno in self._free_blocks() if blkno not in evidence.logged)
        self.total = evidence.total
        self.taken = Bitmap(evidence.total)
        """The blocks allocated so far, which make up the rebuilt volume."""
        self.count = 0

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Allocate `count` blocks; raises NoBlocks.  `freed` is ignored, because a rebuild never frees blocks."""
        blknos: list[int] = []
        while len(blknos) < count:
            blkno = next(self._candidates, None)
            if blkno is None:
                text = f"more metadata blocks are needed than the {self.count} that are known to be free"
                remedy = (
                    "if the volume still mounts, enlarge the device for its metadata, run 'scoutfs resize-devices',"
                    " and repair again (a volume on one device has to move to two); otherwise rescue the files with"
                    " the cp command of scoutfs(8)"
                )
                raise NoBlocks(f"{self._device.path}: {text}: nothing was changed; {remedy}")
            blknos.append(blkno)
            self.taken.add(blkno)
            self.count += 1
        return blknos

    def _free_blocks(self) -> Iterator[int]:
        """Yield the metadata blocks that are safe to overwrite, because they hold nothing that a repair needs."""
        evidence = self._evidence
        proven = evidence.free.runs(META_START_BLKNO) if evidence.lost else evidence.used.gaps(META_START_BLKNO)
        for run in proven:
            yield from (blkno for blkno in range(run.start, run.last + 1) if blkno not in evidence.used)
        # The free space records may be lost too.  Of the unreachable blocks, only leaves are worth preserving.
        for run in evidence.unaccounted() if evidence.lost else ():
            blknos = range(run.start, run.last + 1)
            yield from (blkno for blkno in blknos if not is_leaf(self._device, self._fsid, blkno))

    def new_ref(self) -> Ref:
        """Allocate a block, and return a reference to it with a new seq."""
        return Ref(self.exchange(1)[0], new_seq())

    def write(self, blkno: int, data: bytes) -> None:
        """Write a block that was allocated with `exchange` or `new_ref`; raises DeviceError."""
        self._device.write(blkno * LARGE_BLOCK_SIZE, data)


def new_seq() -> int:
    """Return a random nonzero seq, which identifies one version of a block."""
    return secrets.randbits(64) or 1
