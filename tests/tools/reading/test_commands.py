"""Tests of the commands that read a volume: errors, output formats and queries."""

import base64
import json
import os
import pty
import re
import subprocess
import sys
import tracemalloc
from bisect import bisect_left
from collections.abc import Callable
from pathlib import Path

import pytest

from scoutfs.cli import COMMANDS
from scoutfs.files.filesystem import Filesystem
from scoutfs.files.items import fs_key, key_fields
from scoutfs.files.namespace.directory import Listed
from scoutfs.files.walk import walk
from scoutfs.format.dirent import DirentType
from scoutfs.format.keys import FsType
from scoutfs.host import sorter
from scoutfs.metadata.btree import Root, tree_of
from scoutfs.tools.reading import listing
from tests import kernel_images
from tests.files.manifests import manifest
from tests.tools.reading.conftest import Commands
from tests.tools.recorded import sparse

ON_PATHS = ("ls", "tree", "stat", "cat", "find", "xattr", "get-fiemap")
QUERIES = ("df", "walk-inodes", "ino-path", "search-xattrs", "read-xattr-totals", "read-xattr-index")
OPERANDS = {"walk-inodes": ["meta_seq", "0", "-1"], "ino-path": ["1"], "search-xattrs": ["scoutfs.srch.x"]}


@pytest.mark.parametrize("command", [*ON_PATHS, *QUERIES, "cp"])
def test_help_has_examples_and_exit_statuses(rich: Commands, command: str) -> None:
    assert command in COMMANDS
    done = rich.run(command, "--help")
    text = done.out.decode()
    assert done.status == 0
    assert f"usage: scoutfs {command} " in text
    assert f"examples:\n  scoutfs {command} " in text
    assert "exit status: 0 " in text


@pytest.mark.parametrize("command", [*ON_PATHS, *QUERIES, "cp"])
def test_invalid_command_lines_exit_with_64_and_a_hint(rich: Commands, command: str) -> None:
    done = rich.run(command, "--no-such-option")
    assert done.status == 64
    assert done.err.endswith(f"Try `scoutfs {command} --help' for more information.\n")
    assert done.out == b""


@pytest.mark.parametrize("command", [*ON_PATHS, *QUERIES])
def test_invalid_devices_exit_with_1_and_one_line(rich: Commands, command: str, tmp_path: Path) -> None:
    empty = tmp_path / "empty"
    sparse(empty, 1 << 20)
    for device, text in ((tmp_path / "nowhere", "No such file or directory"), (empty, "not a ScoutFS volume")):
        if command in QUERIES:
            done = rich.run(command, "-p", str(device), *OPERANDS.get(command, []))
        else:
            done = rich.run(command, str(device), "x")
        assert (done.status, done.out) == (1, b"")
        assert str(device) in done.err
        assert text in done.err


@pytest.mark.parametrize("command", ON_PATHS)
def test_missing_paths(rich: Commands, command: str) -> None:
    done = rich.on_paths(command, "names/nothing")
    assert (done.status, done.out.replace(b"\n0 directories, 0 files\n", b"")) == (1, b"")
    assert "No such file or directory" in done.err
    if command != "get-fiemap":
        assert done.err == f"scoutfs: {command}: names/nothing: No such file or directory\n"
    done = rich.on_paths(command, "files/one/below")
    assert done.status == 1
    assert "Not a directory" in done.err


@pytest.mark.parametrize("name", ["-x", "-5", " -5", "--json", "--"])
def test_names_that_look_like_options(rich: Commands, name: str) -> None:
    """All words after `--` are operands, and are used unchanged."""
    text = f"scoutfs: ls: {name}: No such file or directory\n"
    device = ["ls", "-m", str(rich.meta)]
    assert rich.run(*device, str(rich.data), "--", name).err == text
    assert rich.run(*device, "--", str(rich.data), name).err == text
    if name != "--":
        assert f"{name}: opening: No such file or directory" in rich.run("ls", "--", name).err
    assert "unrecognized arguments: -5\n" in rich.run("read-xattr-totals", "-5").err


