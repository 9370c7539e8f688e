"""Tests of how commands that read a volume find it: devices, paths on a mount, and inode numbers."""

import os
import threading
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.files.filesystem import Filesystem
from scoutfs.tools.reading import mounts
from tests.sparse import data_segments
from tests.tools.reading.conftest import Commands

NO_DATA_DEVICE = "there is no data device: names and attributes can be read, but no contents"


@pytest.fixture
def mounted_at(rich: Commands, monkeypatch: pytest.MonkeyPatch) -> Callable[[Path], None]:
    """Return a function that makes a directory look like a mount of the volume."""

    def mount(point: Path) -> None:
        (point / ".scoutfs/mount_options").mkdir(parents=True)
        (point / ".scoutfs/mount_options/metadev_path").write_text(f"{rich.meta}\n")
        (point / "mountinfo").write_text(f"36 21 0:42 / {point} rw - fuse.scoutfs {rich.data} rw\n")
        monkeypatch.setattr("scoutfs.host.mount_table.PATH", point / "mountinfo")

    return mount


def test_the_devices_can_be_given_in_any_order(rich: Commands) -> None:
    expected = rich.on_paths("ls", "dirs").out
    assert expected
    assert rich.run("ls", str(rich.meta), "-m", str(rich.data), "dirs").out == expected
    assert rich.run("ls", f"--metadev={rich.meta}", str(rich.data), "dirs").out == expected


def test_the_data_device_alone_is_refused(rich: Commands) -> None:
    done = rich.run("ls", str(rich.data))
    text = "this is the data device of a volume on two devices: give its metadata device as well"
    assert (done.status, done.err) == (1, f"scoutfs: ls: {rich.data}: {text}, one of them with -m\n")


@pytest.mark.long
@pytest.mark.parametrize("command", ["ls", "find", "tree", "stat"])
def test_the_metadata_device_alone_has_the_names_and_attributes(rich: Commands, command: str) -> None:
    options = {"ls": ["-lR"], "find": ["--json"]}.get(command, [])
    done = rich.run(command, *options, str(rich.meta), "/")
    assert (done.status, done.out) == (0, rich.on_paths(command, *options, "/").out)
    assert done.err == f"scoutfs: {command}: {rich.meta}: {NO_DATA_DEVICE}\n"


def test_the_metadata_device_alone_has_no_contents(rich: Commands) -> None:
    done = rich.run("cat", str(rich.meta), "dirs/one/only")
    assert (done.status, done.out) == (1, b"")
    assert "the data device of this volume is missing" in done.err


def test_devices_of_two_volumes(rich: Commands, on_volume: Callable[[str], Commands]) -> None:
    other = on_volume("fresh-v2")
    done = rich.run("ls", "-m", str(other.meta), str(rich.data))
    assert done.status == 1
    assert "the two devices belong to different volumes" in done.err


@pytest.mark.long
def test_a_volume_on_one_device(rich: Commands, tmp_path: Path) -> None:
    """Two devices that follow each other in one file are a volume on one device."""
    single = tmp_path / "single"
    with open(single, "wb") as file, Filesystem.open(rich.data, rich.meta) as files:
        split = files.volume.super.total_meta_blocks << 16
        for path, start in ((rich.meta, 0), (rich.data, split)):
            with open(path, "rb") as source:
                _copy_data(source.fileno(), file.fileno(), start)
        file.truncate(split + rich.data.stat().st_size)
    for command in ("find", "tree"):
        assert rich.run(command, str(single)).out == rich.on_paths(command).out
    assert rich.run("df", "-p", str(single)).out == rich.query("df").out


