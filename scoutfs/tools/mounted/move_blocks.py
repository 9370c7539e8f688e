"""`scoutfs move-blocks`: move extents from one file to another without copying data (spec 06 §6.1, §7)."""

import argparse
import errno
import os
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_size
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import mount_parser

_DESCRIPTION = """\
Move blocks of 4 KiB from one file into a hole of another file, or past its EOF.  FROM keeps its size and gets a hole.
The range must be aligned to blocks, except at the end of FROM.
"""
_EXAMPLES = """\
  scoutfs move-blocks part2 -f 0 -l 1G whole -t 1G"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs move-blocks", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("source", metavar="FROM", help="source file")
    parser.add_argument(
        "-f", "--from-offset", metavar="SIZE", type=parse_size, required=True, help="start of the range in FROM"
    )
    parser.add_argument(
        "-l", "--length", metavar="SIZE", type=parse_size, required=True, help="length of the range in bytes"
    )
    parser.add_argument("target", metavar="TO", help="target file, on the same mount")
    parser.add_argument(
        "-t", "--to-offset", metavar="SIZE", type=parse_size, required=True, help="start of the range in TO"
    )
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.source) as source, MountedPath(args.target) as volume:
        if source.status.st_dev != volume.status.st_dev:
            raise ScoutfsError(f"{args.source} and {args.target} are on different mounts", errno.EXDEV)
        ranges = {"from_offset": args.from_offset, "length": args.length, "offset": args.to_offset}
        volume.call(abi.MOVE_BLOCKS, os.O_WRONLY, from_fd=source.descriptor(), **ranges)
    return 0
