"""Labels: `mkfs.scoutfs -L`, `scoutfs label`, and the tools that must keep them (spec 07 §2.12)."""

import json
import os
import struct
from pathlib import Path

import pytest

from scoutfs import cli
from tests.tools.offline.test_contents import needs_blkid
from tests.tools.offline.test_mkfs import MIB, SLOT, mkfs_runs
from tests.tools.recorded import sparse

pytestmark = needs_blkid


@pytest.fixture(autouse=True)
def devices(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "m", "d", "new":
        sparse(name, 256 * MIB)


def output(capsys, *words: str) -> str:
    capsys.readouterr()
    assert cli.main(["label", *words]) == 0
    return capsys.readouterr().out


def overwrite_start(name: str, size: int) -> None:
    with Path(name).open("r+b") as file:
        file.write(bytes(size))


@pytest.mark.parametrize("roles", [{"m": "both"}, {"m": "metadata", "d": "data"}])
def test_each_device_has_the_label(capsys, roles):
    made = json.loads(mkfs_runs(capsys, "-A", "--json", *SLOT, "-L", "média", *roles)[0])
    assert made["label"] == "média"
    for name, role in roles.items():
        found = json.loads(output(capsys, "--json", name))
        assert found == {"label": "média", "uuid": made["uuid"], "fsid": made["fsid"], "role": role}
        with Path(name).open("rb") as file:
            block = os.pread(file.fileno(), 4096, 8 * 4096)
        assert block[4:] == struct.pack("<IQQQ4064s", 0x4C9D36A5, int(made["fsid"], 16), 1, 8, "média".encode())


def test_a_new_volume_does_not_inherit_the_label(capsys):
    mkfs_runs(capsys, "-A", *SLOT, "-L", "old", "m")
    mkfs_runs(capsys, "-A", "-f", *SLOT, "-L", "", "m")
    assert output(capsys, "m") == "\n"
    assert "LABEL" not in output(capsys, "--udev", "m")


def test_odd_characters_are_escaped_as_blkid_does(capsys):
    mkfs_runs(capsys, "-A", *SLOT, "-L", 'a b/../"$é\\%#+=@:', "m")
    properties = dict(line.split("=", 1) for line in output(capsys, "--udev", "m").splitlines())
    assert properties["ID_FS_LABEL_ENC"] == r"a\x20b\x2f..\x2f\x22\x24é\x5c\x25#+=@:"


@pytest.mark.parametrize("label", ["x" * 33, "é" * 17, "a\n", "a\r", " a", "..", "\udcff"])
def test_an_impossible_label_is_refused(capsys, label):
    assert cli.main(["mkfs", "-A", *SLOT, "-L", label, "m"]) != 0
    assert "--label: " in capsys.readouterr().err
    assert cli.main(["label", "m"]) == 1


def test_a_single_device_has_a_second_copy(capsys):
    mkfs_runs(capsys, "-A", *SLOT, "-L", "kept", "m")
    overwrite_start("m", 65536)
    assert output(capsys, "m") == "kept\n"


def test_a_new_data_device_gets_the_label(capsys):
    mkfs_runs(capsys, "-A", *SLOT, "-L", "kept", "m", "d")
    assert cli.main(["prepare-empty-data-device", "m", "new"]) == 0
    assert output(capsys, "new") == "kept\n"


@pytest.mark.long
def test_a_repair_restores_the_label(capsys):
    mkfs_runs(capsys, "-A", *SLOT, "-L", "kept", "m", "d")
    overwrite_start("d", 65536 + 4096)
    assert cli.main(["fsck", "-y", "m", "d"]) == 1
    assert output(capsys, "d") == "kept\n"