def test_errors_name_files_as_given(rich: Commands) -> None:
    for words, text in (
        (["get-fiemap", "/names"], "/names: this is a directory, not a regular file\n"),
        (["get-fiemap", "/nothing"], "/nothing: No such file or directory\n"),
        (["find", "/", "-newer", "/nothing"], "scoutfs: find: -newer /nothing: No such file or directory\n"),
        (["stat", "-i", "-5"], "scoutfs: stat: -5: No such file or directory\n"),
    ):
        assert rich.on_paths(*words).err.startswith(text), words
    done = rich.query("search-xattrs", "user.x")
    assert done.err.startswith("attribute user.x: only names with the srch tag can be searched\n")


@pytest.mark.parametrize(
    ("words", "text"),
    [(["ls"], "DEVICE"), (["get-fiemap"], "DEVICE"), (["walk-inodes", "meta_seq"], "FIRST, LAST")],
)
def test_missing_operands_are_named(rich: Commands, words: list[str], text: str) -> None:
    assert rich.run(*words).err.startswith(f"scoutfs {words[0]}: the following arguments are required: {text}\n")


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (
            ["walk-inodes", "meta_seq", "x", "-1"],
            "argument FIRST: 'x' is not a position of an inode: 'x' is not a whole number, such as 12",
        ),
        (
            ["tree", "-L", "-1", "device"],
            "argument -L/--level: '-1' is not a whole number, such as 300000, 500K or 20M",
        ),
        (["tree", "-L", "x", "device"], "argument -L/--level: 'x' is not a whole number, such as 300000, 500K or 20M"),
    ],
)
def test_invalid_numbers(rich: Commands, words: list[str], text: str) -> None:
    done = rich.run(*words)
    assert done.status == 64
    assert done.err.startswith(f"scoutfs {words[0]}: {text}\n")


