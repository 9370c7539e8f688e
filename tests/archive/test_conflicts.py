"""If a file and its copy disagree although no user has changed it, both are kept (spec 08 §8)."""

from __future__ import annotations

import pytest

from scoutfs.archive import conflicts, copier, releaser
from scoutfs.archive.catalog import CatalogKeeper
from scoutfs.archive.comparison import DataConflict
from scoutfs.archive.contents import BadCopy
from scoutfs.archive.reconcile import reconcile
from scoutfs.archive.targets import TargetError
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import ArchiveModel

MONTHS = 0, 31, 31, 2
"""Days between rounds that delete whatever has no reference."""


def rotten(model: ArchiveModel) -> int:
    """Return a file that is in conflict with its copy."""
    model.rot(ino := model.add_copied("a", "sparse"))
    model.verify([ino])
    assert model.state(ino) == "conflict"
    return ino


def test_other_bytes_under_the_same_version_prevent_the_release(model: ArchiveModel):
    model.rot(ino := model.add_copied("a"))
    pack = model.recorded_pack(ino)
    ((_, error),) = releaser.release(model.volume, [ino])
    assert isinstance(error, DataConflict)
    model.serve()
    model.let_days_pass(*MONTHS)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)
    assert not model.volume.inode(ino).offline_blocks


def test_a_conflict_outlasts_a_write(model: ArchiveModel):
    ino = rotten(model)
    pack = model.recorded_pack(ino)
    model.write("a")
    model.release([ino])
    model.copy([ino])
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


def test_rot_does_not_replace_a_copy_that_is_missing(model: ArchiveModel):
    """The pack may come back from a mirror."""
    ino = model.add_copied("a")
    pack = model.recorded_pack(ino)
    model.damage_pack(ino, "lose")
    model.rot(ino)
    model.collect()
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


@pytest.mark.parametrize("take", conflicts.SIDES)
def test_the_administrator_takes_either_side(model: ArchiveModel, take: str):
    ino = rotten(model)
    pack = model.recorded_pack(ino)
    model.resolve(ino, take)
    model.let_days_pass(0, 2, 27)
    assert pack in model.store.data
    model.let_days_pass(2, 2)
    assert (pack in model.store.data) == (take == "copy")
    assert model.state(ino) == ("offline" if take == "copy" else "copied")


def test_a_damaged_copy_is_not_taken(model: ArchiveModel):
    ino = rotten(model)
    model.damage_pack(ino, "data")
    ((_, error),) = conflicts.resolve(model.volume, [ino], "copy")
    assert isinstance(error, BadCopy)
    assert not model.volume.inode(ino).offline_blocks


# -- repairs -----------------------------------------------------------------------------------------------------------


def test_nothing_is_written_between_a_repair_and_the_comparison(model: ArchiveModel):
    model.repair(ino := model.add_copied("a"), "record")
    before = dict(model.store.data)
    with pytest.raises(TargetError, match="was repaired"):
        list(copier.copy(model.volume, [ino]))
    with pytest.raises(TargetError, match="was repaired"):
        CatalogKeeper(model.volume).update()
    assert model.store.data == before


def test_a_file_gets_its_record_back(model: ArchiveModel):
    ino = model.add_released("a")
    model.repair(ino, "record")
    reconcile(model.volume)
    assert model.state(ino) == "offline"
    assert not model.volume.policy.hold
    model.check()


@pytest.mark.parametrize("loss", ["items", "write"])
def test_a_file_that_has_lost_data_is_in_conflict(model: ArchiveModel, loss: str):
    model.add_copied("a")
    ino = model.add_copied("a", "sparse")
    model.repair(ino, loss)
    model.let_days_pass(*MONTHS)
    assert model.state(ino) == "conflict"
    model.resolve(ino, "copy")
    model.check()


def test_a_conflict_outlasts_a_second_repair(model: ArchiveModel):
    model.add_copied("a")
    ino = model.add_copied("a")
    for _ in range(2):
        model.repair(ino, "write")
        reconcile(model.volume)
        assert model.state(ino) == "conflict"


def test_a_restore_returns_the_copy_of_a_file_that_a_repair_has_emptied(model: ArchiveModel):
    model.repair(ino := model.add_copied("a"), "write")
    assert not model.volume.inode(ino).size
    reconcile(model.volume)
    model.restore(adopt=True)
    assert model.volume.inode(model.ino("a")).size


def test_a_restore_reports_a_file_that_writes_have_given_the_version_of_its_copy(model: ArchiveModel):
    model.repair(model.add_copied("a"), "write")
    reconcile(model.volume)
    model.write("a")
    model.catalog()
    assert model.restore_to(MemoryVolume(model.host)) == {"a": "restored from an earlier version"}


def test_a_lost_file_puts_the_archive_on_hold(model: ArchiveModel):
    ino = model.add_released("a")
    pack = model.recorded_pack(ino)
    model.repair(ino, "inode")
    model.let_days_pass(*MONTHS)
    assert "has lost 1 archived files" in model.volume.policy.hold
    model.undelete("a")
    assert model.recorded_pack(model.ino("a")) == pack
