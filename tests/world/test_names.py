"""Dentries that outlive the lock of their directory (kernel-caches §5)."""

import contextlib
from collections.abc import Iterator

import pytest

from scoutfs.mount.callers.call_numbers import LISTINGS
from scoutfs.mount.kernel_cache import inodes
from scoutfs.mount.kernel_cache.name_checks import BATCH
from tests.mount.requests import LOOKUP
from tests.world.linux import Inode, KernelThread, Mount, run
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_rejoining import fence
from tests.world.world import World, simulated

pytestmark = pytest.mark.long

BEFORE = {"absent": None, "removed": 1, "replaced": 2, "moved": 3, "kept": 4}
AFTER = {"absent": 5, "removed": None, "replaced": 3, "moved": None, "kept": 4}
"""Sizes of files by name, before and after `change`."""


def mount_of(host: Machine) -> Mount:
    return host.run(lambda calls: calls.mount)


def sizes(calls: SystemCalls, directory: str = "d") -> dict[str, int | None]:
    paths = {name: f"{directory}/{name}" for name in BEFORE}
    return {name: calls.size(path) if calls.exists(path) else None for name, path in paths.items()}


def change(calls: SystemCalls, directory: str = "d") -> None:
    calls.write_file(f"{directory}/absent", bytes(5))
    calls.unlink(f"{directory}/removed")
    calls.rename(f"{directory}/moved", "replaced")


@contextlib.contextmanager
def locked(calls: SystemCalls, directory: str = "d") -> Iterator[Inode]:
    """Hold the inode lock of a directory, which blocks the expiry of its dentries."""
    with calls.mount.walk(directory.encode().split()) as inode, inode.inode_lock.exclusive():
        yield inode


def start(world: World, directory: str = "d", *, opens_handles: bool = True) -> tuple[Machine, Machine]:
    """Return a host that has cached all names of `BEFORE`, and the leader."""
    there, here = world.start(1, 1)
    mount_of(here).opens_handles = opens_handles
    mount_of(here).drop_unused = lambda *arguments: None  # as if programs were using all dentries
    if directory:
        here.run(SystemCalls.mkdir, directory)
    for name, size in BEFORE.items():
        if size:
            here.run(SystemCalls.write_file, f"{directory}/{name}", bytes(size))
    here.run(SystemCalls.syncfs)
    assert here.run(sizes, directory) == BEFORE
    return here, there


def lookups(host: Machine) -> int:
    """Return the number of LOOKUP requests for the names of `BEFORE`."""
    host.run(SystemCalls.exists, "d")
    sent = mount_of(host).connection.sent
    before = sent[LOOKUP]
    assert host.run(sizes) == BEFORE
    return sent[LOOKUP] - before


@simulated
def test_names_stay_cached_for_ten_minutes_and_after_a_revocation(world: World) -> None:
    here, there = start(world)
    world.sleep(15)
    dentries = mount_of(here).root.children[b"d"].inode.children.values()
    assert min(dentry.valid_until for dentry in dentries) > world.now + 600
    assert lookups(here) == 0
    there.run(SystemCalls.write_file, "d/other", b"")
    assert lookups(here) == 1, "only for the negative dentry"


@pytest.mark.parametrize("others", [0, BATCH])
@pytest.mark.parametrize("directory", ["d", ""], ids=["below", "root"])
@pytest.mark.parametrize("kind", ["unblocked", "by handle", "by path"])
@simulated
def test_changes_are_seen_without_a_pause(world: World, kind: str, directory: str, others: int) -> None:
    here, there = start(world, directory, opens_handles=kind != "by path")
    here.run(lambda calls: [calls.exists(f"{directory}/{number}") for number in range(others)])
    begun = world.now

    def look_under_lock(calls: SystemCalls) -> None:
        with locked(calls, directory) as inode:
            there.run(change, directory)
            calls.mount.refresh(inode)
            assert {name for name in BEFORE if name.encode() in inode.children} == {"kept"}

    if kind == "unblocked":
        there.run(change, directory)
    else:
        here.run(look_under_lock)
    assert here.run(sizes, directory) == AFTER
    assert world.now - begun < 0.5


@simulated
def test_an_unreachable_mount_stays_right_and_falls_back_to_short_timeouts(world: World) -> None:
    here, there = start(world)
    mount_of(here).is_covered = True

    def check_permissions_under_lock(calls: SystemCalls) -> None:
        with locked(calls) as inode:
            there.run(SystemCalls.write_file, "d/absent", b"")
            with pytest.raises(OSError, match="Stale"):
                calls.mount.refresh(inode)
        assert calls.exists("d/absent")

    here.run(check_permissions_under_lock)
    world.sleep(inodes.REACH_INTERVAL + inodes.CONTENDED)
    assert here.run(sizes) == BEFORE | {"absent": 0}
    world.sleep(inodes.DENTRY_LEASE)
    dentries = mount_of(here).root.children[b"d"].inode.children.values()
    assert all(dentry.valid_until <= world.now for dentry in dentries)


@simulated
def test_a_late_reply_leaves_no_wrong_dentry(world: World) -> None:
    here, there = start(world)
    mount = mount_of(here)
    directory = mount.root.children[b"d"].inode
    delays = [8.0]
    mount.connection.starvation = lambda opcode: delays.pop() if delays and opcode == LOOKUP else 0.0
    late = here.start(lambda calls: mount.put(mount.lookup(directory, b"removed", is_forced=True)))
    world.wait_until(lambda: not delays, "the reply")
    there.run(change)
    assert here.run(SystemCalls.exists, "d/absent")
    late.result()
    assert here.run(sizes) == AFTER


