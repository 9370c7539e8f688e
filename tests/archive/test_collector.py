"""The collector deletes a pack only if no catalog of the last `keep-deleted` days refers to it (spec 08 §7)."""

from __future__ import annotations

from pathlib import Path

import pytest

from scoutfs.archive import collector, marks, rows
from scoutfs.archive.rows import DamagedCatalog
from scoutfs.archive.targets import TargetError
from tests.archive.memory_volume import MemoryVolume

INO = 2
KEEP_DELETED = 30
"""Days of the default policy."""


@pytest.fixture
def volume(tmp_path: Path) -> MemoryVolume:
    return MemoryVolume(tmp_path)


def collect_after(volume: MemoryVolume, *intervals: float) -> None:
    """Run one round after each interval, in days."""
    for days in intervals:
        volume.let_days_pass(days)
        collector.collect(volume)


def condemned_pack(volume: MemoryVolume) -> Path:
    """Return the pack of a deleted file, which the last round has condemned."""
    pack = volume.add_copied(INO, b"deleted")
    volume.delete(INO)
    collect_after(volume, 0, KEEP_DELETED + 1)
    assert [path.read_text() for path in volume.storage.glob("condemned/*")] == [pack.stem]
    return pack


def test_the_pack_of_an_existing_file_is_never_deleted(volume: MemoryVolume):
    pack = volume.add_copied(INO, b"released")
    assert volume.try_release(INO) is None
    collect_after(volume, 0, 100, 100, 100)
    assert pack.exists()


def test_the_pack_of_a_deleted_file_stays_for_keep_deleted(volume: MemoryVolume):
    pack = volume.add_copied(INO, b"deleted")
    volume.delete(INO)
    collect_after(volume, 0, 2, 2, KEEP_DELETED - 5)
    assert pack.exists()
    collect_after(volume, 2, 2)
    assert not pack.exists()


def test_a_condemned_pack_stays_for_a_day(volume: MemoryVolume):
    pack = condemned_pack(volume)
    collect_after(volume, 0, 0.9)
    assert pack.exists()
    collect_after(volume, 0.2)
    assert not pack.exists()


def test_a_condemned_pack_stays_if_it_has_a_reference_again(volume: MemoryVolume):
    pack = volume.add_copied(INO, b"undeleted")
    record = volume.describe(INO).xattrs[marks.RECORD]
    volume.set_hidden(INO, {marks.RECORD: None})
    collect_after(volume, 0, KEEP_DELETED + 1)
    assert list(volume.storage.glob("condemned/*"))
    volume.set_hidden(INO, {marks.RECORD: record})
    collect_after(volume, 2)
    assert pack.exists()


def test_a_damaged_catalog_ends_the_round(volume: MemoryVolume):
    pack = condemned_pack(volume)
    max(volume.storage.glob("catalog/*")).write_bytes(b"damaged")
    with pytest.raises(DamagedCatalog):
        collect_after(volume, 2)
    assert pack.exists()


def test_a_record_that_cannot_be_decoded_ends_the_round(volume: MemoryVolume):
    """It may be a reference that a later version has written."""
    pack = condemned_pack(volume)
    volume.write(INO, b"newer")
    volume.set_hidden(INO, {marks.RECORD: b"unknown format"})
    with pytest.raises(DamagedCatalog, match="cannot read"):
        collect_after(volume, 2)
    assert pack.exists()


def test_nothing_is_deleted_once_another_volume_writes_to_the_archive(volume: MemoryVolume):
    pack = condemned_pack(volume)
    foreign = rows.object_name(volume.note("head")["number"] + 1)
    volume.target.put(foreign, [b"from another volume"])
    with pytest.raises(TargetError, match="another volume"):
        collect_after(volume, 2)
    assert pack.exists()
