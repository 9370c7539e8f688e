"""Reads and writes of file data that are in flight on a device that hangs."""

import contextlib
import errno
import os
import signal
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.fencing.registration import HostIdentity, live_mounts
from scoutfs.tools.cluster.storage import StorageFault, can_hang
from tests.mounted.cluster import wait_until
from tests.mounted.hosts import Hosts

pytestmark = pytest.mark.skipif(not can_hang(), reason="needs the throttle of block devices")


def test_readers_and_the_mount_process_can_be_killed(make_hosts: Callable[..., Hosts]):
    hosts = make_hosts("h", 1, 1)
    hosts.start()
    mount, contents = hosts.mounts[1], os.urandom(4 << 20)
    path, pid = mount.directory / "file", mount.pids["mount"]
    with path.open("wb", buffering=0) as file:
        file.write(contents)
        os.fsync(file.fileno())
    assert path.read_bytes() == contents
    records = Path(hosts[1].environment["SCOUTFS_STATE_DIR"]) / "mounts"

    def is_alive() -> bool:
        return any(live_mounts(records, HostIdentity.current().boot_id))

    def reader(block: int) -> subprocess.Popen[bytes]:
        words = [f"if={path}", "iflag=direct", "bs=4096", "count=1", f"skip={block}", "status=none"]
        return subprocess.Popen(["dd", *words], stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)

    def blocked() -> int:
        return mount.read("requests").count(" read")

    assert is_alive()
    hosts[1].storage.set_fault(StorageFault.HANGS)
    try:
        killed, waiting = reader(1), reader(2)
        wait_until(lambda: blocked() == 2, "the blocked reads")
        killed.kill()
        killed.communicate(timeout=20)
        assert path.stat().st_size == len(contents)

        # the thread that exits last waits for the I/O: make it likely that this is the parent of the guardian
        for tid in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(ProcessLookupError):
                os.sched_setaffinity(int(tid), {min(os.sched_getaffinity(0))})
        os.sched_setscheduler(pid, os.SCHED_IDLE, os.sched_param(0))
        os.kill(pid, signal.SIGKILL)
        assert os.strerror(errno.ECONNABORTED).encode() in waiting.communicate(timeout=20)[1]
        assert is_alive(), "its I/O is still in flight"
    finally:
        hosts[1].storage.set_fault(None)
    wait_until(lambda: not is_alive(), "the end of the mount")
