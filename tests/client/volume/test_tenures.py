"""Tenures of locks that other mounts request (spec 05 §2.4)."""

from __future__ import annotations

from pathlib import Path
from typing import ClassVar

import pytest
import trio

from scoutfs.client.volume import locking, tenures
from scoutfs.client.volume.held_locks import NoKernel
from scoutfs.client.volume.tenures import COSTS, LONGEST, LONGEST_PAUSE, PAUSE, SHORTEST, TENURES_MAX, Tenures
from scoutfs.files.store import LockRequest, inode_request
from scoutfs.format.net import Command
from scoutfs.format.payloads import LockMode
from scoutfs.locks.messages import LockMessage
from scoutfs.network.session import PeerRequest
from tests.client.cluster import ROOT_INO, Mount, mounted

LOCK = b"lock"


def test_a_tenure_begins_when_the_first_use_ends() -> None:
    tenures = Tenures()
    assert tenures.end(LOCK) == 0
    tenures.granted(LOCK, 100.0)
    assert tenures.end(LOCK) == 100.0 + LONGEST, "as long as no operation has ended"
    tenures.used(LOCK, 100.001)
    assert tenures.end(LOCK) == 100.001 + SHORTEST
    tenures.used(LOCK, 100.04)
    assert tenures.end(LOCK) == 100.001 + SHORTEST
    tenures.granted(LOCK, 200.0)
    tenures.used(LOCK, 200.001)
    assert tenures.end(LOCK) == 200.001 + SHORTEST


@pytest.mark.parametrize(("first_use", "release", "length"), [(0.004, 0.006, 0.01 * COSTS), (0.04, 0.1, LONGEST)])
def test_a_tenure_is_a_multiple_of_the_cost_of_a_hand_over(first_use: float, release: float, length: float) -> None:
    tenures = Tenures()
    tenures.released(release)
    tenures.granted(LOCK, 0.0)
    tenures.used(LOCK, first_use)
    assert tenures.end(LOCK) == pytest.approx(first_use + length)


def test_releases_without_a_commit_shorten_the_next_tenures_slowly() -> None:
    tenures = Tenures()
    tenures.released(0.016)
    tenures.released(0.0)
    assert tenures.cost == 0.008
    tenures.released(0.02)
    assert tenures.cost == 0.02


def test_pauses_are_longer_after_a_release_that_was_too_early() -> None:
    tenures = Tenures()
    tenures.released(0.02)
    tenures.granted(LOCK, 0.0)
    assert tenures.pause(LOCK) == PAUSE
    tenures.paused(LOCK, 0.01)
    tenures.requested(LOCK, 0.012)
    assert tenures.pause(LOCK) == 0.02
    tenures.released(1.0)
    assert tenures.pause(LOCK) == LONGEST_PAUSE
    tenures.paused(LOCK, 5.0)
    tenures.requested(LOCK, 7.0)
    assert tenures.pause(LOCK) == PAUSE


def test_an_unused_lock_is_released_without_a_pause_until_that_proves_premature() -> None:
    tenures = Tenures()
    tenures.released(0.02)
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


def grants(mount: Mount) -> int:
    """Return how often a mount was granted a lock for reading."""
    return mount.files.locks.last_gen


