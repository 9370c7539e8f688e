"""`scoutfs top`: show the load of all nodes of a volume, its busiest users and programs, and its contended files."""

import argparse
import shutil
import time
from collections.abc import Sequence
from functools import partial

from scoutfs.host.amounts import parse_count, parse_seconds
from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import Omitted
from scoutfs.tools.quorum import terminal
from scoutfs.tools.reading.arguments import Parser
from scoutfs.tools.top.output import View, fields, screen
from scoutfs.tools.top.rates import State
from scoutfs.tools.top.sampling import Sampler

INTERVAL_MIN, INTERVAL_MAX = 0.5, 60
"""Limits of the interval in seconds.  The nodes stop counting by caller if nobody looks for much longer."""
ROWS = 10
"""Maximum number of users, of programs and of locks in plain text."""

_DESCRIPTION = """\
Show the load of all nodes of a volume: requests and bytes a second, mean latency, processor use, and commits,
moves of cluster locks and waits for them a second.  Below come the busiest users and programs, and the files for which
hosts contend.  Only root and the owner of the mount see those.

On a terminal, the view is live: press q or Ctrl-C to quit.  Otherwise, one interval is measured and printed.
"""
_WHERE = """\
DIR is any directory on a user-space mount.
"""
_EXAMPLES = """\
  scoutfs top /mnt/scoutfs
  scoutfs top --interval 10 --count 1 /mnt/scoutfs
  scoutfs top --json /mnt/scoutfs | jq '.programs[0]'"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    status = "0 on success, 1 if this host's node does not answer, 64 for a usage error"
    parser = Parser("scoutfs top", description=_DESCRIPTION, examples=_EXAMPLES, status=status, where=_WHERE)
    add = parser.add_argument
    interval = partial(parse_seconds, least=INTERVAL_MIN, most=INTERVAL_MAX)
    add("--interval", type=interval, default=1.0, metavar="DURATION", help="time that each view covers (default 1s)")
    add("-n", "--count", type=partial(parse_count, least=1), metavar="NUMBER", help="print NUMBER views and exit")
    add("--json", action="store_true", help="print each view as one line of JSON")
    parser.add_mount("directory", "DIR", "any directory on the mount", omitted=Omitted.CURRENT)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    try:
        sampler = Sampler(args.directory)
        if args.json or args.count or not terminal.has_screen():
            return _print(sampler, args)
        _show_live(sampler, args.interval)
    except KeyboardInterrupt:
        pass
    return 0


def _print(sampler: Sampler, args: argparse.Namespace) -> int:
    for number in range(args.count or 1):
        view = _next(sampler, args.interval)
        # A busy node may have been too late for the first sample.
        if number == 0 and any(node.state is State.MEASURING for node in view.cluster.nodes):
            view = _next(sampler, args.interval)
        print(json_line(fields(view)) if args.json else screen(view, ROWS).text(), end="", flush=True)
    return int(bool(view.problem))


def _next(sampler: Sampler, interval: float) -> View:
    time.sleep(interval)
    return sampler.view(awaits_paths=True)


def _show_live(sampler: Sampler, interval: float) -> None:
    with terminal.keyboard() as ends_within, terminal.full_screen() as show:
        pause = INTERVAL_MIN
        while not ends_within(pause):
            begun = time.monotonic()
            view = sampler.view(awaits_paths=False)
            # The title, the nodes and the headings of three tables come first.
            rows = (shutil.get_terminal_size().lines - len(view.cluster.nodes) - 13) // 3
            show(screen(view, max(rows, 3)))
            pause = max(INTERVAL_MIN / 2, begun + interval - time.monotonic())