@pytest.mark.parametrize("changer", ["leader", "fenced node"])
@simulated
def test_names_are_right_after_a_rejoin(world: World, changer: str) -> None:
    here, there = start(world)
    if changer == "fenced node":
        here.run(change)
        assert here.run(sizes) == AFTER
    rid = fence(world, here)
    if changer == "leader":
        there.run(change)
    world.await_rejoin(here, rid)
    assert here.run(sizes) == there.run(sizes) == (AFTER if changer == "leader" else BEFORE)


@simulated
def test_no_name_is_used_without_a_lease(world: World) -> None:
    here, there = start(world)
    mount = mount_of(here)
    directory = mount.root.children[b"d"].inode
    here.cut()
    there.run(change)

    def walk_from_working_directory(calls: SystemCalls) -> None:
        with (
            pytest.raises(OSError, match=r"Input/output error|No such file"),
            mount.walk([b"removed"], start=directory),
        ):
            pass

    job = here.start(walk_from_working_directory)
    here.heal()
    job.result()


@simulated
def test_a_dentry_that_moves_into_the_root_loses_its_long_timeout(world: World) -> None:
    here, _ = start(world)
    here.run(SystemCalls.move, "d/kept", "kept")
    world.sleep(inodes.DENTRY_LEASE)
    assert mount_of(here).root.children[b"kept"].valid_until <= world.now


@simulated
def test_a_flood_of_names_is_bounded_and_spares_other_directories(world: World) -> None:
    inodes.NAMES_MAX = 64
    here, there = start(world)
    here.run(SystemCalls.mkdir, "flood")
    dentries = mount_of(here).root.children[b"flood"].inode.children.values()
    for first in range(0, 600, 200):
        here.run(lambda calls, first=first: [calls.exists(f"flood/{number}") for number in range(first, first + 200)])
        assert 0 < sum(dentry.valid_until > world.now for dentry in dentries) <= inodes.NAMES_MAX
        world.sleep(2)
    assert lookups(here) == 0
    there.run(SystemCalls.write_file, "flood/0", b"")
    assert here.run(SystemCalls.exists, "flood/0")


@simulated
def test_a_rename_does_not_revive_a_dentry_that_a_forced_lookup_has_dropped(world: World) -> None:
    here, there = start(world)
    mount = mount_of(here)
    lookup = mount.lookup

    def change_between_the_lookups(directory: Inode, name: bytes, **how: bool) -> Inode | None:
        if name == b"new":
            mount.lookup = lookup
            there.run(change)
        return lookup(directory, name, **how)

    mount.lookup = change_between_the_lookups
    here.run(SystemCalls.rename, "d/replaced", "new")
    assert here.run(SystemCalls.size, "d/new") == AFTER["replaced"]


@simulated
def test_wrong_dentries_expire_even_if_their_directory_is_not_used(world: World) -> None:
    """An overlay uses them without a permission check."""
    here, there = start(world)
    there.run(SystemCalls.write_file, "d/other", b"")
    world.sleep(1)
    there.run(change)
    world.sleep(0.2)
    dentries = mount_of(here).root.children[b"d"].inode.children.values()
    assert all(dentry.valid_until <= world.now for dentry in dentries)


@simulated
def test_a_starved_thread_does_not_delay_the_expiry_of_other_names(world: World) -> None:
    here, there = start(world)
    here.start(lambda calls: calls.exists("d/absent2") or world.scheduler.sleep(60, b"R"))
    world.sleep(1)
    begun = world.now
    there.run(change)
    assert here.run(sizes) == AFTER
    assert world.now - begun < 0.5


@simulated
def test_no_walk_overtakes_a_listing_that_sleeps_in_a_page_fault(world: World) -> None:
    here, there = start(world)

    def list_slowly(calls: SystemCalls) -> None:
        with calls.mount.walk([b"d"]) as directory, directory.inode_lock.shared():
            run(calls.mount.connection.readdir(directory.ino, 0, 4096, 0))
            world.scheduler.current.system_call = b"%d 0x3\n" % LISTINGS[-1]
            there.run(change)
            walker = here.start(SystemCalls.size, "d")
            world.sleep(3)
            assert not walker.has_ended
        world.scheduler.current.system_call = b"0 0x0\n"
        walker.result()

    here.run(list_slowly)
    assert here.run(sizes) == AFTER


@simulated
def test_a_renamed_dentry_expires_without_a_use_of_its_new_directory(world: World) -> None:
    here, there = start(world)
    here.run(SystemCalls.mkdir, "e")
    here.run(SystemCalls.move, "d/kept", "e/kept")
    there.run(SystemCalls.write_file, "e/other", b"")
    world.sleep(1)
    there.run(SystemCalls.unlink, "e/kept")
    world.sleep(0.2)
    assert mount_of(here).root.children[b"e"].inode.children[b"kept"].valid_until <= world.now


@simulated
def test_an_overtaken_getattr_of_a_directory_succeeds_with_the_new_mode(world: World) -> None:
    here, there = start(world)
    directory = mount_of(here).root.children[b"d"].inode

    there.run(SystemCalls.listdir, "d")
    there.run(lambda calls: run(calls.mount.inodes[directory.ino].setattr(KernelThread(calls.mount), mode=0o700)))
    there.pause()
    looking = here.start(lambda calls: calls.mount.refresh(directory))
    node = here.inside.node
    world.wait_until(node.operations.inflight.pending, "the GETATTR", interval=0.001)
    here.inside.call(node.access.cache._notifications.invalidate_attributes, directory.ino)
    there.heal()
    looking.result()
    assert directory.access[0] & 0o777 == 0o700
