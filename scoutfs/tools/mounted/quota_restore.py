"""`scoutfs quota-restore`: add the quota rules from a saved `quota-list` output (spec 06 §7, §9)."""

import argparse
import sys
from collections.abc import Sequence

from scoutfs.files.quota_rules import parse_rule
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.mounted.quotas import list_parser, ordered, print_rules

_DESCRIPTION = """\
Add the quota rules from standard input, in the format of quota-list, and print each.  If a line is not a valid rule,
no rule is added."""
_EXAMPLES = """\
  scoutfs quota-restore /mnt/scoutfs < rules"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    return list_parser("quota-restore", _DESCRIPTION, _EXAMPLES).run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    rules = [parse_rule(line) for line in sys.stdin.read().removeprefix("\ufeff").splitlines() if line.strip()]
    with MountedVolume(args.path) as volume:
        for rule in ordered(rules, unsorted=args.unsorted):
            volume.add_quota_rule(rule)
            print_rules([rule], json_lines=args.json)
    return 0
