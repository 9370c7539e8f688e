"""`visibility` passes on a correct filesystem, and detects errors."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.conformance.posix import PROJECT


def run(*arguments: object) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.conformance.visibility", *map(str, arguments)]
    return subprocess.run(command, cwd=PROJECT, capture_output=True, text=True, timeout=100)


@pytest.mark.long
def test_changes_are_visible_on_a_host_filesystem(tmp_path: Path):
    done = run("--seconds", 0.3, tmp_path)
    assert (done.returncode, done.stderr) == (0, "")


def test_invisible_changes_are_reported(tmp_path: Path):
    """The two directories are different ones."""
    for name in "ab":
        (tmp_path / name).mkdir()
    done = run("--seconds", 1, "--kind", "Longer", tmp_path / "a", tmp_path / "b")
    assert done.returncode == 1
    assert "Longer: " in done.stderr
