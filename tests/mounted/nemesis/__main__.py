"""Run the nemesis on separate hosts (root); print its timeline, and a summary as a Markdown table."""

import argparse
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Sequence
from pathlib import Path
from typing import TextIO

from scoutfs.tools.cluster.storage import can_hang
from tests.mounted.hosts import Hosts, hosts_in
from tests.mounted.nemesis.load import Files, Load
from tests.mounted.nemesis.plan import HOSTS, MEMBERS, REJOINS, Kind, Round, rounds
from tests.mounted.nemesis.run import OPTIONS, Nemesis, Summary

_EPILOG = """\
The run ends when it has reached both --faults and --seconds.  After a violation the exit status is 1, and the directory
keeps the timeline, the logs of the hosts and the images.  The seed determines the faults, but not the timing.

examples:
  python -m tests.mounted.nemesis --seed 7 --faults 1000 --seconds 10800
  python -m tests.mounted.nemesis --seed 7 --round 212         only that round
  python -m tests.mounted.nemesis --kinds reboot,cut --faults 20
  python -m tests.mounted.nemesis --no-intent-log --faults 20
"""


def main() -> int:
    """Run the command and return its exit status."""
    parser = argparse.ArgumentParser(
        prog="python -m tests.mounted.nemesis",
        description=__doc__,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--seed", type=int, default=1, help="seed of the faults (1)")
    parser.add_argument("--faults", type=int, default=1, metavar="N", help="least number of faults (1)")
    parser.add_argument("--seconds", type=float, default=0, metavar="S", help="least duration (0)")
    parser.add_argument("--round", type=int, default=1, metavar="N", help="number of the first round (1)")
    parser.add_argument("--kinds", type=_kinds, default=possible_kinds(), help=f"some of {','.join(Kind)}")
    text = f"share of the rounds with a second fault at a step of rejoining ({REJOINS})"
    parser.add_argument("--rejoins", type=float, default=REJOINS, metavar="SHARE", help=text)
    parser.add_argument(
        "--no-intent-log", dest="intent_log", action="store_false", help="use a volume without intent logs"
    )
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    directory = Path(tempfile.mkdtemp(prefix="scoutfs-nemesis.")).resolve()
    print(f"logs: {directory}", flush=True)
    plan = rounds(args.seed, args.kinds, args.round, args.rejoins)
    summary = run_in(
        directory,
        args.seed,
        plan,
        [sys.stdout],
        faults=args.faults,
        seconds=args.seconds,
        has_intent_log=args.intent_log,
    )
    if args.intent_log and not summary.counts["records"]:
        summary.violations.append("no node has written a record to its intent log")
    print(f"\n{summary}")
    if not summary.violations:
        shutil.rmtree(directory)
    return int(bool(summary.violations))


def possible_kinds() -> Collection[Kind]:
    """Return the kinds of faults that this machine can stage."""
    return [kind for kind in Kind if kind is not Kind.HANGS or can_hang()]


def run_in(
    directory: Path,
    seed: int,
    plan: Iterable[Round],
    outputs: Sequence[TextIO],
    *,
    faults: int,
    seconds: float = 0.0,
    replays: int = 0,
    load: Callable[[Hosts], Load] = Files,
    has_intent_log: bool = True,
) -> Summary:
    """Make hosts in a directory, and run the nemesis on them; the other arguments are those of `Nemesis`."""
    with (
        hosts_in(directory, MEMBERS, HOSTS - MEMBERS, options=OPTIONS, has_intent_log=has_intent_log) as hosts,
        (directory / "timeline").open("w") as timeline,
    ):
        nemesis = Nemesis(hosts, load(hosts), seed, [timeline, *outputs])
        return nemesis.run(plan, faults=faults, seconds=seconds, replays=replays)


def _kinds(text: str) -> list[Kind]:
    return [Kind(word) for word in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
