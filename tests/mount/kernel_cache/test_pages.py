"""Invalidation of pages when a lock is revoked, and the requests admitted meanwhile (kernel-caches §4, §8)."""

import itertools
import os
import random

import pytest
import trio
import trio.testing
from hypothesis import given
from hypothesis import strategies as st

from scoutfs.files.store import inode_request
from scoutfs.format.payloads import LockMode
from scoutfs.mount.kernel_cache.inode_state import MAPS, Locked, Pages
from scoutfs.mount.kernel_cache.pages import LONGEST_HOLD_BACK
from tests import from_thread
from tests.deadlines import until
from tests.mount.file_inode import Page
from tests.mount.kernel_cache.linux_model import PAGE, Thread, running
from tests.mount.kernel_world import INO, World


@pytest.fixture
def world() -> World:
    return World()


async def test_pages_of_requests_that_wait_for_the_lock_are_excluded(world):
    world.cache.remember(INO)
    known = world.cache.known(INO).pages()
    known.add(0, 40960)
    for request in ((Locked.READ, 8192, 12288), (Locked.READ, 36864, 45056), (Locked.WRITE, 0, 4096)):
        known.request_arrived(*request)
    # writes can run under the old mode
    assert await world.lose(INO) == [("pages", INO, 0, 8192), ("pages", INO, 12288, 24576)]
    known.add(0, 40960)
    world.client.grant(INO, LockMode.READ)
    assert await world.lose(INO) == [("pages", INO, 4096, 4096), ("pages", INO, 12288, 24576)]


