"""A round audits the archive, and deletes only packs that no catalog of `keep-deleted` refers to (spec 08 §7)."""

import errno
import gzip
from itertools import chain
from unittest import mock

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive import administration
from scoutfs.archive.catalog import catalog, rows
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.scanner import FileMarker
from scoutfs.archive.jobs import collector, copier, expiry, recall, releaser
from scoutfs.archive.targets.targets import ColdObject, TargetError
from tests.archive.memory_host import Killed
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import DAY, RECORD, ArchiveModel

KEEP_DELETED = 30
"""Days of the default policy."""
YEAR = 365 * DAY


def deleted_pack(model: ArchiveModel) -> str:
    """Return the pack of a file that was deleted before the last round."""
    pack = model.recorded_pack(model.add_copied("deleted"))
    model.delete("deleted")
    model.collect()
    return pack


def condemned_pack(model: ArchiveModel) -> str:
    """Return the pack of a deleted file, which the last round has condemned."""
    pack = deleted_pack(model)
    model.let_days_pass(KEEP_DELETED + 1)
    assert [f"packs/{model.store.data[name].decode()}.tar" for name in model.store.names("condemned")] == [pack]
    return pack


def grow_old(model: ArchiveModel) -> None:
    """Make the archive older than `keep-deleted`.  A younger one condemns nothing, whatever its references are."""
    model.let_days_pass(0, KEEP_DELETED + 1)


def collect_after(model: ArchiveModel, days: float, **options: bool) -> collector.Collected:
    model.let_pass(days * DAY)
    return collector.collect(model.volume, **options)


# -- references --------------------------------------------------------------------------------------------------------


def test_the_pack_of_an_existing_file_is_never_deleted(model: ArchiveModel):
    pack = model.recorded_pack(model.add_released("a"))
    model.let_days_pass(0, 100, 100, 100)
    assert pack in model.store.data


def test_the_pack_of_a_deleted_file_stays_for_keep_deleted(model: ArchiveModel):
    grow_old(model)
    pack = deleted_pack(model)
    model.let_days_pass(2, 2, KEEP_DELETED - 5)
    assert pack in model.store.data
    model.let_days_pass(2, 2)
    assert pack not in model.store.data


def test_a_condemned_pack_stays_for_a_day(model: ArchiveModel):
    pack = condemned_pack(model)
    model.let_days_pass(0, 0.9)
    assert pack in model.store.data
    model.let_days_pass(0.2)
    assert pack not in model.store.data


def test_a_condemned_pack_is_kept_if_it_is_referenced_again(model: ArchiveModel):
    volume, ino = model.volume, model.add_copied("a")
    pack, record = model.recorded_pack(ino), volume.nodes[ino].xattrs[RECORD]
    volume.set_hidden(ino, {RECORD: None})
    collect_after(model, 0)
    assert collect_after(model, KEEP_DELETED + 1).condemned == 1
    volume.set_hidden(ino, {RECORD: record})
    collect_after(model, 2)
    assert pack in model.store.data


def test_a_pack_is_not_deleted_during_its_upload(model: ArchiveModel):
    grow_old(model)
    ino = model.write("a")
    with model.host.once("after put packs/", lambda: model.let_days_pass(0, 2, 2)):
        model.copy([ino])
    assert model.recorded_pack(ino) in model.store.data


