"""The nemesis finds no violation, and its checks notice the violations that they are for."""

import itertools
import os
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.budget import SEED, budget, only_soak, soak
from tests.mounted.nemesis.__main__ import possible_kinds, run_in
from tests.mounted.nemesis.blame import GRACE, Excuses
from tests.mounted.nemesis.ledger import Ledger
from tests.mounted.nemesis.plan import LEADER, REJOINS, Fault, Kind, Round, rounds
from tests.mounted.nemesis.worker import BYSTANDERS, LOG, contents, record

SHORT = Round(1, (Fault(Kind.REBOOT, LEADER, 0.0, 0.0),), unfences=False)


@pytest.mark.slow
@pytest.mark.timeout(budget(300, 8 * 3600))
@soak
@pytest.mark.parametrize("has_intent_log", budget([True, False], [False]))
def test_a_cluster_survives_the_nemesis(tmp_path: Path, has_intent_log: bool):
    plan = budget([SHORT], rounds(SEED, possible_kinds(), rejoins=REJOINS))
    summary = run_in(tmp_path, SEED, plan, [], faults=budget(len(SHORT.faults), 500), has_intent_log=has_intent_log)
    print(summary)
    assert not summary.violations, f"{summary}\nlogs: {tmp_path}"
    assert summary.counts["fsck"]


@pytest.mark.timeout(8 * 3600)
@only_soak
def test_a_cluster_with_intent_logs_survives_the_nemesis(tmp_path: Path):
    faults = budget(30, 1000)
    # The plan is finite, so that the test fails in time if no log is ever replayed.
    plan = itertools.islice(rounds(SEED, possible_kinds(), rejoins=REJOINS), faults + 50)
    summary = run_in(tmp_path, SEED, plan, [], faults=faults, replays=1)
    print(summary)
    assert not summary.violations, f"{summary}\nlogs: {tmp_path}"
    assert summary.counts["fsck"]
    assert summary.counts["records"]
    assert summary.counts["replays"]


def test_a_round_depends_only_on_the_seed_and_its_number():
    plan = list(itertools.islice(rounds(5, list(Kind)), 200))
    assert next(rounds(5, list(Kind), first=77)) == plan[76] != next(rounds(6, list(Kind), first=77))
    assert {fault.kind for each in plan for fault in each.faults} == set(Kind)
    assert any(each.faults[1].start < each.faults[0].end for each in plan if len(each.faults) > 1)


def test_an_excuse_ends_shortly_after_its_cause():
    excuses = Excuses()
    excuses.begin(1, 10.0)
    excuses.begin(1, 15.0)
    excuses.end(1, 20.0)
    excuses.end(1, 90.0)
    assert [excuses.covers(1, time) for time in (9.9, 10.0, 20.0 + GRACE, 20.1 + GRACE)] == [False, True, True, False]
    assert not excuses.covers(0, 12.0)


JOURNAL = """\
1 written a/synced
2 written a/removed
3 removing a/removed
4 removed a/removed
5 appended 7
6 written a/unsynced
7 counted flock 1
"""
DAMAGE: dict[str, Callable[[Path], object]] = {
    "": lambda top: (top / "a/unsynced").write_bytes(contents("a/unsynced")[:-1]),
    "a/synced": lambda top: (top / "a/synced").unlink(),
    "a/synced was synced, but has only 0 bytes": lambda top: (top / "a/synced").write_bytes(b""),
    "a/removed is back": lambda top: (top / "a/removed").touch(),
    "a/unsynced has bytes": lambda top: (top / "a/unsynced").write_bytes(bytes(8)),
    f"{BYSTANDERS[3]} has bytes": lambda top: (top / BYSTANDERS[3]).write_bytes(contents(BYSTANDERS[4])),
    "flock has lost counts": lambda top: (top / "flock").write_text("0"),
    "sqlite is damaged": lambda top: os.truncate(top / "sqlite", 4096),
    "log lacks": lambda top: (top / LOG).write_bytes(record("0", 6)),
    "log has the record": lambda top: (top / LOG).write_bytes(record("0", 7) * 2),
    "log has bytes": lambda top: (top / LOG).write_bytes(record("0", 7) + bytes(32)),
}
"""Changes of a correct tree, by the begin of the finding; the first one is allowed."""


@pytest.mark.parametrize("finding", DAMAGE)
def test_the_ledger_finds_damage(tmp_path: Path, finding: str):
    ledger, top = Ledger(tmp_path / "journals"), tmp_path
    ledger.prepare(top)
    journal = ledger.new_journal(0)
    journal.path.write_text(JOURNAL)
    assert list(ledger.update(journal)) == []
    (top / "a/synced").write_bytes(contents("a/synced"))
    (top / LOG).write_bytes(record("0", 7))
    (top / "flock").write_text("1")
    DAMAGE[finding](top)
    missing, wrong = ledger.compare(top, everything=True)
    assert [text[: len(finding)] for text in missing + wrong] == ([finding] if finding else [])
