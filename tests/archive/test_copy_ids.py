"""A copy keeps its ID wherever it is stored, and a file takes another place only after reading it (spec 08 §3, §7)."""

import base64
import gzip
import json
import re
import stat

import pytest

from scoutfs.archive import administration
from scoutfs.archive.jobs import collector, copier, recall, releaser
from scoutfs.archive.restore import restore
from scoutfs.archive.targets.targets import ColdObject
from tests.archive.memory_volume import BLOCK, MemoryVolume
from tests.archive.model import DAY, LABEL, RECORD, ArchiveModel, place_of, repack

with_releases = pytest.mark.parametrize("is_old", [False, True], ids=["present", "0.4.0"])


def id_of(volume: MemoryVolume, path: str) -> bytes:
    return volume.nodes[volume.paths()[path]].xattrs[LABEL].split()[0]


def recalled(volume: MemoryVolume, path: str) -> bytes:
    ino = volume.paths()[path]
    assert list(recall.recall_all(volume, [ino])) == [(ino, None)]
    return volume.read(ino)


def collect_after(model: ArchiveModel, volume: MemoryVolume, *intervals: int) -> None:
    for days in intervals:
        model.let_pass(days * DAY)
        collector.collect(volume)


def undelete(volume: MemoryVolume, *paths: bytes) -> str:
    """Undelete files in the root directory, one after the other, and return the problems."""
    problems: list[str] = []
    for path in paths:
        restore.undelete(volume, {(path,): (path,)}, None, lambda _, problem: problems.append(problem))
    return "".join(problems)


def repacked_since_the_backup(model: ArchiveModel, ino: int) -> str:
    """Make the volume an adopted backup, whose file `ino` names a pack that is gone.  Return the new pack."""
    later = model.volume.clone()
    repack(later, [ino])
    collect_after(model, later, 0, 31, 2)
    assert model.recorded_pack(ino) not in model.store.data
    administration.adopt(model.volume, force=True)
    return place_of(later, ino)[0]


# -- the ID ------------------------------------------------------------------------------------------------------------


def test_repack_undelete_and_restore_carry_the_id_along(model: ArchiveModel):
    ino = model.add_released("a")
    first = id_of(model.volume, "a")
    repack(model.volume, [ino])
    assert b'# "a" %s\n' % first in model.store.data[model.recorded_pack(ino)]
    model.delete("a")
    model.undelete("a")
    model.catalog()
    model.restore(adopt=True)
    assert id_of(model.volume, "a") == first


def test_the_id_of_an_old_copy_is_its_first_place(model: ArchiveModel):
    ino = model.add_released("a")
    model.forget_ids()
    words = model.volume.nodes[ino].xattrs[RECORD].split()
    for _ in range(2):
        repack(model.volume, [ino])
        assert id_of(model.volume, "a") == b"%s:%s" % (words[1], words[3])


def test_a_label_does_not_count_for_a_later_copy_by_version_0_4_0(model: ArchiveModel):
    ino = model.add_released("a")
    label = model.volume.nodes[ino].xattrs[LABEL]
    model.add_released("a")
    model.volume.set_hidden(ino, {LABEL: label})
    repack(model.volume, [ino])
    assert id_of(model.volume, "a") != label.split()[0]


def test_version_0_4_0_can_parse_the_rows(model: ArchiveModel):
    """It refuses a row with an unknown field, and a record with other than 11 or 13 words."""
    label = model.volume.nodes[model.add_released("a")].xattrs[LABEL]
    lines = gzip.decompress(model.store.data[model.store.names("catalog")[-1]]).splitlines()
    (row,) = (row for row in map(json.loads, lines) if "record" in row)
    assert set(row) <= {"ino", "mode", "size", "mtime", "ctime", "crtime", "names", "xattrs", "record", "is_current"}
    assert len(row["record"].split()) == 13
    assert row["xattrs"] == {LABEL.decode(): base64.b64encode(label).decode()}


def test_a_repair_finds_no_conflict_in_a_row_of_version_0_4_0(model: ArchiveModel):
    ino, other = model.add_released("a"), model.add_copied("b")
    label = model.volume.nodes[ino].xattrs[LABEL]
    model.forget_ids()
    model.volume.set_hidden(ino, {LABEL: label})
    model.store.errors[model.recorded_pack(ino)] = ColdObject  # no comparison can end a conflict
    model.repair(other, "record")
    model.catalog()
    assert model.state(ino) == "offline"


# -- rollbacks ---------------------------------------------------------------------------------------------------------


@with_releases
@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("deleted", [None, "a"])
def test_a_backup_finds_its_repacked_copies(model: ArchiveModel, is_old: bool, is_replaced: bool, deleted: str | None):
    data = model.files[model.add_released("a", "sparse")].version.data
    if is_old:
        model.forget_ids()
    model.go_back(is_replaced=is_replaced, deleted=deleted)
    model.end_hold()
    model.let_days_pass(0, 31, 2)
    assert recalled(model.volume, "a") == data


def test_a_backup_finds_a_copy_that_version_0_4_0_has_repacked_on_another_volume(model: ArchiveModel):
    ino = model.add_released("a")
    label = model.volume.nodes[ino].xattrs[LABEL]
    model.restore_to(later := MemoryVolume(model.host))
    administration.adopt(later)
    repack(later, later.paths().values())
    collect_after(model, later, 0, 31, 2)
    model.forget_ids()
    model.volume.set_hidden(ino, {LABEL: label})
    administration.adopt(model.volume, force=True)
    collector.collect(model.volume)
    assert recalled(model.volume, "a") == model.files[ino].version.data


