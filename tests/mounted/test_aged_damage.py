"""Random damage of aged volumes: after a repair, and in a rescued copy, each file is right or named."""

import contextlib
import json
import os
import random
import shutil
from collections.abc import Iterator
from pathlib import Path, PurePath
from typing import Any

import pytest

from scoutfs import cli
from scoutfs.format.extent import Extent, free_extent
from scoutfs.format.keys import Zone
from tests.budget import SEED, budget, soak
from tests.fsck.corruption import LARGE, SUPER, Corruption, blocks_below
from tests.mounted.ageing import Aged, aged_volumes, tree_of
from tests.mounted.cluster import cluster_in
from tests.repair.random_damage import damage_block, leaves_of_inodes, used_blocks
from tests.repair.test_damage import files_before, repair, repair_as_advised
from tests.repair.trees import assert_right_or_named, files

pytestmark = [soak, pytest.mark.timeout(600)]

TRIALS = budget(2, 25)
"""Trials in each part of a test."""


@pytest.fixture(scope="module")
def volumes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Aged]:
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("aged")) as cluster:
        return aged_volumes(cluster, SEED, budget(120, 600), budget(2, 5))


@pytest.fixture(params=["unmounted", "crashed"])
def aged(volumes: dict[str, Aged], request: pytest.FixtureRequest) -> Aged:
    return volumes[request.param]


@pytest.mark.parametrize("part", range(budget(1, 8)))
@pytest.mark.slow
def test_after_a_repair_each_file_is_intact_or_reported(aged: Aged, part: int):
    name = str(aged.directory)
    before, leaves = files_before(name), leaves_of_inodes(Corruption(name))
    free_blocks, free = _free_data(Corruption(name))
    for seed in range(SEED + part * TRIALS, SEED + (part + 1) * TRIALS):
        c, hit = _damaged(name, seed)
        where = f"seed {seed}, blocks {sorted(hit)}"
        result = repair_as_advised(c, len(hit))
        assert not result.after.report.errors, (where, result.reason)
        after = files(c.meta, c.data)
        assert_right_or_named(before, after, result, where)
        found = {fields["ino"]: fields for fields in after.values()}
        for path, fields in before.items():
            if leaves[fields["ino"]].isdisjoint(hit) and "extents" in fields:
                assert _contents(found[fields["ino"]]) == _contents(fields), (where, path)
        for path, fields in after.items() if free_blocks.isdisjoint(hit) else ():
            for _, length, blkno, _ in fields.get("extents", ()):
                assert not any(blkno <= one.last and one.start < blkno + length for one in free), (where, path)


@pytest.mark.parametrize("part", range(budget(1, 8)))
def test_in_a_rescued_copy_each_file_is_intact_or_reported(aged: Aged, part: int, tmp_path: Path):
    for seed in range(SEED + part * TRIALS, SEED + (part + 1) * TRIALS):
        c, hit = _damaged(str(aged.directory), seed)
        _rescue(aged, {blkno * LARGE: c.block(blkno) for blkno in hit}, tmp_path, f"seed {seed}, blocks {sorted(hit)}")


def test_nothing_is_lost_without_the_inner_blocks_of_all_file_trees(aged: Aged, tmp_path: Path):
    c = Corruption(str(aged.directory))
    inner = [blkno for blkno in _blocks_of_files(c) if c.block(blkno)[40]]
    assert inner
    assert _rescue(aged, {blkno * LARGE: bytes(LARGE) for blkno in inner}, tmp_path, "") == (set(), set())
    for blkno in inner:
        c.meta.write(blkno * LARGE, bytes(LARGE))
    assert [list(rebuilt.named) for rebuilt in repair(c).rebuilt] == [[]]
    assert files(c.meta, c.data) == files_before(c.name)


