"""Check that several mounts show the same files, whichever way programs read and change them.

The files are made in new subdirectories, and stay there.  The exit status is 1 if any result was wrong.
"""

import argparse
import contextlib
import itertools
import math
import os
import random
import sys
import time
from collections import Counter
from fnmatch import fnmatch
from pathlib import Path

from tests.conformance.coherence.checker import SHORTEST_PAUSE, Checker, Report, Settings, Stopped
from tests.conformance.coherence.syscalls import has_io_uring
from tests.conformance.coherence.ways import CHANGES, READS, WAYS

MODES = {"sequential": Checker.run_sequentially, "concurrent": Checker.run_concurrently}
EXAMPLES = """\
examples:
  python -m tests.conformance.coherence /mnt/a /mnt/b /mnt/c --seconds 600 --longest-pause 12
  python -m tests.conformance.coherence /mnt/a /mnt/b --seed 7 --mode sequential --only read --only '*append' --trace

A way whose name begins with "old-" uses a descriptor or mapping that stays open between steps.  In the sequential
mode, the seed and the ways determine all steps up to the first finding.
"""


def main() -> int:
    """Run the command line program."""
    parser = _parser()
    args = parser.parse_args()
    for pattern in args.only + args.skip:
        if not _matching(WAYS, [pattern]):
            parser.error(f"no way is called {pattern}; --help lists them")
    if 0 != args.longest_pause < SHORTEST_PAUSE:
        parser.error(f"the longest pause is 0, or at least {SHORTEST_PAUSE}")
    if not has_io_uring():
        print("not run: io_uring, which this kernel does not allow")
        args.skip.append("*io-uring")
    if not args.root:
        args.skip.append("refused-umount")
    chosen = [way for ways in (READS, CHANGES) for way in _matching(ways, args.only) or ways]
    ways = [way for way in chosen if way not in _matching(WAYS, args.skip)]
    if not (READS.keys() & ways and CHANGES.keys() & ways):
        parser.error("at least one way to read and one way to change must remain")
    settings = Settings(args.seed, ways, args.longest_pause, args.timeout, print if args.trace else len, args.root)
    failed = False
    for mode in args.mode or MODES:
        report = _run(mode, args, settings)
        _print(mode, report, settings, args.show)
        failed |= bool(report.findings)
    return int(failed)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m tests.conformance.coherence",
        description=__doc__,
        epilog=f"{EXAMPLES}\nreads: {' '.join(READS)}\n\nchanges: {' '.join(CHANGES)}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    add = parser.add_argument
    add("directory", type=Path, nargs="+", help="the same directory through each mount")
    add("--root", action="store_true", help="they are mount points: change their attributes, and try to unmount them")
    add("--seed", type=int, default=random.randrange(1 << 32), help="default: a random one")
    add("--mode", choices=MODES, action="append", help="default: both")
    add("--seconds", type=float, help="time for each mode (default: 10, or no limit with --rounds)")
    add("--rounds", type=int, help="number of rounds of each mode; a round has changes and the reads that follow")
    add("--only", metavar="WAY", action="append", default=[], help="of the reads or changes, only this way or pattern")
    add("--skip", metavar="WAY", action="append", default=[], help="not this way or pattern")
    add("--longest-pause", metavar="SECONDS", type=float, default=0.1, help="0 for no pauses (default: 0.1)")
    add("--timeout", metavar="SECONDS", type=float, default=60, help="for one step (default: 60)")
    add("--show", metavar="N", type=int, default=2, help="findings to print for each way (default: 2)")
    add("--trace", action="store_true", help="print each step")
    return parser


def _matching(ways: dict, patterns: list[str]) -> list[str]:
    return [way for way in ways if any(fnmatch(way, pattern) for pattern in patterns)]


def _run(mode: str, args: argparse.Namespace, settings: Settings) -> Report:
    name, report = f"coherence-{mode}-{os.getpid()}", Report()
    end = time.monotonic() + (args.seconds or (math.inf if args.rounds else 10))
    rounds = itertools.count()
    directories = [directory.absolute() / name for directory in args.directory]
    with contextlib.closing(Checker(directories, settings, report)) as checker, contextlib.suppress(Stopped):
        MODES[mode](checker, lambda: time.monotonic() < end and next(rounds) != args.rounds)
    return report


def _print(mode: str, report: Report, settings: Settings, show: int) -> None:
    wrong: Counter[str] = Counter()
    for way, text in report.findings:
        wrong[way] += 1
        if wrong[way] <= show:
            print(f"{mode}, {text}")
    for way, count in sorted(wrong.items()):
        print(f"{mode}: {way}: {count} of {max(count, report.steps[way])} wrong")
    if unused := [way for way in settings.ways if not report.steps[way]]:
        print(f"{mode}: not reached: {' '.join(unused)}")
    print(f"{mode}: seed {settings.seed}, {report.steps.total()} steps, {wrong.total()} wrong", flush=True)


if __name__ == "__main__":
    sys.exit(main())
