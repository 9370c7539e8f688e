"""Leaving an archive, and the count of what its target holds."""

from functools import partial
from itertools import count
from unittest import mock

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive.files import marks, orders
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.jobs import holdings, leaving, releaser
from tests.archive.memory_host import Killed
from tests.archive.memory_volume import BLOCK, MemoryVolume
from tests.archive.model import ArchiveModel


def leave(volume: MemoryVolume, reported: list[int] | None = None, **callbacks: object) -> None:
    """Do what the command does."""
    volume.commit()
    volume.refresh()
    if volume.stored_policy:
        departure = leaving.LeavingAttempt(volume, lambda ino, error: reported.append(ino))
        departure.check()
        departure.run(**callbacks)
    leaving.clean_up(volume)


def assert_has_left(model: ArchiveModel, volume: MemoryVolume) -> None:
    assert volume.stored_policy is None
    assert all(volume.read(ino) == file.version.data for ino, file in model.files.items())
    assert [name for ino in [ROOT_INO, *model.files] for name in volume.nodes[ino].xattrs if marks.is_own(name)] == []


def test_it_continues_after_a_power_cut_at_any_step_and_leaves_the_target_alone(model: ArchiveModel):
    def cut_at(number: int, steps: count[int], description: str) -> None:
        if next(steps) == number:
            raise Killed

    model.add_released("dir/a", "sparse")
    model.add_copied("b")
    model.write("c")
    model.scan()
    stored = dict(model.store.data)
    for number in count():
        volume = model.volume.clone()
        try:
            with model.host.stepping(partial(cut_at, number, count())):
                leave(volume)
            break
        except Killed:
            volume.lose_power()
        assert volume.stored_policy or orders.LEAVING in volume.nodes[ROOT_INO].xattrs
        leave(volume)
        assert_has_left(model, volume)
    assert number > 10
    assert model.store.data == stored


def test_nothing_changes_unless_all_files_fit(model: ArchiveModel):
    volume = model.volume
    model.add_released("a", "sparse")
    volume.capacity = 128 * BLOCK  # one block of it is the reserve for recalls
    model.write("filler", data=b"x" * 126 * BLOCK)
    volume.commit()
    before = dict(volume.nodes)
    with pytest.raises(ScoutfsError, match=r"need 8 KiB, but .* grow it by 4 KiB"):
        leave(volume)
    assert volume.nodes == before


def test_no_file_is_released_until_it_is_cancelled(model: ArchiveModel):
    ino = model.add_copied("a")
    with model.host.once("get packs", partial(model.volume.give_order, orders.LEAVING)):
        ((_, error),) = releaser.release(model.volume, [ino])
    assert "leaving its archive" in str(error)
    leaving.cancel(model.volume)
    assert list(releaser.release(model.volume, [ino])) == [(ino, None)]


def test_a_file_that_goes_offline_meanwhile_is_recalled_too(model: ArchiveModel):
    model.add_released("a")
    late = model.volume.inode(model.add_copied("b"))
    with model.host.once("stage", partial(model.volume.release, late.ino, 0, BLOCK, late.data_version)):
        leave(model.volume)
    assert_has_left(model, model.volume)


def test_it_waits_for_cold_copies(model: ArchiveModel):
    def thaw(count: int) -> None:
        assert (count, len(model.store.thaws)) == (2, 2)
        model.store.are_packs_cold = False

    model.add_released("a")
    model.add_released("b")
    model.store.are_packs_cold = True
    with mock.patch.object(leaving, "THAW_PAUSE", 0):
        leave(model.volume, on_thaw=thaw)
    assert_has_left(model, model.volume)


def test_the_check_names_a_file_that_is_known_to_be_lost(model: ArchiveModel):
    ino = model.add_released("a")
    model.damage_pack(ino, "lose")
    assert [bool(error) for _, error in releaser.verify(model.volume, [ino])] == [True]
    reported = list[int]()
    with pytest.raises(ScoutfsError, match="stays attached"):
        leaving.LeavingAttempt(model.volume, lambda ino, error: reported.append(ino)).check()
    assert reported == [ino]


@pytest.mark.parametrize("fault", ["lost", "conflict", "unreadable"])
def test_the_archive_stays_for_a_file_that_may_need_it(model: ArchiveModel, fault: str):
    ino = model.add_copied("a")
    if fault == "conflict":
        model.rot(ino)
    model.release([ino])
    if fault == "lost":
        model.damage_pack(ino, "lose")
    if fault == "unreadable":
        model.volume.unreadable.add(ino)
    reported = list[int]()
    with pytest.raises(ScoutfsError, match="stays attached"):
        leave(model.volume, reported)
    assert reported == [ino]
    assert model.volume.stored_policy


def test_the_holdings_agree_with_the_target(model: ArchiveModel):
    def parts() -> dict[str, int]:
        holdings.add_catalog(volume)
        found = holdings.read(volume).parts(sum(len(file.version.data) for file in model.files.values()))
        assert found["total"] == sum(map(len, model.store.data.values()))
        return found

    volume = model.volume
    holdings.measure(volume)
    model.add_copied("a", "blocks")
    model.add_released("b")
    assert (parts()["current"], parts()["old_versions"]) == (BLOCK + 200, 0)
    model.add_copied("a")
    assert (parts()["current"], parts()["old_versions"]) == (200, BLOCK + 100)
    with model.host.once("list index", partial(model.add_copied, "c")):
        holdings.measure(volume)
    before = parts()
    model.let_days_pass(0, 31, 2)
    assert parts()["old_versions"] < before["old_versions"]
