"""Repair and rescue of a volume that has lost the first MiB of its devices, but has its backup (spec 07 §2.9)."""

import functools
import json
import os
import random
import signal
import subprocess
from dataclasses import replace
from pathlib import Path
from unittest import mock

import pytest
from construct import Container

from scoutfs import cli
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.walk import walk
from scoutfs.format.backup import places
from scoutfs.format.superblock import SuperBlock
from scoutfs.repair import transaction
from scoutfs.storage import Device, SystemIO, Volume, read_super_block
from scoutfs.storage.backup import Backup
from scoutfs.storage.identity import identify
from scoutfs.tools import fsck
from tests.memory import PAGE, Image
from tests.server.servers import other_software
from tests.server.test_backup import commit, count, server
from tests.world import steps
from tests.world.storage import DATA, META
from tests.world.system_calls import SystemCalls
from tests.world.world import World, simulate

pytestmark = pytest.mark.long

MIB = 1 << 20
JOBS = 12
CONTENTS = {f"/done/job{number}": random.Random(number).randbytes(100_000) for number in range(JOBS)}
FILLS = {
    "zeros": bytes(MIB),
    "random": random.Random(0).randbytes(MIB),
    "label": (bytes(512) + b"label" * 1000).ljust(MIB, b"\0"),
}


def _deliver(calls: SystemCalls, paths: list[str]) -> None:
    """Write each file twice under another name, and then move it into place."""
    for path in paths:
        for contents in (b"draft", CONTENTS[path]):
            calls.write_file("done/draft", contents, syncs=True)
        calls.rename("done/draft", os.path.basename(path))
        calls.sync_directory("done")


@pytest.fixture(scope="module")
def aged(tmp_path_factory: pytest.TempPathFactory):
    """A function that returns the images of a volume with `CONTENTS`, after an "unmount", a "crash", or "records"."""

    @functools.cache
    def images(ending: str) -> dict[str, Image]:
        path = tmp_path_factory.mktemp(ending)

        def scenario(world: World) -> None:
            world.has_intent_log = ending == "records"
            [host] = steps.start(world, 1)
            host.run(SystemCalls.mkdir, "done")
            host.run(_deliver, list(CONTENTS)[:-2])
            world.sleep(3)
            host.run(_deliver, list(CONTENTS)[-2:])
            if ending == "unmount":
                steps.unmount(world, host)
            else:
                host.power_off()
                world.storage.lose_cache()
            _store({"meta": world.storage.images[META], "data": world.storage.images[DATA]}, path)

        assert not simulate(scenario, 1).failure
        return {name: Image.of_file(path / name) for name in ("meta", "data")}

    return images


@pytest.fixture(autouse=True)
def _in_a_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def _store(images: dict[str, Image], directory: Path = Path(), *, is_single: bool = False) -> list[str]:
    """Write the images to files, and return the paths."""
    for name, start in (("meta", 0), ("data", images["meta"].size if is_single else 0)):
        with open(directory / ("meta" if is_single else name), "r+b" if start else "wb") as file:
            file.truncate(start + images[name].size)
            for number, page in images[name].pages.items():
                os.pwrite(file.fileno(), page, start + number * PAGE)
    return ["meta"] if is_single else ["meta", "data"]


def _overwrite(path: str, data: bytes, offset: int = 0) -> None:
    with open(path, "r+b") as file:
        os.pwrite(file.fileno(), data, offset)


def _files(devices: list[str], **keywords) -> tuple[dict[str, bytes], set[str]]:
    """Return the contents of all files, and the paths of those with data in the first MiB."""
    with Filesystem.open(*reversed(devices), **keywords) as files:
        inodes = {os.fsdecode(each.path): each.inode for each in walk(files, files.inode(1), b"/")}
        inodes = {path: inode for path, inode in inodes.items() if inode.is_regular}
        early = {path for path, inode in inodes.items() if any(each.blkno < 256 for each in files.extents(inode.ino))}
        return {path: files.read(inode.ino, 0, inode.size) for path, inode in inodes.items()}, early