async def test_pages_of_a_pending_write_are_invalidated_after_it(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    world.cache.opened(INO, MAPS)
    world.client.grant(INO, LockMode.READ)

    async def write(through):
        while not world.client.is_free(inode_request(INO // 1024)):
            await world.client.changed.wait()
        return 10

    async def request() -> None:
        await world.cache.pages.write(INO, 4096, 8192, write)

    async with trio.open_nursery() as writing:
        writing.start_soon(request)
        await trio.sleep(1)
        assert await world.lose(INO) == []
        world.client.grant(INO)
    await until(lambda: ("pages", INO, 4096, 4096) in world.kernel.told, 0.01)


async def test_a_read_waits_for_a_pending_write_of_its_bytes(world, nursery, autojump_clock):
    world.cache.opened(INO, MAPS)
    done, may_write = [], trio.Event()

    async def write(through):
        await may_write.wait()
        done.append("written")
        return 10

    async def read(start: int, end: int) -> None:
        await world.cache.pages.wait_for_pending_writes(INO, start, end)
        done.append((start, end))

    async with trio.open_nursery() as requests:
        requests.start_soon(world.cache.pages.write, INO, 4096, 8192, write)
        await trio.sleep(1)
        requests.start_soon(read, 0, 40960)
        requests.start_soon(read, 8192, 12288)
        await trio.sleep(1)
        # the revocation does not wait for the page of the read
        world.cache.known(INO).pages().add(0, 4096)
        assert await world.lose(INO, LockMode.READ) == []
        may_write.set()
    assert done == [(8192, 12288), "written", (0, 40960)]


@given(st.tuples(st.integers(0, 9), st.integers(0, 9)), st.lists(st.tuples(st.integers(0, 12), st.integers(1, 5))))
def test_exactly_the_pages_without_pending_requests_are_invalidated(
    pages: tuple[int, int], waiting: list[tuple[int, int]]
):
    known = Pages()
    known.add(pages[0], pages[0] + pages[1])
    for start, length in waiting:
        known.request_arrived(Locked.READ, start, start + length)
    locked = {page for start, length in waiting for page in range(start, start + length)}
    dropped = [page for start, length in known.take(Locked.READ) for page in range(start, start + length)]
    assert sorted(dropped) == [page for page in range(pages[0], pages[0] + pages[1]) if page not in locked]
    assert known.take(Locked.READ) == []


async def test_a_write_that_keeps_a_page_locked_is_admitted(world):
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(0, 8192)
    world.kernel.locked.add(INO)
    done = []

    async def write(through):
        if through is world.client:
            await trio.sleep_forever()
        return "written"

    async def request() -> None:
        await trio.sleep(0.02)
        done.append(await world.cache.pages.write(INO, 0, 4096, write))
        world.kernel.locked.clear()

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            await world.client.lose(INO)
    assert len(done) == 1
    assert world.client.modes[INO // 1024] == LockMode.NULL


async def test_a_write_that_started_with_a_free_lock_is_admitted(world):
    """The request blocks on something else first, and the lock is revoked meanwhile."""
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(0, 8192)
    world.kernel.locked.add(INO)
    assert world.client.is_free(inode_request(INO // 1024))
    done = []

    async def write(through):
        if through is world.client:
            await trio.sleep_forever()
        return "written"

    async def request() -> None:
        done.append(await world.cache.pages.write(INO, 0, 4096, write))
        world.kernel.locked.clear()

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            await trio.testing.wait_all_tasks_blocked()
            await world.client.lose(INO)
    assert done == ["written"]


async def test_a_request_that_needs_a_higher_mode_does_not_block_the_revocation(world):
    world.cache.remember(INO)
    world.cache.known(INO).pages().add(0, 16384)
    world.client.grant(INO, LockMode.READ)
    # pages that are read may be stored to through a mapping: that takes the lock for writing
    world.cache.opened(INO, MAPS)
    world.kernel.locked.add(INO)
    world.kernel.locked_from = 12288
    got = []

    async def request() -> None:
        await trio.sleep(0.02)
        async with world.cache.pages.locked(INO, 12288, 16384):
            got.append(world.client.modes[INO // 1024])
        world.kernel.locked.clear()

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            assert await world.lose(INO) == [("pages", INO, 0, 12288)]
            assert got == []
            world.client.grant(INO)
    assert got == [LockMode.WRITE]


@pytest.mark.parametrize("is_offline", [False, True])
async def test_a_read_that_arrives_during_an_invalidation_is_left_out(world, is_offline):
    """If it were admitted, a program could dirty new pages for ever."""
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(0, 16384)
    world.kernel.locked.add(INO)
    world.kernel.locked_from = 12288
    released = trio.Event()

    async def request() -> None:
        await until(world.kernel.waits.is_set)
        if is_offline:
            with world.cache.pages.staging(INO, 12288, 16384):
                await released.wait()
        else:
            async with world.cache.pages.locked(INO, 12288, 16384):
                assert released.is_set()
        world.kernel.locked.clear()

    with trio.fail_after(20):
        async with trio.open_nursery() as nursery:
            nursery.start_soon(request)
            assert ("pages", INO, 0, 12288) in await world.lose(INO)
            released.set()
            world.client.grant(INO)


async def test_a_request_with_a_locked_page_gets_the_next_grant(world, autojump_clock):
    world.cache.remember(INO)
    await world.lose(INO)
    got = []

    async def request() -> None:
        async with world.cache.pages.locked(INO, 0, 4096):
            got.append(world.client.users[INO // 1024])

    async with trio.open_nursery() as nursery:
        nursery.start_soon(request)
        await trio.sleep(1)
        assert (got, world.cache.known(INO).pages().ranges(Locked.READ)) == ([], [(0, 4096)])
        world.client.grant(INO)
    assert (got, world.client.users[INO // 1024], world.cache.known(INO).has_pages) == ([1], 0, False)


async def test_a_cancelled_request_leaves_no_state(world, autojump_clock):
    world.cache.remember(INO)
    await world.lose(INO)
    with trio.move_on_after(1) as scope:
        async with world.cache.pages.locked(INO, 0, 4096):
            pass
    assert scope.cancelled_caught
    assert not world.cache.known(INO).has_pages
    world.client.grant(INO)
    assert world.client.users.get(INO // 1024, 0) == 0


async def test_a_file_opened_during_a_downgrade_keeps_no_writable_pages(world):
    other = INO + 1
    for ino in (INO, other):
        world.cache.remember(ino)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(0, 4096)
    world.kernel.locked.add(INO)
    was_read = False

    async def open_and_read() -> None:
        nonlocal was_read
        await world.kernel.waits.wait()
        world.cache.opened(other, MAPS)
        with trio.move_on_after(0.1):
            async with world.cache.pages.locked(other, 0, 4096):
                world.cache.known(other).pages().add(0, 4096)
                was_read = True
        world.kernel.locked.clear()

    async with trio.open_nursery() as nursery:
        nursery.start_soon(open_and_read)
        told = list(await world.lose(INO, LockMode.READ))
    assert not was_read or ("pages", other, 0, 4096) in told


async def test_continuous_reads_do_not_block_a_revocation(world):
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(0, 4096)
    forget = world.kernel.invalidate_pages

    def forget_slowly(ino: int, start: int, length: int) -> None:
        from_thread.run(trio.sleep, 0.002)
        forget(ino, start, length)

    world.kernel.invalidate_pages = forget_slowly

    async def read(at: int) -> None:
        while True:
            async with world.cache.pages.locked(INO, at, at + 4096):
                world.cache.known(INO).pages().add(at, at + 4096)
            await trio.sleep(0.0005)

    async with trio.open_nursery() as nursery:
        for number in range(8):
            nursery.start_soon(read, number * 4096)
        with trio.fail_after(20):
            await world.lose(INO)
        nursery.cancel_scope.cancel()


async def test_a_program_that_keeps_storing_to_a_mapping_does_not_block_a_revocation(autojump_clock):
    """One pass over the dirty pages takes longer than programs ever wait for an invalidation that is blocked."""
    async with running(random.Random(1)) as linux:
        linux.stalls, size = 0, 16 * PAGE
        linux.ino, handle = await linux.mounted.new(flags=os.O_RDWR)
        await linux.setattr(thread := Thread(linux), size=size)
        launder = linux.launder

        async def launder_slowly(thread: Thread, index: int, page: Page) -> None:
            await trio.sleep(page.is_dirty * LONGEST_HOLD_BACK / 8)
            await launder(thread, index, page)

        async def store() -> None:
            for offset in itertools.cycle(range(0, size, PAGE)):
                if (page := linux.pages.get(offset // PAGE)) is None or not page.is_dirty:
                    await linux.fault(thread, handle, offset, True)
                await trio.sleep(0.001)

        linux.launder = launder_slowly
        linux.nursery.start_soon(store)
        await trio.sleep(1)
        with trio.fail_after(2 * 16 * LONGEST_HOLD_BACK / 8):  # two passes
            await linux.mounted.client.lose(linux.ino)
        assert not any(page.is_uptodate for page in linux.pages.values())
