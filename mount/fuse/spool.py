"""The data of unanswered WRITE requests: in memory up to a budget, and beyond it in a file.

Reading a request from the kernel copies its data, and the node must keep reading: the request that ends a wait may be
the last one in the queue.
See docs/internals/design.md#memory.
"""

import errno
import logging
import os
import tempfile
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from itertools import islice
from pathlib import Path

from scoutfs.format.checksum import Buffer, checksum
from scoutfs.host import linux
from scoutfs.host.memory import AMPLE, LEAST, scaled, usable_memory
from scoutfs.log import Log, RepeatFilter
from scoutfs.mount.fuse.init_flags import MAX_WRITE
from scoutfs.mount.fuse.protocol import Request

BUDGET = scaled(64 << 20)
"""Bytes of unanswered writes that stay in memory."""
RESERVE = MAX_WRITE
"""Bytes that each user may have in memory even if others have used up the budget."""
SEGMENT = 4 << 20
"""Size in bytes of the units in which the file is allocated, written back and freed."""
DIRTY_DIVISOR = 8
"""Ratio of the usable memory beyond `LEAST` to the file's dirty pages, which Linux cannot reclaim."""
FALLBACK_DIVISOR = 8
"""Ratio of the usable memory to what one user may have in memory while the file cannot be written."""


class Spooled:
    """The data of a WRITE that is not in memory.

    file: None if there was no room for the data anywhere
    """

    __slots__ = ("_crc", "_file", "_length", "_offset")

    def __init__(self, file: _File | None, offset: int, length: int, crc: int) -> None:
        self._file = file
        self._offset = offset
        self._length = length
        self._crc = crc

    def __len__(self) -> int:
        return self._length

    def __bytes__(self) -> bytes:
        """Read the data.  Raises OSError.  Any thread may call this."""
        if self._file is None:
            raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
        data = self._file.read(self._offset, self._length)
        # If Linux fails to write a page back and then evicts it, a read returns other bytes without an error.
        if checksum(data) != self._crc:
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        return data

    def free(self) -> None:
        """Give up the data's place in the file."""
        if self._file is not None:
            self._file.remove(self._offset)
            self._file = None


class Spool:
    """The keeper of the data of a node's unanswered writes.

    directory: where the file is created.  It has no name, and exists only while it holds data.
    return_freed_memory: gives the free parts of the heap back to Linux
    """

    def __init__(self, directory: Path, log: Log, return_freed_memory: Callable[[], None]) -> None:
        self._return_freed_memory = return_freed_memory
        self._directory = directory
        self._failures = RepeatFilter(log)
        self._memory = usable_memory() or AMPLE
        self._file: _File | None = None
        self._total = 0
        """Bytes in memory."""
        self._by_user: dict[int, int] = {}
        """Bytes in memory, by uid."""
        self._untrimmed = 0
        """Bytes that were admitted or released since freed memory was last returned."""

    def admit(self, request: Request, data: Buffer) -> Buffer | Spooled:
        """Return the data of a new WRITE, or its stand-in.  Pass the result to `release` after the reply."""
        length = len(data)
        if self._memory < AMPLE:
            self._trim_heap(length)
        of_user = self._by_user.get(request.uid, 0) + length
        if self._total + length > BUDGET and of_user > RESERVE and length:
            try:
                return self._store(data)
            except OSError as error:
                text = (
                    f"cannot spool queued writes in {self._directory}: {error.strerror}; they take memory and may fail"
                    " with ENOMEM: provide writable space there, or queue fewer writes"
                )
                self._failures.once(error.errno, logging.WARNING, text)
                # A failed write-back would lose stores to a mapping.  Linux limits those pages itself.
                if of_user > self._memory // FALLBACK_DIVISOR and not request.pages:
                    return Spooled(None, 0, length, 0)
        self._total += length
        self._by_user[request.uid] = of_user
        return data

    def release(self, request: Request, data: Buffer | Spooled) -> None:
        """Record that a WRITE was answered."""
        length = len(data)
        if self._memory < AMPLE:
            self._trim_heap(length)
        if isinstance(data, Spooled):
            data.free()
            return
        self._total -= length
        rest = self._by_user.pop(request.uid, 0) - length
        if rest:
            self._by_user[request.uid] = rest

    def _trim_heap(self, length: int) -> None:
        # The gaps between the buffers of writes grow to several budgets.  Returning them costs page faults later.
        self._untrimmed += length
        if self._untrimmed >= BUDGET:
            self._untrimmed = 0
            self._return_freed_memory()

    def _store(self, data: Buffer) -> Spooled:
        if self._file is None or self._file.is_closed:
            self._file = _File(self._directory, self._memory)
        crc = checksum(data)
        return Spooled(self._file, self._file.add(data, crc), len(data), crc)


