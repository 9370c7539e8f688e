"""New metadata blocks, written only to places that the check has proven to be free."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Sequence

from scoutfs.format.block import LARGE_BLOCK_SIZE, META_START_BLKNO, Ref
from scoutfs.fsck.bitmap import Bitmap
from scoutfs.fsck.check import Evidence
from scoutfs.metadata.writer import NoBlocks
from scoutfs.repair.surviving import is_leaf
from scoutfs.storage.device import Device


class NewBlocks:
    """Allocator and writer of new blocks, in ascending order.

    Nothing refers to them until a new super block does.

    evidence: use of the blocks in the volume as it is
    """

    def __init__(self, device: Device, fsid: int, evidence: Evidence) -> None:
        self._device, self._fsid, self._evidence = device, fsid, evidence
        self._candidates = self._free_blocks()
        self.total = evidence.total
        self.taken = Bitmap(evidence.total)
        """Blocks of the new volume."""
        self.count = 0

    def exchange(self, count: int, freed: Sequence[int] = ()) -> list[int]:
        """Return `count` free blocks; raises NoBlocks.  New blocks are never freed."""
        blknos: list[int] = []
        while len(blknos) < count:
            blkno = next(self._candidates, None)
            if blkno is None:
                text = f"{self.count + count} metadata blocks are needed, but only {self.count} are known to be free"
                raise NoBlocks(f"{self._device.path}: {text}: nothing was changed; enlarge the device and repair again")
            blknos.append(blkno)
            self.taken.add(blkno)
            self.count += 1
        return blknos

    def _free_blocks(self) -> Iterator[int]:
        """Yield the blocks whose contents are of no use to the volume as it is, or to a later repair."""
        evidence = self._evidence
        proven = evidence.free.runs(META_START_BLKNO) if evidence.lost else evidence.used.gaps(META_START_BLKNO)
        for run in proven:
            yield from (blkno for blkno in range(run.start, run.last + 1) if blkno not in evidence.used)
        # The records of free space may be lost as well.  Only leaves are of use below damaged blocks.
        for run in evidence.unaccounted() if evidence.lost else ():
            blknos = range(run.start, run.last + 1)
            yield from (blkno for blkno in blknos if not is_leaf(self._device, self._fsid, blkno))

    def new_ref(self) -> Ref:
        """Return a reference to a new block."""
        return Ref(self.exchange(1)[0], new_seq())

    def write(self, blkno: int, data: bytes) -> None:
        """Write a block that `exchange` has returned; raises DeviceError."""
        self._device.write(blkno * LARGE_BLOCK_SIZE, data)


def new_seq() -> int:
    """Return the random number that identifies a version of a block."""
    return secrets.randbits(64) or 1
