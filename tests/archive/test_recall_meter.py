"""The counts of recalled bytes: their window, their bounds, and when they are written."""

import json
from collections import Counter
from pathlib import Path
from unittest import mock

import pytest

from scoutfs.api import ScoutfsError
from scoutfs.archive.jobs import recall_meter
from scoutfs.archive.jobs.recall_meter import Recalled, RecallMeter, extended, last_hour

NOON = 1_800_000_000


def by_cat(size: int) -> Recalled:
    return Recalled(size, Counter({"7": size}), Counter(cat=size))


@pytest.fixture
def volume(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> mock.Mock:
    monkeypatch.setattr(recall_meter, "run_directory", lambda: tmp_path)
    monkeypatch.setattr(recall_meter, "NOTE_INTERVAL", 1000)
    (tmp_path / ".scoutfs").mkdir()
    (tmp_path / ".scoutfs/rid").write_text("1\n")
    notes = {"recalled.2": extended({}, by_cat(1), NOON - 4000), "recalled.3": extended({}, by_cat(1), NOON)}
    return mock.Mock(root=tmp_path, fileno=lambda: 1, notes=lambda start: notes, clock=mock.Mock(now=lambda: NOON))


def test_the_recalls_of_all_nodes_count_for_an_hour():
    notes = [extended(extended({}, by_cat(1), NOON), by_cat(2), NOON + 299), extended({}, by_cat(4), NOON + 300)]
    found = [last_hour(notes, NOON + later) for later in (-86400, 0, 3899, 3900, 4200)]
    assert found == [Recalled(), by_cat(7), by_cat(7), by_cat(4), Recalled()]


def test_a_note_fits_a_request_whatever_users_and_clocks_do():
    note = {}
    for step in [*range(30), *range(30, 0, -1)]:
        users = Counter({str(2**32 - 1 - 50 * step - it): 10**12 for it in range(50)})
        programs = Counter({8 * chr(256 + 50 * step + it): 10**12 for it in range(50)})
        note = extended(note, Recalled(50 * 10**12, users, programs), NOON + 300 * step)
        assert len(json.dumps(note)) < 14 << 10
        assert len(last_hour([note], NOON + 300 * step).programs) == 10


def test_a_meter_writes_rarely_and_only_after_a_recall(volume: mock.Mock):
    meter = RecallMeter(volume)
    meter.publish()
    assert not volume.mock_calls
    for _ in range(3):
        meter.count(1)
        meter.publish_if_due()
    volume.set_note.assert_called_once()
    volume.remove_note.assert_called_once_with("recalled.2")


def test_counts_outlast_a_failed_note_and_a_flood_of_names(volume: mock.Mock):
    volume.set_note.side_effect = [ScoutfsError("full"), None]
    meter = RecallMeter(volume)
    meter.count(9, 7, "cat")
    meter.publish()
    for number in range(3000):
        meter.count(1, 8, str(number))
    meter.publish()
    found = last_hour([volume.set_note.call_args.kwargs], NOON)
    assert (found.total, found.users, found.programs["cat"]) == (3009, {"8": 3000, "7": 9}, 9)
