"""Exclusions, commands with deadlines, and suites with external programs, which are replaced by scripts."""

import os
from pathlib import Path

import pytest

from tests.conformance import excluded, given, xfstests
from tests.conformance.excluded import Exclusion
from tests.conformance.running import Place, Unavailable
from tests.conformance.suites import SUITES
from tests.mounted.cluster import is_running, wait_until


@pytest.fixture
def place(tmp_path: Path) -> Place:
    for name in ("mounted", "reference", "logs"):
        (tmp_path / name).mkdir()
    exclusions = [Exclusion("suite", "open/02.t", "why"), Exclusion("suite", "generic/003", "why")]
    return Place("suite", tmp_path / "mounted", tmp_path / "reference", tmp_path / "logs", exclusions)


def script(path: Path, text: str) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/bash\n{text}\n")
    path.chmod(0o755)
    return path


def test_each_exclusion_has_a_suite_and_a_reason():
    found = excluded.exclusions()
    assert found
    assert {one.suite for one in found} <= {*SUITES, "given pjdfstest", "given fsx", "given fsstress", "xfstests"}
    assert all(len(one.reason) > 10 for one in found)


def test_exclusions_name_tests_or_patterns():
    table = (
        f"text\n\n{excluded.HEADING}\n|---|---|---|\n| one | `a b` | why |\n| one | a.*c | why not |\n\nmore | text\n"
    )
    exact, pattern = excluded.listed(table)
    assert exact == ("one", "a b", "why")
    assert [exact.fits("one", "a b"), exact.fits("two", "a b"), exact.fits("one", "a bc")] == [True, False, False]
    assert [pattern.fits("one", "a.\nbc"), pattern.fits("one", "abc")] == [True, False]
    for wrong in ("no table", table.replace("| why |", "|")):
        with pytest.raises(ValueError):
            excluded.listed(wrong)


def test_commands_succeed_fail_or_end_at_their_deadline(place: Place):
    assert place.run("good", "sh", "-c", "echo $WHAT; pwd", seconds=20, WHAT="this") is None
    assert (place.logs / "suite-good.log").read_text() == f"this\n{place.mounted}\n"
    assert "exit status 3: wrong (" in (place.run("bad", "sh", "-c", "echo wrong; exit 3", seconds=20) or "")
    hanging = "sleep 1000 & echo $! >pid; wait"
    assert "did not end within 1 s" in (place.run("hang", "sh", "-c", hanging, seconds=1) or "")
    pid = int((place.mounted / "pid").read_text())
    wait_until(lambda: not is_running(pid), "the end of what was started")


def test_running_a_user_supplied_pjdfstest(place: Place, tmp_path: Path):
    top = tmp_path / "pjdfstest"
    with pytest.raises(Unavailable, match="build it first"):
        given.pjdfstest(top)(place)
    script(top / "pjdfstest", "")
    script(top / "tests/chmod/00.t", "echo 1..3; echo ok 1; echo not ok 2 - what; echo not ok 3 '# TODO'; touch here")
    script(top / "tests/chmod/01.t", "echo 1..2; echo ok 1; exit 1")
    script(top / "tests/open/02.t", "exit 1")
    outcome = given.pjdfstest(top)(place)
    assert outcome.ran == 5
    assert outcome.failed.keys() == {"chmod/00.t:2", "chmod/01.t"}
    assert os.listdir(place.mounted) == ["here"]


def test_user_supplied_programs_get_their_options(place: Place, tmp_path: Path):
    top = tmp_path / "ltp"
    for name in ("fsx", "fsstress"):
        script(top / name, f'echo "$@" >>{tmp_path}/{name}')
    assert given.fsx(top / "fsx")(place).failed == given.fsstress(tmp_path)(place).failed == {}
    first, second = (tmp_path / "fsx").read_text().splitlines()
    assert first.startswith("-N 200000 -S ")
    assert "-R -W" in second
    assert f"-d {place.mounted} -p 4 " in (tmp_path / "fsstress").read_text()


@pytest.mark.long
def test_running_a_user_supplied_xfstests(place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    top, made = tmp_path / "xfstests", []
    monkeypatch.setattr(xfstests, "USERS", ("root",))
    monkeypatch.setattr(xfstests, "BIN", script(tmp_path / "bin/fsck.scoutfs", "[ ${1##*/} != v3.img ]").parent)
    script(
        top / "check",
        """. "$HOST_OPTIONS"; echo "$FSTYP$FUSE_SUBTYP ${TEST_DEV##*/} $*" >>said
for test; do
    printf "%s   " $test
    case $test in
        */001) echo " 3s";;
        */002) echo "[not run] needs reflink";;
        */004) echo "- output mismatch"; echo "    generic/004 differs";;
        */005) sleep 1000;;
        */006) echo " 2s ...  3s";;
    esac
done
echo "Ran: $*"; exit 1""",
    )

    def volume(number: int) -> Path:
        made.append(number)
        return tmp_path / f"v{len(made)}.img"

    suite = xfstests.xfstests(top, ["generic/quick", "generic/006"], 3, volume)
    with pytest.raises(Unavailable, match="build xfstests first"):
        suite(place)
    listing = top / "tests/generic/group.list"
    listing.parent.mkdir(parents=True)
    listing.write_text(
        "# comment\n001 auto quick\n002 quick\n003 quick\n004 rw quick\n005 quick\n006 rw\n007 # quick\n"
    )
    outcome = suite(place)
    assert outcome.failed.pop("generic/004").startswith("output mismatch")
    assert "did not end within 3 s" in outcome.failed.pop("generic/005")
    assert list(outcome.failed) == ["fsck of test after generic/006"]
    assert (outcome.ran, outcome.not_run) == (5, {"generic/002": "needs reflink"})
    assert outcome.seconds["generic/005"] >= 3
    assert (top / "said").read_text().splitlines() == [
        "fuse.scoutfs v1.img generic/001 generic/002 generic/004 generic/005 generic/006",  # 003 is excluded
        "fuse.scoutfs v3.img generic/006",
    ]


def test_xfstests_reports_missing_prerequisites(place: Place, tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    script(tmp_path / "check", "")
    listing = tmp_path / "tests/generic/group.list"
    listing.parent.mkdir(parents=True)
    listing.write_text("001 auto\n")
    monkeypatch.setattr(xfstests, "USERS", ("root", "no-such-user"))
    for name, text in (("generic/auto", "useradd -m no-such-user"), ("generic/002", "no test or group generic/002")):
        with pytest.raises(Unavailable, match=text):
            xfstests.xfstests(tmp_path, [name], 1, lambda number: tmp_path)(place)
