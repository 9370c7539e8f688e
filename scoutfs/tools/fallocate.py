"""`scoutfs fallocate`: fallocate(2) through the socket of a mount, which needs no patched pyfuse3 (spec 06 §5.9)."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from scoutfs.ioctl.client import open_file
from scoutfs.tools.arguments import run_command
from scoutfs.tools.mounted.arguments import mount_parser, size

_DESCRIPTION = """\
Preallocate blocks for a range of a file, like fallocate(1).  The range reads as zeros until it is written.  The file
grows to the end of the range unless -n is given.
"""
_EXAMPLES = """\
  scoutfs fallocate -l 10G /mnt/scoutfs/image"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs fallocate", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-n", "--keep-size", action="store_true", help="do not change the size of the file")
    parser.add_argument("-o", "--offset", metavar="SIZE", type=size, default=0, help="start of the range in the file")
    parser.add_argument("-l", "--length", metavar="SIZE", type=size, required=True, help="length of the range in bytes")
    parser.add_argument("file", metavar="FILE", help="a file on the mount")
    args = parser.parse(argv)
    return run_command("fallocate", parser.prog, lambda: _run(args))


def _run(args: argparse.Namespace) -> int:
    volume, ino, _ = open_file(args.file)
    with volume:
        volume.ask("fallocate", ino=ino, offset=args.offset, length=args.length, keep_size=args.keep_size)
    return 0