async def test_nodes_that_create_files_in_one_directory_keep_its_lock_for_a_while(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # long enough for a busy machine
    monkeypatch.setattr(tenures, "SHORTEST", 1.0)
    monkeypatch.setattr(tenures, "LONGEST", 1.0)
    monkeypatch.setattr(tenures, "PAUSE", 0.2)
    async with mounted(tmp_path) as cluster:
        names = set()

        async def work(mount: Mount) -> None:
            for number in range(100):
                names.add(name := b"%d of %d" % (number, mount.slot))
                await mount.make(name)

        async with trio.open_nursery() as nursery:
            for mount in cluster.mounts:
                nursery.start_soon(work, mount)
        assert sum(map(grants, cluster.mounts)) < 50, "for 200 files"
        assert [set(await mount.names()) for mount in cluster.mounts] == [names, names]
        await cluster.leave()
        assert cluster.errors() == []
    assert cluster.problems() == []


async def test_a_reader_keeps_the_lock_for_several_requests(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tenures, "SHORTEST", 1.0)
    monkeypatch.setattr(tenures, "LONGEST", 1.0)
    monkeypatch.setattr(tenures, "PAUSE", 0.2)
    async with mounted(tmp_path) as cluster:
        writer, reader = cluster.mounts
        before = grants(reader)

        async def write(until: trio.Event) -> None:
            number = 0
            while not until.is_set():
                await writer.make(b"%d" % number)
                number += 1

        listed = trio.Event()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(write, listed)
            for _ in range(20):
                await reader.names()
                await trio.sleep(0.01)
            listed.set()
        assert grants(reader) - before < 10, "for 20 listings"


async def test_an_invalidation_of_the_previous_server_is_dropped(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        files = cluster.mounts[0].files
        ino = await cluster.mounts[0].make(b"file")
        directory, file = inode_request(ROOT_INO >> 10), inode_request(ino >> 10)

        def want_back(lock: LockRequest) -> None:
            files._locking._tenures.granted(lock.start, trio.current_time())
            message = LockMessage(lock.start, LockMode.WRITE, LockMode.NULL)
            # the connection does not exist, so no server waits for the response
            files.asked(PeerRequest(Command.LOCK, 1, message.build(), -1))

        want_back(directory)
        files.server_changed()
        want_back(file)
        assert files.locks.is_free(file), "it has just been granted"
        while files.locks.is_free(file):
            await trio.sleep(PAUSE)
        assert files.locks.is_free(directory)


@pytest.fixture
def endless_tenures(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("SHORTEST", "LONGEST", "PAUSE", "LONGEST_PAUSE"):
        monkeypatch.setattr(tenures, name, 1e6)


def request_back(mount: Mount, lock: LockRequest) -> None:
    """Revoke a lock on a connection that does not exist, so that no server waits for the response."""
    mount.files.asked(PeerRequest(Command.LOCK, 1, LockMessage(lock.start, LockMode.WRITE, LockMode.NULL).build(), -1))


UNUSED = inode_request(1 << 30, LockMode.WRITE)
"""Lock that no background work takes."""


@pytest.mark.usefixtures("endless_tenures")
async def test_a_lock_no_longer_in_use_is_released_immediately(tmp_path: Path) -> None:
    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        async with mount.files.locked(UNUSED):
            pass
        assert mount.files.locks.is_free(UNUSED)
        request_back(mount, UNUSED)
        assert not mount.files.locks.is_free(UNUSED)


@pytest.mark.usefixtures("endless_tenures")
async def test_a_lock_in_use_is_kept_while_its_dentries_expire(tmp_path: Path) -> None:
    expiring = trio.Event()

    class Kernel(NoKernel):
        async def forget_names(self, start: bytes) -> None:
            expiring.set()

    async with mounted(tmp_path) as cluster:
        mount = cluster.mounts[0]
        mount.files.serve_kernel(Kernel())
        async with mount.files.locked(UNUSED):
            pass
        async with mount.files.locked(UNUSED):
            request_back(mount, UNUSED)
        await expiring.wait()
        assert mount.files.locks.is_free(UNUSED)


async def test_the_kernel_side_is_notified_that_a_lock_was_contended(tmp_path: Path) -> None:
    class Kernel(NoKernel):
        told: ClassVar[list[bytes]] = []

        def contended(self, start: bytes) -> None:
            self.told.append(start)

    async with mounted(tmp_path) as cluster:
        user, other = (mount.files for mount in cluster.mounts)
        other.serve_kernel(Kernel())
        request = inode_request(ROOT_INO >> 10, LockMode.WRITE)

        async def use(task_status: trio.TaskStatus[None]) -> None:
            async with user.locked(request):
                task_status.started()
                await trio.sleep(2 * locking.SLOW_GRANT)

        async with trio.open_nursery() as nursery:
            await nursery.start(use)
            async with other.locked(request):
                assert Kernel.told == [request.start]
