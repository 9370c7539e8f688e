"""A file gets a record, and loses its blocks, only for a copy that was read back and found identical."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest

from scoutfs.archive import copier, marks
from scoutfs.archive.contents import BadCopy, FileChanged, PackReader
from scoutfs.archive.packs import PIECE_SIZE
from scoutfs.archive.targets import TargetError
from tests.archive.memory_volume import MemoryVolume

INO = 2
SMALL = Random(1).randbytes(5000)
LARGE = Random(2).randbytes(PIECE_SIZE + 5000)
"""Contents with more than one checksum, whose list is read from the pack."""


@pytest.fixture
def volume(tmp_path: Path) -> MemoryVolume:
    return MemoryVolume(tmp_path)


def damage(path: Path, data: bytes) -> None:
    """Change some bytes of `data` where they are stored in `path`."""
    stored = path.read_bytes()
    assert stored.count(data[-20:]) == 1
    path.write_bytes(stored.replace(data[-20:], bytes(20)))


def test_a_file_with_a_good_copy_is_released(volume: MemoryVolume):
    volume.add_copied(INO, LARGE)
    assert volume.try_release(INO) is None
    assert not volume.is_online(INO)


@pytest.mark.parametrize("folder", ["packs", "catalog"])
def test_an_object_that_reads_back_differently_gives_no_record(volume: MemoryVolume, folder: str):
    def truncate(path: Path) -> None:
        if path.parent.name == folder:
            path.write_bytes(path.read_bytes()[:-1])

    volume.write(INO, SMALL)
    volume.target.after_put = truncate
    with pytest.raises(TargetError, match="different data"):
        list(copier.copy(volume, [INO]))
    assert not volume.has_record(INO)


def test_a_file_that_changes_during_its_copy_gets_no_record(volume: MemoryVolume):
    def overwrite(path: Path) -> None:
        if path.parent.name == "packs":
            volume.write(INO, SMALL[::-1])

    volume.write(INO, SMALL)
    volume.target.after_put = overwrite
    (((_, error),),) = copier.copy(volume, [INO])
    assert isinstance(error, FileChanged)
    assert not volume.has_record(INO)


def test_the_copy_of_an_earlier_version_does_not_count(volume: MemoryVolume):
    volume.add_copied(INO, SMALL)
    volume.write(INO, SMALL[::-1])
    assert isinstance(volume.try_release(INO), FileChanged)
    assert volume.is_online(INO)


def test_a_copy_that_has_gone_bad_prevents_the_release(volume: MemoryVolume):
    damage(volume.add_copied(INO, LARGE), LARGE)
    assert isinstance(volume.try_release(INO), BadCopy)
    assert volume.is_online(INO)
    assert not volume.has_record(INO)


def test_other_bytes_under_the_same_version_prevent_the_release(volume: MemoryVolume):
    volume.add_copied(INO, LARGE)
    damage(volume.data_path(INO), LARGE)
    assert isinstance(volume.try_release(INO), BadCopy)
    assert volume.is_online(INO)


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
def test_a_damaged_copy_returns_an_error_and_no_bytes(volume: MemoryVolume, data: bytes):
    def read() -> bytes:
        with PackReader(volume).open(marks.current_record(volume.describe(INO), volume.policy)) as copy:
            return copy.read(0, len(data))

    pack = volume.add_copied(INO, data)
    assert read() == data
    damage(pack, data)
    with pytest.raises(BadCopy):
        read()
