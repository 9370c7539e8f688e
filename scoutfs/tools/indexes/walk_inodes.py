"""`scoutfs walk-inodes`: list inodes in the order in which they were last changed (spec 06 §7).

The output has the same format as that of the kernel module's tool.
"""

import argparse
import functools
import sys
from collections.abc import Sequence

from scoutfs.format.keys import InodeIndexType
from scoutfs.tools.reading.arguments import Parser, add_json, add_path_option, numbers, open_volume, operands_on_mount

_DESCRIPTION = """\
List the inodes of an index from FIRST to LAST, sorted by the seq of the transaction that changed them last: `meta_seq`
for any change, `data_seq` for changes of contents.  FIRST and LAST are `major[.minor[.ino]]`, where major is a seq and
-1 is the greatest number.  A LAST without ino is before all inodes with that seq.

The list shows committed changes.  While nodes are writing, an open transaction with a lower seq may be committed later:
--stable stops before the first open transaction.  This is always the case if a mount is given.
"""
_EXAMPLES = """\
  scoutfs walk-inodes -p /dev/scoutfs meta_seq 0 -1
  scoutfs walk-inodes -m meta.img -p data.img data_seq 1200 1299.0.-1
  scoutfs walk-inodes --json -p image meta_seq 0 -1 | jq .ino"""
_INDEXES = {"meta_seq": InodeIndexType.META_SEQ, "data_seq": InodeIndexType.DATA_SEQ}
_ROWS = 25
"""Number of rows after which the header is repeated."""
_HEADER = f"{'#':20} {'major':20} {'minor':10} {'ino':20}\n"


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs walk-inodes", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    parser.add_argument("--stable", action="store_true", help="stop before the first open transaction")
    add_path_option(parser)
    position = functools.partial(numbers, count=3, what="position of an inode")
    parser.add_argument("index", choices=_INDEXES, metavar="INDEX", help="meta_seq or data_seq")
    parser.add_argument("first", metavar="FIRST", type=position, help="first position")
    parser.add_argument("last", metavar="LAST", type=position, help="last position")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    first, last = ((major, ino) for major, _, ino in (args.first, args.last))
    row = 0
    with open_volume(args) as files:
        if args.stable or operands_on_mount(args):
            stable = files.last_stable_seq()
            if last[0] > stable:
                last = (stable, 2**64 - 1)
        for batch in files.walk_inode_batches(_INDEXES[args.index], first, last):
            if args.json:
                # There may be millions of lines, and json_line() takes ten times as long.
                lines = [f'{{"ino": {ino}, "{args.index}": {major}}}\n' for major, ino in batch]
                sys.stdout.write("".join(lines))
                continue
            lines = [
                (_HEADER if number % _ROWS == 0 else "") + f"{number:<20} {major:<20} 0          {ino:<20}\n"
                for number, (major, ino) in enumerate(batch, row)
            ]
            row += len(batch)
            sys.stdout.write("".join(lines))
    return 0
