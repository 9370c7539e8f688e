"""Views of a device that show changes which it does not have."""

import errno
import heapq
from collections.abc import Iterator, Mapping
from itertools import groupby

from scoutfs.format.checksum import Buffer
from scoutfs.storage.device import ALIGNMENT, Device, DeviceError
from scoutfs.storage.lease import Lease


class _View(Device):
    """View of `device`, which may itself be a view.  No read bypasses the method `read`."""

    def __init__(self, device: Device) -> None:
        super().__init__(device._file, device.start, device._size)
        self._device = device

    @property
    def aio_descriptor(self) -> None:
        """None, because asynchronous I/O would read the device itself."""
        return None

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """Read like `Device.read_into`, with the changes applied to the result."""
        buffer[:] = self.read(offset, len(buffer))

    def part(self, start: int, size: int | None = None) -> Device:
        """Raise DeviceError, because the result would lack the changes."""
        raise DeviceError(self.path, "is a view that cannot be divided", errno.EINVAL)

    def under(self, lease: Lease) -> Device:
        """Raise DeviceError, because the result would lack the changes."""
        raise DeviceError(self.path, "is a view that no node can use", errno.EINVAL)


class Overlay(_View):
    """Read-only view of `device` with some byte ranges replaced by new contents.

    changes: new contents by byte offset
    """

    def __init__(self, device: Device, changes: Mapping[int, bytes]) -> None:
        super().__init__(device)
        self._changes = changes

    def read(self, offset: int, length: int) -> bytes:
        """Read like `Device.read`, with the changes applied to the result."""
        if len(self._changes.get(offset, b"")) >= length > 0:
            return self._changes[offset][:length]  # even if the device cannot read that range
        found = self._device.read(offset, length)
        for start, data in self._changes.items():
            if start < offset + length and offset < start + len(data):
                merged = bytearray(found)
                first = max(start, offset)
                end = min(start + len(data), offset + length)
                merged[first - offset : end - offset] = data[first - start : end - start]
                found = bytes(merged)
        return found

    def write(self, offset: int, *parts: Buffer, durable: bool = False) -> None:
        """Raise DeviceError, because the view is read-only."""
        raise DeviceError(self.path, "is a view that cannot be written", 30)


class Patched(Overlay):
    """An `Overlay` through which the bytes that it does not replace can be written."""

    def write(self, offset: int, *parts: Buffer, durable: bool = False) -> None:
        """Write to the device.  Raises DeviceError."""
        self._device.write(offset, *parts, durable=durable)


class Guarded(_View):
    """View of `device` that stands in for a lost superblock, for as long as no node writes a new one.

    A reader notices a running node only by that block, so the view must not hide a change of it.

    real: the device that has lost the block
    offset: the place of the block
    """

    def __init__(self, device: Device, real: Device, offset: int) -> None:
        super().__init__(device)
        self.sizes = device.sizes
        self._real = real
        self._offset = offset
        self._lost = _block_at(real, offset)
        """The remains of the block.  None if it is unreadable: a failing disk is too slow to try for each file."""
        self._shown = _block_at(device, offset) or bytes(ALIGNMENT)

    def read(self, offset: int, length: int) -> bytes:
        """Read like `Device.read`.  A read of just the superblock fails with EBUSY once that has changed."""
        if (offset, length) != (self._offset, ALIGNMENT):
            return self._device.read(offset, length)
        if self._lost is not None and _block_at(self._real, offset) not in (self._lost, None):
            raise DeviceError(self.path, "a node has written a new superblock: open the volume again", errno.EBUSY)
        return self._shown


class Draft(_View):
    """View of `device` whose writes stay in memory, for as long as one block of the device keeps its contents.

    That block is the superblock.  Once another process has changed it, the blocks that the draft has overwritten may be
    in use.  The first read of the superblock that finds this drops all writes, and later ones fail.

    offset, contents: the 4 KiB block, as it is on the device
    """

    def __init__(self, device: Device, offset: int, contents: bytes) -> None:
        super().__init__(device)
        self.sizes = device.sizes
        self.pages: dict[int, bytes] = {}
        """The 4 KiB pages that were written, by byte offset."""
        self._offset = offset
        self._contents = contents
        self._is_outdated = False

    def is_current(self) -> bool:
        """Return True if the superblock on the device is unchanged.  Raises DeviceError."""
        self.read(self._offset, ALIGNMENT)
        return not self._is_outdated

    def read(self, offset: int, length: int) -> bytes:
        """Read like `Device.read`, with the writes applied to the result."""
        found = self._device.read(offset, length)
        if offset <= self._offset < offset + length and not found.startswith(self._contents, self._offset - offset):
            self._is_outdated = True
            self.pages = {}
        pages = self.pages
        if not pages:
            return found
        return b"".join(pages.get(offset + at) or found[at : at + ALIGNMENT] for at in range(0, length, ALIGNMENT))

    def blocks_with_data(self, block_size: int, first: int = 0, end: int | None = None) -> Iterator[int]:
        """Yield block numbers like `Device.blocks_with_data`, including the blocks that only the draft has."""
        wanted = range(first, self.size // block_size if end is None else end)
        written = sorted(offset // block_size for offset in self.pages if offset // block_size in wanted)
        merged = heapq.merge(written, self._device.blocks_with_data(block_size, first, end))
        return (blkno for blkno, _ in groupby(merged))

    def write(self, offset: int, *parts: Buffer, durable: bool = False) -> None:
        """Keep the data in memory.  Raises DeviceError."""
        data = b"".join(parts)
        self._check("writing", offset, len(data))
        if self._is_outdated:
            raise DeviceError(self.path, "the volume is in use", errno.EBUSY)
        for at in range(0, len(data), ALIGNMENT):
            self.pages[offset + at] = data[at : at + ALIGNMENT]

    def flush(self, *, since: int | None = None) -> None:
        """Do nothing, because no write reaches the device."""


def _block_at(device: Device, offset: int) -> bytes | None:
    try:
        return device.read(offset, ALIGNMENT)
    except DeviceError:
        return None
