"""Retirement of the kernel's inodes of open files after a fence (docs/design.md#rejoining).

If a lookup returns another generation for a node id, Linux marks the inode as bad and takes it out of its hash table.
Descriptors and mappings keep that inode, and fail.  Later lookups and file handles get a new one with the same node id.
"""

from __future__ import annotations

import stat
import threading
from collections.abc import Callable, Iterable

import trio

from scoutfs.host.workers import Tier, offload
from scoutfs.mount.fuse.protocol import Entry, Request
from scoutfs.mount.session.dispatch import Operations

EVICT_DELAY = 1.0
"""Seconds from the close of a retired file to the eviction: the kernel lets go of its dentry after the request."""

Probe = Callable[[bytes, bool, Callable[[], object]], object | None]
"""Blocking function that looks a name up in `.scoutfs`, see `KernelConnection.probe_size`."""


class Retirement:
    """Lookups by a thread of the mount, each of which retires one inode.

    remember: called with an inode whose lookup count a reply raises
    """

    def __init__(self, probe: Probe, remember: Callable[[int], object]) -> None:
        self._probe, self._remember = probe, remember
        self._wanted: dict[int, int] = {}
        self._answered = 0

    def retire(self, inos: Iterable[int]) -> bool:
        """Retire inodes; return False if `.scoutfs` is out of reach.  Blocks on requests to the mount."""
        tid = threading.get_native_id()
        for ino in inos:
            self._wanted[tid], self._answered = ino, 0
            # another filesystem may cover the mount, and have that name
            if self._probe(b"retired", False, self._wanted.clear) is None or self._answered != ino:
                return False
        return True

    def entry(self, request: Request) -> Entry | None:
        """Return the reply to a lookup by `retire`, None for other callers.  Nothing keeps its inode."""
        if (ino := self._wanted.get(request.pid)) is None:
            return None
        self._remember(ino)
        self._answered = ino
        entry = Entry(0, ino, stat.S_IFREG)
        entry.generation = 1
        return entry


async def evict_retired(operations: Operations, drop_unused: Callable[[], None]) -> None:
    """Make the kernel forget the retired inodes that nothing uses; until then, a deleted file may keep its space.

    No notification reaches such an inode, so the kernel has to drop all unused ones.
    """
    while operations.retired:
        closed = operations.retired_closed = trio.Event()
        await trio.sleep(EVICT_DELAY)
        await offload(drop_unused, tier=Tier.BACKGROUND)
        await closed.wait()
