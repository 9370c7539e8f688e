"""Files that are open for reading and appending: their mappings, and appends from several mounts."""

import mmap
import os
import re
import sys
from functools import partial
from pathlib import Path

import pytest

from tests.budget import budget, soak
from tests.mounted.cluster import Cluster, at_once, wait_until

APPENDER = """
import os, sys
fd = os.open(sys.argv[1], os.O_RDWR | os.O_APPEND)
for _ in range(int(sys.argv[3])):
    os.write(fd, sys.argv[2].encode() * 2999 + b"\\n")
"""


@pytest.fixture(params=["direct", "before Linux 6.6"])
def files(cluster: Cluster, request: pytest.FixtureRequest) -> list[Path]:
    """One file on two mounts."""
    if request.param != "direct":
        for module in ("fuse.init_flags", "session.dispatch"):
            cluster.constants[f"scoutfs.mount.{module}.DIRECT_IO_ALLOW_MMAP"] = 0
    volume = cluster.volume(1, loop=False)
    return [cluster.mount(volume, slot, "wait=30").directory / "log" for slot in (0, None)]


def mappings_and_appends_see_each_other(here: Path, there: Path) -> None:
    """Dovecot treats its transaction log so."""
    expected = bytearray()
    with here.open("a+b", buffering=0) as first, there.open("a+b", buffering=0) as second:
        for number, (appender, mapper) in enumerate([(first, first), (first, second), (second, first)] * 4):
            expected += (record := bytes([65 + number]) * 1500)
            appender.write(record)
            with mmap.mmap(mapper.fileno(), 0) as mapping:
                assert mapping[:] == expected
                mapping[-1] = expected[-1] = ord("!")
                expected += b"more"
                appender.write(b"more")
                assert mapping[:] == expected[:-4]
    assert here.read_bytes() == there.read_bytes() == expected


@soak
@pytest.mark.slow
def test_a_log_is_mapped_and_appended_to_by_several_nodes(cluster: Cluster, files: list[Path]):
    mappings_and_appends_see_each_other(*files)
    files[0].write_bytes(b"")
    count = budget(1500, 50_000)
    command = partial(cluster.run, sys.executable, "-ISc", APPENDER, timeout=600)
    at_once(*(partial(command, str(path), letter, str(count)) for path, letter in zip(files, "ab", strict=True)))
    records = files[1].read_bytes().splitlines()
    assert len(records) == 2 * count
    assert [re.sub(rb"(.)\1+", rb"\1", it) for it in records if it not in (b"a" * 2999, b"b" * 2999)] == []


def test_a_writer_that_never_pauses_does_not_keep_the_lock(cluster: Cluster):
    """Each of its writes begins in the page that the one before has left in the cache."""
    volume = cluster.volume(1, loop=False)
    here, there = (cluster.mount(volume, slot, "wait=30").directory / "log" for slot in (0, None))
    here.touch()
    for size in (3000, 10_000):
        script = (
            f"import os, sys\nfd = os.open(sys.argv[1], os.O_RDWR | os.O_TRUNC)\nwhile 1: os.write(fd, bytes({size}))"
        )
        writer = cluster.start(sys.executable, "-ISc", script, str(here))
        wait_until(lambda: here.stat().st_size > 0, "the first write")
        cluster.run("sh", "-c", f"for i in $(seq 10); do stat {there}; done", timeout=30)
        writer.kill()
        writer.wait(30)
        here.write_bytes(b"")


BESIDE_A_WRITER = """
import mmap, os, random, sys, time
maps, size = sys.argv[2] == "map", int(sys.argv[3])
fd = os.open(sys.argv[1], os.O_RDWR | os.O_APPEND if maps else os.O_RDONLY)
print(flush=True)
while True:
    mmap.mmap(fd, size, prot=mmap.PROT_READ).close() if maps else os.pread(fd, 512, random.randrange(size))
    time.sleep(random.random() / 2000)
"""


@soak
def test_mapping_a_log_loses_no_concurrent_write(cluster: Cluster):
    """mmap(2) of a descriptor with direct I/O drops all pages, even those whose new bytes no WRITE has carried yet."""
    path, size = cluster.mount(cluster.volume(1, loop=False), 0, "wait=30").directory / "log", 1 << 16
    with path.open("w+b", buffering=0) as file:
        file.write(bytes(size))
        for role in ("map", "read", "read"):
            process = cluster.start(sys.executable, "-ISc", BESIDE_A_WRITER, str(path), role, str(size))
            assert process.stdout
            assert process.stdout.readline()
        for number in range(budget(1500, 100_000)):
            os.pwrite(file.fileno(), data := b"%08d" % number * (size // 8), 0)
            is_current = os.pread(file.fileno(), size, 0) == data
            assert is_current, f"write {number}"