@pytest.mark.parametrize("shape", ["small", "blocks", "sparse"])
def test_a_backup_finds_the_later_copy_of_a_file_that_was_extended_offline(model: ArchiveModel, shape: str):
    volume, ino = model.volume, model.add_released("a", shape)
    data = model.files[ino].version.data.ljust(5 * BLOCK, b"\0")
    volume.replace(ino, size=len(data), data_version=volume.inode(ino).data_version + 1)
    volume.commit()
    later = volume.clone()
    assert recalled(later, "a") == data
    list(copier.copy(later, [ino]))
    collect_after(model, later, 0, 31, 2)
    assert model.recorded_pack(ino) not in model.store.data
    administration.adopt(volume, force=True)
    administration.end_hold(volume)
    collect_after(model, volume, 0, 31, 2, 31, 2)
    assert recalled(volume, "a") == data


def test_a_backup_finds_the_copy_of_a_file_in_conflict_with_another_version(model: ArchiveModel):
    model.write("a")
    ino = model.add_copied("a", "blocks")
    label = model.volume.nodes[ino].xattrs[LABEL]
    later = model.volume.clone()
    model.repair(ino, "write")
    model.catalog()
    administration.adopt(later, force=True)
    administration.end_hold(later)
    repack(later, [ino])
    collect_after(model, later, 0, 31, 2)
    administration.adopt(model.volume, force=True)
    collector.collect(model.volume)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", place_of(later, ino)[0])
    assert model.volume.nodes[ino].xattrs[LABEL] == label


@with_releases
def test_files_of_one_tick_keep_their_owners(model: ArchiveModel, is_old: bool):
    """After a rollback, undelete swaps their inode numbers.  One loses its pack, and is changed and restored."""
    volume = model.volume.clone()
    model.add_released("public")
    model.add_twin("public", "private")
    private = model.volume.inode(model.ino("private"))
    if is_old:
        model.forget_ids()
    administration.adopt(volume, force=True)
    assert not undelete(volume, b"private", b"public")
    ino = volume.paths()["private"]
    assert ino == model.ino("public")
    model.store.lose(place_of(volume, ino)[0])
    collector.collect(volume)
    assert (place_of(volume, ino) == place_of(volume, volume.paths()["public"])) == is_old
    volume.write(ino, b"other contents")
    volume.set_inode(volume.paths()["public"], mode=stat.S_IFREG | 0o664)
    volume.commit()
    administration.adopt(volume, force=True)
    model.restore_to(restored := MemoryVolume(model.host))
    inode = restored.inode(restored.paths()["private"])
    assert (inode.uid, inode.mode) == (private.uid, private.mode)


# -- copies that have not been read ------------------------------------------------------------------------------------


def test_a_file_keeps_its_mislaid_pack_if_the_other_copy_is_cold(model: ArchiveModel):
    ino = model.add_released("a")
    model.mislay_pack(ino)
    model.let_days_pass(0, 31, 2)
    assert recalled(model.volume, "a") == model.files[ino].version.data


def test_a_cold_copy_stays_for_keep_deleted_after_its_lost_file_is_deleted(model: ArchiveModel):
    volume, ino = model.volume, model.add_released("a")
    data = model.files[ino].version.data
    pack = repacked_since_the_backup(model, ino)
    model.store.errors[pack] = ColdObject
    administration.end_hold(volume)
    collect_after(model, volume, 0, 29)
    model.delete("a")
    collect_after(model, volume, 2, 2, 25)
    assert re.search(f"{pack} may have another one.*thaw", undelete(volume, b"a"))
    model.store.errors.clear()
    assert not undelete(volume, b"a")
    assert recalled(volume, "a") == data


def test_undelete_takes_no_damaged_copy(model: ArchiveModel):
    ino = model.add_released("a")
    start = place_of(model.volume, ino)[1].start
    model.store.flip(repacked_since_the_backup(model, ino), start)
    model.delete("a")
    assert "its copy is missing" in undelete(model.volume, b"a")


def test_a_repeated_restore_takes_the_copy_that_has_been_thawed(model: ArchiveModel):
    ino = model.add_released("a")
    pack = repacked_since_the_backup(model, ino)
    model.store.errors[pack] = ColdObject
    assert pack in model.restore_to(restored := MemoryVolume(model.host))["a"]
    assert model.store.thaws == [pack]
    model.store.errors.clear()
    assert model.restore_to(restored) == {}
    assert recalled(restored, "a") == model.files[ino].version.data


def test_a_repack_is_read_back_before_the_file_takes_it(model: ArchiveModel):
    ino = model.add_released("a")
    old, span = place_of(model.volume, ino)

    def damage() -> None:
        (new,) = set(model.store.names("packs")) - {old}
        model.store.flip(new, span.start)

    with model.host.once("after put packs/", damage):
        repack(model.volume, [ino])
    assert model.recorded_pack(ino) == old


def test_a_bad_copy_that_has_gone_cold_allows_no_release(model: ArchiveModel):
    ino = model.add_copied("a")
    model.damage_pack(ino, "data")
    model.verify([ino])
    model.store.errors[model.recorded_pack(ino)] = ColdObject
    list(releaser.release(model.volume, [ino]))
    assert model.state(ino) == "failed"
    model.release([ino])
    assert recalled(model.volume, "a") == model.files[ino].version.data


def test_a_cold_copy_does_not_count_as_verified(model: ArchiveModel):
    administration.change(model.volume, ["scrub=100%"])
    model.add_released("warm")
    model.store.errors[model.recorded_pack(model.add_released("cold"))] = ColdObject
    collected = collector.collect(model.volume)
    assert (collected.verified, collected.problems) == (1, [])
    assert not model.volume.note("scrub")["verified"]
