"""Command lines of mount.scoutfs and umount.scoutfs."""

import contextlib
import errno
import os
import subprocess
import sys
from pathlib import Path

import pytest

from scoutfs.errors import ScoutfsError
from scoutfs.mount.commands import mount, umount
from scoutfs.mount.host import syscalls
from scoutfs.mount.host.daemonize import ExitCode


@pytest.mark.parametrize(
    "words",
    [
        ["/dev/d", "/mnt", "-o", "ro,quorum_slot_nr=1"],
        ["-o", "ro,quorum_slot_nr=1", "/dev/d", "/mnt"],
        ["/dev/d", "-oro,quorum_slot_nr=1", "/mnt"],
        ["/dev/d", "/mnt", "-o", "ro", "-o", "quorum_slot_nr=1"],
        ["-r", "/dev/d", "/mnt", "-o", "quorum_slot_nr=1"],
        ["-t", "fuse.scoutfs", "-r", "--options=quorum_slot_nr=1", "--", "/dev/d", "/mnt"],
    ],
)
def test_options_before_and_after_the_operands(words):
    line = mount.parse_command_line(words)
    assert line == mount.CommandLine("/dev/d", "/mnt", "ro,quorum_slot_nr=1")


def test_flags():
    line = mount.parse_command_line(["-sfnv", "-N", "/proc/1/ns/mnt", "/dev/d", "/mnt"])
    assert (line.sloppy, line.fake, line.record, line.verbose) == (True, True, False, True)
    assert line.namespace == "/proc/1/ns/mnt"
    long = mount.parse_command_line(["--fake", "--no-mtab", "--verbose", "--foreground", "/dev/d", "/mnt"])
    assert (long.fake, long.record, long.verbose, long.options) == (True, False, True, "foreground")


@pytest.mark.parametrize(
    "words", [[], ["/dev/d"], ["a", "b", "c"], ["-z", "a", "b"], ["a", "b", "-o"], ["-t", "x", "a", "b"]]
)
def test_bad_command_lines(words, capsys):
    assert mount.main(words) == ExitCode.USAGE
    assert "mount.scoutfs: " in capsys.readouterr().err


def test_a_refused_option_prints_one_line_and_returns_the_failure_code(capsys):
    assert mount.main(["/dev/d", "/mnt", "-o", "wat"]) == ExitCode.FAILURE
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err.startswith('mount.scoutfs: Unknown or malformed option "wat"')
    assert captured.err.count("\n") == 1


@pytest.mark.parametrize("program", [mount, umount])
def test_help_and_version(program, capsys):
    for word in ("-h", "--help"):
        assert program.main([word]) == 0
        shown = capsys.readouterr().out
        assert shown.startswith("usage: ")
        assert "examples:" in shown
        assert max(map(len, shown.splitlines())) <= 120
    for word in ("-V", "--version"):
        assert program.main([word, "/mnt"]) == 0
        assert "scoutfs 0." in capsys.readouterr().out


@pytest.mark.long
@pytest.mark.parametrize("program", ["mount.scoutfs", "umount.scoutfs", "fsck.scoutfs"])
def test_a_failure_to_print_the_help_is_reported_in_one_line(program):
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [Path(sys.executable).parent / program, "--help"],
            stdout=full,
            stderr=subprocess.PIPE,
            timeout=60,
            text=True,
        )
    assert done.returncode
    assert done.stderr == f"{program}: standard output: No space left on device\n"


