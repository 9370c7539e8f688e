"""Retirement of the kernel's inodes of open files after a fence (docs/internals/design.md#rejoining).

If a lookup returns a different generation for a known FUSE node ID, Linux marks its inode as bad and removes it from
the inode hash table.  Existing descriptors and mappings keep the bad inode, and fail from then on.  Later lookups and
file handles get a new inode with the same node ID.
"""

import stat
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial

import trio

from scoutfs.mount.fuse.protocol import Entry, Request
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose
from scoutfs.mount.session.dispatch import Operations

EVICT_DELAY = 1.0
"""Seconds between the close of a retired file and its eviction.

The delay is needed because the kernel releases the dentry only after the close request.
"""


@dataclass(slots=True)
class _Lookup:
    """State of the thread.

    wanted: inode to retire, or 0 between two lookups
    answered: inode that `Retirement.entry` has returned for the current lookup; 0 if it has not been called
    """

    wanted: int = 0
    answered: int = 0

    def end(self) -> None:
        self.wanted = 0


class Retirement:
    """Lookups that a thread of the mount process makes in `.scoutfs`, each of which retires one inode.

    remember: called with the inode number whenever a reply increments a lookup count
    """

    def __init__(self, own_calls: OwnCalls, remember: Callable[[int], object]) -> None:
        self._own_calls = own_calls
        self._remember = remember

    async def retire(self, inos: Iterable[int]) -> bool:
        """Retire inodes; return False if `.scoutfs` is unreachable."""
        lookup = _Lookup()
        return await self._own_calls.run(OwnCall(Purpose.RETIREMENT, lookup), partial(self._look_up, lookup, inos))

    def _look_up(self, lookup: _Lookup, inos: Iterable[int]) -> bool:
        for ino in inos:
            lookup.wanted, lookup.answered = ino, 0
            probed = self._own_calls.mount.probe_size(b"retired", False, lookup.end)
            # Success is not enough: another filesystem with the same file name may be covering the mount.
            if probed is None or lookup.answered != ino:
                return False
        return True

    def entry(self, request: Request) -> Entry | None:
        """Return the reply to a lookup by `retire`, or None for any other caller.  The new inode stays unused."""
        own = self._own_calls.of(request)
        if own.purpose is not Purpose.RETIREMENT or not (ino := own.state.wanted):
            return None
        self._remember(ino)
        own.state.answered = ino
        entry = Entry(0, ino, stat.S_IFREG)
        entry.generation = 1
        return entry


async def evict_retired(operations: Operations, own_calls: OwnCalls) -> None:
    """Make the kernel forget retired inodes once they are unused.  Until then, a deleted file may keep its space.

    Notifications cannot address a retired inode, so the kernel has to drop all unused inodes of the mount.
    """
    if not operations.retired:
        return
    # A FORGET does not say whether it is for a retired inode or its successor, so the counts cannot show the end.
    while True:
        closed = trio.Event()
        operations.retired_closed = closed
        await trio.sleep(EVICT_DELAY)
        await own_calls.drop_unused()
        await closed.wait()
