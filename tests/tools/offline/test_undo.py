"""`scoutfs undo` refuses once anything may have overwritten the blocks of the old trees."""

import errno
from collections.abc import Callable
from pathlib import Path
from unittest import mock

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.format.superblock import SuperBlock
from scoutfs.storage import Device
from tests.memory import Image
from tests.tools.offline.test_trim import QUORUM, SUPER, make, write


def damage_and_repair(*options: str) -> int:
    with Device.open("meta") as meta:
        blkno = SuperBlock.parse(meta.read(SUPER, 4096)).raw.data_alloc.root.ref.blkno
    write("meta", (blkno << 16) + 200, b"damage")
    return cli.main(["fsck", "-y", *options, "meta", "data"])


def second_repair_taken_back() -> None:
    assert damage_and_repair("--undo", "second") == 1
    assert cli.main(["undo", "second", "meta", "data"]) == 0


def second_repair_interrupted() -> None:
    with mock.patch("scoutfs.repair.repair.commit", side_effect=ScoutfsError("power cut", errno.EIO)):
        assert damage_and_repair() == 8


def server_crashed_before_its_first_commit() -> None:
    write("meta", QUORUM + 100, b"elected")


@pytest.mark.long
@pytest.mark.parametrize(
    "then", [second_repair_taken_back, second_repair_interrupted, server_crashed_before_its_first_commit]
)
def test_a_repair_cannot_be_undone_after_writes_to_free_blocks(then: Callable[[], None], tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    make("meta", "data")
    assert damage_and_repair("--undo", "first") == 1
    then()
    before = Image.of_file(Path("meta"))
    assert cli.main(["undo", "first", "meta", "data"]) == 1
    assert "can no longer be undone" in capsys.readouterr().err
    assert Image.of_file(Path("meta")) == before
