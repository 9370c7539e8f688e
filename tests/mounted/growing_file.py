"""Program that extends a file, while other processes read its end, map it, and store to its last byte.

All bytes are `x`.  Arguments: a new file, one of `GROWTHS`, and the seconds.  A zero, an error or a signal fails it.
"""

import ctypes
import fcntl
import mmap
import multiprocessing
import os
import random
import sys
import time

from tests.conformance.coherence.syscalls import fallocate

GROWTHS = {
    "append": os.O_WRONLY | os.O_APPEND,
    "append-rdwr": os.O_RDWR | os.O_APPEND,
    "write": os.O_WRONLY,
    "write-rdwr": os.O_RDWR,
    "ftruncate": os.O_RDWR,
    "fallocate": os.O_RDWR,
}
"""Flags of open(2) for each way to extend the file."""
_LIBC = ctypes.CDLL(None, use_errno=True)
WITHOUT_STORES = {"write-rdwr"} if os.uname().release.startswith("6.18.") else set()
"""Growths beside which nobody stores to a mapping, because this kernel would zero data (docs/reference/limits.md)."""


class GrowingFile:
    """Parts of the processes, which share the number of bytes whose writes have returned."""

    def __init__(self, path: str, how: str, seconds: float) -> None:
        self._path, self._how, self._end = path, how, time.monotonic() + seconds
        self._written = ctypes.c_long.from_buffer(mmap.mmap(-1, 8))
        self._fd = os.open(path, GROWTHS[how] | os.O_CREAT | os.O_EXCL, 0o600)

    def extend(self) -> None:
        """Add short and long records, some under a file lock."""
        while time.monotonic() < self._end:
            size, length = self._written.value, random.randint(1, random.choice((100, 300, 300, 9000)))
            if locks := length % 2:
                fcntl.flock(self._fd, fcntl.LOCK_EX)
                assert os.fstat(self._fd).st_size == size
            if self._how == "ftruncate":
                os.ftruncate(self._fd, size + length)
            elif self._how == "fallocate":
                fallocate(self._fd, 0, size, length)
            assert os.pwrite(self._fd, b"x" * length, size) == length
            self._written.value += length
            if locks:
                fcntl.flock(self._fd, fcntl.LOCK_UN)
            time.sleep(random.random() / 100)

    def follow(self, length: int) -> None:
        """Read at the end, not with `os.pread`, which hides EINTR."""
        fd, offset, buffer = os.open(self._path, os.O_RDONLY), 0, ctypes.create_string_buffer(length)
        while time.monotonic() < self._end:
            written = self._written.value
            count = _LIBC.pread(fd, buffer, ctypes.c_long(length), ctypes.c_long(offset))
            assert count >= 0, os.strerror(ctypes.get_errno())
            assert count >= min(length, written - offset), f"an early end at {offset + count} of {written}"
            # ftruncate and fallocate add zeros before the write
            checked = min(count, max(0, written - offset)) if self._how in ("ftruncate", "fallocate") else count
            data = buffer.raw[:checked]
            assert data == b"x" * checked, f"{data.count(0)} zeros from {offset + data.find(0)} on, of {written} bytes"
            offset += checked
            if not checked:
                time.sleep(0.0005)

    def map(self, flags: int) -> None:
        """Load the last byte through new mappings, and store it again if the flags allow that."""
        fd = os.open(self._path, flags)
        while time.monotonic() < self._end:
            if not (written := self._written.value):
                time.sleep(0.001)
                continue
            with mmap.mmap(fd, written, access=mmap.ACCESS_WRITE if flags else mmap.ACCESS_READ) as mapping:
                for _ in range(3):
                    assert mapping[-1] == ord("x"), f"a zero at {written - 1}"
                    if flags and self._how not in WITHOUT_STORES:
                        mapping[-1] = ord("x")
                    time.sleep(0.001)

    def run(self) -> None:
        """Run all parts, and then check the file."""
        parts = [(self.follow, 512), (self.follow, 1 << 16)]
        parts += [(self.map, flags) for flags in (os.O_RDONLY, os.O_RDWR, os.O_RDWR | os.O_APPEND)]
        context = multiprocessing.get_context("fork")
        processes = [context.Process(target=part, args=(argument,), daemon=True) for part, argument in parts]
        for process in processes:
            process.start()
        self.extend()
        for process in processes:
            process.join()
        os.fsync(self._fd)
        os.posix_fadvise(self._fd, 0, 0, os.POSIX_FADV_DONTNEED)
        with open(self._path, "rb") as file:
            data = file.read()
        assert data == b"x" * self._written.value, f"{data.count(0)} of {len(data)} bytes are zeros"
        assert not any(statuses := [process.exitcode for process in processes]), statuses


if __name__ == "__main__":
    GrowingFile(sys.argv[1], sys.argv[2], float(sys.argv[3])).run()
