"""`scoutfs quota-wipe`: delete all quota rules (spec 06 §7, §9)."""

import argparse
from collections.abc import Sequence

from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.mounted.quotas import list_parser, ordered, print_rules

_DESCRIPTION = """\
Delete all quota rules, and print each of them as input for quota-restore."""
_EXAMPLES = """\
  scoutfs quota-wipe /mnt/scoutfs > rules
  scoutfs quota-restore /mnt/scoutfs < rules"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    return list_parser("quota-wipe", _DESCRIPTION, _EXAMPLES).run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    with MountedVolume(args.path) as volume:
        for rule in ordered(volume.quota_rules(), unsorted=args.unsorted):
            # Print first: if the command is interrupted, every deleted rule can be restored.
            print_rules([rule], json_lines=args.json)
            volume.delete_quota_rule(rule)
    return 0
