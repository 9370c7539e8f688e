"""Tests of repairs that have to work out the format version, because the superblock is lost or corrupt.

The data device may have an earlier version than the items.  The rich volumes were written by the kernel module.
"""

import pytest

from scoutfs.format.superblock import SuperBlock
from tests.fsck.corruption import SMALL, SUPER, Corruption
from tests.repair.test_damage import files_before, repair
from tests.repair.trees import files

pytestmark = pytest.mark.long


def with_data_of_version_1(name: str) -> Corruption:
    c = Corruption(name)
    c.change_super(lambda parsed: parsed.update({"fmt_vers": 1}), device="data")
    return c


def versions(c: Corruption) -> list[int]:
    return [SuperBlock.parse(image.read(SUPER, 4096)).fmt_vers for image in (c.meta, c.data)]


def birth_times(found: dict) -> dict[int, int]:
    return {fields["ino"]: fields["crtime"] for fields in found.values()}


@pytest.mark.parametrize(("name", "version"), [(SMALL, 2), ("rich-v1", 1)])
def test_a_merge_of_all_leaves_takes_the_version_that_the_items_need(name, version):
    c = with_data_of_version_1(name)
    c.meta.write(SUPER, bytes(4096))
    result = repair(c, is_identified=True, may_mix=True)
    assert not result.after.report.errors
    assert birth_times(files_before(name)).items() <= birth_times(files(c.meta, c.data)).items()
    assert versions(c) == [version, version]


@pytest.mark.parametrize(("name", "version"), [("fresh-v2", 2), (SMALL, 2), ("rich-v1", 1)])
@pytest.mark.parametrize("offset", [8, 40], ids=["fsid", "version"])
def test_a_corrupt_superblock_gets_the_version_that_the_items_need(name, version, offset):
    c = with_data_of_version_1(name)
    block = bytearray(c.meta.read(SUPER, 4096))
    block[offset] ^= 0x10
    c.meta.write(SUPER, block)
    result = repair(c)
    assert (result.reason, result.after.report.errors, list(result.files())) == ("", 0, [])
    assert files(c.meta, c.data) == files_before(name)
    assert versions(c) == [version, version]
