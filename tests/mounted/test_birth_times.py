"""Birth times in statx(2): their values, their caching, and their changes (kernel-caches §10)."""

import ctypes
import os
import re
import struct
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from scoutfs.ioctl.mounted_volume import MountedVolume
from tests.mounted.cluster import Cluster, Mount, wait_until
from tests.mounted.test_saved_work import requests

LIBC = ctypes.CDLL(None, use_errno=True)
LINUX = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
AT_EMPTY_PATH = 0x1000
CLOCK_REALTIME_COARSE = 5
BASIC_STATS, BTIME = 0x7FF, 0x800
REPEATS = 200
"""Number of calls in a row: far more than the requests that a read of the metrics causes."""


def birth_time(fd: int, mask: int = BASIC_STATS | BTIME) -> int | None:
    found = ctypes.create_string_buffer(256)
    assert LIBC.statx(fd, b"", AT_EMPTY_PATH, mask, found) == 0, os.strerror(ctypes.get_errno())
    valid, seconds, nanoseconds = struct.unpack_from("=I76xqI", found)
    return seconds * 10**9 + nanoseconds if valid & BTIME else None


def is_cached(mount: Mount, fd: int, expected: int | None) -> bool:
    """Check the birth time after each of many plain stat calls.  Return True if the calls cause no requests."""
    before = requests(mount, "getattr")
    for _ in range(REPEATS):
        os.fstat(fd)
        assert birth_time(fd) == expected
    return requests(mount, "getattr") - before < REPEATS // 10


@pytest.mark.skipif(LINUX < (6, 6), reason="FUSE_STATX needs Linux 6.6")
def test_birth_times(cluster: Cluster):
    volume = cluster.volume(1, loop=False)
    writer, reader = cluster.mount(volume, 0, "wait=30"), cluster.mount(volume, None, "wait=30", "ro")
    began = time.clock_gettime_ns(CLOCK_REALTIME_COARSE)
    (writer.directory / "directory").mkdir()
    for name in ("file", "without"):
        (writer.directory / name).touch()
    ended = time.time_ns()
    os.utime(writer.directory / "file", (1, 1))

    with ExitStack() as stack:

        def opened(path: Path, flags: int = os.O_PATH) -> int:
            fd = os.open(path, flags)
            stack.callback(os.close, fd)
            return fd

        ioctls = stack.enter_context(MountedVolume(writer.directory))
        assert birth_time(opened(writer.control("rid"))) is None
        without = opened(writer.directory / "without")
        ioctls.set_attributes(os.fstat(without).st_ino, size_offline=False, crtime=0)
        assert is_cached(writer, without, None)

        for name, flags in (("file", os.O_RDONLY), ("directory", os.O_PATH), (".", os.O_PATH)):
            here, there = opened(writer.directory / name, flags), opened(reader.directory / name, flags)
            born = birth_time(here)
            assert 0 < born < began if name == "." else began <= born <= ended
            assert is_cached(writer, here, born)
            assert is_cached(reader, there, born)

            changed = 10**18 + 5
            ioctls.set_attributes(os.fstat(here).st_ino, size_offline=False, crtime=changed)
            assert birth_time(here, BTIME) == changed
            for mount, fd in ((reader, there), (writer, here)):
                wait_until(partial(is_cached, mount, fd, changed), "cacheable attributes")

            ioctls.set_attributes(os.fstat(here).st_ino, size_offline=False, crtime=0)
            assert not birth_time(here, BTIME)
            os.fstat(there)
            assert not birth_time(there)
