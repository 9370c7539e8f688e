"""Every command reads what people type or save with the same grammar."""

import argparse
import os
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.keys.files import read_key_file
from scoutfs.tools.path_lists import listed_rows

SIZES = [
    *(f"mkfs {option} {{}} v" for option in ("-m", "-d", "--metadata-size")),
    *(f"trim {option} {{}} v" for option in ("-o", "-l", "-m")),
    *(f"resize-devices {option} {{}} ." for option in ("-m", "-d")),
    "data-wait-err -I 1 -V 1 -F 0 -C {} -O read -E -5",
    "move-blocks -f 0 -t 0 -l {} a b",
    "punch-offline -V 1 -o 0 -l {} a",
    "release -V 1 -l {} a",
    "setattr -s {} a",
]
COUNTS = ["mkfs --files {} v", "quota set m -u 1 --inodes {}", "tree -L {} v"]
DURATIONS = [
    *("check-fencing --timeout {} v", "member lead 1 --timeout {}", "metrics -t {}", "status -t {}"),
    "quorum watch --interval {} v",
]
KINDS = [
    (SIZES, "1.5 GiB", 3 << 29, ("1Garbage", "010G", "1,5G")),
    (COUNTS, "1M", 10**6, ("100.000", "1.5")),
    (DURATIONS, "2 min", 120, ("2M", "nan", "-1")),
    (["status -w {}", "status -c {}"], "85 %", 85, ("0.85",)),
    (["archive undelete --at {} a"], "2026-05-01 10:00 UTC", 1_777_629_600, ("01/05/2026",)),
    (["setattr -t {} a"], "2026-05-01 10:00 UTC", 1_777_629_600 * 10**9, ("01/05/2026", "1.05")),
    (
        ["archive init m s3://b --endpoint-url {}"],
        "http://127.0.0.10:9",
        "http://127.0.0.10:9",
        ("http://127.0.0.010",),
    ),
    (["archive set m endpoint-url={}"], "http://[::1]", ["endpoint-url=http://[::1]"], ("http://127.0.0.010:9",)),
]


class Parsed(BaseException):
    """Signal that stops a command after it has parsed its arguments."""


@pytest.mark.parametrize(
    ("line", "text", "value", "wrong"), [(line, *rest) for lines, *rest in KINDS for line in lines], ids=str
)
def test_commands_agree(line, text, value, wrong, monkeypatch, capsys, tmp_path):
    real = argparse.ArgumentParser.parse_intermixed_args

    def stopping(parser: argparse.ArgumentParser, argv: list[str]) -> argparse.Namespace:
        raise Parsed(real(parser, argv))

    def run(typed: str) -> int:
        try:
            return cli.main([word.format(typed) for word in line.split()])
        except SystemExit as end:
            return end.code

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(argparse.ArgumentParser, "parse_intermixed_args", stopping)
    with pytest.raises(Parsed) as stop:
        run(text)
    assert value in vars(stop.value.args[0]).values()
    for typed in wrong:
        assert run(typed) == 64
        assert "argument " in capsys.readouterr().err


def rows(data: bytes, width: int = 1, *, null: bool = False) -> list[list[str]]:
    Path("list").write_bytes(data)
    return list(listed_rows("list", width, null=null, discards_data=True))


@pytest.fixture
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def as_saved(clean: bytes) -> list[bytes]:
    """Return a file as editors save it."""
    forms = [clean, b"\n" + clean.replace(b"\n", b"\n \n"), clean[:-1]]
    return [
        mark + form.replace(b"\n", end) for form in forms for mark in (b"", b"\xef\xbb\xbf") for end in (b"\n", b"\r\n")
    ]


def test_a_list_as_editors_save_it(empty_directory):
    for saved in as_saved(b"1\t a b \n2\tc\xff\n"):
        assert rows(saved, 2) == [["1", " a b "], ["2", "c\udcff"]]


def test_a_key_file_as_editors_save_it(empty_directory):
    assert cli.main(["key", "new", "key"]) == 0
    ids = read_key_file("key").ids
    for saved in as_saved(Path("key").read_bytes()):
        Path("key").write_bytes(saved)
        assert read_key_file("key").ids == ids


def test_a_name_that_ends_with_a_carriage_return_is_not_taken_for_another(empty_directory):
    Path("Icon\r").touch()
    assert rows(b"Icon\r\nIcon\r\r\n") == [["Icon\r"], ["Icon\r"]]


def test_with_zero_bytes_every_other_byte_counts(empty_directory):
    assert rows(b"\xef\xbb\xbfa\r\0 \0", null=True) == [["\ufeffa\r"], [" "]]


@pytest.mark.parametrize(("data", "cause"), [("a\r\nb\r\n".encode("utf-16"), "UTF-16"), (b"a\0b\0", "needs -0")])
def test_a_list_in_another_format_is_refused(empty_directory, data, cause):
    with pytest.raises(ScoutfsError, match=cause):
        rows(data)


@pytest.mark.parametrize("discards_data", [False, True])
def test_a_name_from_a_pipe_that_breaks_off_costs_no_data(discards_data):
    reader, writer = os.pipe()
    os.write(writer, b"a\nb")
    os.close(writer)
    with open(reader, "rb"):
        listed = listed_rows(f"/dev/fd/{reader}", 1, null=False, discards_data=discards_data)
        assert next(listed) == ["a"]
        if discards_data:
            with pytest.raises(ScoutfsError, match="the last entry is incomplete"):
                next(listed)
        else:
            assert list(listed) == [["b"]]
