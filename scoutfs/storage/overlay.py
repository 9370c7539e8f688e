"""Views of a device that show changes which it does not have."""

from __future__ import annotations

import errno
from collections.abc import Mapping

from scoutfs.format.checksum import Buffer
from scoutfs.storage.device import ALIGNMENT, Device, DeviceError


class Overlay(Device):
    """Read-only view of `device` with some byte ranges replaced by new contents.

    changes: new contents by byte offset
    """

    def __init__(self, device: Device, changes: Mapping[int, bytes]) -> None:
        super().__init__(device._file, device.start, device._size)
        self._changes = changes

    def read(self, offset: int, length: int) -> bytes:
        """Read like `Device.read`, with the changes applied to the result."""
        found = super().read(offset, length)
        for start, data in self._changes.items():
            if start < offset + length and offset < start + len(data):
                merged = bytearray(found)
                first = max(start, offset)
                end = min(start + len(data), offset + length)
                merged[first - offset : end - offset] = data[first - start : end - start]
                found = bytes(merged)
        return found

    def write(self, offset: int, *parts: object, durable: bool = False) -> None:
        """Raise DeviceError, because the view is read-only."""
        raise DeviceError(self.path, "is a view that cannot be written", 30)


class Draft(Device):
    """View of `device` whose writes stay in memory, for as long as one block of the device keeps its contents.

    That block is the superblock.  Once another process has changed it, the blocks that the draft has overwritten may be
    in use.  The first read of the superblock that finds this drops all writes, and later ones fail.

    offset, contents: the 4 KiB block, as it is on the device
    """

    def __init__(self, device: Device, offset: int, contents: bytes) -> None:
        super().__init__(device._file, device.start, device._size)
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
        found = super().read(offset, length)
        if offset <= self._offset < offset + length and not found.startswith(self._contents, self._offset - offset):
            self._is_outdated = True
            self.pages = {}
        pages = self.pages
        if not pages:
            return found
        return b"".join(pages.get(offset + at) or found[at : at + ALIGNMENT] for at in range(0, length, ALIGNMENT))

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
