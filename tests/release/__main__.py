"""Run the checks that a release needs, and write their results to docs/conformance.md.

They need root and an idle test machine.  Interrupt them at any time: the next run resumes, also on another machine once
the results are committed.  Results count until the version number changes; after a mend, repeat the checks that it can
affect with --again.  A failed step is repeated only after another commit.  The exit status is 0 if the selected checks
are complete and have passed.
"""

import argparse
import fcntl
import math
import os
import signal
import sys
from collections.abc import Sequence
from pathlib import Path

import trio

from tests.release.checks import CHECKS, ReleaseCheck
from tests.release.runner import CannotCheck, ReleaseRun

EXAMPLES = """\
examples:
  make release-checks PJDFSTEST=$HOME/pjdfstest XFSTESTS=$HOME/xfstests    all; the suites were built there
  make release-checks ARGS="--minutes 90 mutants hosts"
  make release-checks ARGS="--again search mutants"
  make release-checks ARGS=--list
"""


def main(root: Path, checks: Sequence[ReleaseCheck], words: Sequence[str]) -> int:
    """Run the command in a checkout, and return its exit status."""
    by_name = {check.name: check for check in checks}
    parser = argparse.ArgumentParser(
        "make release-checks",
        description=__doc__,
        epilog=EXAMPLES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("names", nargs="*", metavar="CHECK", help=f"{', '.join(by_name)} (default: all)")
    parser.add_argument("--list", action="store_true", help="only show the state of the checks")
    parser.add_argument("--again", action="store_true", help="drop the results of the named checks first")
    parser.add_argument("--minutes", type=float, default=math.inf, help="start no step after this time")
    parser.add_argument("--busy", action="store_true", help="run beside other load; an idle run replaces the results")
    arguments = parser.parse_intermixed_args(words)
    if unknown := [name for name in arguments.names if name not in by_name]:
        parser.error(f"{unknown[0]} is none of {', '.join(by_name)}")
    if arguments.again and (arguments.list or not arguments.names):
        parser.error("--again needs the names of checks, and runs them")
    selected = [by_name[name] for name in arguments.names or by_name]
    lock = os.open(root, os.O_RDONLY)
    try:
        if not arguments.list:
            _take(lock)
        run = ReleaseRun(root, checks, is_idle=not arguments.busy, seconds=60 * arguments.minutes)
        if arguments.again:
            run.forget(selected)
        if not arguments.list:
            run.store()
            trio.run(_run_until_signal, run, selected)
        verdicts = [run.report(check) for check in selected]
        run.require_same_code()
        return 0 if all(verdicts) else 1
    except* CannotCheck as errors:
        print(f"release-checks: {_first(errors)}", file=sys.stderr)
    finally:
        os.close(lock)
    return 2


async def _run_until_signal(run: ReleaseRun, checks: Sequence[ReleaseCheck]) -> None:
    async def run_all() -> None:
        for check in checks:
            await run.run(check)
        nursery.cancel_scope.cancel()

    # Under nohup, SIGHUP stays ignored.
    hangup = [signal.SIGHUP] * (signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN)
    with trio.open_signal_receiver(signal.SIGINT, signal.SIGTERM, *hangup) as signals:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(run_all)
            await anext(signals)
            raise CannotCheck("interrupted: run the command again to resume")


def _take(lock: int) -> None:
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        raise CannotCheck("the checks are already running in this checkout: --list shows their state") from None


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


if __name__ == "__main__":
    if os.geteuid() != 0 and {"--list", "--help", "-h"}.isdisjoint(sys.argv):
        sys.exit("release-checks: needs root")
    sys.exit(main(Path(__file__).parents[2], CHECKS, sys.argv[1:]))
