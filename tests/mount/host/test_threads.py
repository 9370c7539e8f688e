"""System calls of other threads."""

from __future__ import annotations

import threading

from scoutfs.mount.host import threads
from scoutfs.mount.host.threads import Calls, SystemCall


async def test_a_thread_whose_call_cannot_be_read_hides_no_other_and_takes_one_thread(monkeypatch):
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
