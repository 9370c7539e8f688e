"""The data of unanswered writes: how much stays in memory, and that the rest comes back unchanged."""

import errno
import os
import random
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from scoutfs.mount.fuse import spool as module
from scoutfs.mount.fuse.protocol import Request
from scoutfs.mount.fuse.spool import Spool, Spooled

PAGE = 4096
FLOOD, OTHER = Request(uid=1000), Request(uid=1001)


@pytest.fixture(autouse=True)
def small_limits(monkeypatch) -> None:
    monkeypatch.setattr(module, "BUDGET", 2 * PAGE)
    monkeypatch.setattr(module, "RESERVE", PAGE)
    monkeypatch.setattr(module, "SEGMENT", 2 * PAGE)
    monkeypatch.setattr(module, "usable_memory", lambda: 4 * PAGE * module.FALLBACK_DIVISOR)


@pytest.fixture
def full(tmp_path: Path) -> Spool:
    """Return a spool whose budget `FLOOD` has used up."""
    spool = Spool(tmp_path, lambda *line: None, mock.Mock())
    spool.admit(FLOOD, bytes(2 * PAGE))
    return spool


def open_files(directory: Path) -> list[Path]:
    return [link for link in Path("/proc/self/fd").iterdir() if link.resolve().parent == directory]


@pytest.mark.parametrize("collides", [False, True], ids=["real checksums", "equal checksums"])
def test_data_comes_back_unchanged_and_memory_stays_within_the_budget(tmp_path: Path, monkeypatch, collides: bool):
    if collides:
        monkeypatch.setattr(module, "checksum", lambda data: 0)
    spool = Spool(tmp_path, lambda *line: pytest.fail(str(line)), mock.Mock())
    chance = random.Random(0)
    pending = []
    for step in range(3000):
        if step < 2500 and chance.random() < 0.52:
            data = bytes([chance.randrange(2)]) * chance.choice([1000, PAGE])
            pending.append((data, spool.admit(FLOOD, data)))
        elif pending:
            data, kept = pending.pop(chance.choice([-1, chance.randrange(len(pending))]))
            assert bytes(kept) == data
            spool.release(FLOOD, kept)
        assert sum(len(kept) for data, kept in pending if kept is data) <= 2 * PAGE
    assert (pending, open_files(tmp_path)) == ([], [])
    assert spool.admit(FLOOD, bytes(2 * PAGE)) == bytes(2 * PAGE)


def test_another_user_has_memory_when_the_budget_is_used_up(full: Spool):
    assert full.admit(OTHER, b"note") == b"note"


@pytest.mark.parametrize(("memory", "is_returned"), [(256 << 20, True), (1 << 30, False)])
def test_freed_memory_is_returned_only_if_it_is_scarce(tmp_path: Path, monkeypatch, memory: int, is_returned: bool):
    monkeypatch.setattr(module, "usable_memory", lambda: memory)
    spool = Spool(tmp_path, lambda *line: None, trim := mock.Mock())
    spool.release(FLOOD, spool.admit(FLOOD, bytes(2 * PAGE)))
    assert trim.called == is_returned


def test_a_repeated_buffer_is_stored_once(full: Spool, tmp_path: Path):
    pending = [full.admit(FLOOD, b"x" * PAGE) for _ in range(10)]
    assert [file.stat().st_size for file in open_files(tmp_path)] == [PAGE]
    for kept in pending:
        full.release(FLOOD, kept)


def test_damaged_data_is_an_error(full: Spool, tmp_path: Path):
    kept = full.admit(FLOOD, b"x" * PAGE)
    open_files(tmp_path)[0].write_bytes(bytes(PAGE))
    with pytest.raises(OSError, match=os.strerror(errno.EIO)):
        bytes(kept)
    full.release(FLOOD, kept)


def test_the_file_leaves_half_of_the_free_space(full: Spool, tmp_path: Path, monkeypatch):
    monkeypatch.setattr(
        os, "fstatvfs", lambda fd: SimpleNamespace(f_frsize=1, f_bavail=38 * PAGE - os.fstat(fd).st_size)
    )
    pending = [full.admit(FLOOD, bytes([number]) * PAGE) for number in range(40)]
    assert open_files(tmp_path)[0].stat().st_size == 20 * PAGE
    for kept in pending:
        full.release(FLOOD, kept)


def test_without_a_file_only_the_flood_fails_and_never_a_write_back(tmp_path: Path):
    lines = []
    spool = Spool(tmp_path / "missing", lambda level, text: lines.append(text), mock.Mock())
    pending = [spool.admit(FLOOD, bytes(PAGE)) for _ in range(5)]
    assert [isinstance(kept, Spooled) for kept in pending] == [False] * 4 + [True]
    with pytest.raises(OSError, match=os.strerror(errno.ENOMEM)):
        bytes(pending[-1])
    for request in (OTHER, SimpleNamespace(uid=FLOOD.uid, pages=True)):
        assert spool.admit(request, bytes(2 * PAGE)) == bytes(2 * PAGE)
    assert len(lines) == 1
