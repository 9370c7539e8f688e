"""The release checks, with shell commands in place of the suites."""

import argparse
import itertools
import os
import subprocess
from dataclasses import replace
from pathlib import Path

import pytest
import trio.testing

from tests.conformance.__main__ import report
from tests.conformance.running import Outcome
from tests.release import runner, tallies
from tests.release.__main__ import main
from tests.release.checks import CHECKS, ReleaseCheck
from tests.release.records import Revision, due_steps, with_table
from tests.release.runner import DOCUMENT, RECORDS, CannotCheck, ReleaseRun, read_records
from tests.shards import Shard, parse_shard
from tests.test_ci import ROOT, run_sample

PAGE = "<!-- release-checks -->\n<!-- /release-checks -->\n\n| failed | cause |\n|---|---|\n| a, known | why |\n"
PASS, FAIL = "echo 'passed: one'", "echo 'FAILED: two, 1 s'; exit 1"


class Checkout:
    """A repository with the files that the release checks need."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._git("init")
        self.write(".gitignore", "build")
        self.write(DOCUMENT, PAGE)
        self.write("pyproject.toml", "project.version = '1'")
        self.first = self.commit(RECORDS, "[]")

    def write(self, path: str, text: str) -> None:
        (self.root / path).parent.mkdir(parents=True, exist_ok=True)
        (self.root / path).write_text(text)

    def commit(self, path: str, text: str = "") -> str:
        self.write(path, text)
        self._git("add", "--all")
        self._git("-c", "user.name=A", "-c", "user.email=a@example.org", "commit", "-m", path)
        return self._git("rev-parse", "HEAD")[:8]

    def run(self, check: ReleaseCheck, *options: str) -> tuple[int, str]:
        """Return the exit status, and the numbers of the steps that have started."""
        self.write("build/started", "")
        return main(self.root, [check], ["--busy", *options]), (self.root / "build/started").read_text()

    def row(self) -> tuple[str, str]:
        """Return the result and the commits in the table."""
        page = (self.root / DOCUMENT).read_text()
        result = page.partition("| Sample | ")[2].partition(" |")[0]
        commits = page.partition(" at commit `")[2].partition("` (")[0]
        return result.replace(", beside other load", ""), commits

    def _git(self, *arguments: str) -> str:
        return subprocess.check_output(["git", *arguments], cwd=self.root, text=True, env={"PATH": os.environ["PATH"]})


@pytest.fixture
def checkout(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch) -> Checkout:
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path_factory.mktemp("steps")))
    return Checkout(tmp_path)


def sample(*commands: str) -> ReleaseCheck:
    steps = [f"echo -n {number} >>build/started; {command}" for number, command in enumerate(commands)]
    return ReleaseCheck("sample", "Sample", steps, tallies.of_apps)


def once(command: str) -> str:
    """Return a step that runs a command the first time, and passes afterwards."""
    return f"if mkdir build/once; then {command}; fi; {PASS}"


@pytest.mark.parametrize("name", ["INT", "TERM"])
def test_an_interrupted_run_cleans_up_and_resumes(checkout: Checkout, name: str) -> None:
    check = sample(PASS, once(f"trap 'touch build/clean; exit 1' INT; kill -{name} $PPID; while :; do :; done"), PASS)
    assert checkout.run(check) == (2, "01")
    assert (checkout.root / "build/clean").exists()
    assert checkout.row() == ("incomplete, 1 of 3 steps: 1 passed, 0 failed", checkout.first)
    assert checkout.run(check, "--list") == checkout.run(check, "--minutes=0") == (1, "")
    assert checkout.run(check) == (0, "12")
    assert checkout.run(check) == (0, "")
    assert checkout.row() == ("3 passed, 0 failed", checkout.first)


def test_a_failed_step_is_repeated_only_after_a_change(checkout: Checkout, capsys: pytest.CaptureFixture[str]) -> None:
    check = sample(PASS, once(FAIL))
    assert checkout.run(check) == (1, "01")
    checkout.commit(DOCUMENT, PAGE + "\n")
    assert checkout.run(check) == (1, "")
    assert checkout.row() == ("1 passed, 1 failed; failures: `two`", checkout.first)
    second = checkout.commit("tests/test_two.py")
    assert checkout.run(check) == (0, "1")
    assert checkout.row() == ("2 passed, 0 failed", "`, `".join(sorted([checkout.first, second])))
    assert "passed only when repeated: two;" in capsys.readouterr().out


def test_results_for_different_versions_are_not_added_up(checkout: Checkout) -> None:
    check = sample(PASS, f"! grep -q 2 pyproject.toml || touch uncommitted; {PASS}")
    assert checkout.run(check) == (0, "01")
    second = checkout.commit("pyproject.toml", "project.version = '2'")
    assert checkout.run(check, "--list") == (1, "")
    assert checkout.run(check) == (2, "01")
    assert checkout.row() == ("incomplete, 1 of 2 steps: 1 passed, 0 failed", second)
    assert checkout.run(check) == (2, "")


def test_a_mend_repeats_only_the_checks_that_are_named(checkout: Checkout) -> None:
    check, other = sample(PASS, PASS), replace(sample(PASS), name="other", title="Other")
    assert main(checkout.root, [check, other], ["--busy"]) == 0
    second = checkout.commit("mount/mended.py")
    assert checkout.run(check) == (0, "")
    assert checkout.run(check, "--again", "sample") == (0, "01")
    assert {(record.check, record.commit) for record in read_records(checkout.root)} == {
        ("other", checkout.first),
        ("sample", second),
    }


def test_asking_again_does_not_repeat_a_failure(checkout: Checkout) -> None:
    check = sample(PASS, once(FAIL))
    assert checkout.run(check) == (1, "01")
    assert checkout.run(check, "--again", "sample") == (1, "0")


@pytest.mark.parametrize("command", ["true", "exit 3", f"{PASS}; exit 3", "echo 'FAILED: two'"])
def test_a_broken_suite_does_not_pass(checkout: Checkout, command: str) -> None:
    assert checkout.run(sample(command)) == (1, "0")
    assert "1 failed; failures: " in checkout.row()[0]


def test_a_hung_step_fails(checkout: Checkout, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runner, "CLEANUP_TIMEOUT", 0.05)
    assert checkout.run(replace(sample("trap '' INT; sleep 600"), timeout=0.05))[0] == 1
    assert checkout.row()[0].endswith(" hung`")


def test_a_failed_preparation_leaves_the_check_due(checkout: Checkout) -> None:
    check = replace(sample(PASS), preparation=once("exit 1"))
    assert checkout.run(check) == (1, "")
    assert checkout.row() == ("not run", "")
    assert checkout.run(check) == (0, "0")


def test_an_explained_failure_is_counted_and_accepted(checkout: Checkout) -> None:
    known = f"{PASS}; echo 'FAILED: known, 1 s'"
    assert checkout.run(sample(f"{known}; exit 1")) == (0, "0")
    assert checkout.row()[0] == "1 passed, 1 failed"
    assert checkout.run(sample(f"{known}; kill -KILL $$")) == (1, "0")


def test_a_new_version_outdates_the_results(checkout: Checkout) -> None:
    check, other = sample(PASS), replace(sample(PASS), name="other", title="Other")
    assert checkout.run(check) == (0, "0")
    checkout.write("pyproject.toml", "")
    assert checkout.run(check) == (2, "")
    second = checkout.commit("pyproject.toml", "project.version = '2'")
    assert main(checkout.root, [check, other], ["--busy", "other"]) == 0
    assert checkout.row() == ("outdated: 1 passed, 0 failed", "`, `".join(sorted([checkout.first, second])))


def test_parallel_steps_run_once_each(checkout: Checkout) -> None:
    status, started = checkout.run(replace(sample(*[PASS] * 5), is_parallel=True))
    assert (status, sorted(started)) == (0, list("01234"))
    assert checkout.row()[0] == "5 passed, 0 failed"


def test_rounds_go_on_until_the_minimum_time(checkout: Checkout) -> None:
    check = sample(*[f"{PASS} {{round}}"] * 2)
    checkout.run(check)
    records = [record._replace(seconds=50) for record in read_records(checkout.root)]
    now = Revision(records[0].commit, records[0].version, records[0].sources)
    assert due_steps(replace(check, min_seconds=100), records, now, (), is_idle=False) == []
    assert due_steps(replace(check, min_seconds=101), records, now, (), is_idle=False) == [*sample(f"{PASS} 2").steps]


def test_a_release_needs_an_idle_machine(checkout: Checkout, monkeypatch: pytest.MonkeyPatch) -> None:
    check = sample(PASS)
    assert checkout.run(check) == (0, "0")
    assert "beside other load" in (checkout.root / DOCUMENT).read_text()
    monkeypatch.setattr(runner, "_busy_seconds", itertools.count().__next__)
    run = ReleaseRun(checkout.root, [check], is_idle=True)
    assert not run.report(check)
    with pytest.raises(CannotCheck, match="not idle"):
        trio.run(run.run, check, clock=trio.testing.MockClock(autojump_threshold=0))


def test_the_table_matches_the_results() -> None:
    document = (ROOT / DOCUMENT).read_text()
    assert with_table(document, CHECKS, read_records(ROOT)) == document


def test_each_test_is_in_one_shard() -> None:
    assert {sum(Shard(number, 7).has(str(name)) for number in range(1, 8)) for name in range(100)} == {1}
    for text in ("0/2", "3/2", "1", "1/0"):
        with pytest.raises(argparse.ArgumentTypeError):
            parse_shard(text)


@pytest.mark.long
def test_the_shards_of_pytest_add_up(tmp_path: Path) -> None:
    assert sum(tallies.of_pytest(run_sample(tmp_path, f"--shard={number}/2")).passed for number in (1, 2)) == 4


def test_failures_of_pytest_are_named() -> None:
    output = """\
ERROR    scoutfs: a captured log line
=========================== short test summary info ============================
SKIPPED [2] tests/test_a.py:5: needs root
ERROR tests/test_a.py::test_b[x y] - OSError: no - way
FAILED tests/test_a.py::test_c
== 1 failed, 12 passed, 2 skipped, 40 deselected, 1 error in 75.10s (0:01:15) ==
"""
    assert tallies.of_pytest(output) == (12, 2, ["tests/test_a.py::test_b[x y]", "tests/test_a.py::test_c"])


def test_the_report_of_a_conformance_suite_is_understood(capsys: pytest.CaptureFixture[str]) -> None:
    report("xfstests", Outcome(5, {"generic/001": "mismatch: see"}, {"generic/002": "no reflinks"}), 1)
    assert tallies.of_conformance(capsys.readouterr().out) == (4, 1, ["generic/001"])
