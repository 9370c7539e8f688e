"""Many overtaken GETATTRs of one directory."""

import threading
from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

from scoutfs.host.workers import event_loop
from scoutfs.mount.fuse.notify import Notifications, Refreshed
from scoutfs.mount.kernel_cache.directory_modes import DirectoryModes

OLD, NEW = (0o40755, 0, 0), (0o40700, 0, 0)


async def test_requests_share_a_refresh_whose_own_request_does_not_wait_for_it() -> None:
    found: Any = SimpleNamespace(permissions=lambda: NEW)
    shown = [OLD, NEW]
    results = []

    async def getattr_of(pid: int) -> None:
        results.append(await modes.deliver(2, found, pid))

    def refresh(node: int) -> Refreshed:
        trio.from_thread.run(trio.testing.wait_all_tasks_blocked, trio_token=event_loop())
        trio.from_thread.run(getattr_of, threading.get_native_id(), trio_token=event_loop())
        return shown.pop(0), 0

    modes = DirectoryModes(Notifications(None, refresh_attributes=refresh))
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(getattr_of, 0)
    assert (results, shown) == ([True] * 102, [])
