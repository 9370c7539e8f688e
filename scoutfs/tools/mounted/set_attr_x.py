"""`scoutfs set-attr-x`: change a file's ScoutFS-specific attributes (spec 06 §6.1, §7)."""

import argparse
from collections.abc import Callable, Sequence

from scoutfs.host.amounts import parse_number, parse_size
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import mount_parser, time
from scoutfs.tools.mounted.attributes import ATTRIBUTES, READ_ONLY, TIMES

_DESCRIPTION = """\
Change attributes of a file, either all that are given or none.  Requires root.  The data version, and with it the size,
can only be set on a file that never had contents.  While retention is on (-t 1), the file cannot be written, renamed or
deleted, and its other attributes cannot change, until retention is off (-t 0).  New files inherit the project of their
directory.
"""
_EXAMPLES = """\
  scoutfs set-attr-x -p 17 /mnt/scoutfs/projects/17
  scoutfs set-attr-x -t 1 /mnt/scoutfs/file"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs set-attr-x", description=_DESCRIPTION, examples=_EXAMPLES)
    kind: Callable[[str], int]
    for name, letter, what in ATTRIBUTES:
        kind, metavar = parse_number, "NUMBER"
        if name in TIMES:
            kind, metavar = time, "SEC.NSEC"
        elif name == "size":
            kind, metavar = parse_size, "SIZE"
        elif name == "retention":
            kind, metavar = _switch, "0|1"
        elif name in READ_ONLY:
            what = "accepted for compatibility and ignored"
        parser.add_argument(f"-{letter}", f"--{name.replace('_', '-')}", metavar=metavar, type=kind, help=what)
    parser.add_argument("file", metavar="FILE", help="a file or directory on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    given = {name: getattr(args, name) for name, *_ in ATTRIBUTES if name not in READ_ONLY}
    with MountedPath(args.file) as volume:
        volume.set_attributes(**given)
    return 0


def _switch(text: str) -> bool:
    return bool(parse_number(text, most=1))
