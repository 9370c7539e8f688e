"""`scoutfs move-blocks`: move extents from one file to another without copying data (spec 06 §6.1, §7)."""

from __future__ import annotations

import argparse
import errno
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.mounts import Mount
from scoutfs.tools.mounted.arguments import mount_parser, size

_DESCRIPTION = """\
Move blocks of 4 KiB from one file into a hole of another file, or beyond its end.  FROM keeps its size and gets a hole.
The range must be aligned to blocks, except at the end of FROM.
"""
_EXAMPLES = """\
  scoutfs move-blocks part2 -f 0 -l 1G whole -t 1G"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs move-blocks", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("source", metavar="FROM", help="source file")
    parser.add_argument(
        "-f", "--from-offset", metavar="SIZE", type=size, required=True, help="start of the range in FROM"
    )
    parser.add_argument("-l", "--length", metavar="SIZE", type=size, required=True, help="length of the range in bytes")
    parser.add_argument("target", metavar="TO", help="target file, on the same mount")
    parser.add_argument("-t", "--to-offset", metavar="SIZE", type=size, required=True, help="start of the range in TO")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with Mount(args.source) as source, Mount(args.target) as volume:
        if source.status.st_dev != volume.status.st_dev:
            raise ScoutfsError(f"{args.source} and {args.target} are on different mounts", errno.EXDEV)
        volume.ask(
            "move_blocks",
            source=args.source,
            from_ino=source.status.st_ino,
            from_offset=args.from_offset,
            length=args.length,
            offset=args.to_offset,
        )
    return 0
