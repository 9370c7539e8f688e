"""Tests of reading recorded volumes with a zeroed block; manifests have the original contents."""

from contextlib import suppress

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.rebuild import LOST_FOUND
from scoutfs.format.block import SMALL_BLOCK_SIZE, SUPER_BLKNO
from scoutfs.metadata.blocks import DamagedBlock
from scoutfs.storage.volume import VolumeError
from tests import kernel_images
from tests.budget import only_soak
from tests.files.devices import Devices
from tests.files.manifests import described, expected_fields, manifest, walk

KILLED = "multi3-M2_killed"
FILTERS = (16867, 24861, 33092)
"""Bloom blocks of `KILLED`."""
PARENTS = (16875, 33109, 2218)
"""Roots of two of its log trees, and the root of the tree that lists all log trees."""
LEAF = 24872
"""The only leaf of its third log tree."""
MERGED = "rich-v2-merged"
MERGED_ROOT, MERGED_LEAF = 82436, 82438
"""Root of the main tree of `MERGED`, and the leaf with the root directory."""


@pytest.fixture(scope="module")
def merged(tmp_path_factory: pytest.TempPathFactory) -> Devices:
    return Devices(*kernel_images.unpack_volume(MERGED, tmp_path_factory.mktemp(MERGED)))


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Devices:
    return Devices(*kernel_images.unpack_volume(KILLED, tmp_path_factory.mktemp(KILLED)))


@pytest.mark.parametrize("blkno", FILTERS)
def test_without_a_bloom_filter_nothing_is_lost(killed: Devices, blkno: int) -> None:
    expected = manifest(KILLED)
    with killed.without(blkno), killed.open() as files:
        found = dict(walk(files))
        assert found.keys() == expected.keys()
        for path, inode in found.items():
            assert described(files, inode, expected[path]) == expected_fields(expected[path]), path
    ((text, lost),) = killed.reports
    assert f"bloom block {blkno}: " in text
    assert not lost


def test_a_damaged_bloom_filter_is_an_error_for_read_write_nodes(killed: Devices) -> None:
    with killed.without(FILTERS[0]), Filesystem.open(killed.data, killed.meta) as files:
        with pytest.raises(ScoutfsError, match=f"bloom block {FILTERS[0]}"):
            list(walk(files))


@pytest.mark.parametrize("blkno", PARENTS)
def test_without_a_parent_block_the_leaves_are_found(killed: Devices, blkno: int) -> None:
    expected = manifest(KILLED)
    with killed.without(blkno), killed.open() as files:
        found = dict(walk(files))
        assert found.keys() == expected.keys()
        for path, inode in found.items():
            assert described(files, inode, expected[path]) == expected_fields(expected[path]), path
    assert f"btree block {blkno}: " in killed.reports[0][0]


def test_without_the_root_of_the_main_tree_the_leaves_are_found(merged: Devices) -> None:
    with merged.without(MERGED_ROOT), merged.open() as files:
        assert {path: inode.ino for path, inode in walk(files)} == {
            path: entry["ino"] for path, entry in manifest(MERGED).items()
        }
    ((text, lost),) = merged.reports
    assert f"btree block {MERGED_ROOT}: " in text
    assert not lost


@pytest.mark.long
def test_without_the_leaf_of_the_root_directory_all_other_inodes_have_a_path(merged: Devices) -> None:
    expected = {entry["ino"]: path for path, entry in manifest(MERGED).items()}
    with merged.without(MERGED_LEAF), merged.open() as files:
        found = {inode.ino: path for path, inode in walk(files)}
        unreadable = {ino for ino in expected if ino not in found}
        assert len(unreadable) < 10
        for ino in unreadable:
            with pytest.raises(ScoutfsError):
                files.inode(ino)
        moved = [path for ino, path in found.items() if ino in expected and path != expected[ino]]
        assert all(path.startswith(b"./" + LOST_FOUND) for path in moved if not _has_links(files, path))
    assert merged.reports[0][1]


def _has_links(files: Filesystem, path: bytes) -> bool:
    return files.resolve(path, follow=False).nlink > 1


def test_without_a_leaf_all_other_inodes_have_a_path(killed: Devices) -> None:
    expected = {entry["ino"]: (path, entry) for path, entry in manifest(KILLED).items()}
    with killed.without(LEAF), killed.open() as files:
        readable = set()
        for ino in expected:
            with suppress(ScoutfsError):
                readable.add(files.inode(ino).ino)
        found = list(walk(files))
        assert len(readable) >= 64
        assert {inode.ino for _, inode in found} >= readable
        assert len({path for path, _ in found}) == len(found), "a name is unique in its directory"
        whole = 0
        for path, inode in found:
            original, entry = expected.get(inode.ino, (b"", {}))
            if inode.is_regular and original:
                # several mounts have written some of the files, and extents are in the lost leaf
                with suppress(DamagedBlock):
                    assert described(files, inode, entry)["sha256"] == entry["sha256"], path
                    whole += 1
            if not path.startswith(b"./" + LOST_FOUND) and original:
                assert path.rpartition(b"/")[0] == original.rpartition(b"/")[0]
        assert whole >= 50
    ((text, lost),) = killed.reports
    assert f"btree block {LEAF}: " in text
    assert lost


def test_without_the_superblock_of_the_data_device_nothing_is_lost(killed: Devices) -> None:
    expected = manifest(KILLED)
    with killed.without(SUPER_BLKNO, SMALL_BLOCK_SIZE, data=True):
        with pytest.raises(VolumeError) as refused:
            Filesystem.open(killed.data, killed.meta)
        assert "mkfs" not in str(refused.value)
        with killed.open() as files:
            for path, inode in walk(files):
                assert described(files, inode, expected[path]) == expected_fields(expected[path]), path
    ((text, lost),) = killed.reports
    assert "superblock of the data device: " in text
    assert not lost


@only_soak
def test_without_the_superblock_of_the_metadata_device_all_leaves_are_found(merged: Devices) -> None:
    expected = manifest(MERGED)
    with merged.without(SUPER_BLKNO, SMALL_BLOCK_SIZE), merged.open() as files:
        found = dict(walk(files))
        assert found.keys() == expected.keys()
        for path, inode in list(found.items())[::20]:
            if inode.size < 1 << 20 and not inode.offline_blocks:
                assert described(files, inode, expected[path]) == expected_fields(expected[path]), path
    assert all(lost for _, lost in merged.reports)


def test_devices_of_different_volumes_are_refused_even_if_damage_is_tolerated(killed: Devices, merged: Devices) -> None:
    with pytest.raises(VolumeError, match="the two devices belong to different volumes"):
        Devices(killed.meta, merged.data).open()
