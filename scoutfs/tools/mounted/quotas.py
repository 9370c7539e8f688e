"""`scoutfs quota-add`, `quota-del`, `quota-list`, `quota-wipe` and `quota-restore`: quota rules (spec 06 §7, §9)."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Iterable, Sequence

from scoutfs.files.quota_rules import FORM, Rule, parse_rule, rank, rule_text
from scoutfs.format.quota import QuotaRuleFlag
from scoutfs.ioctl.mounted_volume import MountedVolume
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.arguments import add_mount, mount_parser
from scoutfs.tools.reading.arguments import add_json

_RULE_HELP = f"""\
A rule is a line
  {FORM}
If several rules match, the greatest rule applies; PRIO is compared first.  The three VALUEs name a total of attributes
with the tag totl.  SOURCE is L to use the VALUE itself, or P, U, G to use the project, user or group of the file
instead.  SELECT is S to limit the rule to files whose project, user or group is VALUE, or - for all files.  OP is I for
the creation of files, D for writes; the operation fails once the total has reached LIMIT.  The flag C compares the
number of attributes, - the sum of their values.
"""
_RESTORE = "  scoutfs quota-restore -p /mnt/scoutfs < rules"


def quota_add(argv: Sequence[str]) -> int:
    """Run `quota-add`; return the exit status."""
    return _change_rule("quota-add", "Add", MountedVolume.add_quota_rule, argv)


def quota_del(argv: Sequence[str]) -> int:
    """Run `quota-del`; return the exit status."""
    return _change_rule("quota-del", "Delete", MountedVolume.delete_quota_rule, argv)


def quota_list(argv: Sequence[str]) -> int:
    """Run `quota-list`, which prints in the original's format; return the exit status."""
    description = "Print all quota rules, one per line, those of highest priority first."
    examples = "  scoutfs quota-list -p /mnt/scoutfs\n  scoutfs quota-list -p /mnt/scoutfs > rules"
    return _for_all_rules("quota-list", description, examples, _list, argv)


def quota_wipe(argv: Sequence[str]) -> int:
    """Run `quota-wipe`; return the exit status."""
    description = "Delete all quota rules, and print each of them as input for quota-restore."
    examples = f"  scoutfs quota-wipe -p /mnt/scoutfs > rules\n{_RESTORE}"
    return _for_all_rules("quota-wipe", description, examples, _wipe, argv)


def quota_restore(argv: Sequence[str]) -> int:
    """Run `quota-restore`; return the exit status."""
    description = (
        "Add the quota rules from standard input, in the format of quota-list, and print each.  If a line is not a "
        "valid rule,\nno rule is added."
    )
    return _for_all_rules("quota-restore", description, _RESTORE, _restore, argv)


def _change_rule(command: str, verb: str, change: Callable[[MountedVolume, Rule], None], argv: Sequence[str]) -> int:
    parser = mount_parser(
        f"scoutfs {command}",
        description=f"{verb} a quota rule.  The change takes effect immediately on all nodes.\n\n{_RULE_HELP}",
        examples=f"  scoutfs {command} -p /mnt/scoutfs -r '1 7,L,- 0,U,- 0,L,- D 1000000000 -'",
    )
    parser.add_argument("-r", "--rule", metavar="RULE", required=True, help="quota rule")
    add_mount(parser)

    def run(args: argparse.Namespace) -> int:
        rule = parse_rule(args.rule)
        with MountedVolume(args.path) as volume:
            change(volume, rule)
        return 0

    return parser.run(argv, run)


def _for_all_rules(
    command: str, description: str, examples: str, run: Callable[[argparse.Namespace], int], argv: Sequence[str]
) -> int:
    parser = mount_parser(f"scoutfs {command}", description=f"{description}\n\n{_RULE_HELP}", examples=examples)
    add_json(parser)
    parser.add_argument("-U", "--unsorted", action="store_true", help="do not sort the rules")
    add_mount(parser)
    return parser.run(argv, run)


def _list(args: argparse.Namespace) -> int:
    with MountedVolume(args.path) as volume:
        _print_rules(_read_rules(volume, unsorted=args.unsorted), json_lines=args.json)
    return 0


def _wipe(args: argparse.Namespace) -> int:
    with MountedVolume(args.path) as volume:
        for rule in _read_rules(volume, unsorted=args.unsorted):
            # Print first: if the command is interrupted, every deleted rule can be restored.
            _print_rules([rule], json_lines=args.json)
            volume.delete_quota_rule(rule)
    return 0


def _restore(args: argparse.Namespace) -> int:
    rules = [parse_rule(line) for line in sys.stdin if line.strip()]
    with MountedVolume(args.path) as volume:
        for rule in rules if args.unsorted else _in_order(rules):
            volume.add_quota_rule(rule)
            _print_rules([rule], json_lines=args.json)
    return 0


def _read_rules(volume: MountedVolume, *, unsorted: bool) -> list[Rule]:
    """Return all rules."""
    rules = volume.quota_rules()
    return rules if unsorted else _in_order(rules)


def _in_order(rules: Iterable[Rule]) -> list[Rule]:
    """Sort rules by priority, highest first (spec 06 §9.3)."""
    return sorted(rules, key=rank, reverse=True)


def _print_rules(rules: Iterable[Rule], *, json_lines: bool) -> None:
    """Print rules as lines, or as JSON objects."""
    for rule in rules:
        if not json_lines:
            print(rule_text(rule), flush=True)
            continue
        numbers = [
            {"value": value, "source": source.name.lower(), "select": select} for value, source, select in rule.names
        ]
        found = {
            "prio": rule.prio,
            "numbers": numbers,
            "op": rule.op.name.lower(),
            "limit": rule.limit,
            "flags": ["count"] if rule.rule_flags & QuotaRuleFlag.TOTL_COUNT else [],
        }
        print(json_line(found), end="", flush=True)
