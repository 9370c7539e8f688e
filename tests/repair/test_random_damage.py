"""Tests of repairs after random damage of metadata blocks."""

import contextlib
import functools
import random
import struct

import pytest

from scoutfs.format.block import BlockError
from scoutfs.fsck.kinds import Kind
from scoutfs.repair.suspect_inodes import Reason
from tests.budget import SEED, budget, soak
from tests.fsck.corruption import SMALL, Corruption
from tests.fsck.damage import DAMAGE
from tests.repair.random_damage import damage_block, leaves_of_inodes, used_blocks
from tests.repair.test_damage import LEFT, files_before, repair, repair_as_advised
from tests.repair.trees import assert_right_or_named, files

pytestmark = pytest.mark.long

VOLUMES = ("crash1-D_merge", SMALL, "multi3-M2_killed")


@functools.cache
def _known(name: str) -> tuple[dict[int, set[int]], list[int]]:
    c = Corruption(name)
    return leaves_of_inodes(c), used_blocks(c)


@soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("part", range(budget(1, 60)))
@pytest.mark.parametrize("name", VOLUMES)
def test_random_damage(name, part):
    """A repair ends with a clean volume, keeps each file whose own leaves are whole, and names all that differ."""
    leaves, used = _known(name)
    first = SEED + 10 * part
    for seed in range(first, first + budget(2, 10)):
        rng = random.Random(seed)
        c = Corruption(name)
        hit = set(rng.sample(used, min(rng.choice((1, 2, 5, 20)), len(used))))
        for blkno in hit:
            damage_block(c, rng, blkno, used)
        result = repair_as_advised(c, len(hit))
        where = f"{name}, seed {seed}, blocks {sorted(hit)}"
        assert not result.after.report.errors, (where, [finding.text for finding in result.after.report.findings()][:9])
        after = files(c.meta, c.data)
        assert_right_or_named(files_before(name), after, result, where)
        found = {fields["ino"]: fields for fields in after.values()}
        for path, fields in files_before(name).items():
            if leaves[fields["ino"]].isdisjoint(hit):
                kept = found.get(fields["ino"], {})
                # Other leaves have the names in a directory, and the other links of a file.
                known = fields.keys() - ({"nlink", "size"} if "extents" not in fields else {"nlink"})
                wrong = [field for field in known if kept.get(field) != fields[field]]
                assert not wrong, (where, path, wrong)


@soak
@pytest.mark.timeout(300)
@pytest.mark.parametrize("part", range(budget(1, 20)))
def test_several_kinds_of_damage_together(part):
    names = [name for name, damage in DAMAGE.items() if damage.volume == SMALL and name not in LEFT]
    first = SEED + 20 * part
    for seed in range(first, first + budget(2, 20)):
        _assert_repaired_together(random.Random(seed).sample(names, 5))


def test_a_corrupt_superblock_beside_a_leaked_block():
    _assert_repaired_together(["super_checksum", "block_in_use_is_listed_as_free"])


def test_a_superblock_that_is_lost_during_a_change_of_version():
    """Nodes refuse such a volume, so all its items are still of the version that the data device has."""
    c = Corruption("rich-v1")
    c.change_super(lambda parsed: parsed.update({"fmt_vers": 2}))
    for name in ("leaked_block", "super_checksum"):
        DAMAGE[name].do(c)
    assert "--merge-all-leaves" in repair(c, is_identified=True).reason
    result = repair(c, is_identified=True, may_mix=True)
    assert not result.after.report.errors
    assert not [file for file in result.files() if Reason.LOST_ATTRIBUTES in file.reasons]
    found = {fields["ino"]: fields["crtime"] for fields in files(c.meta, c.data).values()}
    assert {fields["ino"]: fields["crtime"] for fields in files_before("rich-v1").values()}.items() <= found.items()


def _assert_repaired_together(names: list[str]) -> None:
    result = repair(c := _damaged(names))
    if "cannot be recovered" in result.reason:
        # A leaked block could belong to a tree whose root was lost with the superblock, so fsck must ask first.
        others = [name for name in names if name != "super_checksum"]
        assert Kind.BLOCK_LEAKED in repair(_damaged(others)).before.report.counts, names
        refused = repair(c, is_identified=True)
        assert "--merge-all-leaves" in refused.reason, names
        assert not refused.changed, names
        result = repair(c, is_identified=True, may_mix=True)
    assert not result.after.report.errors, names


def _damaged(names: list[str]) -> Corruption:
    c = Corruption(SMALL)
    for name in names:
        # Damage cannot be done to structures that other damage has made unreadable.
        with contextlib.suppress(BlockError, LookupError, StopIteration, ValueError, struct.error):
            DAMAGE[name].do(c)
    return c