@pytest.mark.long
@pytest.mark.parametrize(
    "words", [["mount.scoutfs", "/dev/d", "here"], ["umount.scoutfs", "here"], ["scoutfs", "stat", "here"]]
)
def test_a_relative_path_in_a_deleted_directory_is_reported_in_one_line(words, tmp_path):
    program, *operands = words
    gone = tmp_path / "gone"
    gone.mkdir()
    command = f"rmdir {gone} && exec {Path(sys.executable).parent / program} {' '.join(operands)}"
    done = subprocess.run(["sh", "-c", command], cwd=gone, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode in (1, ExitCode.FAILURE)
    assert "here: the working directory was deleted" in done.stderr
    assert "Traceback" not in done.stderr


def test_remount_without_a_mount(tmp_path, capsys):
    assert mount.main(["/dev/d", str(tmp_path), "-o", "remount,ro"]) == ExitCode.FAILURE
    assert "no ScoutFS volume is mounted here" in capsys.readouterr().err


def test_umount_arguments():
    # the arguments that umount(8) passes
    line = umount.parse_command_line(["/mnt", "-f", "-l", "-n", "-t", "fuse.scoutfs"])
    assert (line.targets, line.force, line.lazy) == (("/mnt",), True, True)
    line = umount.parse_command_line(["/mnt/a", "-rv", "/mnt/b", "/mnt/a"])
    assert line == umount.UmountCommandLine(("/mnt/a", "/mnt/b"), read_only=True, verbose=True)
    for words in ([], ["-x", "a"]):
        assert umount.main(words) == ExitCode.USAGE


@pytest.mark.parametrize(("failing", "status"), [("", 0), ("b", 64), ("ab", 32)])
def test_the_status_for_several_directories(monkeypatch: pytest.MonkeyPatch, capsys, failing: str, status: int):
    resumed = []

    def resume(target: str, line: umount.UmountCommandLine) -> None:
        resumed.append(target)
        if target in failing:
            raise ScoutfsError(f"{target}: no ScoutFS volume is mounted here")

    monkeypatch.setattr(umount, "_resume", resume)
    assert umount.main(["a", "b"]) == status
    assert sorted(resumed) == ["a", "b"]
    assert capsys.readouterr().err.count("no ScoutFS volume") == len(failing)


@pytest.mark.parametrize(("errors", "tries"), [([], 1), ([errno.EBUSY] * 3, 4), ([errno.EPERM], 1)])
def test_unmounting_retries_while_the_directory_is_busy(monkeypatch: pytest.MonkeyPatch, errors: list[int], tries: int):
    tried = []

    def detach(target: str) -> None:
        tried.append(target)
        if len(tried) <= len(errors):
            raise syscalls.AttachError("in use", errors[len(tried) - 1])

    monkeypatch.setattr(syscalls, "detach", detach)
    with pytest.raises(syscalls.AttachError) if tries == len(errors) else contextlib.nullcontext():
        umount.detach_with_retries("/mnt")
    assert tried == ["/mnt"] * tries


def test_unmounting_a_busy_directory_fails(monkeypatch: pytest.MonkeyPatch):
    tried = []

    def detach(target: str) -> None:
        tried.append(target)
        raise syscalls.AttachError("in use", errno.EBUSY)

    monkeypatch.setattr(syscalls, "detach", detach)
    monkeypatch.setattr(umount, "BUSY_TIMEOUT", 0.1)
    with pytest.raises(syscalls.AttachError):
        umount.detach_with_retries("/mnt")
    assert len(tried) > 1


@pytest.mark.long
@pytest.mark.parametrize("where", ["foreground", ""])
@pytest.mark.parametrize(
    ("binding", "text"),
    [
        (
            "raise ModuleNotFoundError('No module', name='pyfuse3')",
            "pyfuse3 is not installed: install ScoutFS again",
        ),
        ("raise ImportError('libfuse3.so.4: not found')", "libfuse3.so.4: not found: install libfuse3"),
    ],
)
def test_a_missing_fuse_binding_is_reported_in_one_line(tmp_path, binding, text, where):
    (tmp_path / "pyfuse3.py").write_text(binding)
    code = (
        f"import sys; from scoutfs.mount.commands import mount; sys.exit(mount.main(['-o', '{where}', '/dev/x', '/']))"
    )
    done = subprocess.run(
        [sys.executable, "-c", code],
        env={**os.environ, "PYTHONPATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, len(done.stderr.splitlines())) == (2, 1)
    assert done.stderr.startswith(f"mount.scoutfs: this installation cannot mount: {text}")
