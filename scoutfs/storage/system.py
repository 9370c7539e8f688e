"""System calls on devices, behind one object that tests can replace."""

import contextlib
import errno
import fcntl
import os
import stat
import struct
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from scoutfs.format.checksum import Buffer
from scoutfs.host import linux
from scoutfs.storage.reservations.logical_units import logical_unit
from scoutfs.storage.reservations.reservation_rules import Unit

_BLKGETSIZE64 = 0x80081272
_BLKFLSBUF = 0x1261
_BLKROGET = 0x125E
_BLKDISCARD = 0x1277
_LOOP_GET_STATUS64 = 0x4C05
_LOOP_INFO = struct.Struct("=5Q 4I 64s 64s 32s 2Q")
_LOOP_MAJOR = 7
_FLOCK = struct.Struct("hhqqi4x")
_BLOCK_DEVICES = Path("/sys/block")


class BackingFile(NamedTuple):
    """A loop device's backing file: a new descriptor, and the mapped byte range.  Size 0 means up to EOF."""

    fd: int
    offset: int
    size: int


class SystemIO:
    """Thin wrappers around system calls, which raise OSError.

    All device access goes through an instance of this class, so a test can substitute one that fails the n-th call or
    records all writes.
    """

    def open(self, path: str, flags: int) -> int:
        """Open a file with O_CLOEXEC and return its descriptor."""
        return os.open(path, flags | os.O_CLOEXEC)

    def close(self, fd: int) -> None:
        """Close a descriptor."""
        os.close(fd)

    def stat(self, fd: int) -> os.stat_result:
        """Return the result of fstat(2)."""
        return os.fstat(fd)

    def size(self, fd: int) -> int:
        """Return the size of a block device or a regular file in bytes."""
        status = os.fstat(fd)
        if stat.S_ISBLK(status.st_mode):
            answer = fcntl.ioctl(fd, _BLKGETSIZE64, bytes(8))
            return int(struct.unpack("=Q", answer)[0])
        return status.st_size

    def next_data(self, fd: int, offset: int) -> tuple[int, int] | None:
        """Return the start and end of the first data range at or after `offset`, or None if only holes follow."""
        try:
            start = os.lseek(fd, offset, os.SEEK_DATA)
            return start, os.lseek(fd, start, os.SEEK_HOLE)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return None

    def is_read_only(self, fd: int) -> bool:
        """Return True if a block device refuses writes; it can still be opened for writing."""
        if not stat.S_ISBLK(os.fstat(fd).st_mode):
            return False
        return fcntl.ioctl(fd, _BLKROGET, bytes(4)) != bytes(4)

    def suits_aio(self, status: os.stat_result) -> bool:
        """Return True for a block device, and False for a regular file, whose filesystem may block io_submit(2)."""
        return stat.S_ISBLK(status.st_mode)

    def admit_write(self) -> Callable[[], None] | None:
        """Return the function to call when an asynchronous write has ended, or None if it must use `pwrite` instead.

        Never blocks.  A node with a reservation key replaces this method; see `NodeKey`.
        """
        return lambda: None

    def pread(self, fd: int, buffer: memoryview, offset: int) -> int:
        """Read into `buffer`; return the number of bytes read, which is 0 at EOF."""
        return os.preadv(fd, [buffer], offset)

    def pwrite(self, fd: int, buffer: memoryview, offset: int, *, durable: bool = False) -> int:
        """Write `buffer` and return the number of bytes written.  With `durable`, wait for stable storage."""
        return (linux.write_durably if durable else os.pwritev)(fd, [buffer], offset)

    def pwritev(self, fd: int, parts: Sequence[Buffer], offset: int, *, durable: bool = False) -> int:
        """Write the concatenated `parts` as `pwrite` does."""
        return (linux.write_durably if durable else os.pwritev)(fd, parts, offset)

    def discard(self, fd: int, offset: int, length: int) -> None:
        """Discard a range of a block device, or punch a hole in a regular file.  May fail with EOPNOTSUPP."""
        if stat.S_ISBLK(os.fstat(fd).st_mode):
            fcntl.ioctl(fd, _BLKDISCARD, struct.pack("=QQ", offset, length))
        else:
            linux.punch_hole(fd, offset, length)

    def flush(self, fd: int) -> None:
        """Flush all earlier writes to stable storage."""
        os.fdatasync(fd)

    def lock(self, fd: int, *, exclusive: bool) -> None:
        """Take an advisory lock on the open file without blocking; raises BlockingIOError if it is held already."""
        fcntl.flock(fd, (fcntl.LOCK_EX if exclusive else fcntl.LOCK_SH) | fcntl.LOCK_NB)

    def lock_bytes(self, fd: int, offset: int, size: int, *, exclusive: bool) -> None:
        """Lock a byte range of the open file like `lock`; size 0 means up to the end.

        An exclusive lock needs a file opened for writing.  Does nothing if the filesystem does not support range locks.
        """
        kind = fcntl.F_WRLCK if exclusive else fcntl.F_RDLCK
        try:
            fcntl.fcntl(fd, fcntl.F_OFD_SETLK, _FLOCK.pack(kind, os.SEEK_SET, offset, size, 0))
        except OSError as error:
            if error.errno == errno.EACCES:
                raise BlockingIOError(error.errno, error.strerror) from error
            if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                raise

    def is_locked(self, fd: int, offset: int) -> bool:
        """Return True if another open file description holds a lock on the byte at `offset`."""
        wanted = _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, offset, 1, 0)
        try:
            answer = fcntl.fcntl(fd, fcntl.F_OFD_GETLK, wanted)
        except OSError as error:
            if error.errno not in (errno.ENOLCK, errno.ENOSYS, errno.EOPNOTSUPP):
                raise
            return False
        return int(_FLOCK.unpack(answer)[0]) != fcntl.F_UNLCK

    def copies(self, fd: int, pid: int) -> Iterator[int]:
        """Yield a duplicate of each descriptor that process `pid` has open for the same block device as `fd`.

        Descriptors that this process lacks the permission to duplicate are skipped.

        A copy shares the open file description, with its locks and its exclusive access.  The caller closes it.
        """
        number = os.fstat(fd).st_rdev
        with contextlib.suppress(OSError):
            process = linux.pidfd_open(pid)
            try:
                for name in os.listdir(f"/proc/{pid}/fd"):
                    with contextlib.suppress(OSError):
                        status = os.stat(f"/proc/{pid}/fd/{name}")
                        if stat.S_ISBLK(status.st_mode) and status.st_rdev == number:
                            yield linux.pidfd_getfd(process, int(name))
            finally:
                os.close(process)

    def backing_file(self, fd: int, *, writable: bool) -> BackingFile | None:
        """Open a loop device's backing file.  Return None for other devices, or if the file cannot be opened."""
        number = os.fstat(fd).st_rdev
        if os.major(number) != _LOOP_MAJOR:
            return None
        try:
            info = _loop_info(fd)
            path = Path(f"/sys/dev/block/7:{os.minor(number)}/loop/backing_file").read_text().rstrip("\n")
            file = self.open(path, os.O_RDWR if writable else os.O_RDONLY)
        except OSError:
            return None
        found = os.fstat(file)
        if (found.st_dev, found.st_ino) != (info[0], info[1]):
            self.close(file)
            return None
        return BackingFile(file, info[3], info[4])

    def place(self, fd: int) -> tuple[str, int]:
        """Return a host-wide unique name for the storage underlying `fd`, and the byte offset of `fd` within it."""
        status = self.stat(fd)
        device = status.st_dev
        inode = status.st_ino
        number = status.st_rdev
        offset = 0
        if os.major(number) == _LOOP_MAJOR:
            device, inode, number, offset = _loop_info(fd)[:4]
        return (f"device {number}" if number else f"file {device} {inode}"), offset

    def loop_devices_of(self, fd: int) -> list[str]:
        """Return the paths of the loop devices that are attached to an open regular file."""
        wanted = os.fstat(fd)
        found = []
        for entry in sorted(_BLOCK_DEVICES.glob("loop*/loop")):
            path = f"/dev/{entry.parent.name}"
            try:
                device = self.open(path, os.O_RDONLY)
            except OSError:
                continue
            try:
                info = _loop_info(device)
                if (wanted.st_dev, wanted.st_ino) == (info[0], info[1]):
                    found.append(path)
            except OSError:
                continue
            finally:
                self.close(device)
        return found

    def logical_unit(self, fd: int, path: str) -> Unit:
        """Return the interface to the persistent reservations of the open device `path`; raises NoReservations."""
        return logical_unit(fd, path)

    def drop_cache(self, fd: int) -> None:
        """Invalidate the page cache of a block device or file."""
        if stat.S_ISBLK(os.fstat(fd).st_mode):
            fcntl.ioctl(fd, _BLKFLSBUF, 0)
        else:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)


def _loop_info(fd: int) -> tuple[int, ...]:
    """Return st_dev, st_ino and st_rdev of a loop device's backing file, followed by the offset and the size limit."""
    answer = fcntl.ioctl(fd, _LOOP_GET_STATUS64, bytes(_LOOP_INFO.size))
    return tuple(_LOOP_INFO.unpack(answer)[:5])
