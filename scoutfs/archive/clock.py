"""Clocks of the host.  The archiver reads no others, so tests can move them."""

from __future__ import annotations

import time
from pathlib import Path


class HostClock:
    """Wall clock and uptime of this host.

    boot_id: name of the present boot; uptimes can be compared only if it is the same
    """

    def __init__(self) -> None:
        self.boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()

    def now(self) -> float:
        """Return the seconds since 1970.  This clock may be wrong by years, and may jump."""
        return time.time()

    def uptime(self) -> float:
        """Return the seconds since the boot.  Setting the wall clock does not change them."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)
