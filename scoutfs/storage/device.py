"""Direct I/O to block devices and image files."""

import contextlib
import ctypes
import errno
import mmap
import os
import stat
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from threading import get_ident
from typing import Self

from scoutfs.errors import ScoutfsError
from scoutfs.format.checksum import Buffer
from scoutfs.storage.claims import ClaimRefused, Sharing, claim, hold
from scoutfs.storage.health import Health
from scoutfs.storage.lease import Lease
from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.reservations.reservation_rules import ReservationError, Unit, Visitor
from scoutfs.storage.system import SystemIO

HUGE_PAGE = 2 << 20
"""Size in bytes of a transparent huge page, on hosts with pages of 4 KiB."""
SCATTERED_MAX = 64 << 10
"""Maximum size in bytes of a buffer that uses ordinary pages.  It is large enough for one metadata block."""
ALIGNMENT = 4096
"""Required alignment in bytes for the offset and length of all I/O.  It satisfies O_DIRECT on any device."""

_REMOVED = "the device is gone (as after an iSCSI logout; it has to be mounted again)"


class DeviceError(ScoutfsError):
    """An operation on a device failed.  The message names the device, the operation, the offset and the reason."""

    def __init__(self, path: str, text: str, errno: int) -> None:
        self.path = path
        super().__init__(f"{path}: {text}", errno)


RESCAN = "if the device has grown, make this host see its new size: rescan it, or run 'losetup -c LOOP-DEVICE'"
"""Advice for error messages about a device that is smaller than its volume."""


class DeviceTooSmall(DeviceError):
    """The volume has grown, but this host still sees the old size of a device.  This is not corruption."""

    def __init__(self, device: Device, needed: int) -> None:
        super().__init__(device.path, f"has {device.size} bytes, the volume needs {needed}: {RESCAN}", errno.EIO)


class VolumeSizes:
    """Source of a volume's current size, consulted when a block number seems too large because the volume has grown.

    This base class serves a device that is not part of a volume, and returns 0.  `Volume` overrides the methods to
    reread the superblock.  They then raise VolumeError, DeviceError, or DeviceTooSmall if this host sees fewer blocks.
    """

    def read_meta_blocks(self) -> int:
        """Return the current number of 64 KiB metadata blocks."""
        return 0

    def read_data_blocks(self) -> int:
        """Return the current number of 4 KiB data blocks."""
        return 0


