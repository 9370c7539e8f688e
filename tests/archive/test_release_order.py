"""The order in which files are released, on a volume with room for 20 files of one block."""

from random import Random

import pytest

from scoutfs.api import FileUse
from scoutfs.archive import administration
from scoutfs.archive.jobs import pipeline, queues
from tests.archive.memory_host import block_ranges
from tests.archive.memory_volume import BLOCK
from tests.archive.model import COPY_AFTER, DAY, ArchiveModel, release_files


@pytest.fixture(autouse=True)
def small_volume(model: ArchiveModel, monkeypatch: pytest.MonkeyPatch) -> None:
    administration.change(model.volume, ["release-min-size=0"])
    model.volume.capacity = 20 * BLOCK
    monkeypatch.setattr(pipeline, "BATCH_MIN", BLOCK)


def add(model: ArchiveModel, count: int, *, released: bool = False) -> list[int]:
    """Write files, have them copied, and let them rest."""
    inos = [model.write(f"f{len(model.files)}") for _ in range(count)]
    (model.release if released else model.copy)(inos)
    model.let_pass(2 * COPY_AFTER)
    return inos


def read(model: ArchiveModel, inos: list[int]) -> None:
    for ino in inos:
        model.read_block(ino, 0)
        model.let_pass(2)


def keep_open(model: ArchiveModel, inos: list[int]) -> None:
    for ino in inos:
        model.volume.use(ino, stays_open=True)


def released(model: ArchiveModel, *, is_urgent: bool = False) -> set[int]:
    """Run the service's release, and return the files that it has taken offline."""
    volume = model.volume
    online = {ino for ino in model.files if volume.inode(ino).online_blocks}
    model.scan()
    assert release_files(volume, is_urgent=is_urgent) or not is_urgent
    model.check()
    return {ino for ino in online if not volume.inode(ino).online_blocks}


@pytest.mark.parametrize("is_stored", [False, True], ids=["remembered", "atime"])
@pytest.mark.parametrize("held_max", [3, 100])
def test_the_least_recently_used_files_go_first(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch, is_stored: bool, held_max: int
):
    monkeypatch.setattr(queues, "HELD_MAX", held_max)
    Random(1).shuffle(inos := add(model, 19))
    read(model, inos)
    if is_stored:
        for ino in inos:
            model.volume.replace(ino, atime=model.volume.used.pop(ino).began * 10**9)
    model.let_pass(COPY_AFTER)
    before = dict(model.volume.nodes)
    assert released(model) == set(inos[:5])
    has_moved = any(model.volume.nodes[ino] != before[ino] for ino in inos[5:])
    assert has_moved == (held_max == 3)
    assert [it.inode.ino for it in queues.by_last_use(model.volume)] == inos[5:]


def test_an_atime_in_the_future_does_not_pin_a_file(model: ArchiveModel):
    inos = add(model, 17)
    model.volume.set_inode(inos[0], atime=1 << 62)
    assert released(model) == set(inos[:3])


def test_open_files_go_last_and_only_as_far_as_necessary(model: ArchiveModel):
    keep_open(model, inos := add(model, 17))
    new = model.write("new")
    assert released(model) == set()
    model.copy([new])
    assert released(model) == set()
    model.let_pass(2 * COPY_AFTER)
    assert released(model) == {new, inos[0]}


def test_a_blocked_writer_gets_room_from_open_files_last(model: ArchiveModel):
    keep_open(model, inos := add(model, 19))
    new = model.write("new")
    assert released(model, is_urgent=True) == {new}
    assert released(model, is_urgent=True) == {inos[0]}


def test_a_file_that_is_opened_during_its_comparison_stays(model: ArchiveModel):
    inos = add(model, 17)
    with model.host.once("get packs", lambda: keep_open(model, inos[:1])):
        assert released(model) == set(inos[1:4])


@pytest.mark.parametrize("is_urgent", [False, True])
def test_a_scan_of_offline_files_displaces_only_itself(model: ArchiveModel, is_urgent: bool):
    old = add(model, 6, released=True)
    add(model, 19 if is_urgent else 16)
    for ino in old:
        read(model, [ino])
        assert released(model, is_urgent=is_urgent) == {ino}


