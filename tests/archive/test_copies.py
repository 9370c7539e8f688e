"""A file gets a record, and loses its blocks, only for a good copy of its present contents."""

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive import administration
from scoutfs.archive.files import marks
from scoutfs.archive.files.contents import BadCopy, FileChanged, PackReader
from scoutfs.archive.files.decisions import IdleFileTracker
from scoutfs.archive.files.lock_files import RECORDS
from scoutfs.archive.files.marks import WorkQueue
from scoutfs.archive.files.scanner import SAVE_INTERVAL
from scoutfs.archive.jobs import copier, recall, releaser, space
from scoutfs.archive.targets.targets import TargetError, UnreadableObject
from tests.archive.memory_volume import MemoryVolume
from tests.archive.model import COPY_AFTER, DAY, ArchiveModel


def try_release(model: ArchiveModel, ino: int) -> ScoutfsError | None:
    ((_, error),) = releaser.release(model.volume, [ino])
    return error


def test_a_file_with_a_good_copy_is_released(model: ArchiveModel):
    ino = model.add_copied("a", "sparse")
    assert try_release(model, ino) is None
    assert model.state(ino) == "offline"
    model.check()


def test_no_record_is_written_if_the_catalog_object_fails_read_back(model: ArchiveModel):
    ino = model.write("a")
    with (
        model.host.once("after put catalog/", lambda: model.damage_catalog(0, "truncate")),
        pytest.raises(TargetError, match="different data"),
    ):
        list(copier.copy(model.volume, [ino]))
    assert model.recorded_pack(ino) is None


def test_a_file_that_changes_during_its_copy_gets_no_record(model: ArchiveModel):
    ino = model.write("a")
    with model.host.once("after put packs/", lambda: model.write("a")):
        (((_, error),),) = copier.copy(model.volume, [ino])
    assert isinstance(error, FileChanged)
    assert model.recorded_pack(ino) is None


def test_no_record_is_written_for_a_pack_on_the_previous_target(model: ArchiveModel):
    ino = model.write("a")
    with model.host.once("put packs/", model.move_target), pytest.raises(TargetError, match="moved"):
        list(copier.copy(model.volume, [ino]))
    assert model.recorded_pack(ino) is None


def test_an_upload_does_not_block_other_copies(model: ArchiveModel):
    slow, quick = model.write("slow"), model.write("quick")
    with model.host.once("put packs/", lambda: model.release([quick])):
        model.copy([slow])
    assert (model.state(slow), model.state(quick)) == ("copied", "offline")


def test_the_copy_of_an_earlier_version_does_not_count(model: ArchiveModel):
    ino = model.add_copied("a")
    model.write("a")
    assert isinstance(try_release(model, ino), FileChanged)
    assert model.state(ino) == "new"


def test_a_file_is_not_released_if_its_record_changes_during_comparison(model: ArchiveModel):
    ino = model.add_copied("a")

    def replace_copy() -> None:
        list(copier.copy(model.volume, [ino], purpose=copier.CopyPurpose.SPARE))
        model.damage_pack(ino, "data")

    with model.host.once("get packs/", replace_copy):
        assert isinstance(try_release(model, ino), FileChanged)


@pytest.mark.parametrize("how", ["data", "truncate", "lose"])
def test_a_copy_that_has_gone_bad_prevents_the_release(model: ArchiveModel, how: str):
    ino = model.add_copied("a", "sparse")
    pack = model.recorded_pack(ino)
    model.damage_pack(ino, how)
    assert isinstance(try_release(model, ino), BadCopy)
    assert (model.state(ino), model.recorded_pack(ino)) == ("failed", pack)
    model.serve()
    assert model.state(ino) == "copied"
    assert model.recorded_pack(ino) != pack


@pytest.mark.parametrize("shape", ["small", "sparse"])
def test_a_damaged_copy_returns_an_error_and_no_bytes(model: ArchiveModel, shape: str):
    def read() -> bytes:
        with PackReader(volume).open(marks.current_record(volume.describe(ino), volume.policy)) as copy:
            return copy.read(0, volume.inode(ino).size)

    volume, ino = model.volume, model.add_copied("a", shape)
    assert read() == volume.read(ino)
    model.damage_pack(ino, "data")
    with pytest.raises(BadCopy):
        read()


def test_verify_replaces_a_copy_whose_list_is_damaged(model: ArchiveModel):
    ino = model.add_released("a", "sparse")
    pack = model.recorded_pack(ino)
    model.damage_pack(ino, "list")
    assert list(releaser.verify(model.volume, [ino])) == [(ino, None)]
    assert model.recorded_pack(ino) != pack
    model.check()


@pytest.mark.parametrize("work", [releaser.verify, recall.recall_all])
def test_a_temporarily_unreadable_copy_does_not_change_the_file_state(model: ArchiveModel, work):
    online, offline = model.add_copied("online"), model.add_released("offline")
    model.store.throttled = ("packs/",)
    assert isinstance(dict(work(model.volume, [online, offline]))[offline], UnreadableObject)
    assert (model.state(online), model.state(offline)) == ("copied", "offline")


def test_a_file_with_a_timestamp_in_the_future_is_copied(model: ArchiveModel):
    model.set_clocks(host=365 * DAY, target=0)
    ino = model.write("a")
    model.scan()
    model.let_pass(2 * SAVE_INTERVAL)
    model.scan()  # saves a position past the first pass's change of the file, so that no later pass corrects its mark
    model.set_clocks(host=0, target=0)
    model.serve()
    assert model.state(ino) == "copied"


def test_a_file_with_unchanged_data_is_at_rest_even_if_its_times_keep_changing(model: ArchiveModel):
    ino, watch = model.write("a"), IdleFileTracker()
    model.scan()
    passes = []
    for _ in range(2):
        model.let_pass(COPY_AFTER + 1)
        model.volume.set_inode(ino, mtime=int(model.clock.now()) * 10**9)
        model.volume.commit()
        passes.append([inode.ino for inode in space.resting(model.volume, WorkQueue.NEW, watch)])
    assert passes == [[], [ino]]


def test_only_the_write_to_the_catalog_uses_the_target_under_the_lock_of_the_records(model: ArchiveModel):
    def note(step: str) -> None:
        if RECORDS in model.volume._held and step.split()[0] in ("get", "put", "list"):
            requests.append(step.split()[0])

    ino, requests = model.write("a"), list[str]()
    with model.host.stepping(note):
        list(copier.copy(model.volume, [ino]))
        assert requests == ["get", "list", "put", "get"], "the marker, the end of the chain, and the new object twice"
        requests.clear()
        assert list(releaser.release(model.volume, [ino])) == [(ino, None)]
    assert requests == []


@pytest.mark.parametrize("step", ["list", "get packs/"])
def test_nothing_is_released_once_another_volume_has_adopted_the_archive(model: ArchiveModel, step: str):
    def adopt() -> None:
        with model.host.stepping(None):
            model.restore_to(other := MemoryVolume(model.host), {})
            administration.adopt(other)

    ino = model.add_copied("a")
    with model.host.once(step, adopt), pytest.raises(TargetError, match="has written to"):
        list(releaser.release(model.volume, [ino]))
    assert model.state(ino) == "copied"
