"""File locks of clients and servers in memory: failover, fencing, leases, and peers without the extension."""

from __future__ import annotations

import errno

import pytest
import trio
from trio.testing import wait_all_tasks_blocked

from scoutfs.client.connection.file_locks import FileLocks
from scoutfs.file_locks.stream import WINDOW
from scoutfs.format.file_locks import EXCLUSIVE, SHARED, UNLOCKED, Lock, Op, Owner
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.server import service
from tests.client.memory_cluster import MemoryCluster, MemoryMount, cluster_on, new_images
from tests.memory import MemoryIO


async def mounted(cluster: MemoryCluster, rid: int) -> tuple[MemoryMount, FileLocks]:
    mount = MemoryMount(cluster, rid, works=False)
    locks = mount.client.share_file_locks()
    await cluster.start(mount)
    await mount.client.renewals.wait_valid()
    return mount, locks


async def result(
    locks: FileLocks, ino: int, mode: int = EXCLUSIVE, op: Op = Op.TRY, at: int = 0, **more: trio.CancelScope
) -> int:
    try:
        await locks.request(op, Lock(ino, Owner(locks.rid), mode, at, at), **more)
    except OSError as error:
        return error.errno
    return 0


async def fail_over(cluster: MemoryCluster, *mounts: MemoryMount) -> None:
    await cluster.kill_server()
    await cluster.serve()
    for mount in mounts:
        while (mount.client.server or (None, 0))[1] != cluster.server.clients.term:
            await trio.sleep(0.1)


async def test_locks_and_waiters_survive_a_failover_and_end_with_the_farewell():
    async with cluster_on(MemoryIO(new_images())) as cluster, trio.open_nursery() as nursery:
        (first, one), (second, two) = await mounted(cluster, 1), await mounted(cluster, 2)
        await cluster.mount(3, works=False)  # it lacks the extension
        for at in range(0, 1400, 2):  # more than the window
            assert await result(one, 7, at=at) == 0
        assert await result(one, 8) == 0
        nursery.start_soon(result, two, 8, EXCLUSIVE, Op.WAIT)
        await wait_all_tasks_blocked()
        await fail_over(cluster, first, second)
        assert await result(two, 7, at=1398) == errno.EAGAIN
        listed = await two.listing()
        assert (len(listed["locks"]), listed["missing"]) == (702, [])
        await first.files.leave(print)
    assert two.state.table.of_file(8)


async def test_a_delegation_needs_a_lease_but_no_server():
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount, locks = await mounted(cluster, 1)
        assert await result(locks, 7) == 0
        await cluster.kill_server()
        assert await result(locks, 7, at=2) == 0
        await wait_all_tasks_blocked()
        mount.client.lease.until = 0.0
        with trio.move_on_after(0) as waited:
            await result(locks, 7, at=4)
        assert waited.cancelled_caught
        assert await result(locks, 7, UNLOCKED) == 0
        assert [lock.start for lock in locks.state.table.of_file(7)] == [2]


async def test_a_server_without_the_extension_grants_nothing_and_held_locks_stay(monkeypatch: pytest.MonkeyPatch):
    async with cluster_on(MemoryIO(new_images())) as cluster:
        (first, one), (second, two) = await mounted(cluster, 1), await mounted(cluster, 2)
        assert [await result(one, 7), await result(one, 8)] == [0, 0]
        with monkeypatch.context() as patch:
            patch.setattr(service, "EXTENSIONS", EXTENSIONS ^ GreetingFlag.FILE_LOCKS)
            patch.setattr(service.LockAndOmapService, "file_lock_messages", lambda *_: pytest.fail("it was sent"))
            await fail_over(cluster, first, second)
            assert [await result(locks, 7) for locks in (one, two, two)] == [errno.ENOLCK] * 3
            assert await result(one, 8, UNLOCKED) == 0
        assert sum("local_lock" in text for text in second.log.lines) == 1
        await fail_over(cluster, first, second)
        assert [await result(two, 7), await result(two, 8)] == [errno.EAGAIN, 0]


async def test_a_call_interrupted_while_its_grant_is_in_flight_succeeds():
    async def wait(interruptible: trio.CancelScope) -> None:
        results.append(await result(two, 7, op=Op.WAIT, interruptible=interruptible))

    results: list[int] = []
    async with cluster_on(MemoryIO(new_images())) as cluster:
        (_, one), (_, two) = await mounted(cluster, 1), await mounted(cluster, 2)
        assert await result(one, 7) == 0
        for is_released in (False, True):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(wait, scope := trio.CancelScope())
                await wait_all_tasks_blocked()
                if is_released:
                    cluster.server.service._locks.leave(1)
                scope.cancel()
            assert (results.pop(), bool(two.state.table.held)) == (0 if is_released else errno.EINTR, is_released)


@pytest.mark.parametrize("op", [Op.TRY, Op.WAIT])
@pytest.mark.parametrize("mode", [SHARED, EXCLUSIVE])
@pytest.mark.parametrize("has_server", [False, True])
async def test_a_killed_call_leaves_the_locks_as_they_were(op: Op, mode: int, has_server: bool):
    async with cluster_on(MemoryIO(new_images())) as cluster:
        (_, one), (_, two) = await mounted(cluster, 1), await mounted(cluster, 2)
        assert [await result(one, 7, SHARED, at=1), await result(one, 7, at=3), await result(two, 7, at=9)] == [0] * 3
        before = one.state.table.of_file(7)
        if not has_server:
            await cluster.kill_server()
        with trio.move_on_after(0) as killed:
            await one.request(op, Lock(7, Owner(one.rid), mode, 0, 5))
        assert killed.cancelled_caught
        if not has_server:
            await cluster.serve()
        assert await result(one, 7, op=Op.TEST) == 0
        assert one.state.table.of_file(7) == before
        assert [at for at in range(6) if await result(two, 7, SHARED, at=at)] == [3]


async def test_a_call_killed_while_waiting_for_the_lease_does_not_keep_its_grant():
    async with cluster_on(MemoryIO(new_images())) as cluster:
        mount, locks = await mounted(cluster, 1)
        await locks.request(Op.TRY, Lock(7, holder := Owner(locks.rid, 1), EXCLUSIVE))
        await cluster.kill_server()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(result, locks, 7, EXCLUSIVE, Op.WAIT)
            await wait_all_tasks_blocked()
            mount.client.lease.until = 0.0
            locks.release(7, holder)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        assert not locks.state.uses(7)


async def test_unlocks_do_not_pile_up_for_a_silent_server():
    async with cluster_on(MemoryIO(new_images())) as cluster:
        (_, locks), (_, other) = [await mounted(cluster, rid) for rid in (1, 2)]
        await locks.request(Op.TRY, Lock(7, Owner(locks.rid), EXCLUSIVE, 0, 999))
        assert await result(other, 7) == errno.EAGAIN
        await cluster.kill_server()
        with trio.move_on_after(0) as waited:
            for _ in range(10 * WINDOW):
                await result(locks, 7, UNLOCKED, at=5000)
        assert not waited.cancelled_caught, "bytes that are not locked need no message"
        with trio.move_on_after(0):
            for at in range(1000):
                await result(locks, 7, UNLOCKED, at=at)
        assert 0 < locks.state.table.of_file(7)[0].start <= WINDOW
