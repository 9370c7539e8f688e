"""Host-wide parameter of the kernel module fuse that wakes a mount on the processor of its caller."""

from __future__ import annotations

from pathlib import Path

WAKE_HERE = Path("/sys/module/fuse/parameters/wake_here")


def wakes_here() -> bool | None:
    """Return the value of the parameter, or None if this kernel has none."""
    try:
        return WAKE_HERE.read_bytes().strip() not in (b"N", b"0")
    except OSError:
        return None
