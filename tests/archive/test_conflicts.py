"""If a file and its copy disagree although no user has changed it, both are kept (spec 08 §8)."""

import re

import pytest

from scoutfs.archive import administration
from scoutfs.archive.catalog import rows
from scoutfs.archive.catalog.catalog import CatalogKeeper
from scoutfs.archive.files.comparison import DataConflict
from scoutfs.archive.files.contents import BadCopy, FileChanged
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.files.marks import FETCHED, REPAIRED
from scoutfs.archive.files.policy import DAY
from scoutfs.archive.jobs import collector, copier, releaser
from scoutfs.archive.jobs.reconcile import reconcile
from scoutfs.archive.restore import conflicts
from scoutfs.archive.targets.targets import TargetError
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


def test_different_contents_under_the_same_version_prevent_release(model: ArchiveModel):
    model.rot(ino := model.add_copied("a"))
    pack = model.recorded_pack(ino)
    ((_, error),) = releaser.release(model.volume, [ino])
    assert isinstance(error, DataConflict)
    model.serve()
    model.let_days_pass(*MONTHS)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)
    assert not model.volume.inode(ino).offline_blocks


def test_a_conflict_is_found_again_if_a_mark_has_invalidated_the_comparison(model: ArchiveModel):
    model.rot(ino := model.add_copied("a"))
    pack = model.recorded_pack(ino)
    with model.host.once("get packs/", lambda: model.volume.set_hidden(ino, {FETCHED: b""})):
        ((_, error),) = releaser.verify(model.volume, [ino])
    assert isinstance(error, FileChanged)
    model.let_days_pass(*MONTHS)
    assert (model.state(ino), model.recorded_pack(ino)) == ("copied", pack)
    model.verify([ino])
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


def test_a_conflict_survives_a_write(model: ArchiveModel):
    ino = rotten(model)
    pack = model.recorded_pack(ino)
    model.write("a")
    model.release([ino])
    model.copy([ino])
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


def test_rotted_data_does_not_replace_a_missing_copy(model: ArchiveModel):
    """The pack may come back from a mirror."""
    ino = model.add_copied("a")
    pack = model.recorded_pack(ino)
    model.damage_pack(ino, "lose")
    model.rot(ino)
    model.collect()
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


@pytest.mark.parametrize("take", conflicts.SIDES)
def test_a_conflict_can_be_resolved_in_favour_of_either_side(model: ArchiveModel, take: str):
    ino = rotten(model)
    pack = model.recorded_pack(ino)
    model.resolve(ino, take)
    model.let_days_pass(0, 2, 27)
    assert pack in model.store.data
    model.let_days_pass(2, 2)
    assert (pack in model.store.data) == (take == "copy")
    assert model.state(ino) == ("offline" if take == "copy" else "copied")


def test_the_copy_does_not_overwrite_later_user_writes(model: ArchiveModel):
    ino = rotten(model)
    model.write("a")
    ((_, error),) = conflicts.resolve(model.volume, [ino], "copy", named=[ino])
    assert "--take volume" in str(error)
    model.check()


def test_a_conflict_is_not_resolved_with_a_damaged_copy(model: ArchiveModel):
    ino = rotten(model)
    model.damage_pack(ino, "data")
    ((_, error),) = conflicts.resolve(model.volume, [ino], "copy")
    assert isinstance(error, BadCopy)
    assert not model.volume.inode(ino).offline_blocks


# -- repairs -----------------------------------------------------------------------------------------------------------


def mark_repaired(volume: MemoryVolume) -> None:
    volume.set_hidden(ROOT_INO, {REPAIRED: b"1"})
    volume.commit()


def test_nothing_is_written_between_a_repair_and_the_comparison(model: ArchiveModel):
    model.repair(ino := model.add_copied("a"), "record")
    before = dict(model.store.data)
    with pytest.raises(TargetError, match="was repaired"):
        list(copier.copy(model.volume, [ino]))
    with pytest.raises(TargetError, match="was repaired"):
        CatalogKeeper(model.volume).update()
    assert model.store.data == before


def test_reconcile_restores_a_record_lost_in_a_repair(model: ArchiveModel):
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


