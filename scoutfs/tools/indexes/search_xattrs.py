"""`scoutfs search-xattrs`: list the inodes that have a given extended attribute (spec 06 §7, §8.2).

The output has the same format as that of the kernel module's tool.
"""

import argparse
from collections.abc import Sequence

from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading.arguments import Parser, add_json, add_path_option, open_volume, operand

_DESCRIPTION = """\
List the inodes that have the attribute NAME, which must have the tag srch.  The command reads the search files, not the
inodes: in rare cases a listed inode no longer has the attribute, or has one whose name has the same hash.
"""
_EXAMPLES = """\
  scoutfs search-xattrs -p /dev/scoutfs scoutfs.srch.owner.17
  scoutfs search-xattrs -m meta.img -p data.img scoutfs.hide.srch.flagged"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs search-xattrs", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    add_path_option(parser)
    parser.add_argument("name", metavar="NAME", type=operand, help="full name of the attribute, including its tags")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with open_volume(args) as files:
        for ino in files.search_xattrs(args.name):
            print(json_line({"ino": ino}) if args.json else f"{ino}\n", end="")
    return 0
