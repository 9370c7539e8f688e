"""System calls of other threads."""

from __future__ import annotations

import threading

from scoutfs.mount.host import threads
from scoutfs.mount.host.threads import Calls, SystemCall


async def test_an_unreadable_system_call_hides_no_other_thread_and_blocks_only_one_worker(monkeypatch):
    released, reads = threading.Event(), list[int]()

    def call(tid: int) -> SystemCall:
        reads.append(tid)
        if tid == 2:
            released.wait()
        return SystemCall(b"1")

    monkeypatch.setattr(threads, "_call", call)
    monkeypatch.setattr(threads, "PATIENCE", 0.3)
    calls = Calls()
    try:
        for _ in range(2):
            assert (await calls.of([1, 2, 3])).keys() == {1, 3}
        assert reads.count(2) == 1
    finally:
        released.set()
