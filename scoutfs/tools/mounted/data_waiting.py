"""`scoutfs data-waiting`: list the operations that are blocked on offline data (spec 06 §5.8, §7)."""

import argparse
from collections.abc import Sequence

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_number
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.arguments import OPERATIONS, add_mount, mount_parser
from scoutfs.tools.reading.arguments import add_json

_DESCRIPTION = """\
List the offline blocks of 4 KiB on which operations of this mount are blocked until the data is staged, and the kind of
operation.  The list starts after the given block of the given inode; -I 0 -B 0 lists everything.
"""
_EXAMPLES = """\
  scoutfs data-waiting -p /mnt/scoutfs -I 0 -B 0"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs data-waiting", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-I", "--inode", metavar="INO", type=parse_number, required=True, help="inode to start at")
    parser.add_argument(
        "-B", "--block", metavar="BLOCK", type=parse_number, required=True, help="block of that inode to start after"
    )
    add_json(parser)
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    after = {"ino": args.inode, "block": args.block}
    room = ROOM // abi.WaitingEntry.sizeof()
    with MountedPath(args.path) as volume:
        while entries := volume.call(abi.DATA_WAITING, room=room, **after).entries(abi.WaitingEntry):
            for found in entries:
                ops = [name for name, bit in OPERATIONS.items() if found["ops"] & bit]
                if args.json:
                    print(json_line({"ino": found["ino"], "offset": found["block"] * BLOCK_SIZE, "ops": ops}), end="")
                else:
                    print(f"ino {found['ino']} iblock {found['block']} ops {','.join(ops)}")
            after = entries[-1]
    return 0
