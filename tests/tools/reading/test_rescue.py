"""Tests of copying damaged volumes; the manifest has the original files."""

import hashlib
import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO
from tests.files.devices import Devices
from tests.files.manifests import manifest
from tests.files.test_damaged_volumes import FILTERS, KILLED, LEAF
from tests.tools.reading.conftest import Commands


@pytest.fixture
def killed(on_volume: Callable[[str], Commands]) -> Commands:
    return on_volume(KILLED)


def _copied(target: Path) -> dict[str, str]:
    """Return the SHA-256 of all files below `target` by path."""
    paths = [Path(directory, name) for directory, _, names in os.walk(target) for name in names]
    return {str(path.relative_to(target)): hashlib.sha256(path.read_bytes()).hexdigest() for path in paths}


def _expected() -> dict[str, str]:
    return {path.decode()[2:]: entry["sha256"] for path, entry in manifest(KILLED).items() if "sha256" in entry}


def test_without_a_bloom_filter_and_the_data_superblock_everything_is_copied(killed: Commands, target: Path) -> None:
    devices = Devices(killed.meta, killed.data)
    with devices.without(FILTERS[0]), devices.without(SUPER_BLKNO, SMALL_BLOCK_SIZE, data=True):
        done = killed.on_paths("cp", "-r", "/", str(target))
    assert _copied(target) == _expected()
    assert f"bloom block {FILTERS[0]}" in done.err
    assert "superblock of the data device" in done.err
    assert "mkfs" not in done.err


def test_without_a_leaf_the_rest_is_copied_and_the_loss_is_listed(
    killed: Commands, target: Path, tmp_path: Path
) -> None:
    errors = tmp_path / "lost.json"
    with Devices(killed.meta, killed.data).without(LEAF):
        done = killed.on_paths("cp", "-r", "--errors", str(errors), "/", str(target))
    assert done.status == 1
    copied, expected = _copied(target), _expected()
    assert len(copied) >= 64
    # the leaf also had the deletions of some files, which come back
    assert len(copied.keys() - expected.keys()) < 10
    assert all(copied[path] == expected[path] for path in copied.keys() & expected.keys())
    found = [json.loads(line) for line in errors.read_text().splitlines()]
    (damage,) = (entry for entry in found if entry["what"] == "damage")
    assert f"btree block {LEAF}: " in damage["error"]
    assert damage["first_key"] < damage["last_key"]
    older = {entry["path"].lstrip("/") for entry in found if entry["what"] == "older"}
    # the bloom filter of the log tree excludes the directory of another mount
    assert older == {*copied, "", "own2", "shared"}
