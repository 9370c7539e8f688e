"""Timeouts of replies, and notifications when a lock is revoked (kernel-caches §5 to §8)."""

import pytest
import trio
import trio.testing

from scoutfs.files.caller import ROOT
from scoutfs.files.namespace.create import create
from scoutfs.files.namespace.rename import Names
from scoutfs.format.payloads import LockMode
from scoutfs.format.superblock import ROOT_INO
from scoutfs.locks.ranges import LOCK_GROUP
from scoutfs.mount.fuse.notify import LISTING_SIZE
from scoutfs.mount.kernel_cache.follow_ups import FOLLOW_UPS
from scoutfs.mount.kernel_cache.inode_state import MAPS
from scoutfs.mount.kernel_cache.inodes import CONSUMED, CONTENDED, DENTRY_LEASE, KEPT, REACH_INTERVAL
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
    assert await world.lose(DIRECTORY) == []
    assert world.attributes() == world.names() == 0


async def test_a_listing_from_before_the_revocation_has_no_cacheable_names(world, mock_clock):
    before = world.client.generation(INO)
    await world.lose(INO)
    world.client.grant(INO)
    mock_clock.jump(CONTENDED)
    assert not world.cache.listed(INO, before)
    assert world.cache.listed(INO, world.client.generation(INO))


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
    again = [told for told in world.kernel.told if told[0] != "unused"]
    assert again == [("attributes", INO)] * len(FOLLOW_UPS)
    # This one is sent from a thread.  The test clock does not wait for it, and may bring further repeats meanwhile.
    await until(lambda: ("unused", INO) in world.kernel.told, 0.01)


async def test_an_invalidation_is_repeated_until_the_kernel_knows_the_inode(world, nursery, autojump_clock):
    nursery.start_soon(world.cache.run)
    world.cache.remember(INO)
    assert world.attributes(named=False) == KEPT
    world.kernel.unknown.add(INO)
    await world.lose(INO)
    await trio.sleep(10.5 * FOLLOW_UPS[-1])
    world.kernel.unknown.clear()
    world.kernel.told.clear()
    await trio.sleep(10 * FOLLOW_UPS[-1])
    assert world.kernel.told.count(("attributes", INO)) == 1


async def create_elsewhere(world: World, *names: bytes) -> None:
    """Revoke the lock of the root for another node, which creates files there; then grant it again."""
    await world.lose(ROOT_INO)
    for name in names:
        world.client.world.run(create, ROOT_INO, name, world.client.world.new_ino(), 0o100644, ROOT)
    world.client.grant(ROOT_INO)


async def test_the_expiry_is_repeated_for_a_thread_that_cannot_be_watched(world, nursery, monkeypatch, autojump_clock):
    # threads send them, which the test clock does not wait for
    monkeypatch.setattr("scoutfs.mount.kernel_cache.follow_ups.NAMES_TIMEOUT", float("inf"))
    nursery.start_soon(world.cache.run)
    assert world.names(ROOT_INO) == DENTRY_LEASE
    name = ("name", ROOT_INO, b"a")
    await create_elsewhere(world, b"a")
    await world.walk(ROOT_INO)
    await until(lambda: world.kernel.told.count(name) > len(FOLLOW_UPS), FOLLOW_UPS[-1])
    await trio.sleep(FOLLOW_UPS[-1])
    assert world.kernel.told == [name] * (1 + len(FOLLOW_UPS))


async def test_directory_attributes_are_not_cached_until_wrong_dentries_expire(world, nursery, mock_clock):
    nursery.start_soon(world.cache.run)
    world.cache.remember(INO)
    world.cache.remember(ROOT_INO + 100)
    assert world.attributes(ROOT_INO) == KEPT
    assert world.names(ROOT_INO, b"a") == world.cache.name_timeout(ROOT_INO, b"b", INO, 0) == DENTRY_LEASE
    assert await world.lose(ROOT_INO, LockMode.READ) == []
    assert world.attributes(ROOT_INO) == KEPT
    await create_elsewhere(world, b"a")
    assert (world.attributes(ROOT_INO), world.attributes(ROOT_INO + 100)) == (0, KEPT)
    # the clock stands still
    await world.walk(ROOT_INO)
    told = [told for told in world.kernel.told if told[0] != "unused"]
    assert told == [("attributes", ROOT_INO), ("name", ROOT_INO, b"a")]
    assert world.attributes(ROOT_INO) == KEPT


async def test_only_dentries_that_can_always_be_dropped_get_the_long_timeout(world, mock_clock):
    def timeout(dir_ino: int, pid: int) -> float:
        return world.cache.name_timeout(dir_ino, b"a", INO, pid)

    assert timeout(DIRECTORY, 7) == DENTRY_LEASE
    world.kernel.can_force_lookups = lambda: True
    mock_clock.jump(REACH_INTERVAL)
    assert timeout(DIRECTORY, 7) == KEPT
    assert timeout(ROOT_INO, 7) == timeout(DIRECTORY, 0) == DENTRY_LEASE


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


@pytest.mark.parametrize("is_renamed", [False, True])
async def test_a_blocked_expiry_ends_when_the_last_lease_runs_out(world, nursery, autojump_clock, is_renamed):
    nursery.start_soon(world.cache.run)
    world.names(ROOT_INO)
    await trio.sleep(1)
    named_at = trio.current_time()
    assert world.names(INO if is_renamed else ROOT_INO) == DENTRY_LEASE
    await trio.sleep(0.5)
    world.kernel.locked.add(ROOT_INO)
    if is_renamed:
        world.cache.renamed([Names(INO, b"a", ROOT_INO, b"b")], 0)
    await create_elsewhere(world, b"a")
    assert trio.current_time() - named_at < CONSUMED, "the lock move does not wait"
    await world.walk(ROOT_INO)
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
    assert world.cache.dentries_in(DIRECTORY) == []
