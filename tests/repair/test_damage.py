"""Tests that a repair mends each kind of damage, and changes nothing else."""

import functools
import stat
import struct
from typing import Any

import pytest

from scoutfs.format.hashes import xattr_name_hash
from scoutfs.format.keys import FsType, Key, Zone
from scoutfs.fsck.check import check_volume
from scoutfs.fsck.kinds import Severity
from scoutfs.repair.policy import MOUNTS
from scoutfs.repair.repair import Repaired, repair_volume
from scoutfs.storage.device import Device
from scoutfs.storage.identity import identify
from tests import kernel_images
from tests.budget import budget, soak
from tests.fsck.corruption import SMALL, SUPER, Corruption
from tests.fsck.damage import DAMAGE
from tests.fsck.damage.registry import inodes
from tests.memory import MemoryIO
from tests.repair.trees import assert_right_or_named, files

LEFT = frozenset({"port_zero", "no_slots"})
"""Damage that a repair reports and leaves."""

_FILE = {b"/dirs/one/only/"}
CHANGED = {
    "root_inode": {b"/"},
    "inode_item": _FILE,
    "nanoseconds_of_a_time": _FILE,
    "interrupted_truncation": _FILE,
    "size_of_a_file": _FILE,
    "impossible_size": _FILE,
    "extent_beyond_the_device": _FILE,
    "overlapping_extents": _FILE,
    "lost_extent": _FILE,
    "two_files_share_blocks": {b"/dirs/one/only/", b"/dirs/three/a/"},
    "zero_byte_in_a_target": {b"/dirs/big/f00500/"},
    "part_of_an_attribute": {b"/xattrs/large/"},
    "tag_in_an_access_control_list": {b"/xattrs/acldir/"},
    "attribute_with_an_impossible_name": {b"/xattrs/dir/"},
    "value_of_a_total": {b"/xattrs/totl/"},
}
"""Paths whose attributes or contents were in what was damaged.  After all other damage, every file is as before."""

MOVED = frozenset(
    {
        "file_without_a_name",
        "name_twice",
        "directory_with_two_names",
        "directory_in_itself",
        "removed_directory_with_entries",
        "impossible_name",
    }
)
"""Damage of names: files are as before, but some are in lost+found or have a further name."""


def repair(c: Corruption, *, is_identified: bool = False, **options: Any) -> Repaired:
    """Check and repair a volume.  Only for identified devices, as the command has, is a lost superblock replaced."""
    io = MemoryIO({"meta": c.meta, "data": c.data})
    with (
        Device.open("meta", writable=True, io=io) as meta,
        Device.open("data", writable=True, io=io) as data,
    ):
        if is_identified:
            options["identity"] = identify([meta, data])
        return repair_volume(meta, data, check_volume(meta, data), now=0, **options)


def repair_as_advised(c: Corruption, faults: int) -> Repaired:
    """Repair a volume, and merge all leaves if fsck asks for that, which it must not do for a single fault."""
    result = repair(c)
    return repair(c, may_mix=True) if faults > 1 and "--merge-all-leaves" in result.reason else result


@functools.lru_cache(maxsize=3)
def files_before(name: str) -> dict[bytes, dict[str, Any]]:
    """Return the files of a volume without damage."""
    c = Corruption(name)
    return files(c.meta, c.data)


@pytest.mark.long
@soak
@pytest.mark.parametrize("name", list(DAMAGE)[:: budget(8, 1)])
def test_damage_is_repaired(name):
    damage = DAMAGE[name]
    c = Corruption(damage.volume)
    damage.do(c)
    result = repair(c)
    texts = [finding.text for finding in result.after.report.findings() if finding.kind.severity is Severity.ERROR]
    if name in LEFT:
        assert texts
        assert not result.changed
        return
    assert texts == []
    assert result.changed == bool(damage.errors or MOUNTS & result.before.report.counts.keys())
    before, after = files_before(damage.volume), files(c.meta, c.data)
    # Nothing tells the lost extent from a hole: its damage corrects the count of the inode too.
    if result.changed and name != "lost_extent":
        assert_right_or_named(before, after, result, name)
    if name in MOVED:
        assert _inodes(before).items() <= _inodes(after).items()
        return
    assert {path for path in before.keys() | after.keys() if before.get(path) != after.get(path)} == CHANGED.get(
        name, set()
    )


