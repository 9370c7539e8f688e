"""Tests that a repair which does not end leaves the files of a volume as they were."""

import errno
import itertools

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.fsck.check import check_volume
from scoutfs.repair.inodes import InodeMender
from scoutfs.repair.new_blocks import NewBlocks
from scoutfs.repair.repair import repair_volume
from scoutfs.storage.device import Device
from scoutfs.storage.super_writes import STAGING_OFFSET
from tests.fsck.corruption import LARGE, SUPER, Corruption
from tests.fsck.damage import DAMAGE
from tests.memory import Image, MemoryIO
from tests.repair.test_damage import repair
from tests.repair.trees import files

pytestmark = pytest.mark.long

SMALL_BLOCKS_END = 2 * LARGE
"""End of the super block and the quorum blocks, which are written in place."""


class _Journal(MemoryIO):
    """Device that records the blocks that are read, and all writes in order."""

    def __init__(self, images: dict[str, Image]) -> None:
        super().__init__(images)
        self.read: set[int] = set()
        self.writes: list[tuple[str, int, bytes]] = []

    def pread(self, fd, buffer, offset):
        self.read.update(range(offset // LARGE, (offset + len(buffer) - 1) // LARGE + 1))
        return super().pread(fd, buffer, offset)

    def pwrite(self, fd, buffer, offset, *, durable=False):
        self.writes.append((self._opened[fd], offset, bytes(buffer)))
        return super().pwrite(fd, buffer, offset, durable=durable)


def _damaged(*names: str) -> Corruption:
    c = Corruption(DAMAGE[names[0]].volume)
    for name in names:
        DAMAGE[name].do(c)
    return c


@pytest.mark.parametrize("name", ["file_nlink", "two_references_to_a_leaf", "log_flags", "list_block"])
def test_new_blocks_overwrite_nothing(name):
    """After a power cut at any write before the last ones, a check and all readers find what they found before."""
    c = _damaged(name)
    counted_super = c.with_next_write_counter()
    checked = _Journal({"meta": c.meta, "data": c.data})
    with Device.open("meta", io=checked) as meta, Device.open("data", io=checked) as data:
        check_volume(meta, data)
    io = _Journal({"meta": c.meta, "data": c.data})
    with (
        Device.open("meta", writable=True, io=io) as meta,
        Device.open("data", writable=True, io=io) as data,
    ):
        assert repair_volume(meta, data, check_volume(meta, data), now=0).changed
    first, *before, (path, offset, _) = io.writes
    assert first == ("meta", SUPER, counted_super)
    assert (path, offset) == ("meta", SUPER)
    assert before.pop()[:2] == ("meta", STAGING_OFFSET)
    # The last writes also record in the quorum blocks that crashed mounts have ended.
    while before[-1][0] == "meta" and SUPER < before[-1][1] < SMALL_BLOCKS_END:
        before.pop()
    assert len(before) > 5
    for path, offset, data_written in before:
        assert path == "meta"
        assert offset >= SMALL_BLOCKS_END
        assert checked.read.isdisjoint(range(offset // LARGE, (offset + len(data_written)) // LARGE))


def test_a_power_cut_between_the_last_writes():
    c = _damaged("quorum_checksum", "data_super_checksum", "file_nlink")
    meta, data = c.meta.copy(), c.data.copy()
    io = _Journal({"meta": c.meta, "data": c.data})
    with Device.open("meta", writable=True, io=io) as one, Device.open("data", writable=True, io=io) as other:
        repair_volume(one, other, check_volume(one, other), now=0)
    errors = [3]
    for path, offset, written in io.writes:
        {"meta": meta, "data": data}[path].write(offset, written)
        if offset != STAGING_OFFSET and (path == "data" or offset < SMALL_BLOCKS_END):
            c.meta, c.data = meta, data
            errors.append(c.check().report.errors)
    assert errors == [3, 3, 2, 1, 0]


def test_too_few_free_blocks(monkeypatch):
    c = _damaged("file_nlink")
    before, found = c.meta.copy(), files(c.meta, c.data)
    before.write(SUPER, c.with_next_write_counter())
    free_blocks = NewBlocks._free_blocks
    monkeypatch.setattr(NewBlocks, "_free_blocks", lambda blocks: itertools.islice(free_blocks(blocks), 3))
    with pytest.raises(ScoutfsError, match=r"nothing was changed; .* enlarge the device .*resize-devices") as caught:
        repair(c)
    assert caught.value.errno == errno.ENOSPC
    assert c.meta.read(0, SMALL_BLOCKS_END) == before.read(0, SMALL_BLOCKS_END)
    assert files(c.meta, c.data) == found


@pytest.mark.parametrize("name", ["slot_in_use", "inode_count"])
def test_a_node_that_begins_during_a_repair(monkeypatch, name):
    """A new member records itself in its quorum block; a server writes the super block."""
    c = _damaged("file_nlink")
    finish = InodeMender.finish

    def begin(mender):
        if not mender.records.count:
            DAMAGE[name].do(c)
            c.change_super(lambda parsed: parsed.hdr.update({"seq": parsed.hdr.seq + (name == "inode_count")}))
        finish(mender)

    monkeypatch.setattr(InodeMender, "finish", begin)
    with pytest.raises(ScoutfsError, match="the volume was mounted after the check") as caught:
        repair(c)
    assert caught.value.errno == errno.EBUSY
