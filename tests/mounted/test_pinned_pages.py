"""Direct reads whose buffer is a shared mapping of a file of the same mount."""

import sys

import pytest

from tests.mounted.cluster import Cluster

READS = """
import mmap, os, sys
os.chdir(sys.argv[1])
for name in ("source", "target"):
    with open(name, "wb") as file:
        file.write(bytes(1 << 20))
        os.fsync(file.fileno())
source, mapping = os.open("source", os.O_RDONLY | os.O_DIRECT), mmap.mmap(os.open("target", os.O_RDWR), 1 << 20)

if not os.fork():
    target, block = os.open("target", os.O_WRONLY | os.O_DIRECT), mmap.mmap(-1, 4096)
    for _ in range(1000):
        os.pwrite(target, block, 0)
    os._exit(0)
while not os.waitpid(-1, os.WNOHANG)[0]:
    mapping[:] = bytes(1 << 20)
    assert os.preadv(source, [mapping], 0) == 1 << 20
"""


@pytest.mark.slow
def test_no_deadlock_between_the_mount_and_the_invalidation_of_a_pinned_page(cluster: Cluster) -> None:
    mount = cluster.mount(cluster.volume(1), 0, "wait=20")
    cluster.run(sys.executable, "-c", READS, str(mount.directory), timeout=120)
    mount.umount()
