"""`scoutfs status [DIR|DEV]`: summarize the health of volumes for administrators, scripts and monitoring systems.

The modules:

    mounts, volume          reading the state of this host's nodes, and of the metadata device
    collector               both sources combined, for this command and others
    gather                  one report for each volume
    report                  the assessment: problems and their severity
    presence, redundancy    members that only look alive, and hosts that the cluster cannot lose
    archive, faults, keys   the sections on the archive, on stalls and fences, and on shared keys
    output                  text, JSON, and one line for monitoring systems
"""

import sys
from collections.abc import Sequence
from functools import partial
from typing import NoReturn

from scoutfs.errors import ScoutfsError
from scoutfs.host.amounts import parse_percent, parse_seconds
from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import CommandParser, Omitted
from scoutfs.tools.status.gather import read_reports
from scoutfs.tools.status.output import fields, plugin_line, text
from scoutfs.tools.status.report import ProblemSeverity, Thresholds, worst

_DESCRIPTION = """\
Show the state of a volume: the leader, missing members, blocked requests, the space of both devices, pending
log merges, the last commit, hosts whose storage is hung, recent fences, and damage that was found.

DIR is a mount point of the volume on this host.  DEV is its metadata device, even if the volume is not mounted here.
Both show all nodes of the volume on this host.  Without an argument, the command shows every volume mounted on
this host.  It changes nothing, and it exits within the timeout even if a mount or a device hangs.
"""
_EPILOG = """\
exit status:
  0  fine
  1  degraded: a member is missing, space is low, a node is failing, damage was found ...
  2  nobody can write, or no node on this host is working
  3  the state is unknown: a node or a device did not respond in time, or no problem was found but something
     could not be checked, as without root or without a mount on this host
  With --check these are OK, WARNING, CRITICAL and UNKNOWN of monitoring plugins.

examples:
  scoutfs status
  scoutfs status /dev/lun
  scoutfs status --json /mnt | jq -r '.problems[].text'
  scoutfs status --check -w 80 -c 95 /mnt           for Nagios and Icinga, as root
"""


class _Parser(CommandParser):
    """A parser that reports a usage error as UNKNOWN when the command runs as a monitoring plugin."""

    is_plugin = False

    def error(self, message: str) -> NoReturn:
        if self.is_plugin:
            print(f"SCOUTFS UNKNOWN - {message}")
            self.exit(ProblemSeverity.UNKNOWN)
        super().error(message)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command and return its exit status."""
    arguments = list(sys.argv[1:] if argv is None else argv)
    parser = _parser()
    parser.is_plugin = "--check" in arguments
    args = parser.parse(arguments)
    thresholds = Thresholds(critical=args.critical)
    if args.warning is not None:
        thresholds = Thresholds(args.warning, args.critical, early_warning=args.warning)
    if thresholds.warning > thresholds.critical:
        parser.error("the warning threshold is above the critical one")
    try:
        reports = read_reports(args.target, thresholds, args.timeout)
    except ScoutfsError as error:
        if args.check:
            sys.stdout.write(plugin_line((), thresholds, [str(error)]))
        else:
            print(f"scoutfs: status: {error}", file=sys.stderr)
        return ProblemSeverity.UNKNOWN
    if args.check:
        sys.stdout.write(plugin_line(reports, thresholds))
    elif args.json:
        sys.stdout.write("".join(json_line(fields(report)) for report in reports))
    else:
        sys.stdout.write("\n".join(text(report) for report in reports))
    return worst(report.severity for report in reports)


def _parser() -> _Parser:
    parser = _Parser(prog="scoutfs status", description=_DESCRIPTION, epilog=_EPILOG)
    shown = parser.add_mutually_exclusive_group()
    shown.add_argument("--json", action="store_true", help="print one JSON object for each volume")
    shown.add_argument(
        "--check", action="store_true", help="print one line with performance data, as a monitoring plugin"
    )
    parser.add_argument(
        "-w",
        "--warning",
        type=parse_percent,
        metavar="PERCENT",
        help="warning threshold for used space (default 90; 75 for metadata that cannot grow)",
    )
    parser.add_argument(
        "-c",
        "--critical",
        type=parse_percent,
        default=100.0,
        metavar="PERCENT",
        help="critical threshold for used space (default 100)",
    )
    parser.add_argument(
        "-t",
        "--timeout",
        type=partial(parse_seconds, least=0.1, most=3600),
        default=5.0,
        metavar="DURATION",
        help="maximum duration of the command (default 5s)",
    )
    where = "mount point of a volume, or its metadata device"
    parser.add_mount("target", "DIR|DEV", where, omitted=Omitted.ALL, accepts_device=True)
    return parser
