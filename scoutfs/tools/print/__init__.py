"""`scoutfs print`: dump all structures on a metadata device, in the format of the kernel module's tool (spec 01 §7)."""

import sys
from collections.abc import Sequence

from scoutfs.storage.device import Device
from scoutfs.tools.parser import CommandParser
from scoutfs.tools.print.output import Output
from scoutfs.tools.print.volume import print_volume
from scoutfs.tools.wrong_paths import refuse_directory

__all__ = ["Output", "main", "print_volume"]

_DESCRIPTION = """\
Print the superblock, the quorum blocks, and all lists, trees and search files of a metadata device, or of a volume on
one device.  The device can be a regular file.  The command only reads, and verifies nothing: if the volume is damaged,
it prints all readable parts.  The volume may be mounted; the output may then be out of date.
"""
_EPILOG = """\
Unreadable parts are reported on standard error and skipped; the exit status is then 1.

examples:
  scoutfs print /dev/lun | less
  scoutfs print -S /dev/lun             without the large trees
  diff <(scoutfs print a.img) <(scoutfs print b.img)
"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return 1 if any part of the device could not be printed, else 0.  Raises ScoutfsError."""
    args = _parser().parse(argv)
    refuse_directory(args.device)
    output = Output(sys.stdout.write, lambda text: print(f"scoutfs: print: {text}", file=sys.stderr))
    with Device.open(args.device) as device:
        print_volume(device, output, skip_likely_huge=args.skip_likely_huge)
    return 1 if output.problems else 0


def _parser() -> CommandParser:
    parser = CommandParser("scoutfs print", description=_DESCRIPTION, epilog=_EPILOG)
    parser.add_argument(
        "-S",
        "--skip-likely-huge",
        action="store_true",
        help="omit the parts that are large on a large volume: free extents, search files, the tree of all files",
    )
    parser.add_argument("device", metavar="META-DEV", help="metadata device or image file")
    return parser
