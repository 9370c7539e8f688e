"""`scoutfs df`: show a volume's free space, in the format of the kernel module's tool (spec 01 §8.6)."""

from __future__ import annotations

import argparse
from collections.abc import Sequence

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.ioctl import GET_SPACE, RESERVED_META_BLOCKS
from scoutfs.host.sizes import size_text
from scoutfs.ioctl.client import MountedPath
from scoutfs.metadata.free_space import Statfs
from scoutfs.tools.arguments import run_command
from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading.arguments import Parser, add_path_option, mount_to_ask, open_volume

_DESCRIPTION = """\
Show the total, used and free metadata and data blocks of a volume.  Metadata blocks that are reserved for the server
and its clients count as used, as in the kernel module.
"""
_EXAMPLES = """\
  scoutfs df /mnt/scoutfs
  scoutfs df -h -m meta.img -p data.img"""


def _count(args: argparse.Namespace) -> Statfs:
    """Return the free space from the server if `args` names a mount, else from the devices."""
    if mount_to_ask(args) is None:
        with open_volume(args) as files:
            return files.statfs()
    with MountedPath(args.device) as volume:
        return Statfs(b"", **volume.call(GET_SPACE).fields)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs df", description=_DESCRIPTION, examples=_EXAMPLES, add_help=False)
    parser.add_argument("-h", "--human-readable", action="store_true", help="print sizes instead of blocks")
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    parser.add_argument("--help", action="help", help="print this help")
    add_path_option(parser)
    args = parser.parse(argv)

    def body() -> int:
        free = _count(args)
        usable = max(0, free.free_meta_blocks - RESERVED_META_BLOCKS)
        if args.json:
            found = {
                "meta_block_size": LARGE_BLOCK_SIZE,
                "total_meta_blocks": free.total_meta_blocks,
                "free_meta_blocks": free.free_meta_blocks,
                "usable_meta_blocks": usable,
                "data_block_size": SMALL_BLOCK_SIZE,
                "total_data_blocks": free.total_data_blocks,
                "free_data_blocks": free.free_data_blocks,
                "inode_count": free.inode_count,
            }
            print(json_line(found), end="")
            return 0
        rows = [["Type", "Size", "Total", "Used", "Free", "Use%"]]
        for name, size, block_size, total, unused in (
            ("MetaData", "64KB", LARGE_BLOCK_SIZE, free.total_meta_blocks, usable),
            ("Data", "4KB", SMALL_BLOCK_SIZE, free.total_data_blocks, free.free_data_blocks),
        ):
            used = total - unused
            numbers = (total, used, unused)
            if args.human_readable:
                cells = [size_text(number * block_size) for number in (1, *numbers)]
            else:
                cells = [size, *map(str, numbers)]  # scripts split these columns at spaces
            rows.append([name, *cells, str(used * 100 // total if total else 0)])
        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows:
            print("".join(f"{cell:>{width}}  " for cell, width in zip(row, widths)))
        return 0

    return run_command("df", "scoutfs df", body)
