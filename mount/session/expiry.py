"""Invalidation of the kernel's caches while a node has no lease (docs/internals/design.md#leases).

The node keeps its cluster locks.  If the lease is renewed, nothing was stale, so nothing has to wait for these
notifications.

Most dentries can stay, because every path walk checks the permissions of its directories, and open(2) is a request.  It
is enough to invalidate all attributes, the listings, the pages of open files, and the dentries in the root directory.
The root is special because the node always answers for its attributes, to keep `.scoutfs` reachable.
"""

from collections.abc import Mapping
from typing import Protocol

import trio

from scoutfs.client.connection.renewals import Renewals
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import SIZE_MAX
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.waiting import interpreted
from scoutfs.mount.fuse.notify import BlockingNotifications
from scoutfs.mount.kernel_cache.inode_state import outside
from scoutfs.mount.session.access import KernelCaches

INTERVAL = 0.1
"""Seconds between two checks of the blocked requests."""

Ranges = tuple[tuple[int, int], ...]


class KernelUse(Protocol):
    """Open files and blocked requests, see `scoutfs.mount.session.dispatch.Operations`."""

    def open_files(self) -> list[int]: ...
    def locked_pages(self) -> Mapping[int, Ranges]: ...
    def is_blocked_in(self, dir_ino: int) -> bool: ...


async def invalidate_without_lease(
    renewals: Renewals, use: KernelUse, notifications: BlockingNotifications, cache: KernelCaches
) -> None:
    """Invalidate the caches whenever the lease expires, until cancelled."""
    try:
        await renewals.wait_valid()
    except ScoutfsError:
        return
    while True:
        await renewals.wait_expired()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_invalidate_pages, use, notifications)
            nursery.start_soon(interpreted, cache.invalidate_inodes)
            nursery.start_soon(_expire_root, use, cache)
            try:
                await renewals.wait_valid()
            except ScoutfsError:
                return  # the nursery keeps its tasks running until the node ends
            nursery.cancel_scope.cancel()


async def _invalidate_pages(use: KernelUse, notifications: BlockingNotifications) -> None:
    """Invalidate the pages of open files, and repeat that for a file whenever its set of locked pages changes.

    An invalidation would block at the first page that a request keeps locked, so those pages are skipped.
    """
    inos = use.open_files()
    locked = use.locked_pages()
    async with trio.open_nursery() as nursery:
        while True:
            for ino in inos:
                pieces = [(ino, *piece) for piece in outside(0, SIZE_MAX, locked.get(ino, ()))]
                nursery.start_soon(notifications.invalidate_pages, pieces)
            await trio.sleep(INTERVAL)
            before = locked
            locked = use.locked_pages()
            inos = [ino for ino in {*before, *locked} if before.get(ino) != locked.get(ino)]


async def _expire_root(use: KernelUse, cache: KernelCaches) -> None:
    """Expire the dentries in the root directory, as soon as no request holds its inode lock.

    Otherwise the notification would wait for that lock, and all later lookups would queue uninterruptibly behind it.
    """
    while use.is_blocked_in(ROOT_INO):
        await trio.sleep(INTERVAL)
    await cache.expire_dentries(cache.dentries_in(ROOT_INO))
