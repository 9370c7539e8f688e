# cython: annotation_typing=False, auto_pickle=False
"""Inodes in use, and unlinked inodes to delete (spec 05 §6).

Cython compiles this module with the types in `inodes.pxd`: requests call it for each inode.
"""

from __future__ import annotations

import trio

from scoutfs.format.net import Command
from scoutfs.format.payloads import InoMap
from scoutfs.locks.ranges import LOCK_GROUP

_GROUP = LOCK_GROUP  # a C variable if compiled
_UNUSED = bytes(LOCK_GROUP // 8)
"""Bitmap of a group without an inode in use."""


class OpenInodes:
    """Bitmap of the inodes in use, by lock group."""

    def __init__(self) -> None:
        self._groups: dict[int, bytearray] = {}
        self.dropped = DroppedInodes()

    def __contains__(self, ino: int) -> bool:
        return bool(self._groups.get(ino // _GROUP, _UNUSED)[ino % _GROUP // 8] >> ino % 8 & 1)

    def add(self, ino: int) -> None:
        """Mark an inode as in use, so that no mount deletes it; the caller holds its lock."""
        if self.dropped.inos:
            self.dropped.inos.discard(ino)
        bits = self._groups.get(ino // _GROUP)
        if bits is None:
            bits = self._groups[ino // _GROUP] = bytearray(_UNUSED)
        bits[ino % _GROUP // 8] |= 1 << ino % 8

    def discard(self, ino: int, unlinked: bool = False) -> None:
        """Mark an inode as unused; if it had no links when it was last read, it is deleted in the background."""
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
    """Return the inodes of a group that other mounts use, from a response of the server; bit n is inode n."""
    return InoMap.parse(payload, Command.OPEN_INO_MAP).bits


GATHERING = 0.02
"""Seconds for which dropped inodes are collected into one batch."""


class DroppedInodes:
    """Queue of unlinked inodes that the kernel has dropped, for the background task that deletes them."""

    def __init__(self) -> None:
        self.inos: set[int] = set()
        self._some = trio.Event()

    def __len__(self) -> int:
        """Return the number of inodes that wait for their deletion."""
        return len(self.inos)

    def add(self, ino: int) -> None:
        """Queue an inode."""
        if not self.inos:
            self._some.set()
        self.inos.add(ino)

    def take(self) -> set[int]:
        """Remove and return all queued inode numbers."""
        found, self.inos = self.inos, set()
        return found

    async def wait(self) -> None:
        """Wait for a batch of inodes."""
        while not self.inos:
            self._some = trio.Event()
            await self._some.wait()
        await trio.sleep(GATHERING)
