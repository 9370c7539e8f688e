"""The node's own flock(2) lock on a directory, which keeps the programs of this host from taking theirs."""

import errno
import fcntl
from collections.abc import Callable
from functools import partial

import outcome
import trio

from scoutfs.mount.fuse.protocol import node_of
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose

DESCRIPTORS_MAX = 8192
"""Maximum number of guards that have their directory open."""
THREADS_MAX = 256
"""Maximum number of guards that wait for a program's lock, each in a thread."""

_CALL = OwnCall(Purpose.DIRECTORY_GUARD)


class DirectoryGuards:
    """Source of guards, and the resources that they use.

    path_of: returns the names by which the kernel knows a directory
    """

    def __init__(self, own_calls: OwnCalls, path_of: Callable[[int], list[bytes]]) -> None:
        self.own_calls = own_calls
        self.path_of = path_of
        self.opened: set[DirectoryGuard] = set()
        self.queued: set[DirectoryGuard] = set()


class DirectoryGuard:
    """Guard of one directory, for one task at a time.  If that is cancelled, the next can continue.

    changed: called when `is_queued` has become false
    """

    def __init__(self, guards: DirectoryGuards, ino: int, changed: Callable[[], None]) -> None:
        self.is_held = False
        """True only if the lock is held.  After `queue`, it may be held although this is false."""
        self.caller = 0
        """A thread that uses the mount, and so leads to it even if it is covered or detached."""
        self._guards = guards
        self._mount = guards.own_calls.mount
        self._ino = ino
        self._changed = changed
        self._fd: int | None = None
        self._call_ended: trio.Event | None = None

    @property
    def is_open(self) -> bool:
        """True if the guard may have a descriptor."""
        return self in self._guards.opened

    @property
    def is_queued(self) -> bool:
        """True while a thread waits for the lock."""
        return self in self._guards.queued

    async def take(self) -> bool:
        """Take the lock without waiting.  Return False if a program holds one, or if the directory cannot be opened."""
        if not self.is_held and (self.is_open or len(self._guards.opened) < DESCRIPTORS_MAX):
            self._guards.opened.add(self)
            self.is_held = not await self._call(partial(self._take, self._guards.path_of(self._ino)))
        return self.is_held

    def queue(self) -> None:
        """Wait for the lock in the background, after `take` has failed.  Call `take` again once that has ended."""

        def ended(result: outcome.Outcome[int]) -> None:
            self._guards.queued.remove(self)
            self._changed()
            result.unwrap()

        if (fd := self._fd) is not None and not self.is_queued and len(self._guards.queued) < THREADS_MAX:
            self._guards.queued.add(self)
            self._guards.own_calls.start(_CALL, lambda thread: self._mount.flock(fd, fcntl.LOCK_EX), ended)

    async def release(self) -> None:
        """Release the lock, and keep the descriptor."""
        self.is_held = False
        if self.is_open:
            await self._call(self._release)

    async def close(self) -> None:
        """Release the lock and the descriptor, which keeps an unmounted filesystem alive."""
        assert not self.is_queued, "the thread would lock another file with the same descriptor"
        self.is_held = False
        await self._call(self._close)
        self._guards.opened.remove(self)

    async def _call(self, function: Callable[[], int]) -> int:
        """Return the result of a function that runs in a thread, after that of a cancelled call has returned."""
        if self._call_ended is not None:
            await self._call_ended.wait()
        call_ended = self._call_ended = trio.Event()
        results: list[outcome.Outcome[int]] = []

        def ended(result: outcome.Outcome[int]) -> None:
            results.append(result)
            call_ended.set()

        self._guards.own_calls.start(_CALL, lambda thread: function(), ended)
        await call_ended.wait()
        return results[0].unwrap()

    def _take(self, path: list[bytes]) -> int:
        if self._fd is None:
            self._fd = self._mount.open_directory(self.caller, node_of(self._ino), path)
        return errno.ENODEV if self._fd is None else self._mount.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def _release(self) -> int:
        return 0 if self._fd is None else self._mount.flock(self._fd, fcntl.LOCK_UN)

    def _close(self) -> int:
        if self._fd is not None:
            self._mount.close_directory(self._fd)
            self._fd = None
        return 0
