"""`scoutfs release`: free the data blocks of an archived file (spec 06 §6.1, §7)."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from scoutfs.files.inode import BLOCK_SIZE
from scoutfs.ioctl.mounts import Mount
from scoutfs.tools.mounted.arguments import add_range, add_version, mount_parser

_DESCRIPTION = """\
Free the data blocks of a file whose contents are in an archive.  The file keeps its size and times; a read blocks until
the data is staged.  The command fails if the contents changed since VERSION.
"""
_EXAMPLES = """\
  scoutfs release -V $(scoutfs get-attr-x -v FILE) FILE"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs release", description=_DESCRIPTION, examples=_EXAMPLES)
    add_version(parser)
    add_range(parser, length="the whole file")
    parser.add_argument("file", metavar="FILE", help="a file on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with Mount(args.file) as volume:
        length = -(-volume.status.st_size // BLOCK_SIZE) * BLOCK_SIZE if args.length is None else args.length
        volume.ask("release", offset=args.offset, length=length, data_version=args.data_version)
    return 0
