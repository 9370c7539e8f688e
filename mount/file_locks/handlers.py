"""FUSE requests for the locks of flock(2) and fcntl(2) (docs/design.md#file-locks).

The kernel keeps no record of these locks, and sends no unlock when a file is closed.  FLUSH names the process that
closes a descriptor, which ends its POSIX locks.  An owner that no FLUSH has named is an open file: its locks, of
flock(2) or OFD, end with the RELEASE of its handle.

The kernel derives the number of an owner from an address, and reuses it while that RELEASE is still on its way.
Handles are never reused.  So the handle is the owner of a flock(2), and an owner of fcntl(2) that appears with another
handle counts as the same only after the pending releases.
"""

from __future__ import annotations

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
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.file_locks.arguments import fcntl_of, moved_to, offset_from_eof
from scoutfs.mount.file_locks.releases import Releases
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.threads import has_ended
from scoutfs.mount.ioctl.caller import Callers
from scoutfs.mount.readwrite.lookup import FileLookup

_LK_OUT = struct.Struct("=QQII")
_OPS = {"getlk": Op.TEST, "setlk": Op.TRY, "setlkw": Op.WAIT}


class LockHandlers:
    """Handlers of lock requests.  They raise OSError or ScoutfsError."""

    def __init__(self, locks: FileLocks, releases: Releases, files: FileLookup, callers: Callers) -> None:
        self._locks, self._releases, self._files, self._callers = locks, releases, files, callers
        locks.wait_for_releases = releases.wait
        self._handles: dict[int, dict[Owner, int]] = {}
        """By inode, the owners that have requested a lock, and the last handle that each has used."""

    async def lock(
        self, fh: int, id: int, is_flock: bool, mode: int, start: int, end: int, pid: int, request: Request
    ) -> bytes:
        """Handle GETLK, SETLK or SETLKW; return a struct fuse_lk_out."""
        ino, op, owner = request.ino, _OPS[request.name], Owner(self._locks.rid, fh if is_flock else id, is_flock)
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
            self._handles.setdefault(ino, {})[owner] = fh
        found = await self._locks.request(op, lock, request.interruptible)
        if takes:
            # again: another thread may have closed the descriptor during the wait.  RELEASE follows the reply.
            self._handles.setdefault(ino, {})[owner] = fh
            # the lock is granted, whatever happens now
            with suppress(ScoutfsError, OSError, trio.Cancelled):
                await self._files.refresh_size(ino)
        is_nameless = op is Op.TEST and found.mode != UNLOCKED and (not found.pid or has_ended(found.pid))
        return _LK_OUT.pack(found.start, found.end, found.mode, _stand_in() if is_nameless else found.pid)

    def flush(self, ino: int, id: int, request: Request) -> None:
        """Release the POSIX locks of a process that closes a descriptor."""
        if ino in self._handles or self._locks.state.uses(ino):
            self._release(ino, Owner(self._locks.rid, id))

    def release(self, ino: int, fh: int) -> None:
        """Release the locks of an open file that is closed for the last time."""
        if ino in self._handles:
            for owner in [owner for owner, handle in self._handles[ino].items() if handle == fh]:
                self._release(ino, owner)

    async def _as_called(self, op: Op, lock: Lock, request: Request) -> Lock:
        """Return a lock of fcntl(2) with the arguments that the request lacks, if the result may depend on them."""
        has_size = self._files.kernel_has_size(lock.ino)
        if has_size and not (op is Op.WAIT and self._locks.state.may_wait(lock)):
            return lock
        call = await fcntl_of(request, self._callers)
        if not has_size and (offset := await offset_from_eof(call, request, self._callers)) is not None:
            lock = moved_to(lock, (await self._files.inode(lock.ino)).size + offset)
        return lock._replace(is_ofd=call.is_ofd)

    def _release(self, ino: int, owner: Owner) -> None:
        owners = self._handles.get(ino, {})
        owners.pop(owner, None)
        if not owners:
            self._handles.pop(ino, None)
        self._locks.release(ino, owner)


@cache
def _stand_in() -> int:
    """Return a PID for a holder that has none on this host: that of a zombie, on which kill(2) has no effect.

    `convert_fuse_file_lock` of Linux turns every number that is no PID into 0, the caller's own group for kill(2).
    """
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # if it is ignored, the kernel reaps the child
    return os.posix_spawn(sys.executable, [sys.executable, "-ISc", ""], {})
