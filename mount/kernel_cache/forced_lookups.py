"""Forced lookups, which make Linux drop wrong dentries without the inode lock of their directory (kernel-caches §5).

A thread of the node opens the name, and gets ESTALE for the GETATTR of its permission check.  Linux then repeats the
walk with LOOKUP_REVAL, which ignores timeouts: it drops a negative dentry, and sends a LOOKUP for a positive one.  Only
after it has dropped a dentry does it take the inode lock, to look the name up anew.  The thread may stay blocked there,
but its work is done.
"""

import errno
import math
import os
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial

import outcome
import trio

from scoutfs.host.scheduling import is_blocked, is_blocked_in_lookup
from scoutfs.mount.fuse.protocol import node_of
from scoutfs.mount.kernel_cache.own_calls import OwnCall, OwnCalls, Purpose

THREADS_MAX = 1024
"""Maximum number of unfinished lookups.  Each has a thread."""
AT_ONCE = 16
"""Number of lookups that are started together."""
POLL_MIN, POLL_MAX = 0.001, 0.1
"""Range of the seconds between two checks of a thread."""
START_TIMEOUT = 10.0
"""Seconds within which a thread must have reached the directory."""
BLOCKED_TIMEOUT = 1.0
"""Seconds after which an uninterruptible sleep counts as the wait for the inode lock, if /proc does not name it."""


@dataclass(slots=True)
class _Lookup:
    """One forced lookup.

    thread: ID of its thread, once that has opened the directory
    checks: number of GETATTR requests for the directory since then
    error: 0 or the error number, once the thread has finished
    """

    caller: int
    dir_ino: int
    name: bytes
    thread: int = 0
    checks: int = 0
    error: int | None = None


class ForcedLookups:
    """Threads that force lookups.  Use it from a single event loop."""

    def __init__(self, own_calls: OwnCalls) -> None:
        self._own_calls = own_calls
        self._unfinished = 0

    def before_getattr(self, lookup: _Lookup, ino: int) -> None:
        """Count a GETATTR of a forced lookup.  Raises OSError (ESTALE) for the first check of its directory."""
        if lookup.thread and ino == lookup.dir_ino:
            lookup.checks += 1
            if lookup.checks == 1:
                raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))

    async def force(self, caller: int, dir_ino: int, path: list[bytes], names: Sequence[bytes]) -> bool:
        """Force the lookups of names in a directory that has no valid attributes.  Return False if that has failed.

        caller: thread that is waiting for this
        path: names by which the kernel knows the directory, for a node that may not use file handles
        """
        for at in range(0, len(names), AT_ONCE):
            if self._unfinished + len(names) - at > THREADS_MAX:
                return False
            lookups = [_Lookup(caller, dir_ino, name) for name in names[at : at + AT_ONCE]]
            for lookup in lookups:
                call = OwnCall(Purpose.FORCED_LOOKUP, lookup)
                self._own_calls.start(call, partial(self._run, lookup, path), partial(self._ended, lookup))
                self._unfinished += 1
            for lookup in lookups:
                if not await _succeeds(lookup):
                    return False
        return True

    def _run(self, lookup: _Lookup, path: list[bytes], thread: int) -> int:
        def opened() -> None:
            lookup.thread = thread

        return self._own_calls.mount.look_up_in(lookup.caller, node_of(lookup.dir_ino), path, lookup.name, opened)

    def _ended(self, lookup: _Lookup, result: outcome.Outcome[int]) -> None:
        self._unfinished -= 1
        lookup.error = result.unwrap()


async def _succeeds(lookup: _Lookup) -> bool:
    """Wait until Linux has revalidated or dropped the dentry.  Return False if the thread has not got that far."""
    begun = trio.current_time()
    blocked_since = math.inf
    while lookup.error is None:
        now = trio.current_time()
        if not lookup.checks and now - begun > START_TIMEOUT:
            return False
        if lookup.checks > 1 and is_blocked(lookup.thread):
            blocked_since = min(blocked_since, now)
            if is_blocked_in_lookup(lookup.thread) or now - blocked_since > BLOCKED_TIMEOUT:
                return True
        else:
            blocked_since = math.inf
        await sleep_between_checks(begun)
    return lookup.checks > 1 and lookup.error in (0, errno.ENOENT)


async def sleep_between_checks(begun: float) -> None:
    """Sleep until the next check of a thread that has been awaited since the time `begun`.  The pauses grow."""
    await trio.sleep(max(POLL_MIN, min((trio.current_time() - begun) / 10, POLL_MAX)))
