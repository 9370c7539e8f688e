"""Coherency of the kernel's file size with its pages, for a mount that follows other mounts without locks.

The kernel fills the rest of a short READ with zeros.  It must not have such a padded page together with a larger size:

* A file grows.  The kernel would set the size first and drop the pages then, so they are dropped before the reply.
* A file shrinks.  The kernel takes the size from a short READ, unless it has received or invalidated attributes since
  it sent the request.  Such a READ fails.  It is readahead as a rule, so the kernel requests the page again.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable

from scoutfs.host.workers import Tier, offload
from scoutfs.mount.fuse.notify import Notifications

LastByte = Callable[[int, int], Awaitable[bytes | None]]
"""Function of inode number and size that returns the last byte; None if it is unreadable or the size has changed."""


class KernelFileSize:
    """Sizes in bytes that the kernel may have for the regular file `ino`.  To be used in one event loop.

    in_flight: largest size that may reach the kernel, or remain there, in spite of a short READ
    """

    __slots__ = ("_ino", "_largest", "_last_byte", "_notifications", "_padded", "_replied", "in_flight")

    def __init__(self, ino: int, size: int, last_byte: LastByte, notifications: Notifications) -> None:
        self._ino, self._last_byte, self._notifications = ino, last_byte, notifications
        self.in_flight = self._largest = size
        self._replied: int | None = size
        """Size in the last attributes; None once they are invalidated."""
        self._padded: dict[int, object] = {}
        """Sizes at which cached pages may be padded, each with a token of the last such READ."""

    async def before_attributes(self, size: int) -> None:
        """Prepare the kernel for a reply with attributes.  Blocks on pending READs if the file has grown."""
        await self.drop_padding(size)
        self._replied = size
        self._may_have(size)

    async def drop_padding(self, size: int) -> None:
        """Drop the pages if one may be padded before `size`, and give the kernel that size.  Blocks on READs."""
        stale = {end: token for end, token in self._padded.items() if end < size}
        if not stale:
            return
        await offload(self._notifications.invalidate_pages, self._ino, 0, 0, tier=Tier.INVALIDATION)
        self._padded = {end: token for end, token in self._padded.items() if stale.get(end) is not token}
        self._replied = None
        # the kernel ignores pending attributes after an invalidation, but takes the size from stored data
        byte = await self._last_byte(self._ino, size)
        if byte is not None and all(end >= size for end in self._padded):
            self._may_have(size)
            self._padded[size] = object()
            await offload(self._notifications.store, self._ino, size - 1, byte, tier=Tier.INVALIDATION)

    def before_pages(self, size: int, offset: int, length: int, in_flight: int) -> None:
        """Prepare the kernel for the reply to a READ of pages, which must follow without a checkpoint.

        size: size of the file
        offset, length: requested bytes
        in_flight: value of the attribute when the request arrived

        Raises OSError (EAGAIN) if the kernel might keep a larger size.
        """
        is_short = size < offset + length
        fails = is_short and size < max(in_flight, self.in_flight)
        # the next read(2) requests the attributes then; the kernel ignores the end of this READ
        if self._replied not in (None, size) and (fails or not is_short or size > self._largest):
            self._replied = None
            self._notifications.invalidate_attributes(self._ino)
            self._may_have(self._largest)
        if fails:
            self.in_flight = size
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        if is_short:
            self._padded[size] = object()
            self._largest = min(self._largest, max(size, offset))

    def _may_have(self, size: int) -> None:
        self.in_flight, self._largest = max(self.in_flight, size), max(self._largest, size)
