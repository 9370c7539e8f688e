"""`scoutfs statfs`: print the IDs and sizes of a mounted volume, like the kernel module's tool (spec 06 §7)."""

import argparse
from collections.abc import Sequence

from scoutfs.format import ioctl as abi
from scoutfs.ioctl.client import MountedPath
from scoutfs.tools.json_output import json_id, json_line
from scoutfs.tools.mounted.arguments import add_mount, mount_parser
from scoutfs.tools.reading.arguments import add_json

FIELDS = ("fsid", "rid", "committed_seq", "total_meta_blocks", "total_data_blocks")
"""The fields to print, in order.  The fsid and the rid are shown as 16 hexadecimal digits."""

_DESCRIPTION = f"""\
Print one line for each of {", ".join(FIELDS)}.
All transactions up to committed_seq are on stable storage.  Metadata blocks have 64 KiB, data blocks 4 KiB.
"""
_EXAMPLES = """\
  scoutfs statfs /mnt/scoutfs
  scoutfs statfs -p /mnt/scoutfs -s committed_seq"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    parser = mount_parser("scoutfs statfs", description=_DESCRIPTION, examples=_EXAMPLES)
    parser.add_argument(
        "-s", "--single-field", metavar="FIELD", choices=FIELDS, help="print only the value of this field"
    )
    add_json(parser)
    add_mount(parser)
    return parser.run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedPath(args.path) as volume:
        answer = volume.call(abi.STATFS_MORE).fields
    found = {name: answer[name] for name in FIELDS} | {name: json_id(answer[name]) for name in ("fsid", "rid")}
    if args.single_field:
        found = {args.single_field: found[args.single_field]}
    if args.json:
        print(json_line(found), end="")
    elif args.single_field:
        print(found[args.single_field])
    else:
        print("".join(f"{name:17} {value}\n" for name, value in found.items()), end="")
    return 0
