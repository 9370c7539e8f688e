"""Output of the text with a count of problems, and access to unverified blocks."""

from __future__ import annotations

from collections.abc import Callable

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.storage.device import Device, DeviceError


class Output:
    """Output stream with a count of problems.

    write: receives pieces of text
    report: receives each problem as a line without a newline
    """

    def __init__(self, write: Callable[[str], object], report: Callable[[str], object]) -> None:
        self.write = write
        self._report = report
        self.problems = 0

    def problem(self, text: str) -> None:
        """Report an unreadable part."""
        self.problems += 1
        self._report(text)


class UnverifiedBlocks:
    """Unverified blocks of a metadata device."""

    def __init__(self, device: Device) -> None:
        self._device = device

    def small(self, blkno: int) -> bytes:
        """Return a block of 4096 bytes; raises DeviceError."""
        return self._device.read(blkno * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)

    def large(self, blkno: int) -> bytes:
        """Return a block of 65536 bytes; raises DeviceError."""
        return self._device.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)

    def large_or_none(self, blkno: int, what: str, output: Output) -> bytes | None:
        """Return a block of 65536 bytes, or report a problem with `what` and return None if it is unreadable."""
        try:
            return self.large(blkno)
        except DeviceError as error:
            output.problem(f"{what} {blkno}: incomplete pread: {error}")
            return None


class BlockSet:
    """Visited blocks of a walk, to detect loops in damaged volumes.

    A sparse bitmap, because a set would need too much memory for the leaves of a large volume.
    """

    _BITS = 4096

    def __init__(self) -> None:
        self._words: dict[int, int] = {}

    def add(self, blkno: int) -> bool:
        """Add a block; return False if the set already contains it."""
        index, bit = divmod(blkno, self._BITS)
        word = self._words.get(index, 0)
        if word >> bit & 1:
            return False
        self._words[index] = word | 1 << bit
        return True
