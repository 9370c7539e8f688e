"""Handlers of the FUSE requests for flock(2) and fcntl(2) locks (docs/internals/design.md#file-locks).

The kernel keeps no record of these locks, and sends no unlock when a file is closed.  FLUSH identifies the process that
closes a descriptor, which releases its POSIX locks.  An owner that never appears in a FLUSH is an open file
description.  Its flock(2) and OFD locks end with the RELEASE of its handle.

The kernel derives an owner's ID from an address, and may reuse it while that RELEASE is still in flight.  Handles are
never reused, so the node uses the handle as the owner of a flock(2) lock.  When an fcntl(2) owner appears with a
different handle, the node first processes the pending releases, in case it is really a new owner.
"""

import errno
import os
import signal
import struct
import sys
from contextlib import suppress
from functools import cache

import trio

from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.errors import ScoutfsError
from scoutfs.format.file_locks import UNLOCKED, Lock, Op, Owner
from scoutfs.host.event_loop import next_turn
from scoutfs.mount.callers.threads import has_ended
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.file_locks.arguments import fcntl_of, moved_to, offset_from_eof
from scoutfs.mount.file_locks.directories import DirectoryLocks
from scoutfs.mount.file_locks.releases import Releases
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.handlers.lookup import FileLookup
from scoutfs.mount.ioctl.caller import Callers

_LK_OUT = struct.Struct("=QQII")
_OPS = {"getlk": Op.TEST, "setlk": Op.TRY, "setlkw": Op.WAIT}


class LockHandlers:
    """Handlers of lock requests.  They raise OSError or ScoutfsError."""

    def __init__(self, locks: FileLocks, releases: Releases, files: FileLookup, callers: Callers) -> None:
        self._locks = locks
        self._releases = releases
        self._files = files
        self._callers = callers
        self.directories = DirectoryLocks(locks, files.directory_guards)
        self._handles: dict[int, dict[Owner, int]] = {}
        """{inode number: {owner: handle}} for the owners that have requested a lock, with the handle last used."""
        self._owners: dict[int, set[Owner]] = {}
        """The same owners by handle.  When a process exits, all its RELEASE requests queue ahead of other users."""

    async def lock(
        self, fh: int, id: int, is_flock: bool, mode: int, start: int, end: int, pid: int, request: Request
    ) -> bytes:
        """Handle GETLK, SETLK or SETLKW, and return an encoded struct fuse_lk_out."""
        ino = request.ino
        op = _OPS[request.name]
        owner = Owner(self._locks.rid, fh if is_flock else id, is_flock)
        if ino >= FIRST_INO:
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        if op is Op.WAIT:
            request.interruptible = trio.CancelScope()
        lock = Lock(ino, owner, mode, start, end, pid, request.uid)
        if not is_flock:
            lock = await self._as_called(op, lock, request)
        has_new_handle = self._handles.get(ino, {}).get(owner, fh) != fh
        if has_new_handle or (op is not Op.WAIT and any(self._locks.state.table.conflicts(lock))):
            await self._releases.wait(ino)
        takes = op is not Op.TEST and mode != UNLOCKED
        if takes:
            self._record(ino, owner, fh)
        found = await self._locks.request(op, lock, request.interruptible)
        if takes:
            # Record it again: another thread may have closed the descriptor during the wait, and its FLUSH removed the
            # entry.  The RELEASE that follows this reply must still find the lock.
            self._record(ino, owner, fh)
            # The lock is already granted, so no error from here on may fail the request.
            with suppress(ScoutfsError, OSError, trio.Cancelled):
                await self._files.refresh_size(ino)
        pid = found.pid
        if op is Op.TEST and found.mode != UNLOCKED and (not pid or has_ended(pid)):
            pid = _stand_in()
        return _LK_OUT.pack(found.start, found.end, found.mode, pid)

    def flush(self, ino: int, id: int, request: Request) -> None:
        """Release the POSIX locks that a process holds on a file, because it is closing a descriptor."""
        if ino in self._handles or self._locks.state.uses(ino):
            self._release(ino, Owner(self._locks.rid, id))

    def release(self, ino: int, fh: int) -> None:
        """Release the locks that belong to an open file description, after its last close."""
        for owner in self._owners.pop(fh, ()):
            self._release(ino, owner)

    async def wait_for_releases(self, ino: int) -> None:
        """See `FileLocks`."""
        await self._releases.wait(ino)
        await self.directories.asked(ino)

    async def _as_called(self, op: Op, lock: Lock, request: Request) -> Lock:
        """Complete an fcntl(2) lock with the arguments that FUSE omits, if they could affect the result."""
        has_size = self._files.kernel_has_size(lock.ino)
        if has_size and not (op is Op.WAIT and self._locks.state.may_wait(lock)):
            return lock
        call = await fcntl_of(request, self._callers)
        if not has_size:
            offset = await offset_from_eof(call, request, self._callers)
            if offset is not None:
                inode = await self._files.inode(lock.ino)
                lock = moved_to(lock, inode.size + offset)
        await next_turn()  # the search for a deadlock can take milliseconds for each of a thousand threads
        return lock._replace(is_ofd=call.is_ofd)

    def _record(self, ino: int, owner: Owner, fh: int) -> None:
        owners = self._handles.setdefault(ino, {})
        if owners.get(owner) != fh:
            self._owners.get(owners.get(owner, 0), set()).discard(owner)
            self._owners.setdefault(fh, set()).add(owner)
            owners[owner] = fh

    def _release(self, ino: int, owner: Owner) -> None:
        owners = self._handles.get(ino, {})
        self._owners.get(owners.pop(owner, 0), set()).discard(owner)
        if not owners:
            self._handles.pop(ino, None)
        self._locks.release(ino, owner)


@cache
def _stand_in() -> int:
    """Return a placeholder PID to report for a lock holder that has no PID on this host.

    The placeholder process is a zombie, so signaling it is harmless.  Linux (`convert_fuse_file_lock`) turns any number
    that is not a local PID into 0.  A program that passed that to kill(2) would signal its own process group.
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if SIGCHLD were ignored, the kernel would reap the child
    return os.posix_spawn(sys.executable, [sys.executable, "-ISc", ""], {})