def _repair(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, list[str]]:
    capsys.readouterr()
    assert cli.main(["fsck", "-y", "--offline", "--json", *arguments]) == 1
    return {file["path"]: file["reasons"] for file in json.loads(capsys.readouterr().out)["repair"]["files"]}


def _settings(devices: list[str]) -> dict[str, object]:
    with Volume.open(*reversed(devices), writable=False) as volume:
        names = ("uuid", "fmt_vers", "flags", "qconf", "volopt", "total_meta_blocks", "total_data_blocks")
        return {name: volume.super.raw[name] for name in names}


@pytest.mark.parametrize(
    ("ending", "lost", "fill"),
    [
        ("unmount", ["meta"], "zeros"),
        ("unmount", ["data"], "random"),
        ("unmount", ["meta", "data"], "label"),
        ("crash", ["meta", "data"], "zeros"),
        ("records", ["meta"], "random"),
        ("records", ["meta", "data"], "random"),
    ],
)
def test_only_data_in_the_first_mib_is_lost(aged, capsys, ending: str, lost: list[str], fill: str) -> None:
    devices = _store(aged(ending))
    settings = _settings(devices)
    contents, early = _files(devices)
    assert contents == CONTENTS
    assert 0 < len(early) < JOBS
    for path in lost:
        _overwrite(path, FILLS[fill])
    named = _repair(capsys, *devices)
    assert named == {path: ["overwritten"] for path in early if "data" in lost}
    contents, _ = _files(devices)
    assert contents.keys() == CONTENTS.keys()
    assert {path for path in CONTENTS if contents[path] != CONTENTS[path]} == named.keys()
    assert _settings(devices) == settings
    assert cli.main(["fsck", "-n", *devices]) == 0


@pytest.mark.parametrize("is_single", [False, True], ids=["two devices", "one device"])
def test_rescue_and_undo(aged, capsys, is_single: bool) -> None:
    devices = _store(aged("records"), is_single=is_single)
    _overwrite("meta", FILLS["random"])
    reports: list[bool] = []
    assert _files(devices, report_damage=lambda text, lost: reports.append(lost))[0] == CONTENTS
    assert reports == [False]
    assert _repair(capsys, "--undo", "undo", *devices) == {}
    assert cli.main(["undo", "undo", *devices]) == 0
    assert _repair(capsys, *devices) == {}
    assert _files(devices)[0] == CONTENTS


def test_commands_keep_the_backup_current(aged, capsys) -> None:
    devices = _store(aged("unmount"))
    assert cli.main(["change-quorum-config", "--offline", "-Q3,127.0.0.9,6000", "meta"]) == 0
    assert cli.main(["change-intent-log", "on", "meta"]) == 0
    assert cli.main(["trim", *devices]) == 0
    settings = _settings(devices)
    for _ in range(2):
        _overwrite("meta", bytes(MIB))
        assert _repair(capsys, *devices) == {}
        assert _settings(devices) == settings
    assert _files(devices)[0] == CONTENTS


def test_a_rebuild_ends_the_backup(aged, capsys) -> None:
    """The new free lists do not hold the backup, so other software would leave it intact but outdated."""
    devices = _store(aged("crash"))
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 0
    with Device.open("meta") as meta, Volume.open("data", "meta", writable=False) as volume:
        assert Backup.find(meta, volume.fsid) is None


def test_leaves_are_merged_only_on_request(aged, capsys) -> None:
    images = {name: image.copy() for name, image in aged("unmount").items()}
    with other_software():
        commit(server(images), count)
    devices = _store(images)
    _overwrite("meta", bytes(4096), 65536)
    before = Image.of_file(Path("meta"))
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 4
    assert "--merge-all-leaves, but a merge of all leaves on the device mixes old and new" in capsys.readouterr().out
    assert Image.of_file(Path("meta")) == before
    assert cli.main(["fsck", "-y", "--offline", "--merge-all-leaves", *devices]) == 1
    assert "a merge of all leaves on the device mixes old and new" in capsys.readouterr().err


def test_an_earlier_copy_of_the_metadata_is_refused_without_its_superblock(aged, capsys) -> None:
    devices = _store(aged("unmount"))
    with Volume.open("data", "meta") as volume:
        later = volume.super.generation.next(1)
        assert volume.raise_generation(later)
        assert volume.raise_generation(later.next(1))
    _overwrite("meta", bytes(MIB))
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 8
    assert "earlier copy of the metadata device" in capsys.readouterr().err


