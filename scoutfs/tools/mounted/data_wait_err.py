"""`scoutfs data-wait-err`: fail operations that are blocked on offline data (spec 06 §5.8, §7)."""

import argparse
from collections.abc import Sequence
from functools import partial

from scoutfs.format import ioctl as abi
from scoutfs.host.amounts import parse_number, parse_size
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import OPERATIONS, add_mount, add_version, mount_parser

_DESCRIPTION = """\
Return an error to the operations of this mount that are blocked on offline data.  Requires root.
"""
_EXAMPLES = """\
  scoutfs data-wait-err -p /mnt/scoutfs -I 1234 -V 3 -F 0 -C 1G -O read -E -5"""
_ERRNO_MAX = 4095


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs data-wait-err", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-I", "--inode", metavar="INO", type=parse_number, required=True, help="inode number")
    add_version(parser)
    parser.add_argument(
        "-F", "--offset", metavar="SIZE", type=parse_size, required=True, help="start of the range in the file"
    )
    parser.add_argument(
        "-C", "--count", metavar="SIZE", type=parse_size, required=True, help="length of the range in bytes"
    )
    parser.add_argument("-O", "--op", choices=OPERATIONS, required=True, help="kind of the blocked operations")
    parser.add_argument(
        "-E",
        "--error",
        metavar="NUMBER",
        type=partial(parse_number, least=-_ERRNO_MAX, most=-1),
        required=True,
        help="error to return, as a negative errno such as -5",
    )
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.path) as volume:
        found = volume.call(
            abi.DATA_WAIT_ERR,
            ino=args.inode,
            data_version=args.data_version,
            offset=args.offset,
            count=args.count,
            ops=OPERATIONS[args.op],
            err=args.error,
        )
    print(f"data_wait_err found {found.result} waiters.")
    return 0
