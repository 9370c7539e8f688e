# cython: annotation_typing=False, auto_pickle=False
"""Tracking of the inodes that this node uses, and of the unlinked inodes that it has to delete (spec 05 §6).

This module is on the hot path of most requests, so Cython compiles it with the types in `inodes.pxd`.
"""

from __future__ import annotations

import trio

from scoutfs.format.net import Command
from scoutfs.format.payloads import InoMap
from scoutfs.locks.ranges import LOCK_GROUP

_GROUP = LOCK_GROUP  # a C variable if compiled
_UNUSED = bytes(LOCK_GROUP // 8)
"""Bitmap of a lock group in which no inode is in use."""


class OpenInodes:
    """Set of the inodes that this node uses, stored as one bitmap per lock group."""

    def __init__(self) -> None:
        self._groups: dict[int, bytearray] = {}
        self.dropped = DroppedInodes()

    def __contains__(self, ino: int) -> bool:
        return bool(self._groups.get(ino // _GROUP, _UNUSED)[ino % _GROUP // 8] >> ino % 8 & 1)

    def add(self, ino: int) -> None:
        """Mark an inode as in use, so that no node deletes it.  The caller must hold the inode's cluster lock."""
        if self.dropped.inos:
            self.dropped.inos.discard(ino)
        bits = self._groups.get(ino // _GROUP)
        if bits is None:
            bits = self._groups[ino // _GROUP] = bytearray(_UNUSED)
        bits[ino % _GROUP // 8] |= 1 << ino % 8

    def discard(self, ino: int, unlinked: bool = False) -> None:
        """Mark an inode as unused.  If `unlinked` is True, also queue it for deletion in the background."""
        if unlinked:
            self.dropped.add(ino)
        bits = self._groups.get(ino // _GROUP)
        if bits is not None:
            bits[ino % _GROUP // 8] &= ~(1 << ino % 8)
            if bits == _UNUSED:
                del self._groups[ino // _GROUP]

    def answer(self, group: int, req_id: int) -> bytes:
        """Return the payload of the response to OPEN_INO_MAP for a group."""
        return InoMap(group, req_id, int.from_bytes(self._groups.get(group, _UNUSED), "little")).build()


def open_elsewhere(payload: bytes) -> int:
    """Parse the server's OPEN_INO_MAP response into a bitmap of the group's inodes that other nodes use."""
    return InoMap.parse(payload, Command.OPEN_INO_MAP).bits


GATHERING = 0.02
"""Seconds to wait for more dropped inodes, so that they can be deleted in one batch."""


class DroppedInodes:
    """Queue of unlinked inodes that the kernel has dropped and that a background task will delete."""

    def __init__(self) -> None:
        self.inos: set[int] = set()
        self._some = trio.Event()

    def __len__(self) -> int:
        """Return the number of inodes that are waiting to be deleted."""
        return len(self.inos)

    def add(self, ino: int) -> None:
        """Queue an inode for deletion."""
        if not self.inos:
            self._some.set()
        self.inos.add(ino)

    def take(self) -> set[int]:
        """Remove and return all queued inode numbers."""
        found, self.inos = self.inos, set()
        return found

    async def wait(self) -> None:
        """Wait until the queue is not empty, and then a little longer so that a batch can build up."""
        while not self.inos:
            self._some = trio.Event()
            await self._some.wait()
        await trio.sleep(GATHERING)
