"""`scoutfs quota-list`: print all quota rules, in the format of the kernel module's tool (spec 06 §7, §9)."""

import argparse
from collections.abc import Sequence

from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.mounted.quotas import list_parser, ordered, print_rules

_DESCRIPTION = """\
Print all quota rules, one per line, those of highest priority first."""
_EXAMPLES = """\
  scoutfs quota-list /mnt/scoutfs
  scoutfs quota-list /mnt/scoutfs > rules"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    return list_parser("quota-list", _DESCRIPTION, _EXAMPLES).run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedVolume(args.path) as volume:
        print_rules(ordered(volume.quota_rules(), unsorted=args.unsorted), json_lines=args.json)
    return 0
