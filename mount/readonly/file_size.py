"""Consistency between the kernel's file size and its pages on a read-only node, which takes no cluster locks.

The kernel pads a short READ with zeros.  It must never have such a padded page together with a larger size, or programs
would read the padding as data.  There are two cases:

* The file grows.  The kernel would set the new size first and drop its pages afterwards.  So the node drops them before
  it replies with that size.
* The file shrinks.  The kernel takes the new size from a short READ, unless it has received or invalidated attributes
  since it sent that request.  If it may have, the node fails the READ.  Such a READ is usually readahead, so the kernel
  requests the page again.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable

from scoutfs.host.workers import Tier, offload
from scoutfs.mount.fuse.notify import Notifications

LastByte = Callable[[int, int], Awaitable[bytes | None]]
"""Function that reads the last byte of a file, given its inode number and expected size.

It returns None if the byte is unreadable or the size has changed.
"""


class KernelFileSize:
    """Tracker of the sizes, in bytes, that the kernel may have for one regular file.  Use it from a single event loop.

    in_flight: largest size that the kernel may still receive or keep, even after a short READ
    has_pages: True if the kernel may have received a page since the last `drop_pages` began
    is_dropping: True during `drop_pages`
    """

    __slots__ = (
        "_ino",
        "_largest",
        "_last_byte",
        "_notifications",
        "_padded",
        "_replied",
        "has_pages",
        "in_flight",
        "is_dropping",
    )

    def __init__(self, ino: int, size: int, last_byte: LastByte, notifications: Notifications) -> None:
        self._ino = ino
        self._last_byte = last_byte
        self._notifications = notifications
        self.in_flight = size
        self.has_pages = False
        self.is_dropping = False
        self._largest = size
        """Largest size that the kernel may have, taking into account that short READs lower it."""
        self._replied: int | None = size
        """File size in the last reply with attributes, or None once those attributes have been invalidated."""
        self._padded: dict[int, object] = {}
        """Offsets at which zero padding may begin in cached pages.

        Each offset maps to a token that identifies the latest short READ or STORE that ended there.
        """

    async def before_attributes(self, size: int) -> None:
        """Prepare the kernel for a reply with this size.  If the file has grown, this blocks on pending READs."""
        await self.drop_padding(size)
        self._replied = size
        self._may_have(size)

    async def drop_padding(self, size: int) -> None:
        """Drop all cached pages and set the kernel's size to `size`, if any page may be zero-padded below `size`.

        Blocks on pending READs.
        """
        stale = {end: token for end, token in self._padded.items() if end < size}
        if not stale:
            return
        await offload(self._notifications.invalidate_pages, self._ino, 0, 0, tier=Tier.INVALIDATION)
        self._padded = {end: token for end, token in self._padded.items() if stale.get(end) is not token}
        self._replied = None
        # After an invalidation, the kernel ignores the attributes in pending replies.  But a STORE still sets the size.
        byte = await self._last_byte(self._ino, size)
        if byte is not None and all(end >= size for end in self._padded):
            self._may_have(size)
            self._padded[size] = object()
            await offload(self._notifications.store, self._ino, size - 1, byte, tier=Tier.INVALIDATION)
            self.has_pages = True

    async def drop_pages(self) -> None:
        """Drop all cached pages, because the file has changed.  Blocks on pending READs.

        This also invalidates the attributes, so the kernel ignores the EOF of any READ that is pending at that moment.
        """
        self.has_pages = False
        self.is_dropping = True
        self._may_have(self._largest)
        try:
            await offload(self._notifications.invalidate_pages, self._ino, 0, 0, tier=Tier.INVALIDATION)
        finally:
            self.is_dropping = False

    def before_pages(self, size: int, offset: int, length: int, in_flight: int) -> None:
        """Prepare the kernel for the reply to a READ into the page cache.  Reply without passing a checkpoint.

        size: current size of the file
        offset, length: requested byte range
        in_flight: value of `self.in_flight` when the request arrived

        Raises OSError (EAGAIN) if the READ is short and the kernel might keep a larger size anyway.
        """
        is_short = size < offset + length
        fails = is_short and size < max(in_flight, self.in_flight)
        # If the size has changed, invalidate the attributes so that the next read(2) requests them.  That also makes
        # the kernel ignore the EOF of this READ, so it is skipped when a short READ will itself shrink the size.
        if self._replied not in (None, size) and (fails or not is_short or size > self._largest):
            self._replied = None
            self._notifications.invalidate_attributes(self._ino)
            self._may_have(self._largest)
        if fails:
            if not self.is_dropping:
                self.in_flight = size
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        self.has_pages = True
        if is_short:
            self._padded[size] = object()
            self._largest = min(self._largest, max(size, offset))

    def _may_have(self, size: int) -> None:
        """Raise the upper bounds for a size that the kernel may receive."""
        self.in_flight = max(self.in_flight, size)
        self._largest = max(self._largest, size)
