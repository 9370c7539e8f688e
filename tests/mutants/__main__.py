"""Remove each safety rule from a copy of the checkout, and check that its test passes before and fails afterwards."""

import argparse
import functools
import subprocess
import sys
import textwrap
import time

from tests.mutants.copies import copy_of_checkout, mutate, python_of
from tests.mutants.table import BadEdit, Mutant, read_table
from tests.mutants.verdicts import Result, Run, run_tests
from tests.shards import SHARD_HELP, WHOLE, parse_shard


def main() -> int:
    """Print a line for each selected rule; return 0 if all of them are guarded."""
    parser = argparse.ArgumentParser(prog="make mutants", description=__doc__)
    parser.add_argument("words", nargs="*", help="select the rows that have one of these in topic, rule, file or test")
    parser.add_argument("-v", "--verbose", action="store_true", help="also show how each test fails")
    parser.add_argument(
        "--search", type=float, metavar="MINUTES", help="instead of the test of a row, run `make search` for this long"
    )
    parser.add_argument("--shard", type=parse_shard, default=WHOLE, metavar="K/N", help=SHARD_HELP)
    arguments = parser.parse_args()
    mutants = [mutant for mutant in read_table() if _is_selected(mutant, arguments.words)]
    if not mutants:
        parser.error("no row of tests/mutants/rules.toml has one of these words")
    mutants = [mutant for mutant in mutants if arguments.shard.has(mutant.test)]
    noticed = 0
    for mutant in mutants:
        began = time.monotonic()
        problem, output = check(mutant) if arguments.search is None else search(mutant, arguments.search)
        noticed += not problem
        print(f"{'WRONG' if problem else 'noticed':7} {time.monotonic() - began:4.0f} s  {mutant}", flush=True)
        if problem or arguments.verbose:
            print(textwrap.indent(f"{problem}\n{output}".strip(), "    "), flush=True)
    print(f"{noticed} of {len(mutants)} removed rules were noticed")
    return 0 if noticed == len(mutants) else 1


def check(mutant: Mutant) -> tuple[str, str]:
    """Return why a rule is not guarded, empty if it is, and the output of the run that shows it."""
    before = _run_unchanged(mutant.test)
    if before.result is not Result.PASSED:
        return f"{mutant.test} {before.result.value} even with the rule", before.output
    with copy_of_checkout() as root:
        try:
            mutate(root, mutant)
        except BadEdit as error:
            return str(error), ""
        after = run_tests(root, [mutant.test])
    if after.result is not Result.FAILED:
        return f"{mutant.test} {after.result.value} without the rule, but must fail", after.output
    return "", after.output


def search(mutant: Mutant, minutes: float) -> tuple[str, str]:
    """Like `check`, but the random search has to find the fault, without a test that was written for it."""
    with copy_of_checkout() as root:
        try:
            mutate(root, mutant)
        except BadEdit as error:
            return str(error), ""
        command = [python_of(root), "-m", "tests.world", "--exit-first", f"--minutes={minutes}"]
        done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    if done.stderr:
        return "the search cannot run", done.stderr
    return ("" if done.returncode else "the search finds no fault"), done.stdout


@functools.cache
def _run_unchanged(test: str) -> Run:
    with copy_of_checkout() as root:
        return run_tests(root, [test])


def _is_selected(mutant: Mutant, words: list[str]) -> bool:
    return not words or any(word in f"{mutant} {mutant.file} {mutant.test}" for word in words)


if __name__ == "__main__":
    sys.exit(main())