class _File:
    """A temporary file that is filled one segment at a time.  It closes itself when its last entry is removed."""

    def __init__(self, directory: Path, memory: int) -> None:
        self._file = tempfile.TemporaryFile(dir=directory, buffering=0)  # noqa: SIM115
        self._dirty_max = max(2, (memory - LEAST) // DIRTY_DIVISOR // SEGMENT)
        self._entries = Counter[int]()
        """Number of entries in each segment that is in use."""
        self._free: list[int] = []
        """Segments below the end of the file that are not in use."""
        self._dirty: dict[int, None] = {}
        """Segments in use that may have dirty pages, oldest first."""
        self._current = 0
        """Segment that is being filled."""
        self._room = 0
        """Unused bytes at the end of that segment."""
        self._latest: tuple[int, int, int] | None = None
        """Length, checksum and offset of the entry that was stored last."""

    @property
    def is_closed(self) -> bool:
        return self._file.closed

    def add(self, data: Buffer, crc: int) -> int:
        """Store data with the checksum `crc`, and return its offset.  Raises OSError."""
        # A program that repeats one buffer, for example to zero a disk image, can queue far more than its own memory.
        if self._latest is not None and self._latest[:2] == (len(data), crc):
            offset = self._latest[2]
            if self.read(offset, len(data)).startswith(data):  # `==` is slow for a memoryview
                self._entries[offset // SEGMENT] += 1
                return offset
        self._latest = None
        if len(data) > self._room:
            self._begin_segment()
        offset = (self._current + 1) * SEGMENT - self._room
        self._room -= len(data)
        self._entries[self._current] += 1
        try:
            if os.pwrite(self._file.fileno(), data, offset) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        except OSError:
            self.remove(offset)
            raise
        self._latest = len(data), crc, offset
        return offset

    def read(self, offset: int, length: int) -> bytes:
        return os.pread(self._file.fileno(), length, offset)

    def remove(self, offset: int) -> None:
        segment = offset // SEGMENT
        self._entries[segment] -= 1
        if self._entries[segment]:
            return
        del self._entries[segment]
        self._dirty.pop(segment, None)
        self._free.append(segment)
        if segment == self._current:
            self._room = 0
            self._latest = None
        with suppress(OSError):  # the segment is reused in any case
            if self._entries:
                linux.punch_hole(self._file.fileno(), segment * SEGMENT, SEGMENT)
            else:
                self._file.close()

    def _begin_segment(self) -> None:
        fd = self._file.fileno()
        space = os.fstatvfs(fd)
        # Any user can fill this file, so it leaves as much space to the host as it takes.
        if len(self._entries) * SEGMENT > space.f_bavail * space.f_frsize:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if len(self._dirty) >= self._dirty_max:
            oldest, following = islice(self._dirty, 2)
            linux.write_back(fd, following * SEGMENT, SEGMENT, wait=False)
            linux.write_back(fd, oldest * SEGMENT, SEGMENT, wait=True)
            del self._dirty[oldest]
        self._current = self._free.pop() if self._free else len(self._entries)
        self._dirty[self._current] = None
        self._room = SEGMENT
