"""FUSE requests for the locks of flock(2) and fcntl(2) (docs/decisions/file-locks.md).

The kernel keeps no record of these locks, and sends no unlock when a file is closed.  FLUSH names the process that
closes a descriptor, which ends its POSIX locks.  An owner that no FLUSH has named is an open file: its locks, of
flock(2) or OFD, end with the RELEASE of its handle.
"""

from __future__ import annotations

import errno
import os
import struct

import trio

from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.format.file_locks import UNLOCKED, Lock, Op, Owner
from scoutfs.mount.control.tree import FIRST_INO
from scoutfs.mount.fuse.protocol import Request

_LK_OUT = struct.Struct("=QQII")
_OPS = {"getlk": Op.TEST, "setlk": Op.TRY, "setlkw": Op.WAIT}


class LockHandlers:
    """Handlers of lock requests.  They raise OSError or ScoutfsError."""

    def __init__(self, locks: FileLocks) -> None:
        self._locks = locks
        self._handles: dict[int, dict[Owner, int]] = {}
        """By inode, the owners that have requested a lock, and the last handle that each has used."""

    async def lock(
        self, fh: int, id: int, is_flock: bool, mode: int, start: int, end: int, pid: int, request: Request
    ) -> bytes:
        """Handle GETLK, SETLK or SETLKW; return a struct fuse_lk_out."""
        ino, op, owner = request.ino, _OPS[request.name], Owner(self._locks.rid, id, is_flock)
        if ino >= FIRST_INO:
            raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))
        if op is Op.WAIT:
            request.interruptible = trio.CancelScope()
        try:
            lock = Lock(ino, owner, mode, start, end, pid, request.uid)
            found = await self._locks.request(op, lock, request.interruptible)
        finally:
            # not earlier: another thread may close the descriptor during the wait.  RELEASE follows the reply.
            if op is not Op.TEST and mode != UNLOCKED:
                self._handles.setdefault(ino, {})[owner] = fh
        return _LK_OUT.pack(found.start, found.end, found.mode, found.pid)

    def flush(self, ino: int, id: int, request: Request) -> None:
        """Release the POSIX locks of a process that closes a descriptor."""
        if ino in self._handles or self._locks.state.uses(ino):
            self._release(ino, Owner(self._locks.rid, id))

    def release(self, ino: int, fh: int) -> None:
        """Release the locks of an open file that is closed for the last time."""
        if ino in self._handles:
            for owner in [owner for owner, handle in self._handles[ino].items() if handle == fh]:
                self._release(ino, owner)

    def _release(self, ino: int, owner: Owner) -> None:
        owners = self._handles.get(ino, {})
        owners.pop(owner, None)
        if not owners:
            self._handles.pop(ino, None)
        self._locks.release(ino, owner)
