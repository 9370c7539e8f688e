"""`make simulate`: run a simulated cluster from a seed or a transcript."""

import argparse
import errno
import os
import signal
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from scoutfs.errors import ScoutfsError
from scoutfs.tools.parser import CommandParser
from tests.simulation.faults import SCENARIOS
from tests.simulation.invariants import Violation
from tests.simulation.runs import RunResult, SimulationFailure, run_seed
from tests.simulation.timeline import Line, format_line
from tests.simulation.transcript import difference, replay

MEMBERS_MAX = 15

_SECONDS_MAX = 10_000_000
_EXAMPLES = (
    "--seed 7",
    "--seed 7 --scenario network --members 5 --seconds 60",
    "--seeds 1000 --scenario storm",
    "--transcript tests/simulation/transcripts/cold-election.txt",
)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return 1 if an invariant was violated or the output differs from the transcript."""
    try:
        return _run(_parser().parse(argv))
    except ScoutfsError as error:
        print(f"simulate: {error}", file=sys.stderr)
        return 1


def _run(args: argparse.Namespace) -> int:
    if args.transcript is not None:
        return _rewrite_transcript(args.transcript) if args.rewrite else _check_transcript(args.transcript)
    if args.rewrite:
        raise ScoutfsError("--rewrite needs --transcript FILE")
    return _run_one(args) if args.seeds is None else _run_many(args)


def _parser() -> CommandParser:
    scenarios = "\n".join(f"  {name:<10} {scenario.text}" for name, scenario in SCENARIOS.items())
    examples = "\n".join(f'  make simulate ARGS="{words}"' for words in _EXAMPLES)
    parser = CommandParser(
        "python -m tests.simulation",
        description="Simulate the elections and the fencing of a cluster in virtual time, with random faults\n"
        "from a seed, and check the invariants of the protocol after each step.  The same seed gives the same run.",
        epilog=(
            f"scenarios:\n{scenarios}\n\nexit status: 0 if all invariants held and the output matches the"
            f" transcript,\n1 if not, 64 for a usage error\n\nexamples:\n{examples}"
        ),
    )
    parser.add_argument(
        "--seed", type=_natural, default=0, metavar="N", help="seed, or first seed with --seeds (default 0)"
    )
    parser.add_argument(
        "--seeds", type=_natural, metavar="N", help="run N seeds without timelines; print speed and failures"
    )
    parser.add_argument("--scenario", choices=SCENARIOS, default="faulty", help="kind of faults (default faulty)")
    parser.add_argument("--members", type=_members, default=3, metavar="N", help="members of the cluster (default 3)")
    parser.add_argument(
        "--seconds", type=_seconds, default=300.0, metavar="S", help="virtual seconds with faults (default 300)"
    )
    parser.add_argument("--heartbeats", action="store_true", help="include heartbeats in the timeline")
    parser.add_argument(
        "--transcript",
        type=Path,
        metavar="FILE",
        help="run the commands of a text file instead, and show differences from the expected output",
    )
    parser.add_argument(
        "--rewrite", action="store_true", help="with --transcript: write the actual output into the file (not in CI)"
    )
    return parser


def _check_transcript(path: Path) -> int:
    found = difference(_read_transcript(path), str(path))
    print(found or f"{path}: all output is as expected\n", end="")
    return 1 if found else 0


def _rewrite_transcript(path: Path) -> int:
    if os.environ.get("CI"):
        raise ScoutfsError("--rewrite is refused in CI: run it locally, and review the difference")
    text = _read_transcript(path)
    actual = replay(text, str(path))
    if actual == text:
        print(f"{path}: all output is as expected")
        return 0
    try:
        path.write_text(actual)
    except OSError as error:
        raise ScoutfsError(f"cannot write {path}: {error.strerror}", error.errno or errno.EIO) from error
    print(f"{path}: rewritten, review the difference")
    return 0


def _read_transcript(path: Path) -> str:
    try:
        return path.read_text()
    except OSError as error:
        raise ScoutfsError(f"cannot read {path}: {error.strerror}", error.errno or errno.EIO) from error
    except UnicodeDecodeError as error:
        raise ScoutfsError(f"{path} is not text") from error


def _run_one(args: argparse.Namespace) -> int:
    def print_event(at: float, slot: int, kind: str, text: str) -> None:
        if kind != "beat" or args.heartbeats:
            print(format_line(Line(at, slot, kind, text)))

    try:
        result = run_seed(args.seed, tell=print_event, **_parameters(args))
    except Violation as violation:
        print(f"\n{violation}")
        return 1
    print(
        f"\nseed {result.seed}: all invariants held in {result.seconds:g} s with faults; elections won: "
        f"{result.elections}; a leader served {result.settled:.2f} s after the last fault was repaired"
    )
    return 0


def _run_many(args: argparse.Namespace) -> int:
    begun = time.process_time()
    runs: list[RunResult] = []
    failures: list[SimulationFailure] = []
    for seed in range(args.seed, args.seed + args.seeds):
        try:
            runs.append(run_seed(seed, **_parameters(args)))
        except SimulationFailure as failure:
            failures.append(failure)
            print(failure, end="\n\n")
    used = max(time.process_time() - begun, 1e-9)
    faulty = sum(run.seconds for run in runs)
    total = sum(run.total_seconds for run in runs)
    print(
        f"{len(runs)} of {args.seeds} seeds held all invariants: {faulty:.0f} cluster-seconds with faults, "
        f"{sum(run.elections for run in runs)} elections won, {sum(run.events for run in runs)} events"
    )
    print(
        f"{used:.1f} s of CPU: {total / used * 60:,.0f} cluster-seconds a minute, "
        f"{faulty / used * 60:,.0f} of them with faults"
    )
    for failed in failures:
        print(f"failed: {failed.violation} ({failed.origin})")
    return 1 if failures else 0


def _parameters(args: argparse.Namespace) -> dict[str, Any]:
    return {"scenario": args.scenario, "members": args.members, "seconds": args.seconds}


def _natural(text: str) -> int:
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"'{text}' is not a non-negative integer")
    return int(text)


def _members(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= MEMBERS_MAX:
        raise argparse.ArgumentTypeError(f"'{text}' is not between 1 and {MEMBERS_MAX}")
    return int(text)


def _seconds(text: str) -> float:
    try:
        number = float(text)
    except ValueError:
        number = 0.0
    if not 0.0 < number <= _SECONDS_MAX:
        raise argparse.ArgumentTypeError(f"'{text}' is not more than 0 and at most {_SECONDS_MAX}")
    return number


if __name__ == "__main__":
    signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # timelines are often piped into `head`
    sys.exit(main())
