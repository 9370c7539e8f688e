"""A context manager for raw file descriptors."""

import os
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def closing_fd(fd: int) -> Iterator[int]:
    """Close a file descriptor when the context exits."""
    try:
        yield fd
    finally:
        os.close(fd)
