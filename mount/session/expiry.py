"""Invalidation of the kernel's caches while a mount has no lease (docs/design.md#leases).

The mount keeps its locks: if the lease is renewed, nothing was stale.  So nothing waits for these notifications.  Every
path walk checks the permissions of its directories, and open(2) is a request.  Therefore it is enough to invalidate all
attributes, the listings, the pages of open files, and the dentries in the root directory, whose attributes are always
answered for the sake of `.scoutfs`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

import trio

from scoutfs.client.connection.renewals import Renewals
from scoutfs.errors import ScoutfsError
from scoutfs.files.inode import SIZE_MAX
from scoutfs.format.superblock import ROOT_INO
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
    """Invalidate the caches each time that the lease runs out, until cancelled."""
    try:
        await renewals.wait_valid()
    except ScoutfsError:
        return
    while True:
        await renewals.wait_expired()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_invalidate_pages, use, notifications)
            nursery.start_soon(cache.invalidate_inodes)
            nursery.start_soon(_expire_root, use, cache)
            try:
                await renewals.wait_valid()
            except ScoutfsError:
                return  # the tasks go on until the mount is unmounted
            nursery.cancel_scope.cancel()


async def _invalidate_pages(use: KernelUse, notifications: BlockingNotifications) -> None:
    """Invalidate the pages of open files, and again whenever the pages that requests keep locked change.

    A notification stops at the first locked page, so these are left out.
    """
    inos, locked = use.open_files(), use.locked_pages()
    async with trio.open_nursery() as nursery:
        while True:
            for ino in inos:
                pieces = [(ino, *piece) for piece in outside(0, SIZE_MAX, locked.get(ino, ()))]
                nursery.start_soon(notifications.invalidate_pages, pieces)
            await trio.sleep(INTERVAL)
            before, locked = locked, use.locked_pages()
            inos = [ino for ino in {*before, *locked} if before.get(ino) != locked.get(ino)]


async def _expire_root(use: KernelUse, cache: KernelCaches) -> None:
    """Expire the dentries in the root directory, as soon as no request holds its inode lock.

    Otherwise the notification would wait for that lock, and all later lookups behind it, where no signal reaches them.
    """
    while use.is_blocked_in(ROOT_INO):
        await trio.sleep(INTERVAL)
    await cache.expire_dentries(cache.dentries_in(ROOT_INO))
