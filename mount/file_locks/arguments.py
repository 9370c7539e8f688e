"""Arguments of fcntl(2) that FUSE does not pass on, read from the thread that waits in the call.

`fuse_lk_fill` of Linux sends the same request for a POSIX and an OFD lock.  `flock_to_posix_lock` resolves SEEK_END
before that, with the size that the kernel has cached.  A thread that cannot be seen gets a POSIX lock on that range.
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
from typing import NamedTuple

from scoutfs.errors import ScoutfsError
from scoutfs.format.file_locks import OFFSET_MAX, Lock
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.host.threads import system_call
from scoutfs.mount.ioctl.caller import Callers

_FLOCK = struct.Struct("hhqq")
"""Type, whence, start and length in a struct flock."""
_OFD_COMMANDS = fcntl.F_OFD_GETLK, fcntl.F_OFD_SETLK, fcntl.F_OFD_SETLKW


class Fcntl(NamedTuple):
    """Call of fcntl(2); `address` is that of its struct flock, or 0 if it cannot be read."""

    is_ofd: bool = False
    address: int = 0


async def fcntl_of(request: Request, callers: Callers) -> Fcntl:
    """Return the call that has sent a lock request."""
    fields = (await system_call(request.pid)).split() if callers.has_proc else []
    if len(fields) <= 3:
        return Fcntl()
    command, address, stack = (int(fields[at], 16) for at in (2, 3, -2))
    # a 32-bit program has another struct flock
    return Fcntl(command & 0xFFFFFFFF in _OFD_COMMANDS, address if stack >> 32 else 0)


async def offset_from_eof(call: Fcntl, request: Request, callers: Callers) -> int | None:
    """Return the first byte of the range relative to EOF; None unless the call is known to use SEEK_END."""
    if not call.address:
        return None
    try:
        async with callers.calling(request) as thread:
            _, whence, start, length = _FLOCK.unpack(await thread.read(call.address, _FLOCK.size))
    except (OSError, ScoutfsError):
        return None
    return start + min(length, 0) if whence == os.SEEK_END else None


def moved_to(lock: Lock, start: int) -> Lock:
    """Return a lock of the same length at another offset.  Raises OSError as fcntl(2) does for such a range."""
    end = OFFSET_MAX if lock.end == OFFSET_MAX else start + lock.end - lock.start
    if not 0 <= start <= end <= OFFSET_MAX:
        number = errno.EINVAL if start < 0 else errno.EOVERFLOW
        raise OSError(number, os.strerror(number))
    return lock._replace(start=start, end=end)
