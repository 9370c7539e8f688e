"""`scoutfs data-versions`, `release` and `stage` for many files."""

import contextlib
import json
import os
import pty
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from scoutfs import cli
from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.client import MountedPath
from tests.mounted.cluster import BIN, cluster_in, wait_until
from tests.mounted.ioctl_calls import opened, stat_more, write_pages
from tests.mounted.test_ioctls import FAST, scoutfs
from tests.mounted.test_writing import assert_undamaged


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    with contextlib.contextmanager(cluster_in)(tmp_path_factory.mktemp("many")) as cluster:
        made = cluster.volume(1, loop=False)
        mount = cluster.mount(made, 0, *FAST)
        yield mount.directory
        mount.umount()
        assert_undamaged(made)


@pytest.fixture
def top(root: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Path:
    """New current directory on the mount."""
    (path := root / request.node.name).mkdir()
    monkeypatch.chdir(path)
    return path


@pytest.fixture
def run(tmp_path: Path, capfdbinary: pytest.CaptureFixture[bytes]):
    """Function that runs a command with a list; it returns the output and the lines of errors."""

    def run(listed: bytes | str, *words: str | Path, status: int = 0) -> tuple[bytes, list[str]]:
        (tmp_path / "list").write_bytes(os.fsencode(listed))
        found = cli.main([*map(str, words), "--files-from", str(tmp_path / "list")])
        out, err = capfdbinary.readouterr()
        assert found == status, err
        return out, err.decode().splitlines()

    return run


def offline(*names: str | Path) -> list[int]:
    """Return the number of offline blocks of each file."""
    with contextlib.ExitStack() as stack:
        return [stat_more(stack.enter_context(opened(Path(name))))[2] for name in names]


def make(**blocks: int) -> None:
    """Create files whose data version is their number of blocks."""
    for name, count in blocks.items():
        write_pages(Path(name), name[:1].encode() * 4096 * count)


def test_one_list_releases_and_stages_files_with_any_names(top: Path, tmp_path: Path, run):
    sizes = {"empty": 0, "-x": 1, "a b\tc\nd": 5000, os.fsdecode(b"\xff"): (1 << 20) + 1}
    contents = {name: os.urandom(size) for name, size in sizes.items()}
    for name, data in contents.items():
        (top / name).write_bytes(data)
    listed, _ = run("".join(f"{name}\0" for name in sizes), "data-versions", "-0")
    shutil.copytree(top, tmp_path / "tape")
    assert run(listed, "release", "-0") == (b"", [])
    assert offline(*sizes) == [0, 1, 2, 257]
    assert run(listed, "stage", "-0", "--archive-dir", tmp_path / "tape") == (b"", [])
    assert offline(*sizes) == [0, 0, 0, 0]
    assert {name: (top / name).read_bytes() for name in sizes} == contents


def test_release_skips_files_changed_since_the_list_and_continues(top: Path, run):
    make(written=1, replaced=1, emptied=1, gone=1, good=2, new=1)
    listed, _ = run("written\nreplaced\nemptied\ngone\ngood\n", "data-versions")
    assert listed.endswith(f"\n2@{os.stat('good').st_ino}\tgood\n".encode())
    write_pages(top / "written", b"other")
    os.rename("new", "replaced")
    os.truncate("emptied", 0)
    os.unlink("gone")
    out, errors = run(b"1\t.\nnew\nx\twritten\n" + listed, "release", "--json", status=1)
    reasons = {
        ".": "not a regular file",
        "new": "must be VERSION<tab>FILE",
        "written": ", not 1",
        "replaced": "it was replaced",
        "emptied": "data version 2, not 1",
        "gone": "No such file or directory",
    }
    assert errors.pop(2) == "scoutfs: release: written: 'x' is not a version; see scoutfs data-versions FILE"
    for line, (name, reason) in zip(errors, reasons.items(), strict=True):
        assert line.startswith(f"scoutfs: release: {name}: ")
        assert reason in line
    assert [json.loads(line) for line in out.splitlines()[-2:]] == [
        {"file": "gone", "error": "No such file or directory"},
        {"file": "good", "data_version": 2, "size": 8192},
    ]
    assert offline("written", "replaced", "good") == [0, 0, 2]


def test_stage_refuses_archives_that_do_not_fit(top: Path, tmp_path: Path, run):
    make(file=2, other=2, good=2)
    run("file\ngood\n", "release", "--any-version")
    for name, size in (("short", 4096), ("long", 12288), ("right", 8192)):
        (tmp_path / name).write_bytes(b"g" * size)
    os.mkfifo(tmp_path / "pipe")
    wrong = {
        f"2\t{tmp_path}/short\tfile": "the archive has 4096 bytes, but the file has 8192",
        f"2\t{tmp_path}/long\tfile": "the archive has 12288 bytes",
        f"2\t{tmp_path}/pipe\tfile": "not a regular file",
        f"2\t{tmp_path}/missing\tfile": "missing: No such file",
        f"1\t{tmp_path}/right\tfile": "data version 2, not 1",
        f"2\tfile\t{tmp_path}/right": "no ScoutFS volume is mounted here",
        "2\tfile\tfile": "the archive is the file itself",
        "2\tfile": "must be VERSION<tab>ARCHIVE<tab>FILE",
    }
    listed = [*wrong, f"2\t{tmp_path}/right\tother", f"2\t{tmp_path}/right\tgood"]
    out, errors = run("".join(f"{line}\n" for line in listed), "stage", "--json", status=1)
    assert [reason for line, reason in zip(errors, wrong.values(), strict=True) if reason not in line] == []
    assert [json.loads(line)["staged"] for line in out.splitlines()[-2:]] == [False, True]
    assert offline("file", "good") == [2, 0]
    assert [(top / name).read_bytes() for name in ("other", "good")] == [b"o" * 8192, b"g" * 8192]


@pytest.mark.parametrize(("listed", "options"), [("1\0a\0001\0b", ["-0"]), ("1\0a\0001\0", ["-0"])])
def test_a_truncated_entry_is_skipped(root: Path, tmp_path: Path, monkeypatch, run, listed, options):
    (top := root / tmp_path.name).mkdir()
    monkeypatch.chdir(top)
    make(a=1, b=1)
    assert "the last entry is incomplete" in run(listed, "release", *options, status=1)[1][0]
    assert offline("a", "b") == [1, 0]


def test_a_list_from_an_editor(top: Path, run):
    make(a=1, b=1)
    run("\ufeff1\ta\r\n\r\n1\tb", "release")
    assert offline("a", "b") == [1, 1]


def test_a_pipe_that_breaks_off_releases_no_other_file(top: Path):
    make(a=1, ab=1)
    command = [sys.executable, "-m", "scoutfs.cli", "release", "--any-version", "--files-from", "-"]
    done = subprocess.run(command, input=b"a", capture_output=True, timeout=60, check=False)
    assert b"the last entry is incomplete" in done.stderr
    assert offline("a", "ab") == [0, 0]


def test_a_name_cannot_add_an_entry_to_a_list(top: Path):
    (file := top / "a\n1\tb").touch()
    assert "use -0" in scoutfs("data-versions", file, status=1)


def test_requests_follow_the_open_file_even_if_its_name_is_replaced(top: Path):
    make(file=1, new=1)
    with MountedPath("file") as mount, contextlib.suppress(ScoutfsError):
        os.rename("new", "file")
        mount.release(0, 4096, 1)
    assert offline("file") == [0]


def test_operands(top: Path, tmp_path: Path):
    make(a=1, b=2)
    shutil.copytree(top, tmp_path / top.relative_to("/"))
    scoutfs("release", "--any-version", top / "a", top / "b")
    assert offline("a", "b") == [1, 2]
    scoutfs("stage", "--any-version", "--archive-dir", tmp_path, top / "a", top / "b")
    assert offline("a", "b") == [0, 0]


def test_entries_of_standard_input_are_answered_as_they_arrive_with_progress(top: Path):
    make(a=1, b=2)
    screen, terminal = pty.openpty()
    os.set_blocking(screen, False)
    command, shown = [BIN / "scoutfs", "release", "--json", "--files-from", "-"], bytearray()

    def shows_progress() -> bool:
        with contextlib.suppress(BlockingIOError):
            shown.extend(os.read(screen, 1 << 16))
        return b"2 files" in shown

    how = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": terminal, "env": {"TERM": "xterm"}}
    with subprocess.Popen(command, bufsize=0, **how) as process:
        for version, name in ((1, "a"), (2, "b")):
            process.stdin.write(f"{version}\t{name}\n".encode())
            assert json.loads(process.stdout.readline())["file"] == name
        wait_until(shows_progress, "the progress bar")
    os.close(screen), os.close(terminal)
    assert (process.returncode, offline("a", "b")) == (0, [1, 2])


def test_symbolic_links_are_refused_as_files_and_in_the_archive(top: Path, tmp_path: Path, run):
    (top / "dir").mkdir()
    names = ["file", "dir/file"]
    make(**dict.fromkeys(names, 1))
    os.symlink("file", "link")
    assert "symbolic link" in run("link\n", "release", "--any-version", status=1)[1][0]
    assert offline("file") == [0]
    listed = "file\ndir/file\n"
    run(listed, "release", "--any-version")
    tape, secrets = tmp_path / "tape", tmp_path / "secrets"
    for directory in (tape, secrets):
        directory.mkdir()
    (secrets / "file").write_bytes(b"s" * 4096)
    (tape / "file").symlink_to(secrets / "file")
    (tape / "dir").symlink_to(secrets)
    assert len(run(listed, "stage", "--any-version", "--archive-dir", tape, status=1)[1]) == 2
    run(f"{tape}/file\tfile\n", "stage", "--any-version", status=1)
    assert offline(*names) == [1, 1]


def test_holes_stay_holes(top: Path, tmp_path: Path, run):
    with open("sparse", "wb") as file:
        for offset in (1 << 20, 3 << 20):
            os.pwrite(file.fileno(), os.urandom(100), offset)
        file.truncate((5 << 20) + 1)
    shutil.copy("sparse", tmp_path)
    run("sparse\n", "release", "--any-version")
    run("sparse\n", "stage", "--any-version", "--archive-dir", tmp_path)
    with opened(Path("sparse")) as fd:
        assert tuple(stat_more(fd)[1:3]) == (2, 0)
    assert Path("sparse").read_bytes() == (tmp_path / "sparse").read_bytes()


def test_a_listed_version_is_committed(root: Path, top: Path, run):
    def commits() -> int:
        return int((root / ".scoutfs/counters/trans_commit_written").read_text())

    Path("file").write_text("old")
    before = commits()
    with open("file", "a") as file:
        file.write("new")
    run("file\n", "data-versions")
    assert commits() > before
