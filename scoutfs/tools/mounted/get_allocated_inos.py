"""`scoutfs get-allocated-inos`: inode numbers in use, in the original's format (spec 06 §7)."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from scoutfs.ioctl.mounts import Mount
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.arguments import add_mount, mount_parser, number
from scoutfs.tools.reading.arguments import add_json

_DESCRIPTION = """\
Print the numbers of the existing inodes from INO to the end of its group of 1024.  Requires root.
"""
_EXAMPLES = """\
  scoutfs get-allocated-inos -p /mnt/scoutfs -i 1024"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs get-allocated-inos", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-i", "--ino", metavar="INO", type=number, required=True, help="first inode number")
    parser.add_argument("-s", "--single", action="store_true", help="check only INO itself")
    add_json(parser)
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with Mount(args.path) as volume:
        for ino in volume.ask("allocated_inos", ino=args.ino)["inos"]:
            if not args.single or ino == args.ino:
                print(json_line({"ino": ino}) if args.json else f"{ino}\n", end="")
    return 0
