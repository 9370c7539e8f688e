"""`scoutfs resize-devices`: grow a mounted volume (spec 06 §6.1, §7)."""

import argparse
import errno
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.format import ioctl as abi
from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.host.amounts import parse_size
from scoutfs.host.sizes import size_text
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.mounted.arguments import add_mount, mount_parser

_DESCRIPTION = """\
Grow a mounted volume.  Without a size it takes all space on its devices.  Requires root.  Rescan the devices on all
hosts first: a host blocks until it sees the new size.  A volume cannot shrink.
"""
_EXAMPLES = """\
  scoutfs resize-devices /mnt/scoutfs
  scoutfs resize-devices /mnt/scoutfs -d 20T"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs resize-devices", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument("-m", "--meta-size", metavar="SIZE", type=parse_size, help="new size for metadata; 0 keeps it")
    parser.add_argument("-d", "--data-size", metavar="SIZE", type=parse_size, help="new size for data; 0 keeps it")
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.path) as volume:
        if args.meta_size is not None or args.data_size is not None:
            volume.call(
                abi.RESIZE_DEVICES,
                meta_blocks=_blocks("metadata", args.meta_size or 0, LARGE_BLOCK_SIZE),
                data_blocks=_blocks("data", args.data_size or 0, SMALL_BLOCK_SIZE),
            )
            return 0
        before = volume.call(abi.STATFS_MORE).fields
        try:
            volume.call(abi.GROW)
        except ScoutfsError as error:
            if error.errno != errno.ENOTTY:
                raise
            text = "this mount uses the kernel module: give the new sizes with -m and -d"
            raise ScoutfsError(text, error.errno) from error
        after = volume.call(abi.STATFS_MORE).fields
    for what, name, block_size in (
        ("metadata", "total_meta_blocks", LARGE_BLOCK_SIZE),
        ("data", "total_data_blocks", SMALL_BLOCK_SIZE),
    ):
        old = size_text(before[name] * block_size)
        new = size_text(after[name] * block_size)
        print(f"{what}: {new}, " + (f"was {old}" if new != old else "already uses the whole device"))
    return 0


def _blocks(what: str, wanted: int, block_size: int) -> int:
    if 0 < wanted < block_size:
        raise ScoutfsError(f"{wanted} bytes for {what} are less than one block of {block_size}")
    if wanted % block_size:
        print(f"the size for {what} is rounded down to {wanted // block_size * block_size}, a multiple of {block_size}")
    return wanted // block_size