def test_without_inner_blocks_and_free_lists_old_leaves_resurrect_no_unreported_file(aged: Aged, tmp_path: Path):
    """The search cannot tell older leaves from current ones, also outside of the bloom filter of the lost tree."""
    c = Corruption(str(aged.directory))
    lists = [head.ref.blkno for head in (*c.super.server_meta_avail, *c.super.server_meta_freed) if head.ref.blkno]
    for root in (log.item_root for log in c.logs() if log.item_root.height > 1):
        _rescue(aged, {blkno * LARGE: bytes(LARGE) for blkno in (root.ref.blkno, *lists)}, tmp_path, "")


@pytest.mark.slow
def test_without_the_superblock_all_files_are_rescued(aged: Aged, tmp_path: Path):
    assert _rescue(aged, {SUPER: bytes(4096)}, tmp_path, "")[1] == set()


def _contents(fields: dict[str, Any]) -> tuple[int, list[object]]:
    """Return what determines the contents of a file: preallocated blocks read like holes."""
    return fields["size"], [extent for extent in fields["extents"] if extent.written]


def _blocks_of_files(c: Corruption) -> list[int]:
    roots = [c.super.fs_root, *(log.item_root for log in c.logs())]
    return [blkno for root in roots for blkno in blocks_below(c, root)]


def _damaged(name: str, seed: int) -> tuple[Corruption, set[int]]:
    """Return the volume with damaged blocks, and their numbers; at least one has items of files."""
    c, rng = Corruption(name), random.Random(seed)
    used = used_blocks(c)
    logs = [blkno for log in c.logs() for blkno in blocks_below(c, log.item_root)]
    hit = {rng.choice(rng.choice((logs, _blocks_of_files(c)))), *rng.sample(used, rng.choice((0, 0, 1, 2, 6)))}
    for blkno in sorted(hit):
        damage_block(c, rng, blkno, used)
    return c, hit


def _free_data(c: Corruption) -> tuple[set[int], list[Extent]]:
    """Return the blocks that record the free space of the data device, and the free extents."""
    roots = [c.super.data_alloc.root, *(log[name].root for log in c.logs() for name in ("data_avail", "data_freed"))]
    free = [free_extent(key) for root in roots for key in c.items(root) if key.zone == Zone.FREE_EXTENT_BLKNO]
    return {blkno for root in (*roots, c.super.logs_root) for blkno in blocks_below(c, root)}, free


def _rescue(aged: Aged, damage: dict[int, bytes], directory: Path, where: str) -> tuple[set[str], set[str]]:
    """Copy the volume, and assert that each path is right or listed; return the listed ones and the wrong ones.

    damage: contents for the metadata device, by offset
    """
    target, errors, meta = directory / "rescued", directory / "errors", aged.directory / "meta"
    shutil.rmtree(target, ignore_errors=True)
    with _overwritten(meta, damage):
        words = ["-r", "--errors", errors, "-m", meta, aged.directory / "data", "/", target]
        status = cli.main(["cp", *map(str, words)])
    problems = [json.loads(line) for line in errors.read_text().splitlines()]
    assert status == bool(problems), where
    listed, copied = {problem["path"] for problem in problems if "path" in problem}, tree_of(target)
    for path, found in copied.items():
        if path not in listed and PurePath(path).parts[1:2] != ("lost+found",):
            assert found == aged.tree.get(path), (where, path)
    for path in aged.tree.keys() - copied.keys() - listed:
        above = next(str(parent) for parent in PurePath(path).parents if {str(parent)} & (copied.keys() | listed))
        assert above in listed, (where, path)
    return listed, {path for path, found in aged.tree.items() if copied.get(path) != found}


@contextlib.contextmanager
def _overwritten(path: Path, contents: dict[int, bytes]) -> Iterator[None]:
    with path.open("r+b", buffering=0) as file:
        old = {offset: os.pread(file.fileno(), len(data), offset) for offset, data in contents.items()}
        try:
            for offset, data in contents.items():
                os.pwrite(file.fileno(), data, offset)
            yield
        finally:
            for offset, data in old.items():
                os.pwrite(file.fileno(), data, offset)
