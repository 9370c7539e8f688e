"""Tuning of malloc(3) for file data.  Buffers of up to 1 MiB are allocated and freed hundreds of times a second."""

from scoutfs.host.linux import LIBC, use_one_heap
from scoutfs.host.memory import scaled

PIECE_MAX = 5 << 18
"""Size in bytes of the largest allocation that malloc reuses.  It covers the largest write plus Python's overhead."""
KEPT_MAX = scaled(32 << 20)
"""Maximum number of free bytes that the process keeps."""

_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3


def reuse_freed_memory() -> None:
    """Make malloc(3) reuse freed buffers instead of returning them to the kernel, which would have to zero them again.

    Allocations above `PIECE_MAX` are excluded: they are growing tables, which would fragment the heap.  Does nothing if
    the C library lacks mallopt(3).
    """
    mallopt = getattr(LIBC, "mallopt", None)
    if mallopt is not None:
        mallopt(_M_MMAP_THRESHOLD, PIECE_MAX)
        mallopt(_M_TRIM_THRESHOLD, KEPT_MAX)
    use_one_heap()  # separate arenas retain 5 MiB of freed buffers, and are no faster


def return_freed_memory() -> None:
    """Return freed heap memory to the kernel, which takes about 2 ms.

    The gaps between buffers would otherwise stay allocated, because they are not reused for other objects.
    """
    trim = getattr(LIBC, "malloc_trim", None)
    if trim is not None:
        trim(0)