def test_foreign_data_past_the_first_mib_makes_all_files_doubtful(aged, capsys) -> None:
    devices = _store(aged("unmount"))
    _overwrite("data", FILLS["random"] + b"more")
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 4
    listed = _repair(capsys, "--accept-data-device", *devices)
    assert {path for path, reasons in listed.items() if "overwritten" in reasons} == CONTENTS.keys()


def test_a_wiped_filesystem_makes_all_files_doubtful(aged, capsys) -> None:
    devices = _store(aged("unmount"))
    sampled = Image.of_file(Path("data")).read(MIB, PAGE)
    subprocess.run(["/sbin/mkfs.ext4", "-qF", "-E", "nodiscard", "data"], check=True)
    subprocess.run(["/sbin/wipefs", "-qa", "data"], check=True)
    _overwrite("data", sampled, MIB)  # which other filesystems leave alone
    assert _repair(capsys, "--accept-data-device", *devices).keys() == CONTENTS.keys()


def test_a_backup_that_an_older_repair_has_left_behind_is_not_used(aged, capsys, monkeypatch) -> None:
    devices = _store(aged("crash"))
    with monkeypatch.context() as older:
        older.setattr(Backup, "find", lambda *arguments, **keywords: None)
        assert cli.main(["fsck", "-y", "--offline", *devices]) == 0
    images = {name: Image.of_file(Path(name)) for name in devices}
    with other_software():
        commit(server(images), *[count] * 6)
    _store(images)
    _overwrite("meta", bytes(MIB))
    assert cli.main(["fsck", "-y", "--offline", *devices]) == 4
    assert "has no current backup" in capsys.readouterr().out


def test_a_backup_that_a_user_has_forged_in_a_file_is_not_used(aged, capsys) -> None:
    images = aged("unmount")
    _store(images, is_single=True)
    split = images["meta"].size
    with Device.open("meta") as device:
        real = Backup.find(device.part(0, split), read_super_block(device).fsid)
    raw = real.super_block.raw
    place = next(place for place in places(1 << 30) if place << 16 > split + MIB)
    raw.total_meta_blocks = place + 16
    os.truncate("meta", raw.total_meta_blocks << 17)  # so that the forged layout is a usual one
    _overwrite("meta", SuperBlock(Container(raw | {"flags": 0})).build(), (raw.total_meta_blocks + 1) << 16)
    for blkno in (place, place + 1):
        _overwrite("meta", replace(real.page, blkno=blkno, super_block=SuperBlock(raw).build()).build(), blkno << 16)
    _overwrite("meta", bytes(PAGE), real.offset)
    _overwrite("meta", bytes(MIB))
    with Device.open("meta") as device:
        found = identify([device])
        assert (found.backup, found.meta.size) == (None, split)


def test_a_data_superblock_that_a_user_has_forged_beyond_the_backup_is_not_used(aged) -> None:
    images = aged("unmount")
    _store(images, is_single=True)
    split = images["meta"].size
    with Device.open("meta") as device:
        raw = read_super_block(device).raw
    os.truncate("meta", 25 * split)
    forged = SuperBlock(Container(raw | {"flags": 0, "total_meta_blocks": 2 * split >> 16}))
    _overwrite("meta", forged.build(), 2 * split + (1 << 16))
    for start in (0, split):
        _overwrite("meta", bytes(MIB), start)
    with Device.open("meta") as device:
        assert identify([device]).meta.size == split


def test_a_write_after_the_accident_hides_no_erased_file(aged, capsys) -> None:
    devices = _store(aged("unmount"))
    _, early = _files(devices)
    _overwrite("data", bytes(MIB))
    _overwrite("data", b"later" * (MIB // 10), 64 * PAGE)
    assert _repair(capsys, *devices).keys() == early


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGHUP])
def test_an_interruption_after_the_commit_does_not_lose_the_report(aged, capsys, monkeypatch, number: int) -> None:
    def interrupted(*arguments) -> None:
        transaction.commit(*arguments)
        signal.raise_signal(number)

    devices = _store(aged("unmount"))
    _, early = _files(devices)
    _overwrite("data", bytes(MIB))
    monkeypatch.setattr("scoutfs.repair.repair.commit", interrupted)
    earlier = signal.signal(number, signal.default_int_handler)
    try:
        assert _repair(capsys, *devices).keys() == early
    finally:
        assert signal.signal(number, earlier) is signal.default_int_handler


