"""Timeouts of replies, and notifications when a lock is revoked (spec 05 §10.5 to §10.8)."""

from __future__ import annotations

import pytest
import trio
import trio.testing

from scoutfs.files.store import index_request, inode_request
from scoutfs.format.keys import InodeIndexType
from scoutfs.format.payloads import LockMode
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import LISTING_SIZE
from scoutfs.mount.kernel_cache.follow_ups import FOLLOW_UPS
from scoutfs.mount.kernel_cache.inode_state import MAPS
from scoutfs.mount.kernel_cache.inodes import CONSUMED, CONTENDED, DENTRY_LEASE, KEPT
from tests.deadlines import until
from tests.mount.kernel_world import DIRECTORY, INO, World


@pytest.fixture
def world() -> World:
    return World()


async def test_attributes_are_invalidated_when_their_lock_is_revoked(world):
    world.cache.remember(INO)
    world.cache.remember(INO + 1)
    world.cache.remember(INO + 5000)
    assert world.attributes() == world.attributes(INO + 5000) == KEPT
    assert world.names() == DENTRY_LEASE
    assert await world.lose(INO) == [("attributes", INO)]
    assert await world.lose(DIRECTORY) == [("name", DIRECTORY, b"a")]
    assert world.attributes() == world.names() == 0


async def test_a_reply_from_before_the_revocation_has_no_timeout(world):
    world.cache.remember(INO)
    before = world.client.generation(INO)
    await world.lose(INO)
    world.client.grant(INO)
    assert world.cache.attribute_timeout(INO, before, named=True) == 0
    assert world.cache.name_timeout(INO, b"a", before) == 0
    assert world.attributes() == KEPT


async def test_a_downgrade_to_reading_invalidates_nothing(world):
    world.cache.remember(INO)
    assert world.attributes() == KEPT
    world.cache.opened(INO)
    world.cache.known(INO).pages().add(0, 8192)
    assert await world.lose(INO, LockMode.READ) == []
    assert world.attributes() == KEPT
    assert await world.lose(INO) == [("pages", INO, 0, 8192), ("attributes", INO)]


async def test_a_downgrade_to_reading_invalidates_pages_of_writable_mappings(world):
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.known(INO).pages().add(4096, 8192)
    world.cache.known(INO).pages().add(12288, 16384)
    assert await world.lose(INO, LockMode.READ) == [("pages", INO, 4096, 12288)]
    world.client.grant(INO)
    assert await world.lose(INO, LockMode.READ) == []


async def test_replies_under_contended_locks_follow_stricter_rules(world, autojump_clock):
    world.cache.remember(INO)
    world.cache.remember(DIRECTORY)
    assert (world.attributes(named=False), world.names()) == (KEPT, DENTRY_LEASE)
    for ino in (INO, DIRECTORY):
        await world.lose(ino)
        world.client.grant(ino)
    # the kernel may not know the inode yet, or take a dentry for newer than it is
    assert world.attributes(named=False) == world.names() == 0
    assert world.attributes() == KEPT
    assert world.attributes(named=False) == KEPT, "it has named the inode"
    await trio.sleep(CONTENDED + 1)
    assert world.names() == DENTRY_LEASE


async def test_only_the_recent_history_of_locks_is_kept(world, autojump_clock):
    for ino in range(LOCK_GROUP, 50 * LOCK_GROUP, LOCK_GROUP):
        await trio.sleep(CONTENDED / 2)
        world.client.grant(ino)
        await world.lose(ino)
        world.client.grant(ino)
        assert world.names(ino) == 0
    assert len(world.cache._groups) <= 4


