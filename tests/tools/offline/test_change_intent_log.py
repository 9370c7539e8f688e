"""INTENT_LOG in mkfs, change-intent-log and the other offline tools (spec 07 §13.8).

`tests/world/test_intent_log_option.py` has the cases that need nodes.
"""

import json
import os
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.format.quorum import Event
from scoutfs.quorum.blocks import update_block
from scoutfs.storage.volume import Volume
from tests.tools.offline.test_change_kernel_hosts import HAS_KEY, NEVER, SLOTS, devices, mkfs, versions

__all__ = ["devices"]

INTENT_LOG = 1 << 62


def turn(setting: str) -> int:
    return cli.main(["change-intent-log", setting, "m"])


def small_blocks() -> list[bytes]:
    """Return the superblock and the quorum blocks of each device."""
    found = []
    for path in "md":
        with open(path, "rb") as file:
            found.append(file.read(1 << 18))
    return found


@pytest.mark.parametrize(
    ("options", "bit"), [([], INTENT_LOG | HAS_KEY), (["--no-intent-log"], HAS_KEY), (["--kernel-hosts"], 0)]
)
def test_a_new_volume_has_logs_by_default(options: list[str], bit: int) -> None:
    assert cli.main(["mkfs", "-A", *SLOTS, *options, "m", "d"]) == 0
    assert versions() == (2 | bit, 2)


def test_a_change_gives_the_blocks_that_mkfs_would_have_written(monkeypatch: pytest.MonkeyPatch) -> None:
    """The recordings of the kernel module's mkfs check the blocks of a volume without the option."""
    monkeypatch.setenv("SCOUTFS_MKFS_TIME", "1700000000")
    monkeypatch.setenv("SCOUTFS_MKFS_FSID", "1234")
    monkeypatch.setenv("SCOUTFS_MKFS_UUID", "00112233-4455-6677-8899-aabbccddeeff")
    assert mkfs(*SLOTS) == 0
    without = small_blocks()
    assert mkfs(*SLOTS, "-f", "--intent-log") == 0
    assert versions() == (2 | INTENT_LOG, 2)
    with_log = small_blocks()
    assert turn("off") == 0
    assert small_blocks() == without
    assert turn("on") == 0
    assert small_blocks() == with_log


@pytest.mark.parametrize(("setting", "options"), [("on", ["--intent-log"]), ("off", [])])
def test_the_present_setting_writes_nothing(
    setting: str, options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert mkfs(*SLOTS, *options) == 0
    os.utime("m", (0, 0))
    assert turn(setting) == 0
    assert capsys.readouterr().out == f"m: the intent log is already {setting}\n"
    assert Path("m").stat().st_mtime == 0


@pytest.mark.parametrize(("setting", "options"), [("off", ["--intent-log"]), ("on", [])])
def test_a_member_that_may_be_running_prevents_a_change(
    setting: str, options: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert mkfs(*SLOTS, *options) == 0
    with Volume.open("d", "m") as volume:
        update_block(volume, 1, Event.BEGIN, 0xABC, 3)
    before = small_blocks()
    assert turn(setting) == 1
    assert "slot 1 could still be running" in capsys.readouterr().err
    assert small_blocks() == before


@pytest.mark.parametrize("sign", ["the flag", "a quorum block"])
def test_kernel_hosts_prevent_turning_it_on(sign: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert mkfs(*SLOTS, *(["--kernel-hosts"] if sign == "the flag" else [])) == 0
    if sign == "a quorum block":
        with Volume.open("d", "m") as volume:
            update_block(volume, 1, Event.BEGIN, 0xABC, 3)
            update_block(volume, 1, Event.END, 0xABC, 3)
    assert turn("on") == 1
    assert "change-kernel-hosts no" in capsys.readouterr().err
    assert versions() == (2, 2)
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 0
    assert turn("on") == 0


def test_the_option_prevents_kernel_hosts(capsys: pytest.CaptureFixture[str]) -> None:
    assert mkfs(*SLOTS, "--intent-log", "--kernel-hosts") == 64
    assert "cannot replay an intent log" in capsys.readouterr().err
    assert mkfs(*SLOTS, "--intent-log") == 0
    assert cli.main(["change-kernel-hosts", "yes", "m"]) == 1
    assert "change-intent-log off" in capsys.readouterr().err
    assert cli.main(["change-kernel-hosts", "no", "m"]) == 0
    assert "the module refuses it while the intent log is on" in capsys.readouterr().out


def test_a_change_keeps_the_exclusion_of_the_kernel_module() -> None:
    assert mkfs(*SLOTS, "--intent-log") == 0
    assert cli.main(["change-kernel-hosts", "never", "m"]) == 0
    assert versions() == (2 | NEVER | INTENT_LOG, 2)
    assert turn("off") == 0
    assert versions() == (2 | NEVER, 2)


@pytest.mark.parametrize(
    ("command", "version"),
    [
        ("change-kernel-hosts no m", 1),
        ("change-fencing daemon m d", 1),
        ("change-quorum-config --offline -Q0,127.0.0.3,6000 m", 1),
        ("change-format-version --offline -V 2 m d", 2),
        ("prepare-empty-data-device -f m d", 1),
    ],
)
def test_offline_commands_keep_the_option(command: str, version: int) -> None:
    assert mkfs(*SLOTS, "-V1", "--intent-log") == 0
    assert cli.main(command.split()) == 0
    assert versions() == (version | INTENT_LOG, version)


@pytest.mark.long
def test_the_option_is_shown(capsys: pytest.CaptureFixture[str]) -> None:
    def output(command: str) -> str:
        cli.main(command.split())
        return "".join(capsys.readouterr())

    made = output(f"mkfs -A {SLOTS[0]} m d")
    assert "\n  intent log:             on\n" in made
    assert "kernel module" not in made
    assert "  fmt_vers 2 (intent log) (has a key) uuid " in output("print m")
    assert "\nIntent log on\n" in output("status m")
    assert json.loads(output("status --json m"))["intent_log"] is True
    assert turn("off") == 0
    assert "Intent log" not in output("status m")
    assert json.loads(output("status --json m"))["intent_log"] is False
