"""Run applications with their default settings on separate hosts, under the nemesis and on a busy machine (root)."""

import argparse
import contextlib
import signal
import sys
import time

from tests.apps import fenced, proxmox, tools, virtual_machines
from tests.apps.application import Failed
from tests.apps.catalog import APPLICATIONS
from tests.apps.run import busy_machine, plan_of, run
from tests.shards import SHARD_HELP, WHOLE, parse_shard

_GUIDES = {guide.NAME: guide for guide in (virtual_machines, proxmox)}
"""Modules that check a page of docs/how-to, by the name of the page."""
_PACKAGES = {name: each.packages for name, each in APPLICATIONS.items()}
_PACKAGES |= {name: _PACKAGES[application] for name, application in fenced.RUNS.items()}
_PACKAGES |= {name: guide.PACKAGES for name, guide in _GUIDES.items()}
_PACKAGES |= {name: each.packages for name, each in tools.TOOLS.items()}
_EPILOG = f"""\
A name also picks the applications that begin with it and a dash.  After a violation the exit status is 1, and a
directory keeps the timeline, the logs and the images.  The seed determines the faults, but not the timing.
The runs named fenced-... have one fault: the fence of a host whose program is idle inside a transaction.
Those named tools-... have none.

applications: {" ".join(_PACKAGES)}
"""


def main() -> int:
    """Run the command and return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.apps", description=__doc__, epilog=_EPILOG)
    parser.add_argument("names", nargs="*", type=_matches, metavar="APPLICATION", help="applications to run (all)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the faults (1)")
    parser.add_argument("--faults", type=int, default=5, metavar="N", help="least number of faults in each run (5)")
    parser.add_argument("--seconds", type=float, default=0, metavar="S", help="least duration of each run (0)")
    parser.add_argument(
        "--no-intent-log", dest="intent_log", action="store_false", help="use volumes without intent logs"
    )
    parser.add_argument("--idle", action="store_true", help="do not keep the processors busy")
    parser.add_argument("--verbose", "-v", action="store_true", help="print the timelines")
    parser.add_argument("--packages", action="store_true", help="only print the Debian packages that they need")
    parser.add_argument("--shard", type=parse_shard, default=WHOLE, metavar="K/N", help=SHARD_HELP)
    args = parser.parse_args()
    names = [name for matches in args.names for name in matches] or list(_PACKAGES)
    names = list(filter(args.shard.has, names))
    if args.packages:
        print(*sorted({package for name in names for package in _PACKAGES[name]}))
        return 0
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    failed = []
    with contextlib.nullcontext() if args.idle else busy_machine():
        for name in names:
            began = time.monotonic()
            counts, violations = _run(name, args)
            line = f"{'FAILED' if violations else 'passed'}: {counts}, {time.monotonic() - began:.0f} s"
            print(line, *violations, sep="\n    ", flush=True)
            failed += [name] * bool(violations)
    print(f"seed {args.seed}: {len(names) - len(failed)} passed, {len(failed)} failed", *failed)
    return int(bool(failed))


def _run(name: str, args: argparse.Namespace) -> tuple[str, list[str]]:
    """Return the summary and the violations of a run."""
    if name in _GUIDES:
        return _follow_the_page(name, args)
    if name in tools.TOOLS:
        return _try_tool(name, args)
    if name in fenced.RUNS:
        return fenced.run(name, [sys.stdout] * args.verbose, has_intent_log=args.intent_log)
    return _under_faults(name, args)


def _under_faults(name: str, args: argparse.Namespace) -> tuple[str, list[str]]:
    plan, outputs = plan_of(name, args.seed), [sys.stdout] * args.verbose
    summary = run(
        name, args.seed, plan, outputs, faults=args.faults, seconds=args.seconds, has_intent_log=args.intent_log
    )
    counts = f"{summary.faults.total()} faults, {summary.counts['fences']} fences"
    if args.intent_log:
        counts += f", at least {summary.counts['records']} records, {summary.counts['replays']} logs replayed"
    return f"{summary.load['load']}, {counts}", summary.violations


def _follow_the_page(name: str, args: argparse.Namespace) -> tuple[str, list[str]]:
    try:
        steps = _GUIDES[name].follow_the_page(has_intent_log=args.intent_log)
        return f"{name}, {steps} steps", []
    except Failed as error:
        return name, [str(error)]


def _try_tool(name: str, args: argparse.Namespace) -> tuple[str, list[str]]:
    try:
        tools.try_tool(name, has_intent_log=args.intent_log)
    except Failed as error:
        return name, [str(error)]
    return name, []


def _matches(word: str) -> list[str]:
    if found := [name for name in _PACKAGES if f"{name}-".startswith(f"{word}-")]:
        return found
    raise argparse.ArgumentTypeError(f"{word} is none of {', '.join(_PACKAGES)}")


if __name__ == "__main__":
    sys.exit(main())
