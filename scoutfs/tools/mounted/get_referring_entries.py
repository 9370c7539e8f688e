"""`scoutfs get-referring-entries`: list the directory entries that refer to an inode (spec 06 §7).

The output has the same format as that of the kernel module's tool.
"""

import argparse
import sys
from collections.abc import Iterator, Sequence

from scoutfs.files.namespace.links import Link
from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_number
from scoutfs.host.quoting import quoting
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.json_output import entry_type, json_line, json_name
from scoutfs.tools.mounted.arguments import add_mount, mount_parser
from scoutfs.tools.reading.arguments import add_json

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
    parser.add_argument("ino", metavar="INO", type=parse_number, help="inode number")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    out = sys.stdout.buffer
    quote = quoting()
    with MountedPath(args.path) as volume:
        for link in _links(volume, args.ino):
            if args.json:
                found = {"dir_ino": link.dir_ino, "pos": link.pos, "type": entry_type(link.type)}
                out.write(json_line(found | json_name("name", link.name)).encode())
            else:
                place = f"dir {link.dir_ino} pos {link.pos} type {link.type} name "
                out.write(place.encode() + quote(link.name) + b"\n")
    return 0


def _links(volume: MountedPath, ino: int) -> Iterator[Link]:
    """Yield the directory entries that refer to an inode.  Their types are `d_type` values, as in readdir(3)."""
    dir_ino = 0
    pos = 0
    while True:
        reply = volume.call(abi.GET_REFERRING_ENTRIES, ino=ino, dir_ino=dir_ino, pos=pos, room=ROOM)
        if not reply.result:
            return
        rows = reply.rows
        for _ in range(reply.result):
            head = abi.LinkHead.parse(rows)
            yield Link(head.dir_ino, head.pos, ino, head.type, rows[abi.LinkHead.sizeof() :][: head.name_bytes])
            if head.is_last & 1:
                return
            dir_ino = head.dir_ino
            pos = head.pos + 1
            rows = rows[head.entry_bytes :]
