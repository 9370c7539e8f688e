"""The input and output of `scoutfs print`: raw block reads, loop detection, and a stream that counts problems."""

from collections.abc import Callable

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.storage.device import Device, DeviceError


class Output:
    """An output stream that also reports and counts problems.

    write: called with each piece of normal output
    report: called with a one-line message, without a newline, for each problem
    """

    def __init__(self, write: Callable[[str], object], report: Callable[[str], object]) -> None:
        self.write = write
        self._report = report
        self.problems = 0

    def problem(self, text: str) -> None:
        """Report and count a part of the volume that cannot be printed."""
        self.problems += 1
        self._report(text)


class UnverifiedBlocks:
    """A reader that returns raw blocks of a metadata device without verifying their headers or checksums."""

    def __init__(self, device: Device) -> None:
        self._device = device

    def small(self, blkno: int) -> bytes:
        """Read a 4 KiB block.  Raises DeviceError."""
        return self._device.read(blkno * SMALL_BLOCK_SIZE, SMALL_BLOCK_SIZE)

    def large(self, blkno: int) -> bytes:
        """Read a 64 KiB block.  Raises DeviceError."""
        return self._device.read(blkno * LARGE_BLOCK_SIZE, LARGE_BLOCK_SIZE)

    def large_or_none(self, blkno: int, what: str, output: Output) -> bytes | None:
        """Read a 64 KiB block.  On failure, report a problem that calls the block `what`, and return None."""
        try:
            return self.large(blkno)
        except DeviceError as error:
            output.problem(f"{what} {blkno}: incomplete pread: {error}")
            return None


class BlockSet:
    """The set of blocks that a traversal has visited, used to detect loops in damaged volumes.

    It is a sparse bitmap, because a Python set would need too much memory for the leaves of a large volume.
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
