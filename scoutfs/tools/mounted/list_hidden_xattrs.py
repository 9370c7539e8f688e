"""`scoutfs list-hidden-xattrs`: list the extended attributes that listxattr(2) does not show (spec 06 §7)."""

import argparse
from collections.abc import Sequence

from scoutfs.format import ioctl as abi
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.json_output import json_line, json_name
from scoutfs.tools.mounted.arguments import mount_parser
from scoutfs.tools.reading.arguments import add_json

_DESCRIPTION = """\
Print the names of the attributes of a file that have the tag hide.  Unprintable bytes are shown as question marks.
"""
_EXAMPLES = """\
  scoutfs list-hidden-xattrs /mnt/scoutfs/file"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs list-hidden-xattrs", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    parser.add_argument("file", metavar="FILE", help="a file or directory on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    position = {"room": ROOM}
    with MountedPath(args.file) as volume:
        while (reply := volume.call(abi.LISTXATTR_HIDDEN, **position)).result:
            for name in reply.rows[: reply.result].split(b"\0")[:-1]:
                print(json_line(json_name("name", name)) if args.json else _printable(name) + "\n", end="")
            position = reply.fields
    return 0


def _printable(name: bytes) -> str:
    return "".join(chr(byte) if 32 <= byte < 127 else "?" for byte in name)
