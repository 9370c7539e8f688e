"""`scoutfs print`: all structures of a metadata device, in the original's format (spec 01 §7)."""

from __future__ import annotations

import argparse
import sys
from typing import Any

from scoutfs.storage.device import Device
from scoutfs.tools.print.output import Output
from scoutfs.tools.print.volume import print_volume

__all__ = ["Output", "add_parser", "print_volume", "run"]

_DESCRIPTION = """\
Print the superblock, the quorum blocks, and all lists, trees and search files of a metadata device, or of a volume on
one device.  The device can be a regular file.  The command only reads, and verifies nothing: if the volume is damaged,
it prints all readable parts.  The volume may be mounted; the output may then be out of date.
"""
_EPILOG = """\
Unreadable parts are reported on standard error and skipped; the exit status is then 1.

examples:
  scoutfs print /dev/meta | less
  scoutfs print -S /dev/meta            without the large trees
  diff <(scoutfs print a.img) <(scoutfs print b.img)
"""


def add_parser(subparsers: Any) -> None:
    """Add the parser of the command."""
    parser = subparsers.add_parser(
        "print",
        help="print the structures on a metadata device",
        description=_DESCRIPTION,
        epilog=_EPILOG,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument(
        "-S",
        "--skip-likely-huge",
        action="store_true",
        help="omit the parts that are large on a large volume: free extents, search files, the tree of all files",
    )
    parser.add_argument("device", metavar="META-DEV", help="metadata device or image file")


def run(args: argparse.Namespace) -> int:
    """Run the command; return 1 if parts are missing in the output. Raises ScoutfsError."""
    output = Output(sys.stdout.write, lambda text: print(f"scoutfs: print: {text}", file=sys.stderr))
    with Device.open(args.device) as device:
        print_volume(device, output, skip_likely_huge=args.skip_likely_huge)
    return 1 if output.problems else 0
