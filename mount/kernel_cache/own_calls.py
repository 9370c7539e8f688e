"""System calls that the node makes on its own mount, where FUSE has no notification for the job.

Each call runs in a thread, and causes ordinary requests.  A handler recognizes these by the ID of the thread, with
`OwnCalls.of`.  The purposes, and the modules that keep their state:

SIZE_PROBE (`file_size`)
    Call: statx(2) of a private name in `.scoutfs`, after an empty chown(2) if the inode lock is wanted.
    Requests: GETATTR and GETXATTR of the root, LOOKUP, and SETATTR.  Locks: the file's inode lock during the SETATTR.
    Without a path to the mount: a READ that depends on a smaller size fails with EAGAIN.
WRITE_BACK (`bulk_write_back`)
    Call: sync_file_range(2) of a private name in `.scoutfs`.
    Requests: as above, then OPEN, WRITE and RELEASE.  Locks: those of the pages, one at a time.
    Without a path: the invalidation writes the pages one by one.
FORCED_LOOKUP (`forced_lookups`)
    Call: open(2) of a name in a directory, with O_PATH.
    Requests: GETATTR of the directory twice, then LOOKUP.  Locks: that directory's inode lock, shared, at the very end.
    Without a path: dentries get a short timeout, and a waiting request gets ESTALE.
MOVED_DIRECTORY (`moved_directories`)
    Call: open(2) of each directory on a path, with O_PATH.
    Requests: GETATTR and LOOKUP.  Locks: the inode lock of one parent, shared, and the rename mutex if it is free.
    Without a path: the dentry moves when a program looks up the new name.
DIRECTORY_MODE (`directory_modes`), BIRTH_TIME (`birth_times`), NEW_OWNER (`owners`)
    Call: statx(2) with AT_STATX_FORCE_SYNC of an inode that is opened by its file handle.
    Requests: GETATTR or STATX.  Locks: none.
    Without a path: the waiting request gets ESTALE, the attributes stay uncached, or the old owner stays until a stat.
DIRECTORY_GUARD (`directory_guard`)
    Call: flock(2) of a directory that is opened by its file handle.
    Requests: GETATTR, GETXATTR, OPENDIR and RELEASEDIR.  Locks: the directory's flock(2) lock, also between calls.
    Without a path: the node keeps the directory's token until the last close, and fails an open that gets none.
RETIREMENT (`session.retirement`)
    Call: statx(2) of a private name in `.scoutfs`.
    Requests: GETATTR of the root, LOOKUP.  Locks: none.
    Without a path: the node does not rejoin.
EVICTION (`pruning`)
    Call: lstat(2) of a removed directory, or a reconfiguration of the filesystem that changes no option.
    Requests: LOOKUP, WRITE, SYNCFS and FORGET.  Locks: that of the superblock during a reconfiguration.
    Without a path: the inodes stay cached, and their deletion waits.
"""

import enum
import math
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any, Protocol

import outcome
import trio

from scoutfs.host.scheduling import offload_watched
from scoutfs.host.workers import THREADS_MAX, Tier, offload, start_in_thread
from scoutfs.mount.fuse.protocol import Request, node_of
from scoutfs.mount.host.syscalls import Probed, Refreshed

_Ranges = Iterable[tuple[int, int]]


class OwnMount(Protocol):
    """Blocking system calls on the node's mount, see `scoutfs.mount.session.kernel_connection.KernelConnection`."""

    def probe_size(self, name: bytes, locks_inode: bool, end: Callable[[], object]) -> Probed | None: ...
    def start_write_back(self, name: bytes, ranges: _Ranges, end: Callable[[], object]) -> None: ...
    def look_up_in(self, caller: int, node: int, path: list[bytes], name: bytes, opened: Callable[[], None]) -> int: ...
    def can_force_lookups(self) -> bool: ...
    def walk(self, names: list[bytes]) -> int: ...
    def refresh_attributes(self, node: int) -> Refreshed | None: ...
    def open_directory(self, caller: int, node: int, path: list[bytes]) -> int | None: ...
    def flock(self, fd: int, operation: int) -> int: ...
    def close_directory(self, fd: int) -> None: ...
    def revalidate(self, ino: int) -> None: ...
    def drop_unused(self) -> None: ...


class Purpose(enum.Enum):
    """Reason for a call, see the module docstring."""

    NONE = enum.auto()
    """The caller is a program."""
    SIZE_PROBE = enum.auto()
    WRITE_BACK = enum.auto()
    FORCED_LOOKUP = enum.auto()
    MOVED_DIRECTORY = enum.auto()
    DIRECTORY_MODE = enum.auto()
    BIRTH_TIME = enum.auto()
    NEW_OWNER = enum.auto()
    DIRECTORY_GUARD = enum.auto()
    RETIREMENT = enum.auto()
    EVICTION = enum.auto()


