"""`scoutfs read-xattr-totals`: print the sums of the extended attributes tagged `totl` (spec 06 §7, §8.4).

The output has the same format as that of the kernel module's tool.
"""

import argparse
from collections.abc import Sequence

from scoutfs.tools.json_output import json_line
from scoutfs.tools.reading.arguments import Parser, add_json, add_path_option, open_volume

_DESCRIPTION = """\
Print the sum and the number of the attributes with the tag totl, for each triple of numbers at the end of their names:
`a.b.c = TOTAL, COUNT`.  Both are signed.
"""
_EXAMPLES = """\
  scoutfs read-xattr-totals -p /dev/scoutfs
  scoutfs read-xattr-totals --json -m meta.img -p data.img | jq .total"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = Parser("scoutfs read-xattr-totals", description=_DESCRIPTION, examples=_EXAMPLES)
    add_json(parser)
    add_path_option(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with open_volume(args) as files:
        for total in files.totals():
            if args.json:
                found = {"numbers": total.name, "total": total.total, "count": total.count}
                print(json_line(found), end="")
            else:
                print(f"{'.'.join(map(str, total.name))} = {total.total}, {total.count}")
    return 0
