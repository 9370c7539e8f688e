"""`scoutfs quota-del`: delete one quota rule (spec 06 §7, §9)."""

import argparse
from collections.abc import Sequence

from scoutfs.files.quota_rules import parse_rule
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.mounted.quotas import rule_parser


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command; return the exit status."""
    return rule_parser("quota-del", "Delete").run(argv, _run)


def _run(args: argparse.Namespace) -> int:
    rule = parse_rule(args.rule)
    with MountedVolume(args.path) as volume:
        volume.delete_quota_rule(rule)
    return 0
