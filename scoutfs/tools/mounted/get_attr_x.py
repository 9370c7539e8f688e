"""`scoutfs get-attr-x`: print a file's ScoutFS-specific attributes, like the kernel module's tool (spec 06 §7)."""

import argparse
import errno
from collections.abc import Sequence

from scoutfs.errors import ScoutfsError
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.json_output import json_line, json_time
from scoutfs.tools.mounted.arguments import mount_parser
from scoutfs.tools.mounted.attributes import ATTRIBUTES, TIMES
from scoutfs.tools.reading.arguments import add_json

_DESCRIPTION = """\
Print the attributes of a file, one per line: those whose options are given, or all.  For a single attribute only the
value is printed.  Times are seconds, a dot, and nanoseconds without leading zeros, as in Versity's scoutfs tool.
"""
_EXAMPLES = """\
  scoutfs get-attr-x /mnt/scoutfs/file
  scoutfs get-attr-x -v /mnt/scoutfs/file
  scoutfs get-attr-x --json /mnt/scoutfs/file | jq .offline_blocks"""
_NANOSECONDS = 1_000_000_000


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs get-attr-x", description=_DESCRIPTION, examples=_EXAMPLES)
    for name, letter, what in ATTRIBUTES:
        parser.add_argument(f"-{letter}", f"--{name.replace('_', '-')}", action="store_true", help=what)
    add_json(parser)
    parser.add_argument("file", metavar="FILE", help="a file or directory on the mount")
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    asked = [name for name, *_ in ATTRIBUTES if getattr(args, name)]
    with MountedPath(args.file) as volume:
        found = volume.attributes()
    missing = [name for name in asked if name not in found]
    if missing:
        text = f"volumes of format version 1 do not support {' and '.join(missing)}"
        raise ScoutfsError(f"{args.file}: {text}", errno.EOPNOTSUPP)
    shown = {name: found[name] for name, *_ in ATTRIBUTES if name in found and (not asked or name in asked)}
    if args.json:
        print(json_line(shown | {name: json_time(shown[name]) for name in shown if name in TIMES}), end="")
        return 0
    for name, value in shown.items():
        text = attribute_text(name, value)
        print(text if len(asked) == 1 else f"{name}: {text}")
    return 0


def attribute_text(name: str, value: int) -> str:
    """Format an attribute's value like the kernel module's tool.  For timestamps, `value` is in nanoseconds."""
    return f"{value // _NANOSECONDS}.{value % _NANOSECONDS}" if name in TIMES else str(int(value))
