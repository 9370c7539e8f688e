"""Tests of `scoutfs confirm-dead` on a recorded volume with three mounts."""

import json
import struct
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.fencing.registration import Registration
from scoutfs.format.quorum import QuorumConfig, SlotAddress
from scoutfs.storage import Device, Sharing, read_quorum_block
from scoutfs.storage.confirmations import confirm, is_confirmed
from scoutfs.storage.reservations.reservation_rules import Reserved
from scoutfs.storage.volume import read_super_block
from tests import kernel_images
from tests.reservation_model import Disk, Initiator, Target

FSID, LEADER = 0x8A9E71AE9A3E07DB, 0x1E97E322913247EF
BLOCK_OF_SLOT_14 = 31 * 4096


@pytest.fixture
def meta(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    return kernel_images.unpack("multi3-M1_busy3", "meta", tmp_path / "meta")


def start_of(meta: Path) -> bytes:
    with meta.open("rb") as file:
        return file.read(BLOCK_OF_SLOT_14 + 4096)


def test_a_confirmation_changes_only_the_end_of_an_unused_block(meta: Path, capsys: pytest.CaptureFixture[str]) -> None:
    before = start_of(meta)
    assert cli.main(["confirm-dead", "--json", "-m", str(meta)]) == 0
    rids = [int(json.loads(line)["rid"], 16) for line in capsys.readouterr().out.splitlines()]
    assert (len(rids), start_of(meta)) == (3, before)
    other, last = (rid for rid in rids if rid != LEADER)
    for rid in (LEADER, other, LEADER):
        assert cli.main(["confirm-dead", "-m", str(meta), f"{rid:016x}"]) == 0
    after = start_of(meta)
    assert after[:BLOCK_OF_SLOT_14] == before[:BLOCK_OF_SLOT_14]
    assert after[-2048:] == struct.pack("<4sBQQ", b"DEAD", 2, LEADER, other).ljust(2048, b"\0")
    with Device.open(meta) as device:
        assert not read_quorum_block(device, FSID, 14).events
        config = read_super_block(device).quorum_config
        assert [is_confirmed(device, FSID, config, rid) for rid in (LEADER, other, last)] == [True, True, False]


@pytest.mark.parametrize(
    ("name", "text"), [(f"{LEADER:016x}", "is running on this host"), ("192.0.2.1", "is recorded")]
)
def test_live_and_unknown_nodes_are_refused(
    meta: Path, capsys: pytest.CaptureFixture[str], name: str, text: str
) -> None:
    before = start_of(meta)
    alive = Registration.create(fsid=FSID, rid=LEADER, devices=[str(meta)])
    assert cli.main(["confirm-dead", name]) == 1
    alive.release(clean=True)
    assert text in capsys.readouterr().err
    assert start_of(meta) == before


def test_a_mount_point_selects_its_volume(meta: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    chosen = Registration.create(fsid=FSID, rid=LEADER, mount_point="/no/a", devices=[str(meta)])
    other = Registration.create(fsid=1, rid=1, mount_point="/no/b", devices=["/no/device"])
    try:
        assert cli.main(["confirm-dead", "/no/a"]) == 0
        assert capsys.readouterr().out.count(f"{meta}: node ") == 3
        assert cli.main(["confirm-dead", "-p", str(tmp_path), f"{LEADER:016x}"]) == 1
        assert "is a directory" in capsys.readouterr().err
    finally:
        chosen.release(clean=True)
        other.release(clean=True)


def test_a_host_name_resolves_in_the_address_family_of_the_slots(
    meta: Path, capsys: pytest.CaptureFixture[str], names: dict[str, list[str]]
) -> None:
    names |= {"localhost": ["::1", "127.0.0.1"]}
    before = start_of(meta)
    assert (cli.main(["confirm-dead", "-m", str(meta), "localhost", "unknown"]), start_of(meta)) == (1, before)
    assert "cannot resolve the host name 'unknown'" in capsys.readouterr().err
    assert cli.main(["confirm-dead", "-m", str(meta), "localhost"]) == 0
    out, err = capsys.readouterr()
    assert ("at 127.0.0.1 is confirmed dead" in out, err) == (True, "localhost resolves to 127.0.0.1\n")


def test_a_host_without_a_key_registers_unless_it_has_a_mount(meta: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    target, command = Target(), ["confirm-dead", "-m", str(meta), f"{LEADER:016x}"]
    target.disks[meta.stat().st_ino] = Disk({"leader": LEADER}, Reserved.FOR_REGISTRANTS)
    monkeypatch.setattr("scoutfs.storage.device.SystemIO", lambda: Initiator(target, "admin"))
    before = start_of(meta)
    with Device.open(meta, writable=True, sharing=Sharing.SHARED):
        assert (cli.main(command), start_of(meta)) == (1, before)
    assert cli.main(command) == 0
    assert start_of(meta)[-2048:].startswith(struct.pack("<4sBQ", b"DEAD", 1, LEADER))
    assert target.registered() == {LEADER}


def test_the_block_of_a_used_slot_is_never_written(meta: Path) -> None:
    config = QuorumConfig(1, {slot: SlotAddress("10.0.0.1", 100 + slot) for slot in range(15)})
    with Device.open(meta, writable=True) as device, pytest.raises(ScoutfsError, match="unused quorum slot"):
        confirm(device, FSID, config, [LEADER])
