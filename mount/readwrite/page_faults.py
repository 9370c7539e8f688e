"""Page faults in writable shared mappings, which wait for the archiver so that write-back does not have to.

Write-back must not wait for space or for a recall: a revocation waits for it, and the archiver may need that lock.
FUSE reports neither mmap(2) nor the first store to a page.  So on a volume with an archive, a process that has such a
mapping gets a page only when the whole file is online and the page has a block.  As on tmpfs, a load from a hole then
uses space too, and a fault for which none can be freed ends with SIGBUS.
"""

from __future__ import annotations

from functools import partial

import trio

from scoutfs.files.data.writing import prepare_stores
from scoutfs.mount.host.threads import PATIENCE, in_own_thread, maps_writably
from scoutfs.mount.readwrite.runner import OperationRunner


class Unprepared(Exception):
    """Pages whose write-back might need the archiver: they are holes, or their file is partly offline."""


async def prepare(runner: OperationRunner, ino: int, start: int, end: int, pid: int) -> bool:
    """Prepare pages that the thread `pid` reads; return False if the volume has no archive.

    The caller must not hold a lock.  Raises OfflineError and NoDataSpace.
    """
    with runner.cache.pages.staging(ino, start, end):
        if not await runner.staging.has_archiver():
            return False
        # if /proc blocks, the thread holds the lock of its address space: it is in a page fault
        with trio.move_on_after(PATIENCE):
            if not await in_own_thread(partial(maps_writably, pid, runner.device, ino)):
                return True
        while start < end:
            start = await runner.upkeep(prepare_stores, ino, start, end)
    return True
