"""`fsx` passes on a correct filesystem, and detects errors."""

import os
from pathlib import Path

import pytest

from tests.conformance.fsx import ALL_WAYS, Difference, Exerciser

# after a write behind the end without the page cache, ext4 shows data that a mapping has stored there
WAYS = {way: flags for way, flags in ALL_WAYS.items() if way != "direct"}


def test_a_host_filesystem_passes(tmp_path: Path):
    Exerciser([tmp_path / "file"], 1, ways=WAYS).run(3000)


REAL_PWRITE = os.pwrite


def test_a_wrong_byte_ends_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    calls = []

    def pwrite(fd: int, data: bytes, offset: int) -> int:
        calls.append(offset)
        if len(calls) % 5 == 0:
            data = data[:-1] + bytes([data[-1] ^ 1])
        return REAL_PWRITE(fd, data, offset)

    monkeypatch.setattr(os, "pwrite", pwrite)
    with pytest.raises(Difference, match="bytes differ") as caught:
        Exerciser([tmp_path / "file"], 1, ways=WAYS).run(3000)
    assert "write(" in str(caught.value)


def test_a_wrong_size_ends_the_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "ftruncate", lambda fd, size: None)
    monkeypatch.setattr(os, "truncate", lambda path, size: None)
    with pytest.raises(Difference, match=r"size|were read|mapped are"):
        Exerciser([tmp_path / "file"], 1, ways=WAYS).run(3000)
