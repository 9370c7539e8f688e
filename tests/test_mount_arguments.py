"""Every command takes a mount as `-p DIR` or `DIR`, and refuses the wrong kind of path with a clear message."""

import argparse
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from scoutfs import cli
from scoutfs.tools.offline import change_quorum_config
from scoutfs.tools.parser import CommandParser

SLOT = "0,127.0.0.1,6000"

# In these command lines, {} stands for the mount or the device.
NEED_A_MOUNT = [
    "archive adopt {}",
    "archive collect -n {}",
    "archive init {} s3://bucket copy-after=1h",
    "archive key {} file",
    "archive leave -n {}",
    "archive pause {}",
    "archive restore {} s3://bucket",
    "archive resume {}",
    "archive serve {}",
    "archive set {} copy-after=1h",
    "archive status {}",
    "counters -tn {}",
    "data-wait-err -I 1 -V 1 -F 0 -C 1 -O read -E -5 {}",
    "data-waiting {} -I 0 -B 0",
    "get-allocated-inos -si1 {}",
    "get-referring-entries {} 1",
    "locks {}",
    "quota report {}",
    "quota-add {} -r rule",
    "quota-del -r rule {}",
    "quota-list {}",
    "quota-restore -U {}",
    "quota-wipe {} --json",
    "resize-devices --data 2T {}",
    "statfs --single-field=rid {}",
    "sync {}",
    "top --interval 2 {}",
]
MOUNT_OR_DEVICE = [
    "cat {} a b",
    "confirm-dead {} 10.0.0.2",
    "df -h {}",
    "find {} a -print",
    "get-fiemap {} a",
    "ino-path {} 1",
    "ls -l {} a",
    "member add host4 {}",
    "member lead 1 --json {}",
    "member list {}",
    "member remove 1 2 {}",
    "member replace 1 host4 {}",
    "member take-over {}",
    "member discard-log 0123456789abcdef {}",
    "metrics {}",
    "quorum {}",
    "quorum watch --once {}",
    "read-xattr-index {} 1.2.3",
    "read-xattr-totals {}",
    "search-xattrs {} scoutfs.srch.a/b",
    "stat -s size {} a",
    "status -w 80 {}",
    "tree {}",
    "walk-inodes {} meta_seq 0 -1",
    "xattr {} a",
]
NEED_A_DEVICE = [
    "change-fencing daemon {}",
    "change-format-version --offline {}",
    "change-intent-log on {}",
    "change-kernel-hosts no {}",
    f"change-quorum-config --offline -Q {SLOT} {{}}",
    "check-fencing {}",
    "fsck -n {}",
    "label {}",
    f"mkfs -Q {SLOT} {{}}",
    "prepare-empty-data-device --check {}",
    "print {}",
    "trim {}",
    "undo file {}",
]
OPERAND_ONLY = {"cp", "quota set"}
"""Commands in which -p has another meaning."""
ACT_ON_FILES = {
    *("data-versions", "get-attr-x", "list-hidden-xattrs", "move-blocks", "punch-offline", "release"),
    *("set-attr-x", "setattr", "stage"),
    *(f"archive {action}" for action in ("ls", "copy", "release", "recall", "verify", "resolve", "pin", "skip")),
    *("archive du", "archive undelete"),
}
NO_VOLUME = {"archive decrypt", "cluster", "key", "run"}


class Parsed(BaseException):
    """Signal that stops a command after it has parsed its arguments."""


Parse = Callable[[str], dict[str, Any]]


