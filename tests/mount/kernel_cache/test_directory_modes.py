"""Many overtaken GETATTRs of one directory."""

import threading
from types import SimpleNamespace
from typing import Any

import trio
import trio.testing

from scoutfs.host.workers import event_loop
from scoutfs.mount.host.syscalls import Refreshed
from scoutfs.mount.kernel_cache.directory_modes import DirectoryModes
from scoutfs.mount.kernel_cache.own_calls import OwnCalls

OLD, NEW = (0o40755, 0, 0), (0o40700, 0, 0)


async def test_requests_share_a_refresh_whose_own_request_does_not_wait_for_it() -> None:
    found: Any = SimpleNamespace(permissions=lambda: NEW)
    shown = [OLD, NEW]
    results = []

    async def getattr_of(pid: int) -> None:
        results.append(await modes.deliver(2, found, own_calls.of(SimpleNamespace(pid=pid))))

    def refresh(node: int) -> Refreshed:
        trio.from_thread.run(trio.testing.wait_all_tasks_blocked, trio_token=event_loop())
        trio.from_thread.run(getattr_of, threading.get_native_id(), trio_token=event_loop())
        return shown.pop(0), 0

    own_calls = OwnCalls(SimpleNamespace(refresh_attributes=refresh))
    modes = DirectoryModes(own_calls)
    async with trio.open_nursery() as nursery:
        for _ in range(100):
            nursery.start_soon(getattr_of, 0)
    assert (results, shown) == ([True] * 102, [])