class Device:
    """An open block device or regular file, or a byte range (a "part") of one.  Thread-safe.

    Reads and writes bypass the page cache (O_DIRECT), because other hosts write to the same device.  They are buffered
    only for an image file on a filesystem without O_DIRECT.  Offsets are relative to the start of the part.
    """

    sizes = VolumeSizes()
    """Source of the volume's current size.  A `Volume` sets this on its metadata device."""

    def __init__(self, file: _OpenFile, start: int, size: int | None, lease: Lease | None = None) -> None:
        self._file = file
        self.lease = lease
        self.path = file.path
        self.health = file.health
        self.start = start
        self._size = size

    @classmethod
    def open(
        cls,
        path: str | os.PathLike[str],
        *,
        writable: bool = False,
        start: int = 0,
        size: int | None = None,
        sharing: Sharing = Sharing.NONE,
        io: SystemIO | None = None,
    ) -> Device:
        """Open `path`; raises DeviceError, with errno EBUSY if the claim is refused.

        start: first byte of the part
        size: size of the part in bytes, None for everything up to the end
        sharing: the kind of claim to place on the device
        """
        file = _OpenFile(os.fspath(path), writable, sharing, io or SystemIO())
        try:
            return cls(file, 0, None).part(start, size)
        except DeviceError:
            file.close()
            raise

    @property
    def size(self) -> int:
        """Size in bytes.  Without a fixed size, it grows with the device or file.  Raises DeviceError."""
        return self._file.size - self.start if self._size is None else self._size

    @property
    def known_size(self) -> int:
        """The last value of `size`, which takes no system call."""
        return self._file.known_size - self.start if self._size is None else self._size

    @property
    def is_block_device(self) -> bool:
        """True for a block device, False for a regular file."""
        return stat.S_ISBLK(self._file.status.st_mode)

    @property
    def is_read_only(self) -> bool:
        """True for a block device that refuses writes, even if it was opened for writing.  Raises DeviceError."""
        return self._file.is_read_only()

    @property
    def is_direct(self) -> bool:
        """True while reads and writes bypass the page cache."""
        return self._file.direct

    @property
    def aio_descriptor(self) -> int | None:
        """Descriptor for asynchronous I/O; None if submitting to it could block."""
        return self._file._fd if self.is_direct and self.io.suits_aio(self._file.status) else None

    @property
    def major_minor(self) -> tuple[int, int]:
        """Major and minor number of the block device, or of the device that holds a regular file."""
        number = self._file.status.st_rdev if self.is_block_device else self._file.status.st_dev
        return os.major(number), os.minor(number)

    @property
    def descriptors(self) -> tuple[int, ...]:
        """Open file descriptors, which a forked child must keep open when it closes all others."""
        return tuple(self._file.descriptors)

    @property
    def place(self) -> str:
        """Host-wide unique name of the underlying storage, shared by a file and its loop devices.

        Raises DeviceError.
        """
        name, offset = self._file.place()
        return f"{name} at {offset + self.start}"

    def shares_storage_with(self, other: Device) -> bool:
        """Return True if both devices are one file or block device, or loop devices over it.  Raises DeviceError."""
        return self._file.place()[0] == other._file.place()[0]

    def is_same_as(self, other: Device) -> bool:
        """Return True if `other` is the same block device or file as this device, even under a different path."""
        mine = self._file.status
        others = other._file.status
        if self.is_block_device != other.is_block_device:
            return False
        if self.is_block_device:
            return mine.st_rdev == others.st_rdev
        return (mine.st_dev, mine.st_ino) == (others.st_dev, others.st_ino)

    def part(self, start: int, size: int | None = None) -> Device:
        """Return a view of `size` bytes at `start`, by default up to the end.  Raises DeviceError if out of range.

        The view shares this device's open file, so closing either one closes both.
        """
        if start < 0 or (size or 0) < 0 or not self.reaches(start + (size or 0)):
            raise DeviceError(
                self.path, f"has {self.size} bytes, too few for a part of {size or 0} bytes at {start}", errno.EINVAL
            )
        if size is None and self._size is not None:
            size = self._size - start
        return Device(self._file, self.start + start, size, self.lease)

    def under(self, lease: Lease) -> Device:
        """Return a view of this device that does I/O only under `lease`.  The view shares the open file.

        Reads, writes, discards and flushes block while the lease is not valid.  They raise DeviceError if the lease is
        terminated (EIO), or if the task that is waiting for the calling thread is cancelled (EINTR).
        """
        return Device(self._file, self.start, self._size, lease)

    def read(self, offset: int, length: int) -> bytes:
        """Read exactly `length` bytes at `offset`.  Both must be multiples of `ALIGNMENT`.  Raises DeviceError."""
        self._check("reading", offset, length)
        return self._file.read(self.start + offset, length, self.lease)

    def read_into(self, offset: int, buffer: memoryview) -> None:
        """Read into `buffer` from `offset` until it is full; raises DeviceError.

        The length and `offset` must be multiples of `ALIGNMENT`.  The read needs no copy if the buffer comes from
        `AlignedBuffers` or from another mmap, in which case its address must be aligned too.
        """
        self._check("reading", offset, len(buffer))
        if isinstance(buffer.obj, mmap.mmap):
            self._file.read_into(self.start + offset, buffer, self.lease)
        else:
            # O_DIRECT fails with EINVAL on unaligned memory, which we would mistake for a lack of O_DIRECT support.
            buffer[:] = self._file.read(self.start + offset, len(buffer), self.lease)

    def blocks_with_data(self, block_size: int, first: int = 0, end: int | None = None) -> Iterator[int]:
        """Yield the block numbers in the range [first, end), skipping the holes of an image file."""
        blocks = self.size // block_size
        end = blocks if end is None else min(end, blocks)
        while first < end:
            found = self._file.next_data(self.start + first * block_size)
            if found is None:
                break
            data_start, data_end = found
            start = max(first, (data_start - self.start) // block_size)
            end_rounded_up = -((self.start - data_end) // block_size)
            first = max(start + 1, end_rounded_up)
            yield from range(start, min(first, end))

    def write(self, offset: int, *parts: Buffer, durable: bool = False) -> None:
        """Write the concatenated `parts` at `offset`; raises DeviceError.

        `offset` and the total length must be multiples of `ALIGNMENT`.  If all parts are read-only views of aligned
        memory, they are written without a copy.

        durable: return only when the data is on stable storage; without it, the caller must call `flush`
        """
        length = sum(map(len, parts))
        self._check("writing", offset, length)
        self._file.write(self.start + offset, parts, length, durable, self.lease)

    def discard(self, offset: int, length: int) -> None:
        """Discard a byte range, leaving its contents undefined.  The range must be aligned as for `read`.

        Raises DeviceError, with EOPNOTSUPP if the device, or the filesystem that holds the image, cannot discard.
        """
        self._check("discarding", offset, length)
        self._file.discard(self.start + offset, length, self.lease)

    def flush(self, *, since: int | None = None) -> None:
        """Flush all earlier writes to stable storage.  If this raises DeviceError, any of them may be lost.

        since: passed to `check_flushes`; required if other threads also flush the device
        """
        self._file.flush(self.lease)
        if since is not None:
            self.check_flushes(since=since)

    def check_flushes(self, *, since: int) -> None:
        """Raise DeviceError if `health.failed_flushes` has increased from its earlier value `since`."""
        if self.health.failed_flushes != since:
            raise DeviceError(self.path, "flushing: an earlier flush has failed, and may have lost writes", errno.EIO)

    def drop_cache(self) -> None:
        """Invalidate the device's page cache, so that other programs on this host read current data.

        Does nothing if the process lacks the privilege.  Raises DeviceError.
        """
        self._file.drop_cache()

    @property
    def is_held(self) -> bool:
        """True if the device is protected from the tools of other filesystems.  If not, a node must call `hold`."""
        return self._file.is_held

    def hold(self) -> None:
        """Try to obtain the exclusive open that the nodes on this host share; `is_held` shows the result."""
        self._file.hold()

    def logical_unit(self) -> Unit:
        """Return the interface to the persistent reservations of the whole device; raises NoReservations."""
        return self._file.logical_unit()

    @property
    def visitor(self) -> Visitor | None:
        """Temporary reservation key that an offline tool registers on a SCSI or NVMe device; None if there is none.

        The key is unregistered when the device is closed.
        """
        return self._file.visitor

    @property
    def io(self) -> SystemIO:
        """The system call interface of the open file, shared by all views of the device."""
        return self._file._io

    @io.setter
    def io(self, io: SystemIO) -> None:
        self._file._io = io

    def close(self) -> None:
        """Close the device and release its claim; idempotent."""
        self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _check(self, doing: str, offset: int, length: int) -> None:
        what = f"{doing} {length} bytes at {self.start + offset}"
        if offset % ALIGNMENT or length % ALIGNMENT:
            raise DeviceError(self.path, f"{what}: not a multiple of {ALIGNMENT}", errno.EINVAL)
        if offset < 0 or length < 0 or not self.reaches(offset + length):
            end = self.start + self.size
            raise DeviceError(self.path, f"{what}: beyond the end at {end}, the device is too small", errno.EINVAL)

    def reaches(self, end: int) -> bool:
        """Return True if the device has at least `end` bytes.  Raises DeviceError."""
        if self._size is not None:
            return end <= self._size
        return self.start + end <= self._file.known_size or end <= self.size


class _OpenFile:
    """An open descriptor with its buffers and claims.  Offsets are relative to the start of the whole device."""

    def __init__(self, path: str, writable: bool, sharing: Sharing, io: SystemIO) -> None:
        self.path = path
        self.direct = False
        self.health = Health()
        self._io = io
        self._flags = os.O_RDWR if writable else os.O_RDONLY
        self._buffers = AlignedBuffers()
        self.descriptors: list[int] = []
        self.visitor: Visitor | None = None
        self.known_size = 0
        self._fd = -1
        try:
            self._fd = self._open_direct()
            self.status = io.stat(self._fd)
            mode = self.status.st_mode
            if stat.S_ISDIR(mode):
                raise DeviceError(path, "is a directory: give a device or an image file", errno.ENOTBLK)
            if not stat.S_ISBLK(mode) and not stat.S_ISREG(mode):
                raise DeviceError(path, "is neither a block device nor a regular file", errno.ENOTBLK)
            is_block_device = stat.S_ISBLK(mode)
            claimed = claim(io, path, self._fd, sharing, self.descriptors.append, is_block_device=is_block_device)
            self.is_held = claimed or not is_block_device
            self.known_size = io.size(self._fd)
            if sharing is Sharing.EXCLUSIVE:
                # A failure can be ignored here: if the device requires a key, the first write reports it.
                with contextlib.suppress(NoReservations, ReservationError):
                    self.visitor = Visitor(int.from_bytes(os.urandom(8)) or 1, self.logical_unit())
                    self.visitor.enter()
        except ClaimRefused as error:
            self.close()
            raise DeviceError(path, str(error), errno.EBUSY) from error
        except OSError as error:
            self.close()
            raise DeviceError(path, f"opening: {self._reason(error)}", error.errno or errno.EIO) from error
        except DeviceError:
            self.close()
            raise

    @property
    def size(self) -> int:
        """Current size in bytes.  It never decreases, because a failed device may report the size 0."""
        if self.descriptors:
            try:
                self.known_size = max(self.known_size, self._io.size(self._fd))
            except OSError as error:
                text = f"reading its size: {self._reason(error)}"
                raise DeviceError(self.path, text, error.errno or errno.EIO) from error
        return self.known_size

    def is_read_only(self) -> bool:
        try:
            return self._io.is_read_only(self._fd)
        except OSError as error:
            text = f"checking if it is read-only: {self._reason(error)}"
            raise DeviceError(self.path, text, error.errno or errno.EIO) from error

    def next_data(self, offset: int) -> tuple[int, int] | None:
        try:
            return self._io.next_data(self._fd, offset)
        except OSError:
            # Block devices do not report holes.
            return offset, self.size

    def place(self) -> tuple[str, int]:
        try:
            return self._io.place(self._fd)
        except OSError as error:
            raise DeviceError(self.path, f"looking it up: {self._reason(error)}", error.errno or errno.EIO) from error

    def _open(self, flags: int) -> int:
        fd = self._io.open(self.path, flags)
        self.descriptors.append(fd)
        return fd

    def _open_direct(self) -> int:
        """Open with O_DIRECT if the file supports it.

        O_NONBLOCK prevents the open from blocking if the path is a FIFO.
        """
        flags = self._flags | os.O_NONBLOCK
        try:
            fd = self._open(flags | os.O_DIRECT)
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            return self._open(flags)
        self.direct = True
        return fd

    def read(self, offset: int, length: int, lease: Lease | None) -> bytes:
        with self._borrow("reading", length, offset) as buffer:
            self.read_into(offset, buffer, lease)
            return bytes(buffer)

    def read_into(self, offset: int, buffer: memoryview, lease: Lease | None) -> None:
        length = len(buffer)
        done = 0
        while done < length:
            try:
                count = self._transfer(buffer[done:], offset + done, self._io.pread, lease)
            except OSError as error:
                raise self._failed("reading", length, offset, error) from error
            if lease is not None and not lease.is_valid():
                # The lease expired during the read, so the blocks may have been reused for another file.  Read again.
                continue
            if count <= 0:
                self.health.errors += 1
                reason = _REMOVED if self._is_removed() else f"it ended after {done} bytes"
                raise DeviceError(self.path, f"reading {length} bytes at {offset}: {reason}", errno.EIO)
            done += count

    def write(self, offset: int, parts: Sequence[Buffer], length: int, durable: bool, lease: Lease | None) -> None:
        if self.direct and all(map(is_aligned, parts)):
            with contextlib.suppress(OSError):
                if self._call(lease, partial(self._io.pwritev, self._fd, parts, offset, durable=durable)) == length:
                    return
            # Fall back to a copy.  That attempt either completes the write or reports the error.
        pwrite = partial(self._io.pwrite, durable=durable)
        with self._borrow("writing", length, offset) as buffer:
            at = 0
            for part in parts:
                buffer[at : at + len(part)] = part
                at += len(part)
            done = 0
            while done < length:
                try:
                    count = self._transfer(buffer[done:], offset + done, pwrite, lease)
                except OSError as error:
                    if durable:
                        self.health.flush_failed()
                    raise self._failed("writing", length, offset, error) from error
                if count <= 0:
                    text = f"writing {length} bytes at {offset}: only {done} were written"
                    raise DeviceError(self.path, text, errno.EIO)
                done += count

    def _borrow(self, doing: str, length: int, offset: int) -> _Borrowed:
        """Borrow an aligned buffer from the pool.

        Running out of memory raises DeviceError, so that commits and writeback are retried.
        """
        try:
            return _Borrowed(self._buffers, length)
        except OSError as error:
            raise self._failed(doing, length, offset, error) from error

    def _call[Result](self, lease: Lease | None, system_call: Callable[[], Result]) -> Result:
        """Wait until the lease is valid, then make a system call that reads, writes, discards or flushes."""
        if lease is not None and not (lease.is_valid() or lease.wait()):
            reason = lease.ended or "interrupted while waiting for the lease"
            raise DeviceError(self.path, reason, errno.EIO if lease.ended else errno.EINTR)
        pending = self.health.pending
        thread = get_ident()
        pending[thread] = time.monotonic()
        try:
            # Check again now that the call is registered.  Otherwise another thread could terminate the lease after the
            # first check, find `pending` empty, and wrongly conclude that no more I/O can reach the device.
            if lease is not None and lease.ended:
                raise DeviceError(self.path, lease.ended, errno.EIO)
            return system_call()
        except OSError as error:
            self.health.errors += 1
            if error.errno == errno.EBADE and lease is not None:
                lease.on_conflict(f"{self.path} reports a reservation conflict")
            raise
        finally:
            del pending[thread]

    def _transfer(
        self, buffer: memoryview, offset: int, operation: Callable[[int, memoryview, int], int], lease: Lease | None
    ) -> int:
        try:
            return self._call(lease, partial(operation, self._fd, buffer, offset))
        except OSError as error:
            if error.errno != errno.EINVAL or not self.direct:
                raise
        # Some filesystems accept O_DIRECT for open, but not for reads and writes.
        self._fd = self._open(self._flags)
        self.direct = False
        return self._call(lease, partial(operation, self._fd, buffer, offset))

    def discard(self, offset: int, length: int, lease: Lease | None) -> None:
        try:
            self._call(lease, partial(self._io.discard, self._fd, offset, length))
        except OSError as error:
            raise self._failed("discarding", length, offset, error) from error

    def flush(self, lease: Lease | None) -> None:
        try:
            self._call(lease, partial(self._io.flush, self._fd))
        except OSError as error:
            self.health.flush_failed()
            raise DeviceError(self.path, f"flushing: {self._reason(error)}", error.errno or errno.EIO) from error

    def drop_cache(self) -> None:
        try:
            self._io.drop_cache(self._fd)
        except PermissionError:
            return
        except OSError as error:
            text = f"dropping its page cache: {self._reason(error)}"
            raise DeviceError(self.path, text, error.errno or errno.EIO) from error

    def hold(self) -> None:
        if not self.is_held and self.descriptors:
            with contextlib.suppress(OSError):
                self.is_held = hold(self._io, self.path, self._fd, self.descriptors.append)

    def logical_unit(self) -> Unit:
        return self._io.logical_unit(self._fd, self.path)

    def close(self) -> None:
        if self.visitor is not None:
            self.visitor.leave()
        self._fd = -1  # An abandoned thread must not use the descriptor number, which another file may reuse.
        while self.descriptors:
            try:
                self._io.close(self.descriptors.pop())
            except OSError:
                # Writers have flushed their data, and the descriptor is closed even after an error.
                continue

    def _is_removed(self) -> bool:
        """Return True if the device has shrunk to nothing, which is how Linux treats a disk that is removed in use."""
        try:
            return self.known_size > 0 and self._io.size(self._fd) == 0
        except OSError:
            return False

    def _reason(self, error: OSError) -> str:
        if error.errno in (errno.ENOSPC, errno.EIO) and self._is_removed():
            return _REMOVED
        if error.errno != errno.EBADE:
            return os.strerror(error.errno) if error.errno else str(error)
        text = "a persistent reservation denies this host access"
        try:
            return f"{text}: {self.logical_unit().vocabulary().show} shows the reservation"
        except NoReservations, OSError:
            return text

    def _failed(self, doing: str, length: int, offset: int, error: OSError) -> DeviceError:
        reason = self._reason(error)
        if error.errno == errno.EPERM:
            with contextlib.suppress(DeviceError):
                if self.is_read_only():
                    reason = "the device is read-only"
        return DeviceError(self.path, f"{doing} {length} bytes at {offset}: {reason}", error.errno or errno.EIO)


class AlignedBuffers:
    """Pool of page-aligned buffers for O_DIRECT, in power-of-two sizes.  Thread-safe.

    A request for more than `SCATTERED_MAX` bytes gets at least half a huge page.  If Linux provides huge pages, the
    transfer then has a single segment instead of one per page, which is up to six times as fast on a virtual disk.
    """

    def __init__(self, *, kept_size_max: int = 1 << 22, kept_per_size: int = 8) -> None:
        self._kept_size_max = kept_size_max
        self._kept_per_size = kept_per_size
        self._free: dict[int, deque[memoryview]] = {}

    def take(self, length: int) -> memoryview:
        """Return an aligned buffer of at least `length` bytes."""
        smallest = ALIGNMENT if length <= SCATTERED_MAX else HUGE_PAGE // 2
        size = max(smallest, 1 << (length - 1).bit_length())
        try:
            return self._free[size].pop()
        except KeyError, IndexError:
            if 2 * size != HUGE_PAGE:
                return _new_memory(size)
        page = _new_memory(HUGE_PAGE)
        self.give(page[size:])
        return page[:size]

    def give(self, buffer: memoryview) -> None:
        """Put a buffer back into the pool.  The caller must not use it afterwards."""
        if len(buffer) <= self._kept_size_max:
            self._free.setdefault(len(buffer), deque(maxlen=self._kept_per_size)).append(buffer)


def _new_memory(size: int) -> memoryview:
    # Private, because a forked child must not share the memory that its parent reads into.
    memory = mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    if size >= HUGE_PAGE:
        with contextlib.suppress(OSError):  # a kernel without transparent huge pages
            memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


class _Borrowed:
    """Context manager that borrows a buffer of exactly `length` bytes from a pool."""

    def __init__(self, buffers: AlignedBuffers, length: int) -> None:
        self._buffers = buffers
        self._memory = buffers.take(length)
        self._view = self._memory[:length]

    def __enter__(self) -> memoryview:
        return self._view

    def __exit__(self, *exception: object) -> None:
        self._buffers.give(self._memory)


class _BufferView(ctypes.Structure):
    """The C API's Py_buffer structure, of which only the address is needed."""

    _fields_ = (("address", ctypes.c_void_p), ("others", ctypes.c_char * 128))


def is_aligned(part: Buffer) -> bool:
    """Return True if a buffer is aligned and read-only, so that O_DIRECT can write it without a copy."""
    if len(part) % ALIGNMENT or not isinstance(part, memoryview) or not part.readonly:
        return False
    view = _BufferView()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(part), ctypes.byref(view), 0)
    aligned = (view.address or 0) % ALIGNMENT == 0
    ctypes.pythonapi.PyBuffer_Release(ctypes.byref(view))
    return aligned
