"""Human-readable formatting of byte counts, matching the kernel module's tools."""

from __future__ import annotations

import struct

_UNITS = ("B", "KB", "MB", "GB", "TB", "PB", "EB", "ZB", "YB")
_STEP = 1024


def size_text(size: int, separator: str = "") -> str:
    """Format a byte count with two decimals in the largest binary unit that keeps it at least 1, as in `128.00MB`.

    Like the kernel module's tools, this first rounds to single precision, which affects the last digit of large sizes.
    """
    value: float = struct.unpack("<f", struct.pack("<f", float(size)))[0]
    unit = 0
    while value >= _STEP and unit < len(_UNITS) - 1:
        value /= _STEP
        unit += 1
    return f"{value:.2f}{separator}{_UNITS[unit]}"
