"""KERNEL_HOSTS and EXCLUDES_MODULE in mkfs, change-kernel-hosts and the other offline tools (spec 07 §9.1, §9.3)."""

import importlib
import os
import re
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.quorum import Event
from scoutfs.quorum.blocks import update_block
from scoutfs.storage.volume import Volume
from scoutfs.tools.offline.mkfs import main as make_volume
from tests.guides import commands_under
from tests.keys.rings import without_key
from tests.loops import loop_device, needs_loop_devices
from tests.reservation_model import Initiator, Target

SLOTS = ("-Q0,127.0.0.1,6000", "-Q1,127.0.0.2,6000")
META, DATA = 1, 0
KERNEL_HOSTS = 1 << 62
EXCLUDES_MODULE = 1 << 63
HAS_KEY = 1 << 61
NEVER = EXCLUDES_MODULE | HAS_KEY
SUPER, FMT_VERS, FLAGS = 0x10000, 40, 48


@pytest.fixture(autouse=True)
def devices(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SCOUTFS_STATE_DIR", str(tmp_path / "state"))
    for name in "md":
        with open(name, "wb") as file:
            file.truncate(128 << 20)


def mkfs(*words: str) -> int:
    """Make a volume that the kernel module accepts, unless `words` say otherwise."""
    with without_key():
        return cli.main(["mkfs", "-q", "-A", "--no-intent-log", *words, "m", "d"])


def field(path: str, offset: int) -> int:
    with open(path, "rb") as file:
        file.seek(SUPER + offset)
        return int.from_bytes(file.read(8), "little")


def flags(path: str = "m") -> int:
    return field(path, FLAGS)


def versions(data: str = "d") -> tuple[int, int]:
    return field("m", FMT_VERS), field(data, FMT_VERS)


def overwrite(path: str, offset: int, data: bytes) -> None:
    with open(path, "r+b") as file:
        file.seek(SUPER + offset)
        file.write(data)


def mkfs_excluding_the_module(*words: str) -> None:
    assert mkfs(*SLOTS, *words) == 0
    assert cli.main(["change-kernel-hosts", "never", "m"]) == 0


def test_the_flag_is_set_and_cleared() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    assert (flags(), flags("d")) == (META | KERNEL_HOSTS, DATA)
    for answer, expected in (("no", META), ("yes", META | KERNEL_HOSTS)):
        assert cli.main(["change-kernel-hosts", answer, "m"]) == 0
        assert flags() == expected


def test_the_commands_of_the_guide_convert_a_default_volume_in_both_directions() -> None:
    target = Target()

    def follow(title: str) -> None:
        for line in commands_under("how-to/kernel-module.md", title):
            _, command, *words = line.replace("/dev/meta", "m").replace("/dev/data", "d").split()
            tool = importlib.import_module(f"scoutfs.tools.offline.{command.replace('-', '_')}")
            assert tool.main(words, io=Initiator(target, "tool")) == 0
        assert cli.main(["fsck", "-n", "m", "d"]) == 0

    for name in "md":
        os.truncate(name, 10 << 30)
    assert make_volume(["-Q0,10.0.0.1,6000", "-Q1,10.0.0.2,6000", "m", "d"], io=Initiator(target, "tool")) == 0
    default = (META | 1 << 63, 1 << 63, (2 | 1 << 62 | HAS_KEY, 2))  # reservations and an intent log
    assert (flags(), flags("d"), versions()) == default
    follow("Admit the module to an existing volume")
    assert (flags(), flags("d"), versions()) == (META | KERNEL_HOSTS, DATA, (2, 2))
    follow("Return to the defaults")
    assert (flags(), flags("d"), versions()) == (*default[:2], (2 | 1 << 62 | NEVER, 2))


@pytest.mark.parametrize(("gib", "is_warned"), [(8, True), (9, False)])
def test_too_little_metadata_for_the_module_causes_a_warning(gib: int, is_warned: bool, capsys) -> None:
    """Two nodes need 6.3 + 2.24 GiB (spec 03 §7)."""
    os.truncate("m", gib << 30)
    assert mkfs(*SLOTS, "--no-intent-log") == 0
    assert cli.main(["change-kernel-hosts", "yes", "m"]) == 0
    assert capsys.readouterr().err.count("too small for the kernel module") == is_warned


def test_a_repair_keeps_the_flag() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    assert cli.main(["fsck", "-n", "m", "d"]) == 0
    overwrite("m", 2000, b"damage")
    assert cli.main(["fsck", "-y", "--offline", "m", "d"]) == 1
    assert flags() == META | KERNEL_HOSTS


def test_kernel_module_members_are_forgotten_once_they_are_dead() -> None:
    assert mkfs(*SLOTS, "--kernel-hosts") == 0
    with Volume.open("d", "m") as volume:
        assert update_block(volume, 1, Event.BEGIN, 0xABC, 3).is_of_module
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 1
    assert flags() == META | KERNEL_HOSTS
    assert cli.main(["confirm-dead", "-m", "m", f"{0xABC:016x}"]) == 0
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 0
    with Volume.open("d", "m") as volume:
        block = volume.read_quorum_block(1)
    assert (flags(), block.is_of_module, block.may_be_running, block.greatest_term) == (META, False, False, 3)


def test_mkfs_refuses_kernel_hosts_on_one_device(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["mkfs", "-A", *SLOTS, "--kernel-hosts", "m"]) == 64
    assert "needs two devices" in capsys.readouterr().err
    assert Path("m").stat().st_blocks == 0


@needs_loop_devices
def test_mkfs_refuses_kernel_hosts_on_two_loop_devices_over_one(capsys: pytest.CaptureFixture[str]) -> None:
    os.truncate("m", 256 << 20)
    with loop_device(Path("m"), "--sizelimit", "128M") as meta, loop_device(Path("m"), "--offset", "128M") as data:
        assert cli.main(["mkfs", "-A", *SLOTS, "--kernel-hosts", meta, data]) == 1
    assert "loop devices over a shared one return stale data" in capsys.readouterr().err
    assert Path("m").stat().st_blocks == 0


@pytest.mark.long
def test_a_volume_on_one_device_gets_kernel_hosts_through_two_mappings(capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(["mkfs", "-q", "-A", *SLOTS, "--no-intent-log", "--metadata-size=80M", "m"]) == 0
    whole = Path("m").read_bytes()
    capsys.readouterr()
    assert cli.main(["change-kernel-hosts", "yes", "m"]) == 1
    assert Path("m").read_bytes() == whole
    tables = re.findall(r'--table "0 (\d+) linear m (\d+)"', capsys.readouterr().err)
    for answer in ("never", "no"):
        assert cli.main(["change-kernel-hosts", answer, "m"]) == 0

    meta, data = (whole[512 * int(start) :][: 512 * int(length)] for length, start in tables)
    assert (len(meta), meta + data) == (80 << 20, whole)
    Path("m").write_bytes(meta)
    assert cli.main(["change-kernel-hosts", "yes", "m"]) == 0
    assert flags() == META | KERNEL_HOSTS


def test_features_the_kernel_module_cannot_use_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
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


@pytest.mark.parametrize(("answer", "flag", "bit"), [("no", 0, HAS_KEY), ("yes", KERNEL_HOSTS, 0)])
def test_the_kernel_module_is_excluded_and_admitted_again(answer: str, flag: int, bit: int) -> None:
    mkfs_excluding_the_module("--kernel-hosts")
    assert (versions(), flags()) == ((2 | NEVER, 2), META)
    with Volume.open("d", "m") as volume:
        assert (volume.fmt_vers, volume.read_super().excludes_module) == (2, True)
    assert cli.main(["change-kernel-hosts", answer, "m"]) == 0
    assert (versions(), flags()) == ((2 | bit, 2), META | flag)


def test_the_kernel_module_is_not_excluded_while_one_of_its_members_waits() -> None:
    """Such a member has no record in the superblock.  As a leader, it would write its own format version there."""
    assert mkfs(*SLOTS) == 0
    with Volume.open("d", "m") as volume:
        update_block(volume, 1, Event.BEGIN, 0xABC, 3)
    assert cli.main(["change-kernel-hosts", "never", "m"]) == 1
    assert versions() == (2, 2)


def test_an_unknown_version_is_refused_with_the_exclusion_too(capsys: pytest.CaptureFixture[str]) -> None:
    mkfs_excluding_the_module()
    with Volume.open("d", "m") as volume:
        volume.super.raw.fmt_vers = 3 | EXCLUDES_MODULE
        overwrite("m", 0, volume.super.build())
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 1
    assert "format version 3 outside" in capsys.readouterr().err


@pytest.mark.long
@pytest.mark.parametrize(
    ("command", "version"),
    [
        ("fsck -n m d", 1),
        ("fsck -y -f m d", 1),
        ("status m", 1),
        ("change-fencing daemon m d", 1),
        ("change-quorum-config --offline -Q0,127.0.0.3,6000 m", 1),
        ("change-format-version --offline -V 1 m d", 1),
        ("change-format-version --offline -V 2 m d", 2),
    ],
)
def test_offline_commands_keep_the_exclusion(command: str, version: int) -> None:
    mkfs_excluding_the_module("-V1")
    not_mounted = 2
    assert cli.main(command.split()) == (not_mounted if command == "status m" else 0)
    assert versions() == (version | NEVER, version)


def test_print_shows_the_exclusion(capsys: pytest.CaptureFixture[str]) -> None:
    mkfs_excluding_the_module()
    assert cli.main(["print", "m"]) == 0
    assert "  fmt_vers 2 (excludes the kernel module) (has a key) uuid " in capsys.readouterr().out


def test_a_new_data_device_does_not_get_the_exclusion() -> None:
    """`change-kernel-hosts no` could not remove it there."""
    mkfs_excluding_the_module()
    with open("new", "wb") as file:
        file.truncate(128 << 20)
    assert cli.main(["prepare-empty-data-device", "m", "new"]) == 0
    assert versions("new") == (2 | NEVER, 2)


@pytest.mark.parametrize(
    ("device", "offset"), [("m", 2000), ("m", 56), ("d", 2000)], ids=["padding", "uuid", "data device"]
)
def test_a_repair_keeps_the_exclusion(device: str, offset: int) -> None:
    mkfs_excluding_the_module()
    overwrite(device, offset, b"damage")
    assert cli.main(["fsck", "-y", "--offline", "m", "d"]) == 1
    assert versions() == (2 | NEVER, 2)


def test_a_repair_does_not_mistake_a_damaged_version_for_the_exclusion() -> None:
    assert mkfs(*SLOTS) == 0
    overwrite("m", FMT_VERS, b"\xff" * 8)
    assert cli.main(["fsck", "-y", "--offline", "m", "d"]) == 1
    assert versions() == (2, 2)
