"""The archiver's reads, which must avoid the kernel's inode lock: a writer that waits for free space holds it."""

import mmap
import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from scoutfs.api import MountedVolume
from tests.mounted.archive.site import MIB, Site, read
from tests.mounted.cluster import DEADLINE, SLOWDOWN, Cluster, wait_until

_OPEN = "import mmap, os, sys; fd = os.open(sys.argv[1], os.O_RDWR); "
WRITERS = {
    # Before Linux 6.16, close(2) needs the inode lock.
    "no page": _OPEN + "os.pwrite(fd, b'new', 1 << 20)",
    # Since then, a direct read needs it if a page is locked, as is the last one of this write.
    "locked page": _OPEN + "os.pwrite(fd, bytes(4096) + b'new', 0)",
}
DATA = bytes(4096) + os.urandom(MIB - 4096)
"""Contents of the file, whose first block is a hole."""


@contextmanager
def blocked_writer(cluster: Cluster, program: str) -> Iterator[tuple[Site, Path]]:
    """Yield a full volume and a file for which a program is waiting.  Afterwards, let the service make room for it."""
    cluster.constants["scoutfs.mount.handlers.space_waits.GRACE"] = 1000
    site = Site(cluster, size="16M")
    path = site.root / "file"
    path.write_bytes(DATA)
    os.truncate(path, MIB)  # frees preallocated blocks
    cluster.run("fallocate", "--punch-hole", "--length", "4096", str(path))
    cluster.run("dd", "if=/dev/zero", f"of={site.root}/filler", "bs=1M", check=False)
    site.init()
    process = cluster.start(sys.executable, "-ISc", program, str(path))
    try:
        with MountedVolume(site.root) as volume:
            wait_until(volume.waiters, "the writer to wait")
        yield site, path
        site.serve()
        assert process.wait(DEADLINE * SLOWDOWN) == 0
    finally:
        process.kill()


@pytest.mark.parametrize("writer", WRITERS)
def test_the_file_of_a_blocked_writer_can_be_copied(cluster: Cluster, writer: str):
    with blocked_writer(cluster, WRITERS[writer]) as (_, path):
        assert cluster.start("scoutfs", "archive", "copy", str(path)).wait(DEADLINE * SLOWDOWN) == 0
    assert read(path) == (DATA + b"new" if writer == "no page" else DATA[:4096] + b"new" + DATA[4099:])


def test_a_store_under_a_blocked_write_prevents_the_release(cluster: Cluster):
    """Its write-back would need a recall, which can fail on a full volume."""
    program = _OPEN + "m = mmap.mmap(fd, 0); m.madvise(mmap.MADV_RANDOM); m[5000] ^= 1; os.pwrite(fd, bytes(4097), 0)"
    with blocked_writer(cluster, program) as (site, path):
        assert "it changed during the operation" in site.refusal("release", path)
    assert read(path)[5000] == DATA[5000] ^ 1


@pytest.mark.parametrize("through", ["memory", "envelopes"])
def test_a_read_leaves_mapped_pages_alone(cluster: Cluster, through: str):
    """Invalidating a page would lose a direct read into it."""
    site = Site(cluster)
    path, data = site.file("file")
    with path.open("r+b") as file, mmap.mmap(file.fileno(), 0) as mapping, MountedVolume(site.root) as volume:
        volume._mount._is_memory_accessible = through == "memory"
        assert mapping[:] == data
        assert volume.read(path.stat().st_ino, 5, MIB) == data[5:]
        fields = Path("/proc/self/smaps").read_text().partition(str(path))[2].split()
        assert int(fields[fields.index("Rss:") + 1]) * 1024 >= len(data)
