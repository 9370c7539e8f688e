"""`scoutfs quorum` and `scoutfs quorum watch`: show the recorded and the live state of a volume's quorum."""

import sys
from collections.abc import Sequence

from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.quorum.as_json import overview_fields
from scoutfs.tools.quorum.report import report
lazy from scoutfs.tools.quorum.watch import main as run_watch
lazy from scoutfs.tools.status.collector import StateCollector

_DESCRIPTION = """\
Print the quorum slots of a volume, the last recorded state of each member, the server, and problems.
The command only reads the metadata device, DEV or that of the mount at DIR.  The volume may be mounted on any host.

The recorded state may be out of date: a member that lost power looks like one that is running.  On a host that has the
volume mounted, `scoutfs quorum watch DIR` shows the live state.
"""
_EPILOG = """\
exit status: 0 on success, 1 if the volume or the block of a slot could not be read

examples:
  scoutfs quorum /dev/lun
  scoutfs quorum --json /dev/lun | jq .server
  scoutfs quorum watch /mnt             see scoutfs quorum watch --help
"""

_TIMEOUT = 60.0
"""Seconds after which the command gives up on a hung device or mount."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status; `argv` defaults to the arguments of the process.

    Raises ScoutfsError.
    """
    arguments = list(sys.argv[1:] if argv is None else argv)
    if arguments[:1] == ["watch"]:
        return run_watch(arguments[1:])
    parser = CommandParser(
        prog="scoutfs quorum",
        usage="scoutfs quorum [--json] [-p] DIR|DEV\n       scoutfs quorum watch [OPTION...] [-p] DIR|DEV",
        description=_DESCRIPTION,
        epilog=_EPILOG,
    )
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    where = "mount point of the volume, or its metadata device"
    parser.add_mount("target", "DIR|DEV", where, omitted=Omitted.ERROR, accepts_device=True)
    args = parser.parse(arguments)
    volume = StateCollector(quorum_only=True).collect_device(args.target, _TIMEOUT)
    if args.json:
        print(json_line(overview_fields(volume.path, volume.quorum)), end="")
    else:
        sys.stdout.write(report(volume.quorum, volume.path))
    return 1 if volume.quorum.unreadable else 0
