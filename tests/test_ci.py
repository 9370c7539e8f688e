"""CI runs each tier of tests once, and with them every test that the guarantees cite or that guards a safety rule."""

import os
import re
import shlex
import subprocess
import sys
from collections.abc import Collection
from pathlib import Path

import pytest

from tests.mutants.table import read_table
from tests.tiers import Tier

ROOT = Path(__file__).parents[1]
SAMPLE = """
from pytest import mark
def test_plain(): pass
@mark.long
def test_long(): pass
@mark.long
@mark.smoke
def test_smoke(): pass
@mark.long
@mark.slow
def test_slow(): pass
@mark.only_soak
def test_soak(): pass
"""


def selections_of(*targets: str) -> list[str]:
    """Return, for each run of pytest by these targets of the Makefile, the arguments after the number of workers."""
    # Unlike --old-file, a variable also reaches a recursive make.
    plan = _output("make", "--dry-run", "ready=", *targets)
    commands = [shlex.split(line) for line in plan.splitlines() if line.startswith(".venv/bin/pytest")]
    return [shlex.join(words[words.index("-n") + 2 :]) for words in commands]


def not_run_by_ci(tests: Collection[str]) -> list[str]:
    """Return the pytest IDs, of files, functions or cases, of which no case is in any tier."""
    files = sorted({test.partition("::")[0] for test in tests})
    # pytest collects any file that is named, but finds only these by itself
    found = [file for file in files if Path(file).match("test_*.py")]
    selected = _output(sys.executable, "-m", "pytest", "--collect-only", "-q", *found)
    return [test for test in tests if not re.search(rf"^{re.escape(test)}($|::|\[)", selected, re.MULTILINE)]


def run_sample(directory: Path, *arguments: str) -> str:
    """Run SAMPLE with the configuration of this suite, and return the output."""
    sample = directory / "test_sample.py"
    sample.write_text(SAMPLE)
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", f"--rootdir={directory}", f"--basetemp={directory}/tmp"]
    return _output(sys.executable, "-m", "pytest", *options, "-rA", *arguments, str(sample))


def test_ci_and_make_test_all_run_each_tier_once() -> None:
    targets = " ".join(re.findall(r"^make (.*)", (ROOT / ".ci/run").read_text(), re.MULTILINE)).split()
    assert selections_of(*targets) == selections_of("test-all") == [f"--tier={tier}" for tier in Tier]


@pytest.mark.long
def test_each_test_is_in_one_tier_unless_only_the_soak_runs_it(tmp_path: Path) -> None:
    outputs = {tier.value: run_sample(tmp_path, f"--tier={tier}") for tier in Tier}
    passed = {tier: re.findall(r"PASSED .*::test_(\w+)", output) for tier, output in outputs.items()}
    assert passed == {"quick": ["plain", "smoke"], "long": ["long"], "slow": ["slow"]}
    assert not any("skipped" in output for output in outputs.values())


@pytest.mark.long
@pytest.mark.parametrize(("option", "counts"), [("-n2", "1 long and 1 slow"), ("-k not slow", "1 long")])
def test_the_quick_tier_ends_with_what_it_has_left_out(tmp_path: Path, option: str, counts: str) -> None:
    assert run_sample(tmp_path, "--tier=quick", option).splitlines()[-1].startswith(f"Left out: {counts} tests")


TERMINATED = """
import pathlib, signal, pytest
@pytest.fixture
def resource():
    yield
    signal.raise_signal(signal.SIGTERM)  # timeout(1) sends two
    pathlib.Path(__file__).with_name("cleaned").touch()
def test_it(resource): signal.raise_signal(signal.SIGTERM)
"""


def test_fixtures_clean_up_after_sigterm(tmp_path: Path) -> None:
    (sample := tmp_path / "test_sample.py").write_text(TERMINATED)
    options = ["-c", "pyproject.toml", "-p", "tests.conftest", f"--rootdir={tmp_path}", f"--basetemp={tmp_path}/tmp"]
    done = subprocess.run([sys.executable, "-m", "pytest", *options, sample], cwd=ROOT, check=False, timeout=100)
    assert done.returncode == pytest.ExitCode.INTERRUPTED
    assert (tmp_path / "cleaned").exists()


def test_hosted_ci_runs_the_same_script() -> None:
    assert "\n      - run: .ci/run\n" in (ROOT / ".github/workflows/ci.yml").read_text()


@pytest.mark.long
def test_ci_runs_every_test_that_the_guarantees_cite() -> None:
    cited = set(re.findall(r"tests/[\w/]+\.py(?:::\w+)?", (ROOT / "docs/guarantees.md").read_text()))
    assert len(cited) > 10
    assert not_run_by_ci(cited) == []


@pytest.mark.long
def test_ci_runs_the_test_of_every_safety_rule() -> None:
    assert not_run_by_ci({mutant.test for mutant in read_table()}) == []


def _output(*command: str) -> str:
    # without the variables of a `make test ARGS=...` or `make soak` that may have started this test
    env = {"PATH": os.environ["PATH"]}
    done = subprocess.run(command, cwd=ROOT, env=env, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
