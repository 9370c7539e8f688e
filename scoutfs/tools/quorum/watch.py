"""`scoutfs quorum watch DIR|DEV`: show a live view of a cluster in the terminal."""

import argparse
import os
import sys
import time
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial

from scoutfs.host.amounts import parse_seconds
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.quorum import terminal
from scoutfs.tools.quorum.watcher import Watcher

INTERVAL_MIN = 0.1
"""Minimum polling interval in seconds."""
INTERVAL_MAX = 3600
_WITHOUT_SCREEN = ("dumb", "unknown", "")
"""Values of TERM for terminals without cursor movement."""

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
    display, is_full_screen = _display(args)
    try:
        begun = time.monotonic()
        snapshot = watcher.first()
        with (
            terminal.keyboard() if is_full_screen else nullcontext(terminal.sleep_only) as ends_within,
            display as show,
        ):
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


def _display(args: argparse.Namespace) -> tuple[AbstractContextManager[terminal.Show], bool]:
    """Choose the display for the options and the terminal.  Return (display, is_full_screen)."""
    if args.json:
        return terminal.json_lines(), False
    plain = args.no_color or os.environ.get("NO_COLOR") or os.environ.get("TERM", "dumb") in _WITHOUT_SCREEN
    if args.once or plain or not sys.stdout.isatty():
        return terminal.plain(), False
    return terminal.full_screen(), True
