"""Search for broken guarantees in simulated clusters.

python -m tests.world --minutes 60     # search with new seeds
python -m tests.world --seed 17        # replay one seed, and show its history
"""

import argparse
import itertools
import os
import sys
import time
from collections import Counter

from tests.world.search_kinds import has_intent_log, has_lasting_fault, search
from tests.world.world import HISTORY_LINES, simulate


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.world", description=__doc__.partition("\n")[0])
    parser.add_argument("--seed", type=int, default=1, help="the first seed (default: 1)")
    parser.add_argument("--minutes", type=float, default=0.0, help="go on with further seeds for this long")
    parser.add_argument("--lines", type=int, default=HISTORY_LINES, help="number of lines of a history to show")
    parser.add_argument(
        "--intent-log", action=argparse.BooleanOptionalAction, help="run only the seeds with, or without, intent logs"
    )
    parser.add_argument(
        "--lasting", action=argparse.BooleanOptionalAction, help="the same for faults that last forever"
    )
    parser.add_argument("-x", "--exit-first", action="store_true", help="stop at the first seed that fails")
    arguments = parser.parse_args()
    if os.environ.get("PYTHONHASHSEED") != "0":
        # The order of sets of strings is part of a run.
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    started = time.monotonic()
    injected = Counter[str]()
    failed = []
    seconds = 0.0
    for seed in itertools.count(arguments.seed):
        if arguments.intent_log not in (None, has_intent_log(seed)):
            continue
        if arguments.lasting not in (None, has_lasting_fault(seed)):
            continue
        run = simulate(search, seed)
        injected.update(run.value or {})
        seconds += run.seconds
        if run.failure:
            failed.append(seed)
        if run.failure or not arguments.minutes:
            print(run.report(arguments.lines), flush=True)
        minutes = (time.monotonic() - started) / 60
        if minutes >= arguments.minutes or (failed and arguments.exit_first):
            break
    faults = sum(count for name, count in injected.items() if name.startswith("fault_"))
    print(f"seeds {arguments.seed} to {seed}: {seconds / 3600:.2f} simulated hours in {minutes:.1f} minutes")
    print(f"{faults} faults ({faults / minutes:.0f} a minute), {injected.total() - faults} commands; failed: {failed}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
