"""`scoutfs df`: show a volume's free space, in the format of the kernel module's tool (spec 01 §8.6)."""

import argparse
from collections.abc import Sequence

from scoutfs.format.block import LARGE_BLOCK_SIZE, SMALL_BLOCK_SIZE
from scoutfs.format.ioctl import GET_SPACE
from scoutfs.host.sizes import size_text
from scoutfs.ioctl.client import MountedPath
from scoutfs.metadata.free_space import Statfs
from scoutfs.metadata.usage import SpaceUsage
from scoutfs.tools.arguments import run_command
from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading.arguments import Parser, add_path_option, mount_to_ask, open_volume

_DESCRIPTION = """\
Show the total, used and free metadata and data blocks of a volume.  The metadata figures leave out the room that a
repair needs, as in 'scoutfs status'.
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
        meta = SpaceUsage.of_metadata(free.free_meta_blocks, free.total_meta_blocks)
        data = SpaceUsage.of_data(free.free_data_blocks, free.total_data_blocks)
        if args.json:
            found = {
                "meta_block_size": LARGE_BLOCK_SIZE,
                "total_meta_blocks": free.total_meta_blocks,
                "free_meta_blocks": free.free_meta_blocks,
                "usable_meta_blocks": meta.available_blocks,
                "data_block_size": SMALL_BLOCK_SIZE,
                "total_data_blocks": free.total_data_blocks,
                "free_data_blocks": free.free_data_blocks,
                "inode_count": free.inode_count,
                "free_files": free.free_files,
            }
            print(json_line(found), end="")
            return 0
        rows = [["Type", "Size", "Total", "Used", "Free", "Use%"]]
        for name, block_size, part in ("MetaData", "64KB", meta), ("Data", "4KB", data):
            sizes = (part.total, part.used, part.available)
            if args.human_readable:
                cells = [size_text(size) for size in (part.block_size, *sizes)]
            else:
                cells = [block_size, *(str(size // part.block_size) for size in sizes)]  # scripts split at spaces
            rows.append([name, *cells, str(part.whole_percent)])
        widths = [max(map(len, column)) for column in zip(*rows)]
        for row in rows:
            print("".join(f"{cell:>{width}}  " for cell, width in zip(row, widths)))
        return 0

    return run_command("df", "scoutfs df", body)
