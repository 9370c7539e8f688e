"""The kernel gets the size of a growing file in time, without harm to its pages.

See docs/internals/design.md#file-sizes.
"""

import contextlib
import fcntl
import mmap
import os
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from tests.budget import budget, soak
from tests.conformance.coherence.checker import WRITE_DELAY
from tests.conformance.coherence.syscalls import fallocate
from tests.conformance.coherence.ways import PAGE, READS, Handle, Request
from tests.conformance.posix import PROJECT
from tests.mounted.cluster import Cluster, wait_until
from tests.mounted.growing_file import GROWTHS, WITHOUT_STORES

SIZE = 2 * PAGE
PROMPTLY = 1.0
"""Seconds for a call that must not wait for a timeout of the mount; those are longer."""
EXTENSIONS: dict[str, Callable[[int], object]] = {
    "ftruncate": lambda fd: os.ftruncate(fd, SIZE),
    "fallocate": lambda fd: fallocate(fd, 0, 0, SIZE),
    "write": lambda fd: os.pwrite(fd, bytes(SIZE), 0),
}
LOCKS: dict[str, Callable[[int, int], object]] = {"flock": fcntl.flock, "lockf": fcntl.lockf}


@pytest.fixture
def directories(cluster: Cluster) -> list[Path]:
    """The root directories of two mounts."""
    volume = cluster.volume(1, loop=False)
    return [cluster.mount(volume, slot, "wait=30").directory for slot in (0, None)]


@contextlib.contextmanager
def extended_elsewhere(directories: list[Path], way: str, how: str) -> Iterator[tuple[int, Callable[[], bool]]]:
    """Yield a descriptor from before the growth, and a test of whether `way` reads the whole file through it."""
    name = f"{how}-{time.monotonic_ns()}"
    there, here = (directory / name for directory in directories)
    with there.open("w+b", buffering=0) as writer, contextlib.closing(Handle(str(here), READS[way])) as reader:
        EXTENSIONS[how](writer.fileno())
        os.pwrite(writer.fileno(), b"new", SIZE - 3)
        request = Request(way, "", length=SIZE)
        yield reader.fd, lambda: READS[way].call(reader, request) == b"new".rjust(SIZE, b"\0")


@pytest.mark.parametrize("way", ["mapping-until-fault", "sendfile", "splice"])
def test_a_call_without_a_fuse_request_sees_data_added_by_another_node(directories: list[Path], way: str):
    for how in ("ftruncate", "fallocate"):
        with extended_elsewhere(directories, way, how) as (_, sees_all):
            assert sees_all(), how
    for name, lock in LOCKS.items():
        with extended_elsewhere(directories, way, "write") as (fd, sees_all):
            lock(fd, fcntl.LOCK_SH)
            assert sees_all(), name
    with extended_elsewhere(directories, way, "write") as (_, sees_all):
        wait_until(sees_all, "the growth", WRITE_DELAY)


def test_the_cached_size_covers_all_of_the_first_write_after_a_lock_move(cluster: Cluster):
    """Linux sends some of these calls in several requests."""
    cluster.constants["scoutfs.mount.kernel_cache.growth.INTERVAL"] = 30
    volume = cluster.volume(1, loop=False)
    directories = [cluster.mount(volume, slot, "wait=30").directory for slot in (0, None)]
    with extended_elsewhere(directories, "mapping-until-fault", "write") as (_, sees_all):
        assert sees_all()
    way = "sendfile"
    for mode in ("wb", "r+b", "ab"):
        there, here = (directory / mode for directory in directories)
        here.touch()
        with contextlib.closing(Handle(str(here), READS[way])) as reader, there.open(mode, buffering=0) as writer:
            for length in (SIZE + 100, SIZE, (2 << 20) + SIZE):
                writer.write(b"x" * length)
                tail = writer.tell() - 100
                assert READS[way].call(reader, Request(way, "", offset=tail, length=100)) == b"x" * 100, mode


def test_a_node_announces_its_last_writes_before_it_leaves(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    staying, leaving = (cluster.mount(volume, slot, "wait=30") for slot in (0, None))
    (staying.directory / "log").touch()
    with (staying.directory / "log").open("rb") as reader, open(os.devnull, "wb") as sink:
        with (leaving.directory / "log").open("ab", buffering=0) as log:
            for _ in range(2):  # the first one is announced at once
                log.write(b"x")
        leaving.umount()
        wait_until(lambda: os.sendfile(sink.fileno(), reader.fileno(), 1, 1), "the growth", WRITE_DELAY)


SLOW_READERS = """
import os, signal, sys
os.sched_setaffinity(0, {max(os.sched_getaffinity(0))})
os.chdir(sys.argv[1]), os.setgroups([]), os.setgid(65534), os.setuid(65534)
if sys.argv[2] == "reader":
    os.pread(os.open("log", os.O_RDONLY), 4096, 0)
    os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
signal.alarm(30), print(flush=True)
while True:
    pass
"""


def test_readers_starved_of_cpu_do_not_block_an_appender(cluster: Cluster):
    top = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory
    with (top / "log").open("ab", buffering=0) as log:
        log.write(b"first\n")
        users = [cluster.start(sys.executable, "-ISc", SLOW_READERS, str(top), "reader") for _ in range(8)]
        assert all(user.stdout and user.stdout.readline() for user in users)
        busy = cluster.start(sys.executable, "-ISc", SLOW_READERS, str(top), "busy")
        try:
            assert busy.stdout
            assert busy.stdout.readline()
            start = time.monotonic()
            for _ in range(20):
                log.write(b"more\n")
            assert time.monotonic() - start < PROMPTLY
        finally:
            # first, or the readers get no processor for their exit
            busy.kill()


@soak
@pytest.mark.parametrize("how", GROWTHS)
def test_a_file_that_grows_on_one_node_shows_no_zeros_and_no_errors(cluster: Cluster, how: str):
    file = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory / "file"
    seconds = budget(1, 120)
    cluster.environment["PYTHONPATH"] = str(PROJECT)
    cluster.run(sys.executable, "-m", "tests.mounted.growing_file", str(file), how, str(seconds), timeout=seconds + 60)
    if how in WITHOUT_STORES:
        pytest.skip("checked only without stores to the mapping: with them, Linux 6.18 zeroes data")


@pytest.mark.parametrize("how", ["ftruncate", "fallocate"])
def test_a_file_with_dirty_mapped_pages_grows_promptly_while_another_node_has_it_open(
    directories: list[Path], how: str
):
    here, there = (directory / "file" for directory in directories)
    expected = bytearray(b"x" * 5000)
    here.write_bytes(expected)
    with here.open("r+b", buffering=0) as file, there.open("rb", buffering=0) as other:
        fd = file.fileno()
        for number, more in enumerate((100, PAGE, 1, 3 * PAGE) * 2):
            if number % 3 == 0:
                assert os.pread(other.fileno(), 1 << 20, 0) == expected
            with mmap.mmap(fd, 0) as mapping:
                mapping[0] = mapping[-1] = expected[0] = expected[-1] = ord("a") + number
                expected += bytes(more)
                start = time.monotonic()
                os.ftruncate(fd, len(expected)) if how == "ftruncate" else fallocate(fd, 0, 0, len(expected))
                assert time.monotonic() - start < PROMPTLY
        assert os.pread(other.fileno(), 1 << 20, 0) == here.read_bytes() == expected
