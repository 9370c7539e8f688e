"""Order of an invalidation, the thread that starts a write-back, and the WRITE requests."""

from typing import Any

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.mount.kernel_cache.bulk_write_back import SINGLE_WRITES, BulkWriteBack

INO = 5


class Invalidation:
    """Invalidation in a kernel that does not wait for write-back, and whose thread of the mount never returns."""

    def __init__(self) -> None:
        notifications: Any = self
        self.bulk, self.may_return, self.has_ended = BulkWriteBack(notifications, notifications), trio.Event(), False
        self.file: Any = None

    async def run(self) -> None:
        await self.bulk.invalidate([(INO, 0, 1 << 20)], {INO})
        self.has_ended = True

    async def ends(self) -> bool:
        self.may_return.set()
        await wait_all_tasks_blocked()
        return self.has_ended

    async def invalidate_pages(self, pages: object) -> None:
        for _ in range(SINGLE_WRITES):
            assert self.file is None
            self.bulk.write_arrived(INO)
        await self.may_return.wait()

    async def start_write_back(self, state: object, ranges: object) -> None:
        self.file = state
        await trio.sleep_forever()

    async def read_queue(self, ino: int) -> None:
        pass


@pytest.fixture
async def invalidation(nursery: trio.Nursery) -> Invalidation:
    made = Invalidation()
    nursery.start_soon(made.run)
    await wait_all_tasks_blocked()
    assert made.bulk.wanted(made.file) == INO
    return made


async def test_a_thread_that_has_not_opened_its_file_is_abandoned(invalidation: Invalidation):
    assert await invalidation.ends()
    assert invalidation.bulk.wanted(invalidation.file) is None


async def test_a_write_back_that_has_begun_is_awaited(invalidation: Invalidation):
    with invalidation.bulk.opened(invalidation.file):
        assert not await invalidation.ends()
        (write := invalidation.bulk.writing(INO, 0, 4096)).__enter__()
    assert not await invalidation.ends()
    write.__exit__(None, None, None)
    assert await invalidation.ends()
