"""`coherence` passes on a correct filesystem, and reports wrong results, signals and calls that do not return."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.conformance.coherence.model import judge, judge_listing
from tests.conformance.coherence.ways import PAGE, SCRATCH, Kind, Request
from tests.conformance.posix import PROJECT


def run(directory: Path, *arguments: str, fault: str = "") -> subprocess.CompletedProcess[str]:
    """Run the checker on one directory under two names, after the statement `fault`."""
    program = (
        f"import ctypes, os, signal, sys\n{fault}\nfrom {__package__}.coherence.__main__ import main\nsys.exit(main())"
    )
    words = [str(directory), str(directory), "--seed", "1", "--longest-pause", "0", *arguments]
    return subprocess.run(
        [sys.executable, "-c", program, *words], cwd=PROJECT, capture_output=True, text=True, timeout=100
    )


# Within one page cache, Linux does not order direct I/O and concurrent accesses to cached pages.
@pytest.mark.long
@pytest.mark.parametrize("arguments", ["--mode sequential", "--mode concurrent --skip *direct*"])
def test_a_host_filesystem_passes(tmp_path: Path, arguments: str):
    done = run(tmp_path, "--rounds", "100", *arguments.split())
    assert (done.returncode, done.stderr) == (0, ""), done.stdout
    assert "sequential: not reached" not in done.stdout


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "way", "message"),
    [
        ("real = os.readv; os.readv = lambda *given: real(*given) + 1", "readv", "the number of bytes is"),
        ("os.ftruncate = lambda fd, size: None", "stat", "the size is"),
        ("os.chmod = lambda path, mode: None", "directory-stat", "st_mode is"),
        ("ctypes.string_at = lambda *given: signal.raise_signal(signal.SIGBUS)", "shared-mapping", "ended with SIGBUS"),
        ("os.sendfile = lambda *given: signal.pause()", "sendfile", "no result within 3 s"),
    ],
    ids=["length", "size", "mode", "signal", "hang"],
)
def test_a_fault_is_reported_with_seed_and_step(tmp_path: Path, fault: str, way: str, message: str):
    done = run(tmp_path, "--mode", "sequential", "--rounds", "30", "--timeout", "3", "--only", way, fault=fault)
    assert (done.returncode, done.stderr) == (1, "")
    assert done.stdout.startswith("sequential, seed 1, step ")
    assert message in done.stdout
    assert f"sequential: {way}: " in done.stdout


@pytest.mark.parametrize(
    ("states", "result", "is_right"),
    [
        ([b"abc"], b"abc", True),
        ([b"abc"], b"abc".ljust(PAGE, b"\0"), False),
        ([b"abc"], b"ab", False),
        ([b"abc"], b"abd", False),
        ([None], b"", False),
        ([b"abc", b"xyz"], b"ayz", True),
        ([b"abc", b"xyz"], b"a\0z", False),
        ([b"abc", b"abcde"], b"abcd", True),
        ([b"abc", b"abcde"], b"abc\0\0", False),
        ([b"abc", b"a"], b"a\0\0", True),
        ([b"abc", b"a"], b"\0", False),
    ],
)
def test_a_read_must_match_a_possible_state_of_the_file(states: list[bytes | None], result: bytes, is_right: bool):
    assert (judge(Kind.BYTES, Request("read", "file", length=PAGE), result, states) is None) == is_right


@pytest.mark.parametrize(
    ("listed", "is_right"),
    [("stays", True), ("stays new", True), ("new", False), ("stays stays", False), ("stays gone", False)],
)
def test_a_listing_must_match_possible_states_of_the_names(listed: str, is_right: bool):
    states = {"stays": [b""], "gone": [None], "new": [None, b""]}
    assert (judge_listing([SCRATCH, *listed.split()], states) is None) == is_right
