"""Tenures of locks that other nodes request (spec 05 §2.4)."""

import itertools

import pytest
import trio

from scoutfs.client.volume import locking, tenures
from scoutfs.client.volume.held_locks import NoKernel
from scoutfs.client.volume.tenures import COSTS, LONGEST, LONGEST_PAUSE, PAUSE, SHORTEST, TENURES_MAX, Tenures
from scoutfs.client.volume.volume_client import VolumeClient
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage
from scoutfs.network.session import PeerRequest
from tests.world import steps
from tests.world.machine import Machine
from tests.world.operations import ROOT_INO, Operations
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulated

LOCK = b"lock"


def with_release(took: float) -> Tenures:
    """Return tenures after many releases of LOCK that took this long."""
    tenures = Tenures()
    tenures.granted(LOCK, -100.0)
    for _ in range(20):
        tenures.released(LOCK, took)
    return tenures


def length(tenures: Tenures, start: bytes = LOCK) -> float:
    """Return the length of a new tenure whose first use takes no time."""
    tenures.granted(start, 0.0)
    tenures.used(start, 0.0)
    return tenures.end(start)


def test_a_tenure_begins_when_the_first_use_ends() -> None:
    assert Tenures().end(LOCK) == 0
    tenures = with_release(0.001)
    tenures.granted(LOCK, 100.0)
    assert tenures.end(LOCK) == 100.0 + LONGEST, "as long as no operation has ended"
    tenures.used(LOCK, 100.001)
    assert tenures.end(LOCK) == 100.001 + SHORTEST
    tenures.used(LOCK, 100.04)
    assert tenures.end(LOCK) == 100.001 + SHORTEST
    tenures.granted(LOCK, 200.0)
    tenures.used(LOCK, 200.001)
    assert tenures.end(LOCK) == 200.001 + SHORTEST


@pytest.mark.parametrize(("first_use", "release", "expected"), [(0.004, 0.006, 0.01 * COSTS), (0.04, 0.1, LONGEST)])
def test_a_tenure_is_a_multiple_of_the_cost_of_a_hand_over(first_use: float, release: float, expected: float) -> None:
    tenures = with_release(release)
    tenures.granted(LOCK, 0.0)
    tenures.used(LOCK, first_use)
    assert tenures.end(LOCK) == pytest.approx(first_use + expected)


def test_releases_without_a_commit_shorten_the_next_tenures_slowly() -> None:
    tenures = with_release(0.016)
    tenures.released(LOCK, 0.0)
    assert length(tenures) == 0.008 * COSTS
    tenures.released(LOCK, 0.018)
    assert length(tenures) == 0.018 * COSTS


def test_a_stall_is_forgotten_within_a_few_moves() -> None:
    tenures = with_release(60.0)
    for _ in range(5):
        tenures.released(LOCK, 0.0)
    assert length(tenures) == SHORTEST


def test_an_expensive_move_does_not_delay_other_locks() -> None:
    tenures = with_release(0.001)
    tenures.granted(b"other", 0.0)
    tenures.released(b"other", 0.1)
    assert length(tenures) == SHORTEST
    tenures.paused(LOCK, 0.01)
    tenures.requested(LOCK, 0.02)
    assert tenures.has_stopped(LOCK)


def test_a_lock_that_has_not_moved_yet_gets_the_longest_tenure() -> None:
    assert length(Tenures()) == LONGEST


def test_the_time_until_a_lock_that_was_requested_ahead_is_used_is_no_cost() -> None:
    tenures = with_release(0.001)
    tenures.granted(LOCK, 0.0, is_awaited=False)
    tenures.used(LOCK, 10.0)
    assert tenures.end(LOCK) == 10.0 + SHORTEST


def test_pauses_are_longer_after_a_release_that_was_too_early() -> None:
    tenures = with_release(0.02)
    tenures.granted(LOCK, 0.0)
    assert tenures.pause(LOCK) == PAUSE
    tenures.paused(LOCK, 0.01)
    tenures.requested(LOCK, 0.012)
    assert tenures.pause(LOCK) == 0.02
    tenures.released(LOCK, 1.0)
    assert tenures.pause(LOCK) == LONGEST_PAUSE
    tenures.paused(LOCK, 5.0)
    tenures.requested(LOCK, 7.0)
    assert tenures.pause(LOCK) == PAUSE


def test_an_unused_lock_is_released_without_a_pause_until_that_proves_premature() -> None:
    tenures = with_release(0.02)
    tenures.granted(LOCK, 0.0)
    assert not tenures.has_stopped(LOCK), "the first use is still to come"
    tenures.used(LOCK, 0.001)
    assert tenures.has_stopped(LOCK)
    tenures.paused(LOCK, 0.01)
    tenures.requested(LOCK, 0.012)
    assert not tenures.has_stopped(LOCK)
    tenures.paused(LOCK, 5.0)
    tenures.requested(LOCK, 7.0)
    assert tenures.has_stopped(LOCK)


