"""Dentries of directories that another mount has moved to another parent.

A directory has one dentry, which the kernel moves when a lookup finds the directory elsewhere.  `__d_unalias` only
tries the locks for that, and fails with ESTALE during any rename between directories, even that of the caller.  The
kernel then repeats the system call once.  So the first request of the repeated call, which holds no lock yet, waits
until a thread of the mount has looked the directory up.
"""

from __future__ import annotations

import errno
import threading

import trio

from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.workers import Tier, offload
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import Notifications

TIMEOUT = 5.0
"""Seconds for which a request waits: if its call had not failed, it may hold a lock that the lookup needs."""
CALLERS_MAX = 1000
"""Number of threads that are remembered; one whose call has succeeded may never send another request."""


class MovedDirectories:
    """Directories whose dentry may be in their old parent.  To be used in one event loop.

    inos: these directories
    callers: by thread, the one of them that it has just looked up
    """

    def __init__(self, client: VolumeClient, notifications: Notifications) -> None:
        self._client, self._notifications = client, notifications
        self.inos: set[int] = set()
        self.callers: dict[int, int] = {}
        self._own_threads: set[int] = set()

    def looked_up(self, dir_ino: int, ino: int, pid: int) -> None:
        """Record a reply with one of `inos`, which the kernel may refuse."""
        if pid not in self._own_threads:
            self.callers[pid] = ino
            if len(self.callers) > CALLERS_MAX:
                del self.callers[next(iter(self.callers))]
            # without attributes, the next walk of the path sends a request
            self._notifications.invalidate_attributes(dir_ino)

    async def move_dentry(self, pid: int) -> None:
        """Make the kernel move the dentry that one of the `callers` has looked up."""
        ino = self.callers.pop(pid)
        with trio.move_on_after(TIMEOUT):
            while ino in self.inos and (names := await self._path(ino)):
                error = await offload(self._walk, names, tier=Tier.REQUEST)
                if not error:
                    self.inos.discard(ino)
                elif error != errno.ESTALE:
                    return

    async def _path(self, ino: int) -> list[bytes]:
        """Return the names from the root to a directory; none if it has been removed."""
        names = dict[int, bytes]()
        while ino != ROOT_INO:
            link = await self._client.ask(inode_request(ino // LOCK_GROUP, LockMode.READ), _link, ino)
            if link is None or ino in names:
                return []
            names[ino], ino = link.name, link.dir_ino
        return list(reversed(names.values()))

    def _walk(self, names: list[bytes]) -> int:
        self._own_threads.add(thread := threading.get_native_id())
        try:
            return self._notifications.walk(names)
        finally:
            self._own_threads.discard(thread)


def _link(items: Items, ino: int) -> Link | None:
    return next(links(items, ino), None)
