"""Retirement of the kernel's inodes of open files after a fence (docs/design.md#rejoining).

If a lookup returns a different generation for a known FUSE node ID, Linux marks its inode as bad and removes it from
the inode hash table.  Existing descriptors and mappings keep the bad inode, and fail from then on.  Later lookups and
file handles get a new inode with the same node ID.
"""

import stat
import threading
from collections.abc import Callable, Iterable

import trio

from scoutfs.host.workers import Tier, offload
from scoutfs.mount.fuse.protocol import Entry, Request
from scoutfs.mount.session.dispatch import Operations

EVICT_DELAY = 1.0
"""Seconds between the close of a retired file and its eviction.

The delay is needed because the kernel releases the dentry only after the close request.
"""

Probe = Callable[[bytes, bool, Callable[[], object]], object | None]
"""Blocking function that looks up a name in `.scoutfs`, see `KernelConnection.probe_size`."""


class Retirement:
    """Lookups that a thread of the mount process makes in `.scoutfs`, each of which retires one inode.

    remember: called with the inode number whenever a reply increments a lookup count
    """

    def __init__(self, probe: Probe, remember: Callable[[int], object]) -> None:
        self._probe = probe
        self._remember = remember
        self._wanted: dict[int, int] = {}
        """Inode to retire, by the ID of the thread that is looking it up."""
        self._answered = 0
        """Inode that `entry` has returned for the current lookup; 0 if it has not been called."""

    def retire(self, inos: Iterable[int]) -> bool:
        """Retire inodes; return False if `.scoutfs` is unreachable.  Blocks on requests to this node."""
        tid = threading.get_native_id()
        for ino in inos:
            self._wanted[tid] = ino
            self._answered = 0
            probed = self._probe(b"retired", False, self._wanted.clear)
            # Success is not enough: another filesystem with the same file name may be covering the mount.
            if probed is None or self._answered != ino:
                return False
        return True

    def entry(self, request: Request) -> Entry | None:
        """Return the reply to a lookup by `retire`, or None for any other caller.  The new inode stays unused."""
        if (ino := self._wanted.get(request.pid)) is None:
            return None
        self._remember(ino)
        self._answered = ino
        entry = Entry(0, ino, stat.S_IFREG)
        entry.generation = 1
        return entry


async def evict_retired(operations: Operations, drop_unused: Callable[[], None]) -> None:
    """Make the kernel forget retired inodes once they are unused.  Until then, a deleted file may keep its space.

    Notifications cannot address a retired inode, so the kernel has to drop all unused inodes of the mount.
    """
    while operations.retired:
        closed = trio.Event()
        operations.retired_closed = closed
        await trio.sleep(EVICT_DELAY)
        await offload(drop_unused, tier=Tier.BACKGROUND_CALL)
        await closed.wait()