@pytest.mark.parametrize("second_loss", ["write", "record"])
def test_a_conflict_survives_a_second_repair(model: ArchiveModel, second_loss: str):
    model.add_copied("a")
    ino = model.add_copied("a")
    for loss in ("write", second_loss):
        model.repair(ino, loss)
        reconcile(model.volume)
        assert model.state(ino) == "conflict"


def test_restore_returns_the_copy_of_a_file_emptied_by_a_repair(model: ArchiveModel):
    model.repair(ino := model.add_copied("a"), "write")
    assert not model.volume.inode(ino).size
    reconcile(model.volume)
    model.restore(adopt=True)
    assert model.volume.inode(model.ino("a")).size


def test_restore_reports_a_rolled_back_file_rewritten_up_to_the_version_of_its_copy(model: ArchiveModel):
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
    assert "has lost 1 archived file," in model.volume.policy.hold
    model.undelete("a")
    assert model.recorded_pack(model.ino("a")) == pack


def test_a_conflict_survives_writes_and_the_loss_of_its_mark(model: ArchiveModel):
    ino = rotten(model)
    pack = model.recorded_pack(ino)
    model.write("a")
    model.catalog()
    model.repair(ino, "record")
    reconcile(model.volume)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


def test_an_offline_file_that_is_rolled_back_is_in_conflict(model: ArchiveModel):
    ino = model.add_released("a")
    earlier = model.volume.nodes[ino]
    model.add_released("a")
    pack = model.recorded_pack(ino)
    model.volume.nodes[ino] = earlier
    mark_repaired(model.volume)
    reconcile(model.volume)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", pack)


def test_each_repair_during_a_hold_names_its_own_catalog(model: ArchiveModel):
    inos = [model.add_released(name) for name in "ab"]
    for ino in inos:
        model.repair(ino, "inode")
        reconcile(model.volume)
    assert len(set(re.findall(r"--at catalog:[0-9]+", model.volume.policy.hold))) == 2


def test_a_repair_before_the_adoption_puts_the_archive_on_hold(model: ArchiveModel):
    model.add_released("a")
    model.restore_to(new := MemoryVolume(model.host))
    del new.nodes[new.paths()["a"]]
    mark_repaired(new)
    administration.adopt(new)
    assert "--at catalog:" in new.policy.hold


def test_a_repair_does_not_shorten_keep_deleted(model: ArchiveModel):
    volume, earlier = model.volume, model.volume.policy
    administration.change(volume, ["keep-deleted=3650d"])
    volume.set_policy(earlier)
    mark_repaired(volume)
    reconcile(volume)
    assert volume.policy.settings()["keep-deleted"] == "3650d"


def test_a_pack_referenced_only_by_a_lost_last_object_is_kept_for_keep_deleted(model: ArchiveModel):
    volume = model.volume
    ino = model.add_copied("a")
    pack = model.recorded_pack(ino)
    model.delete("a")
    del model.store.data[rows.object_name(volume.note("head")["number"])]
    administration.adopt(volume)
    for days in (0, 2, 27):
        model.let_pass(days * DAY)
        collector.collect(volume)
    assert pack in model.store.data


def test_a_repair_does_not_bring_a_resolved_conflict_back(model: ArchiveModel):
    ino = rotten(model)
    model.catalog()
    model.resolve(ino, "copy")
    model.write("a")
    mark_repaired(model.volume)
    reconcile(model.volume)
    assert model.state(ino) == "new"


@pytest.mark.parametrize("before", ["copied", "conflict"])
@pytest.mark.parametrize("keeps_record", [False, True])
def test_the_copy_does_not_overwrite_an_edited_file_whose_inode_was_rebuilt(
    model: ArchiveModel, before: str, keeps_record: bool
):
    volume = model.volume
    ino = rotten(model) if before == "conflict" else model.add_copied("a")
    copied = volume.inode(ino)
    model.write("a")
    model.catalog()
    volume.set_inode(ino, data_version=copied.data_version * keeps_record, size=copied.size, crtime=copied.crtime + 1)
    if not keeps_record:
        volume.replace(ino, xattrs={})
    mark_repaired(volume)
    reconcile(volume)
    ((_, error),) = conflicts.resolve(volume, [ino], "copy")
    assert "--take volume" in str(error)
