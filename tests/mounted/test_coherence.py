"""Two and three mounts show the same files, whichever way programs read and change them."""

import os
import random
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from scoutfs.host.waiting import within
from tests.budget import SEED, budget, soak
from tests.conformance.posix import PROJECT
from tests.mounted.cluster import DEADLINE, Cluster

SECONDS = str(budget(30, 900))
BUDGET = budget(["--rounds", "15", "--longest-pause", "0.1"], ["--seconds", SECONDS, "--longest-pause", "12"])
TIMEOUT = budget(280, 2400)
CLUSTERS = [("fuse", 2), ("fuseblk", 3), *budget([], [("fuse", 3), ("fuseblk", 2)])]


@soak
@pytest.mark.timeout(TIMEOUT + 120)
@pytest.mark.parametrize(("each_type", "count"), CLUSTERS, indirect=["each_type"])
def test_all_ways_to_read_agree_with_the_model(cluster: Cluster, each_type: None, count: int):
    volume = cluster.volume(1, loop=False)
    mounts = [cluster.mount(volume, 0, "wait=30")]
    mounts += [cluster.mount(volume, None, "wait=30", name=f"client{number}") for number in range(1, count)]
    directories = [str(mount.directory) for mount in mounts]

    seed = 100 * SEED + 10 * count + len(cluster.mount_type.partition(".")[0])
    command = [sys.executable, "-m", "tests.conformance.coherence", "--seed", str(seed), *BUDGET]
    command += ["--root", *directories]
    done = subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=TIMEOUT)
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    assert [mount.read("errors") for mount in mounts] == [""] * count


@pytest.mark.parametrize("change", ["touch", "mkdir"])
def test_the_root_directory_shows_local_changes_while_its_lock_is_delayed(cluster: Cluster, change: str):
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30") for slot in (0, None))
    os.utime(there.directory, (1, 1))
    assert here.directory.stat().st_mtime == 1
    busy = os.open(here.directory, os.O_RDONLY)
    try:
        assert "is in use" in here.umount(check=False).stderr
    finally:
        os.close(busy)
    os.utime(here.directory) if change == "touch" else (here.directory / "new").mkdir()
    # takes the lock, and leaves the mtime alone
    there.directory.chmod(0o755)
    expected = there.directory.stat()
    there.kill(signal.SIGSTOP)
    try:
        found = within(DEADLINE, here.directory.stat)
    finally:
        there.kill(signal.SIGCONT)
    assert (found.st_mtime_ns, found.st_nlink) == (expected.st_mtime_ns, expected.st_nlink)


@pytest.mark.slow
def test_fstat_of_a_listed_directory_succeeds_after_a_remote_chown(cluster: Cluster):
    """Each listing under a contended lock is followed by invalidations, which make Linux ignore pending replies."""
    volume = cluster.volume(1, loop=False)
    there, here = (cluster.mount(volume, slot, "wait=30").directory / "directory" for slot in (0, None))
    there.mkdir()
    ended = threading.Event()

    def keep_listing() -> None:
        while not ended.wait(0.001):
            os.listdir(here)

    with ThreadPoolExecutor(1) as threads, ExitStack() as stack:
        fd = os.open(here, os.O_RDONLY)
        stack.callback(os.close, fd)
        stack.callback(ended.set)
        lister = threads.submit(keep_listing)
        for uid in range(1, 40):
            os.chown(there, uid, 0)
            assert os.fstat(fd).st_uid == uid
    lister.result()


@soak
@pytest.mark.parametrize("rewriter", [0, 1], ids=["this mount", "another mount"])
@pytest.mark.slow
def test_readers_see_no_zeros_during_concurrent_appends_and_rewrites(cluster: Cluster, rewriter: int):
    """At the end of an append the kernel extends its size from its own offset, which is stale after the rewrite."""
    volume = cluster.volume(1, loop=False)
    mounts = cluster.mount(volume, 0, "wait=30"), cluster.mount(volume, None, "wait=30", name="other")
    here, there = (mounts[number].directory / "log" for number in (0, rewriter))
    here.write_bytes(b"x" * 5000)
    ended, lengths = threading.Event(), random.Random(SEED)

    def append() -> None:
        with open(here, "ab", buffering=0) as file:
            while not ended.is_set():
                file.write(b"a" * lengths.randint(1, 3000))

    def read(reopens: bool) -> None:
        with open(here, "rb", buffering=0) as file:
            while not ended.is_set():
                data = here.read_bytes() if reopens else os.pread(file.fileno(), 1 << 20, 0)
                assert data.find(0) == -1, f"of {len(data)} bytes"

    with ThreadPoolExecutor(4) as threads:
        running = [threads.submit(append), *(threads.submit(read, reopens) for reopens in (False, True, True))]
        try:
            for _ in range(budget(12, 1000)):
                there.write_bytes(b"c" * lengths.randint(1, 30_000))
                # returns when the other mount has had the lock
                here.stat()
        finally:
            ended.set()
        for thread in running:
            thread.result()


FOLLOWER = """
import os, sys
file, offset = os.open(sys.argv[1], os.O_RDONLY), 0
print(flush=True)
while b"." not in (data := os.pread(file, 1 << 16, offset)):
    assert 0 not in data, f"zeros behind {offset}"
    offset += max(len(data) - 1, 0)
"""


@soak
@pytest.mark.usefixtures("each_type")
@pytest.mark.slow
def test_followers_of_a_log_get_no_zeros(cluster: Cluster):
    """More followers than processors: they are preempted within their system calls."""
    log = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory / "log"
    lengths = random.Random(SEED)
    with open(log, "ab", buffering=0) as file, ExitStack() as stack:
        command = [sys.executable, "-c", FOLLOWER, str(log)]
        followers = [stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE)) for _ in range(8)]
        for follower in followers:
            stack.callback(follower.kill)
            assert follower.stdout
            follower.stdout.readline()
        for _ in range(budget(200, 50_000)):
            file.write(b"a" * lengths.randint(1, 300))
        file.write(b".")
        assert [follower.wait(60) for follower in followers] == [0] * len(followers)


@pytest.mark.usefixtures("each_type")
def test_a_new_size_reaches_the_kernel_after_the_mount_point_has_moved(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    (old := cluster.directory / "old").mkdir()
    there = cluster.mount(volume, 0, "wait=30").directory / "file"
    cluster.mount(volume, None, "wait=30", name="old/moved")
    there.write_bytes(b"x" * 5000)
    new = old.rename(cluster.directory / "new")
    try:
        with open(new / "moved" / "file", "rb", buffering=0) as file:
            assert os.pread(file.fileno(), 8192, 0) == b"x" * 5000
            there.write_bytes(b"y" * 100)
            assert os.pread(file.fileno(), 8192, 0) == b"y" * 100
    finally:
        new.rename(old)
