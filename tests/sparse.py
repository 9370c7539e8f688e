"""Data ranges of sparse files, from SEEK_DATA and SEEK_HOLE."""

import errno
import os
from collections.abc import Iterator


def data_segments(fd: int) -> Iterator[tuple[int, int]]:
    """Yield offset and length of each data range."""
    end = 0
    while True:
        try:
            start = os.lseek(fd, end, os.SEEK_DATA)
        except OSError as error:
            if error.errno != errno.ENXIO:
                raise
            return
        end = os.lseek(fd, start, os.SEEK_HOLE)
        yield start, end - start
