"""`scoutfs get-allocated-inos`: list the inode numbers in use, like the kernel module's tool (spec 06 §7)."""

import argparse
from collections.abc import Sequence

from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_number
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.arguments import add_mount, mount_parser
from scoutfs.tools.reading.arguments import add_json

_DESCRIPTION = """\
Print the numbers of the existing inodes from INO to the end of its group of 1024.  Requires root.
"""
_EXAMPLES = """\
  scoutfs get-allocated-inos -p /mnt/scoutfs -i 1024"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs get-allocated-inos", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-i", "--ino", metavar="INO", type=parse_number, required=True, help="first inode number")
    parser.add_argument("-s", "--single", action="store_true", help="check only INO itself")
    add_json(parser)
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.path) as volume:
        for found in volume.call(abi.GET_ALLOCATED_INOS, ino=args.ino, room=ROOM).entries(abi.InoEntry):
            if not args.single or found["ino"] == args.ino:
                print(json_line(found) if args.json else f"{found['ino']}\n", end="")
    return 0
