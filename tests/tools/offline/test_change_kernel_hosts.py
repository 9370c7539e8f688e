"""The flag KERNEL_HOSTS in mkfs, change-kernel-hosts and fsck (spec 07 §9.1)."""

from __future__ import annotations

from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.quorum import Event
from scoutfs.quorum.blocks import update_block
from scoutfs.storage.volume import Volume

SLOTS = ("-Q0,127.0.0.1,6000", "-Q1,127.0.0.2,6000")
META, DATA = 1, 0
KERNEL_HOSTS = 1 << 62


@pytest.fixture(autouse=True)
def devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    for name in "md":
        with open(name, "wb") as file:
            file.truncate(128 << 20)


def mkfs(*words: str) -> int:
    return cli.main(["mkfs", "-q", "-A", *words, "m", "d"])


def flags(path: str = "m") -> int:
    with open(path, "rb") as file:
        file.seek(0x10000 + 48)
        return int.from_bytes(file.read(8), "little")


def test_the_flag_is_set_and_taken_back() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    assert (flags(), flags("d")) == (META | KERNEL_HOSTS, DATA)
    for answer, expected in (("no", META), ("yes", META | KERNEL_HOSTS)):
        assert cli.main(["change-kernel-hosts", answer, "m"]) == 0
        assert flags() == expected


def test_a_repair_keeps_the_flag() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    assert cli.main(["fsck", "-n", "m", "d"]) == 0
    with open("m", "r+b") as file:
        file.seek(0x10000 + 2000)
        file.write(b"damage")
    assert cli.main(["fsck", "-y", "--offline", "m", "d"]) == 1
    assert flags() == META | KERNEL_HOSTS


def test_members_of_the_module_are_forgotten_once_they_are_dead() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    with Volume.open("d", "m") as volume:
        assert update_block(volume, 1, Event.BEGIN, 0xABC, 3).is_of_module
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 1
    assert flags() == META | KERNEL_HOSTS
    assert cli.main(["confirm-dead", "-m", "m", f"{0xABC:016x}"]) == 0
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 0
    with Volume.open("d", "m") as volume:
        block = volume.read_quorum_block(1)
    assert (flags(), block.is_of_module, block.agent_may_run, block.greatest_term) == (META, False, False, 3)


def test_what_the_module_cannot_use_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    def refusal(status: int) -> str:
        assert status
        return capsys.readouterr().err

    assert "persistent reservations" in refusal(mkfs(*SLOTS, "--kernel-hosts", "--fencing", "reservations"))
    assert "IPv6" in refusal(mkfs("-Q0,::1,6000", "--kernel-hosts"))
    assert mkfs("-Q0,::1,6000") == 0
    assert "IPv6" in refusal(cli.main(["change-kernel-hosts", "yes", "m"]))
    assert mkfs(*SLOTS, "-f", "--kernel-hosts") == 0
    assert "change-kernel-hosts no" in refusal(cli.main(["change-fencing", "reservations", "m", "d"]))
    assert "IPv6" in refusal(cli.main(["change-quorum-config", "--offline", "-Q0,::1,6000", "m"]))
