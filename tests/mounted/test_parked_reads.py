"""Deep queues of direct reads on a block device, while their lock is handed over (docs/internals/design.md#speed)."""

import mmap
import os
import random
import struct
from functools import partial

from tests.budget import budget
from tests.mounted.cluster import Cluster, at_once, wait_until

BLOCK, BLOCKS, READERS = 4096, 64, 16


def contents(block: int, version: int) -> bytes:
    return struct.pack("=II", block, version) * (BLOCK // 8)


def test_each_read_returns_the_block_as_last_written_by_another_node(cluster: Cluster) -> None:
    volume = cluster.volume(1)
    mounts = [cluster.mount(volume, 0, "wait=20"), cluster.mount(volume, None, "wait=20")]
    written, seen, is_over = 0, [0] * READERS, False

    def overwrite(version: int) -> None:
        with open(os.open(mounts[1].directory / "file", os.O_WRONLY | os.O_CREAT), "wb", buffering=0) as file:
            file.write(b"".join(contents(block, version) for block in range(BLOCKS)))

    def write() -> None:
        nonlocal written, is_over
        try:
            for version in range(1, budget(5, 200)):
                overwrite(version)
                written = version
                wait_until(lambda version=version: min(seen) == version, "the new version in all readers")
        finally:
            is_over = True

    def read(number: int) -> None:
        choose = random.Random(number)
        with (
            open(os.open(mounts[0].directory / "file", os.O_RDONLY | os.O_DIRECT), "rb") as file,
            mmap.mmap(-1, BLOCK) as buffer,
        ):
            while not is_over:
                block, oldest = choose.randrange(BLOCKS), written
                assert os.preadv(file.fileno(), [buffer], block * BLOCK) == BLOCK
                assert buffer[:] in [contents(block, version) for version in range(oldest, written + 2)]
                seen[number] = oldest

    overwrite(0)
    at_once(write, *(partial(read, number) for number in range(READERS)))
    assert mounts[0].read("errors") == ""
    cluster.umount_all(mounts)