@pytest.fixture
def parse(monkeypatch: pytest.MonkeyPatch) -> Parse:
    """Return a function that gives the parsed arguments of a command line, without running the command."""
    real = CommandParser.parse

    def stopping(parser: CommandParser, argv: list[str]) -> argparse.Namespace:
        raise Parsed(real(parser, argv))

    def parse(line: str) -> dict[str, Any]:
        with pytest.raises(Parsed) as stop:
            cli.main(line.split())
        return vars(stop.value.args[0])

    monkeypatch.setattr(CommandParser, "parse", stopping)
    monkeypatch.delenv("SCOUTFS_MOUNT_PATH", raising=False)
    return parse


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Directory with the file `data`, and the mount point `mnt` at which the mount table has it mounted."""
    (tmp_path / "mnt").mkdir()
    (tmp_path / "data").touch()
    number = tmp_path.stat().st_dev
    (tmp_path / "mountinfo").write_text(
        f"28 1 {os.major(number)}:{os.minor(number)} / / rw - ext4 /dev/vda1 rw\n"
        f"40 28 9999:50 / {tmp_path}/mnt rw - scoutfs {tmp_path}/data rw,metadev_path=/dev/meta\n"
    )
    monkeypatch.setattr("scoutfs.host.mount_table.PATH", tmp_path / "mountinfo")
    monkeypatch.setattr("scoutfs.tools.offline.undo.read_undo", lambda path: [])
    return tmp_path


def test_every_command_and_action_is_classified_here(capsys: pytest.CaptureFixture[str]) -> None:
    listed = [*NEED_A_MOUNT, *MOUNT_OR_DEVICE, *NEED_A_DEVICE, *OPERAND_ONLY, *ACT_ON_FILES, *NO_VOLUME]
    assert {line.split()[0] for line in listed} == cli.COMMANDS.keys()
    for command in ("archive", "member", "quota"):
        with pytest.raises(SystemExit):
            cli.main([command, "--help"])
        actions = re.findall(r"^    ([a-z][\w-]+)", capsys.readouterr().out, re.MULTILINE)
        assert set(actions) == {line.split()[1] for line in listed if line.split()[0] == command}


@pytest.mark.long
@pytest.mark.parametrize("line", NEED_A_MOUNT + MOUNT_OR_DEVICE)
def test_the_option_and_the_operand_mean_the_same(line: str, parse: Parse) -> None:
    expected = parse(line.format("/no/mnt"))
    assert sum(value in ("/no/mnt", ["/no/mnt"]) for value in expected.values()) == 1
    for form in ("-p /no/mnt", "--path /no/mnt", "--path=/no/mnt"):
        assert parse(line.format(form)) == expected


def test_change_quorum_config_takes_both_forms() -> None:
    parse = change_quorum_config._parse
    assert parse(["-Q", SLOT, "-p", "/mnt"]) == parse(["-Q", SLOT, "/mnt"])


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("walk-inodes meta_seq 0 -1", {"device": ".", "index": "meta_seq"}),
        ("walk-inodes meta_seq 0 -1 -p7", {"device": "7", "index": "meta_seq"}),
        ("search-xattrs scoutfs.srch.a/b", {"device": ".", "name": b"scoutfs.srch.a/b"}),
        ("read-xattr-index 1.2.3 -1", {"device": ".", "first": (1, 2, 3)}),
        ("read-xattr-index image 1", {"device": "image", "first": (1, 0, 0)}),
        ("ino-path 2 1", {"device": "2", "ino": 1}),
        ("member remove 1 2", {"path": None, "slots": ["1", "2"]}),
        ("member lead 1 2", {"path": "2", "slot": "1"}),
        ("confirm-dead host1 host2", {"path": None, "mounts": ["host1", "host2"]}),
        ("archive set a=b -p /no/mnt c=d", {"mount": "/no/mnt", "settings": ["a=b", "c=d"]}),
        ("archive serve /no/a -p /no/b /no/c", {"mounts": ["/no/a", "/no/b", "/no/c"]}),
        ("quota set /no/mnt -p 7 1G", {"mount": "/no/mnt", "project": "7", "size": "1G"}),
        ("cp -p image a b", {"device": "image", "preserve": True}),
        ("get-fiemap --p image a", {"device": "image", "physical": True}),
        ("ls -lp image a", {"device": "image", "paths": [b"a"]}),
        ("ls -- -p a", {"device": "-p", "paths": [b"a"]}),
    ],
)
def test_other_operands_and_options_keep_their_meaning(line: str, expected: dict[str, Any], parse: Parse) -> None:
    assert parse(line).items() >= expected.items()


@pytest.mark.parametrize("line", ["quota-wipe -p /a /b", "quota-wipe /a /b", "member list -p /a /b", "archive status"])
def test_two_mounts_or_a_missing_one_are_a_usage_error(line: str) -> None:
    with pytest.raises(SystemExit) as end:
        cli.main(line.split())
    assert end.value.code == 64


@pytest.mark.parametrize("line", [*NEED_A_MOUNT, "quota set {} -u 0 1G"])
def test_a_device_is_refused_with_its_mount_point(line: str, host: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(line.format(host / "data").split()) == 1
    assert f"outside any mounted volume: give the mount point, here {host}/mnt\n" in capsys.readouterr().err


@pytest.mark.parametrize("line", NEED_A_DEVICE)
def test_a_mount_point_is_refused_with_its_devices(line: str, host: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert cli.main(line.format(host / "mnt").split()) in (1, 8)
    text = f"{host}/mnt: is a mount point: give the devices of the volume, here /dev/meta and {host}/data"
    assert text in capsys.readouterr().err
    assert cli.main(line.format(host).split()) in (1, 8)
    assert f"{host}: is a directory: give a device or an image file" in capsys.readouterr().err
