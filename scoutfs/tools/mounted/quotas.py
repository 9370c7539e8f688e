"""Shared parts of the commands for quota rules, `scoutfs quota-add` to `quota-restore` (spec 06 §7, §9)."""

from collections.abc import Iterable

from scoutfs.files.quota_rules import FORM, Rule, rank, rule_text
from scoutfs.format.quota import QuotaRuleFlag
from scoutfs.tools.json_output import json_line
from scoutfs.tools.mounted.arguments import add_mount, mount_parser
from scoutfs.tools.reading.arguments import Parser, add_json

_RULE_HELP = f"""\
A rule is a line
  {FORM}
If several rules match, the greatest rule applies; PRIO is compared first.  The three VALUEs name a total of attributes
with the tag totl.  SOURCE is L to use the VALUE itself, or P, U, G to use the project, user or group of the file
instead.  SELECT is S to limit the rule to files whose project, user or group is VALUE, or - for all files.  OP is I for
the creation of files, D for writes; the operation fails once the total has reached LIMIT.  The flag C compares the
number of attributes, - the sum of their values.  LIMIT is a size such as 10GiB for D with -, otherwise a count.
"""


def rule_parser(command: str, verb: str) -> Parser:
    """Return the parser of a command that adds or deletes one rule; `verb` begins its description."""
    parser = mount_parser(
        f"scoutfs {command}",
        description=f"{verb} a quota rule.  The change takes effect immediately on all nodes.\n\n{_RULE_HELP}",
        examples=f"  scoutfs {command} /mnt/scoutfs -r '1 7,L,- 0,U,- 0,L,- D 1000000000 -'",
    )
    parser.add_argument("-r", "--rule", metavar="RULE", required=True, help="quota rule")
    add_mount(parser)
    return parser


def list_parser(command: str, description: str, examples: str) -> Parser:
    """Return the parser of a command that prints a list of rules."""
    parser = mount_parser(f"scoutfs {command}", description=f"{description}\n\n{_RULE_HELP}", examples=examples)
    add_json(parser)
    parser.add_argument("-U", "--unsorted", action="store_true", help="do not sort the rules")
    add_mount(parser)
    return parser


def ordered(rules: Iterable[Rule], *, unsorted: bool) -> list[Rule]:
    """Return the rules by precedence, highest first (spec 06 §9.3), or in their given order if `unsorted` is set."""
    return list(rules) if unsorted else sorted(rules, key=rank, reverse=True)


def print_rules(rules: Iterable[Rule], *, json_lines: bool) -> None:
    """Print each rule as a line of text or a JSON object, and flush it immediately."""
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
