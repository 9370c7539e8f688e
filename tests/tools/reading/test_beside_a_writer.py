"""`scoutfs cat` and `cp` of a file that a node rewrites while they read it."""

import stat
from pathlib import Path

import pytest

from scoutfs.files.filesystem import READ_SIZE, Filesystem
from scoutfs.files.inode import Inode
from tests.files.building import Builder
from tests.tools.reading.conftest import Commands

NEW = b"n" * 3 * READ_SIZE


@pytest.fixture
def commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsysbinary: pytest.CaptureFixture[bytes]) -> Commands:
    """Commands on a volume whose file "f" gets the contents `NEW` after the first read."""
    commands = Commands(tmp_path / "meta", tmp_path / "data", capsysbinary)
    for device in (commands.meta, commands.data):
        with device.open("wb") as file:
            file.truncate(1 << 30)
    assert commands.run("mkfs", "-Q", "0,127.0.0.1,7000", str(commands.meta), str(commands.data)).status == 0
    builder = Builder()
    ino = builder.add(1, b"f", stat.S_IFREG | 0o644)
    builder.add_data(ino, 0, b"o" * 2 * READ_SIZE)
    builder.write(commands.meta, commands.data)
    real_read = Filesystem.read_with_inode

    def read(files: Filesystem, ino: int, offset: int, size: int) -> tuple[Inode, bytes]:
        monkeypatch.setattr(Filesystem, "read_with_inode", real_read)
        found = real_read(files, ino, offset, size)
        builder.drop_extents(ino)
        builder.add_data(ino, 0, NEW)
        builder.write(commands.meta, commands.data)
        return found

    monkeypatch.setattr(Filesystem, "read_with_inode", read)
    return commands


def test_cat_stops_before_the_bytes_of_another_version(commands: Commands) -> None:
    done = commands.on_paths("cat", "f")
    assert (done.status, done.out) == (1, b"o" * READ_SIZE)
    assert "a node has changed the file" in done.err


def test_cp_copies_the_new_version(commands: Commands, tmp_path: Path) -> None:
    assert commands.on_paths("cp", "--no-owner", "f", str(tmp_path / "copy")).status == 0
    assert (tmp_path / "copy").read_bytes() == NEW
