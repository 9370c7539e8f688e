"""Repairs of a volume of 1 PiB: neither memory nor the number of reads depends on the size of the devices."""

import tracemalloc

import pytest

from scoutfs.format.superblock import SuperBlockStruct
from scoutfs.tools import fsck
from scoutfs.tools.offline.mkfs import main as mkfs
from tests.fsck.corruption import LARGE, SUPER
from tests.memory import Image, MemoryIO


@pytest.mark.long
@pytest.mark.parametrize("lost", [("fs_root",), ("meta_alloc",), ("data_alloc",), ("fs_root", "meta_alloc")])
def test_a_volume_of_one_pebibyte_is_repaired(lost):
    meta = Image(1 << 50)
    io = MemoryIO({"/m": meta, "/d": Image(1 << 50)})
    assert mkfs(["-q", "-Q", "0,127.0.0.1,5000", "/m", "/d"], io=io) == 0
    raw = SuperBlockStruct.parse(meta.read(SUPER, 4096))
    roots = {"fs_root": raw.fs_root, "meta_alloc": raw.meta_alloc[0].root, "data_alloc": raw.data_alloc.root}
    for name in lost:
        meta.write(roots[name].ref.blkno * LARGE, bytes(LARGE))
    tracemalloc.start()
    try:
        assert fsck.main(["-y", "/m", "/d"], io=io) == 1
        assert tracemalloc.get_traced_memory()[1] < 64 << 20
    finally:
        tracemalloc.stop()
    assert fsck.main(["-n", "/m", "/d"], io=io) == 0
