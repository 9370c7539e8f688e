"""Signals to the holders of file locks that a fence has ended: they would run on beside the next holder."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import partial

from scoutfs.fencing.registration import Process
from scoutfs.format.file_locks import Lock
from scoutfs.mount.host.threads import open_inodes


def signal_holders(locks: Iterable[Lock], device: str, number: int) -> list[int]:
    """Send a signal to the processes that may hold locks on the filesystem "MAJOR:MINOR"; return their PIDs.  Blocks.

    The PID in a lock is of no use: the child of flock(1) inherits the lock, and its parent may have ended.  So these
    are the processes that have a locked file open, as far as the user who took the lock could signal them.
    """
    users = defaultdict[int, set[int]](set)
    for lock in locks:
        users[lock.ino].add(lock.uid)

    def may_hold(pid: int) -> bool:
        with suppress(OSError):
            lockers = {uid for ino in open_inodes(pid, device) for uid in users[ino]}
            return not lockers.isdisjoint((0, os.stat(f"/proc/{pid}").st_uid))
        return False

    pids = (int(name) for name in os.listdir("/proc") if name.isdecimal())
    processes = filter(None, (Process.of(pid) for pid in pids if pid not in (1, os.getpid())))
    return [process.pid for process in processes if process.send_signal(number, partial(may_hold, process.pid))]
