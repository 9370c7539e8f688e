"""The table fits the sources, and the runner counts only a real failure as noticed."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.mutants.copies import copy_of_checkout, mutate
from tests.mutants.table import ROOT, Mutant, read_table
from tests.mutants.verdicts import Result, run_tests

SAMPLES = {
    "def test(): pass": Result.PASSED,
    "def test(): assert False": Result.FAILED,
    "def test(): pytest.skip()": Result.SKIPPED,
    "@pytest.mark.timeout(0.1)\ndef test(): threading.Event().wait()": Result.HUNG,
    "@pytest.mark.timeout(0.1)\nasync def test(): await trio.sleep_forever()": Result.HUNG,
    "def test(): misspelled": Result.BROKEN,
    "def test(no_such_fixture): pass": Result.BROKEN,
    "import no_such_module": Result.BROKEN,
}


@pytest.fixture(scope="module")
def copy() -> Iterator[Path]:
    with copy_of_checkout() as root:
        yield root


@pytest.mark.parametrize("mutant", read_table(), ids=str)
def test_each_edit_fits_its_source(mutant: Mutant) -> None:
    assert mutant.new != mutant.old
    edited = mutant.edited(ROOT)
    if mutant.file.endswith(".py"):
        compile(edited, mutant.file, "exec")


@pytest.mark.slow
@pytest.mark.parametrize(("source", "result"), SAMPLES.items(), ids=range(len(SAMPLES)))
def test_the_result_of_a_run(copy: Path, tmp_path: Path, source: str, result: Result) -> None:
    sample = copy / f"{tmp_path.name}.py"
    sample.write_text(f"import pytest, threading, trio\n{source}\n")
    assert run_tests(copy, [sample.name]).result is result


def test_a_mutation_affects_the_commands_but_not_the_checkout(copy: Path) -> None:
    mutant = Mutant("", "", "scoutfs/launch.py", 'return start("scoutfs.cli")', "return 42", "")
    mutate(copy, mutant)
    assert subprocess.run([copy / ".venv/bin/scoutfs"], cwd="/", env={}, timeout=60, check=False).returncode == 42
    assert mutant.old in (ROOT / mutant.file).read_text()