def test_a_mostly_dead_pack_is_repacked(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(expiry, "REPACK_GAIN", 0)
    kept = model.write("kept")
    model.release([kept, model.write("deleted", "sparse")])
    pack = model.recorded_pack(kept)
    model.delete("deleted")
    assert collect_after(model, 0).repacked == 1
    model.let_days_pass(0, KEEP_DELETED + 1, 2)
    assert pack not in model.store.data
    assert model.state(kept) == "offline"


def snapshot_from_before_a_repack(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch) -> tuple[MemoryVolume, bytes]:
    """Return a snapshot in which the offline file `kept` refers to a pack that is gone, and that file's contents."""
    monkeypatch.setattr(expiry, "REPACK_GAIN", 0)
    kept = model.write("kept")
    contents = model.volume.read(kept)
    model.release([kept, model.write("deleted", "sparse")])
    pack = model.recorded_pack(kept)
    snapshot = model.volume.clone()
    model.delete("deleted")
    model.let_days_pass(0, 0, KEEP_DELETED + 1, 2)
    assert pack not in model.store.data
    return snapshot, contents


def recalled(volume: MemoryVolume, path: str) -> bytes:
    ino = volume.paths()[path]
    assert list(recall.recall_all(volume, [ino])) == [(ino, None)]
    return volume.read(ino)


def test_an_old_snapshot_finds_the_copies_that_were_repacked_since(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch
):
    snapshot, contents = snapshot_from_before_a_repack(model, monkeypatch)
    administration.adopt(snapshot, force=True)
    assert "the copies of 1 file" in collector.collect(snapshot).problems[0]
    administration.end_hold(snapshot)
    for days in 0, KEEP_DELETED + 1, 2, KEEP_DELETED + 1, 2:
        model.let_pass(days * DAY)
        collector.collect(snapshot)
    assert recalled(snapshot, "kept") == contents


def test_a_file_does_not_give_up_its_missing_copy_for_a_damaged_one(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch
):
    snapshot, _ = snapshot_from_before_a_repack(model, monkeypatch)
    ino = model.ino("kept")
    record = snapshot.nodes[ino].xattrs[RECORD]
    model.damage_pack(ino, "data")
    administration.adopt(snapshot, force=True)
    assert "the copies of 2 files" in collector.collect(snapshot).problems[0]
    assert snapshot.nodes[ino].xattrs[RECORD] == record


def collect_for_months(model: ArchiveModel, volume: MemoryVolume) -> collector.Collected:
    """Run rounds until everything that can expire has been deleted, and return the result of the last."""
    for days in KEEP_DELETED + 1, 2, KEEP_DELETED + 1, 2:
        model.let_pass(days * DAY)
        collected = collector.collect(volume)
    return collected


def test_a_repacked_copy_does_not_expire_before_the_search(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    snapshot, contents = snapshot_from_before_a_repack(model, monkeypatch)
    administration.adopt(snapshot, force=True)
    administration.change(snapshot, ["keep-deleted=0"], force=True)
    administration.end_hold(snapshot)
    collect_for_months(model, snapshot)
    assert recalled(snapshot, "kept") == contents


def test_a_repacked_copy_does_not_expire_while_it_is_unreadable(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    snapshot, contents = snapshot_from_before_a_repack(model, monkeypatch)
    model.store.errors[model.recorded_pack(model.ino("kept"))] = TargetError
    administration.adopt(snapshot, force=True)
    administration.end_hold(snapshot)
    problems = collect_for_months(model, snapshot).problems
    model.store.errors.clear()
    assert not any("nothing is deleted" in text for text in collect_for_months(model, snapshot).problems)
    assert recalled(snapshot, "kept") == contents
    assert "nothing is deleted in this round, because the copy of volume/kept" in problems[0]


@pytest.mark.parametrize(("size", "is_thawed"), [(None, True), (100, False)])
def test_a_cold_copy_is_thawed_for_a_missing_one_unless_it_is_short(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch, size: int | None, is_thawed: bool
):
    snapshot, _ = snapshot_from_before_a_repack(model, monkeypatch)
    ino = model.ino("kept")
    model.store.truncate(model.recorded_pack(ino), size)
    model.store.are_packs_cold = True
    administration.adopt(snapshot, force=True)
    collector.collect(snapshot)
    assert FileMarker(snapshot).state(snapshot.describe(ino)).name == "LOST"
    assert model.store.thaws == [model.recorded_pack(ino)] * is_thawed
    assert snapshot.note("collect")["is_in_doubt"] == is_thawed


def repacked(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch) -> tuple[str, str, bytes]:
    """Repack the offline file `kept`.  Return its old pack, its new one, and its contents."""
    monkeypatch.setattr(expiry, "REPACK_GAIN", 0)
    administration.change(model.volume, ["scrub=100%"])
    ino = model.write("kept")
    contents = model.volume.read(ino)
    model.release([ino, model.write("deleted", "sparse")])
    old = model.recorded_pack(ino)
    model.delete("deleted")
    assert collect_after(model, 0).repacked == 1
    return old, model.recorded_pack(ino), contents


def test_a_damaged_copy_and_a_cold_one_both_stay_until_that_is_verified(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch
):
    old, new, contents = repacked(model, monkeypatch)
    model.damage_pack(model.ino("kept"), "data")
    model.store.errors[old] = ColdObject
    assert old in collect_for_months(model, model.volume).problems[0]
    assert model.recorded_pack(model.ino("kept")) == new
    model.store.errors.clear()
    assert not collect_for_months(model, model.volume).problems
    assert recalled(model.volume, "kept") == contents


def test_the_other_copy_of_a_file_in_conflict_does_not_expire(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    old, _, _ = repacked(model, monkeypatch)
    model.recall([ino := model.ino("kept")])
    model.rot(ino)
    model.verify([ino])
    model.damage_pack(ino, "data")
    model.verify([ino])
    administration.change(model.volume, ["scrub=0%"])
    model.store.errors[old] = ColdObject
    assert old in collect_for_months(model, model.volume).problems[0]
    model.store.errors.clear()
    collector.collect(model.volume)
    assert (model.state(ino), model.recorded_pack(ino)) == ("conflict", old)


def test_a_damaged_second_copy_does_not_stop_deletions(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    old, new, _ = repacked(model, monkeypatch)
    model.damage_pack(model.ino("kept"), "data")
    model.store.truncate(old, 100)
    collect_for_months(model, model.volume)
    assert model.store.names("packs") == [new]


@pytest.mark.parametrize(("error", "size"), [(TargetError, None), (ColdObject, 100)], ids=["unreadable", "cold, short"])
def test_an_intact_copy_replaces_one_that_cannot_be_verified(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch, error: type[TargetError], size: int | None
):
    _, new, contents = repacked(model, monkeypatch)
    model.store.errors[new] = error
    model.store.truncate(new, size)
    assert not collect_for_months(model, model.volume).problems
    assert recalled(model.volume, "kept") == contents


def test_a_copy_of_version_0_2_0_replaces_a_missing_one(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch):
    old, new, contents = repacked(model, monkeypatch)
    model.forget_ids()
    store, owner = model.store, f' {model.volume.fsid} {model.ino("kept")}"'.encode()
    for name in store.names("catalog"):
        lines = gzip.decompress(store.data[name]).splitlines(keepends=True)
        is_old = [old.removeprefix("packs/").removesuffix(".tar").encode() in line for line in lines]
        store.data[name] = gzip.compress(b"".join(it.replace(owner, b'"', n) for it, n in zip(lines, is_old)))
    store.lose(new)
    assert not collector.collect(model.volume).problems
    assert recalled(model.volume, "kept") == contents


def test_a_catalog_object_that_cannot_be_searched_is_kept_and_named(model: ArchiveModel):
    model.store.lose(model.recorded_pack(model.add_released("lost")))
    model.collect()
    first = model.store.names("catalog")[0]
    model.store.errors[first] = TargetError
    assert f"because {first} cannot be read" in collect_for_months(model, model.volume).problems[0]
    model.store.lose(first)
    assert "nothing is deleted" not in collect_after(model, 0).problems[0]


def test_a_file_does_not_get_a_copy_from_another_volume(model: ArchiveModel):
    """A restore assigns new inode numbers, and files from the same clock tick have the same crtime."""
    volume = model.volume
    inos = [model.write(name) for name in ("b", "a")]
    for ino in inos:
        volume.write(ino, b"the same" * 1000)
        volume.replace(ino, crtime=1, data_version=1)
        assert list(chain.from_iterable(copier.copy(volume, [ino]))) == [(ino, None)]
    model.collect()
    restored = MemoryVolume(model.host)
    model.restore_to(restored)
    administration.adopt(restored)
    assert restored.paths()["a"] == model.ino("b")
    model.store.lose(model.recorded_pack(model.ino("a")))
    assert "the copies of 1 file" in collector.collect(restored).problems[0]


def test_a_file_does_not_get_the_copy_of_an_identical_file(model: ArchiveModel):
    """A restore would take the owner and mode of one for those of the other."""
    volume = model.volume
    inos = [model.write(name) for name in ("a", "b")]
    for ino in inos:
        volume.write(ino, b"the same" * 1000)
        assert list(chain.from_iterable(copier.copy(volume, [ino]))) == [(ino, None)]
    assert not any(error for _, error in releaser.release(volume, inos))
    model.store.lose(model.recorded_pack(inos[0]))
    assert "the copies of 1 file" in collector.collect(volume).problems[0]
    assert [model.state(ino) for ino in inos] == ["lost", "offline"]


# -- doubts ------------------------------------------------------------------------------------------------------------


def test_nothing_is_deleted_while_a_kept_catalog_is_damaged(model: ArchiveModel):
    pack = condemned_pack(model)
    model.damage_catalog(1, "flip")
    assert "is unusable" in collect_after(model, 2).problems[0]
    assert pack in model.store.data
    model.let_days_pass(KEEP_DELETED + 1, 2)
    assert pack not in model.store.data


def test_nothing_is_deleted_while_a_record_cannot_be_decoded(model: ArchiveModel):
    """It may be a reference that a later version has written."""
    pack = condemned_pack(model)
    model.volume.set_hidden(model.write("newer"), {RECORD: b"unknown format"})
    model.volume.commit()
    assert "cannot read" in collect_after(model, 2).problems[0]
    assert pack in model.store.data


def test_nothing_is_deleted_while_an_inode_cannot_be_read(model: ArchiveModel):
    ino = model.add_released("a")
    model.volume.unreadable.add(ino)
    for days in 0, KEEP_DELETED + 1, 2:
        assert "fsck" in collect_after(model, days).problems[0]
    assert model.recorded_pack(ino) in model.store.data


def test_nothing_is_deleted_once_another_volume_writes_to_the_archive(model: ArchiveModel):
    pack = condemned_pack(model)
    foreign = rows.object_name(model.volume.note("head")["number"] + 1)
    model.volume.target.put(foreign, [b"from another volume"])
    with pytest.raises(TargetError, match="another volume"):
        collect_after(model, 2)
    assert pack in model.store.data


def test_a_dry_run_changes_nothing(model: ArchiveModel):
    condemned_pack(model)
    before = dict(model.store.data), dict(model.volume.nodes)
    assert collect_after(model, 2, dry_run=True).deleted == 1
    assert (model.store.data, model.volume.nodes) == before
    assert collect_after(model, 0).deleted == 1


# -- clocks ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("host", "target"), [(0, 1), (1, 0), (1, 1)], ids=["target", "host", "both"])
def test_wall_clock_jumps_do_not_shorten_keep_deleted(model: ArchiveModel, host: int, target: int):
    pack = deleted_pack(model)
    for years in 1, 2:
        model.set_clocks(host * years * YEAR, target * years * YEAR)
        model.let_days_pass(2)
    assert pack in model.store.data


def test_uptime_alone_does_not_expire_keep_deleted(model: ArchiveModel):
    pack = deleted_pack(model)
    for _ in range(2):
        model.clock.uptime_error += YEAR
        model.let_days_pass(2)
    assert pack in model.store.data


def test_the_uptime_of_another_boot_does_not_count(model: ArchiveModel):
    pack = deleted_pack(model)
    model.clock.reboot(uptime=YEAR)
    model.set_clocks(host=0, target=YEAR)
    model.let_days_pass(0, 2, 2)
    assert pack in model.store.data


def test_a_reboot_loses_no_time_that_the_service_has_counted(model: ArchiveModel):
    pack = deleted_pack(model)
    for _ in range(KEEP_DELETED + 1):
        model.let_pass(DAY)
        collector.update_round_ages(model.volume)
        model.clock.reboot()
        collector.update_round_ages(model.volume)
    model.let_days_pass(0, 2)
    assert pack not in model.store.data


@pytest.mark.parametrize("text", ["6m", "6M"])
def test_keep_deleted_rejects_a_unit_that_could_mean_months(model: ArchiveModel, text: str):
    with pytest.raises(ScoutfsError, match="minutes or months"):
        administration.change(model.volume, [f"keep-deleted={text}"])


# -- audits ------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("how", ["lose", "truncate"])
def test_collection_detects_missing_copies_and_replaces_those_of_online_files(model: ArchiveModel, how: str):
    online, offline = model.add_copied("online"), model.add_released("offline")
    pack = model.recorded_pack(online)
    model.damage_pack(online, how)
    model.damage_pack(offline, how)
    assert "copies of 2 files" in collect_after(model, 0).problems[0]
    assert (model.state(online), model.state(offline)) == ("copied", "lost")
    assert model.recorded_pack(online) != pack


def test_a_lost_file_recovers_when_its_pack_is_back(model: ArchiveModel):
    ino = model.add_released("a")
    mirror = dict(model.store.data)
    model.damage_pack(ino, "lose")
    model.collect()
    model.store.data |= mirror
    model.collect()
    assert model.state(ino) == "offline"


def test_the_scrub_reads_every_copy_in_turn(model: ArchiveModel):
    administration.change(model.volume, ["scrub=25%"])
    inos = [model.add_released(name) for name in "abcd"]
    for ino in inos:
        model.damage_pack(ino, "data")
    for rounds in range(1, 5):
        assert not model.volume.note("scrub").get("verified")
        model.collect()
        assert [model.state(ino) for ino in inos].count("lost") == rounds
    assert model.volume.note("scrub")["verified"]


def test_an_audit_replaces_a_damaged_catalog(model: ArchiveModel):
    model.add_released("a")
    model.collect()
    model.damage_catalog(1, "flip")
    assert collect_after(model, 1, is_scheduled=True).problems
    assert model.restore_to(MemoryVolume(model.host)) == {}


def test_an_audit_replaces_the_newest_object_of_the_catalog(model: ArchiveModel):
    model.add_released("a")
    model.damage_catalog(0, "flip")
    assert collect_after(model, 1, is_scheduled=True).problems
    assert model.restore_to(MemoryVolume(model.host)) == {}


def test_a_damaged_object_whose_write_is_unconfirmed_stops_only_deletions(model: ArchiveModel):
    """Only the token in that object could show that no other volume has written it."""
    model.add_released("a")
    with model.volume.locked(RECORDS):
        catalog.append(model.volume, ())
    model.volume.lose_power()
    model.damage_catalog(0, "flip")
    assert model.state(model.add_released("b")) == "offline"
    assert "unknown which volume has written it" in model.volume.policy.hold
    model.catalog()
    assert model.restore_to(MemoryVolume(model.host)) == {}


def test_a_volume_whose_object_was_passed_over_stops_writing(model: ArchiveModel):
    with pytest.raises(Killed), model.host.once("put catalog", mock.Mock(side_effect=Killed)):
        catalog.append(model.volume, ())
    other = model.volume.clone()
    catalog.append(other, ())
    model.damage_catalog(0, "flip")
    model.add_released("a")
    with pytest.raises(ScoutfsError, match="read-only access"):
        catalog.append(other, ())


@pytest.mark.parametrize("folder", ["packs", "catalog"])
def test_an_incomplete_mirror_is_refused_even_if_the_old_target_is_gone(model: ArchiveModel, folder: str):
    model.add_released("a")
    mirror = model.mirror("s3://mirror")
    mirror.lose(mirror.names(folder)[-1])
    model.store.data.clear()
    with pytest.raises(ScoutfsError, match="complete the mirror") as raised:
        administration.change(model.volume, ["target=s3://mirror"])
    assert raised.value.errno == errno.ENOENT


# -- holds -------------------------------------------------------------------------------------------------------------


def test_forced_adoption_keeps_the_copies_of_files_missing_from_the_volume(model: ArchiveModel):
    other = MemoryVolume(model.host)
    model.restore_to(other)
    pack = model.recorded_pack(model.add_released("later"))
    with pytest.raises(ScoutfsError, match="newer than this volume"):
        administration.adopt(other)
    administration.adopt(other, force=True)

    def is_kept_after(*intervals: int) -> bool:
        for days in intervals:
            model.let_pass(days * DAY)
            collector.collect(other)
        return pack in model.store.data

    assert is_kept_after(0, 100, 100)
    administration.end_hold(other)
    assert is_kept_after(0, 2, KEEP_DELETED - 3)
    assert not is_kept_after(2, 2)


def test_an_incomplete_restore_is_not_adopted(model: ArchiveModel):
    model.add_released("a")
    model.add_released("b")
    model.damage_catalog(1, "flip")
    other = MemoryVolume(model.host)
    assert model.restore_to(other)
    with pytest.raises(ScoutfsError, match="incomplete"):
        administration.adopt(other)
