"""Fixtures for tests with real mounts; they need root, FUSE and loop devices."""

import contextlib
import os
import shutil
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from scoutfs.mount.host import fuseblk
from tests.mounted.cluster import Cluster, Scenarios, cluster_in
from tests.mounted.hosts import Hosts, hosts_in

_HERE = Path(__file__).parent


def _missing() -> str:
    if os.geteuid() != 0:
        return "needs root"
    if not os.path.exists("/dev/fuse"):
        return "needs FUSE"
    if not os.path.exists("/dev/loop-control") or not shutil.which("losetup"):
        return "needs loop devices"
    return ""


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark all tests of this directory, and skip them where they cannot run."""
    missing = _missing()
    for item in items:
        if _HERE in item.path.parents:
            item.add_marker(pytest.mark.mounted)
            if missing:
                item.add_marker(pytest.mark.skip(reason=missing))


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """A cluster whose volumes and mounts are removed after the test."""
    yield from cluster_in(tmp_path)


@pytest.fixture(params=["fuse", "fuseblk"])
def each_type(cluster: Cluster, request: pytest.FixtureRequest) -> None:
    """Run a test once for each type of mount: they commit and unmount in different ways."""
    cluster.mount_type = f"{request.param}.scoutfs"
    if request.param == "fuse":
        cluster.constants["scoutfs.mount.host.loop_devices._CONTROL"] = "/nonexistent"


@pytest.fixture(params=["request", "page"])
def each_sync(request: pytest.FixtureRequest) -> str:
    """Run a test once for each way in which a sync reaches a node.  Return the `mount_command` for it."""
    if request.param == "page":
        return "older_kernel_mount"
    if not fuseblk.sends_syncfs():
        pytest.skip("Linux sends SYNCFS only from 6.18 on")
    return "mount.scoutfs"


@pytest.fixture
def clusters(tmp_path: Path) -> Iterator[Callable[[str], Cluster]]:
    """Factory of clusters by name, for scenarios that run concurrently."""
    with contextlib.ExitStack() as stack:
        enter = contextlib.contextmanager(cluster_in)
        yield lambda name: stack.enter_context(enter(tmp_path / name))


@pytest.fixture
def scenarios(subtests: pytest.Subtests) -> Scenarios:
    """Runner of scenarios that mostly wait, so they run at once; each is a subtest with its name and its own result."""

    def run(jobs: Mapping[str, Callable[[], object]]) -> None:
        # On a single processor, as in user-mode Linux, their nodes would starve each other.
        with ThreadPoolExecutor(len(jobs) if os.cpu_count() != 1 else 1) as pool:
            futures = {name: pool.submit(job) for name, job in jobs.items()}
        for name, future in futures.items():
            with subtests.test(name):
                future.result()

    return run


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    """Three separate hosts with fence daemons and a volume, which is not mounted yet."""
    with hosts_in(tmp_path) as made:
        yield made


@pytest.fixture
def make_hosts(tmp_path: Path) -> Iterator[Callable[..., Hosts]]:
    """Factory of separate hosts, for scenarios that run concurrently: a name, then the arguments of `hosts_in`."""
    with contextlib.ExitStack() as stack:
        yield lambda name, *counts, **more: stack.enter_context(hosts_in(tmp_path / name, *counts, **more))