def test_the_oldest_tenures_are_forgotten() -> None:
    tenures = Tenures()
    tenures.granted(LOCK, 0.0)
    for number in range(TENURES_MAX):
        tenures.granted(b"%d" % number, 0.0)
    assert tenures.end(LOCK) == 0
    assert tenures.end(b"0") > 0


def grants(host: Machine) -> int:
    """Return how often a node was granted a lock for reading."""
    return host.inside.files.locks.last_gen


@simulated
def test_nodes_that_create_files_in_one_directory_keep_its_lock_for_a_while(world: World) -> None:
    hosts = world.start(1, 1)
    names = {host: [f"{number} of {host}" for number in range(100)] for host in hosts}

    def create_files(calls: SystemCalls, host: Machine) -> None:
        for name in names[host]:
            calls.write_file(name, b"")

    for job in [host.start(create_files, host) for host in hosts]:
        job.result()
    assert sum(map(grants, hosts)) < 50, "for 200 files"
    for host in hosts:
        assert host.run(SystemCalls.listdir, "") == sorted(names[hosts[0]] + names[hosts[1]])
    steps.finish(world)


@simulated
def test_a_reader_keeps_the_lock_for_several_requests(world: World) -> None:
    writer, reader = map(Operations, world.start(1, 1))
    # Moving the lock must cost more than the pauses of the writer.
    world.storage.latency = 0.005
    before = grants(reader.host)

    async def write() -> None:
        for number in itertools.count():
            await writer.asynchronous.make(b"%d" % number)
            await trio.sleep(PAUSE / 2)

    writer.make(b"first")
    writer.inside.start(write)
    for _ in range(20):
        reader.names()
        world.sleep(PAUSE / 2)
    assert grants(reader.host) - before < 10, "for 20 listings"


def request_back(files: VolumeClient, lock: LockRequest) -> None:
    """Revoke a lock on a connection that does not exist, so that no server waits for the response."""
    files.asked(PeerRequest(Command.LOCK, 1, LockMessage(lock.start, LockMode.WRITE, LockMode.NULL).build(), -1))


@simulated
def test_an_invalidation_of_the_previous_server_is_dropped(world: World) -> None:
    [node] = map(Operations, world.start(1))
    files = node.files
    ino = node.make(b"file")
    directory, file = inode_request(ROOT_INO >> 10), inode_request(ino >> 10)

    def revoke_after_grant(lock: LockRequest) -> None:
        files._locking._tenures.granted(lock.start, trio.current_time())
        request_back(files, lock)

    async def check() -> None:
        revoke_after_grant(directory)
        files.server_changed()
        revoke_after_grant(file)
        assert files.locks.is_free(file), "it has just been granted"
        while files.locks.is_free(file):
            await trio.sleep(PAUSE)
        await trio.sleep(LONGEST)
        assert files.locks.is_free(directory)

    node.inside.call(check)


@pytest.fixture
def endless_tenures(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SHORTEST", "LONGEST", "PAUSE", "LONGEST_PAUSE"):
        monkeypatch.setattr(tenures, name, 1e6)


UNUSED = inode_request(1 << 30, LockMode.WRITE)
"""Lock that no background work takes."""


@pytest.mark.usefixtures("endless_tenures")
@simulated
def test_a_lock_no_longer_in_use_is_released_immediately(world: World) -> None:
    [host] = world.start(1)
    files = host.inside.files

    async def check() -> None:
        async with files.locked(UNUSED):
            pass
        assert files.locks.is_free(UNUSED)
        request_back(files, UNUSED)
        assert not files.locks.is_free(UNUSED)

    host.inside.call(check)


@simulated
def test_the_kernel_side_is_notified_that_a_lock_was_contended(world: World) -> None:
    user, other = (host.inside for host in world.start(1, 1))
    contended: list[bytes] = []
    request = inode_request(ROOT_INO >> 10, LockMode.WRITE)
    taken = trio.Event()

    class Kernel(NoKernel):
        def contended(self, start: bytes) -> None:
            contended.append(start)

    async def use() -> None:
        async with user.files.locked(request):
            taken.set()
            await trio.sleep(2 * locking.SLOW_GRANT)

    async def check() -> None:
        other.files.serve_kernel(Kernel())
        async with other.files.locked(request):
            assert contended == [request.start]

    user.start(use)
    user.call(taken.wait)
    other.call(check)
