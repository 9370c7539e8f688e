"""The host's clocks, wrapped in one object so that tests can replace them."""

import time
from pathlib import Path


class HostClock:
    """Wall clock and uptime of this host.

    boot_id: ID of the current boot; uptimes are comparable only within one boot
    """

    def __init__(self) -> None:
        self.boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()

    def now(self) -> float:
        """Return the seconds since 1970.  This clock may be wrong by years, and may jump."""
        return time.time()

    def uptime(self) -> float:
        """Return the seconds since boot.  Setting the wall clock does not affect this value."""
        return time.clock_gettime(time.CLOCK_BOOTTIME)
