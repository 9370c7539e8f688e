"""`scoutfs quorum DEV` and `scoutfs quorum watch DIR|DEV`: recorded and live state of the quorum of a volume."""

from __future__ import annotations

import argparse
import os
import sys
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.storage.device import Device
from scoutfs.tools.arguments import CommandParser
from scoutfs.tools.json_output import json_line
from scoutfs.tools.quorum.as_json import overview_fields
from scoutfs.tools.quorum.report import report
from scoutfs.tools.quorum.volume import read_overview

_DESCRIPTION = """\
Print the quorum slots of a volume, the last recorded state of each member, the server, and problems.
The command only reads the metadata device, and works while the volume is mounted on any host.

The recorded state may be out of date: a member that lost power looks like one that is running.  On a host that has the
volume mounted, `scoutfs quorum watch DIR` shows the live state.
"""
_EPILOG = """\
exit status: 0 on success, 1 if the volume or the block of a slot could not be read

examples:
  scoutfs quorum /dev/meta
  scoutfs quorum --json /dev/meta | jq .server
  scoutfs quorum watch /mnt             see scoutfs quorum watch --help
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process.

    Raises ScoutfsError.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments[:1] == ["watch"]:
        # Imported late: it needs more modules, which most calls do not use.
        from scoutfs.tools.quorum.watch import main as watch

        return watch(arguments[1:])
    parser = CommandParser(
        prog="scoutfs quorum",
        usage="scoutfs quorum [--json] META-DEV\n       scoutfs quorum watch [OPTION...] DIR|META-DEV",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("device", metavar="META-DEV", help="metadata device, only device of a volume, or image file")
    args = parser.parse_args(arguments)
    if os.path.isdir(args.device):
        raise ScoutfsError(
            f"{args.device}: is a directory: use `scoutfs quorum watch DIR` for a mount, or give the metadata device"
        )
    with Device.open(args.device) as device:
        view = read_overview(device)
    if args.json:
        print(json_line(overview_fields(args.device, view)), end="")
    else:
        sys.stdout.write(report(view, args.device))
    return 1 if view.unreadable else 0
