"""Arguments of fcntl(2) that FUSE does not pass on, recovered from the calling thread (kernel-caches §2).

Linux sends the same request for a POSIX lock and an OFD lock (`fuse_lk_fill`).  It also resolves SEEK_END beforehand,
using its cached size (`flock_to_posix_lock`).  If the thread is not visible in /proc, the request is treated as a POSIX
lock on the range that the kernel computed.
"""

import errno
import os
import struct

from scoutfs.errors import ScoutfsError
from scoutfs.format.file_locks import OFFSET_MAX, Lock
from scoutfs.mount.callers.threads import Fcntl, fcntl_arguments, system_call
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.ioctl.caller import Callers

_FLOCK = struct.Struct("hhqq")
"""Layout of the type, whence, start and length fields of a struct flock."""


async def fcntl_of(request: Request, callers: Callers) -> Fcntl:
    """Return the fcntl(2) call that sent a lock request, or the defaults if /proc does not show it."""
    return fcntl_arguments(await system_call(request.pid)) if callers.has_proc else Fcntl()


async def offset_from_eof(call: Fcntl, request: Request, callers: Callers) -> int | None:
    """Return the start of the requested range relative to EOF, or None unless the call is known to use SEEK_END."""
    if not call.address:
        return None
    try:
        async with callers.calling(request) as thread:
            _, whence, start, length = _FLOCK.unpack(await thread.read(call.address, _FLOCK.size))
    except OSError, ScoutfsError:
        return None
    return start + min(length, 0) if whence == os.SEEK_END else None


def moved_to(lock: Lock, start: int) -> Lock:
    """Return `lock` shifted to begin at `start`.  Raises OSError (EINVAL or EOVERFLOW) for an invalid range."""
    end = OFFSET_MAX if lock.end == OFFSET_MAX else start + lock.end - lock.start
    if not 0 <= start <= end <= OFFSET_MAX:
        number = errno.EINVAL if start < 0 else errno.EOVERFLOW
        raise OSError(number, os.strerror(number))
    return lock._replace(start=start, end=end)
