"""Dentries of directories that another node has moved to a different parent.

A directory has a single dentry, which the kernel moves when a lookup finds the directory in a new place.  `__d_unalias`
only tries to take the necessary locks, so it fails with ESTALE during any rename between directories, even the caller's
own.  The kernel then retries the system call, but only once.  So the node delays the first request of the retry, which
holds no lock yet, until one of its own threads has looked the directory up and thereby moved the dentry.
"""

import errno
from functools import partial

import trio

from scoutfs.client.volume.ancestry import LEVELS_AT_ONCE
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose

TIMEOUT = 5.0
"""Longest delay of a request, in seconds.  If it is not part of a retry, it may hold a lock that our lookup needs."""
CALLERS_MAX = 1000
"""Maximum size of `MovedDirectories.callers`.  A thread whose call succeeded may never send another request."""


class MovedDirectories:
    """Tracker of directories whose dentry may still be under their old parent.  Use it from a single event loop.

    inos: inode numbers of these directories
    callers: {thread ID: directory} for threads that have just looked one of them up
    """

    def __init__(self, client: VolumeClient, notifications: Notifications, own_calls: OwnCalls) -> None:
        self._client = client
        self._notifications = notifications
        self.inos: set[int] = set()
        self.callers: dict[int, int] = {}
        self._own_calls = own_calls

    def looked_up(self, dir_ino: int, ino: int, pid: int) -> None:
        """Record a LOOKUP reply for the moved directory `ino`, which the kernel may reject with ESTALE."""
        self.callers[pid] = ino
        if len(self.callers) > CALLERS_MAX:
            del self.callers[next(iter(self.callers))]
        # Without attributes for the parent, the retry has to send a request.
        self._notifications.invalidate_attributes(dir_ino)

    async def move_dentry(self, pid: int) -> None:
        """Make the kernel move the dentry of the directory that the thread `pid`, one of `callers`, just looked up."""
        ino = self.callers.pop(pid)
        with trio.move_on_after(TIMEOUT):
            while ino in self.inos and (names := await self._path(ino)):
                error = await self._own_calls.run(
                    OwnCall(Purpose.MOVED_DIRECTORY), partial(self._own_calls.mount.walk, names)
                )
                if not error:
                    self.inos.discard(ino)
                elif error != errno.ESTALE:
                    return

    async def _path(self, ino: int) -> list[bytes]:
        """Return the path components from the root to a directory, or an empty list if it has been removed."""
        names = dict[int, bytes]()
        while ino != ROOT_INO:
            link = await self._client.ask(inode_request(ino // LOCK_GROUP, LockMode.READ), _link, ino)
            if link is None or ino in names:
                return []
            names[ino] = link.name
            ino = link.dir_ino
            if len(names) % LEVELS_AT_ONCE == 0:
                await next_turn()
        return list(reversed(names.values()))


def _link(items: Items, ino: int) -> Link | None:
    return next(links(items, ino), None)
