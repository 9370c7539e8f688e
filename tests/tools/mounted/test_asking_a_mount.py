"""Tests of the commands that send requests to a mount."""

import os
from typing import Any

import pytest

from scoutfs import cli
from scoutfs.errors import BadValue
from scoutfs.format import ioctl as abi
from scoutfs.tools.mounted.arguments import time


class Mount:
    """Fake mount that records the requests and their data."""

    def __init__(self) -> None:
        self.asked: list[tuple[Any, ...]] = []

    def __enter__(self) -> Mount:
        return self

    def __exit__(self, *exception: object) -> None:
        pass

    def call(self, ioctl: abi.Ioctl, **fields: Any) -> None:
        self.asked.append((ioctl, fields))

    def stage(self, *arguments: Any) -> None:
        self.asked.append(arguments)


def test_staging_from_a_pipe_reads_to_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    mount: Any = Mount()
    monkeypatch.setattr("scoutfs.tools.mounted.stage.MountedPath", lambda path: mount)
    reading, writing = os.pipe()
    os.write(writing, b"from a tape")
    os.close(writing)
    assert cli.main(["stage", "-V", "3", "-o", "4K", f"/dev/fd/{reading}", "file"]) == 0
    os.close(reading)
    assert mount.asked == [(4096, b"from a tape", 3)]


@pytest.mark.parametrize(
    "line",
    [
        "release a",
        "release -V 1",
        "release -V 1 a b",
        "release -V 1 --files-from list",
        "release -V 1 --any-version a",
        "release --any-version",
        "release --any-version -l 4K a",
        "release --files-from list a",
        "stage a b",
        "stage -V 1 a",
        "stage -V 1 a b c d",
        "stage -V 1 --archive-dir tape a b",
        "stage --any-version a b",
        "stage --archive-dir tape a",
        "stage -o 4K --files-from list",
        "data-versions",
    ],
)
def test_command_lines_with_an_ambiguous_version_or_archive_are_refused(line: str) -> None:
    with pytest.raises(SystemExit, match="64"):
        cli.main(line.split())


def test_a_size_of_less_than_a_block_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    mount = Mount()
    monkeypatch.setattr("scoutfs.tools.mounted.resize_devices.MountedPath", lambda path: mount)
    assert cli.main(["resize-devices", "-m", "80"]) == 1
    assert "80 bytes for metadata are less than one block of 65536\n" in capsys.readouterr().err
    assert mount.asked == []


@pytest.mark.parametrize("sizes", [["-m", "0", "-d", "0"], ["-m", "0"], ["-d", "0"]])
def test_a_size_of_zero_keeps_the_size(monkeypatch: pytest.MonkeyPatch, sizes: list[str]) -> None:
    mount = Mount()
    monkeypatch.setattr("scoutfs.tools.mounted.resize_devices.MountedPath", lambda path: mount)
    assert cli.main(["resize-devices", *sizes]) == 0
    assert mount.asked == [(abi.RESIZE_DEVICES, {"meta_blocks": 0, "data_blocks": 0})]


@pytest.mark.parametrize(
    ("text", "time_ns"),
    [
        ("1700000000.7", 1_700_000_000_000_000_007),  # the original's format
        ("1700000000.123456789", 1_700_000_000_123_456_789),
        ("1700000000.012345670", 1_700_000_000_012_345_670),  # the format of stat
        ("1700000000.000000009", 1_700_000_000_000_000_009),
        ("1700000000.0", 1_700_000_000_000_000_000),
        ("1700000000", 1_700_000_000_000_000_000),
    ],
)
def test_times_in_both_output_formats(text: str, time_ns: int) -> None:
    assert time(text) == time_ns


@pytest.mark.parametrize("text", ["1.05", "1.00", "1.1234567890", "1.x", "1.5.5", "x.5", "-1.5", ""])
def test_ambiguous_times_are_refused(text: str) -> None:
    with pytest.raises(BadValue):
        time(text)
