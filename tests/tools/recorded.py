"""Recorded runs of the original's commands, to repeat them with ours."""

import json
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests.images import DIRECTORY

FSID = "0123456789abcdef"
UUID = "00112233-4455-6677-8899-aabbccddeeff"
TIME = "1754300000.123456"


def set_identity(monkeypatch) -> None:
    """Make mkfs create volumes with the identity of the recorded ones."""
    monkeypatch.setenv("SCOUTFS_MKFS_FSID", FSID)
    monkeypatch.setenv("SCOUTFS_MKFS_UUID", UUID)
    monkeypatch.setenv("SCOUTFS_MKFS_TIME", TIME)


def transcripts(command: str) -> list[Any]:
    """Return pytest parameters (number, entry) of the recorded runs of `command`."""
    import pytest

    entries = json.loads(in_iec_units((DIRECTORY / "cli.json").read_text()))
    return [
        pytest.param(number, entry, id=f"{number}-{' '.join(entry['args'][1:]) or 'nothing'}")
        for number, entry in enumerate(entries)
        if entry["args"][0] == command
    ]


def in_iec_units(recorded: str) -> str:
    """Respell the sizes in the original's output, and keep their figures: `1.50GB` becomes `1.5 GiB`."""
    recorded = re.sub(r"(\d+)KB (\w+ blocks:)  ", r"\1 KiB \2", recorded).replace("4KiB blocks", "blocks of 4 KiB")
    return re.sub(r"(\d+\.\d\d) ?([KMGT])B", lambda match: f"{float(match[1]):g} {match[2]}iB", recorded)


def without_our_warnings(stderr: str) -> str:
    """Remove the warnings and hints that the original does not print."""
    return "".join(line for line in stderr.splitlines(keepends=True) if not line.startswith(("warning: ", "hint: ")))


def run(main: Callable[[list[str]], int], entry: Any, capsys: Any) -> tuple[int, str, str]:
    """Run a recorded command in the current directory; return status, stdout and stderr."""
    capsys.readouterr()
    status = main(entry["args"][1:])
    out, err = capsys.readouterr()
    return status, out, without_our_warnings(err)


def assert_usage_error(command: str, result: tuple[int, str, str]) -> None:
    """Assert that a result of `run` is a usage error.  We keep the original's status, but not its wording."""
    status, out, err = result
    assert (status, out) == (64, "")
    assert re.fullmatch(f"scoutfs {command}: .+\nTry `scoutfs {command} --help' for more information.\n", err)


def sparse(path: Path | str, size: int) -> None:
    """Create a sparse file of `size` bytes."""
    with open(path, "wb") as file:
        file.truncate(size)