class TestDamage:
    @pytest.fixture
    def damaged(self, rich: Commands, tmp_path: Path, capsysbinary: pytest.CaptureFixture[bytes]) -> Commands:
        """Volume with two zeroed leaves of the tree of files: one with inodes, one with directory entries."""
        meta = tmp_path / "meta.img"
        subprocess.run(["cp", "--sparse=always", rich.meta, meta], check=True, timeout=60)
        with Filesystem.open(rich.data, rich.meta) as files:
            root = Root.of(files.volume.read_super().raw.fs_root)
            tree = tree_of(files.volume, files.volume.read_super().raw.fs_root)
            assert root.height == 2
            parent = tree.blocks.btree_block(root.ref, 1)
            name = fs_key(files.resolve(b"dirs/big").ino, FsType.READDIR, 2500)
            leaves = [len(parent.refs) // 2, bisect_left(parent.keys, name)]
            self.lost_inodes = files.blocks.btree_block(parent.refs[leaves[0]], 0).keys
        with open(meta, "r+b") as file:
            for leaf in leaves:
                file.seek(parent.refs[leaf].blkno << 16)
                file.write(bytes(65536))
        return Commands(meta, rich.data, capsysbinary)

    @pytest.mark.long
    @pytest.mark.parametrize("command", ["find", "ls", "tree", "xattr"])
    def test_readable_files_are_shown_and_the_block_is_reported(
        self, rich: Commands, damaged: Commands, command: str
    ) -> None:
        options = {"ls": ["-lR"], "xattr": ["-R", "-d"]}.get(command, [])
        whole = rich.on_paths(command, *options, "/")
        done = damaged.on_paths(command, *options, "/")
        assert done.status == 1
        assert f"{damaged.meta}: btree block " in done.err
        assert all(line.startswith(f"scoutfs: {command}: /") for line in done.err.splitlines())
        lines = whole.out.splitlines()
        if command == "tree":
            # The names also exist in other items.
            assert sorted(done.out.splitlines()) == sorted(lines)
        if command == "find":
            shown = set(done.out.splitlines())
            inodes = {key_fields(key)[1] for key in self.lost_inodes if key_fields(key)[2] == FsType.INODE}
            paths = {b"/" + path[2:] for path, entry in manifest("rich-v2-merged").items() if entry["ino"] in inodes}
            assert len(paths) > 50
            assert set(lines) - shown == paths

    @pytest.mark.long
    def test_cp_copies_the_rest(self, damaged: Commands, target: Path) -> None:
        found = damaged.on_paths("find", ".", "-type", "f", "!", "-offline", "-size", "-1G")
        done = damaged.on_paths("cp", "-r", ".", str(target))
        assert done.status == 1
        copied = {
            os.path.relpath(os.path.join(directory, name), target)
            for directory, _, names in os.walk(target)
            for name in names
        }
        assert len(copied) > 100
        assert "Input/output error" in done.err
        missing = {
            line.removeprefix(b"./").decode("utf-8", "surrogateescape") for line in found.out.splitlines()
        } - copied
        # Files whose extents or attributes were in the block.
        assert len(missing) < 300


class TestOutput:
    def test_names_are_not_quoted_without_a_terminal(self, rich: Commands) -> None:
        out = rich.on_paths("ls", "names").out
        assert any(b"\xff" in line or b"\xfe" in line for line in out.splitlines())
        assert b"new\nline\n" in out
        assert b"new\\nline\n" in rich.on_paths("ls", "-b", "names").out

    @pytest.mark.long
    def test_names_on_a_terminal_are_quoted(self, rich: Commands) -> None:
        main_fd, terminal = pty.openpty()
        command = [sys.executable, "-m", "scoutfs.cli", "ls", "-m", rich.meta, rich.data, "names"]
        done = subprocess.Popen(command, stdout=terminal, stdin=subprocess.DEVNULL)
        os.close(terminal)
        out = b""
        try:
            while piece := os.read(main_fd, 65536):
                out += piece
        except OSError:
            # All processes have closed the terminal.
            pass
        os.close(main_fd)
        assert done.wait(timeout=60) == 0
        assert b"'new'$'\\n''line'\r\n" in out
        assert b"\xff" not in out

    def test_find_prints_names_that_are_not_utf_8(self, rich: Commands) -> None:
        bad = next(path for path in manifest("rich-v2-merged") if b"bad-utf8" in path)
        assert rich.on_paths("find", ".", "-name", b"*" + bad.rpartition(b"/")[2][-9:], "-print0").out == bad + b"\0"
        assert rich.on_paths("cat", bad).status == 0

    @pytest.mark.long
    def test_find_by_attributes(self, rich: Commands) -> None:
        entries = manifest("rich-v2-merged")
        names = {path: [*entry.get("xattrs", {}), *entry.get("hidden_xattrs", {})] for path, entry in entries.items()}
        for glob, start in (("user.*", "user."), ("scoutfs.hide.*", "scoutfs.hide."), ("*", "")):
            found = rich.on_paths("find", ".", "!", "-path", "./dirs/big/*", "-xattr", glob, "-print0").out.split(b"\0")
            expected = {path for path, all_of_them in names.items() if any(n.startswith(start) for n in all_of_them)}
            assert set(found) - {b""} == {path for path in expected if not path.startswith(b"./dirs/big/")}
        found = rich.on_paths("find", ".", "-offline", "-print0").out.split(b"\0")
        offline = {path for path, entry in entries.items() if entry.get("attr_x", {}).get("offline_blocks", "0") != "0"}
        assert set(found) - {b""} == offline
        found = rich.on_paths("find", ".", "-project", "+0", "-print0").out.split(b"\0")
        projects = {path for path, entry in entries.items() if entry.get("attr_x", {}).get("project_id", "0") != "0"}
        assert set(found) - {b""} == projects

    def test_invalid_expressions(self, rich: Commands) -> None:
        for words, text in (
            (["-foo"], "unknown test '-foo'"),
            (["-name"], "missing argument after '-name'"),
            (["(", "-name", "a"], "missing argument after '('"),
            (["-name", "a", ")"], "unexpected ')'"),
            (["-mtime", "5x"], "invalid value '5x' for -mtime"),
            (["-size", "5q"], "invalid value '5q' for -size: '5q' is not a size, such as "),
            (["-type", "z"], "invalid value 'z' for -type, expected f, d, l, p, s, b or c"),
            (["-newermt", "soon"], "invalid value 'soon' for -newermt: 'soon' is not a time, such as "),
            (["-user", "nobody-of-that-name"], "invalid value 'nobody-of-that-name' for -user"),
            (["!"], "missing argument after '!'"),
            (["-nme", "a"], "unknown test '-nme', did you mean -name?"),
            (["-exec", "ls", ";"], "unknown test '-exec': no programs are run"),
            (["-delete"], "unknown test '-delete': this command only reads"),
        ):
            done = rich.on_paths("find", ".", *words)
            assert done.status == 64
            assert done.err.startswith(f"scoutfs find: {text}")

    def test_find_takes_printed_sizes(self, rich: Commands) -> None:
        def larger_than(size: str) -> bytes:
            return rich.on_paths("find", "archive", "-size", f"+{size}").out

        assert larger_than("99.5 KiB") == larger_than("101888c") != larger_than("0.2MiB")

    def test_stat_of_one_field(self, rich: Commands) -> None:
        entry = manifest("rich-v2-merged")[b"./archive/rel_mid"]
        done = rich.on_paths("stat", "-s", "offline_blocks", "archive/rel_mid")
        assert done.out.decode().strip() == entry["attr_x"]["offline_blocks"]
        done = rich.on_paths("stat", "--json", "-i", str(entry["ino"]))
        assert json.loads(done.out)["extents"] == len(entry["fiemap"])
        assert rich.on_paths("stat", "-s", "nothing", "archive/rel_mid").status == 64
        assert "this is not an inode number" in rich.on_paths("stat", "-i", "x").err

    def test_stat_can_follow_links(self, rich: Commands) -> None:
        kinds = [rich.on_paths("stat", *option, "-s", "type", "links/slrel").out for option in ([], ["-L"])]
        assert kinds[0] == b"symbolic link\n" != kinds[1]

    def test_cat_stops_at_offline_contents(self, rich: Commands) -> None:
        done = rich.on_paths("cat", "archive/rel_all", "files/sz7")
        assert done.status == 1
        assert done.err.startswith("scoutfs: cat: archive/rel_all: inode ")
        assert "offline" in done.err
        assert len(done.out) == 7
        done = rich.on_paths("cat", "dirs")
        assert (done.status, done.err) == (1, "scoutfs: cat: dirs: this is a directory, not a regular file\n")

    def test_tree(self, rich: Commands) -> None:
        assert rich.on_paths("tree", "dirs/rd_renamed", "dirs/three").out.decode() == (
            "dirs/rd_renamed\n├── in\n└── rd2\ndirs/three\n├── a\n├── b\n└── c\n\n1 directory, 4 files\n"
        )
        done = rich.on_paths("tree", "-d", "-L", "1", "dirs")
        assert done.out.decode() == "dirs\n├── big\n├── empty\n├── one\n├── rd_renamed\n└── three\n\n5 directories\n"
        whole = rich.on_paths("tree", "-a", ".").out.decode("utf-8", "surrogateescape")
        entries = manifest("rich-v2-merged")
        directories = sum(entry["mode"].startswith("4") for entry in entries.values())
        assert whole.endswith(f"\n{directories - 1} directories, {len(entries) - directories} files\n")
        assert len(rich.on_paths("tree", "-a", "--json", ".").out.splitlines()) == len(entries)

    def test_xattr_of_one_name(self, rich: Commands) -> None:
        entry = manifest("rich-v2-merged")[b"./xattrs/small"]
        value = bytes.fromhex(entry["xattrs"]["user.bin"])
        assert rich.on_paths("xattr", "-n", "user.bin", "--only-values", "xattrs/small").out == value
        done = rich.on_paths("xattr", "-n", "user.nothing", "xattrs/small")
        assert done.err == "scoutfs: xattr: xattrs/small: No data available: there is no attribute user.nothing\n"
        assert done.status == 1

    def test_hidden_attributes_need_an_option(self, rich: Commands) -> None:
        entry = manifest("rich-v2-merged")[b"./xattrs/tags"]
        shown, all_of_them = (
            {line for line in rich.on_paths("xattr", *option, "xattrs/tags").out.decode().splitlines()[1:] if line}
            for option in ([], ["--hidden"])
        )
        assert shown == entry["xattrs"].keys()
        assert all_of_them == entry["xattrs"].keys() | entry["hidden_xattrs"].keys()
        matching = rich.on_paths("xattr", "--hidden", "--match", r"^scoutfs\.hide\.", "xattrs/tags").out.decode()
        assert set(matching.split()[3:]) == {name for name in all_of_them if name.startswith("scoutfs.hide.")}

    def test_df_as_text_and_json(self, rich: Commands) -> None:
        numbers = json.loads(rich.query("df", "--json").out)
        rows = [line.split() for line in rich.query("df").out.decode().splitlines()]
        assert rows[1][2:5] == [
            str(numbers["total_meta_blocks"] * 45 // 100),
            str(numbers["total_meta_blocks"] - numbers["free_meta_blocks"]),
            str(numbers["usable_meta_blocks"]),
        ]
        assert rows[2][4] == str(numbers["free_data_blocks"])
        assert rich.query("df", "-h").out.decode().splitlines()[1].split()[1:5] == ["64", "KiB", "3.6", "GiB"]
        assert numbers["free_files"] == numbers["usable_meta_blocks"] * 64


class TestQueries:
    @pytest.mark.parametrize(
        ("first", "last", "low", "high"),
        [
            ("2", "59", (2, 0), (59, 0)),
            ("59.0.0", "59.0.-1", (59, 0), (59, 2**64 - 1)),
            ("0x3b", "59.0.18446744073709551615", (59, 0), (59, 2**64 - 1)),
            ("60", "59", (60, 0), (59, 0)),
            ("-1", "-1", (2**64 - 1, 0), (2**64 - 1, 0)),
        ],
    )
    def test_ranges_of_inodes(
        self, rich: Commands, first: str, last: str, low: tuple[int, int], high: tuple[int, int]
    ) -> None:
        lines = rich.query("walk-inodes", "--json", "meta_seq", "0", "-1").out.splitlines()
        entries = [(line["meta_seq"], line["ino"]) for line in map(json.loads, lines)]
        done = rich.query("walk-inodes", "--json", "meta_seq", first, last)
        found = [(line["meta_seq"], line["ino"]) for line in map(json.loads, done.out.splitlines())]
        assert found == [entry for entry in entries if low <= entry <= high]
        assert done.status == 0

    @pytest.mark.parametrize("position", ["x", "1.2.3.4", "", "1..2", "99999999999999999999"])
    def test_invalid_positions(self, rich: Commands, position: str) -> None:
        assert rich.query("walk-inodes", "meta_seq", position, "-1").status == 64

    def test_an_open_transaction_ends_the_stable_part(self, on_volume: Callable[[str], Commands]) -> None:
        """Mounts of this volume had open transactions, as print shows: their seqs were assigned but not committed."""
        commands = on_volume("multi3-M1_busy3")
        with Filesystem.open(commands.data, commands.meta) as files:
            stable = files.last_stable_seq()
        everything = commands.query("walk-inodes", "--json", "meta_seq", "0", "-1").out.splitlines()
        done = commands.query("walk-inodes", "--json", "--stable", "meta_seq", "0", "-1").out.splitlines()
        assert done == [line for line in everything if json.loads(line)["meta_seq"] <= stable]
        assert stable == _stable_seq_as_printed("multi3-M1_busy3")

    def test_ranges_of_the_attribute_index(self, rich: Commands) -> None:
        everything = rich.query("read-xattr-index").out.splitlines()
        assert rich.query("read-xattr-index", "0", "255.-1.-1").out.splitlines() == everything
        threes = [line for line in everything if line.startswith(b"3.")]
        assert rich.query("read-xattr-index", "3.0.0", "3.-1.-1").out.splitlines() == threes != []
        assert rich.query("read-xattr-index", "--json", "3", "3.-1.-1").out.count(b"\n") == len(threes)
        assert rich.query("read-xattr-index", "256").status == 64
        done = rich.query("read-xattr-index", "4", "3")
        assert done.err.endswith("scoutfs: read-xattr-index failed: Invalid argument (22)\n")
        assert done.status == 1

    def test_names_without_the_srch_tag(self, rich: Commands) -> None:
        done = rich.query("search-xattrs", "user.a")
        assert done.status == 1
        assert done.err.endswith("scoutfs: search-xattrs failed: Invalid argument (22)\n")

    def test_paths_of_missing_inodes(self, rich: Commands) -> None:
        done = rich.query("ino-path", "123456789")
        assert done.status == 1
        assert done.err.endswith("scoutfs: ino-path failed: No such file or directory (2)\n")
        assert rich.query("ino-path", "one").status == 64

    def test_fiemap_forms(self, rich: Commands) -> None:
        extents = manifest("rich-v2-merged")[b"./archive/punched"]["fiemap"]
        for option, part in (("-L", 0), ("-P", 1)):
            lines = rich.on_paths("get-fiemap", option, "archive/punched").out.decode().splitlines()
            places = [line.split()[2] for line in lines[:-1]]
            assert places == [str(extent[part] // 4096) for extent in extents]
        lines = [json.loads(line) for line in rich.on_paths("get-fiemap", "--json", "archive/punched").out.splitlines()]
        assert [[line["offset"], line["data_offset"], line["length"]] for line in lines] == [e[:3] for e in extents]
        assert [line["flags"] for line in lines] == [["offline"], ["offline", "last"]]
        assert "this is a directory" in rich.on_paths("get-fiemap", "dirs").err


def _stable_seq_as_printed(name: str) -> int:
    """Compute the last stable seq from the original's print output."""
    text = kernel_images.printed(name)
    last_given = re.search(r"inode_count \d+ seq (\d+)$", text, re.MULTILINE)
    assert last_given
    pairs = re.findall(r"get_trans_seq: (\d+)\s+commit_trans_seq: (\d+)", text)
    is_open = [int(get) - 1 for get, commit in pairs if int(get) > int(commit)]
    assert is_open, "a transaction is open in this state"
    return min(int(last_given[1]) - 1, *is_open)


def test_a_directory_loop_is_reported_and_entered_once(
    rich: Commands, target: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    real_list = Filesystem.list_batch
    ino = manifest("rich-v2-merged")[b"./dirs/one"]["ino"]

    def list_batch(files: Filesystem, dir_ino: int, pos: int, limit: int) -> list[Listed]:
        found = real_list(files, dir_ino, pos, limit)
        return [listed._replace(ino=ino, type=DirentType.DIR) if dir_ino == ino else listed for listed in found]

    monkeypatch.setattr(Filesystem, "list_batch", list_batch)
    for command, options in (("find", []), ("ls", ["-R"]), ("tree", []), ("cp", ["-r"])):
        done = rich.on_paths(command, *options, "dirs/one", *([str(target)] if command == "cp" else []))
        assert done.status == 1
        assert re.search(r"dirs/one/only: .*the directory contains itself\n", done.err), command


def test_large_sorts_use_temporary_files(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sorter, "MEMORY_MAX", 1000)
    names = [b"%d" % (number * 7919 % 1000) for number in range(1000)]
    rows = [listing.Row(name, name, int(name), None) for name in names]
    assert [row.name for row in listing.sorted_rows(rows, None)] == sorted(names)
    assert [row.name for row in listing.sorted_rows(rows, None, reverse=True)] == sorted(names, reverse=True)
    assert list(listing.sorted_rows(rows, "none")) == rows


@pytest.mark.long
def test_memory_does_not_grow_with_the_volume(rich: Commands) -> None:
    """The largest directory has 5000 entries, a hundred times the size of one batch."""
    tracemalloc.start()
    try:
        with Filesystem.open(rich.data, rich.meta, cache_bytes=1 << 20) as files:
            start = files.resolve(b"dirs/big")
            seen = 0
            tracemalloc.reset_peak()
            for _ in walk(files, start, b"big", lambda path, error: None):
                seen += 1
            peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert seen > 5000
    assert peak < 6 << 20


def test_contents_as_json(rich: Commands) -> None:
    plain = rich.on_paths("cat", "files/random").out
    pieces = [json.loads(line) for line in rich.on_paths("cat", "--json", "files/random").out.splitlines()]
    assert b"".join(base64.b64decode(piece["data_b64"]) for piece in pieces) == plain
    assert [piece["path"] for piece in pieces] == ["/files/random"] * len(pieces)
    (hole,) = [json.loads(line) for line in rich.on_paths("cat", "--json", "files/zeros").out.splitlines()]
    assert hole == {"path": "/files/zeros", "offset": 0, "length": len(rich.on_paths("cat", "files/zeros").out)}
