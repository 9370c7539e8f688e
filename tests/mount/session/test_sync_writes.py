"""The order of the steps for a write of the sync page.  Linux 6.16 and later would hide a mistake about mappings."""

from types import SimpleNamespace

import trio

from scoutfs.mount.handlers.lost_changes import LostChanges
from scoutfs.mount.session.sync_writes import SyncWrites


async def test_a_write_is_answered_after_the_stores_and_a_commit():
    """Linux has queued a store, and sends a second one of the same page only after the reply to the first."""
    events: list[str] = []
    queued, pending = [1], []
    sending, writes = trio.open_memory_channel[None](1)
    sending.send_nowait(None)

    async def store(request: SimpleNamespace) -> None:
        await trio.sleep(0.02)
        events.append(f"store {request.unique}")
        pending.remove(request)
        if request.unique == 1:
            queued.append(2)

    async def read_queue(ino: int) -> None:
        while queued:
            pending.append(SimpleNamespace(unique=queued.pop(), name="write", pages=True))
            nursery.start_soon(store, pending[-1])

    async def sync() -> None:
        events.append("commit")

    def answer(is_success: bool) -> None:
        events.append(f"answer {is_success}")
        nursery.cancel_scope.cancel()

    operations = SimpleNamespace(
        files=SimpleNamespace(sync=sync, finish_deletions=trio.lowlevel.checkpoint),
        commit_in_time=lambda name, commit: commit(),
        open_files=lambda: [7],
        inflight=SimpleNamespace(pending=lambda: pending),
        lost_changes=LostChanges(),
        is_unmounted=False,
    )
    page = SimpleNamespace(
        next_write=writes.receive, dirty=lambda: events.append("dirty"), answer=answer, answer_all=lambda _: None
    )
    async with trio.open_nursery() as nursery:
        nursery.start_soon(SyncWrites(page, lambda: operations, read_queue, print).run)
    assert events == ["dirty", "commit", "store 1", "store 2", "commit", "answer True"]
