"""`detached_fenced LOG`: `scoutfs-fenced` in the background, as a separate host starts it."""

import os
import sys

from scoutfs.tools import fenced


def main() -> int:
    """Start the daemon, which appends to LOG; return at once."""
    if os.fork():
        return 0
    os.setsid()
    log = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)
    for stream in (1, 2):
        os.dup2(log, stream)
    os.close(log)
    os._exit(fenced.main([]))
