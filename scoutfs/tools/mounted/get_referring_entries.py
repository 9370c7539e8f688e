"""`scoutfs get-referring-entries`: directory entries of an inode, in the original's format (spec 06 §7)."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence

from scoutfs.ioctl.framing import name_bytes
from scoutfs.ioctl.mounts import Mount
from scoutfs.tools.json_output import entry_type, json_line, json_name
from scoutfs.tools.mounted.arguments import add_mount, mount_parser, number
from scoutfs.tools.reading.arguments import add_json
from scoutfs.tools.reading.names import quoting

_DESCRIPTION = """\
Print the directory entries that refer to an inode: the inode of the directory, the position in it, the type as in
readdir(3), and the name.  Requires root.
"""
_EXAMPLES = """\
  scoutfs get-referring-entries -p /mnt/scoutfs 1234"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs get-referring-entries", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    add_mount(parser)
    parser.add_argument("ino", metavar="INO", type=number, help="inode number")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    out, quote = sys.stdout.buffer, quoting()
    with Mount(args.path) as volume:
        for answer in volume.answers("referring_entries", ino=args.ino):
            for found in answer["entries"]:
                name = name_bytes(found.pop("name"))
                if args.json:
                    kind = entry_type(found["type"])
                    out.write(json_line(found | {"type": kind} | json_name("name", name)).encode())
                    continue
                place = f"dir {found['dir_ino']} pos {found['pos']} type {found['type']} name "
                out.write(place.encode() + quote(name) + b"\n")
    return 0