def test_the_file_that_a_scan_has_open_displaces_nothing_unless_it_stays_open(model: ArchiveModel):
    old = add(model, 1, released=True)
    add(model, 16)
    model.read_block(old[0], 0)
    keep_open(model, old)
    assert released(model) == set()
    model.let_pass(60)
    assert len(released(model) - set(old)) == 3


@pytest.mark.parametrize("held_max", [3, 100])
def test_a_scan_of_online_files_does_not_overtake_the_working_set(
    model: ArchiveModel, monkeypatch: pytest.MonkeyPatch, held_max: int
):
    monkeypatch.setattr(queues, "HELD_MAX", held_max)
    working, old = add(model, 8), add(model, 9)
    model.let_pass(8 * DAY)
    read(model, working * 2 + old)
    assert released(model) == set(old[:3])


def test_a_scan_does_not_keep_the_volume_above_the_watermark(model: ArchiveModel):
    old, inos = add(model, 1, released=True), add(model, 17)
    read(model, old)
    assert released(model) == {*old, *inos[:3]}


@pytest.mark.parametrize("how", ["read again", "recalled again", "command"])
def test_a_recalled_file_joins_the_working_set(model: ArchiveModel, how: str):
    old, inos = add(model, 1, released=True), add(model, 16)
    model.let_pass(8 * DAY)
    read(model, inos + old)
    if how == "recalled again":
        assert released(model) == set(old)
        read(model, old)
        assert released(model) == set(old)
    if how == "command":
        model.recall(old)
    else:
        read(model, old)
    model.let_pass(2 * COPY_AFTER)
    assert released(model) == set(inos[:3])


@pytest.mark.parametrize("is_fresh", [True, False])
def test_a_nightly_scan_of_offline_files_displaces_only_itself(model: ArchiveModel, is_fresh: bool):
    old, inos = add(model, 4, released=True), add(model, 16)
    if not is_fresh:
        model.let_pass(8 * DAY)
        read(model, inos)
    for _ in range(5):
        model.let_pass(DAY)
        for ino in old:
            read(model, [ino])
            model.let_pass(2 * COPY_AFTER)
            assert released(model) == {ino}


@pytest.mark.parametrize("keeps_mtime", [False, True])
def test_a_write_ranks_as_high_as_repeated_reads(model: ArchiveModel, keeps_mtime: bool):
    old = add(model, 12)
    model.let_pass(8 * DAY)
    for _ in range(2):
        read(model, old)
        model.let_pass(DAY)
    for ino in add(model, 5):
        if keeps_mtime:
            model.volume.replace(ino, mtime=10**9, atime=model.volume.inode(ino).crtime)
    assert released(model) == set(old[:3])


def test_the_atimes_that_a_backup_has_set_do_not_count(model: ArchiveModel):
    working, others = add(model, 8), add(model, 9)
    read(model, working * 2)
    model.let_pass(DAY)
    now = int(model.volume.clock.now())
    for ino in working + others:
        model.volume.replace(ino, atime=now * 10**9)
        model.volume.used[ino] = model.volume.used.get(ino, FileUse())._replace(scanned=now)
    model.let_pass(2 * COPY_AFTER)
    assert released(model) == set(others[:3])


def test_stale_files_go_before_a_file_that_was_recalled_once(model: ArchiveModel):
    old, inos = add(model, 1, released=True), add(model, 16)
    model.let_pass(8 * DAY)
    read(model, old)
    assert released(model) == set(inos[:3])


def test_a_partly_online_file_is_released_unless_it_is_being_recalled(model: ArchiveModel):
    volume = model.volume
    probed, recalling = model.add_released("a", "blocks"), model.add_released("b", "blocks")
    with block_ranges():
        read(model, [probed])
    volume.stage(recalling, 0, model.files[recalling].version.data[:BLOCK], volume.inode(recalling).data_version)
    volume.commit()
    volume.capacity = BLOCK
    assert released(model) == {probed}
    model.let_pass(2 * COPY_AFTER)
    assert released(model) == set()
    model.let_pass(DAY)
    assert released(model) == {recalling}
