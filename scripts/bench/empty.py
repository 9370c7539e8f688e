"""Empty filesystem of the binding: files exist only as attributes in a dictionary.  Its speed is the limit for ours.

The file `large` has 1 GiB.  Reads of it return the same bytes from memory.  With FILE, they return its bytes, which
threads read ahead with direct I/O; reads must be sequential then.

Usage: empty.py [FILE] DIR
"""

import errno
import mmap
import os
import stat
import sys
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import pyfuse3
import trio

_CACHED = 3600.0
_DIRECTORY = stat.S_IFDIR | 0o777
"""Mode of all directories.  They belong to root, but other users must be able to create files."""
_LARGE_INO, _LARGE_SIZE = pyfuse3.ROOT_INODE + 1, 1 << 30
_CONTENTS = memoryview(b"x" * (1 << 20))
_WINDOW, _WINDOWS, _AHEAD = 4 << 20, 7, 3


class SequentialFile:
    """File that is read from its start on with the least possible work: no locks, no checks, no switch of tasks."""

    def __init__(self, path: str) -> None:
        self._fd = os.open(path, os.O_RDONLY | os.O_DIRECT)
        # a ring, and a spare window that repeats the first one for the read that wraps around
        memory = mmap.mmap(-1, (_WINDOWS + 1) * _WINDOW, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        memory.madvise(mmap.MADV_HUGEPAGE)
        self._memory = memoryview(memory)
        self._threads = ThreadPoolExecutor(_AHEAD)
        self._windows: dict[int, Future[int]] = {}

    def read(self, offset: int, size: int) -> memoryview:
        if not offset:
            self._windows.clear()
        first, start = offset // _WINDOW, offset % (_WINDOWS * _WINDOW)
        for number in range(first, first + _AHEAD + 1):
            if number not in self._windows:
                window = self._memory[number % _WINDOWS * _WINDOW :][:_WINDOW]
                self._windows[number] = self._threads.submit(os.preadv, self._fd, [window], number * _WINDOW)
        for number in (first, (offset + size - 1) // _WINDOW):
            self._windows[number].result()
        if (wrapped := start + size - _WINDOWS * _WINDOW) > 0:
            self._memory[_WINDOWS * _WINDOW :][:wrapped] = self._memory[:wrapped]
        return self._memory[start : start + size]


class Operations(pyfuse3.Operations):  # type: ignore[misc]
    """Handlers that do nothing but remember names and attributes."""

    def __init__(self, large: SequentialFile | None) -> None:
        super().__init__()
        self._large = large
        self._names: dict[tuple[int, bytes], int] = {}
        self._modes = {pyfuse3.ROOT_INODE: _DIRECTORY}
        self._next = _LARGE_INO
        self._add(pyfuse3.ROOT_INODE, b"large", stat.S_IFREG | 0o444)

    async def lookup(self, parent_inode: int, name: bytes, ctx: Any = None) -> pyfuse3.EntryAttributes:
        ino = self._names.get((parent_inode, name))
        if ino is None:
            missing = pyfuse3.EntryAttributes()
            missing.st_ino, missing.entry_timeout = 0, _CACHED
            return missing
        return self._attributes(ino)

    async def getattr(self, inode: int, ctx: Any = None) -> pyfuse3.EntryAttributes:
        return self._attributes(inode)

    async def create(
        self, parent_inode: int, name: bytes, mode: int, flags: int, ctx: Any
    ) -> tuple[pyfuse3.FileInfo, pyfuse3.EntryAttributes]:
        return pyfuse3.FileInfo(fh=1), self._add(parent_inode, name, mode)

    async def mkdir(self, parent_inode: int, name: bytes, mode: int, ctx: Any) -> pyfuse3.EntryAttributes:
        return self._add(parent_inode, name, _DIRECTORY)

    async def unlink(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        del self._names[parent_inode, name]

    async def rmdir(self, parent_inode: int, name: bytes, ctx: Any) -> None:
        del self._names[parent_inode, name]

    async def rename(
        self, parent_inode_old: int, name_old: bytes, parent_inode_new: int, name_new: bytes, flags: int, ctx: Any
    ) -> None:
        self._names[parent_inode_new, name_new] = self._names.pop((parent_inode_old, name_old))

    async def open(self, inode: int, flags: int, ctx: Any) -> pyfuse3.FileInfo:
        return pyfuse3.FileInfo(fh=1, keep_cache=False)

    async def read(self, fh: int, off: int, size: int) -> memoryview:
        return _CONTENTS[:size] if self._large is None else self._large.read(off, size)

    async def forget(self, inode_list: list[tuple[int, int]]) -> None:
        pass

    async def flush(self, fh: int) -> None:
        raise pyfuse3.FUSEError(errno.ENOSYS)

    async def release(self, fh: int) -> None:
        pass

    def _add(self, directory: int, name: bytes, mode: int) -> pyfuse3.EntryAttributes:
        self._names[directory, name] = ino = self._next
        self._next += 1
        self._modes[ino] = mode
        return self._attributes(ino)

    def _attributes(self, ino: int) -> pyfuse3.EntryAttributes:
        entry = pyfuse3.EntryAttributes()
        entry.st_ino, entry.st_mode = ino, self._modes[ino]
        entry.entry_timeout = entry.attr_timeout = _CACHED
        if ino == _LARGE_INO:
            entry.st_size = _LARGE_SIZE
        return entry


def main() -> None:
    options = {*pyfuse3.default_options, "fsname=empty", "default_permissions", "allow_other"}
    *file, directory = sys.argv[1:]
    pyfuse3.init(Operations(SequentialFile(*file) if file else None), directory, options)
    try:
        trio.run(pyfuse3.main)
    finally:
        pyfuse3.close()


if __name__ == "__main__":
    main()