def _inodes(found: dict[bytes, dict[str, Any]]) -> dict[int, str]:
    """Return what does not depend on names, by inode."""
    return {
        fields["ino"]: repr({name: value for name, value in fields.items() if name not in ("nlink", "size")})
        for fields in found.values()
    }


@pytest.mark.long
@soak
@pytest.mark.parametrize("field", ["fs_root", "uuid", *budget([], ["data_alloc", "logs_root", "next_ino"])])
def test_a_damaged_field_of_the_superblock(field):
    c = Corruption("crash1-D_merge")
    offsets = {"uuid": 56, "next_ino": 80, "data_alloc": 696, "fs_root": 848, "logs_root": 872}
    block = bytearray(c.meta.read(SUPER, 4096))
    block[offsets[field]] ^= 0x55
    c.meta.write(SUPER, block)
    assert not repair(c).after.report.errors
    assert files(c.meta, c.data) == files_before(c.name)


@pytest.mark.long
@pytest.mark.parametrize(
    "names",
    [
        ("super_checksum", "data_super_checksum"),
        ("super_checksum", "super_id", "blocks_of_a_directory"),
        ("super_checksum", "root_of_no_height", "quorum_term"),
    ],
)
def test_impossible_block_counts(names):
    """The damage `super_checksum` is an impossible count, and the other damage may make its checksum valid."""
    c = Corruption(SMALL)
    for name in names:
        DAMAGE[name].do(c)
    assert not repair(c).after.report.errors


def test_a_truncated_device_does_not_shrink_the_volume():
    c = Corruption(SMALL)
    c.meta.size -= 100 * 65536
    result = repair(c)
    assert result.reason == "a device is smaller than the volume: use the whole device, or a complete copy"
    assert not result.changed


def test_a_superblock_that_is_lost():
    c = Corruption("crash1-D_merge")
    c.meta.write(SUPER, c.meta.read(SUPER, 40) + bytes(4056))
    assert repair(c).reason == "the superblock of the metadata device cannot be recovered"


@pytest.mark.long
@soak
@pytest.mark.parametrize("name", budget(["crash1-D_merge", "fresh-v2"], kernel_images.VOLUMES))
def test_kernel_module_volumes_are_rebuilt(name):
    c = Corruption(name)
    before = files(c.meta, c.data)
    c.change_super(lambda parsed: parsed.data_alloc.update({"total_len": 1}))
    result = repair(c)
    assert not result.after.report.errors
    assert [list(rebuilt.named) for rebuilt in result.rebuilt] == [[]]
    assert files(c.meta, c.data) == before


@pytest.mark.parametrize("kind", [None, FsType.SYMLINK])
def test_attributes_of_a_lost_inode_are_dropped(kind):
    """Nothing tells the type of the first inode, and the second one is a symbolic link without a target."""
    c = Corruption(SMALL)
    name = b"user.name"
    ino = 99_999 if kind is None else inodes(c, stat.S_IFLNK)[0]
    for key in c.of(ino, FsType.SYMLINK):
        c.remove(key)
    c.put(Key(Zone.FS, ino, FsType.XATTR, xattr_name_hash(name), 1), struct.pack("<HB5x", 0, len(name)) + name)
    assert not repair(c).after.report.errors


def test_a_second_repair_changes_nothing():
    c = Corruption(DAMAGE["root_of_no_height"].volume)
    DAMAGE["root_of_no_height"].do(c)
    assert repair(c).changed
    images = c.meta.copy(), c.data.copy()
    assert not repair(c).changed
    assert images == (c.meta, c.data)


@pytest.mark.long
def test_blocks_with_two_owners_are_copied():
    """Both files read the same data as before, whichever of them was right."""
    c = Corruption(DAMAGE["two_files_share_blocks"].volume)
    DAMAGE["two_files_share_blocks"].do(c)
    c.data.write(65 * 4096, b"data" * 1024)
    repair(c)
    found = files(c.meta, c.data)
    (one,), (other,) = found[b"/dirs/one/only/"]["extents"], found[b"/dirs/three/a/"]["extents"]
    assert one.blkno != other.blkno
    assert c.data.read(one.blkno * 4096, 4096) == c.data.read(other.blkno * 4096, 4096) == b"data" * 1024
