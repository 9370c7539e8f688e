"""Claims on devices, which prevent conflicting use of a device by the nodes, tools and kernel of one host.

A claim is a lock on the device file, so it is released when the processes that hold it exit.  An image file can also be
reached through loop devices, which have device files of their own.  A claim therefore also locks the corresponding byte
range of the image.

The tools of other filesystems, such as mkfs.ext4 and wipefs, respect only an exclusive open (O_EXCL).  Linux allows
just one of these per device, so all nodes on a host share it: a new node copies the descriptor from a running one.
"""

import errno
import os
import time
from collections.abc import Callable
from enum import Enum

from scoutfs.fencing.registration import HostIdentity, live_mounts
from scoutfs.host.paths import mounts_directory
from scoutfs.storage.system import SystemIO

_RETRIES = 10
_RETRY_DELAY = 0.03
"""Seconds between retries."""

_PROBE_TIMEOUT = 10.0
"""Seconds to wait for udev, which probes a device whenever a tool has written to it."""

_HOLDER_MARK = 1 << 62
"""Offset of a marker byte past the end of any device.

Nodes lock this byte to show that they hold the exclusive open.
"""

_BY_THE_KERNEL = "in use by the kernel of this host: mounted, swap, or part of another device"


class Sharing(Enum):
    """The extent to which other processes on this host may use a device while we have it open."""

    NONE = "no claim: for read-only access"
    SHARED = "shared with other user-space mounts only"
    IF_FREE = "like SHARED, but without a claim instead of a refusal: for read-only mounts without a cluster"
    EXCLUSIVE = "not shared: for tools that write to an unmounted volume; needs a device opened for writing"


class ClaimRefused(Exception):
    """Error for a device that is already in use.  The message names the user of the device."""


def claim(
    io: SystemIO, path: str, fd: int, sharing: Sharing, keep: Callable[[int], None], *, is_block_device: bool
) -> bool:
    """Claim the block device or file that is open as `fd`; raises ClaimRefused or OSError.

    Returns False if the claim is incomplete; a node must then call `hold` until it succeeds.

    keep: called with each additional descriptor that carries the claim, which lasts until all of them are closed
    """
    if sharing is Sharing.NONE:
        return True
    exclusive = sharing is Sharing.EXCLUSIVE
    user = "a live mount or another tool" if exclusive else "mkfs.scoutfs or another tool that changes it"
    by_another = f"is in use by {user} on this host"
    try:
        if exclusive and is_block_device:
            _wait_for_udev(io, path, fd)
        _retry(lambda: io.lock(fd, exclusive=exclusive))
        if is_block_device:
            return _claim_block_device(io, path, fd, exclusive, keep)
        _retry(lambda: io.lock_bytes(fd, 0, 0, exclusive=exclusive))
    except BlockingIOError as error:
        if sharing is Sharing.IF_FREE:
            return False
        raise ClaimRefused(by_another) from error
    except ClaimRefused:
        if sharing is Sharing.IF_FREE:
            return False
        raise
    if exclusive:
        for device in io.loop_devices_of(fd):
            if _is_busy(io, device):
                raise ClaimRefused(f"is the backing file of {device}, which is {_BY_THE_KERNEL}")
    return True


def hold(io: SystemIO, path: str, fd: int, keep: Callable[[int], None]) -> bool:
    """Open a block device exclusively, or share the exclusive open that another node on this host already has.

    Returns False if another node has the exclusive open but this process cannot copy the descriptor, for example
    because that node runs in another container.  Raises OSError, with EBUSY if the kernel or another program is using
    the device.
    """
    try:
        own = io.open(path, os.O_RDONLY | os.O_EXCL)
    except OSError as error:
        if error.errno != errno.EBUSY or not io.is_locked(fd, _HOLDER_MARK):
            raise
    else:
        keep(own)
        io.lock_bytes(own, _HOLDER_MARK, 1, exclusive=False)
        return True
    for mount in live_mounts(mounts_directory(), HostIdentity.current().boot_id):
        for process in mount.processes:
            for copy in io.copies(fd, process.pid):
                # An open file description does not conflict with its own lock.  So if `fd` sees the lock and the copy
                # does not, the copy is the holder.
                if io.is_locked(fd, _HOLDER_MARK) and not io.is_locked(copy, _HOLDER_MARK):
                    keep(copy)
                    return True
                io.close(copy)
    return False


def _wait_for_udev(io: SystemIO, path: str, fd: int) -> None:
    """Wait for udev to release its lock on a block device, and take the lock.

    Unlike our nodes and tools, udev locks a device without opening it exclusively.  The wait therefore ends early if
    the device turns out to be open exclusively.
    """
    deadline = time.monotonic() + _PROBE_TIMEOUT
    while time.monotonic() < deadline:
        try:
            return io.lock(fd, exclusive=True)
        except BlockingIOError:
            time.sleep(_RETRY_DELAY)
        try:
            io.close(io.open(path, os.O_RDONLY | os.O_EXCL))
        except OSError:
            break
    return None


def _claim_block_device(io: SystemIO, path: str, fd: int, exclusive: bool, keep: Callable[[int], None]) -> bool:
    """Open a block device exclusively, and lock its backing file if it is a loop device.

    Returns False if another node has the exclusive open and this process cannot share it; see `hold`.
    """
    held = True
    try:
        if exclusive:
            keep(_retry(lambda: io.open(path, os.O_RDONLY | os.O_EXCL)))
        else:
            held = _retry(lambda: hold(io, path, fd, keep))
    except OSError as error:
        if error.errno != errno.EBUSY:
            raise
        raise ClaimRefused(f"is {_BY_THE_KERNEL}, or opened exclusively by a program") from error
    backing = io.backing_file(fd, writable=exclusive)
    if backing is not None:
        keep(backing.fd)
        _retry(lambda: io.lock_bytes(backing.fd, backing.offset, backing.size, exclusive=exclusive))
    return held


def _is_busy(io: SystemIO, device: str) -> bool:
    """Return True if a block device is mounted or otherwise open exclusively; False if that cannot be checked."""
    try:
        io.close(_retry(lambda: io.open(device, os.O_RDONLY | os.O_EXCL)))
    except OSError as error:
        return error.errno == errno.EBUSY
    return False


def _retry[Result](operation: Callable[[], Result]) -> Result:
    """Retry an operation that can fail transiently while udev or another node is probing the device."""
    for _ in range(_RETRIES):
        try:
            return operation()
        except OSError as error:
            if error.errno not in (errno.EBUSY, errno.EAGAIN):
                raise
            time.sleep(_RETRY_DELAY)
    return operation()
