"""Tests of `--json`: a field has the same name, type and unit in all commands."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from scoutfs.tools.json_output import entry_type, json_line, json_name, json_path, json_time
from tests.tools.reading.conftest import Commands


def test_names_that_are_not_utf_8() -> None:
    assert json_name("path", "é".encode()) == {"path": "é"}
    assert json_name("path", b"a\xff") == {"path": "a\ufffd", "path_b64": "Yf8="}
    shown = {"meta_device": "/d/a\ufffd", "meta_device_b64": "L2QvYf8="}
    assert json_name("meta_device", "/d/a\udcff") == shown


def test_messages_with_names_that_are_not_utf_8() -> None:
    line = json_line({"error": "a\udcff: 𝄞 \\udcff"})
    assert line.isascii()
    assert json.loads(line) == {"error": "a\ufffd: 𝄞 \\udcff"}


@pytest.mark.parametrize(("path", "shown"), [(b".", "/"), (b"", "/"), (b"./a//b/", "/a/b"), (b"/a/../b", "/a/../b")])
def test_paths_start_at_the_root(path: bytes, shown: str) -> None:
    assert json_path(path) == {"path": shown}


@pytest.mark.parametrize(
    ("time_ns", "text"),
    [
        (0, "0.000000000"),
        (1_700_000_000_000_000_001, "1700000000.000000001"),
        (-1, "-0.000000001"),
        (-1_500_000_000, "-1.500000000"),
    ],
)
def test_times_keep_their_nanoseconds(time_ns: int, text: str) -> None:
    assert json_time(time_ns) == text


def test_entry_types_match_file_types() -> None:
    assert [entry_type(number) for number in (4, 8, 10, 0)] == ["directory", "regular file", "symbolic link", "unknown"]


def fields(found: Any) -> Iterator[tuple[str, str]]:
    """Yield the names and types of all fields, including nested objects."""
    if isinstance(found, list):
        for value in found:
            yield from fields(value)
    elif isinstance(found, dict):
        for name, value in found.items():
            if value is not None:
                yield name, type(value).__name__
            yield from fields(value) if name not in ("details", "counts", "checked") else ()


def test_all_commands_agree(rich: Commands, tmp_path: Path) -> None:
    image = tmp_path / "image"
    with image.open("wb") as file:
        file.truncate(8 << 30)
    outputs = {
        "ls": rich.on_paths("ls", "-a", "--json", "links", "files", "archive").out,
        "tree": rich.on_paths("tree", "--json", "links", "files", "archive").out,
        "find": rich.on_paths("find", "--json", "links", "files", "archive").out,
        "stat": rich.on_paths("stat", "--json", "links/slrel", "files/random", "archive/punched").out,
        "xattr": rich.on_paths("xattr", "-d", "--json", "xattrs/small").out,
        "cat": rich.on_paths("cat", "--json", "files/random").out,
        "get-fiemap": rich.on_paths("get-fiemap", "--json", "archive/punched").out,
        "cp": rich.on_paths("cp", "--json", "files/sz7", "archive/rel_all", str(tmp_path)).out,
        "df": rich.query("df", "--json").out,
        "walk-inodes": rich.query("walk-inodes", "--json", "data_seq", "0", "-1").out,
        "ino-path": rich.query("ino-path", "--json", rich.on_paths("stat", "-s", "ino", "dirs").out).out,
        "read-xattr-totals": rich.query("read-xattr-totals", "--json").out,
        "read-xattr-index": rich.query("read-xattr-index", "--json").out,
    }
    outputs["mkfs"] = rich.run("mkfs", "--json", "-A", "-Q", "0,127.0.0.1,6000", str(image)).out
    outputs |= {command: rich.run(command, "--json", str(image)).out for command in ("fsck", "quorum")}
    types: dict[str, dict[str, str]] = {}
    for command, out in outputs.items():
        assert out, command
        for line in out.splitlines():
            for name, kind in fields(json.loads(line)):
                types.setdefault(name, {})[kind] = command
    assert {name: kinds for name, kinds in types.items() if len(kinds) > 1} == {}
    kinds = {json.loads(line)["type"] for name in ("ls", "tree") for line in outputs[name].splitlines()}
    assert kinds <= {"regular file", "directory", "symbolic link"}
