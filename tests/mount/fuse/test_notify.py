"""Notifications to the kernel, received from a socket that keeps the boundaries of messages."""

import socket
import struct
import threading
from collections.abc import Iterable, Iterator

import pytest
import trio
import trio.testing

from scoutfs.host.workers import Tier, offload, reserve_threads
from scoutfs.mount.fuse import notify
from scoutfs.mount.fuse.notify import Notifications
from scoutfs.mount.kernel_cache.follow_ups import NAMES_TIMEOUT, FollowUps
from scoutfs.mount.kernel_cache.listings import ReaddirCache
from tests.host.thread_limit import Limit
from tests.mount.requests import node_id

EXPIRE_ONLY = 1
"""FUSE_EXPIRE_ONLY in <linux/fuse.h>."""
DEADLINE = 20.0


def test_each_dentry_is_expired_by_a_message_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notify, "_EXPIRY_BATCH", 3)
    names = [(1, b"a"), (2**63, b"x" * 255), *((ino, b"%d" % ino) for ino in range(20, 25))]
    kernel, mount = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, mount:
        Notifications(mount.fileno()).expire_dentries(names)
        for dir_ino, name in names:
            message = kernel.recv(4096)
            # struct fuse_out_header with FUSE_NOTIFY_INVAL_ENTRY, then struct fuse_notify_inval_entry_out
            header = struct.pack("=IiQQII", len(message), 3, 0, node_id(dir_ino), len(name), EXPIRE_ONLY)
            assert message == header + name + b"\0"
        # errors are harmless
        kernel.close()
        Notifications(mount.fileno()).expire_dentries(names)
    Notifications(None).expire_dentries(names)


def test_all_notifications_name_inodes_by_node_ids() -> None:
    kernel, mount = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with kernel, mount:
        notifications = Notifications(mount.fileno())
        notifications.invalidate_attributes(7)
        notifications.invalidate_pages(7, 0, 1)
        notifications.prune_inodes([7])
        sent = [struct.unpack_from("=Q", kernel.recv(4096), at)[0] for at in (16, 16, 32)]
        assert sent == [7 << 32] * 3


async def test_abandoned_invalidations_of_locked_pages_leave_threads_for_others() -> None:
    locked, unlocked, calls = range(3, 3 + 2 * notify.THREADS), threading.Event(), []

    class Kernel(Notifications):
        def invalidate_pages(self, ino: int, start: int, length: int) -> None:
            calls.append(ino)
            assert ino not in locked or unlocked.wait(60)

    notifications = notify.BlockingNotifications(Kernel(None))
    try:
        async with trio.open_nursery() as nursery:
            for ino in [*locked] * 3:
                nursery.start_soon(notifications.invalidate_pages, [(ino, 0, 4096)])
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()
        with trio.fail_after(20):
            await notifications.invalidate_pages([(2, 0, 4096)])
    finally:
        unlocked.set()
    for ino in locked:
        await notifications.invalidate_pages([(ino, 0, 4096)])
    assert sorted(calls) == sorted([2, *locked, *locked])


class BlockedKernel(Notifications):
    """Kernel in which dentries, and the pages of the file `LOCKED`, stay locked until `unlocked` is set.

    invalidated: inodes whose pages or listings are gone
    """

    LOCKED = 3

    def __init__(self) -> None:
        super().__init__(None)
        self.unlocked = threading.Event()
        self.invalidated: list[int] = []

    def expire_dentries(self, names: Iterable[tuple[int, bytes]]) -> None:
        self.unlocked.wait()

    def invalidate_pages(self, ino: int, start: int, length: int) -> None:
        if ino == self.LOCKED:
            self.unlocked.wait()
        self.invalidated.append(ino)


@pytest.fixture
def kernel(monkeypatch: pytest.MonkeyPatch) -> Iterator[BlockedKernel]:
    """Yield a blocked kernel on a host that refuses threads.  Each tier has a reserve of one."""
    limit, kernel = Limit(monkeypatch), BlockedKernel()
    reserve_threads(dict.fromkeys(Tier, 1), lambda level, text: None)
    limit.left = 0
    yield kernel
    kernel.unlocked.set()
    limit.left = 1000


async def test_blocked_expiries_leave_threads_for_a_lock_move(kernel: BlockedKernel) -> None:
    notifications = notify.BlockingNotifications(kernel)
    async with trio.open_nursery() as nursery:
        for _ in Tier:
            nursery.start_soon(notifications.expire_dentries, [(1, b"name")])
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()
    with trio.fail_after(DEADLINE):
        await notifications.invalidate_pages([(2, 0, 4096)])
        assert await offload(sum, [1, 2]) == 3
    assert kernel.invalidated == [2]


async def test_blocked_invalidations_leave_a_thread_for_a_commit(kernel: BlockedKernel) -> None:
    notifications = notify.BlockingNotifications(kernel)
    with trio.fail_after(DEADLINE):
        async with trio.open_nursery() as nursery:
            for page in range(len(Tier)):
                nursery.start_soon(notifications.invalidate_pages, [(kernel.LOCKED, page * 4096, 4096)])
            await trio.testing.wait_all_tasks_blocked()
            # the commit lets the WRITE finish that keeps the pages locked
            await offload(kernel.unlocked.set)
    assert kernel.invalidated == [kernel.LOCKED] * len(Tier)


async def test_a_listing_is_not_given_up_while_its_invalidation_waits_for_a_thread(
    kernel: BlockedKernel, mock_clock: trio.testing.MockClock
) -> None:
    notifications = notify.BlockingNotifications(kernel)

    async def release_lock() -> None:
        await FollowUps(notifications, ReaddirCache(1.0), ()).drop_listings([2])
        assert 2 in kernel.invalidated

    async with trio.open_nursery() as nursery:
        nursery.start_soon(notifications.invalidate_pages, [(kernel.LOCKED, 0, 4096)])
        await trio.testing.wait_all_tasks_blocked()
        nursery.start_soon(release_lock)
        for _ in range(5):
            await trio.testing.wait_all_tasks_blocked()
            mock_clock.jump(NAMES_TIMEOUT)
        kernel.unlocked.set()