async def test_notifications_for_unknown_inodes_are_repeated(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    world.cache.remember(INO)
    assert world.attributes(named=False) == KEPT
    world.kernel.unknown.add(INO)
    assert await world.lose(INO) == [("attributes", INO)]
    world.kernel.told.clear()
    await trio.sleep(FOLLOW_UPS[-1] + 0.1)
    # one of them is sent from a thread, which the test clock does not wait for
    await until(lambda: len(world.kernel.told) > len(FOLLOW_UPS), 0.01)
    again = [told for told in world.kernel.told if told[0] != "unused"]
    assert again == [("attributes", INO)] * len(FOLLOW_UPS)
    assert ("unused", INO) in world.kernel.told


async def test_notifications_for_recent_dentries_are_repeated(world, nursery, monkeypatch, autojump_clock):
    # threads send them, which the test clock does not wait for
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.NAMES_TIMEOUT", float("inf"))
    monkeypatch.setattr("scoutfs.mount.kernel_cache.follow_ups.NAMES_TIMEOUT", float("inf"))
    nursery.start_soon(world.cache.run)
    world.cache.remember(INO)
    assert world.attributes(named=False) == KEPT
    assert world.names(INO) == DENTRY_LEASE
    name = ("name", INO, b"a")
    await world.lose(INO)
    await until(lambda: world.kernel.told.count(name) > len(FOLLOW_UPS), FOLLOW_UPS[-1])
    await trio.sleep(FOLLOW_UPS[-1])
    told = sorted(told for told in world.kernel.told if told[0] != "unused")
    assert told == [("attributes", INO)] + [name] * (1 + len(FOLLOW_UPS))


async def test_dentries_stay_when_another_lock_is_revoked(world):
    root = 1
    assert world.names(root) == DENTRY_LEASE
    await world.cache.forget_names(index_request(InodeIndexType.META_SEQ, 5).start)
    assert world.names(root) == DENTRY_LEASE


async def test_no_dentry_is_cached_under_a_lock_that_is_being_revoked(world):
    """A CREATE that waits for the lock would keep it from expiring, until its lease ends."""
    await world.cache.forget_names(inode_request(DIRECTORY // LOCK_GROUP).start)
    assert world.names() == 0


async def test_dentries_expire_one_by_one(world):
    assert world.names(name=b"a") == world.names(name=b"b") == DENTRY_LEASE
    assert await world.lose(DIRECTORY, LockMode.READ) == []
    world.client.grant(DIRECTORY)
    assert await world.lose(DIRECTORY) == [("name", DIRECTORY, b"a"), ("name", DIRECTORY, b"b")]
    assert not world.cache.has_overdue_dentries(DIRECTORY)


async def lose_while_locked(world: World) -> None:
    """Revoke the lock of `DIRECTORY` while a request holds its inode lock and waits for a grant; then grant it."""
    world.kernel.locked.add(DIRECTORY)
    world.client.wanted.add(inode_request(DIRECTORY // LOCK_GROUP).start)
    await world.lose(DIRECTORY)
    world.client.grant(DIRECTORY)


async def test_directory_attributes_are_not_cached_until_overdue_dentries_expire(world, monkeypatch):
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.NAMES_TIMEOUT", float("inf"))
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.CONSUMED", 1000.0)
    for ino in (DIRECTORY, DIRECTORY + 1):
        world.cache.remember(ino)
    assert (world.attributes(DIRECTORY), world.names()) == (KEPT, DENTRY_LEASE)
    await lose_while_locked(world)
    assert world.kernel.told == [("attributes", DIRECTORY)]
    assert (world.attributes(DIRECTORY), world.attributes(DIRECTORY + 1)) == (0, KEPT)
    world.kernel.locked.clear()
    await world.cache.wait_for_dentries(DIRECTORY)
    assert ("name", DIRECTORY, b"a") in world.kernel.told
    assert world.attributes(DIRECTORY) == KEPT


async def test_an_overdue_dentry_that_is_renamed_expires_under_its_new_name(world, monkeypatch):
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.CONSUMED", 1000.0)
    world.names()
    await lose_while_locked(world)
    world.cache.renamed(DIRECTORY, b"a", DIRECTORY + 1, b"b")
    world.kernel.locked.clear()
    assert ("name", DIRECTORY + 1, b"b") in await world.lose(DIRECTORY)


@pytest.mark.parametrize("name", [b"a", b"uncached"])
async def test_a_dentry_that_is_renamed_during_its_expiry_expires_under_its_new_name(world, monkeypatch, name):
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.CONSUMED", 1000.0)
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.NAMES_TIMEOUT", float("inf"))
    assert world.names() == DENTRY_LEASE
    world.kernel.locked.add(DIRECTORY)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(world.lose, DIRECTORY)
        await world.kernel.waits.wait()
        # the next server may request the lock again meanwhile
        assert world.cache.has_names(inode_request(DIRECTORY // LOCK_GROUP).start)
        world.cache.renamed(DIRECTORY, name, DIRECTORY, b"b")
        world.kernel.locked.clear()
    assert world.cache.has_overdue_dentries(DIRECTORY) == (name == b"a")
    if name == b"a":
        await world.cache.wait_for_dentries(DIRECTORY)
        assert ("name", DIRECTORY, b"b") in world.kernel.told


async def test_a_rename_into_a_contended_directory_stops_caching_in_the_source(world, nursery):
    nursery.start_soon(world.cache.run)
    await world.lose(DIRECTORY)
    world.client.grant(DIRECTORY)
    assert world.names(INO, b"a") == world.names(INO, b"next") == DENTRY_LEASE
    world.cache.renamed(INO, b"a", DIRECTORY, b"b")
    assert world.names(INO) == 0
    with trio.fail_after(30):
        while not {("name", INO, b"next"), ("name", DIRECTORY, b"b")} <= set(world.kernel.told):
            await trio.sleep(0.01)


async def test_a_listing_is_invalidated_with_its_lock_and_again_if_it_was_recent(world, nursery, autojump_clock):
    # a thread sends it: without a pause of the clock the listing would have expired meanwhile
    autojump_clock.autojump_threshold = 0.05
    nursery.start_soon(world.cache.run)
    world.cache.remember(DIRECTORY)
    world.cache.listed(DIRECTORY, world.client.generation(DIRECTORY))
    listing = ("pages", DIRECTORY, 0, LISTING_SIZE)
    assert await world.lose(DIRECTORY, LockMode.READ) == []
    await trio.sleep(CONSUMED + 1)
    assert listing in await world.lose(DIRECTORY)
    world.client.grant(DIRECTORY)
    assert listing not in await world.lose(DIRECTORY)
    world.client.grant(DIRECTORY)
    world.cache.listed(DIRECTORY, world.client.generation(DIRECTORY))
    assert listing in await world.lose(DIRECTORY)
    await until(lambda: world.kernel.told.count(listing) > len(FOLLOW_UPS), FOLLOW_UPS[-1])


async def test_a_listing_is_dropped_when_one_of_its_inodes_is_evicted(world, nursery):
    nursery.start_soon(world.cache.run)
    world.cache.remember(DIRECTORY)
    world.cache.listed(DIRECTORY, world.client.generation(DIRECTORY))
    world.cache.remember(INO).listed_in = DIRECTORY
    world.cache.forget(INO, 1)
    # a thread sends it, which another clock would not wait for
    with trio.fail_after(KEPT / 10):
        while ("pages", DIRECTORY, 0, LISTING_SIZE) not in world.kernel.told:
            await trio.sleep(0.01)


async def test_a_listing_expires_with_its_attributes(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    world.cache.remember(DIRECTORY)
    # no other event wakes the task
    await trio.sleep(1)
    world.cache.listed(DIRECTORY, world.client.generation(DIRECTORY))
    await trio.sleep(KEPT - 1)
    assert world.kernel.told == []
    # a thread sends it, which the clock does not wait for: so this takes some seconds
    with trio.fail_after(100_000):
        while ("pages", DIRECTORY, 0, LISTING_SIZE) not in world.kernel.told:
            await trio.sleep(1)


async def test_a_listing_from_before_the_revocation_is_invalidated_soon(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    world.cache.remember(DIRECTORY)
    before = world.client.generation(DIRECTORY)
    assert await world.lose(DIRECTORY) == []
    world.client.grant(DIRECTORY)
    world.cache.listed(DIRECTORY, before)
    await until(
        lambda: world.kernel.told.count(("pages", DIRECTORY, 0, LISTING_SIZE)) >= len(FOLLOW_UPS), FOLLOW_UPS[-1]
    )


async def test_a_kernel_that_cannot_expire_dentries_caches_none(world):
    world.kernel.supports_expiry = False
    assert world.names() == 0
    assert not world.cache.may_keep_listings


async def test_dentries_have_a_lease_that_a_notification_ends(world, mock_clock):
    assert world.names() == world.cache.listed(DIRECTORY, world.client.generation(DIRECTORY)) == DENTRY_LEASE
    # the clock stands still
    assert await world.lose(DIRECTORY) == [("name", DIRECTORY, b"a")]


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_blocked_expiry_ends_when_the_last_lease_runs_out(world, autojump_clock, is_renamed):
    world.names()
    if is_renamed:
        await world.lose(DIRECTORY)
        world.client.grant(DIRECTORY)
    await trio.sleep(1)
    named_at = trio.current_time()
    assert world.names(INO if is_renamed else DIRECTORY) == DENTRY_LEASE
    await trio.sleep(0.5)
    if is_renamed:
        world.cache.renamed(INO, b"a", DIRECTORY, b"b")
    await lose_while_locked(world)
    assert trio.current_time() - named_at < CONSUMED, "the lock move does not wait"
    await world.cache.wait_for_dentries(DIRECTORY)
    world.kernel.locked.clear()
    assert trio.current_time() - named_at == pytest.approx(CONSUMED + DENTRY_LEASE)


async def test_inodes_are_kept_while_they_are_cached_or_open(world):
    assert world.client.kept == {1}
    world.cache.remember(INO)
    world.cache.remember(INO)
    world.cache.opened(INO, MAPS)
    world.cache.forget(INO, 1)
    world.cache.forget(INO, 1)
    assert world.client.kept == {1, INO}
    world.cache.closed(INO, MAPS)
    assert world.client.kept == {1}
    world.cache.forget(1, 5)
    assert world.client.kept == {1}


async def test_the_oldest_inodes_are_evicted_first(world, nursery, monkeypatch):
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.KNOWN_MAX", 100)
    monkeypatch.setattr("scoutfs.mount.kernel_cache.inodes.DROPPED_AT_ONCE", 20)
    world = World()
    nursery.start_soon(world.cache.run)
    world.cache.opened(INO)
    for ino in range(2000, 2100):
        world.cache.remember(ino)
    with trio.fail_after(20):
        while not world.kernel.told:
            await trio.sleep(0.001)
    # the root directory and the open file stay
    assert world.kernel.told == [("unused", *range(2000, 2018))]
    for ino in range(2000, 2018):
        world.cache.forget(ino, 1)
    for ino in range(3000, 3010):
        world.cache.remember(ino)
    assert len(world.kernel.told) == 1


async def test_a_forgotten_directory_has_no_dentries(world):
    world.cache.remember(DIRECTORY)
    assert world.names() > 0
    world.cache.forget(DIRECTORY, 1)
    assert ("name", DIRECTORY, b"a") not in await world.lose(DIRECTORY)
