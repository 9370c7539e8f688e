"""`scoutfs quorum watch DIR|DEV`: show a live view of a cluster in the terminal."""

import argparse
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial

from scoutfs.host.amounts import parse_seconds
from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.quorum import terminal
from scoutfs.tools.quorum.as_json import snapshot_fields
from scoutfs.tools.quorum.live import LiveCluster
from scoutfs.tools.quorum.screen import screen
from scoutfs.tools.quorum.watcher import Watcher

INTERVAL_MIN = 0.1
"""Minimum polling interval in seconds."""
INTERVAL_MAX = 3600

_DESCRIPTION = """\
Show the live state of the quorum of a volume: slots, roles, terms, votes, the age of the last message in each
direction, late heartbeats and fence requests.

DIR is a mount point of the volume on this host, DEV is its metadata device.  The output shows the state of all nodes
of the volume on this host, and what the members have recorded on the device, if it is readable.  Problems come first.
The command changes nothing.  Press q or Ctrl-C to quit.
"""
_EPILOG = """\
Colors are off with --no-color, with NO_COLOR in the environment, and if standard output is not a terminal.

examples:
  scoutfs quorum watch /mnt/scoutfs
  scoutfs quorum watch --interval 0.25 /dev/lun
  scoutfs quorum watch --once /mnt/scoutfs
  scoutfs quorum watch --json /dev/lun | jq -c .volume.server
"""


def main(argv: Sequence[str]) -> int:
    """Run the command; return the exit status. Raises ScoutfsError if the target cannot be read."""
    args = _parser().parse(argv)
    watcher = Watcher(args.target)
    try:
        begun = time.monotonic()
        snapshot = watcher.first()
        with _display(args) as (show, ends_within):
            show(snapshot)
            while not args.once and not ends_within(max(0.0, begun + args.interval - time.monotonic())):
                begun = time.monotonic()
                show(watcher.next())
    except KeyboardInterrupt:
        return 0
    return 1 if snapshot.problems else 0


def _parser() -> CommandParser:
    parser = CommandParser(prog="scoutfs quorum watch", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument(
        "--interval",
        type=partial(parse_seconds, least=INTERVAL_MIN, most=INTERVAL_MAX),
        default=1.0,
        metavar="DURATION",
        help="polling interval (default 1s)",
    )
    parser.add_argument("--once", action="store_true", help="print one snapshot as plain text and exit")
    parser.add_argument("--json", action="store_true", help="print each snapshot as one line of JSON")
    parser.add_argument(
        "--no-color", action="store_true", help="print the snapshots as plain text, one after the other"
    )
    where = "mount point of the volume, or its metadata device"
    parser.add_mount("target", "DIR|DEV", where, omitted=Omitted.ERROR, accepts_device=True)
    return parser


@contextmanager
def _display(args: argparse.Namespace) -> Iterator[tuple[Callable[[LiveCluster], None], Callable[[float], bool]]]:
    """Yield a function that shows a snapshot, and one that waits like that of `terminal.keyboard`."""

    def print_snapshot(snapshot: LiveCluster) -> None:
        print(json_line(snapshot_fields(snapshot)) if args.json else screen(snapshot).text(), end="", flush=True)

    if args.json or args.once or args.no_color or os.environ.get("NO_COLOR") or not terminal.has_screen():
        yield print_snapshot, terminal.sleep_only
        return
    with terminal.keyboard() as ends_within, terminal.full_screen() as show:
        yield lambda snapshot: show(screen(snapshot)), ends_within
