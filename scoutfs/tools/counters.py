"""`scoutfs counters`: print a node's statistics counters (spec 02 §10.2)."""

import argparse
import shutil
from collections.abc import Mapping, Sequence
from pathlib import Path

from scoutfs.tools.json_output import json_line
from scoutfs.tools.parser import Omitted
from scoutfs.tools.quorum.control import control_above, read_counters
from scoutfs.tools.reading.arguments import Parser, add_json

_DESCRIPTION = """\
Print the statistics counters of a mount, one per line, sorted by name.  They count from the time of the mount.  Their
names are the same as in the kernel module.
"""
_WHERE = """\
DIR is any directory on a ScoutFS mount, user-space or kernel.
"""
_EXAMPLES = """\
  scoutfs counters /mnt/scoutfs
  scoutfs counters --table --nonzero /mnt/scoutfs
  scoutfs counters --json /mnt/scoutfs | jq .trans_commit_written"""
_GAP = 2
"""Number of spaces between two columns."""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    status = "0 on success, 1 if the counters cannot be read, 64 for a usage error"
    parser = Parser("scoutfs counters", description=_DESCRIPTION, examples=_EXAMPLES, status=status, where=_WHERE)
    parser.add_argument("-t", "--table", action="store_true", help="fill the width of the terminal with columns")
    parser.add_argument("-n", "--nonzero", action="store_true", help="omit counters that are 0")
    add_json(parser)
    parser.add_mount("directory", "DIR", "any directory on the mount", omitted=Omitted.CURRENT)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    found = read_counters(control_above(Path(args.directory)))
    if args.nonzero:
        found = {name: value for name, value in found.items() if value}
    if args.json:
        print(json_line(found), end="")
    else:
        width = shutil.get_terminal_size().columns if args.table else 0
        print("".join(f"{line}\n" for line in columns(found, width)), end="")
    return 0


def columns(found: Mapping[str, int], width: int) -> list[str]:
    """Lay out counters in as many columns as fit in `width` characters, but at least one, sorted down each column."""
    if not found:
        return []
    name_width = max(map(len, found))
    value_width = max(len(str(value)) for value in found.values())
    cells = [f"{name:{name_width}} {value:>{value_width}}" for name, value in sorted(found.items())]
    across = max(1, (width + _GAP) // (len(cells[0]) + _GAP))
    rows = -(-len(cells) // across)
    return [(" " * _GAP).join(cells[row::rows]) for row in range(rows)]
