"""Tests of `scoutfs counters` with the recorded control directory of a kernel mount."""

import json
from pathlib import Path

import pytest

from scoutfs.tools import counters
from tests.tools.control_directories import LEADER, recreate


@pytest.fixture
def control(tmp_path: Path) -> str:
    return str(recreate(LEADER, tmp_path / "c"))


@pytest.fixture
def names(control: str) -> list[str]:
    """All counters of the kernel module, including those that our nodes do not keep."""
    found = [path.name for path in Path(control, "counters").iterdir()]
    assert len(found) == 202
    return found


def test_one_counter_per_line(control, names, capsys):
    assert counters.main([control]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert sorted(names) == [line.split()[0] for line in lines]
    assert len({len(line) for line in lines}) == 1, "the values are aligned"
    assert {name: int(value) for name, value in map(str.split, lines)} == {
        name: int(Path(control, "counters", name).read_text()) for name in names
    }


def test_json(control, names, capsys):
    assert counters.main(["--json", "--nonzero", control]) == 0
    found = json.loads(capsys.readouterr().out)
    assert 0 < len(found) < len(names)
    assert all(found.values())


def test_a_table_fills_the_terminal(control, names, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "160")
    assert counters.main(["-t", control]) == 0
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) < len(names) / 2
    assert max(map(len, lines)) <= 160


def test_columns_are_read_downwards():
    found = {"a": 1, "bb": 22, "c": 3}
    assert counters.columns(found, 0) == ["a   1", "bb 22", "c   3"]
    assert counters.columns(found, 11) == ["a   1", "bb 22", "c   3"]
    assert counters.columns(found, 12) == ["a   1  c   3", "bb 22"]
    assert counters.columns({}, 80) == []


def test_another_directory(tmp_path, capsys):
    assert counters.main([str(tmp_path)]) == 1
    assert f"{tmp_path}: no ScoutFS volume is mounted here" in capsys.readouterr().err
