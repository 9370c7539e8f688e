"""A view of a device that shows changes before they are written."""

from __future__ import annotations

from collections.abc import Mapping

from scoutfs.storage.device import Device, DeviceError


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
