"""A leader that dies, and one that leaves, while workloads run on all mounts: the others notice only a delay."""

from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from tests.mounted.cluster import Cluster, Mount, Volume, wait_until
from tests.mounted.journal import GONE, Appender, Program, Worker
from tests.mounted.test_writing import assert_undamaged

HEARTBEAT_TIMEOUT = 2.0
OPTIONS = ("quorum_heartbeat_timeout_ms=2000", "wait=30")
FAILOVER = HEARTBEAT_TIMEOUT + 1.5 + 5.0
"""Maximum delay in seconds of an operation during a failover; 5 of them because the machine may be busy.

It is less than any timeout that a step could run into.  `scripts/bench/quorum` measures the delay itself.
"""


class Job:
    """A workload in a thread."""

    def __init__(self, worker: Worker, pool: ThreadPoolExecutor) -> None:
        self.worker = worker
        self._pool = pool
        self._stopping = False
        self._done: Future[None]
        self.start()

    def start(self) -> None:
        self._stopping = False
        self._done = self._pool.submit(self.worker.run, lambda: self._stopping)

    def goes_on(self) -> None:
        """Wait until it has completed and synced an operation that started after this call."""
        syncs = self.worker.syncs

        def more() -> bool:
            if self._done.done():
                self._done.result()
            return self.worker.syncs > syncs + 1

        wait_until(more, "more work", 60)

    def ends(self) -> None:
        """Stop it, and check that all operations have succeeded."""
        self._stopping = True
        self._done.result(timeout=60)

    def is_killed(self) -> None:
        """Wait until it has noticed that its mount is gone."""
        with pytest.raises(OSError) as caught:
            self._done.result(timeout=60)
        assert caught.value.errno in GONE


class Host:
    """A member with two workloads: one with its own files, and one with files that all mounts share."""

    def __init__(self, mount: Mount, pool: ThreadPoolExecutor) -> None:
        self.mount = mount
        self.program = Program(mount.directory / f"of-{mount.directory.name}", mount.rid)
        self.program.top.mkdir()
        self.program.sync_directory()
        self.appender = Appender(mount.directory / "shared", mount.directory.name)
        self.jobs = [Job(self.program, pool), Job(self.appender, pool)]

    def goes_on(self) -> None:
        for job in self.jobs:
            job.goes_on()


@contextmanager
def killed_after_a_failure(cluster: Cluster) -> Iterator[None]:
    """Make sure that no workload blocks forever on a mount that hangs."""
    try:
        yield
    except BaseException:
        cluster.clean_up()
        raise


def slowest_after(hosts: list[Host], moves: Callable[[], object]) -> float:
    """Move the server by calling `moves`; return the duration of the slowest operation on unshared files."""
    for host in hosts:
        host.program.slowest = 0.0
    moves()
    for host in hosts:
        host.goes_on()
    return max(host.program.slowest for host in hosts)


def make_shared(cluster: Cluster, volume: Volume) -> None:
    """Create the shared files through a separate mount.

    A lock covers many inodes of the mount that created them, and other workloads must not wait for it.
    """
    client = cluster.mount(volume, None, "wait=30")
    shared = client.directory / "shared"
    for directory in (shared, shared / "new", shared / "done"):
        directory.mkdir()
    (shared / "log").touch()
    client.umount()


@pytest.mark.slow
def test_workloads_continue_while_the_server_moves(cluster: Cluster) -> None:
    volume = cluster.volume(3)
    members = cluster.members(volume, *OPTIONS[:1])
    leader = cluster.await_leader(members)
    cluster.await_usable(members)
    make_shared(cluster, volume)
    with ThreadPoolExecutor(2 * len(members)) as pool, killed_after_a_failure(cluster):
        hosts = [Host(mount, pool) for mount in members]
        for host in hosts:
            host.goes_on()

        dead = hosts[members.index(leader)]
        others = [host for host in hosts if host is not dead]
        killed = slowest_after(others, leader.kill)
        for job in dead.jobs:
            job.is_killed()

        # the slot is mounted again, and all synced data exists
        slot = members.index(leader)
        dead.mount = members[slot] = cluster.mount(volume, slot, *OPTIONS)
        dead.program.compare()
        dead.jobs[0].start()

        leader = cluster.await_leader(members)
        leaving = hosts[members.index(leader)]
        for job in leaving.jobs:
            job.ends()
        staying = [host for host in hosts if host is not leaving]
        left = slowest_after([host for host in staying if host is not dead], leader.umount)
        dead.jobs[0].goes_on()
        print(f"waited {killed:.2f} s when the leader was killed, {left:.2f} s when it left")
        for host in staying:
            for job in host.jobs[: 1 if host is dead else 2]:
                job.ends()
    for seen in staying:
        for host in hosts:
            host.program.compare_all(seen.mount.directory / host.program.top.name)
        for host in others:
            host.appender.check(seen.mount.directory / "shared")
        assert seen.mount.read("errors") == ""
    cluster.umount_all([host.mount for host in staying])
    cluster.assert_all_have_left(volume)
    assert_undamaged(volume)
    assert killed < FAILOVER
    assert left < FAILOVER
