"""`scoutfs punch-offline`: turn offline extents into holes (spec 06 §6.1, §7)."""

import argparse
import os
from collections.abc import Sequence

from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_size
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import add_version, mount_parser

_DESCRIPTION = """\
Replace released contents of a file with a hole.  The range must consist of whole blocks of 4 KiB, all of them offline.
This discards those contents: the range reads as zeros, even after a recall.  On a volume with the built-in
archiver, the command is refused: use 'fallocate --punch-hole'.
"""
_EXAMPLES = """\
  scoutfs punch-offline -V 3 -o 0 -l 1M /mnt/scoutfs/file"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs punch-offline", description=_DESCRIPTION, examples=_EXAMPLES)
    add_version(parser)
    parser.add_argument(
        "-o", "--offset", metavar="SIZE", type=parse_size, required=True, help="start of the range in the file"
    )
    parser.add_argument(
        "-l", "--length", metavar="SIZE", type=parse_size, required=True, help="length of the range in bytes"
    )
    parser.add_argument("file", metavar="FILE", help="a file on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.file) as volume:
        volume.call(
            abi.PUNCH_OFFLINE, os.O_WRONLY, offset=args.offset, length=args.length, data_version=args.data_version
        )
    return 0
