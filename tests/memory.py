"""Devices in memory, for tests that open thousands of them."""

import errno
import os
import stat
from pathlib import Path

from scoutfs.storage.reservations.logical_units import NoReservations
from scoutfs.storage.system import SystemIO
from tests.sparse import data_segments

PAGE = 4096
_ZEROS = bytes(PAGE)


class Image:
    """Contents of a device; missing pages read as zeros."""

    def __init__(self, size: int, pages: dict[int, bytes] | None = None) -> None:
        self.size = size
        self.pages = dict(pages or {})

    @classmethod
    def of_file(cls, path: Path) -> Image:
        """Return an image of a file, with its holes."""
        image = cls(path.stat().st_size)
        with path.open("rb", buffering=0) as file:  # data_segments moves the offset
            for offset, length in data_segments(file.fileno()):
                file.seek(offset)
                image.write(offset, file.read(length))
        return image

    def copy(self) -> Image:
        """Return an independent image with the same contents."""
        return Image(self.size, self.pages)

    def read(self, offset: int, length: int) -> bytes:
        """Return up to `length` bytes, fewer at the end."""
        length = max(0, min(length, self.size - offset))
        first, last = offset // PAGE, (offset + length + PAGE - 1) // PAGE
        whole = b"".join(self.pages.get(page, _ZEROS) for page in range(first, last))
        return whole[offset - first * PAGE :][:length]

    def write(self, offset: int, data: bytes) -> None:
        """Store `data`; zeros need no memory."""
        first, last = offset // PAGE, (offset + len(data) + PAGE - 1) // PAGE
        whole = bytes(data)
        if len(whole) != (last - first) * PAGE:
            old = self.read(first * PAGE, (last - first) * PAGE).ljust((last - first) * PAGE, b"\0")
            start = offset - first * PAGE
            whole = old[:start] + whole + old[start + len(whole) :]
        for number in range(first, last):
            start = (number - first) * PAGE
            page = whole[start : start + PAGE]
            if page == _ZEROS:
                self.pages.pop(number, None)
            else:
                self.pages[number] = page

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Image) and (self.size, self.pages) == (other.size, other.pages)

    __hash__ = None  # type: ignore[assignment]


class MemoryIO(SystemIO):
    """System calls on `images`, by path; all are regular files, and locks always succeed."""

    def __init__(self, images: dict[str, Image]) -> None:
        self.images = images
        self._opened: list[str] = []

    def open(self, path, flags):
        if path not in self.images:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT))
        self._opened.append(path)
        return len(self._opened) - 1

    def close(self, fd):
        pass

    def stat(self, fd):
        inode = sorted(self.images).index(self._opened[fd]) + 1
        size = self.images[self._opened[fd]].size
        return os.stat_result((stat.S_IFREG | 0o600, inode, 1, 1, 0, 0, size, 0, 0, 0))

    def size(self, fd):
        return self.images[self._opened[fd]].size

    def next_data(self, fd, offset):
        pages = self.images[self._opened[fd]].pages
        first = min((page for page in pages if page >= offset // PAGE), default=None)
        if first is None:
            return None
        # 4 MiB at a time: each call looks at all pages
        return first * PAGE, (first + 1024) * PAGE

    def place(self, fd):
        return self._opened[fd], 0

    def is_read_only(self, fd):
        return False

    def logical_unit(self, fd, path):
        raise NoReservations(path, "is a file")

    def pread(self, fd, buffer, offset):
        data = self.images[self._opened[fd]].read(offset, len(buffer))
        buffer[: len(data)] = data
        return len(data)

    def pwritev(self, fd, parts, offset, *, durable=False):
        return self.pwrite(fd, b"".join(parts), offset, durable=durable)

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self.images[self._opened[fd]].write(offset, bytes(buffer))
        return len(buffer)

    def flush(self, fd):
        pass

    def lock(self, fd, *, exclusive):
        pass

    def lock_bytes(self, fd, offset, size, *, exclusive):
        pass

    def loop_devices_of(self, fd):
        return []

    def drop_cache(self, fd):
        pass