@dataclass(frozen=True, slots=True)
class OwnCall:
    """Call of one thread.

    state: object of the module that has started the call, to which the handlers pass it back
    """

    purpose: Purpose
    state: Any = None

    @property
    def is_probe(self) -> bool:
        """True for a size probe, a bulk write-back or a guard.  Their requests must not wait for a cluster lock."""
        return self.purpose in (Purpose.SIZE_PROBE, Purpose.WRITE_BACK, Purpose.DIRECTORY_GUARD)


_PROGRAM = OwnCall(Purpose.NONE)


class OwnCalls:
    """Table of the threads that are calling the mount.  If a task is cancelled, its call continues."""

    def __init__(self, mount: OwnMount) -> None:
        self.mount = mount
        self._threads: dict[int, OwnCall] = {}
        self._walkers = trio.CapacityLimiter(THREADS_MAX)
        self._unlimited = trio.CapacityLimiter(math.inf)
        """Limiter without a thread limit, for calls that may block on a later call or on a user's program."""

    def of(self, request: Request) -> OwnCall:
        """Return the call that has caused a request.  Its purpose is `NONE` unless it is the node's own."""
        return self._threads.get(request.pid, _PROGRAM)

    @contextmanager
    def recorded(self, thread: int, call: OwnCall) -> Iterator[Callable[[], object]]:
        """Return a context in which the requests of a thread belong to `call`.  It yields a function to end that."""
        self._threads[thread] = call
        end = partial(self._threads.pop, thread, None)
        try:
            yield end
        finally:
            end()

    async def run[Result](
        self, call: OwnCall, function: Callable[[], Result], tier: Tier = Tier.REQUEST_CALL
    ) -> Result:
        """Run a function that calls `mount` in a thread, and return its result."""
        return await offload(self._recording(call, function), tier=tier)

    def start[Result](
        self, call: OwnCall, function: Callable[[int], Result], ended: Callable[[outcome.Outcome[Result]], object]
    ) -> None:
        """Start such a function with the ID of its thread.  Call `ended` with its outcome in the event loop."""
        start_in_thread(
            self._recording(call, lambda: function(threading.get_native_id())), ended, [], Tier.REQUEST_CALL
        )

    async def refresh_attributes(self, purpose: Purpose, ino: int, state: object = None) -> Refreshed | None:
        """Make the kernel request the attributes of an inode; return those that it has then, or None."""
        return await self.run(OwnCall(purpose, state), partial(self.mount.refresh_attributes, node_of(ino)))

    async def probe(self, state: object, locks_inode: bool, blocked: Callable[[], None]) -> Probed | None:
        """Probe the size that the kernel uses for a file.

        blocked: called once if the thread blocks on a lock in the kernel
        """

        def probe(thread: int) -> Probed | None:
            with self.recorded(thread, OwnCall(Purpose.SIZE_PROBE, state)) as end:
                return self.mount.probe_size(b"size-%d" % thread, locks_inode, end)

        return await offload_watched(probe, blocked, self._unlimited, Tier.REQUEST_CALL)

    async def walk(self, names: list[bytes], blocked: Callable[[], None]) -> int:
        """Look up a path of directories; return 0 or the error number.  For `blocked`, see `probe`."""
        walk = self._recording(OwnCall(Purpose.MOVED_DIRECTORY), partial(self.mount.walk, names))
        return await offload_watched(lambda _: walk(), blocked, self._walkers, Tier.REQUEST_CALL)

    async def start_write_back(self, state: object, ranges: _Ranges) -> None:
        """Start the write-back of (start, length) ranges of a file."""

        def start() -> None:
            thread = threading.get_native_id()
            with self.recorded(thread, OwnCall(Purpose.WRITE_BACK, state)) as end:
                self.mount.start_write_back(b"pages-%d" % thread, ranges, end)

        await offload(start, limiter=self._unlimited, tier=Tier.BACKGROUND_CALL)

    async def drop_directories(self, inos: Iterable[int]) -> None:
        """Drop the dentries of removed directories, and the negative dentries in them."""

        def drop() -> None:
            for ino in inos:
                self.mount.revalidate(node_of(ino))

        await self.run(OwnCall(Purpose.EVICTION), drop, Tier.BACKGROUND_CALL)

    async def drop_unused(self) -> None:
        """Drop all unused inodes of the mount with their pages; dirty ones are written back first."""
        await self.run(OwnCall(Purpose.EVICTION), self.mount.drop_unused, Tier.BACKGROUND_CALL)

    def _recording[Result](self, call: OwnCall, function: Callable[[], Result]) -> Callable[[], Result]:
        def run() -> Result:
            with self.recorded(threading.get_native_id(), call):
                return function()

        # `offload` limits the concurrent calls by this name, so that blocked calls hold up no other purpose.
        run.__qualname__ = call.purpose.name
        return run