def test_a_path_on_a_mount_of_a_volume_on_one_device(
    rich: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a mount also reports the device as its metadata device; it must be opened as one device."""
    (tmp_path / ".scoutfs/mount_options").mkdir(parents=True)
    (tmp_path / ".scoutfs/mount_options/metadev_path").write_text(f"{rich.meta}\n")
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"36 21 0:42 / {tmp_path} rw - fuse.scoutfs {rich.meta} rw\n")
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", mounts)
    done = rich.run("ls", str(tmp_path))
    assert done.err == f"scoutfs: ls: {rich.meta}: {NO_DATA_DEVICE}\n"


def test_a_path_on_a_mount_resolves_to_the_right_file(
    rich: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "whole/.scoutfs/mount_options").mkdir(parents=True)
    (tmp_path / "whole/.scoutfs/mount_options/metadev_path").write_text(f"{rich.meta}\n")
    (tmp_path / "link").symlink_to("whole/dirs")
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        f"36 21 0:42 / {tmp_path}/whole rw - fuse.scoutfs {rich.data} rw\n"
        f"37 21 0:42 /dirs/three {tmp_path}/part rw - fuse.scoutfs {rich.data} rw\n"
    )
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", mounts)
    assert rich.run("ls", str(tmp_path / "part")).out == b"a\nb\nc\n"
    assert rich.run("cat", str(tmp_path / "part/a")).out == rich.on_paths("cat", "dirs/three/a").out
    assert rich.run("ls", str(tmp_path / "link")).out == rich.on_paths("ls", "dirs").out
    # not that of `dirs`
    assert "/.dirs: No such file or directory" in rich.run("ls", str(tmp_path / "whole/.dirs")).err


def test_several_paths_on_a_mount(
    rich: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mounted_at: Callable[[Path], None]
) -> None:
    mounted_at(tmp_path)
    one, three = (str(tmp_path / "dirs" / name) for name in ("one", "three"))
    assert rich.run("ls", one, three).out == rich.on_paths("ls", "/dirs/one", "/dirs/three").out
    assert rich.run("ls", str(tmp_path), "dirs/one").out == rich.on_paths("ls", "/dirs/one").out
    (tmp_path / "dirs").mkdir()
    monkeypatch.chdir(tmp_path / "dirs")
    assert rich.run("ls", "one", "three").out == rich.on_paths("ls", "/dirs/one", "/dirs/three").out
    # a node of a cluster would be asked itself
    (tmp_path / ".scoutfs/options").write_text("ro,acl,norecovery\n")
    assert rich.run("stat", "-i", ".", "1").out == rich.on_paths("stat", "-i", "1").out


def test_a_mount_that_does_not_commit(
    rich: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mounted_at: Callable[[Path], None]
) -> None:
    mounted_at(tmp_path)
    (tmp_path / ".scoutfs/waiting").write_text("waiting for a server\n")
    end = threading.Event()
    monkeypatch.setattr(mounts, "_commit", lambda *arguments: end.wait(60))
    monkeypatch.setattr(mounts, "COMMIT_TIMEOUT", 0.01)
    done = rich.run("ls", str(tmp_path / "dirs"))
    end.set()
    assert done.out == rich.on_paths("ls", "dirs").out
    text = f"the most recent changes on {tmp_path} may be missing: waiting for a server"
    assert (done.status, done.err) == (1, f"scoutfs: ls: {text}\n")


@pytest.mark.parametrize("command", ["ls", "df"])
def test_a_directory_without_a_mount(rich: Commands, tmp_path: Path, command: str) -> None:
    done = rich.run(command, *(["-p"] if command == "df" else []), str(tmp_path))
    assert done.status == 1
    assert f"{tmp_path}: no ScoutFS volume is mounted here" in done.err


@pytest.mark.parametrize("kind", ["fuse.scoutfs", "scoutfs"])
def test_a_path_on_a_mount(rich: Commands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    point = tmp_path / "a mount"
    (point / "dirs/three").mkdir(parents=True)
    options = f"rw,metadev_path={rich.meta}"
    if kind != "scoutfs":
        options = "rw,user_id=0"
        (point / ".scoutfs/mount_options").mkdir(parents=True)
        (point / ".scoutfs/mount_options/metadev_path").write_text(f"{rich.meta}\n")
    escaped = str(point).replace(" ", "\\040")
    mounts = tmp_path / "mountinfo"
    mounts.write_text(
        "21 1 0:1 / / rw - ext4 /dev/sda rw\n"
        f"36 21 0:42 / {escaped} rw,nosuid shared:7 - {kind} {rich.data} {options}\n"
    )
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", mounts)
    assert rich.run("ls", str(point / "dirs/three")).out == b"a\nb\nc\n"
    assert rich.run("cat", str(point / "dirs"), "three/a").out == rich.on_paths("cat", "dirs/three/a").out
    assert rich.run("find", str(point), "-maxdepth", "0").out == b"/\n"
    monkeypatch.chdir(point / "dirs")
    assert rich.run("read-xattr-totals").out == rich.query("read-xattr-totals").out
    monkeypatch.chdir(tmp_path)
    assert rich.run("read-xattr-totals").status == 1
    monkeypatch.setenv("SCOUTFS_MOUNT_PATH", str(point))
    assert rich.run("read-xattr-totals").out == rich.query("read-xattr-totals").out


def _copy_data(source: int, target: int, offset: int) -> None:
    """Copy the data segments."""
    for start, length in data_segments(source):
        for at in range(start, start + length, 1 << 20):
            os.pwrite(target, os.pread(source, min(1 << 20, start + length - at), at), offset + at)
