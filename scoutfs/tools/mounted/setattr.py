"""`scoutfs setattr`: restore the attributes of an archived file (spec 06 §6.1, §7)."""

import argparse
from collections.abc import Sequence

from scoutfs.host.amounts import parse_number, parse_size
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import mount_parser, time

_DESCRIPTION = """\
Set times, size and data version of a file that never had contents, to those of an archived file.  Requires root.  Times
that are not given are set to 1970, and the size to 0; set-attr-x changes only what is given.
"""
_EXAMPLES = """\
  scoutfs setattr -V 3 -s 10G -o -t 1700000000.0 -r 1700000000.0 /mnt/scoutfs/restored"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs setattr", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument(
        "-t", "--ctime", metavar="SEC.NSEC", type=time, default=0, help="time of the last status change"
    )
    parser.add_argument("-r", "--crtime", metavar="SEC.NSEC", type=time, default=0, help="creation time")
    parser.add_argument("-V", "--data-version", metavar="VERSION", type=parse_number, default=0, help="data version")
    parser.add_argument("-s", "--size", metavar="SIZE", type=parse_size, default=0, help="size")
    parser.add_argument("-o", "--offline", action="store_true", help="mark the contents as offline")
    parser.add_argument("file", metavar="FILE", help="a file on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.file) as volume:
        volume.set_attributes(
            ctime=args.ctime,
            crtime=args.crtime,
            size=args.size,
            data_version=args.data_version or None,
            size_offline=args.offline,
        )
    return 0
