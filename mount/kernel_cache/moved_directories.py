"""Dentries of directories that another node has moved or renamed (kernel-caches §5).

A directory has a single dentry, from which Linux answers getcwd(2) and `..` without a request.  It moves the dentry
when a lookup finds the directory in a new place.  So a node that renames a directory sends a notice, and each node that
has it cached *follows*: one of its threads looks up the new path.

A program can get there first.  To change the parent of a dentry, `__d_unalias` only tries to take the necessary locks,
so it fails with ESTALE during any rename between directories, even the caller's own.  The kernel then retries the
system call, but only once.  So the node delays the first request of the retry, which holds no lock yet, until it has
followed.
"""

import errno
from collections.abc import Awaitable, Callable, Container, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from scoutfs.client.volume.ancestry import LEVELS_AT_ONCE
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.errors import ScoutfsError
from scoutfs.files.items import Items
from scoutfs.files.namespace.links import Link, links
from scoutfs.files.store import inode_request
from scoutfs.format.notices import Notice, NoticeKind
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.host.event_loop import next_turn
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache.forced_lookups import sleep_between_checks
from scoutfs.mount.kernel_cache.notifier import Notifier
from scoutfs.mount.kernel_cache.own_calls import OwnCalls

TIMEOUT = 5.0
"""Longest delay of a request or a notice, in seconds.  A program can keep a directory on the path locked forever."""
CALLERS_MAX = 1000
"""Maximum size of `MovedDirectories.callers`.  A thread whose call succeeded may never send another request."""


@dataclass(slots=True)
class _Round:
    """One attempt to follow a directory, from reading its path until the dentry has moved.

    has_stalled: the thread has met a lock in the kernel
    """

    has_stalled: bool = False
    has_ended: bool = False


class MovedDirectories:
    """Tracker of directories whose dentry may still be in their old place.  Use it from a single event loop.

    cached: numbers of the inodes that the kernel has cached
    path_of: returns the names by which the kernel knows a directory
    defer: runs a function in a background task
    inos: directories that a reply has shown under another parent
    callers: {thread ID: (parent, directory)} for threads that have just looked up one of `inos`
    """

    def __init__(
        self,
        client: VolumeClient,
        cached: Container[int],
        notifications: Notifications,
        notifier: Notifier,
        own_calls: OwnCalls,
        path_of: Callable[[int], list[bytes]],
        defer: Callable[[Callable[[], Awaitable[None]]], None],
    ) -> None:
        self._client = client
        self._cached = cached
        self._notifications = notifications
        self._notifier = notifier
        self._own_calls = own_calls
        self._path_of = path_of
        self._defer = defer
        self.inos: set[int] = set()
        self.callers: dict[int, tuple[int, int]] = {}
        self._due: dict[int, _Round] = {}
        """Rounds that have not begun, by directory."""
        self._running: dict[int, _Round] = {}
        """Current or first round of each directory that has a task."""
        self._reports = 0
        """Number of renames that are waiting for other nodes, with their directories locked in the kernel."""
        self._changed = trio.Event()

    async def report(self, inos: Iterable[int]) -> None:
        """Wait until the other nodes have followed directories that this node has renamed.  Hold no cluster lock."""
        self._reports += 1
        self._wake()
        try:
            with suppress(ScoutfsError, trio.Cancelled):  # the rename is made
                for ino in inos:
                    await self._notifier.tell(Notice(NoticeKind.MOVED, ino))
        finally:
            self._reports -= 1

    async def received(self, ino: int) -> None:
        """Follow a directory that another node has renamed."""
        if ino in self._cached:
            attempt = self._follow(ino)
            # The lock that the thread has met may belong to a rename that waits for the sender, which could be stalled
            # in the same way.  The round then continues in the background.
            await self._wait_until(lambda: attempt.has_ended or (self._reports > 0 and self._running[ino].has_stalled))

    def follow_all(self, inos: list[int]) -> None:
        """Follow these directories in the background, because their notices may have been missed."""

        async def run() -> None:
            for ino in inos:
                await self.received(ino)

        self._defer(run)

    def looked_up(self, dir_ino: int, ino: int, pid: int) -> None:
        """Record a LOOKUP reply for the moved directory `ino`, which the kernel may reject with ESTALE."""
        self.callers[pid] = dir_ino, ino
        if len(self.callers) > CALLERS_MAX:
            del self.callers[next(iter(self.callers))]
        # Without attributes for the parent, the retry has to send a request.
        self._notifications.invalidate_attributes(dir_ino)

    async def before_request(self, pid: int, looks_in: int = 0) -> None:
        """Delay a request of one of `callers` until the node has followed the directory that it just looked up.

        looks_in: the directory, if the request is a LOOKUP
        """
        dir_ino, ino = self.callers.pop(pid)
        # A retry checks the permissions of the parent first, so a LOOKUP there belongs to the same walk: the earlier
        # one has revalidated the dentry of an inode that had this name before.  The caller now holds the name, and our
        # thread would wait for it.
        if looks_in != dir_ino and ino in self.inos:
            attempt = self._follow(ino)
            await self._wait_until(lambda: attempt.has_ended)

    def _follow(self, ino: int) -> _Round:
        """Return a round that begins after this call."""
        attempt = self._due.setdefault(ino, _Round())
        if ino not in self._running:
            self._running[ino] = attempt
            self._defer(partial(self._run_rounds, ino))
        return attempt

    async def _run_rounds(self, ino: int) -> None:
        while attempt := self._due.pop(ino, None):
            self._running[ino] = attempt
            with suppress(ScoutfsError):  # the lookups of programs report the error
                await self._move_dentry(ino, attempt)
            attempt.has_ended = True
            self._wake()
        del self._running[ino]

    async def _move_dentry(self, ino: int, attempt: _Round) -> None:
        def stalled() -> None:
            attempt.has_stalled = True
            self._wake()

        begun = trio.current_time()
        tried: list[bytes] = []
        # An ancestor may be renamed meanwhile.  If the same path fails again, the mount is out of reach.
        while ino in self._cached and (names := await self._path(ino)) and names != tried:
            error = await self._own_calls.walk(names, stalled)
            if error == errno.ESTALE:
                stalled()
                await sleep_between_checks(begun)
            elif not error and self._path_of(ino) == names:
                self.inos.discard(ino)
                return
            else:
                tried = names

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

    async def _wait_until(self, condition: Callable[[], bool]) -> None:
        with trio.move_on_after(TIMEOUT):
            while not condition():
                await self._changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()


def _link(items: Items, ino: int) -> Link | None:
    return next(links(items, ino), None)
