"""`scoutfs ino-path`: print all paths of an inode, in the same format as the kernel module's tool (spec 06 §7)."""

import argparse
import errno
import sys
from collections.abc import Generator, Iterator, Sequence
from contextlib import closing

from scoutfs.errors import ScoutfsError
from scoutfs.format import ioctl as abi
from scoutfs.host.quoting import literal, quoting
from scoutfs.ioctl.client import ROOM, MountedPath
from scoutfs.tools.json_output import json_line, json_path
from scoutfs.tools.reading.arguments import Parser, add_json, add_path_option, mount_to_ask, number, open_volume

_DESCRIPTION = """\
Print the paths of an inode, one per line, relative to the root of the volume and without a leading slash.  The root and
unlinked inodes have no paths.
"""
_EXAMPLES = """\
  scoutfs ino-path -p /dev/scoutfs 1234
  scoutfs ino-path -z -m meta.img -p data.img 1234 | xargs -0 ls"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs ino-path", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    parser.add_argument("-z", "--zero", action="store_true", help="end paths with a zero byte instead of a newline")
    add_path_option(parser)
    parser.add_argument("ino", metavar="INO", type=number, help="inode number")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    quote = literal if args.zero else quoting()
    out = sys.stdout.buffer
    with closing(_paths(args)) as paths:
        for path, dir_ino, pos in paths:
            if args.json:
                found = json_path(path) | {"dir_ino": dir_ino, "pos": pos}
                out.write(json_line(found).encode())
            else:
                out.write(quote(path) + (b"\0" if args.zero else b"\n"))
    return 0


def _paths(args: argparse.Namespace) -> Generator[tuple[bytes, int, int]]:
    """Yield (path, inode number of its directory, position in that directory) for each link to the inode."""
    if mount_to_ask(args) is not None:
        with MountedPath(args.device) as volume:
            # Check that the inode exists, since INO_PATH returns ENOENT both for that and for "no more paths".
            volume.call(abi.GET_INODE, ino=args.ino)
            yield from _asked_paths(volume, args.ino)
        return
    with open_volume(args) as files:
        files.inode(args.ino)
        yield from ((path, link.dir_ino, link.pos) for path, link in files.paths(args.ino))


def _asked_paths(volume: MountedPath, ino: int) -> Iterator[tuple[bytes, int, int]]:
    dir_ino = 0
    pos = 0
    while True:
        try:
            rows = volume.call(abi.INO_PATH, ino=ino, dir_ino=dir_ino, pos=pos, room=ROOM).rows
        except ScoutfsError as error:
            if error.errno != errno.ENOENT:
                raise
            return
        head = abi.PathHead.parse(rows)
        yield rows[abi.PathHead.sizeof() :][: head.path_bytes - 1], head.dir_ino, head.pos
        dir_ino = head.dir_ino
        pos = head.pos + 1