def test_a_crash_after_the_commit_leaves_the_report_in_a_file(aged, capsys, monkeypatch, tmp_path: Path) -> None:
    def crash(*arguments) -> None:
        transaction.commit(*arguments)
        raise SystemExit

    monkeypatch.setenv("TMPDIR", str(tmp_path))
    devices = _store(aged("unmount"))
    _, early = _files(devices)
    _overwrite("data", bytes(MIB))
    with monkeypatch.context() as patches:
        patches.setattr("scoutfs.repair.repair.commit", crash)
        with pytest.raises(SystemExit):
            _repair(capsys, *devices)
    [saved] = tmp_path.glob("fsck.scoutfs-*")
    assert saved.read_text().count("\ninode ") + 1 == len(early)
    capsys.readouterr()
    fsck.main(["-n", *devices])
    assert f"{saved} lists the damaged files" in capsys.readouterr().err


@pytest.mark.parametrize("stream", ["stdout", "stderr"])
def test_the_report_survives_the_loss_of_one_stream(aged, capsys, monkeypatch, stream: str) -> None:
    """Ctrl-C also ends a `tee`, and a hangup takes the terminal with the progress bar."""
    lost = mock.Mock(encoding="utf-8")

    def commit_and_lose(*arguments) -> None:
        transaction.commit(*arguments)
        lost.flush.side_effect = BrokenPipeError

    devices = _store(aged("unmount"))
    _, early = _files(devices)
    _overwrite("data", bytes(MIB))
    with monkeypatch.context() as patches:
        patches.setattr("scoutfs.repair.repair.commit", commit_and_lose)
        patches.setattr("scoutfs.tools.fsck.output_lost", lambda program, error: None)
        patches.setattr(f"sys.{stream}", lost)
        fsck.main(["-y", "-C", *devices])
    output = "".join(capsys.readouterr())
    assert all(path in output for path in early)


def test_accepting_the_data_device_vouches_for_no_file(aged, capsys) -> None:
    """A later write ends the run of zeros early, and nothing else tells how far the erasure went."""
    devices = _store(aged("unmount"))
    _overwrite("data", bytes(10 * MIB))
    _overwrite("data", b"later", 64 * PAGE)
    assert _repair(capsys, "--accept-data-device", *devices).keys() == CONTENTS.keys()


def test_a_data_device_of_unknown_age_needs_the_administrator(aged, capsys) -> None:
    """An old snapshot has the same sample, and its generation is lost with its superblock."""
    devices = _store(aged("unmount"))
    _overwrite("data", bytes(MIB))
    assert cli.main(["fsck", "-p", *devices]) == 4
    assert cli.main(["fsck", "-y", *devices]) == 1
    assert "an earlier copy of the data device would pass too" in " ".join(capsys.readouterr().out.split())


def test_two_lost_superblocks_cause_no_scan_of_the_device(aged) -> None:
    devices = _store(aged("unmount"))
    for path in devices:
        _overwrite(path, bytes(MIB))
    io = mock.Mock(wraps=SystemIO())
    io.next_data.side_effect = OSError  # like a block device, which shows no holes
    with Device.open("meta", io=io) as meta, Device.open("data", io=io) as data:
        assert identify([meta, data]).backup is not None
    assert io.pread.call_count < 2000


def test_a_second_device_is_refused_for_a_volume_on_one(aged, capsys) -> None:
    _store(aged("unmount"))
    _store(aged("unmount"), is_single=True)
    for path in ("meta", "data"):
        _overwrite(path, bytes(MIB))
    assert cli.main(["fsck", "-y", "--offline", "meta", "data"]) == 8
    assert "this volume is on one device" in capsys.readouterr().err
