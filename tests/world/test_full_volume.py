"""A full volume, mostly with an archive under the real service (docs/guarantees.md#archive)."""

import contextlib
import errno
import os
import re
from collections.abc import Callable
from unittest import mock

import pytest
import trio

from scoutfs.archive.jobs.queue_releaser import LONG_WAIT
from scoutfs.client.volume import space_requests
from scoutfs.format.net import EXTENSIONS, GreetingFlag
from scoutfs.mount.handlers.allocating import Allocating
from scoutfs.mount.handlers.space_waits import SpaceWaits
from scoutfs.mount.kernel_cache.notifier import Notifier
from scoutfs.server import service as server
from tests.mount.requests import Failed
from tests.world.commands import ArchiveService, are_offline, init_archive, run_command, start_command
from tests.world.ingest_search import CHUNK, MIB, IngestSearch, SlowTarget, contents, read_file
from tests.world.linux import KernelThread, run
from tests.world.machine import Machine
from tests.world.system_calls import SystemCalls
from tests.world.test_df import df
from tests.world.world import World, simulated

VOLUME = 12 * MIB


def start(world: World, count: int = 2, *, serves: bool = True) -> tuple[list[Machine], SlowTarget]:
    target = SlowTarget(world)
    hosts = world.start(1, count - 1, data_blocks=VOLUME // 4096)
    init_archive(hosts[0])
    if serves:
        service = ArchiveService(hosts[0])
        world.wait_until(lambda: service.leads, "the service")
    return hosts, target


def write(calls: SystemCalls, name: str, size: int, pause: Callable[[], None] = lambda: None) -> None:
    data = contents(name, size)
    with calls.opened(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
        for offset in range(0, size, CHUNK):
            calls.write(file, offset, data[offset : offset + CHUNK])
            pause()


def write_files(calls: SystemCalls, prefix: str, count: int) -> None:
    for nr in range(count):
        write(calls, f"{prefix}{nr}", MIB)


def preallocate(calls: SystemCalls, name: str, size: int) -> None:
    with calls.opened(name, os.O_WRONLY | os.O_CREAT) as file:
        calls.preallocate(file, 0, size)


def fill_until_rationed(world: World, hosts: list[Machine]) -> None:
    first = hosts[0]
    first.run(SystemCalls.write_file, "filler", b"")
    run_command(first, "archive", "skip", first.mount_point / "filler")
    first.run(write, "filler", 9 * MIB)
    first.run(SystemCalls.syncfs)
    world.wait_until(lambda: all(host.inside.client.conversation.space.is_rationed for host in hosts), "rations")


@simulated
def test_df_does_not_offer_the_reserve_for_recalls(world: World) -> None:
    hosts, _ = start(world)
    fill_until_rationed(world, hosts)
    for host in hosts:
        found = df(host)
        assert found.f_bfree - found.f_bavail == VOLUME // 4096 // 128


@pytest.mark.parametrize("fault", ["no_fault", "fault_target_down", "fault_kill_service", "fault_power_off"])
@simulated
def test_a_wait_is_bounded_by_the_size_of_its_own_request(world: World, fault: str) -> None:
    search = IngestSearch(world)
    search.run(getattr(search, fault))
    if fault == "no_fault":
        assert search.target.uploaded < 1.1 * sum(search.written.values())


@simulated
def test_files_that_fit_only_two_at_a_time_are_all_finished_without_much_traffic(world: World) -> None:
    hosts, target = start(world, 3)
    size = 5 * MIB
    names = {f"{host.nr}{letter}": host for host in hosts for letter in "ab"}
    for job in [host.start(write, name, size, lambda: world.sleep(0.1)) for name, host in names.items()]:
        job.result()
    assert target.uploaded < 1.1 * size * len(names)
    for name in names:
        assert hosts[0].run(read_file, name, size) == contents(name, size)


@simulated
def test_a_file_that_is_being_written_goes_after_all_closed_ones(world: World) -> None:
    (first, second), _ = start(world)
    shell = second.shell()
    file = shell.call("open", "growing", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    shell.call("write", file, 0, bytes(CHUNK))
    shell.call("syncfs")
    first.run(write_files, "new", 20)
    assert are_offline(first, "new0")
    assert not are_offline(first, "growing")


@simulated
def test_the_space_of_a_deleted_file_reaches_a_waiter_at_once_and_a_long_wait_is_a_problem(
    world: World,
) -> None:
    (first, second), target = start(world)
    target.is_down = True
    first.run(write, "old", 8 * MIB)
    writer = second.start(write, "new", 6 * MIB)
    world.sleep(LONG_WAIT + 3)
    assert not writer.has_ended
    world.take_new_lines()
    assert start_command(second, "archive", "status", second.mount_point).result() == 1
    shown = "\n".join(world.take_new_lines())
    assert "programs have been waiting for free space" in shown
    assert re.search(r"releasing[a-z, ]* (is|are) failing on .*: the target is down", shown)
    first.run(SystemCalls.unlink, "old")
    begun = world.now
    writer.result()
    assert world.now - begun < 1.0


@simulated
def test_an_append_stays_whole_while_blocks_are_rationed(world: World) -> None:
    """Each record begins in a block that the file has, and needs more."""

    def append(calls: SystemCalls, letter: bytes) -> None:
        with calls.opened("log", os.O_WRONLY | os.O_APPEND) as file:
            for _ in range(count):
                calls.write(file, 0, letter * size)

    count, size = 15, 10_000
    hosts, _ = start(world)
    hosts[0].run(SystemCalls.write_file, "log", b"")
    run_command(hosts[0], "archive", "skip", hosts[0].mount_point / "log")
    fill_until_rationed(world, hosts)
    space_requests.ASKED_LEAST = 1
    for job in [host.start(append, letter) for host, letter in zip(hosts, (b"a", b"b"))]:
        job.result()
    data = hosts[0].run(read_file, "log", 2 * count * size)
    assert [len(set(data[at : at + size])) for at in range(0, len(data), size)] == [1] * 2 * count


def start_full(world: World, free: int) -> list[Machine]:
    """Return two hosts with an archive but no service, a number of free blocks, and a log of almost one block."""

    def fill(calls: SystemCalls) -> None:
        with calls.opened("filler", os.O_WRONLY | os.O_CREAT) as file:
            calls.preallocate_all(file)
            if free:
                calls.punch_hole(file, 0, free * 4096)

    hosts = world.start(1, 1, data_blocks=VOLUME // 4096)
    hosts[0].run(SystemCalls.write_file, "log", b"." * 4090)
    hosts[0].run(fill)
    init_archive(hosts[0])
    return hosts


def append_directly(calls: SystemCalls, data: bytes) -> int:
    with calls.opened("log", os.O_WRONLY | os.O_APPEND) as file:
        return run(calls.mount.connection.write(file.handle, 0, data))


@pytest.mark.parametrize("size", [100, 10_000], ids=["line", "larger than the free space"])
@simulated
def test_no_other_record_lands_in_an_append_that_waits_for_space(world: World, size: int) -> None:
    first, second = start_full(world, free=size > 4096)
    waiting = first.start(append_directly, b"a" * size)
    world.sleep(3)
    assert not waiting.has_ended
    other = second.start(append_directly, b"b")
    world.sleep(3)
    second.run(SystemCalls.unlink, "filler")
    assert other.result() == 1
    count = waiting.result()
    assert count == size or size > 4096
    data = first.run(read_file, "log", 4090 + count + 1)
    assert data[4090:].strip(b"b") == b"a" * count


def append_in_two_requests(calls: SystemCalls, between: Callable[[SystemCalls], None]) -> int:
    """Append 100 bytes through the page cache, where Linux first sends those that complete the last page."""
    count = 0
    with calls.opened("log", os.O_RDWR) as file, contextlib.suppress(Failed):
        sender = os.O_RDWR | os.O_APPEND, KernelThread(calls.mount).who, 0
        count += run(calls.mount.connection.write(file.handle, 4090, b"a" * 6, *sender))
        between(calls)
        count += run(calls.mount.connection.write(file.handle, 4096, b"a" * 94, *sender))
    return count


@simulated
def test_a_cached_append_waits_for_space_before_its_first_request(world: World) -> None:
    first, second = start_full(world, free=0)
    waiting = first.start(append_in_two_requests, lambda calls: None)
    world.sleep(3)
    assert not waiting.has_ended
    other = second.start(append_directly, b"b")
    world.sleep(3)
    second.run(SystemCalls.unlink, "filler")
    assert (other.result(), waiting.result()) == (1, 100)
    assert second.run(read_file, "log", 4191)[4090:].strip(b"b") == b"a" * 100


@simulated
def test_a_cached_append_ends_short_if_it_loses_its_block_and_its_place(world: World) -> None:
    def extend(calls: SystemCalls) -> None:
        with calls.opened("log", os.O_WRONLY) as file:
            calls.truncate(file, 4097)

    first, second = start_full(world, free=1)
    waiting = first.start(append_in_two_requests, lambda calls: calls.write_file("thief", b"x"))
    world.sleep(3)
    assert not waiting.has_ended
    second.run(extend)
    second.run(SystemCalls.unlink, "filler")
    assert waiting.result() == 6


@simulated
def test_small_writes_share_their_grants(world: World) -> None:
    def append(calls: SystemCalls) -> None:
        with calls.opened("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND) as file:
            for _ in range(2 * space_requests.ASKED_LEAST):
                calls.write(file, 0, bytes(4096))

    hosts, _ = start(world)
    fill_until_rationed(world, hosts)
    space = hosts[1].inside.client.conversation.space
    with mock.patch.object(space, "ask", wraps=space.ask) as ask:
        hosts[1].run(append)
    assert 2 <= ask.call_count <= 4


@simulated
def test_other_hosts_get_the_blocks_of_a_failed_fallocate_at_once(world: World) -> None:
    first, second = world.start(1, 1, data_blocks=VOLUME // 4096)
    first.run(preallocate, "old", 4 * MIB)
    with pytest.raises(Failed):
        first.run(preallocate, "image", 10 * MIB)
    second.run(preallocate, "new", 6 * MIB)


@pytest.mark.parametrize("stage", ["waiting", "giving_back", "given_back"])
@simulated
def test_a_failed_fallocate_leaves_the_blocks_that_another_host_counts_on(world: World, stage: str) -> None:
    """The parameter says how far the failing call has come when the other one sends its notice."""
    first, second = world.start(1, 1, data_blocks=VOLUME // 4096)
    first.run(preallocate, "old", 4 * MIB)
    paused, resumed, wait = [], [], SpaceWaits.wait

    def pause_before(cls: type, name: str, is_over: Callable[[], object]) -> None:
        method = getattr(cls, name)

        async def later(*arguments: object, **keywords: object) -> None:
            setattr(cls, name, method)
            paused.append(name)
            while not is_over():
                await trio.sleep(0.01)
            await method(*arguments, **keywords)

        setattr(cls, name, later)

    if stage == "giving_back":  # an interrupted call fails without the lock
        SpaceWaits.wait = mock.AsyncMock(side_effect=OSError(errno.EINTR, "interrupted"))
    pause_before(SpaceWaits, "wait", lambda: resumed)
    failing = first.start(preallocate, "image", 10 * MIB)
    world.wait_until(lambda: paused, "the lack of space")
    if stage != "waiting":
        # While the other host holds the lock for its notice, the failed call cannot free its blocks yet.
        step = (Notifier, "tell") if stage == "giving_back" else (Allocating, "_secure")
        pause_before(*step, lambda: resumed.append(True) or failing.has_ended)
    second.run(preallocate, "image", 2 * MIB)
    resumed.append(True)
    with pytest.raises(Failed):
        failing.result()
    if stage == "giving_back":  # only this call has had to answer before its blocks were free
        SpaceWaits.wait = wait
        world.sleep(1)
    first.run(preallocate, "new", 4 * MIB)
    with pytest.raises(Failed):
        first.run(preallocate, "more", 3 * MIB)


@pytest.mark.parametrize("has_log", [False, True])
@pytest.mark.parametrize("way", ["unlink", "truncate"])
@simulated
def test_without_an_archive_other_hosts_get_freed_blocks_at_once(world: World, way: str, has_log: bool) -> None:
    world.has_intent_log = has_log
    _, first, second = world.start(1, 2, data_blocks=VOLUME // 4096)
    # Another lock covers the first file, so that no revocation causes the commit.
    first.run(SystemCalls.mkdir, "own")
    first.run(preallocate, "own/old", 8 * MIB)
    shell = second.shell()
    file = shell.call("open", "new", os.O_WRONLY | os.O_CREAT)
    with pytest.raises(Failed):
        shell.call("preallocate", file, 0, 6 * MIB)
    if way == "unlink":
        first.run(SystemCalls.unlink, "own/old")
    else:
        first.run(lambda calls: calls.truncate(calls.open("own/old", os.O_WRONLY), 0))
    for offset in range(0, 6 * MIB, CHUNK):
        shell.call("write", file, offset, bytes(CHUNK))


@simulated
def test_a_command_recalls_into_a_full_volume_without_any_service(world: World) -> None:
    (first, second), _ = start(world, serves=False)
    first.run(write, "old", 6 * MIB)
    run_command(first, "archive", "release", first.mount_point / "old")
    first.run(write_files, "new", 10)
    run_command(second, "archive", "recall", second.mount_point / "old")
    assert first.run(read_file, "old", 6 * MIB) == contents("old", 6 * MIB)


@pytest.mark.parametrize("has_queue", [True, False])
@simulated
def test_only_a_file_that_can_never_fit_is_refused(world: World, has_queue: bool) -> None:
    if not has_queue:  # the leader runs version 0.4.0
        server.EXTENSIONS = EXTENSIONS ^ GreetingFlag.SPACE
    (host,), _ = start(world, 1)
    host.run(write_files, "new", 16)
    with pytest.raises(Failed) as refusal:
        host.run(write, "huge", VOLUME)
    assert refusal.value.errno == errno.ENOSPC
    assert host.run(read_file, "new0", MIB) == contents("new0", MIB)
